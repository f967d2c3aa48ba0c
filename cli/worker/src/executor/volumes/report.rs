//! Lists this node's volumes for the leader's inventory.

use std::collections::BTreeMap;

use skep_base::error::Result;
use skep_cluster::api::DataIdentity;
use skep_cluster::executor::{FoundMount, FoundVolume, KeptVolumes};
use skep_runtime::Runtime;
use skep_runtime::config::{MountType, TASK_LABEL};

use super::probe::has_files;
use crate::volume_data::{OWNER_LABELS, identity, marks};

pub(super) fn report(runtime: &Runtime, kept: Option<&KeptVolumes>) -> Result<BTreeMap<String, FoundVolume>> {
    let volumes = runtime.volumes().list()?;
    if let Some(kept) = kept {
        marks::store_kept_volumes(runtime, kept)?;
    }
    let mut mounts: BTreeMap<String, Vec<FoundMount>> = BTreeMap::new();
    for container in runtime.list(false)? {
        for mount in &container.mounts {
            let MountType::Volume { name, .. } = &mount.kind else { continue };
            let found = FoundMount {
                task_id: container.labels.get(TASK_LABEL).cloned().unwrap_or_default(),
                container: container.name.clone(),
                target: mount.target.clone(),
                is_writable: !mount.read_only,
                is_anonymous: mount.anonymous,
            };
            mounts.entry(name.clone()).or_default().push(found);
        }
    }
    let mut report = BTreeMap::new();
    for volume in volumes {
        let mut found =
            FoundVolume { mounts: mounts.remove(&volume.name).unwrap_or_default(), ..FoundVolume::default() };
        if volume.anonymous && found.mounts.iter().all(|mount| mount.task_id.is_empty()) {
            continue;
        }
        let identity = identity::read(&runtime.volumes(), &volume.name).ok().flatten();
        found.identity = identity.map(|identity| DataIdentity { positions: Vec::new(), ..identity });
        found.created_ns = i64::try_from(volume.created.as_nanosecond()).unwrap_or_default();
        found.has_device = volume.options.contains_key("device");
        // A held volume may be about to get Docker's files.
        let is_held = runtime.volumes().is_held(&volume.name).unwrap_or(true);
        found.has_files = is_held || !found.has_device && has_files(&volume).unwrap_or(true);
        found.stack = OWNER_LABELS.iter().find_map(|label| volume.labels.get(*label)).cloned().unwrap_or_default();
        report.insert(volume.name, found);
    }
    Ok(report)
}
