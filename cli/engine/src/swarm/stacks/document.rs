//! The description of a whole stack that each release stores, for `stack diff` and `stack rollback`. No I/O.
//!
//! The stack description refers to networks, secrets and configs by name, as a Compose file does. **It never contains the value of a
//! secret.**

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::desired::DesiredStack;
use super::file::{FormatHeader, filter_by_blob_kind, tag_by_kind};
use super::state::State;
use crate::ErrorKind;
use crate::docker::blob::BlobSpec;
use crate::docker::network::CreateRequest;
use crate::docker::service::{ContainerSpec, ServiceSpec};
use crate::error::{Error, Result};
use crate::swarm::blobs::BlobKind;
use crate::swarm::services::drop_ignored_settings;

/// The format version of a release's stack description. Descriptions outlive upgrades, so every later version of skep must read this
/// format.
const FORMAT: u32 = 1;

/// The maximum total size of config data embedded in the stack description that a release stores. For configs that do not fit, a rollback
/// uses the config versions stored in the swarm instead.
const CONTENT_BYTES_MAX: usize = 512 << 10;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Document {
    format: u32,
    networks: Vec<CreateRequest>,
    secrets: Vec<BlobSpec>,
    configs: Vec<BlobSpec>,
    services: Vec<ServiceSpec>,
    external_networks: Vec<String>,
    external_secrets: Vec<String>,
    external_configs: Vec<String>,
}

impl Document {
    /// Describes the stack after a deploy. Includes the services that the Compose file does not list, unless they are in
    /// `removed_services`.
    pub(super) fn new(desired_stack: &DesiredStack, state: &State, removed_services: &[String]) -> Self {
        let mut stack_document = Self {
            format: FORMAT,
            networks: desired_stack.networks.clone(),
            secrets: filter_by_blob_kind(&desired_stack.secrets_and_configs, BlobKind::Secret),
            configs: filter_by_blob_kind(&desired_stack.secrets_and_configs, BlobKind::Config),
            services: desired_stack.services.clone(),
            external_networks: desired_stack.external_networks.clone(),
            external_secrets: filter_by_blob_kind(&desired_stack.external_blobs, BlobKind::Secret),
            external_configs: filter_by_blob_kind(&desired_stack.external_blobs, BlobKind::Config),
        };
        stack_document.secrets.iter_mut().for_each(|secret| secret.data = None);
        let mut remaining_bytes = CONTENT_BYTES_MAX;
        for config in &mut stack_document.configs {
            match remaining_bytes.checked_sub(config.data.as_ref().map_or(0, |data| data.0.len())) {
                Some(remaining_capacity) => remaining_bytes = remaining_capacity,
                None => config.data = None,
            }
        }
        let listed_names: BTreeSet<&String> =
            desired_stack.services.iter().flat_map(|spec| &spec.name).chain(removed_services).collect();
        let networks = state.networks.values().map(|network| (network.id.as_str(), network.name.as_str())).collect();
        let unlisted_services = state.services.iter().filter(|(name, _)| !listed_names.contains(name));
        stack_document
            .services
            .extend(unlisted_services.map(|(_, service)| to_file_form(service.spec.clone(), &networks)));
        stack_document
    }

    pub(super) fn encode(&self) -> Result<Vec<u8>> {
        serde_json::to_vec(self)
            .map_err(|error| Error::new(ErrorKind::Internal, format!("cannot encode the release: {error}")))
    }

    /// Decodes a release's stored stack description into the desired stack. Secrets and large configs have no content in it.
    pub(super) fn decode(bytes: &[u8]) -> Result<DesiredStack> {
        let decode_error = |error| Error::new(ErrorKind::Internal, format!("its description is damaged: {error}"));
        if serde_json::from_slice::<FormatHeader>(bytes).map_err(decode_error)?.format != FORMAT {
            return Err(Error::new(ErrorKind::NotSupported, "a newer version of skep wrote it: upgrade this node"));
        }
        let document: Self = serde_json::from_slice(bytes).map_err(decode_error)?;
        Ok(DesiredStack {
            inactive_services: Vec::new(),
            networks: document.networks,
            secrets_and_configs: tag_by_kind(document.secrets, document.configs),
            services: document.services,
            external_networks: document.external_networks,
            external_blobs: tag_by_kind(document.external_secrets, document.external_configs),
            warnings: Vec::new(),
        })
    }
}

/// Converts a stored spec to the form in which a Compose file would request it. The skep-specific settings that a Compose file always sets
/// are made explicit, because an update preserves those that it omits.
fn to_file_form(mut spec: ServiceSpec, network_names: &BTreeMap<&str, &str>) -> ServiceSpec {
    drop_ignored_settings(&mut spec);
    spec.after.get_or_insert_default();
    for port in spec.endpoint_spec.iter_mut().flat_map(|endpoint| &mut endpoint.ports).flatten() {
        port.host_ip.get_or_insert_default();
    }
    let task = &mut spec.task_template;
    task.resources.get_or_insert_default().memory_swappiness.get_or_insert(-1);
    for network in task.networks.iter_mut().flatten() {
        network.virtual_address.get_or_insert_default();
        if let Some(name) = network.target.as_deref().and_then(|id| network_names.get(id)) {
            network.target = Some((*name).to_owned());
        }
    }
    task.container_spec.iter_mut().for_each(container_to_file_form);
    spec
}

fn container_to_file_form(container: &mut ContainerSpec) {
    for file in container.secrets.iter_mut().chain(&mut container.configs).flatten() {
        (file.secret_id, file.config_id, file.content_version) = (None, None, None);
    }
    container.privileged.get_or_insert_default();
    container.devices.get_or_insert_default();
    container.pid_mode.get_or_insert_default();
    container.ipc_mode.get_or_insert_default();
    container.userns_mode.get_or_insert_default();
    container.shm_size.get_or_insert_default();
    container.security_opt.get_or_insert_default();
    container.post_start.get_or_insert_default();
    container.pre_stop.get_or_insert_default();
}
