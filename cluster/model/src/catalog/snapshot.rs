//! Reads the tags of a snapshot. [`super::BackupRequest`] writes them.

use std::collections::BTreeMap;

use jiff::Timestamp;
use skep_cluster_api::{BackupSnapshot, CatalogEntry};

use super::{short_digest, to_timestamp};

/// The tag of every snapshot that skep saves.
pub const SKEP_TAG: &str = "skep";

/// A snapshot and what its tags say. A missing tag reads as empty.
#[derive(Debug, Clone)]
pub struct Snapshot<'a> {
    /// The snapshot as the repository lists it.
    pub entry: &'a CatalogEntry,
    origin: String,
    sequence: u64,
}

impl<'a> Snapshot<'a> {
    /// Parses the tags of a backup snapshot. If the `data`, `writer`, `origin` or `set` tag is missing, the snapshot is treated as a legacy
    /// snapshot from skep 0.2.0.
    pub fn parse(entry: &'a CatalogEntry) -> Self {
        let mut snapshot = Self { entry, origin: String::new(), sequence: 0 };
        if ["data", "writer", "origin", "set"].iter().all(|key| !snapshot.value(key).is_empty()) {
            snapshot.sequence = parse_sequence(snapshot.value("sequence")).unwrap_or_default();
        }
        snapshot.origin = match snapshot.is_legacy() {
            true => format!("old-{:.8}", short_digest(&[snapshot.series(), &entry.hostname])),
            false => snapshot.value("origin").to_owned(),
        };
        snapshot
    }

    /// The name of the volume; empty for the swarm's state.
    pub fn volume(&self) -> &'a str {
        self.value("volume")
    }

    /// The ID of the volume data that the snapshot holds.
    pub fn data_id(&self) -> &'a str {
        self.value("data")
    }

    /// The ID of the swarm or host that saved the snapshot.
    pub fn writer(&self) -> &'a str {
        self.value("writer")
    }

    /// Returns the short ID of the chain of successive backups that this snapshot belongs to. For snapshots from skep 0.2.0, the ID is
    /// derived from the replica name (`series`) and the host name.
    pub fn origin(&self) -> &str {
        &self.origin
    }

    /// The set ID, which all snapshots of the same backup share.
    pub fn set(&self) -> &'a str {
        self.value("set")
    }

    /// The `series` tag, by which release 0.2.0 identifies the replica.
    pub fn series(&self) -> &'a str {
        self.value("series")
    }

    /// The slots that used the volume, as `SERVICE.SLOT`.
    pub fn slots(&self) -> Vec<&'a str> {
        self.values("slot").collect()
    }

    /// The names of all volumes in the backup that saved this snapshot.
    pub fn members(&self) -> Vec<&'a str> {
        self.values("member").collect()
    }

    /// The sequence number, which is higher than that of every earlier snapshot of this volume name. It is 0 for snapshots of release
    /// 0.2.0.
    pub fn sequence(&self) -> u64 {
        self.sequence
    }

    /// Whether a recovery drill saved this snapshot.
    pub fn is_drill(&self) -> bool {
        self.has_tag("drill")
    }

    /// Whether release 0.2.0 saved this snapshot, so that its owner is unknown.
    pub fn is_legacy(&self) -> bool {
        self.sequence == 0
    }

    /// Whether this is a snapshot of the swarm's state.
    pub(crate) fn is_swarm(&self) -> bool {
        self.has_tag("swarm")
    }

    /// The snapshot without its tags.
    pub fn to_api(&self) -> BackupSnapshot {
        let CatalogEntry { id, time_ns, hostname, bytes, .. } = self.entry.clone();
        BackupSnapshot { id, time_ns, volume: self.volume().to_owned(), hostname, bytes }
    }

    pub(super) fn time(&self) -> Timestamp {
        to_timestamp(self.entry.time_ns)
    }

    /// The date of an ancestor snapshot that is dated later than this one, if there was one.
    pub(super) fn contradicting_time_ns(&self) -> Option<i64> {
        self.value("behind").parse().ok()
    }

    /// The other origins (chains of snapshots) that this snapshot's data descends from, each with the sequence number of its last snapshot
    /// that counts as an ancestor.
    pub(super) fn ancestors(&self) -> impl Iterator<Item = (&'a str, u64)> {
        self.values("from").filter_map(|value| {
            let (origin, sequence) = value.split_once(':')?;
            Some((origin, parse_sequence(sequence)?))
        })
    }

    /// Whether this snapshot's data descends from `other`, a snapshot of another origin (chain of snapshots).
    pub(super) fn descends_from(&self, other: &Snapshot<'_>) -> bool {
        self.ancestors()
            .any(|(ancestor_chain_id, sequence)| ancestor_chain_id == other.origin && sequence >= other.sequence)
    }

    /// Whether this snapshot's data descends from any snapshot in the chain (origin) of `other`.
    pub(super) fn branches_from(&self, other: &Snapshot<'_>) -> bool {
        self.ancestors().any(|(origin, _)| origin == other.origin)
    }

    pub(super) fn has_tag(&self, tag: &str) -> bool {
        self.entry.tags.iter().any(|entry_tag| entry_tag == tag)
    }

    pub(super) fn value(&self, key: &str) -> &'a str {
        self.values(key).next().unwrap_or_default()
    }

    pub(super) fn values(&self, key: &str) -> impl Iterator<Item = &'a str> {
        self.entry.tags.iter().filter_map(move |tag| tag.strip_prefix(key)?.strip_prefix('='))
    }
}

/// Parses a sequence number. Very large values are rejected so that later sequence numbers cannot overflow.
fn parse_sequence(text: &str) -> Option<u64> {
    text.parse().ok().filter(|sequence| *sequence < u64::MAX / 2)
}

/// The snapshots of a volume name in the order in which they were saved, those of release 0.2.0 first.
pub(super) fn snapshots_of<'a>(entries: &'a [CatalogEntry], volume: &str) -> Vec<Snapshot<'a>> {
    let matches_volume =
        |snapshot: &Snapshot<'_>| snapshot.volume() == volume && snapshot.is_swarm() == volume.is_empty();
    let mut snapshots = Vec::from_iter(entries.iter().map(Snapshot::parse).filter(matches_volume));
    snapshots.sort_by_key(Snapshot::sequence);
    snapshots
}

/// The newest snapshot of each origin (chain of snapshots).
pub(super) fn heads<'s, 'a>(snapshots: &'s [Snapshot<'a>]) -> BTreeMap<&'s str, &'s Snapshot<'a>> {
    let mut newest_by_origin = BTreeMap::new();
    newest_by_origin.extend(snapshots.iter().map(|snapshot| (snapshot.origin(), snapshot)));
    newest_by_origin
}

/// The snapshots of a repository, grouped into the sets that were saved together.
pub(super) struct Sets<'a>(BTreeMap<&'a str, Vec<Snapshot<'a>>>);

impl<'a> Sets<'a> {
    pub(super) fn new(entries: &'a [CatalogEntry]) -> Self {
        let mut snapshot_sets = BTreeMap::<_, Vec<_>>::new();
        for snapshot in entries.iter().map(Snapshot::parse).filter(|snapshot| !snapshot.is_legacy()) {
            snapshot_sets.entry(snapshot.set()).or_default().push(snapshot);
        }
        Self(snapshot_sets)
    }

    /// The given snapshot, followed by the existing snapshots of the other volumes in the same backup set.
    pub(super) fn entries(&self, snapshot: &Snapshot<'a>) -> Vec<&'a CatalogEntry> {
        let other_volumes = snapshot.values("member").filter(|volume| *volume != snapshot.volume());
        std::iter::once(snapshot.entry).chain(other_volumes.filter_map(|volume| self.find(snapshot, volume))).collect()
    }

    /// A volume that belongs to the same backup as `snapshot`, but whose own snapshot is missing.
    pub(super) fn missing_member(&self, snapshot: &Snapshot<'a>) -> Option<&'a str> {
        snapshot.values("member").find(|volume| self.find(snapshot, volume).is_none())
    }

    fn find(&self, snapshot: &Snapshot<'a>, volume: &str) -> Option<&'a CatalogEntry> {
        Some(self.0.get(snapshot.set())?.iter().find(|member| member.volume() == volume)?.entry)
    }
}
