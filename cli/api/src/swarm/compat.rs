//! Preserves service fields that an older API version lacks, when a client of that version updates the service without
//! them.

use skep_engine::docker::mount::Mount;
use skep_engine::docker::service::ContainerSpec;

use crate::version::Version;

/// The first API version that has all of these fields.
pub(super) const ALL_FIELDS_SINCE: Version = Version(48);

/// Copies from the current spec the fields that a client of `version` does not know, and so cannot have meant to
/// remove.
pub(super) fn preserve_newer_fields(version: Version, asked: &mut ContainerSpec, told: ContainerSpec) {
    if version < Version(46) {
        asked.oom_score_adj = asked.oom_score_adj.or(told.oom_score_adj);
    }
    if version < Version(44)
        && let (Some(asked), Some(told)) = (&mut asked.healthcheck, told.healthcheck)
    {
        asked.start_interval = asked.start_interval.or(told.start_interval);
    }
    for told in told.mounts.into_iter().flatten() {
        let mut mounts = asked.mounts.iter_mut().flatten();
        if let Some(asked) =
            mounts.find(|it| it.kind == told.kind && it.source == told.source && it.target == told.target)
        {
            preserve_newer_mount_fields(version, asked, told);
        }
    }
}

fn preserve_newer_mount_fields(version: Version, asked: &mut Mount, told: Mount) {
    let bind = told.bind_options.unwrap_or_default();
    if version < Version(42) && bind.create_mountpoint == Some(true) {
        asked.bind_options.get_or_insert_default().create_mountpoint.get_or_insert(true);
    }
    if version < Version(45)
        && let Some(subpath) = told.volume_options.and_then(|options| options.subpath)
    {
        asked.volume_options.get_or_insert_default().subpath.get_or_insert(subpath);
    }
    if version < ALL_FIELDS_SINCE && asked.image_options.is_none() {
        asked.image_options = told.image_options;
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn only_who_knows_of_something_takes_it_away() {
        let told = json!({
            "OomScoreAdj": 5, "Healthcheck": {"StartInterval": 7},
            "Mounts": [{"Source": "data", "Target": "/a", "VolumeOptions": {"Subpath": "own"}}],
        });
        let written = json!({"Healthcheck": {}, "Mounts": [{"Source": "data", "Target": "/a"}]});
        let [told, written] = [told, written].map(|spec| from_value::<ContainerSpec>(spec).unwrap());
        for (version, expected) in [(Version(41), &told), (Version(46), &written)] {
            let mut asked = written.clone();
            preserve_newer_fields(version, &mut asked, told.clone());
            assert_eq!(&asked, expected);
        }
    }
}
