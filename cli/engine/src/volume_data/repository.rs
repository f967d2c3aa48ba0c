//! The client of the backup helper: an open repository in a child process.

use std::io::{self, BufRead, BufReader};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::Ordering;

use skep_cluster::api::{BackupPolicy, BackupRetention};
use skep_volumes::{Access, Pass, Progress, Snapshot};

use super::helper::{HELPER_COMMAND, Outcome, PROGRESS_INTERVAL, Request, Response, send_message};
use super::snapshots::{SKEP_TAG, SnapshotIdentity, has_tag};
use super::{check_not_cancelled, to_error};
use crate::ErrorKind;
use crate::error::{Error, Result};
use crate::host::hostname;

/// An open repository. The helper is killed when this is dropped, or when the thread that opened it ends.
pub(crate) struct RepositoryClient {
    helper: Child,
    socket: BufReader<UnixStream>,
    progress: Progress,
}

impl RepositoryClient {
    /// Opens an existing repository. `progress` counts and cancels all later calls.
    pub(crate) fn open(access: &Access, progress: &Progress) -> Result<Self> {
        Self::start(access, false, progress)
    }

    pub(crate) fn open_or_create(access: &Access, progress: &Progress) -> Result<Self> {
        Self::start(access, true, progress)
    }

    fn start(access: &Access, create: bool, progress: &Progress) -> Result<Self> {
        let spawn = || -> io::Result<Self> {
            let (ours, theirs) = UnixStream::pair()?;
            ours.set_read_timeout(Some(PROGRESS_INTERVAL))?;
            let mut command = Command::new("/proc/self/exe");
            command.arg0("skep-backup").arg(HELPER_COMMAND).stdin(OwnedFd::from(theirs)).stdout(Stdio::null());
            Ok(Self { helper: command.spawn()?, socket: BufReader::new(ours), progress: progress.clone() })
        };
        let mut client =
            spawn().map_err(|error| to_error(format!("cannot start the backup helper: {error}"), false))?;
        client.call(&Request::Open { access: access.clone(), create })?;
        Ok(client)
    }

    /// The snapshots that skep has saved, oldest first.
    pub(crate) fn snapshots(&mut self) -> Result<Vec<Snapshot>> {
        Ok(self.call(&Request::List)?.snapshots.into_iter().filter(|it| has_tag(it, SKEP_TAG)).collect())
    }

    /// The snapshot that an earlier attempt of the same operation has saved.
    pub(super) fn find_saved(&mut self, identity: &SnapshotIdentity) -> Result<Option<Snapshot>> {
        let Some(tag) = &identity.operation_tag else { return Ok(None) };
        Ok(self.snapshots()?.into_iter().find(|snapshot| has_tag(snapshot, tag)))
    }

    pub(super) fn back_up(&mut self, source: &Path, pass: Pass, identity: &SnapshotIdentity) -> Result<Snapshot> {
        let mut outcome = self.call(&Request::BackUp {
            source: source.into(),
            is_live: matches!(pass, Pass::Live),
            name: identity.path.clone(),
            hostname: hostname(),
            tags: identity.group_tags.iter().chain(&identity.operation_tag).cloned().collect(),
        })?;
        outcome.snapshots.pop().ok_or_else(|| Error::new(ErrorKind::Internal, "the backup helper saved no snapshot"))
    }

    pub(super) fn restore(&mut self, snapshot: &Snapshot, target: &Path) -> Result<()> {
        self.call(&Request::Restore { id: snapshot.id.clone(), target: target.into() }).map(drop)
    }

    /// Applies the policy's retention to the group of the snapshot `saved`, which always stays. Returns how many snapshots it removed.
    pub(super) fn apply_retention(
        &mut self,
        saved: &Snapshot,
        identity: &SnapshotIdentity,
        policy: &BackupPolicy,
    ) -> Result<u64> {
        let Some(BackupRetention { last, hourly, daily, weekly, monthly, yearly }) = policy.keep else { return Ok(0) };
        let keep = [last, hourly, daily, weekly, monthly, yearly];
        let outcome = self.call(&Request::Forget { tags: identity.group_tags.clone(), keep, spared: saved.id.clone() });
        Ok(outcome
            .map_err(|error| error.because("the backup was saved, but old snapshots cannot be removed"))?
            .forgotten)
    }

    pub(crate) fn prune(&mut self) -> Result<()> {
        self.call(&Request::Prune).map(drop)
    }

    fn call(&mut self, request: &Request) -> Result<Outcome> {
        check_not_cancelled(&self.progress)?;
        send_message(self.socket.get_ref(), request).map_err(|_| self.lost_helper_error())?;
        let mut line = Vec::new();
        loop {
            // Killed at once: the caller is about to delete the files that it reads or writes.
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
        // A panic would only happen again.
        let has_panicked = status.as_ref().is_ok_and(|it| it.signal() == Some(nix::libc::SIGABRT));
        let status = status.map_or_else(|error| error.to_string(), |status| status.to_string());
        let message =
            format!("the backup helper exited unexpectedly ({status}): check this host's logs and free memory");
        to_error(message, !has_panicked)
    }

    fn kill_helper(&mut self) -> io::Result<std::process::ExitStatus> {
        self.helper.kill()?;
        self.helper.wait()
    }
}

impl Drop for RepositoryClient {
    fn drop(&mut self) {
        self.kill_helper().ok();
    }
}
