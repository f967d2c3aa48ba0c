//! The saved plan file of `stack plan --out`, to be applied later exactly as shown. It holds every request to the
//! swarm, image digests and the contents of secrets.

use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};
use skep_image::Digest;

use super::Prepared;
use super::desired::DesiredStack;
use super::plan::Plan;
use crate::docker::blob::BlobSpec;
use crate::docker::network::CreateRequest;
use crate::docker::service::ServiceSpec;
use crate::error::{Error, Result};
use crate::swarm::blobs::BlobKind;

/// The format version. Increment it for any change that older or newer releases would read differently.
const FORMAT: u32 = 1;

/// The plan file's header, which is the same in all format versions.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct FormatHeader {
    pub(super) format: u32,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Document {
    format: u32,
    /// The digest of the serialized content.
    digest: String,
    content: Box<RawValue>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Content {
    stack: String,
    index: String,
    prune: bool,
    networks: Vec<CreateRequest>,
    secrets: Vec<BlobSpec>,
    configs: Vec<BlobSpec>,
    services: Vec<ServiceSpec>,
    #[serde(default)]
    inactive_services: Vec<String>,
    external_networks: Vec<String>,
    external_secrets: Vec<String>,
    external_configs: Vec<String>,
    warnings: Vec<String>,
}

/// Selects either the secrets or the configs.
pub(super) fn filter_by_blob_kind<T: Clone>(items: &[(BlobKind, T)], kind: BlobKind) -> Vec<T> {
    items.iter().filter(|(item_kind, _)| *item_kind == kind).map(|(_, item)| item.clone()).collect()
}

pub(super) fn tag_by_kind<T>(secrets: Vec<T>, configs: Vec<T>) -> Vec<(BlobKind, T)> {
    let secrets = secrets.into_iter().map(|item| (BlobKind::Secret, item));
    secrets.chain(configs.into_iter().map(|item| (BlobKind::Config, item))).collect()
}

fn invalid_plan_error() -> Error {
    Error::bad_argument("the file is not a plan, or is damaged: create it again with `skep stack plan --out`")
}

impl Prepared {
    /// Serializes to a file that [`Prepared::read`] restores; `plan` must be its current plan. The text includes the
    /// contents of secrets.
    ///
    /// # Errors
    /// The plan cannot be serialized as JSON.
    pub fn to_plan_file(&self, plan: &Plan) -> Result<String> {
        let desired_stack = &self.desired;
        let file_content = Content {
            stack: self.stack.clone(),
            index: plan.index.clone(),
            prune: self.prune,
            networks: desired_stack.networks.clone(),
            secrets: filter_by_blob_kind(&desired_stack.secrets_and_configs, BlobKind::Secret),
            configs: filter_by_blob_kind(&desired_stack.secrets_and_configs, BlobKind::Config),
            services: desired_stack.services.clone(),
            inactive_services: desired_stack.inactive_services.clone(),
            external_networks: desired_stack.external_networks.clone(),
            external_secrets: filter_by_blob_kind(&desired_stack.external_blobs, BlobKind::Secret),
            external_configs: filter_by_blob_kind(&desired_stack.external_blobs, BlobKind::Config),
            warnings: desired_stack.warnings.clone(),
        };
        let text = to_raw_value(&file_content).and_then(|raw_json| {
            let digest = Digest::of(raw_json.get().as_bytes()).to_string();
            serde_json::to_string(&Document { format: FORMAT, digest, content: raw_json })
        });
        text.map_err(|error| Error::bad_argument(format!("the plan cannot be written: {error}")))
    }

    /// Parses a plan file. Also returns the hash (`index`) of the plan that was shown to the user.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] if the file is corrupt, or from a release with another plan format.
    pub fn read(text: &str) -> Result<(Self, String)> {
        let header: FormatHeader = serde_json::from_str(text).map_err(|_| invalid_plan_error())?;
        if header.format != FORMAT {
            return Err(Error::bad_argument(format!(
                "the plan has format {}, and this release of skep reads format {FORMAT}: make it again by `skep stack plan --out`",
                header.format
            )));
        }
        let document: Document = serde_json::from_str(text).map_err(|_| invalid_plan_error())?;
        if Digest::of(document.content.get().as_bytes()).to_string() != document.digest {
            return Err(invalid_plan_error());
        }
        let content: Content = serde_json::from_str(document.content.get()).map_err(|_| invalid_plan_error())?;
        let desired = DesiredStack {
            networks: content.networks,
            secrets_and_configs: tag_by_kind(content.secrets, content.configs),
            services: content.services,
            inactive_services: content.inactive_services,
            external_networks: content.external_networks,
            external_blobs: tag_by_kind(content.external_secrets, content.external_configs),
            warnings: content.warnings,
        };
        Ok((Self { stack: content.stack, prune: content.prune, desired, rollback: None }, content.index))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::host::compose::fixture::project;
    use crate::swarm::stacks::desired::build_desired_stack;
    use crate::swarm::stacks::plan::build_stack_plan;
    use crate::swarm::stacks::state::State;

    const FILE: &str = "services:\n  web:\n    image: nginx\n    ports: [\"80:80\"]\n    configs: [page]\n    secrets: [word]\n    \
                        environment: {A: \"\"}\n    deploy: {update_config: {max_failure_ratio: 0.1, delay: 3s}}\n\
                        configs:\n  page: {content: hello}\nsecrets:\n  word: {content: hunter2}\n  old: {external: true}\n";

    fn planned(prepared: &Prepared) -> Plan {
        build_stack_plan(&prepared.stack, prepared.desired.clone(), &State::default(), prepared.prune).unwrap()
    }

    #[test]
    fn stack_plan_file_round_trips() {
        let prepared = Prepared {
            stack: "app".to_owned(),
            prune: true,
            rollback: None,
            desired: build_desired_stack(&project(FILE)).unwrap(),
        };
        let original = planned(&prepared);
        let (read, index) = Prepared::read(&format!("{}\r\n", prepared.to_plan_file(&original).unwrap())).unwrap();
        assert_eq!((index.as_str(), planned(&read).index.as_str()), (original.index.as_str(), original.index.as_str()));
        assert_eq!((read.stack.as_str(), read.prune), ("app", true));
        assert_eq!(read.desired.secrets_and_configs, prepared.desired.secrets_and_configs);
    }

    #[test]
    fn reading_saved_stack_plan_rejects_corrupt_file_and_newer_format_version() {
        let prepared = Prepared {
            stack: "app".to_owned(),
            prune: false,
            rollback: None,
            desired: build_desired_stack(&project(FILE)).unwrap(),
        };
        let text = prepared.to_plan_file(&planned(&prepared)).unwrap();
        let refusal = |text: &str| Prepared::read(text).map(drop).unwrap_err().to_string();
        for damaged in [text.replace("nginx", "mginx"), text.split_at(text.len() / 2).0.to_owned(), String::new()] {
            assert!(refusal(&damaged).contains("damaged"), "{}", refusal(&damaged));
        }
        let newer = refusal("{\"Format\":2,\"Plan\":[]}");
        assert!(newer.contains("format 2") && newer.contains("reads format 1"), "{newer}");
    }
}
