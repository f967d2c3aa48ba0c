//! Saves a snapshot of the swarm's state to a repository, and fetches it. Its key is staged only below the run root.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use skep_cluster_model::catalog::{self, BackupRequest, RestoreQuery, Selection};
use skep_common::error::{Error, Result};
use skep_common::files::{self, Durability};
use skep_runtime::Volumes;
use skep_volumes::{Access, Pass, Progress};
use tempfile::NamedTempFile;

use super::repository::RepositoryClient;

const STATE_FILE: &str = "swarm.snapshot";
const KEY_FILE: &str = "swarm.snapshot.key";

/// An encrypted snapshot of the swarm's state, and its key.
pub(crate) struct SwarmState {
    pub(crate) content: Vec<u8>,
    pub(crate) key: Vec<u8>,
    /// The host names of the swarm's nodes, and when each joined.
    pub(crate) nodes: Vec<(String, i64)>,
}

impl SwarmState {
    /// Saves the swarm's state, unless an earlier attempt already saved it. Returns the snapshot, and how many snapshots the retention
    /// policy removed.
    pub(crate) fn save(
        &self,
        volumes: &Volumes,
        repository: &mut RepositoryClient,
        request: &BackupRequest<'_>,
    ) -> Result<(Selection, u64)> {
        let entries = repository.list()?.entries;
        let mut identity = catalog::swarm_identity(&entries, request.writer);
        catalog::adopt_legacy_states(&mut identity, &entries, &self.nodes);
        let saved_snapshot = match request.find_saved(&entries, &identity) {
            Some(entries) => Selection { entries, notes: Vec::new() },
            None => {
                let operation = volumes.start_local_operation()?;
                let directory = operation.run_directory();
                for (name, content) in [(STATE_FILE, &self.content), (KEY_FILE, &self.key)] {
                    files::replace(&directory.join(name), content, 0o600, Durability::Volatile)?;
                }
                let snapshot_plan = request.plan(&entries, "", &mut identity);
                let notes = snapshot_plan.notes.clone();
                let catalog_entry =
                    repository.back_up(&directory, Pass::Final, "/swarm".to_owned(), snapshot_plan, request.now_ns)?;
                Selection { entries: vec![catalog_entry], notes }
            }
        };
        let removed_count = repository.apply_retention(request, &saved_snapshot.entries)?;
        Ok((saved_snapshot, removed_count))
    }
}

pub(super) fn fetch(
    volumes: &Volumes,
    repository_access: &Access,
    query: &RestoreQuery<'_>,
    file: &Path,
    key_file: &Path,
) -> Result<Selection> {
    if let Some(path) = [file, key_file].into_iter().find(|path| path.symlink_metadata().is_ok()) {
        return Err(Error::conflict(format!("{} already exists: remove it, or name another file", path.display())));
    }
    let operation = volumes.start_local_operation()?;
    // Restore into a subdirectory, because a restore overwrites the permissions of its target directory, and those of the run directory
    // must not change.
    let directory = operation.run_directory().join("swarm");
    files::make_directory(&directory)?;
    // Disable automatic repairs of the backup repository, because the user may be fetching this snapshot only to rehearse a restore.
    let mut repository = RepositoryClient::open(repository_access, &Progress::default())?.with_repairs(false);
    let snapshot_listing = repository.list()?;
    let selected_snapshots =
        repository.select(&snapshot_listing, &RestoreQuery { is_single_volume: true, ..*query })?;
    let snapshot = &selected_snapshots.entries[0];
    repository.restore(&snapshot.id, &directory)?;
    for name in [STATE_FILE, KEY_FILE] {
        if !directory.join(name).symlink_metadata().is_ok_and(|status| status.is_file()) {
            return Err(Error::conflict(format!(
                "snapshot {:.8} has no file {name}: choose another with --at",
                snapshot.id
            )));
        }
    }
    copy_to_new_file(&directory.join(KEY_FILE), key_file).map_err(Error::file("write", key_file))?;
    copy_to_new_file(&directory.join(STATE_FILE), file).map_err(|error| {
        fs::remove_file(key_file).ok();
        Error::file("write", file)(error)
    })?;
    Ok(selected_snapshots)
}

/// Creates `target` with mode 0600, completely or not at all.
fn copy_to_new_file(source: &Path, target: &Path) -> io::Result<()> {
    let target = std::path::absolute(target)?;
    let parent = target.parent().unwrap_or(&target);
    let mut temp_file = NamedTempFile::new_in(parent)?;
    io::copy(&mut File::open(source)?, &mut temp_file)?;
    temp_file.as_file().sync_all()?;
    temp_file.persist_noclobber(&target)?;
    File::open(parent)?.sync_all()
}
