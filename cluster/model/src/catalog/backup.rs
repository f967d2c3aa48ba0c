//! Plans a new backup snapshot: chooses the snapshot chain (origin) that it extends or starts, and builds the tags that record its owner
//! and ancestry.

use skep_cluster_api::{BackupPolicy, BackupWriter, CatalogEntry, DataIdentity, OriginPosition};

use super::identity::{advance, position_of};
use super::snapshot::{SKEP_TAG, Sets, Snapshot, heads, snapshots_of};
use super::{describe_volume, is_clearly_later, short_digest, to_timestamp};

/// One attempt to save a set of backup snapshots.
#[derive(Debug, Clone, Copy)]
pub struct BackupRequest<'a> {
    /// The swarm, or the host without a swarm, that writes the backup.
    pub writer: &'a BackupWriter,
    /// The backup policy. Its schedule is empty for an on-demand backup.
    pub policy: &'a BackupPolicy,
    /// The policies of the other scheduled backups that save the same volumes to the same backup repository.
    pub other_policies: &'a [BackupPolicy],
    /// The names of the volumes that are saved together as one set.
    pub volumes: &'a [String],
    /// The service slots that use these volumes.
    pub slots: &'a [String],
    /// The name of the replica, which nodes of release 0.2.0 use to restore the snapshot.
    pub series: &'a str,
    /// The ID of the swarm's backup operation. Empty without a swarm.
    pub operation_id: &'a str,
    /// The ID shared by the snapshots of all volumes in this backup. Each attempt gets a new ID, so that snapshots taken at different times
    /// are never grouped as one backup.
    pub set: &'a str,
    /// The timestamp to record in the new backup snapshots.
    pub now_ns: i64,
}

/// How to save one snapshot.
#[derive(Debug, Clone, Default)]
pub struct SnapshotPlan {
    /// The snapshot's tags.
    pub tags: Vec<String>,
    /// The ID of the previous snapshot in the same origin (chain of snapshots).
    pub parent: Option<String>,
    /// Notes to show to the user.
    pub notes: Vec<String>,
}

impl BackupRequest<'_> {
    /// Finds a complete set of snapshots that an earlier attempt of this backup operation has saved. `identity` is the data identity of the
    /// first volume.
    pub fn find_saved(&self, entries: &[CatalogEntry], identity: &DataIdentity) -> Option<Vec<CatalogEntry>> {
        let snapshot_sets = Sets::new(entries);
        // A restored or cloned swarm has the same scheduled operations as the original.
        let saved_by_operation = |snapshot: &Snapshot<'_>| {
            snapshot.values("operation").any(|id| id == self.operation_id)
                && self.has_written(snapshot, identity)
                && identity.positions.iter().any(|chain_position| {
                    chain_position.set == snapshot.set() || chain_position.pending_set == snapshot.set()
                })
                && snapshot_sets.missing_member(snapshot).is_none()
        };
        let saved_snapshot = snapshots_of(entries, self.volumes.first().map_or("", String::as_str))
            .into_iter()
            .rfind(saved_by_operation)?;
        Some(snapshot_sets.entries(&saved_snapshot).into_iter().cloned().collect())
    }

    /// Plans the backup snapshot of one volume, and records the pending snapshot in `identity`. The caller must persist `identity` before
    /// uploading. A later backup can then tell that the snapshot came from this copy of the volume, even if this process is killed.
    pub fn plan(&self, entries: &[CatalogEntry], volume: &str, identity: &mut DataIdentity) -> SnapshotPlan {
        let snapshots = snapshots_of(entries, volume);
        for snapshot in snapshots.iter().filter(|snapshot| !snapshot.is_legacy()) {
            if identity.positions.iter().any(|it| it.origin == snapshot.origin() && it.pending_set == snapshot.set()) {
                self.record_saved(identity, snapshot.entry);
            }
        }
        let newest_by_origin = heads(&snapshots);
        let continued_origin = identity.positions.iter().rev().find_map(|chain_position| {
            let newest_snapshot = newest_by_origin
                .get(chain_position.origin.as_str())
                .filter(|newest_snapshot| self.has_written(newest_snapshot, identity))?;
            // Check every snapshot that has the newest sequence number, because concurrent backups can produce several snapshots with the
            // same number.
            let is_chain_tip = snapshots
                .iter()
                .any(|it| it.sequence() == newest_snapshot.sequence() && it.set() == chain_position.set);
            (is_chain_tip || newest_snapshot.sequence() < chain_position.sequence)
                .then_some((chain_position, newest_snapshot))
        });
        let (chain_position, parent_snapshot_id) = match continued_origin {
            Some((chain_position, newest_snapshot)) => (chain_position.clone(), Some(newest_snapshot.entry.id.clone())),
            None => (OriginPosition { origin: short_digest(&[self.set, volume]), ..OriginPosition::default() }, None),
        };
        let mut notes = Vec::from_iter(self.clock_note(&snapshots));
        if parent_snapshot_id.is_none() {
            notes.extend(self.branch_note(&snapshots, identity, &chain_position.origin));
        }
        // Increment the volume's data generation only for backups run by the swarm, which verify that this copy of the volume is the
        // current one. Otherwise repeated local backups could make an outdated copy appear to be the newest.
        if !self.operation_id.is_empty() {
            identity.generation = identity.generation.saturating_add(1);
        }
        let mut tags = self.owner_tags(volume, identity);
        tags.extend(self.lineage_tags(&snapshots, identity, &chain_position.origin));
        advance(identity, OriginPosition { pending_set: self.set.to_owned(), ..chain_position });
        SnapshotPlan { tags, parent: parent_snapshot_id, notes }
    }

    /// Records that the data was saved as this snapshot.
    pub fn record_saved(&self, identity: &mut DataIdentity, saved_snapshot: &CatalogEntry) {
        identity.parent_snapshot.clone_from(&saved_snapshot.id);
        advance(identity, position_of(&Snapshot::parse(saved_snapshot)));
    }

    fn has_written(&self, snapshot: &Snapshot<'_>, identity: &DataIdentity) -> bool {
        !snapshot.is_legacy() && snapshot.writer() == self.writer.id && snapshot.data_id() == identity.id
    }

    /// The tags that say whose data a snapshot holds. They must not include the bare tags `manual` and `scheduled`, because the retention
    /// of release 0.2.0 matches those.
    fn owner_tags(&self, volume: &str, identity: &DataIdentity) -> Vec<String> {
        let flags = [
            (SKEP_TAG, true),
            ("swarm", volume.is_empty()),
            ("drill", self.writer.is_drill),
            ("migrated", identity.predates_ids),
        ];
        let (generation, policy) = (identity.generation.to_string(), policy_key(self.policy));
        let mut tag_values = vec![
            ("volume", volume),
            ("series", self.series),
            ("data", &identity.id),
            ("generation", &generation),
            ("parent", &identity.parent_snapshot),
            ("writer", &self.writer.id),
            ("set", self.set),
            ("operation", self.operation_id),
            ("trigger", if policy.is_empty() { "manual" } else { "scheduled" }),
            ("policy", &policy),
        ];
        for (key, list) in [("member", self.volumes), ("slot", self.slots), ("replaces", self.predecessors())] {
            tag_values.extend(list.iter().map(|value| (key, value.as_str())));
        }
        let tag_values =
            tag_values.iter().filter(|(_, value)| !value.is_empty()).map(|(key, value)| format!("{key}={value}"));
        flags.iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| (*flag).to_owned()).chain(tag_values).collect()
    }

    fn lineage_tags(&self, snapshots: &[Snapshot<'_>], identity: &DataIdentity, origin: &str) -> Vec<String> {
        let origin_positions = || identity.positions.iter();
        let last_sequence =
            snapshots.iter().map(Snapshot::sequence).chain(origin_positions().map(|it| it.sequence)).max();
        let next_sequence = last_sequence.unwrap_or_default().saturating_add(1);
        let mut tags = vec![format!("origin={origin}"), format!("sequence={next_sequence}")];
        let is_listed =
            |chain_position: &&OriginPosition| snapshots.iter().any(|it| it.origin() == chain_position.origin);
        let ancestor_positions =
            origin_positions().filter(|chain_position| chain_position.origin != origin).filter(is_listed);
        tags.extend(
            ancestor_positions
                .map(|chain_position| format!("from={}:{}", chain_position.origin, chain_position.sequence)),
        );
        let snapshot_times = snapshots.iter().filter(|it| it.origin() == origin).map(|it| it.entry.time_ns);
        tags.extend(snapshot_times.max().filter(|date| *date > self.now_ns).map(|date| format!("behind={date}")));
        tags
    }

    pub(super) fn predecessors(&self) -> &[String] {
        if self.writer.is_drill { &[] } else { &self.writer.predecessors }
    }

    fn clock_note(&self, snapshots: &[Snapshot<'_>]) -> Option<String> {
        let newest_snapshot = snapshots.iter().max_by_key(|snapshot| snapshot.entry.time_ns)?;
        is_clearly_later(newest_snapshot.entry.time_ns, self.now_ns).then(|| {
            format!(
                "this snapshot is dated {:.0}, but an older one from {} is dated {:.0}: check the clocks",
                to_timestamp(self.now_ns),
                newest_snapshot.entry.hostname,
                newest_snapshot.time()
            )
        })
    }

    /// A note that tells the user that this backup starts a new origin (chain of snapshots), if they may expect it to continue an existing
    /// one.
    fn branch_note(&self, snapshots: &[Snapshot<'_>], identity: &DataIdentity, origin: &str) -> Option<String> {
        if let Some(other_snapshot) =
            snapshots.iter().rfind(|existing_snapshot| self.has_written(existing_snapshot, identity))
        {
            return Some(format!(
                "{} does not descend from its newest snapshot {:.8}, as on a reverted or cloned host: this backup starts the new \
                 origin {origin}, and the snapshots of origin {} stay",
                describe_volume(other_snapshot.volume()),
                other_snapshot.entry.id,
                other_snapshot.origin()
            ));
        }
        let has_different_data = |candidate_snapshot: &&Snapshot<'_>| {
            candidate_snapshot.data_id() != identity.id && candidate_snapshot.series() == self.series
        };
        let other_snapshot = snapshots.iter().rfind(has_different_data)?;
        Some(format!(
            "this backup of {} starts the new origin {origin}: its retention leaves the snapshots of {} (origin {})",
            describe_volume(other_snapshot.volume()),
            if other_snapshot.is_legacy() { "release 0.2.0" } else { "other data with that name" },
            other_snapshot.origin()
        ))
    }
}

/// A key that distinguishes the backup schedules of one volume. Empty for a manual backup.
pub(super) fn policy_key(policy: &BackupPolicy) -> String {
    if policy.schedule.is_empty() { String::new() } else { short_digest(&[&policy.schedule, &policy.time_zone]) }
}
