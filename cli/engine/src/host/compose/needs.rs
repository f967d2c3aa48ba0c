//! Creates the networks and volumes that a project's containers need.

use skep_cluster_model::PREDEFINED_NETWORKS;
use skep_common::blocking::try_blocking;
use skep_compose::Project;
use skep_compose::model::{Service, Volume};

use super::networks::{may_recreate, network_create_request};
use super::shared::{invalid_project_error, with_labels};
use super::{OnProgress, PROJECT, VERSION, VOLUME, drift, report_progress};
use crate::ErrorKind;
use crate::docker::volume::CreateRequest;
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::host::networks::ListNetworks;

impl Engine {
    /// Warnings about existing local networks and volumes that differ from their definitions, and that `up` never recreates.
    ///
    /// # Errors
    /// The networks or volumes cannot be read.
    pub(super) fn project_drift_warnings(&self, project: &Project) -> Result<Vec<String>> {
        let mut warnings = Vec::new();
        for (key, definition) in project.networks.iter().filter(|(_, definition)| !definition.external) {
            if !project.services.values().any(|service| service.networks.contains_key(key)) {
                continue;
            }
            let request = network_create_request(project, key, definition);
            let existing_resource = self.find_local_network(&definition.name)?;
            if let Some(existing_resource) =
                existing_resource.filter(|existing_resource| !may_recreate(project, key, &request, existing_resource))
            {
                let remedy = format!("remove it by `skep network rm {}`, or give it another name", definition.name);
                warnings.extend(drift::network_drift_warning(&request, &existing_resource, &remedy)?);
            }
        }
        for (key, definition) in project.volumes.iter().filter(|(_, definition)| !definition.external) {
            if !project.services.values().any(|service| service_mounts_volume(service, key)) {
                continue;
            }
            if let Some(existing_resource) =
                self.inspect_volume(&definition.name).map(Some).or_else(none_if_not_found)?
            {
                let name = &definition.name;
                let remedy =
                    format!("remove it with all that it holds by `skep volume rm {name}`, or give it another name");
                warnings.extend(drift::volume_drift_warning(
                    &volume_create_request(definition, []),
                    &existing_resource,
                    &remedy,
                )?);
            }
        }
        Ok(warnings)
    }

    /// Creates the missing networks and volumes that these services use.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] for a missing external resource, [`ErrorKind::BadArgument`] for an invalid one.
    pub(super) async fn ensure_project_resources(
        &self,
        project: &Project,
        services: &[&str],
        on_progress: OnProgress<'_>,
    ) -> Result<()> {
        let selected_services: Vec<_> = services.iter().filter_map(|key| project.services.get(*key)).collect();
        let network_list = self.list_networks(&ListNetworks::default()).await?;
        for (key, definition) in &project.networks {
            let network_exists = network_list.networks.iter().any(|network| network.name == definition.name);
            if network_exists || !selected_services.iter().any(|service| service.networks.contains_key(key)) {
                continue;
            }
            if definition.external && !PREDEFINED_NETWORKS.contains(&definition.name.as_str()) {
                // A worker finds out whether the swarm has the network only when a new container requests an address.
                let lookup = self.resolve_network(&definition.name).await;
                if lookup.is_err_and(|error| error.kind() == ErrorKind::NotAManager) {
                    continue;
                }
                let message = format!("network {} declared as external, but could not be found", definition.name);
                return Err(Error::not_found(project.key_error(&["networks", key], message).to_string()));
            }
            self.create_network(&network_create_request(project, key, definition))
                .await
                .map_err(|error| with_source_position(project, &["networks", key], error))?;
            report_progress(on_progress, "Network", &definition.name, "Created");
        }
        for (key, definition) in &project.volumes {
            if !selected_services.iter().any(|service| service_mounts_volume(service, key)) {
                continue;
            }
            let project_labels = [(PROJECT, project.name.as_str()), (VOLUME, key.as_str()), (VERSION, crate::VERSION)];
            let request = volume_create_request(definition, project_labels);
            let (engine, is_external) = (self.clone(), definition.external);
            let create_result = try_blocking(move || engine.ensure_project_volume(&request, is_external)).await;
            if create_result.map_err(|error| with_source_position(project, &["volumes", key], error))? {
                report_progress(on_progress, "Volume", &definition.name, "Created");
            }
        }
        Ok(())
    }

    /// Creates the volume if it is missing. Returns whether it was created.
    fn ensure_project_volume(&self, request: &CreateRequest, is_external: bool) -> Result<bool> {
        let name = request.name.as_deref().unwrap_or_default();
        match self.inspect_volume(name) {
            Ok(_) => Ok(false),
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            Err(_) if is_external => Err(Error::not_found(format!(
                "external volume {name:?} not found: create it with `skep volume create`, or remove `external`"
            ))),
            Err(_) => self.create_volume(request).map(|_| true),
        }
    }
}

/// Maps a not-found error to `None`.
fn none_if_not_found<T>(error: Error) -> Result<Option<T>> {
    if error.kind() == ErrorKind::NotFound { Ok(None) } else { Err(error) }
}

pub(super) fn service_mounts_volume(service: &Service, key: &str) -> bool {
    service.volumes.iter().any(|mount| mount.source.as_deref() == Some(key))
}

/// The create request for a project's volume, with skep's labels added.
fn volume_create_request<const N: usize>(volume: &Volume, project_labels: [(&str, &str); N]) -> CreateRequest {
    CreateRequest {
        name: Some(volume.name.clone()),
        driver: volume.driver.clone(),
        driver_opts: Some(volume.driver_opts.clone()),
        labels: Some(with_labels(&volume.labels, project_labels)),
        ..CreateRequest::default()
    }
}

/// Adds to an error the position in the Compose file of the YAML key at `path`.
pub(super) fn with_source_position(project: &Project, path: &[&str], error: Error) -> Error {
    let context = invalid_project_error(project.key_error(path, "cannot be created"));
    error.because(context.to_string())
}
