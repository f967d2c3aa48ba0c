//! Decides which snapshots expire after a backup.

use std::collections::BTreeSet;

use itertools::Itertools;
use jiff::tz::TimeZone;
use skep_cluster_api::{BackupPolicy, BackupRetention, CatalogEntry};

use super::backup::{BackupRequest, policy_key};
use super::snapshot::{Sets, Snapshot, heads, snapshots_of};
use crate::error::Error;

impl BackupRequest<'_> {
    /// The IDs of the snapshots that expire now that a backup has added `saved_entries` to `entries`. The snapshots of one backup set
    /// expire only together.
    ///
    /// # Errors
    /// This host does not know a policy's time zone.
    pub fn expired(
        &self,
        entries: &[CatalogEntry],
        saved_entries: &[CatalogEntry],
        damaged_ids: &[String],
    ) -> Result<Vec<String>, Error> {
        let snapshot_sets = Sets::new(entries);
        let is_set_intact = |snapshot: &Snapshot<'_>| {
            snapshot_sets.missing_member(snapshot).is_none()
                && snapshot_sets.entries(snapshot).iter().all(|member| !damaged_ids.contains(&member.id))
        };
        let mut expiry_candidates = Vec::new();
        for saved_snapshot in saved_entries.iter().map(Snapshot::parse) {
            let managed_snapshots = self.governed(entries, &saved_snapshot);
            let ids_to_retain = self.retained_ids(&managed_snapshots, is_set_intact)?;
            expiry_candidates.extend(
                managed_snapshots.into_iter().filter(|member| !ids_to_retain.contains(member.entry.id.as_str())),
            );
        }
        let ids: BTreeSet<_> = expiry_candidates.iter().map(|snapshot| &snapshot.entry.id).collect();
        expiry_candidates
            .retain(|snapshot| snapshot_sets.entries(snapshot).iter().all(|entry| ids.contains(&entry.id)));
        Ok(expiry_candidates.iter().map(|snapshot| snapshot.entry.id.clone()).collect())
    }

    /// The IDs of all snapshots whose damage can change the result of [`Self::expired`].
    pub fn governed_ids(&self, entries: &[CatalogEntry], saved_entries: &[CatalogEntry]) -> Vec<String> {
        let snapshot_sets = Sets::new(entries);
        let managed_snapshots =
            saved_entries.iter().flat_map(|saved_entry| self.governed(entries, &Snapshot::parse(saved_entry)));
        managed_snapshots
            .flat_map(|snapshot| snapshot_sets.entries(&snapshot))
            .map(|entry| entry.id.clone())
            .unique()
            .collect()
    }

    /// Returns the snapshots that this backup's retention policy applies to, oldest first, with `newest_snapshot` appended last.
    fn governed<'a>(&self, entries: &'a [CatalogEntry], newest_snapshot: &Snapshot<'a>) -> Vec<Snapshot<'a>> {
        let snapshots = snapshots_of(entries, newest_snapshot.volume());
        let first_writer_snapshot = snapshots
            .iter()
            .find(|snapshot| snapshot.writer() == self.writer.id && snapshot.origin() == newest_snapshot.origin());
        // Apply retention to the snapshots of a swarm that this swarm replaced, but only if the old swarm has saved none since the
        // replacement. A newer snapshot means that the old swarm is still running, so its snapshots must stay.
        let mut inherited_heads = heads(&snapshots);
        inherited_heads.retain(|_, chain_head| {
            self.predecessors().iter().any(|predecessor_id| predecessor_id == chain_head.writer())
                && first_writer_snapshot.is_some_and(|snapshot| snapshot.descends_from(chain_head))
        });
        // Count the snapshots per backup chain and sequence number. Duplicates occur when two clones of a volume are backed up
        // concurrently.
        let counts_by_position = snapshots.iter().counts_by(|snapshot| (snapshot.origin(), snapshot.sequence()));
        let is_under_retention = |snapshot: &&Snapshot<'_>| {
            (snapshot.origin() == newest_snapshot.origin() && snapshot.writer() == self.writer.id
                || inherited_heads.contains_key(snapshot.origin()))
                && snapshot.data_id() == newest_snapshot.data_id()
                && snapshot.value("trigger") == newest_snapshot.value("trigger")
                && (1..newest_snapshot.sequence()).contains(&snapshot.sequence())
                && counts_by_position.get(&(snapshot.origin(), snapshot.sequence())) == Some(&1)
        };
        snapshots.iter().filter(is_under_retention).chain([newest_snapshot]).cloned().collect()
    }

    /// The IDs of the snapshots that at least one policy retains. Each policy applies to its own snapshots and to those of schedules that
    /// no longer exist.
    fn retained_ids<'a>(
        &self,
        managed_snapshots: &[Snapshot<'a>],
        is_backup_intact: impl Fn(&Snapshot<'a>) -> bool,
    ) -> Result<BTreeSet<&'a str>, Error> {
        let policies =
            Vec::from_iter(self.other_policies.iter().chain([self.policy]).map(|policy| (policy_key(policy), policy)));
        let is_orphan = |snapshot: &Snapshot<'_>| policies.iter().all(|(key, _)| key != snapshot.value("policy"));
        // A volume may be empty only because its disk is missing, so the last snapshot with content is always retained.
        let last_with_content =
            managed_snapshots.iter().rfind(|snapshot| snapshot.entry.bytes > 0 && is_backup_intact(snapshot));
        let mut ids_to_retain = BTreeSet::from_iter(last_with_content.map(|snapshot| snapshot.entry.id.as_str()));
        for (key, policy) in &policies {
            let mut policy_snapshots = Vec::from_iter(
                managed_snapshots.iter().filter(|snapshot| snapshot.value("policy") == key || is_orphan(snapshot)),
            );
            // Apply the retention policy twice: to all backups, and then to the intact ones only. A damaged or incomplete backup is thus
            // retained for the usual time, but never causes an intact backup to be deleted.
            ids_to_retain.extend(kept_by_policy(&policy_snapshots, policy)?);
            policy_snapshots.retain(|snapshot| is_backup_intact(snapshot));
            ids_to_retain.extend(kept_by_policy(&policy_snapshots, policy)?);
        }
        Ok(ids_to_retain)
    }
}

/// The IDs of the snapshots that `policy` retains. If the dates of two snapshots contradict their order, either clock may have been wrong.
/// The retention periods are therefore counted twice, once trusting each clock, over the snapshots whose dates are then consistent. A
/// snapshot that is in neither count is retained.
fn kept_by_policy<'a>(snapshots: &[&Snapshot<'a>], policy: &BackupPolicy) -> Result<Vec<&'a str>, Error> {
    let snapshot_id = |snapshot: &&Snapshot<'a>| snapshot.entry.id.as_str();
    let Some(retention) = policy.keep.filter(|retention| *retention != BackupRetention::default()) else {
        return Ok(snapshots.iter().map(snapshot_id).collect());
    };
    let mut retained_ids = Vec::from_iter(snapshots.iter().rev().take(retention.last.max(1) as usize).map(snapshot_id));
    let retention_periods = [
        (retention.hourly, "%F %H%z"),
        (retention.daily, "%F"),
        (retention.weekly, "%G %V"),
        (retention.monthly, "%Y %m"),
        (retention.yearly, "%Y"),
    ];
    if retention_periods.iter().all(|(count, _)| *count == 0) {
        return Ok(retained_ids);
    }
    let zone = load_zone(&policy.time_zone)?;
    let consistent_lists = believed_dates(snapshots);
    let counted_ids: BTreeSet<_> = consistent_lists.iter().flatten().map(snapshot_id).collect();
    retained_ids.extend(snapshots.iter().map(snapshot_id).filter(|snapshot_id| !counted_ids.contains(snapshot_id)));
    for (newest_first, (count, period_format)) in consistent_lists.iter().cartesian_product(retention_periods) {
        let period_of =
            |snapshot: &&&Snapshot<'_>| snapshot.time().to_zoned(zone.clone()).strftime(period_format).to_string();
        // As in restic, a retention rule that finds fewer periods than its count also keeps the oldest snapshot.
        retained_ids.extend(
            newest_first.iter().unique_by(period_of).chain(newest_first.last()).take(count as usize).map(snapshot_id),
        );
    }
    Ok(retained_ids)
}

/// Returns two lists of the snapshots whose dates agree with the order in which they were saved, each newest first. The first omits those
/// dated after a snapshot that was saved later. The second omits those dated before a snapshot that was saved earlier.
fn believed_dates<'s, 'a>(ordered_snapshots: &[&'s Snapshot<'a>]) -> [Vec<&'s Snapshot<'a>>; 2] {
    let (mut earliest_ns, mut latest_ns) = (i64::MAX, i64::MIN);
    let not_ahead = Vec::from_iter(ordered_snapshots.iter().copied().rev().filter(|snapshot| {
        earliest_ns = earliest_ns.min(snapshot.entry.time_ns);
        earliest_ns == snapshot.entry.time_ns
    }));
    let mut not_behind = Vec::from_iter(ordered_snapshots.iter().copied().filter(|snapshot| {
        latest_ns = latest_ns.max(snapshot.entry.time_ns);
        latest_ns == snapshot.entry.time_ns && snapshot.contradicting_time_ns().is_none()
    }));
    not_behind.reverse();
    [not_ahead, not_behind]
}

fn load_zone(name: &str) -> Result<TimeZone, Error> {
    match name {
        "" | "UTC" => Ok(TimeZone::UTC),
        name => TimeZone::get(name)
            .map_err(|_| Error::conflict(format!("this host does not know the time zone {name:?}: install tzdata"))),
    }
}
