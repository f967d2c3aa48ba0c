//! Makes the index match the readable data, so that the next backup uploads the lost data again. No pack is deleted.

use rustic_core::FileType;

use super::backend::{Backend, lock, restart_if_stale};
use super::index::{Changes, State};
use super::locks::{LockKind, with_lock};
use super::packer::Packer;
use super::store::{Object, object_name};
use super::survey::{Inspector, Survey};
use crate::Progress;
use crate::error::Result;

/// Damaged index, snapshot and key files are moved here, because restic fails on them.
const DAMAGED_DIRECTORY: &str = "damaged";

pub(super) fn repair_suspects(backend: &Backend, progress: &Progress) -> Result<()> {
    let suspect_packs = std::mem::take(&mut *lock(&backend.suspects));
    if suspect_packs.is_empty() {
        return Ok(());
    }
    let mut inspector = Inspector::new(backend, progress);
    restart_if_stale(|| {
        let repository_scan =
            inspector.survey(backend.read_snapshots(|_| true)?, |pack| suspect_packs.contains(&pack.id))?;
        repair_index(&repository_scan, progress).map(drop)
    })
}

/// Repairs the index, and returns whether it changed. A missing pack that reappears is re-indexed from its header.
pub(super) fn repair_index(repository_scan: &Survey<'_>, progress: &Progress) -> Result<bool> {
    let (index, changes) = (&repository_scan.blobs.index, plan(repository_scan));
    if changes.is_empty() && index.damaged_files.is_empty() {
        return Ok(false);
    }
    with_lock(index.backend, LockKind::Exclusive, || {
        let packer = Packer::new(index.backend);
        for (pack_index, _) in changes.iter().filter(|(_, state)| **state == State::Retired) {
            progress.check_cancelled()?;
            let pack = &index.packs[*pack_index];
            packer.copy_from(pack, &Vec::from_iter(pack.blobs.iter().copied().filter(|blob| !blob.is_lost)))?;
        }
        packer.finish()?;
        index.rewrite(&changes)?;
        set_aside(index.backend, FileType::Index, &index.damaged_files).map(|()| true)
    })
}

fn plan(repository_scan: &Survey<'_>) -> Changes {
    let (needed_packs, mut changes) = (repository_scan.needed_packs(), Changes::new());
    for (pack_index, pack) in repository_scan.blobs.index.packs.iter().enumerate() {
        let new_state = match (pack.state, pack.is_faulty, needed_packs.contains(&pack_index)) {
            _ if pack.object.is_none() => State::Unindexed,
            (State::Live, true, _) | (_, true, true) => State::Retired,
            (State::Retired, false, _) | (State::Marked | State::Unindexed, false, true) => State::Live,
            _ => continue,
        };
        changes.insert(pack_index, new_state);
    }
    changes
}

pub(super) fn set_aside(backend: &Backend, kind: FileType, objects: &[Object]) -> Result<()> {
    for object in objects {
        let (data, matches_hash) = backend.read_object(kind, object)?;
        // Confirm that the file is still damaged before moving it to `DAMAGED_DIRECTORY`. An intact copy may have been restored while the
        // repository check was running.
        if !matches_hash || (kind != FileType::Key && backend.cipher.decrypt(&data).is_none()) {
            backend.store.write(&format!("{DAMAGED_DIRECTORY}/{}", object_name(kind, &object.id)), &data)?;
            backend.remove(kind, &object.id)?;
        }
    }
    Ok(())
}
