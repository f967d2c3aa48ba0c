//! Frees the space of unreferenced blobs, while other skep processes use the repository: one prune marks a pack, and a later one deletes it.
//!
//! A pack file is deleted only if two conditions hold. It was already marked for deletion when the snapshots were listed, and every blob in
//! it that a snapshot needs has just been verified in an unmarked pack. The delay between marking and deletion protects running restores,
//! concurrent prunes and backups that write no lock. The delay is measured only by the storage backend's clock.
//! A prune that holds the only lock may skip it.

use std::collections::BTreeSet;

use jiff::{SignedDuration, Timestamp};
use rustic_core::{FileType, Id};

use super::backend::{Backend, map_in_parallel, restart_if_stale};
use super::index::{Changes, Index, State};
use super::locks::{LockKind, check_only_lock, with_lock};
use super::pack::{Blob, pack_size};
use super::packer::{PACK_BLOBS, Packer};
use super::repair::repair_index;
use super::survey::{Inspector, Survey};
use crate::Progress;
use crate::error::Result;

/// The delay between marking and deleting a pack. It is just under a day, so that each daily prune deletes the packs that the previous one
/// marked.
const DELAY: SignedDuration = SignedDuration::from_hours(23);
/// The deletion delay while a snapshot is damaged and may hide references. It leaves time to recover a lost object.
const DELAY_WITH_DAMAGE: SignedDuration = SignedDuration::from_hours(30 * 24);
/// The name of the repository file that records when the last prune finished, according to the storage backend's clock.
const LAST_PRUNE: &str = "last-prune";
/// A pack is rewritten if less than this percentage of it is in use.
const USED_PERCENT_MIN: u64 = 85;
/// One prune rewrites this much, or a tenth of the repository if that is more.
const REPACK_BYTES: u64 = 1 << 30;
const SMALL_PACK_BYTES: u64 = 2 << 20;
const SMALL_INDEX_FILE_BYTES: u64 = 512 << 10;
/// Small packs or index files are merged once there are this many.
const SMALL_OBJECTS_MAX: usize = 8;

pub(super) fn is_due(backend: &Backend) -> Result<bool> {
    let text = backend.store.read(LAST_PRUNE, Some(0..64))?;
    let last_prune = text.and_then(|text| str::from_utf8(&text).ok()?.parse().ok());
    last_prune.map_or(Ok(true), |last_prune| Ok(backend.store.now()?.duration_since(last_prune).abs() >= DELAY))
}

/// When a prune deletes unreferenced packs.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Deletion {
    Delayed,
    Now,
}

pub(super) fn prune(backend: &Backend, deletion: Deletion) -> Result<()> {
    backend.check_deletable()?;
    // A store that refuses deletions fails here, before the prune has added anything to it.
    backend.store.remove(LAST_PRUNE)?;
    let progress = Progress::default();
    let mut inspector = Inspector::new(backend, &progress);
    with_lock(backend, LockKind::Exclusive, || {
        // Repacking needs space, so it comes after the work that frees some. Without a delay, each pass deletes what the last one marked.
        let passes: &[bool] = if deletion == Deletion::Now { &[true, true, false, true] } else { &[true, false] };
        for may_postpone in passes {
            if !restart_if_stale(|| attempt(&mut inspector, *may_postpone, deletion))? {
                break;
            }
        }
        Ok(())
    })?;
    backend.store.remove_abandoned_writes()?;
    backend.store.write(LAST_PRUNE, &backend.store.now()?.to_string().into())
}

/// Runs one prune attempt. Returns whether it has left work for another pass.
fn attempt(repository_inspector: &mut Inspector<'_>, may_postpone: bool, deletion: Deletion) -> Result<bool> {
    let storage_backend = repository_inspector.backend;
    let (now, earlier_files) = (storage_backend.store.now()?, storage_backend.store.list_ids(FileType::Index)?);
    // The marks in `earlier_files` precede this check. So a backup that was running then has ended, and a later one sees them.
    if deletion == Deletion::Now {
        check_only_lock(storage_backend)?;
    }
    let mut repository_scan = repository_inspector.survey(storage_backend.read_snapshots(|_| true)?, |_| false)?;
    let are_earlier_files_present = earlier_files.iter().all(|id| repository_scan.blobs.index.files.contains_key(id));
    let may_have_later_marks =
        deletion == Deletion::Now && repository_scan.blobs.index.files.len() > earlier_files.len();
    if !are_earlier_files_present
        || may_have_later_marks
        || repair_index(&repository_scan, repository_inspector.progress)?
    {
        return Err(storage_backend.changed());
    }
    let prune_plan = Plan::new(&repository_scan, now, may_postpone, deletion);
    // The next attempt repairs any damage that this inspection finds.
    if !repository_inspector.inspect(&mut repository_scan.blobs.index, &Vec::from_iter(prune_plan.relied_on))? {
        return Err(storage_backend.changed());
    }
    let (index, packer) = (&repository_scan.blobs.index, Packer::new(storage_backend));
    map_in_parallel(&prune_plan.repacked, |pack_index| {
        packer.copy_from(&index.packs[*pack_index], &used_blobs(&repository_scan, *pack_index))
    })?;
    packer.finish()?;
    index.rewrite(&prune_plan.changes)?;
    map_in_parallel(&prune_plan.deleted, |id| storage_backend.remove(FileType::Pack, id))?;
    let has_marked = prune_plan.changes.values().any(|state| *state == State::Marked);
    Ok(prune_plan.postpones_repacking || deletion == Deletion::Now && has_marked)
}

#[derive(Default)]
struct Plan {
    changes: Changes,
    repacked: Vec<usize>,
    postpones_repacking: bool,
    deleted: Vec<Id>,
    /// The packs to verify before applying the plan: those that are copied, and those holding a blob of which another copy is dropped.
    relied_on: BTreeSet<usize>,
}

impl Plan {
    fn new(repository_scan: &Survey<'_>, now: Timestamp, may_postpone: bool, deletion: Deletion) -> Self {
        let (index, mut prune_plan, mut used_packs) = (&repository_scan.blobs.index, Self::default(), Vec::new());
        let delay = if deletion == Deletion::Now { SignedDuration::MIN } else { DELAY };
        let deletion_delay = if repository_scan.damaged.is_empty() { delay } else { DELAY_WITH_DAMAGE };
        prune_plan.merge_small_index_files(index);
        for (pack_index, pack) in index.packs.iter().enumerate() {
            // A young pack may belong to a running backup, which would have to start again.
            let is_old = age(pack.object.and_then(|object| object.modified), now).abs() >= delay;
            let mark_age = pack
                .files
                .iter()
                .map(|index_file_id| age(index.files[index_file_id].modified, now))
                .min()
                .unwrap_or_default();
            match pack.state {
                State::Live | State::Unindexed if is_old => match used_blobs(repository_scan, pack_index).as_slice() {
                    [] => prune_plan.mark(repository_scan, pack_index),
                    needed_blobs => used_packs.push((pack_index, pack_size(needed_blobs))),
                },
                State::Marked | State::Retired if mark_age >= deletion_delay => {
                    prune_plan.delete(repository_scan, pack_index)
                }
                // The pack's deletion mark is dated in the future, so the storage backend's clock must have been set back. Write the mark
                // again to restart the deletion delay from the current time.
                State::Marked | State::Retired if mark_age <= -DELAY => {
                    prune_plan.changes.insert(pack_index, pack.state);
                }
                _ => {}
            }
        }
        let packs_to_repack = select_for_repacking(index, used_packs);
        let frees_space = prune_plan.changes.values().any(|state| *state != State::Live);
        prune_plan.postpones_repacking = may_postpone && frees_space && !packs_to_repack.is_empty();
        if !prune_plan.postpones_repacking {
            packs_to_repack.iter().for_each(|pack_index| prune_plan.mark(repository_scan, *pack_index));
            prune_plan.repacked = packs_to_repack;
        }
        prune_plan
    }

    fn merge_small_index_files(&mut self, index: &Index<'_>) {
        let live_packs = index.packs.iter().enumerate().filter(|(_, pack)| pack.state == State::Live);
        let entries = live_packs.filter_map(|(pack_index, pack)| Some((pack_index, pack.files.first()?)));
        let small_entries = entries.filter(|(_, file)| index.files[*file].size < SMALL_INDEX_FILE_BYTES);
        let (pack_indices, files): (Vec<_>, BTreeSet<&Id>) = small_entries.unzip();
        if files.len() >= SMALL_OBJECTS_MAX {
            self.changes.extend(pack_indices.into_iter().map(|pack_index| (pack_index, State::Live)));
        }
    }

    fn mark(&mut self, repository_scan: &Survey<'_>, pack_index: usize) {
        self.changes.insert(pack_index, State::Marked);
        self.relied_on.extend(holders(repository_scan, pack_index).into_iter().flatten());
    }

    fn delete(&mut self, repository_scan: &Survey<'_>, pack_index: usize) {
        let (packs, packs_with_copies) = (&repository_scan.blobs.index.packs, holders(repository_scan, pack_index));
        if packs_with_copies
            .iter()
            .all(|holding_pack| holding_pack.is_some_and(|holding_pack| packs[holding_pack].is_live_and_online()))
        {
            self.changes.insert(pack_index, State::Unindexed);
            self.deleted.push(packs[pack_index].id);
            self.relied_on.extend(packs_with_copies.into_iter().flatten());
        }
    }
}

/// The age of a stored object. An object without a timestamp counts as new.
fn age(time: Option<Timestamp>, now: Timestamp) -> SignedDuration {
    now.duration_since(time.unwrap_or(now))
}

/// For each blob in this pack file that a snapshot still needs, finds the index of the pack with the preferred copy of that blob. The set
/// contains `None` if a blob has no readable copy.
fn holders(repository_scan: &Survey<'_>, pack_index: usize) -> BTreeSet<Option<usize>> {
    let keys = repository_scan.blobs.index.packs[pack_index].blobs.iter().map(Blob::key);
    keys.filter(|key| repository_scan.needed.contains(key)).map(|key| repository_scan.blobs.holder(key)).collect()
}

/// Returns the blobs of this pack file that a snapshot still references, except duplicates whose preferred copy is in another pack.
fn used_blobs(repository_scan: &Survey<'_>, pack_index: usize) -> Vec<Blob> {
    let is_blob_needed = |pack_blob: &Blob| {
        repository_scan.needed.contains(&pack_blob.key())
            && repository_scan.blobs.holder(pack_blob.key()) == Some(pack_index)
    };
    repository_scan.blobs.index.packs[pack_index].blobs.iter().copied().filter(is_blob_needed).collect()
}

/// Selects the packs to rewrite, emptiest first. `packs` holds each candidate's index and used bytes.
fn select_for_repacking(index: &Index<'_>, mut packs: Vec<(usize, u64)>) -> Vec<usize> {
    let used_percent =
        |&(pack_index, used_bytes): &(usize, u64)| 100 * used_bytes / pack_size(&index.packs[pack_index].blobs);
    let is_small_pack = |&(pack_index, used_bytes): &(usize, u64)| {
        used_bytes < SMALL_PACK_BYTES && index.packs[pack_index].blobs.len() < PACK_BLOBS / 2
    };
    let should_merge_small = packs.iter().filter(|pack| is_small_pack(pack)).count() >= SMALL_OBJECTS_MAX;
    let mut repack_budget = REPACK_BYTES.max(packs.iter().map(|(_, used_bytes)| used_bytes).sum::<u64>() / 10);
    packs.retain(|pack| index.packs[pack.0].is_live_and_online());
    packs.retain(|pack| used_percent(pack) < USED_PERCENT_MIN || (should_merge_small && is_small_pack(pack)));
    packs.sort_by_cached_key(used_percent);
    let take_from_budget = |(pack_index, used_bytes)| {
        repack_budget = repack_budget.checked_sub(used_bytes)?;
        Some(pack_index)
    };
    packs.into_iter().filter_map(take_from_budget).collect()
}
