//! `stack rm --volumes`: finds and removes a stack's volumes on all nodes.
//!
//! A volume belongs to the stack named in its label, regardless of the volume's name. So it can still be found after the stack is removed.
//! One without such a label, as from `volume restore --as`, belongs to the stack that declares and uses it.

use futures::stream::{self, StreamExt};
use skep_cluster_api::{
    ListExternalVolumesRequest, ListServicesRequest, ListVolumesRequest, ListVolumesResponse, VolumePhase, VolumeStatus,
};
use skep_cluster_model::one_off;
use skep_worker::volume_data::OWNER_LABELS;

use super::state::belongs_to_stack;
use super::{check_name, stack_filters};
use crate::client::Swarm;
use crate::convert::service_to_docker::to_docker_spec;
use crate::docker::service::ServiceSpec;
use crate::docker::volume::Volume;
use crate::error::{Error, Result};
use crate::filters::Filters;

/// How many volumes are removed at a time.
const CONCURRENCY: usize = 8;

/// A volume of a stack on one node.
#[derive(Debug, Clone, Default)]
pub struct StackVolume {
    /// The volume's name.
    pub name: String,
    /// The node's host name.
    pub node: String,
    /// Bytes on disk, if known.
    pub size: Option<u64>,
    node_id: String,
    /// The creation time, which distinguishes this volume from a later one with the same name.
    created_at: String,
}

impl StackVolume {
    fn new(Volume { name, usage_data, created_at, .. }: Volume, node_id: &str, hostname: &str) -> Self {
        let size = usage_data.and_then(|usage| u64::try_from(usage.size).ok());
        Self { name, node: hostname.to_owned(), size, node_id: node_id.to_owned(), created_at }
    }
}

/// The volumes that belong to stacks.
#[derive(Debug, Default)]
pub struct StackVolumes {
    /// The volumes to remove with the stacks, by node.
    pub removable: Vec<StackVolume>,
    /// The volumes that are not removed, each with the reason.
    pub kept: Vec<(StackVolume, String)>,
    /// One error for each node that did not answer.
    pub failures: Vec<Error>,
}

impl StackVolumes {
    /// Whether a volume with the same name and node ID as `volume` is in `removable` or `kept`. Used to compare a newer volume listing with
    /// this one.
    pub fn has_listed(&self, volume: &StackVolume) -> bool {
        let mut listed_volumes =
            self.removable.iter().chain(self.kept.iter().map(|(retained_volume, _)| retained_volume));
        listed_volumes.any(|listed_volume| listed_volume.name == volume.name && listed_volume.node_id == volume.node_id)
    }
}

impl Swarm {
    /// Asks every node for the volumes of these stacks.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotAManager`] if this node is not a manager.
    pub async fn list_stack_volumes(&self, stacks: &[String]) -> Result<StackVolumes> {
        let (usage, mut stack_volumes) = (self.fetch_volume_usage().await?, StackVolumes::default());
        let external_volumes = self.client().list_external_volumes(ListExternalVolumesRequest {}).await?.names;
        for stack in stacks {
            check_name(stack)?;
            for node in self.volume_usage_of_all_nodes(&stack_filters(stack)).await? {
                let volumes = node.result.unwrap_or_else(|error| {
                    stack_volumes
                        .failures
                        .push(error.because(format!("volumes of {stack} may remain on {}", node.hostname)));
                    Vec::new()
                });
                for volume in volumes {
                    let volume = StackVolume::new(volume, &node.node_id, &node.hostname);
                    let reason = usage.reason_to_keep(&volume, stacks);
                    match reason.or_else(|| usage.former_external_use(&volume, &external_volumes)) {
                        Some(reason) => stack_volumes.kept.push((volume, reason)),
                        None => stack_volumes.removable.push(volume),
                    }
                }
            }
        }
        let (mut declared, mut filters) = (usage.declared_volumes(stacks), Filters::default());
        declared.retain(|volume| !stack_volumes.has_listed(volume));
        declared.iter().for_each(|volume| filters.add("name", format!("^{}$", volume.name)));
        let nodes = if declared.is_empty() { Vec::new() } else { self.volume_usage_of_all_nodes(&filters).await? };
        for node in nodes {
            let is_declared = |name: &str| declared.iter().any(|it| it.name == name && it.node_id == node.node_id);
            for volume in node.result.into_iter().flatten().filter(|volume| is_declared(&volume.name)) {
                let owner = OWNER_LABELS.iter().find_map(|label| volume.labels.as_ref()?.get(*label));
                let reason = owner.map(|owner| format!("{owner} has created it: use `skep volume rm` on its node"));
                let volume = StackVolume::new(volume, &node.node_id, &node.hostname);
                match reason.or_else(|| usage.reason_to_keep(&volume, stacks)) {
                    Some(reason) => stack_volumes.kept.push((volume, reason)),
                    None => stack_volumes.removable.push(volume),
                }
            }
        }
        Ok(stack_volumes)
    }

    /// Removes the listed volumes once their stacks are removed, and returns the result for each. A volume that is in use again is not
    /// removed.
    ///
    /// # Errors
    /// The managers cannot report which volumes are in use. Nothing is removed in that case.
    pub async fn remove_stack_volumes(&self, volumes: &[StackVolume]) -> Result<Vec<Result<()>>> {
        let usage = &self.fetch_volume_usage().await?;
        let remove_volume = async |volume: &StackVolume| {
            let result = match usage.reason_to_keep(volume, &[]).or_else(|| usage.running_operation(volume)) {
                Some(reason) => Err(Error::conflict(reason)),
                None => self.remove_volume_on_node(&volume.node_id, &volume.name, &volume.created_at).await,
            };
            result.map_err(|error| error.because(format!("cannot remove volume {} on {}", volume.name, volume.node)))
        };
        Ok(stream::iter(volumes).map(remove_volume).buffered(CONCURRENCY).collect().await)
    }

    async fn fetch_volume_usage(&self) -> Result<VolumeUsage> {
        let mut services = self.client().list_services(ListServicesRequest::default()).await?.services;
        // Ignore the jobs of `service run`. Each ends with its service, and mounts nothing that the service does not.
        services.retain(|service| {
            !service.spec.iter().flat_map(|spec| &spec.annotations).any(|it| it.labels.contains_key(one_off::LABEL))
        });
        let volume_records = self.client().list_volumes(ListVolumesRequest {}).await?;
        let specs = services.into_iter().filter_map(|service| service.spec);
        Ok(VolumeUsage { services: specs.map(|spec| to_docker_spec(Some(&spec))).collect(), records: volume_records })
    }
}

/// What the managers know about the use of volumes.
struct VolumeUsage {
    services: Vec<ServiceSpec>,
    records: ListVolumesResponse,
}

impl VolumeUsage {
    /// The volumes that the stacks' tasks have used, and that their files do not declare as external.
    fn declared_volumes(&self, stacks: &[String]) -> Vec<StackVolume> {
        let is_declared_by = |service: &str, volume: &str| {
            let specs = self.services.iter().filter(|spec| spec.name.as_deref() == Some(service));
            let mounts = specs.flat_map(|spec| &spec.task_template.container_spec).flat_map(|it| &it.mounts).flatten();
            let mut labels =
                mounts.filter(|it| it.source == volume).map(|it| it.volume_options.as_ref()?.labels.as_ref());
            labels.any(|labels| stacks.iter().any(|stack| belongs_to_stack(labels, stack)))
        };
        let to_volume = |status: &VolumeStatus| {
            let copy = status.copy.clone().filter(|_| status.problem.is_empty())?;
            (status.users.iter().any(|user| is_declared_by(&user.service, &copy.name))).then(|| StackVolume {
                name: copy.name,
                node: copy.hostname,
                node_id: copy.node_id,
                ..StackVolume::default()
            })
        };
        self.records.volumes.iter().filter_map(to_volume).collect()
    }

    /// Returns the reason why `stack rm --volumes` must keep `volume` when it removes `stacks`, for example that another service uses it.
    /// Returns `None` if no service prevents the removal.
    fn reason_to_keep(&self, volume: &StackVolume, stacks: &[String]) -> Option<String> {
        // The managers' volume records also cover volume names that were expanded from a template.
        let matching_records = self
            .records
            .volumes
            .iter()
            .filter(|status| status.copy.as_ref().is_some_and(|copy| copy.name == volume.name));
        let using_services: Vec<&str> =
            matching_records.flat_map(|record| &record.users).map(|user| user.service.as_str()).collect();
        let is_in_removed_stack = |labels| stacks.iter().any(|stack| belongs_to_stack(labels, stack));
        let (mut declared_by_stack, mut external_user) = (false, None);
        for spec in &self.services {
            let name = spec.name.as_deref().unwrap_or_default();
            let mut mounts = spec.task_template.container_spec.iter().flat_map(|container| &container.mounts).flatten();
            let mount = mounts.find(|mount| mount.kind == "volume" && mount.source == volume.name);
            if !is_in_removed_stack(spec.labels.as_ref()) && (mount.is_some() || using_services.contains(&name)) {
                return Some(format!("service {name} uses it"));
            }
            match mount.map(|mount| {
                is_in_removed_stack(mount.volume_options.as_ref().and_then(|options| options.labels.as_ref()))
            }) {
                Some(true) => declared_by_stack = true,
                Some(false) => external_user = Some(name),
                None => {}
            }
        }
        external_user
            .filter(|_| !declared_by_stack)
            .map(|name| format!("service {name} mounts it as an external volume"))
    }

    /// The reason to keep a volume that no service mounts any more.
    fn former_external_use(&self, volume: &StackVolume, external_volumes: &[String]) -> Option<String> {
        if !external_volumes.contains(&volume.name) {
            return None;
        }
        let containers = self.services.iter().flat_map(|spec| &spec.task_template.container_spec);
        let mounted_by_service =
            containers.flat_map(|container| &container.mounts).flatten().any(|mount| mount.source == volume.name);
        (!mounted_by_service)
            .then(|| "it was last mounted as an external volume: use `skep volume rm` on its node".to_owned())
    }

    fn running_operation(&self, volume: &StackVolume) -> Option<String> {
        let mut operations =
            self.records.operations.iter().filter(|operation| operation.volumes.contains(&volume.name));
        let has_running_operation =
            operations.any(|operation| !matches!(operation.phase(), VolumePhase::Complete | VolumePhase::Failed));
        has_running_operation
            .then(|| "it is being moved, backed up or restored: run the command again afterwards".to_owned())
    }
}
