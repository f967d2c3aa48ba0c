//! Preserves service fields that an older API version lacks, when a client of that version updates the service without
//! them.

use skep_engine::docker::mount::Mount;
use skep_engine::docker::service::ContainerSpec;

use crate::version::Version;

/// The first API version that has all of these fields.
pub(super) const ALL_FIELDS_SINCE: Version = Version(48);

/// Copies from the current spec the fields that a client of `version` does not know, and so cannot have meant to
/// remove.
pub(super) fn preserve_newer_fields(version: Version, requested: &mut ContainerSpec, current: ContainerSpec) {
    if version < Version(46) {
        requested.oom_score_adj = requested.oom_score_adj.or(current.oom_score_adj);
    }
    if version < Version(44)
        && let (Some(requested), Some(current)) = (&mut requested.healthcheck, current.healthcheck)
    {
        requested.start_interval = requested.start_interval.or(current.start_interval);
    }
    for current in current.mounts.into_iter().flatten() {
        let mut mounts = requested.mounts.iter_mut().flatten();
        if let Some(requested) =
            mounts.find(|it| it.kind == current.kind && it.source == current.source && it.target == current.target)
        {
            preserve_newer_mount_fields(version, requested, current);
        }
    }
}

fn preserve_newer_mount_fields(version: Version, requested: &mut Mount, current: Mount) {
    let bind = current.bind_options.unwrap_or_default();
    if version < Version(42) && bind.create_mountpoint == Some(true) {
        requested.bind_options.get_or_insert_default().create_mountpoint.get_or_insert(true);
    }
    if version < Version(45)
        && let Some(subpath) = current.volume_options.and_then(|options| options.subpath)
    {
        requested.volume_options.get_or_insert_default().subpath.get_or_insert(subpath);
    }
    if version < ALL_FIELDS_SINCE && requested.image_options.is_none() {
        requested.image_options = current.image_options;
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn service_update_preserves_fields_newer_than_client_api_version() {
        let current = json!({
            "OomScoreAdj": 5, "Healthcheck": {"StartInterval": 7},
            "Mounts": [{"Source": "data", "Target": "/a", "VolumeOptions": {"Subpath": "own"}}],
        });
        let written = json!({"Healthcheck": {}, "Mounts": [{"Source": "data", "Target": "/a"}]});
        let [current, written] = [current, written].map(|spec| from_value::<ContainerSpec>(spec).unwrap());
        for (version, expected) in [(Version(41), &current), (Version(46), &written)] {
            let mut requested = written.clone();
            preserve_newer_fields(version, &mut requested, current.clone());
            assert_eq!(&requested, expected);
        }
    }
}
