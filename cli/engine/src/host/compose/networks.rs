//! Recreates a project's networks whose definition has changed. Containers refer to a local network by name, so they only restart.

use serde_json::json;
use skep_common::blocking::try_blocking;
use skep_compose::{Project, model};

use super::fingerprint::hash_json;
use super::needs::with_source_position;
use super::shared::{to_network_request, with_labels};
use super::up::Selection;
use super::{INSTANCE_HASH, Member, NETWORK, OnProgress, PROJECT, Recreate, Up, VERSION, drift, report_progress};
use crate::ErrorKind;
use crate::docker::network::{CreateRequest, Network};
use crate::engine::Engine;
use crate::error::{Error, Result, chain_of};

pub(super) fn network_create_request(
    project: &Project,
    network_key: &str,
    definition: &model::Network,
) -> CreateRequest {
    let definition_hash = hash_json(&json!(definition));
    let labels = [
        (PROJECT, project.name.as_str()),
        (NETWORK, network_key),
        (VERSION, crate::VERSION),
        (INSTANCE_HASH, &definition_hash),
    ];
    to_network_request(definition, with_labels(&definition.labels, labels), "bridge")
}

fn label<'a>(network: &'a Network, name: &str) -> Option<&'a str> {
    network.labels.as_ref()?.get(name).map(String::as_str)
}

/// Whether the project created the network for this key of its `networks` section, and no other host can use the network.
pub(super) fn may_recreate(project: &Project, key: &str, request: &CreateRequest, network: &Network) -> bool {
    (label(network, PROJECT), label(network, NETWORK)) == (Some(&project.name), Some(key))
        && network.scope == "local"
        && request.driver != "overlay"
}

fn has_changed(request: &CreateRequest, network: &Network) -> bool {
    match label(network, INSTANCE_HASH) {
        Some(hash) => {
            request.labels.as_ref().and_then(|labels| labels.get(INSTANCE_HASH)).is_none_or(|new_hash| new_hash != hash)
        }
        None => !matches!(drift::network_drift_warning(request, network, ""), Ok(None)),
    }
}

impl Engine {
    /// The local network with exactly this name.
    pub(super) fn find_local_network(&self, name: &str) -> Result<Option<Network>> {
        match self.inspect_network_blocking(name) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            // Compare the name, because the lookup also matches a prefix of another network's ID.
            network => Ok(network?.filter(|network| network.name == name)),
        }
    }

    /// Recreates the selection's networks whose definition has changed, and adds the containers that it stops to `stopped_containers`. The
    /// caller starts those.
    ///
    /// # Errors
    /// A container that the selection does not change runs on such a network, or the new network is refused.
    pub(super) async fn recreate_changed_networks(
        &self,
        project: &Project,
        Selection { services, resource_users }: &Selection<'_>,
        options: &Up,
        stopped_containers: &mut Vec<Member>,
        progress: OnProgress<'_>,
    ) -> Result<()> {
        let mut running_containers = self.load_project_containers(project).await?;
        running_containers.retain(|member| !member.has_ended());
        for (key, definition) in &project.networks {
            let uses_network =
                |name: &&&str| project.services.get(**name).is_some_and(|it| it.networks.contains_key(key));
            let mut affected_services: Vec<String> =
                resource_users.iter().filter(uses_network).map(|name| (*name).to_owned()).collect();
            if definition.external || affected_services.is_empty() {
                continue;
            }
            let (engine, name) = (self.clone(), definition.name.clone());
            let Some(old_network) = try_blocking(move || engine.find_local_network(&name)).await? else { continue };
            let request = network_create_request(project, key, definition);
            if !may_recreate(project, key, &request, &old_network) || !has_changed(&request, &old_network) {
                continue;
            }
            affected_services.extend(connected_services(&old_network, &running_containers, services)?);
            if options.recreate == Recreate::Never {
                let warning =
                    format!("network {} differs from its file, and is kept: omit --no-recreate", old_network.name);
                report_progress(progress, "Warning", &warning, "");
                continue;
            }
            let affected_services = project.with_restarted_dependents(&affected_services);
            let affected_containers: Vec<&Member> = running_containers
                .iter()
                .filter(|it| {
                    is_selected(it, services)
                        && affected_services.contains(&it.service)
                        && !stopped_containers.contains(it)
                })
                .collect();
            stopped_containers.extend(affected_containers.iter().copied().cloned());
            self.stop_members(project, &affected_containers, options.timeout, progress).await?;
            self.replace_network(old_network, &request)
                .await
                .map_err(|error| with_source_position(project, &["networks", key], error))?;
            report_progress(progress, "Network", &definition.name, "Recreated");
        }
        Ok(())
    }

    /// Replaces network `old_network` with one created from `request`. On failure, the old network is restored.
    async fn replace_network(&self, old_network: Network, request: &CreateRequest) -> Result<()> {
        self.remove_network(&old_network.id).await?;
        let Err(error) = self.create_network(request).await else { return Ok(()) };
        let restore_request = CreateRequest {
            name: old_network.name,
            driver: old_network.driver,
            enable_ipv4: old_network.enable_ipv4,
            enable_ipv6: Some(Some(old_network.enable_ipv6)),
            ipam: Some(old_network.ipam),
            internal: old_network.internal,
            attachable: old_network.attachable,
            options: old_network.options,
            labels: old_network.labels,
            ..CreateRequest::default()
        };
        match self.create_network(&restore_request).await {
            Ok(_) => Err(error),
            Err(failure) => Err(error.because(format!("the old network was not restored ({})", chain_of(&failure)))),
        }
    }
}

/// The services that run on a network. Fails if one of its containers is not among those of `services`.
fn connected_services(network: &Network, running_containers: &[Member], services: &[&str]) -> Result<Vec<String>> {
    let in_use_error = |name: &str| {
        Error::conflict(format!(
            "network {} differs from its file, and cannot be recreated while container {name} uses it: run `skep compose up` for all \
             services, or stop that container",
            network.name
        ))
    };
    let mut service_names = Vec::new();
    for (id, container) in network.containers.iter().flat_map(|containers| containers.iter()) {
        let project_container = running_containers
            .iter()
            .find(|member| member.container.id == id)
            .ok_or_else(|| in_use_error(&container.name))?;
        let shared_mode = format!("container:{id}");
        for member in running_containers
            .iter()
            .filter(|it| it.container.host_config.network_mode == shared_mode)
            .chain([project_container])
        {
            if !is_selected(member, services) {
                return Err(in_use_error(member.name()));
            }
            service_names.push(member.service.clone());
        }
    }
    Ok(service_names)
}

fn is_selected(member: &Member, services: &[&str]) -> bool {
    !member.is_one_off && services.contains(&member.service.as_str())
}
