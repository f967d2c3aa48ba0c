//! Decides which snapshots expire after a backup.

use std::collections::BTreeSet;

use itertools::Itertools;
use jiff::tz::TimeZone;

use super::backup::{BackupRequest, policy_key};
use super::snapshot::{Sets, Snapshot, heads, snapshots_of};
use crate::api::{BackupPolicy, BackupRetention, CatalogEntry};
use crate::error::Error;

impl BackupRequest<'_> {
    /// The IDs of the snapshots to remove now that the set `saved` is among `entries`. A set expires only as a whole.
    ///
    /// # Errors
    /// This host does not know a policy's time zone.
    pub fn expired(
        &self,
        entries: &[CatalogEntry],
        saved: &[CatalogEntry],
        damaged: &[String],
    ) -> Result<Vec<String>, Error> {
        let sets = Sets::new(entries);
        let is_set_intact = |snapshot: &Snapshot<'_>| {
            sets.missing_member(snapshot).is_none() && sets.entries(snapshot).iter().all(|it| !damaged.contains(&it.id))
        };
        let mut candidates = Vec::new();
        for newest in saved.iter().map(Snapshot::parse) {
            let governed = self.governed(entries, &newest);
            let retained = self.retained_ids(&governed, is_set_intact)?;
            candidates.extend(governed.into_iter().filter(|it| !retained.contains(it.entry.id.as_str())));
        }
        let ids: BTreeSet<_> = candidates.iter().map(|snapshot| &snapshot.entry.id).collect();
        candidates.retain(|snapshot| sets.entries(snapshot).iter().all(|entry| ids.contains(&entry.id)));
        Ok(candidates.iter().map(|snapshot| snapshot.entry.id.clone()).collect())
    }

    /// The IDs of all snapshots whose damage can change the result of [`Self::expired`].
    pub fn governed_ids(&self, entries: &[CatalogEntry], saved: &[CatalogEntry]) -> Vec<String> {
        let sets = Sets::new(entries);
        let governed = saved.iter().flat_map(|newest| self.governed(entries, &Snapshot::parse(newest)));
        governed.flat_map(|snapshot| sets.entries(&snapshot)).map(|entry| entry.id.clone()).unique().collect()
    }

    /// The snapshots that the retention may remove, oldest first, and then `newest`.
    fn governed<'a>(&self, entries: &'a [CatalogEntry], newest: &Snapshot<'a>) -> Vec<Snapshot<'a>> {
        let snapshots = snapshots_of(entries, newest.volume());
        let takeover = snapshots.iter().find(|it| it.writer() == self.writer.id && it.origin() == newest.origin());
        // If a swarm that this one replaced has saved a snapshot since the takeover, it is still running and keeps its snapshots.
        let mut inherited_heads = heads(&snapshots);
        inherited_heads.retain(|_, head| {
            self.predecessors().iter().any(|id| id == head.writer())
                && takeover.is_some_and(|it| it.descends_from(head))
        });
        // Two clones that back up at the same time use the same sequence number.
        let counts = snapshots.iter().counts_by(|it| (it.origin(), it.sequence()));
        let is_governed = |it: &&Snapshot<'_>| {
            (it.origin() == newest.origin() && it.writer() == self.writer.id
                || inherited_heads.contains_key(it.origin()))
                && it.data_id() == newest.data_id()
                && it.value("trigger") == newest.value("trigger")
                && (1..newest.sequence()).contains(&it.sequence())
                && counts.get(&(it.origin(), it.sequence())) == Some(&1)
        };
        snapshots.iter().filter(is_governed).chain([newest]).cloned().collect()
    }

    /// The IDs of the snapshots that at least one policy retains. Each policy applies to its own snapshots and to those of schedules that
    /// no longer exist.
    fn retained_ids<'a>(
        &self,
        governed: &[Snapshot<'a>],
        is_good: impl Fn(&Snapshot<'a>) -> bool,
    ) -> Result<BTreeSet<&'a str>, Error> {
        let policies = Vec::from_iter(self.other_policies.iter().chain([self.policy]).map(|it| (policy_key(it), it)));
        let is_orphan = |snapshot: &Snapshot<'_>| policies.iter().all(|(key, _)| key != snapshot.value("policy"));
        // A volume may be empty only because its disk is missing, so the last snapshot with content is always retained.
        let last_with_content = governed.iter().rfind(|snapshot| snapshot.entry.bytes > 0 && is_good(snapshot));
        let mut retained = BTreeSet::from_iter(last_with_content.map(|snapshot| snapshot.entry.id.as_str()));
        for (key, policy) in &policies {
            let mut policy_snapshots =
                Vec::from_iter(governed.iter().filter(|it| it.value("policy") == key || is_orphan(it)));
            // A damaged or incomplete set is retained as long as an intact one would be, but never displaces an intact one.
            retained.extend(kept_by_policy(&policy_snapshots, policy)?);
            policy_snapshots.retain(|snapshot| is_good(snapshot));
            retained.extend(kept_by_policy(&policy_snapshots, policy)?);
        }
        Ok(retained)
    }
}

/// The IDs of the snapshots that `policy` retains. If the dates of two snapshots contradict their order, either clock may have been wrong.
/// The retention periods are therefore counted twice, once trusting each clock, over the snapshots whose dates are then consistent. A
/// snapshot that is in neither count is retained.
fn kept_by_policy<'a>(snapshots: &[&Snapshot<'a>], policy: &BackupPolicy) -> Result<Vec<&'a str>, Error> {
    let id = |snapshot: &&Snapshot<'a>| snapshot.entry.id.as_str();
    let Some(keep) = policy.keep.filter(|keep| *keep != BackupRetention::default()) else {
        return Ok(snapshots.iter().map(id).collect());
    };
    let mut retained = Vec::from_iter(snapshots.iter().rev().take(keep.last.max(1) as usize).map(id));
    let periods = [
        (keep.hourly, "%F %H%z"),
        (keep.daily, "%F"),
        (keep.weekly, "%G %V"),
        (keep.monthly, "%Y %m"),
        (keep.yearly, "%Y"),
    ];
    if periods.iter().all(|(count, _)| *count == 0) {
        return Ok(retained);
    }
    let zone = load_zone(&policy.time_zone)?;
    let consistent_lists = believed_dates(snapshots);
    let counted_ids: BTreeSet<_> = consistent_lists.iter().flatten().map(id).collect();
    retained.extend(snapshots.iter().map(id).filter(|id| !counted_ids.contains(id)));
    for (newest_first, (count, format)) in consistent_lists.iter().cartesian_product(periods) {
        let period_of = |snapshot: &&&Snapshot<'_>| snapshot.time().to_zoned(zone.clone()).strftime(format).to_string();
        // As in restic, a count that is not used up also keeps the oldest snapshot.
        retained
            .extend(newest_first.iter().unique_by(period_of).chain(newest_first.last()).take(count as usize).map(id));
    }
    Ok(retained)
}

/// Returns two lists of the snapshots whose dates agree with the order in which they were saved, each newest first. The first omits those
/// dated after a snapshot that was saved later. The second omits those dated before a snapshot that was saved earlier.
fn believed_dates<'s, 'a>(snapshots: &[&'s Snapshot<'a>]) -> [Vec<&'s Snapshot<'a>>; 2] {
    let (mut earliest, mut latest) = (i64::MAX, i64::MIN);
    let not_ahead = Vec::from_iter(snapshots.iter().copied().rev().filter(|snapshot| {
        earliest = earliest.min(snapshot.entry.time_ns);
        earliest == snapshot.entry.time_ns
    }));
    let mut not_behind = Vec::from_iter(snapshots.iter().copied().filter(|snapshot| {
        latest = latest.max(snapshot.entry.time_ns);
        latest == snapshot.entry.time_ns && snapshot.contradicting_time_ns().is_none()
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
