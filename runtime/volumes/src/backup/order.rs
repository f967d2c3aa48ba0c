//! The order in which snapshots were saved, and the retention that follows from it. No clock is trusted.
//!
//! If existing snapshots of the same path have later timestamps than a new snapshot, the new one gets a tag `after=DATE` for each of them.
//! The timestamps and these tags together give the order in which the snapshots were really saved. The tags use timestamps rather than
//! snapshot IDs, because `restic copy` and `restic tag` change IDs.

use std::collections::{BTreeMap, BTreeSet};

use jiff::{Timestamp, Zoned};
use rustic_core::repofile::{SnapshotFile, SnapshotId};
use rustic_core::{KeepOptions, RusticResult};

use super::Retention;

const AFTER_PREFIX: &str = "after=";

/// The path and the date of a snapshot.
type Key = (String, Timestamp);

fn key(file: &SnapshotFile) -> Key {
    (file.paths.to_string(), file.time.timestamp())
}

/// Returns the `after=DATE` tag, which records that a new snapshot was saved after `existing` even though its timestamp is earlier.
pub(super) fn after_tag(existing: &SnapshotFile) -> String {
    format!("{AFTER_PREFIX}{}", existing.time.timestamp())
}

pub(crate) fn parse_after_tag(tag: &str) -> Option<Timestamp> {
    tag.strip_prefix(AFTER_PREFIX)?.parse().ok()
}

/// Returns the snapshots that were saved before `file` but have a later date, as its `after=DATE` tags record. Other tags are ignored, so
/// that the ordering cannot contain a cycle.
fn later_dated_predecessors(file: &SnapshotFile) -> impl Iterator<Item = Key> {
    let dates = file.tags.iter().filter_map(|tag| parse_after_tag(tag));
    dates.filter(|date| *date > file.time.timestamp()).map(|date| (file.paths.to_string(), date))
}

/// Sorts snapshots so that those of each path are in the order in which they were saved.
pub(super) fn sort_as_saved(files: &mut [SnapshotFile]) {
    files.sort_by_key(|file| (file.time.timestamp(), file.id));
    // Correct the order by insertion sort: move each snapshot in front of the first snapshot that has an `after=DATE` tag with its
    // timestamp.
    let referenced_keys: BTreeSet<Key> = files.iter().flat_map(later_dated_predecessors).collect();
    let predecessors: BTreeMap<SnapshotId, BTreeSet<Key>> =
        files.iter().map(|file| (file.id, later_dated_predecessors(file).collect())).collect();
    for index in 0..files.len() {
        let path_and_time = key(&files[index]);
        if referenced_keys.contains(&path_and_time)
            && let Some(insert_index) =
                files[..index].iter().position(|file| predecessors[&file.id].contains(&path_and_time))
        {
            files[insert_index..=index].rotate_right(1);
        }
    }
}

/// The snapshots that `retention` does not keep.
///
/// If the dates of two snapshots contradict their order, either clock may have been wrong. The policy is therefore applied twice: once
/// without the snapshots that may be dated too late, and once without those that may be dated too early. A snapshot expires only if at
/// least one pass evaluated it and neither kept it.
pub(super) fn expired(files: &[SnapshotFile], retention: &Retention) -> RusticResult<BTreeSet<SnapshotId>> {
    let keep_count = |count: u32| i32::try_from(count).unwrap_or(i32::MAX);
    let options = KeepOptions::default()
        .keep_last(keep_count(retention.last))
        .keep_hourly(keep_count(retention.hourly))
        .keep_daily(keep_count(retention.daily))
        .keep_weekly(keep_count(retention.weekly))
        .keep_monthly(keep_count(retention.monthly))
        .keep_yearly(keep_count(retention.yearly));
    let referenced_keys: BTreeSet<Key> = files.iter().flat_map(later_dated_predecessors).collect();
    let not_ahead = files.iter().filter(|file| !referenced_keys.contains(&key(file)));
    // A snapshot with an `after=DATE` tag may have a wrong timestamp. Keep treating it as unreliable even if the snapshot that the tag
    // refers to has been deleted.
    let consistently_dated = files.iter().filter(|file| later_dated_predecessors(file).next().is_none());
    let mut retention_decisions = options.apply(not_ahead.cloned().collect(), &Zoned::now())?;
    retention_decisions.extend(options.apply(consistently_dated.cloned().collect(), &Zoned::now())?);
    let retained_ids: BTreeSet<_> =
        retention_decisions.iter().filter(|decision| decision.keep).map(|decision| decision.snapshot.id).collect();
    Ok(retention_decisions
        .iter()
        .map(|decision| decision.snapshot.id)
        .filter(|id| !retained_ids.contains(id))
        .collect())
}

#[cfg(test)]
mod tests {
    use jiff::tz::TimeZone;
    use proptest::prelude::*;

    use super::*;

    /// Backs up on each of these days, with `keep-daily`. Returns the days that remain.
    fn back_up_on(days: &[i64], daily: u32) -> Vec<i64> {
        let mut files: Vec<SnapshotFile> = Vec::new();
        for (number, day) in (1..).zip(days) {
            let time = Timestamp::from_second(day * 86_400 + number).unwrap().to_zoned(TimeZone::UTC);
            let id = SnapshotId::from(format!("{number:064x}").parse::<rustic_core::Id>().unwrap());
            let mut new = SnapshotFile { id, time: time.clone(), ..SnapshotFile::default() };
            files.iter().filter(|file| file.time > time).for_each(|file| new.tags.add(after_tag(file)));
            files.push(new);
            let expired = expired(&files, &Retention { daily, ..Retention::default() }).unwrap();
            assert!(!expired.contains(&id));
            files.retain(|file| !expired.contains(&file.id));
            sort_as_saved(&mut files);
            assert!(files.is_sorted_by_key(|file| file.id));
        }
        files.iter().map(|file| file.time.timestamp().as_second() / 86_400).collect()
    }

    #[test]
    fn daily_retention_keeps_correctly_dated_snapshots_after_clock_jumps() {
        assert_eq!(back_up_on(&[90, 91, 50, 51, 52], 2), [90, 91, 51, 52]);
        assert_eq!(back_up_on(&[50, 51, 1, 2, 3, 55], 2), [51, 3, 55]);
        assert_eq!(back_up_on(&[90, 50, 51, 1], 2), [90, 50, 51, 1]);
        assert_eq!(back_up_on(&[90, 50, 51, 1, 91, 92, 93], 2), [92, 93]);
        assert_eq!(back_up_on(&[27, 28, 31, 28, 31, 31], 7), [27, 28, 28, 31]);
    }

    proptest! {
        #[test]
        fn new_snapshot_is_retained_and_ordered_last_despite_clock_skew(days in prop::collection::vec(0..9_i64, 1..12), daily in 1..5_u32) {
            prop_assert_eq!(back_up_on(&days, daily).pop(), days.last().copied());
        }
    }
}
