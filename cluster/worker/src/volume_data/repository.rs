//! The client of the backup helper: an open repository in a child process.

use std::io::{self, BufRead, BufReader};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use jiff::Timestamp;
use skep_cluster_api::{BackupWriter, CatalogEntry, CheckReport, SnapshotRemoval};
use skep_cluster_model::catalog::{self, BackupRequest, RestoreQuery, SKEP_TAG, Selection, SnapshotPlan};
use skep_common::ErrorKind;
use skep_common::error::{Error, Result};
use skep_volumes::{Access, CheckOptions, Pass, Progress, Snapshot};

use super::helper::{HELPER_COMMAND, Outcome, PROGRESS_INTERVAL, Request, Response, send_message};
use super::{check_not_cancelled, to_error};

const EXIT_TIMEOUT: Duration = Duration::from_secs(3);

/// The snapshots that skep has saved, oldest first.
pub(crate) struct Listing {
    pub(crate) entries: Vec<CatalogEntry>,
    /// A note for the user if some snapshots cannot be read.
    pub(crate) note: Option<String>,
}

pub(super) fn to_entry(Snapshot { id, time, hostname, tags, bytes }: Snapshot) -> CatalogEntry {
    let saturated_ns = if time < Timestamp::UNIX_EPOCH { i64::MIN } else { i64::MAX };
    CatalogEntry { id, time_ns: i64::try_from(time.as_nanosecond()).unwrap_or(saturated_ns), hostname, bytes, tags }
}

pub(super) fn from_entry(CatalogEntry { id, time_ns, hostname, bytes, tags }: CatalogEntry) -> Snapshot {
    Snapshot { id, time: to_timestamp(time_ns), hostname, tags, bytes }
}

fn to_timestamp(time_ns: i64) -> Timestamp {
    Timestamp::from_nanosecond(time_ns.into()).unwrap_or_default()
}

/// An open backup repository. The helper process is killed when this is dropped, or when the thread that opened it ends.
pub(crate) struct RepositoryClient {
    /// `None` once it was killed.
    helper: Option<Child>,
    socket: BufReader<UnixStream>,
    progress: Progress,
    repairs: bool,
    /// Set once restoring a snapshot has failed.
    pub(crate) has_restore_failed: Arc<AtomicBool>,
}

impl RepositoryClient {
    /// Opens an existing repository. `progress` counts and cancels all later calls.
    pub(crate) fn open(repository_access: &Access, progress: &Progress) -> Result<Self> {
        Self::start(repository_access, false, progress)
    }

    pub(crate) fn open_or_create(repository_access: &Access, progress: &Progress) -> Result<Self> {
        Self::start(repository_access, true, progress)
    }

    fn start(repository_access: &Access, create_if_missing: bool, progress: &Progress) -> Result<Self> {
        let spawn_helper = || -> io::Result<Self> {
            let (parent_end, helper_end) = UnixStream::pair()?;
            parent_end.set_read_timeout(Some(PROGRESS_INTERVAL))?;
            let mut command = Command::new("/proc/self/exe");
            command.arg0("skep-backup").arg(HELPER_COMMAND).stdin(OwnedFd::from(helper_end)).stdout(Stdio::null());
            Ok(Self {
                helper: Some(command.spawn()?),
                socket: BufReader::new(parent_end),
                progress: progress.clone(),
                repairs: true,
                has_restore_failed: Arc::default(),
            })
        };
        let mut helper_client =
            spawn_helper().map_err(|error| to_error(format!("cannot start the backup helper: {error}"), false))?;
        helper_client.call(&Request::Open { access: repository_access.clone(), create: create_if_missing })?;
        Ok(helper_client)
    }

    /// Sets whether checks, backups and restores repair any corruption that they find in the backup repository. Repairs are enabled by
    /// default.
    pub(crate) fn with_repairs(mut self, enable_repairs: bool) -> Self {
        self.repairs = enable_repairs;
        self
    }

    pub(crate) fn list(&mut self) -> Result<Listing> {
        let Outcome { mut snapshots, damaged: damaged_ids, .. } = self.call(&Request::List)?;
        snapshots.retain(|snapshot| snapshot.tags.iter().any(|tag| tag == SKEP_TAG));
        let damage_note = damaged_ids.first().map(|id| {
            format!("snapshot {id:.8} cannot be read, so a newer backup may be lost: run `skep backup check`")
        });
        Ok(Listing { entries: snapshots.into_iter().map(to_entry).collect(), note: damage_note })
    }

    /// Chooses the snapshots in `listing` to restore for `query`. If any chosen snapshot is corrupt, checks all snapshots for corruption
    /// and chooses again.
    pub(crate) fn select(&mut self, listing: &Listing, query: &RestoreQuery<'_>) -> Result<Selection> {
        let query = RestoreQuery { now_ns: super::now_ns(), ..*query };
        let mut selected_snapshots = catalog::select(&listing.entries, &query)?;
        if !self.find_damaged(&selected_snapshots.entries)?.is_empty() {
            let damaged_ids = &self.find_damaged(&listing.entries)?;
            selected_snapshots = catalog::select(&listing.entries, &RestoreQuery { damaged: damaged_ids, ..query })?;
        }
        selected_snapshots.notes.extend(listing.note.clone());
        Ok(selected_snapshots)
    }

    pub(super) fn find_damaged(&mut self, entries: &[CatalogEntry]) -> Result<Vec<String>> {
        Ok(self.call(&Request::FindDamaged { ids: entries.iter().map(|entry| entry.id.clone()).collect() })?.damaged)
    }

    /// Saves the files in `source` under the path `name`.
    pub(super) fn back_up(
        &mut self,
        source: &Path,
        pass: Pass,
        name: String,
        plan: SnapshotPlan,
        time_ns: i64,
    ) -> Result<CatalogEntry> {
        let backup_result = self.call(&Request::BackUp {
            source: source.into(),
            is_live: matches!(pass, Pass::Live),
            name,
            parent: plan.parent,
            tags: plan.tags,
            time: to_timestamp(time_ns),
        });
        let mut outcome = self.repair_after(backup_result)?;
        outcome
            .snapshots
            .pop()
            .map(to_entry)
            .ok_or_else(|| Error::new(ErrorKind::Internal, "the backup helper saved no snapshot"))
    }

    pub(super) fn restore(&mut self, snapshot_id: &str, target: &Path) -> Result<()> {
        let result = self.call(&Request::Restore { id: snapshot_id.to_owned(), target: target.into() });
        self.has_restore_failed.fetch_or(result.is_err(), Ordering::Relaxed);
        self.repair_after(result).map(drop)
    }

    /// Asks the backup helper to stop using any corrupt repository pack files that the last request found, so that neither a later backup
    /// nor restic relies on them. Skipped if repairs are disabled or `result` is a retryable error.
    fn repair_after(&mut self, result: Result<Outcome>) -> Result<Outcome> {
        let will_be_repeated = result.as_ref().is_err_and(|error| error.kind().is_retryable());
        if self.repairs
            && !will_be_repeated
            && let Err(error) = self.call(&Request::RepairNoticedDamage)
        {
            tracing::warn!(%error, "cannot repair the backup repository; run `skep backup check --read-data`");
        }
        result
    }

    /// Removes whole backup sets from the repository, and returns the removed snapshots.
    pub(crate) fn remove(&mut self, writer: &BackupWriter, removal: &SnapshotRemoval) -> Result<Vec<CatalogEntry>> {
        let catalog_entries = self.list()?.entries;
        let damaged_ids = if removal.force { Vec::new() } else { self.find_damaged(&catalog_entries)? };
        let selected_snapshots = catalog::select_for_removal(&catalog_entries, &damaged_ids, writer, removal)?;
        self.call(&Request::Remove { ids: selected_snapshots.iter().map(|entry| entry.id.clone()).collect() })?;
        Ok(selected_snapshots)
    }

    /// Removes the snapshots that the retention policy no longer keeps now that `saved_snapshots` has been added, and returns their number.
    pub(super) fn apply_retention(
        &mut self,
        request: &BackupRequest<'_>,
        saved_snapshots: &[CatalogEntry],
    ) -> Result<u64> {
        let removal_result = self.remove_expired(request, saved_snapshots);
        removal_result.map_err(|error| error.because("the backup was saved, but old snapshots cannot be removed"))
    }

    fn remove_expired(&mut self, request: &BackupRequest<'_>, saved_snapshots: &[CatalogEntry]) -> Result<u64> {
        if request.policy.keep.is_none() {
            return Ok(0);
        }
        let catalog_entries = self.list()?.entries;
        if request.expired(&catalog_entries, saved_snapshots, &[])?.is_empty() {
            return Ok(0);
        }
        let damaged_ids =
            self.call(&Request::FindDamaged { ids: request.governed_ids(&catalog_entries, saved_snapshots) })?.damaged;
        if let Some(entry) = saved_snapshots.iter().find(|entry| damaged_ids.contains(&entry.id)) {
            let snapshot_id = &entry.id;
            return Err(Error::conflict(format!(
                "the new snapshot {snapshot_id:.8} is damaged: run `skep backup check`, and back up again"
            )));
        }
        let ids = request.expired(&catalog_entries, saved_snapshots, &damaged_ids)?;
        let count = ids.len() as u64;
        self.call(&Request::Remove { ids }).map(|_| count)
    }

    /// Checks the backup repository for damage. After a repair, later backups upload the damaged data again.
    pub(crate) fn check(&mut self, reads_data: bool) -> Result<CheckReport> {
        let mut options = CheckOptions::default();
        (options.reads_data, options.repairs) = (reads_data, self.repairs);
        let skep_volumes::CheckReport { problems, damaged_snapshots, snapshots, packs, bytes_read, .. } =
            self.call(&Request::Check(options))?.check;
        Ok(CheckReport { problems, damaged_snapshots, snapshots, packs, bytes_read })
    }

    pub(super) fn prune_if_due(&mut self) -> Result<()> {
        self.call(&Request::PruneIfDue).map(drop)
    }

    /// A scheduled prune deletes data a day after it has marked it, so it can run beside anything. Any other frees the space at once.
    pub(crate) fn prune(&mut self, is_scheduled: bool) -> Result<()> {
        self.call(if is_scheduled { &Request::Prune } else { &Request::PruneNow }).map(drop)
    }

    fn call(&mut self, request: &Request) -> Result<Outcome> {
        check_not_cancelled(&self.progress)?;
        send_message(self.socket.get_ref(), request).map_err(|_| self.lost_helper_error())?;
        let mut line = Vec::new();
        loop {
            // On cancellation, kill the helper at once, because the caller is about to delete the files that the helper reads or writes.
            check_not_cancelled(&self.progress).inspect_err(|_| drop(self.kill_helper()))?;
            if self.socket.read_until(b'\n', &mut line).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
                continue;
            }
            match serde_json::from_slice(&line).map_err(|_| self.lost_helper_error())? {
                Response::Progress(bytes) => self.progress.bytes.store(bytes, Ordering::Relaxed),
                Response::Done(outcome) => return Ok(outcome),
                Response::Failed { message, is_retryable } => return Err(to_error(message, is_retryable)),
            }
            line.clear();
        }
    }

    fn lost_helper_error(&mut self) -> Error {
        let status = self.kill_helper();
        // A panic is not retryable, because it would only happen again.
        let has_panicked = status.as_ref().is_ok_and(|it| it.signal() == Some(nix::libc::SIGABRT));
        let status = status.map_or_else(|error| error.to_string(), |status| status.to_string());
        let message =
            format!("the backup helper exited unexpectedly ({status}): check this host's logs and free memory");
        to_error(message, !has_panicked)
    }

    /// A helper in a system call on a hanging file system cannot exit, but it makes no further call. So the operation need not wait for it.
    fn kill_helper(&mut self) -> io::Result<std::process::ExitStatus> {
        let (mut helper, (sender, status)) = (self.helper.take().ok_or(io::ErrorKind::NotFound)?, mpsc::channel());
        helper.kill()?;
        std::thread::Builder::new().spawn(move || drop(sender.send(helper.wait())))?;
        status.recv_timeout(EXIT_TIMEOUT).map_err(io::Error::other)?
    }
}

impl Drop for RepositoryClient {
    fn drop(&mut self) {
        self.kill_helper().ok();
    }
}
