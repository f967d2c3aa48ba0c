//! Lists this node's volumes, and the directories that services mount, for the leader's inventory.

use std::collections::BTreeMap;
use std::path::Path;

use skep_cluster_api::{DataIdentity, FoundMount, FoundVolume, ReportVolumesRequest, Storage};
use skep_cluster_model::DATA_LABEL;
use skep_common::error::Result;
use skep_runtime::Runtime;
use skep_runtime::config::{MountType, TASK_LABEL};

use super::probe::has_lost_files;
use super::storage::{Disks, directory_of, has_entries};
use crate::volume_data::{identity, marks};

pub(super) fn report(runtime: &Runtime, request: &ReportVolumesRequest) -> Result<BTreeMap<String, FoundVolume>> {
    let volumes = runtime.volumes().list()?;
    if let Some(kept) = &request.kept {
        marks::store_kept_volumes(runtime, kept)?;
    }
    let mut mounts: BTreeMap<String, Vec<FoundMount>> = BTreeMap::new();
    for container in runtime.list(false)? {
        for mount in &container.mounts {
            let MountType::Volume { name, .. } = &mount.kind else { continue };
            let found = FoundMount {
                task_id: container.labels.get(TASK_LABEL).cloned().unwrap_or_default(),
                container: container.name.clone(),
                is_writable: !mount.read_only,
            };
            mounts.entry(name.clone()).or_default().push(found);
        }
    }
    let disks = Disks::read()?;
    let mut report = BTreeMap::from_iter(
        request.directories.iter().map(|path| (path.clone(), disks.describe_path(Path::new(path)))),
    );
    for volume in volumes.into_iter().filter(|volume| !volume.anonymous) {
        let (identity, storage) =
            (identity::read(&runtime.volumes(), &volume.name).ok().flatten(), disks.storage_of_volume(&volume));
        // A held volume may be about to get Docker's files.
        let is_held = runtime.volumes().is_held(&volume.name).unwrap_or(true);
        let has_files = || {
            directory_of(&volume).is_none_or(|it| has_entries(&it).unwrap_or(true))
                || has_lost_files(runtime, &volume.name)
        };
        let found = FoundVolume {
            identity: identity.map(|identity| DataIdentity { positions: Vec::new(), ..identity }),
            has_files: is_held || storage == Storage::Local && has_files(),
            storage: storage.into(),
            data_label: volume.labels.get(DATA_LABEL).cloned().unwrap_or_default(),
            mounts: mounts.remove(&volume.name).unwrap_or_default(),
            is_missing: false,
        };
        report.insert(volume.name, found);
    }
    Ok(report)
}
