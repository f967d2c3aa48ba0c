//! The current state of a stack in the swarm, against which a new version is planned. Also pins the stack's images.

use std::collections::BTreeMap;

use futures::future::join_all;
use skep_image::PullOptions;

use super::desired::DesiredStack;
use super::{DeployStack, IMAGE, NAMESPACE, ResolveImage};
use crate::client::Swarm;
use crate::convert::service_to_docker::to_docker_service;
use crate::docker::blob::Blob;
use crate::docker::network::Network;
use crate::docker::service::{Service, ServiceSpec};
use crate::error::{Error, Result};
use crate::host::networks::ListNetworks;
use crate::swarm::blobs::{BlobKind, ListBlobs};
use crate::swarm::services::compare::PinnedImage;
use crate::swarm::services::stack_keys;

/// The swarm state that is relevant to a stack.
#[derive(Debug, Default)]
pub(super) struct State {
    /// The stack's own services, by name.
    pub(super) services: BTreeMap<String, Service>,
    /// The same services, as the managers store them.
    pub(super) stored_services: Vec<skep_cluster_api::Service>,
    /// All networks, by name.
    pub(super) networks: BTreeMap<String, Network>,
    /// All secrets, by name.
    pub(super) secrets: BTreeMap<String, Blob>,
    /// All configs, by name.
    pub(super) configs: BTreeMap<String, Blob>,
}

impl State {
    pub(super) fn secrets_or_configs(&self, kind: BlobKind) -> &BTreeMap<String, Blob> {
        if kind == BlobKind::Config { &self.configs } else { &self.secrets }
    }

    /// Fails if an object declared as external does not exist.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] for a missing object, [`crate::ErrorKind::BadArgument`] for a network that is local to this host.
    pub(super) fn require_external_objects_exist(&self, desired_stack: &DesiredStack) -> Result<()> {
        for name in &desired_stack.external_networks {
            match self.networks.get(name) {
                Some(network) if network.scope == "swarm" => {}
                Some(network) => {
                    return Err(Error::bad_argument(format!(
                        "network {name:?} is declared as external, but it is not in the right scope: {:?} instead of \"swarm\"",
                        network.scope
                    )));
                }
                None => {
                    return Err(Error::not_found(format!(
                        "network {name:?} is declared as external, but could not be found. You need to create a swarm-scoped \
                         network before the stack is deployed"
                    )));
                }
            }
        }
        match desired_stack
            .external_blobs
            .iter()
            .find(|(kind, name)| !self.secrets_or_configs(*kind).contains_key(name))
        {
            Some((kind, name)) => Err(Error::not_found(format!(
                "{kind} {name:?} is declared as external, but could not be found: make it by `skep {kind} create`"
            ))),
            None => Ok(()),
        }
    }

    /// Replaces network, secret and config names by IDs, as the swarm does; those not yet created keep their names.
    /// Secrets and configs resolve to their current content, even if the service was rolled back to an earlier version.
    pub(super) fn resolve_names_to_ids(&self, spec: &mut ServiceSpec) {
        for attachment in spec.task_template.networks.iter_mut().flatten() {
            let network = attachment.target.as_ref().and_then(|name| self.networks.get(name));
            if let Some(network) = network.filter(|network| network.scope == "swarm") {
                attachment.target = Some(network.id.clone());
            }
        }
        let existing_service = spec.name.as_ref().and_then(|name| self.services.get(name));
        // Keep the existing force-update counter. A Compose file has none, and a different value would force another update.
        spec.task_template.force_update =
            existing_service.map(|it| it.spec.task_template.force_update).unwrap_or_default();
        let labels = existing_service.and_then(|it| it.spec.labels.as_ref());
        if stack_keys::listed_keys(labels).next().is_some() {
            // Send the label that lists the `x-skep` keys even if the file no longer uses any. An empty list resets the settings of all
            // keys, whereas a missing label keeps them.
            spec.labels.get_or_insert_default().entry(stack_keys::LABEL.to_owned()).or_default();
        }
        // A rollback keeps the affinities that `service update` has set, unless one of the two files has any.
        let keeps_affinities = !spec.is_complete
            && !stack_keys::listed_keys(labels)
                .chain(stack_keys::listed_keys(spec.labels.as_ref()))
                .any(|key| matches!(key, "affinity" | "anti_affinity"));
        let preferences =
            existing_service.and_then(|it| it.spec.task_template.placement.as_ref()?.preferences.as_ref());
        for preference in preferences.into_iter().flatten().filter(|it| keeps_affinities && it.affinity.is_some()) {
            let spec_preferences =
                spec.task_template.placement.get_or_insert_default().preferences.get_or_insert_default();
            if !spec_preferences.contains(preference) {
                spec_preferences.push(preference.clone());
            }
        }
        let Some(container) = &mut spec.task_template.container_spec else { return };
        for file in container.secrets.iter_mut().flatten() {
            let secret = file.secret_name.as_ref().and_then(|name| self.secrets.get(name));
            file.secret_id = secret.map(|secret| secret.id.clone());
            file.content_version = secret.and_then(|secret| pending_content_version(existing_service?, secret));
        }
        for file in container.configs.iter_mut().flatten() {
            let config = file.config_name.as_ref().and_then(|name| self.configs.get(name));
            file.config_id = config.map(|config| config.id.clone());
            file.content_version = config.and_then(|config| pending_content_version(existing_service?, config));
        }
    }
}

/// The current version of a secret or config, if the service uses a different one.
fn pending_content_version(service: &Service, secret_or_config: &Blob) -> Option<u64> {
    let container = service.spec.task_template.container_spec.as_ref()?;
    let files = container.secrets.iter().chain(&container.configs).flatten();
    let file_references =
        files.filter(|file| file.secret_id.as_ref().or(file.config_id.as_ref()) == Some(&secret_or_config.id));
    // Skip secret and config references whose mounted file is updated in place. They do not pin a content version.
    let mut content_versions = file_references.filter_map(|file| file.content_version);
    secret_or_config
        .content_version
        .filter(|current_version| content_versions.any(|version| version != *current_version))
}

impl Swarm {
    /// Fetches the stack's current state.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotAManager`] if this node is not a manager.
    pub(super) async fn fetch_stack_state(&self, stack: &str) -> Result<State> {
        let stored_services = self.list_stored_services(stack).await?;
        let networks = self.engine().list_networks(&ListNetworks::default()).await?;
        if let Some(error) = networks.missing {
            return Err(error);
        }
        // A swarm network takes precedence over a local network of the same name.
        let (swarm_scoped, local_networks): (Vec<Network>, Vec<Network>) =
            networks.networks.into_iter().partition(|network| network.scope == "swarm");
        let list_by_name = async |kind| {
            let objects = self.list_blobs(kind, &ListBlobs::default()).await?;
            Ok::<_, Error>(objects.into_iter().map(|object| (object.name().to_owned(), object)).collect())
        };
        Ok(State {
            services: stored_services.iter().map(|(name, it)| (name.clone(), to_docker_service(it, None))).collect(),
            stored_services: stored_services.into_values().collect(),
            networks: local_networks
                .into_iter()
                .chain(swarm_scoped)
                .map(|network| (network.name.clone(), network))
                .collect(),
            secrets: list_by_name(BlobKind::Secret).await?,
            configs: list_by_name(BlobKind::Config).await?,
        })
    }

    /// Pins each service's image by digest. An image that no registry can resolve now stays unchanged. `pinned_images`
    /// has the images that need no lookup, by name.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] for an invalid name.
    pub(super) async fn pin_stack_images(
        &self,
        desired: &mut DesiredStack,
        state: &State,
        DeployStack { resolve, is_strict, .. }: DeployStack,
        mut pinned_images: BTreeMap<String, PinnedImage>,
        pull_options: &PullOptions,
    ) -> Result<()> {
        // Resolve each distinct image name to a digest only once. If a service's image name is unchanged and this deploy does not resolve
        // it, the service keeps the digest that it is currently pinned to.
        let current_with_same_image = |spec: &ServiceSpec| {
            let current_spec = &state.services.get(spec.name.as_deref().unwrap_or_default())?.spec;
            (unpinned_image_name(current_spec) == unpinned_image_name(spec)).then_some(current_spec)
        };
        let mut names: Vec<String> = Vec::new();
        for spec in &desired.services {
            let should_resolve = match resolve {
                ResolveImage::Always => true,
                ResolveImage::Changed => current_with_same_image(spec).is_none(),
                ResolveImage::Never => false,
            };
            let name = unpinned_image_name(spec).unwrap_or_default();
            if should_resolve
                && !pinned_images.contains_key(name)
                && !names.iter().any(|queued_name| queued_name == name)
            {
                names.push(name.to_owned());
            }
        }
        let resolved_images =
            join_all(names.iter().map(|name| self.resolve_pinned_image(name, pull_options, is_strict))).await;
        for (name, image) in names.iter().zip(resolved_images) {
            pinned_images.insert(name.clone(), image?);
        }
        for spec in &mut desired.services {
            let image = pinned_images.get(unpinned_image_name(spec).unwrap_or_default());
            let current_spec = current_with_same_image(spec);
            let running_image = current_spec.and_then(|it| it.task_template.container_spec.as_ref()?.image.as_deref());
            let is_new_image = match image {
                Some(image) => self.replaces_image(image, running_image, is_strict).await?,
                None => false,
            };
            match (image, current_spec) {
                (Some(image), _) if is_new_image => {
                    set_image(spec, &image.name, &image.platforms);
                    let warning = image.warning.as_ref().map(ToString::to_string);
                    desired.warnings.extend(warning.filter(|message| !desired.warnings.contains(message)));
                }
                (image, Some(current_spec)) => {
                    let warning = image.and_then(|image| image.warning.clone()).map(|mut warning| {
                        let name = unpinned_image_name(spec).unwrap_or_default();
                        let service = spec.name.as_deref().unwrap_or_default();
                        warning.text = format!(
                            "image {name} could not be accessed on a registry: {service} keeps the one that it has"
                        );
                        warning.to_string()
                    });
                    desired.warnings.extend(warning);
                    let container = current_spec.task_template.container_spec.as_ref();
                    let name = container.and_then(|container| container.image.clone()).unwrap_or_default();
                    let placement = current_spec.task_template.placement.clone().unwrap_or_default();
                    set_image(spec, &name, &placement.platforms.unwrap_or_default());
                }
                (_, None) => {}
            }
        }
        Ok(())
    }

    /// Whether a service gets `image`. `running_image` is what it has under the same name. A strict deploy fails instead of guessing.
    async fn replaces_image(&self, image: &PinnedImage, running_image: Option<&str>, is_strict: bool) -> Result<bool> {
        let Some(running) = running_image.filter(|_| image.warning.is_some()) else { return Ok(true) };
        let may_be_older = image.is_resolved() && running != image.name && self.may_be_from_registry(running).await;
        if may_be_older && is_strict {
            return Err(Error::conflict(format!(
                "no registry provides the image, and a node's image would replace the registry's. Try again later. To deploy the node's \
                 image instead, write {} into the stack file",
                image.name
            )));
        }
        Ok(image.is_resolved() && !may_be_older)
    }
}

/// A service's image as named in the Compose file.
fn unpinned_image_name(spec: &ServiceSpec) -> Option<&str> {
    spec.labels.as_ref()?.get(IMAGE).map(String::as_str)
}

fn set_image(spec: &mut ServiceSpec, name: &str, platforms: &[crate::docker::service::Platform]) {
    let task = &mut spec.task_template;
    task.container_spec.get_or_insert_default().image = Some(name.to_owned());
    task.placement.get_or_insert_default().platforms = Some(platforms.to_vec());
}

/// Whether an object with these labels belongs to `stack`.
pub(super) fn belongs_to_stack(labels: Option<&BTreeMap<String, String>>, stack: &str) -> bool {
    labels.and_then(|labels| labels.get(NAMESPACE)).is_some_and(|name| name == stack)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::host::compose::fixture::project;
    use crate::swarm::stacks::desired::build_desired_stack;

    #[test]
    fn external_stack_networks_and_secrets_must_exist() {
        let text = "services: {web: {image: a, networks: [back], secrets: [word]}}\nnetworks: {back: {external: true}}\n\
                    secrets: {word: {external: true}}\n";
        let (desired, mut state) = (build_desired_stack(&project(text)).unwrap(), State::default());
        let refusal = |state: &State| state.require_external_objects_exist(&desired).unwrap_err().to_string();
        assert!(refusal(&state).contains("network \"back\" is declared as external, but could not be found"));
        let mut network = Network { scope: "local".to_owned(), ..Network::default() };
        state.networks.insert("back".to_owned(), network.clone());
        assert!(refusal(&state).contains("not in the right scope"));
        "swarm".clone_into(&mut network.scope);
        state.networks.insert("back".to_owned(), network);
        assert!(refusal(&state).contains("secret \"word\" is declared as external"));
    }
}
