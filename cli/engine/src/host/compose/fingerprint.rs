//! Decides whether a container still matches its service, by hashes in its labels.

use serde_json::{Value, json};
use skep_common::blocking::blocking_read;
use skep_compose::Project;
use skep_image::Digest;

use super::inline_files::{InlineFile, collect_inline_secret_files};
use super::request::{self, ContainerInstance, ContainerRef};
use super::{CONFIG_FILES, CONFIG_HASH, DEPENDS_ON, INSTANCE_HASH, Member, VERSION, WORKING_DIRECTORY};
use crate::ErrorKind;
use crate::docker::create::CreateRequest;
use crate::engine::Engine;
use crate::error::Result;
use crate::host::containers::CreateContainer;
use crate::host::images::PlatformChoice;

/// Everything whose change requires a new container.
pub(super) struct Fingerprint {
    /// The hash of the Compose service's configuration; see [`service_config_hash`].
    service: String,
    /// A hash that covers the IDs of the images and containers that this container uses.
    instance: String,
    /// The only hash that skep 0.2.0 stored. It is still computed so that an upgrade does not recreate the containers that 0.2.0 created.
    legacy: String,
    networks: Vec<String>,
}

impl Fingerprint {
    pub(super) fn labels(&self) -> [(String, String); 2] {
        [(CONFIG_HASH.to_owned(), self.service.clone()), (INSTANCE_HASH.to_owned(), self.instance.clone())]
    }

    pub(super) fn matches(&self, member: &Member) -> bool {
        let has_label = |label: &str, hash: &String| member.container.labels.get(label) == Some(hash);
        let connected_networks = &member.container.network_settings.networks;
        (has_label(CONFIG_HASH, &self.legacy)
            || (has_label(CONFIG_HASH, &self.service) && has_label(INSTANCE_HASH, &self.instance)))
            && self.networks.iter().all(|network| connected_networks.names().any(|name| name == network))
    }
}

/// The hash of a service's definition, which its containers have in the label `com.docker.compose.config-hash`. It does not depend
/// on the host's images or containers, or on the number of replicas.
///
/// # Errors
/// [`ErrorKind::BadArgument`] if a secret or config of the service has no content.
pub fn service_config_hash(project: &Project, service_key: &str) -> Result<String> {
    let placeholder_containers = |service_key: &String| {
        (service_key.clone(), vec![ContainerRef { id: service_key.clone(), name: service_key.clone() }])
    };
    let containers_by_service = project.services.keys().map(placeholder_containers).collect();
    let request =
        request::to_create_container(project, service_key, ContainerInstance::Number(1), &containers_by_service)?;
    let files = collect_inline_secret_files(project, service_key)?;
    let files: Vec<_> = files.iter().map(|file| (&file.path, &file.text, file.mode, file.owner)).collect();
    let hooks = project.services.get(service_key).map(|service| (&service.post_start, &service.pre_stop));
    Ok(hash_json(&json!([request.name, request.platform, hashed_body(&request), files, hooks])))
}

pub(super) fn hash_json(value: &Value) -> String {
    Digest::of(value.to_string().as_bytes()).hex()
}

/// The request body to hash. It omits the labels for the skep version, the dependencies and the Compose files' location, because changing
/// them does not require a new container.
fn hashed_body(request: &CreateContainer) -> CreateRequest {
    let (mut body, ignored_labels) = (request.body.clone(), [VERSION, DEPENDS_ON, WORKING_DIRECTORY, CONFIG_FILES]);
    body.config.labels.get_or_insert_default().retain(|label, _| !ignored_labels.contains(&label.as_str()));
    body
}

impl Engine {
    pub(super) async fn container_fingerprint(
        &self,
        project: &Project,
        service_key: &str,
        request: &CreateContainer,
        files: &[InlineFile],
    ) -> Result<Fingerprint> {
        let resolve_image_id = |name: &str| {
            let (engine, name) = (self.clone(), name.to_owned());
            blocking_read(move || Ok(engine.inspect_image(&name, &PlatformChoice::default())?.id))
        };
        let image = resolve_image_id(&request.body.config.image).await?;
        let file_contents: Vec<_> = files.iter().map(|file| (&file.path, &file.text)).collect();
        let legacy_hash = hash_json(&json!([request.name, hashed_body(request), image, file_contents]));
        let mut mounted_images = Vec::new();
        for mount in project.services.get(service_key).map_or(&[][..], |service| &service.volumes) {
            let Some(source) = mount.source.as_ref().filter(|_| mount.r#type == "image") else { continue };
            match resolve_image_id(source).await {
                // The not-found error is reported later, when the container is created.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                id => mounted_images.push(id?),
            }
        }
        let endpoints = request.body.networking_config.iter().flat_map(|config| &config.endpoints_config);
        Ok(Fingerprint {
            service: service_config_hash(project, service_key)?,
            instance: hash_json(&json!([legacy_hash, mounted_images])),
            networks: endpoints.flat_map(|endpoints| endpoints.names()).map(str::to_owned).collect(),
            legacy: legacy_hash,
        })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::host::compose::fixture::project;

    #[test]
    fn compose_config_hash_depends_only_on_container_settings() {
        let hash = |file: &str, keys: &str| {
            let text = format!(
                "services:\n  db: {{image: a}}\n  web: {{image: a, configs: [{{source: c, {file}}}], {keys}}}\nconfigs: {{c: {{content: a}}}}"
            );
            service_config_hash(&project(&text), "web").unwrap()
        };
        for keys in ["scale: 3", "deploy: {replicas: 2}", "depends_on: [db]", "pull_policy: always", "build: ."] {
            assert_eq!(hash("", keys), hash("", ""), "{keys}");
        }
        for keys in ["user: a", "post_start: [{command: a}]", "platform: linux/arm64", "pid: 'service:db'"] {
            assert_ne!(hash("", keys), hash("", ""), "{keys}");
        }
        for file in ["mode: 0400", "uid: '7'", "gid: '7'"] {
            assert_ne!(hash(file, ""), hash("", ""), "{file}");
        }
    }
}
