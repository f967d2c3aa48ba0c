//! What a task's container keeps from one task to the next, and what the leader needs to know about its mounts.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use skep_cluster_api::{MountedData, Storage};
use skep_cluster_model::data_guard::subject;
use skep_cluster_model::executor::ExecutorError;
use skep_cluster_model::{DATA_LABEL, DataLabel, Task};
use skep_common::error::{Result, chain_of};
use skep_common::mount_point::normalised;
use skep_common::procfs::hostname;
use skep_runtime::Runtime;
use skep_runtime::config::{ContainerConfig, ContainerRecord, MountType, NetworkMode, TASK_LABEL};

use super::storage::{Disks, directory_of};
use crate::volume_data::OWNER_LABELS;
use crate::volume_data::marks::reason_in_use;

const HOST_NAME_BYTES_MAX: usize = 63;

/// The replica to which the task's anonymous volumes belong. Those of a job, and disposable ones, go with the container.
fn volume_owner(task: &Task) -> Option<String> {
    (task.job_iteration.is_none() && !task.is_disposable).then(|| task.slot_name())
}

/// Gives the container its replica's volumes and, if it has data, the replica's host name: a program may name its files after that.
pub(in crate::executor) fn add_replica_settings(
    runtime: &Runtime,
    task: &Task,
    config: &mut ContainerConfig,
) -> Result<()> {
    config.volume_owner = volume_owner(task);
    config.labels.extend(task.is_disposable.then(|| (DATA_LABEL.to_owned(), "disposable".to_owned())));
    let mut has_data =
        !runtime.images().resolve(&config.image).map_err(skep_runtime::Error::from)?.config.volumes.is_empty();
    for mount in &mut config.mounts {
        match &mut mount.kind {
            MountType::Volume { labels, .. } => {
                // The spec says what its mount means, and a label on the disk would outlive that.
                labels.remove(DATA_LABEL);
                has_data |= !mount.read_only;
            }
            MountType::Bind { source, .. } if !mount.read_only => {
                has_data |= Disks::read()?.storage_of_path(source) != Storage::Other
            }
            _ => {}
        }
    }
    if has_data && config.volume_owner.is_some() && config.hostname.is_none() && config.network != NetworkMode::Host {
        config.hostname = Some(if task.host_name.is_empty() { new_host_name(task) } else { task.host_name.clone() });
    }
    Ok(())
}

/// Compares a task's new container with the last one that has run in its slot.
///
/// The first task that is refused fails, so that its update fails at once. The next one waits, because further failures would push that
/// container out of the task history.
pub(in crate::executor) fn check_image_keeps_data(
    runtime: &Runtime,
    task: &Task,
    record: &ContainerRecord,
) -> Result<(), ExecutorError> {
    if !record.mounts.iter().any(|mount| mount.anonymous) {
        return Ok(());
    }
    let prefix = format!("{}.", task.slot_name());
    let mut earlier = runtime.list(true).map_err(|error| ExecutorError::Temporary(chain_of(&error)))?;
    earlier.retain(|it| it.name.starts_with(&prefix) && it.id != record.id);
    let Some(position) = earlier.iter().position(|it| it.state.started_at.is_some()) else { return Ok(()) };
    runtime.check_image_keeps_data(&earlier[position].id, &record.id).map_err(|error| match error {
        skep_runtime::Error::VolumeConflict(reason) if position == 0 => ExecutorError::Fatal(reason),
        error => ExecutorError::Temporary(chain_of(&error)),
    })
}

/// Such as `shop-db-1`. It does not depend on the swarm's state, so a service that is removed and created again gets it back.
fn new_host_name(task: &Task) -> String {
    let replica = if task.slot == 0 { hostname() } else { task.slot.to_string() };
    let suffix = format!("-{:.30}", replica.split('.').next().unwrap_or_default());
    let service = task.service_annotations.name.chars().take(HOST_NAME_BYTES_MAX.saturating_sub(suffix.len()));
    service.chain(suffix.chars()).map(|it| if it.is_ascii_alphanumeric() { it } else { '-' }).collect()
}

/// The part of the report that does not change during the container's life.
pub(in crate::executor) fn describe_mounts(
    runtime: &Runtime,
    task: &Task,
    record: &ContainerRecord,
) -> Result<MountedData> {
    let mut data = MountedData::default();
    if record.mounts.is_empty() {
        return Ok(data);
    }
    let disks = Disks::read()?;
    let image_volumes = runtime.images().resolve(&record.image_id).map_err(skep_runtime::Error::from)?.config.volumes;
    // The container's mounts are in the order of the spec's, and have their templates expanded.
    for (requested, mount) in
        task.spec.container.mounts.iter().zip(&record.config.mounts).filter(|(_, it)| !it.read_only)
    {
        let (storage, label) = match &mount.kind {
            MountType::Bind { source, .. } => (disks.storage_of_path(source), None),
            MountType::Volume { name, .. } if !name.is_empty() => {
                let volume = runtime.volumes().get(name)?;
                (disks.storage_of_volume(&volume), DataLabel::of(&volume.labels))
            }
            _ => continue,
        };
        match (storage, label) {
            (Storage::Other, _) | (_, Some(DataLabel::Disposable)) | (Storage::Shared, Some(DataLabel::Shared)) => {
                continue;
            }
            (Storage::Local, _) => data.local.push(requested.target.clone()),
            (Storage::Shared, _) => data.shared.push(requested.target.clone()),
        }
        let target = normalised(&mount.target);
        let overlaps = |path: String| Path::new(&path).starts_with(&target) || Path::new(&target).starts_with(&path);
        if label != Some(DataLabel::Shared) && image_volumes.iter().map(|it| normalised(it)).any(overlaps) {
            data.declared.push(requested.target.clone());
        }
    }
    if task.spec.container.hostname.is_empty() && record.config.network != NetworkMode::Host {
        data.host_name = record.config.hostname.clone().unwrap_or_else(|| format!("{:.12}", record.id));
    }
    Ok(data)
}

/// Makes the anonymous volumes to which the container has written its replica's, and adds all of them to `data`.
pub(in crate::executor) fn keep_written_volumes(
    runtime: &Runtime,
    task: &Task,
    record: &ContainerRecord,
    data: &mut MountedData,
) -> Result<()> {
    let has_volumes = record.mounts.iter().any(|mount| matches!(mount.kind, MountType::Volume { .. }));
    let Some(owner) = volume_owner(task).filter(|_| has_volumes) else { return Ok(()) };
    let stack = task.service_annotations.labels.get_key_value(OWNER_LABELS[0]);
    let labels = BTreeMap::from_iter(stack.map(|(key, value)| (key.clone(), value.clone())));
    let volumes = runtime.name_written_volumes(&record.id, &owner, &labels)?;
    data.has_unwritten = volumes.iter().any(|volume| !volume.is_owned);
    data.written = volumes.into_iter().filter(|volume| volume.is_owned).map(|volume| volume.target).collect();
    Ok(())
}

/// The replicas that have had a container on this node and have files here, each with its volume or directory.
///
/// # Errors
/// The containers or the mounts cannot be read.
pub fn replica_data_here(runtime: &Runtime) -> Result<Vec<String>> {
    let (disks, mut found) = (Disks::read()?, BTreeSet::new());
    let containers = runtime
        .list(true)?
        .into_iter()
        .filter(|it| it.labels.contains_key(TASK_LABEL) && DataLabel::of(&it.labels) != Some(DataLabel::Disposable));
    for container in containers {
        // The task of a global service has its node's ID where a replica has its number.
        let Some((replica, _)) = container.name.rsplit_once('.') else { continue };
        let is_replica = replica.rsplit('.').next().is_some_and(|slot| slot.parse::<u64>().is_ok());
        for mount in container.mounts.iter().filter(|mount| is_replica && !mount.read_only) {
            let (name, directory) = match &mount.kind {
                // A directory stays when its service has moved on.
                MountType::Bind { source, .. } if container.state.status.is_active() => {
                    (source.display().to_string(), Some(source.clone()))
                }
                MountType::Volume { name, .. } => match runtime.volumes().get(name) {
                    Ok(volume) if reason_in_use(runtime, &volume)?.is_some() => {
                        (volume.name.clone(), directory_of(&volume))
                    }
                    _ => continue,
                },
                _ => continue,
            };
            if directory
                .map(|it| disks.describe_path(&it))
                .is_some_and(|it| it.has_files && it.storage() == Storage::Local)
            {
                found.insert(format!("{replica} ({})", subject(&name)));
            }
        }
    }
    Ok(Vec::from_iter(found))
}
