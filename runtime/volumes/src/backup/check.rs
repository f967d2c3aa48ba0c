//! Checks a repository, and reports its damage.

use rustic_core::FileType;
use serde::{Deserialize, Serialize};

use super::backend::{Backend, restart_if_stale};
use super::index::State;
use super::pack::pack_size;
use super::repair::{repair_index, set_aside};
use super::store::{Object, object_name, to_hex};
use super::survey::{Inspector, Survey};
use crate::Progress;
use crate::error::Result;

const PROBLEMS_MAX: usize = 100;

/// Options for a backup repository check. Regardless of the options, a check reads the key files, snapshots, index and directory trees, and
/// verifies the size of each pack file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckOptions {
    /// Downloads and verifies all data.
    pub reads_data: bool,
    /// Whether to repair a damaged backup repository. A repair salvages the data that is still readable and makes the next backup upload
    /// the lost data again. If false, the check is read-only.
    pub repairs: bool,
}

/// The result of checking a backup repository.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckReport {
    /// The problems found before any repair; empty if the repository is intact. A long list is truncated.
    pub problems: Vec<String>,
    /// The full IDs of the snapshots that cannot be restored.
    pub damaged_snapshots: Vec<String>,
    /// The number of snapshots.
    pub snapshots: u64,
    /// The number of packs in use.
    pub packs: u64,
    /// The size of the packs that were verified in full.
    pub bytes_read: u64,
}

pub(super) fn check(backend: &Backend, options: &CheckOptions, progress: &Progress) -> Result<CheckReport> {
    let mut inspector = Inspector::new(backend, progress);
    restart_if_stale(|| {
        // Always read the packs that a repair has retired as damaged, because one may have been replaced with a good copy.
        let repository_scan = inspector
            .survey(backend.read_snapshots(|_| true)?, |pack| options.reads_data || pack.state == State::Retired)?;
        let keys = find_damaged_keys(backend)?;
        let mut problems = describe_problems(&repository_scan, &keys);
        if options.repairs {
            let repair_result = repair_index(&repository_scan, progress)
                .and_then(|_| set_aside(backend, FileType::Key, &keys))
                .and_then(|()| set_aside(backend, FileType::Snapshot, &repository_scan.snapshots.unreadable));
            match repair_result {
                // If the storage backend rejects the repair, the report of the damage is still returned.
                Err(error) if !error.is_stale() && !problems.is_empty() => {
                    problems.push(format!("the repair is incomplete: {error}"));
                }
                step_result => step_result?,
            }
        }
        Ok(CheckReport {
            problems,
            damaged_snapshots: repository_scan.damaged.iter().map(to_hex).collect(),
            snapshots: (repository_scan.snapshots.files.len() + repository_scan.snapshots.unreadable.len()) as u64,
            packs: repository_scan.blobs.index.packs.iter().filter(|pack| pack.state == State::Live).count() as u64,
            bytes_read: inspector.bytes_read,
        })
    })
}

fn find_damaged_keys(backend: &Backend) -> Result<Vec<Object>> {
    let (key_files, mut damaged_keys) = (backend.store.list(FileType::Key)?, Vec::new());
    for object in &key_files {
        if let (_, false) = backend.read_object(FileType::Key, object)? {
            damaged_keys.push(*object);
        }
    }
    if damaged_keys.len() == key_files.len() {
        Err(backend.store.cannot_unlock("it has no intact key file"))
    } else {
        Ok(damaged_keys)
    }
}

fn describe_problems(repository_scan: &Survey<'_>, damaged_keys: &[Object]) -> Vec<String> {
    let mut problems = Vec::new();
    for (file_type, damaged_objects) in [
        (FileType::Key, damaged_keys),
        (FileType::Snapshot, &repository_scan.snapshots.unreadable[..]),
        (FileType::Index, &repository_scan.blobs.index.damaged_files[..]),
    ] {
        problems
            .extend(damaged_objects.iter().map(|object| format!("{} is damaged", object_name(file_type, &object.id))));
    }
    problems.extend(describe_packs(repository_scan));
    if problems.is_empty() && !repository_scan.damaged.is_empty() {
        problems.push("data that a snapshot needs is missing".to_owned());
    }
    if problems.len() > PROBLEMS_MAX {
        let omitted_count = problems.split_off(PROBLEMS_MAX - 1).len();
        problems.push(format!("there are {omitted_count} more problems"));
    }
    problems
}

fn describe_packs(repository_scan: &Survey<'_>) -> impl Iterator<Item = String> {
    let needed_packs = repository_scan.needed_packs();
    repository_scan.blobs.index.packs.iter().enumerate().filter_map(move |(pack_index, pack)| {
        let problem = match pack.object {
            _ if pack.state != State::Live && !needed_packs.contains(&pack_index) => return None,
            None => "is missing".to_owned(),
            Some(object) if !pack.has_expected_size() => {
                format!("has {} bytes instead of {}", object.size, pack_size(&pack.blobs))
            }
            Some(_) if pack.is_faulty => "is damaged".to_owned(),
            Some(_) if pack.is_archived() && needed_packs.contains(&pack_index) => {
                "is in archive storage, where a restore cannot read it".to_owned()
            }
            Some(_) if pack.state == State::Unindexed => "is in no index file".to_owned(),
            Some(_) => return None,
        };
        Some(format!("{} {problem}", pack.name()))
    })
}
