//! SELinux relabelling (`z`, `Z`) of a service's bind mounts.
//!
//! Docker's service mounts have no relabel field, so the option is stored as a container label, which every client and manager preserves.
//! The label's key names the mount source, so a label that outlives its mount can never relabel another directory.

use std::collections::BTreeMap;

use skep_cluster_api::{ContainerSpec, Mount, MountType};
use skep_common::mount_point::normalised;

use super::MountSpec;

/// The key of the container label for a bind mount of `source`.
pub fn label_key(source: &str) -> String {
    format!("skep.relabel{}", normalised(source))
}

/// The container labels that store the `relabel` option of these mounts of a service.
pub fn to_container_labels(mounts: &[MountSpec]) -> impl Iterator<Item = (String, String)> {
    mounts
        .iter()
        .filter(|mount| !mount.relabel.is_empty())
        .map(|mount| (label_key(&mount.source), mount.relabel.clone()))
}

/// The `relabel` option for a bind mount of `source`; empty if there is none.
pub fn from_container_labels(labels: &BTreeMap<String, String>, source: &str) -> Result<String, String> {
    let key = label_key(source);
    match labels.get(&key) {
        Some(value) if !matches!(value.as_str(), "z" | "Z") => {
            Err(format!("invalid container label {key}={value}: use z (shared) or Z (private)"))
        }
        value => Ok(value.cloned().unwrap_or_default()),
    }
}

/// Removes the labels that only the mounts selected by `is_removed` use.
pub fn remove_labels(container: &mut ContainerSpec, is_removed: impl Fn(&Mount) -> bool) {
    let bind_mounts = container.mounts.iter().filter(|mount| mount.r#type() == MountType::Bind);
    let (removed_mounts, remaining_mounts): (Vec<&Mount>, Vec<&Mount>) =
        bind_mounts.partition(|mount| is_removed(mount));
    let uses_label = |mounts: &[&Mount], key: &str| mounts.iter().any(|mount| label_key(&mount.source) == key);
    container.labels.retain(|key, _| !uses_label(&removed_mounts, key) || uses_label(&remaining_mounts, key));
}
