//! The rules of release 0.2.0, which identified data by the volume's name and the slot's number, and ordered snapshots by date.

use crate::api::{CatalogEntry, VolumeCopy, VolumeOperation};

pub(super) const LEVEL: u32 = 2;

pub(super) fn tags(backup: &VolumeOperation, volume: &str) -> Vec<String> {
    let trigger = if backup.is_recurring() { "scheduled" } else { "manual" };
    vec!["skep".into(), format!("volume={volume}"), format!("series={}", backup.series), trigger.into()]
}

/// `keep-last` applies among all snapshots with the same tags.
pub(super) fn expired(entries: &[CatalogEntry], backup: &VolumeOperation) -> Vec<String> {
    let keep = backup.backup.as_ref().and_then(|policy| policy.keep).filter(|keep| keep.daily == 0);
    let tags = tags(backup, &backup.volumes[0]);
    let group = entries.iter().rev().filter(|entry| entry.tags == tags);
    group.skip(keep.map_or(usize::MAX, |keep| keep.last as usize)).map(|entry| entry.id.clone()).collect()
}

/// The ID of the snapshot that `volume restore --from` takes.
pub(super) fn latest(entries: &[CatalogEntry], copy: &VolumeCopy, has_replicas: bool) -> Option<String> {
    let matches = |entry: &&CatalogEntry| match has_replicas {
        true => entry.tags.contains(&format!("series={}", copy.series())),
        false => entry.hostname == copy.hostname,
    };
    let mut of_volume = entries.iter().filter(|entry| entry.tags.contains(&format!("volume={}", copy.name)));
    of_volume.rfind(matches).map(|entry| entry.id.clone())
}
