//! Frees the space of unreferenced blobs, without locks: one prune marks a pack, and a later one deletes it.
//!
//! A pack is deleted only if it was already marked when the snapshots were listed, and each blob of it that they need has just been
//! verified in a live pack. The delay between the two steps protects running restores, other prunes and the backups of release 0.2.0.
//! It is measured with the store's clock alone.

use std::collections::BTreeSet;

use jiff::{SignedDuration, Timestamp};
use rustic_core::{FileType, Id};

use super::backend::{Backend, map_in_parallel, restart_if_stale};
use super::index::{Changes, Index, State};
use super::pack::{Blob, pack_size};
use super::packer::{PACK_BLOBS, Packer};
use super::repair::repair_index;
use super::survey::{Inspector, Survey};
use crate::Progress;
use crate::error::Result;

/// Just under a day, so that the next daily prune deletes what this one marks.
const DELAY: SignedDuration = SignedDuration::from_hours(23);
/// A damaged snapshot may hide references. This leaves time to bring back a lost object.
const DELAY_WITH_DAMAGE: SignedDuration = SignedDuration::from_hours(30 * 24);
/// An object with the store's time at the end of the last prune.
const LAST_PRUNE: &str = "last-prune";
/// A pack with less in use is rewritten.
const USED_PERCENT_MIN: u64 = 85;
/// One prune rewrites this much, or a tenth of the repository if that is more.
const REPACK_BYTES: u64 = 1 << 30;
const SMALL_PACK_BYTES: u64 = 2 << 20;
const SMALL_INDEX_FILE_BYTES: u64 = 512 << 10;
/// Small packs or index files are merged once there are this many.
const SMALL_OBJECTS_MAX: usize = 8;

pub(super) fn is_due(backend: &Backend) -> Result<bool> {
    let text = backend.store.read(LAST_PRUNE, Some(0..64))?;
    let last = text.and_then(|text| str::from_utf8(&text).ok()?.parse().ok());
    last.map_or(Ok(true), |last| Ok(backend.store.now()?.duration_since(last).abs() >= DELAY))
}

pub(super) fn prune(backend: &Backend) -> Result<()> {
    backend.check_deletable()?;
    // A store that refuses deletions fails here, before the prune has added anything to it.
    backend.store.remove(LAST_PRUNE)?;
    let progress = Progress::default();
    let mut inspector = Inspector::new(backend, &progress);
    // Repacking needs space, so it comes after the work that frees some.
    if restart_if_stale(|| attempt(&mut inspector, true))? {
        restart_if_stale(|| attempt(&mut inspector, false))?;
    }
    backend.store.remove_abandoned_writes()?;
    backend.store.write(LAST_PRUNE, &backend.store.now()?.to_string().into())
}

/// Returns whether it has postponed the repacking.
fn attempt(inspector: &mut Inspector<'_>, may_postpone: bool) -> Result<bool> {
    let backend = inspector.backend;
    let (now, earlier_files) = (backend.store.now()?, backend.store.list_ids(FileType::Index)?);
    let mut survey = inspector.survey(backend.read_snapshots(|_| true)?, |_| false)?;
    let are_marks_earlier = earlier_files.iter().all(|id| survey.blobs.index.files.contains_key(id));
    if !are_marks_earlier || repair_index(&survey, inspector.progress)? {
        return Err(backend.changed());
    }
    let plan = Plan::new(&survey, now, may_postpone);
    // The next attempt repairs what this finds.
    if !inspector.inspect(&mut survey.blobs.index, &Vec::from_iter(plan.relied_on))? {
        return Err(backend.changed());
    }
    let (index, packer) = (&survey.blobs.index, Packer::new(backend));
    map_in_parallel(&plan.repacked, |number| packer.copy_from(&index.packs[*number], &used_blobs(&survey, *number)))?;
    packer.finish()?;
    index.rewrite(&plan.changes)?;
    map_in_parallel(&plan.deleted, |id| backend.remove(FileType::Pack, id)).map(|_| plan.postpones_repacking)
}

#[derive(Default)]
struct Plan {
    changes: Changes,
    repacked: Vec<usize>,
    postpones_repacking: bool,
    deleted: Vec<Id>,
    /// The packs that are copied, or whose blobs lose another copy.
    relied_on: BTreeSet<usize>,
}

impl Plan {
    fn new(survey: &Survey<'_>, now: Timestamp, may_postpone: bool) -> Self {
        let (index, mut plan, mut in_use) = (&survey.blobs.index, Self::default(), Vec::new());
        let delay = if survey.damaged.is_empty() { DELAY } else { DELAY_WITH_DAMAGE };
        plan.merge_small_index_files(index);
        for (number, pack) in index.packs.iter().enumerate() {
            // A young pack may belong to a running backup, which would have to start again.
            let is_old = age(pack.object.and_then(|object| object.modified), now).abs() >= DELAY;
            let mark_age = pack.files.iter().map(|id| age(index.files[id].modified, now)).min().unwrap_or_default();
            match pack.state {
                State::Live | State::Unindexed if is_old => match used_blobs(survey, number).as_slice() {
                    [] => plan.mark(survey, number),
                    used => in_use.push((number, pack_size(used))),
                },
                State::Marked | State::Retired if mark_age >= delay => plan.delete(survey, number),
                // The store's clock was set back, so the mark is written again.
                State::Marked | State::Retired if mark_age <= -DELAY => drop(plan.changes.insert(number, pack.state)),
                _ => {}
            }
        }
        let selected = select_for_repacking(index, in_use);
        let frees_space = plan.changes.values().any(|state| *state != State::Live);
        plan.postpones_repacking = may_postpone && frees_space && !selected.is_empty();
        if !plan.postpones_repacking {
            selected.iter().for_each(|number| plan.mark(survey, *number));
            plan.repacked = selected;
        }
        plan
    }

    fn merge_small_index_files(&mut self, index: &Index<'_>) {
        let live = index.packs.iter().enumerate().filter(|(_, pack)| pack.state == State::Live);
        let entries = live.filter_map(|(number, pack)| Some((number, pack.files.first()?)));
        let small = entries.filter(|(_, file)| index.files[*file].size < SMALL_INDEX_FILE_BYTES);
        let (numbers, files): (Vec<_>, BTreeSet<&Id>) = small.unzip();
        if files.len() >= SMALL_OBJECTS_MAX {
            self.changes.extend(numbers.into_iter().map(|number| (number, State::Live)));
        }
    }

    fn mark(&mut self, survey: &Survey<'_>, number: usize) {
        self.changes.insert(number, State::Marked);
        self.relied_on.extend(holders(survey, number).into_iter().flatten());
    }

    fn delete(&mut self, survey: &Survey<'_>, number: usize) {
        let (packs, holders) = (&survey.blobs.index.packs, holders(survey, number));
        if holders.iter().all(|holder| holder.is_some_and(|holder| packs[holder].is_live_and_online())) {
            self.changes.insert(number, State::Unindexed);
            self.deleted.push(packs[number].id);
            self.relied_on.extend(holders.into_iter().flatten());
        }
    }
}

/// An object without a time counts as new.
fn age(time: Option<Timestamp>, now: Timestamp) -> SignedDuration {
    now.duration_since(time.unwrap_or(now))
}

/// The packs with the best copies of this pack's needed blobs. `None` stands for a lost blob.
fn holders(survey: &Survey<'_>, number: usize) -> BTreeSet<Option<usize>> {
    let keys = survey.blobs.index.packs[number].blobs.iter().map(Blob::key);
    keys.filter(|key| survey.needed.contains(key)).map(|key| survey.blobs.holder(key)).collect()
}

/// The needed blobs whose best copy is in this pack.
fn used_blobs(survey: &Survey<'_>, number: usize) -> Vec<Blob> {
    let is_used = |blob: &Blob| survey.needed.contains(&blob.key()) && survey.blobs.holder(blob.key()) == Some(number);
    survey.blobs.index.packs[number].blobs.iter().copied().filter(is_used).collect()
}

/// Takes packs with their bytes in use, and prefers the emptiest.
fn select_for_repacking(index: &Index<'_>, mut packs: Vec<(usize, u64)>) -> Vec<usize> {
    let percent = |&(number, used): &(usize, u64)| 100 * used / pack_size(&index.packs[number].blobs);
    let is_small =
        |&(number, used): &(usize, u64)| used < SMALL_PACK_BYTES && index.packs[number].blobs.len() < PACK_BLOBS / 2;
    let merges_small = packs.iter().filter(|pack| is_small(pack)).count() >= SMALL_OBJECTS_MAX;
    let mut budget = REPACK_BYTES.max(packs.iter().map(|(_, used)| used).sum::<u64>() / 10);
    packs.retain(|pack| index.packs[pack.0].is_live_and_online());
    packs.retain(|pack| percent(pack) < USED_PERCENT_MIN || (merges_small && is_small(pack)));
    packs.sort_by_cached_key(percent);
    let within_budget = |(number, used)| {
        budget = budget.checked_sub(used)?;
        Some(number)
    };
    packs.into_iter().filter_map(within_budget).collect()
}
