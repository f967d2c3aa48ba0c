//! Disk-full handling: Raft's writes are retried until there is space, and the manager reports the condition meanwhile.
//!
//! openraft treats any storage error as fatal, but a full disk is recoverable. Writes by users and reconcilers are
//! rejected before they would block (see [`super::log::Log::reserve_space`]), so the state stays readable.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use skep_cluster_model::env::Clock;
use tokio_util::sync::CancellationToken;

use super::files::FileSystem;

/// Retry interval while the disk is full.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Tracks which of a member's files lack disk space. Clones share it.
#[derive(Debug, Clone)]
pub(super) struct DiskSpace {
    files: Arc<dyn FileSystem>,
    clock: Arc<dyn Clock>,
    out_of_space: Arc<Mutex<BTreeSet<(PathBuf, SpaceNeed)>>>,
    /// The start time of each file write that Raft is currently waiting for, by path. Used to detect a stalled disk.
    write_starts: Arc<Mutex<BTreeMap<PathBuf, Instant>>>,
    closing: CancellationToken,
    /// The error message, if the waits for disk space were cancelled because of a failure.
    failure: Arc<OnceLock<String>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum SpaceNeed {
    /// A write is waiting for space.
    Now,
    /// The next write would run out of space.
    Next,
}

impl DiskSpace {
    /// Creates a tracker with no files short of space.
    pub(super) fn new(files: Arc<dyn FileSystem>, clock: Arc<dyn Clock>) -> Self {
        Self {
            files,
            clock,
            out_of_space: Arc::default(),
            write_starts: Arc::default(),
            closing: CancellationToken::new(),
            failure: Arc::default(),
        }
    }

    /// Returns the file system that holds Raft's files.
    pub(super) fn files(&self) -> Arc<dyn FileSystem> {
        self.files.clone()
    }

    /// Runs `try_write` on the file at `path`, retrying while the disk is full.
    ///
    /// # Errors
    /// If `try_write` fails for a reason other than a full disk, or the member is stopped meanwhile.
    pub(super) async fn retry_write_while_disk_full<T, W: Future<Output = Result<T, io::Error>>>(
        &self,
        path: &Path,
        try_write: impl FnMut() -> W,
    ) -> Result<T, io::Error> {
        self.write_starts.lock().unwrap_or_else(PoisonError::into_inner).insert(path.to_owned(), self.clock.instant());
        let result = self.write_in_background(path, try_write).await;
        self.write_starts.lock().unwrap_or_else(PoisonError::into_inner).remove(path);
        result
    }

    /// As `retry_write_while_disk_full`, for writes that do not block Raft: they never cause a
    /// [`Self::stalled_write_error`].
    ///
    /// # Errors
    /// The same errors as [`Self::retry_write_while_disk_full`].
    pub(super) async fn write_in_background<T, W: Future<Output = Result<T, io::Error>>>(
        &self,
        path: &Path,
        mut try_write: impl FnMut() -> W,
    ) -> Result<T, io::Error> {
        loop {
            match try_write().await {
                Err(error) if is_disk_full(&error) && !self.closing.is_cancelled() => {
                    self.set_space_available(path, SpaceNeed::Now, false)
                }
                write_result => {
                    self.set_space_available(path, SpaceNeed::Now, true);
                    return write_result;
                }
            }
            // Cancel safe: both arms only wait.
            tokio::select! {
                () = self.closing.cancelled() => {}
                () = self.clock.sleep(RETRY_INTERVAL) => {}
            }
        }
    }

    /// Records whether there is space for the next write to `path`.
    pub(super) fn record_free_space(&self, path: &Path, has_space: bool) {
        self.set_space_available(path, SpaceNeed::Next, has_space);
    }

    fn set_space_available(&self, path: &Path, space_need: SpaceNeed, has_space: bool) {
        let mut out_of_space = self.out_of_space.lock().unwrap_or_else(PoisonError::into_inner);
        if has_space {
            out_of_space.remove(&(path.to_owned(), space_need));
        } else if out_of_space.insert((path.to_owned(), space_need)) {
            tracing::error!(path = %path.display(), "no space left on device");
        }
    }

    /// The error message, if a file lacks space.
    pub(super) fn disk_full_error(&self) -> Option<String> {
        let out_of_space = self.out_of_space.lock().unwrap_or_else(PoisonError::into_inner);
        out_of_space.first().map(|(path, _)| disk_full_message(path))
    }

    /// The error message, if a write has been pending for longer than `stall_timeout`.
    pub(super) fn stalled_write_error(&self, stall_timeout: Duration) -> Option<String> {
        let (current_time, write_starts) =
            (self.clock.instant(), self.write_starts.lock().unwrap_or_else(PoisonError::into_inner));
        let (path, _) = write_starts
            .iter()
            .find(|(_, started_at)| current_time.saturating_duration_since(**started_at) >= stall_timeout)?;
        self.disk_full_error().or_else(|| Some(format!("the disk of {} does not answer", path.display())))
    }

    /// Returns a future that completes once Raft's writes should stop waiting for free disk space, for example after `cancel_space_waits`.
    pub(super) fn wait_until_closed(&self) -> impl Future<Output = ()> + use<> {
        self.closing.clone().cancelled_owned()
    }

    /// Cancels all waits for space.
    pub(super) fn cancel_space_waits(&self) {
        self.closing.cancel();
    }

    /// Cancels all waits because the awaited operation has failed.
    pub(super) fn cancel_waits_with_error(&self, reason: String) {
        self.failure.get_or_init(|| reason);
        self.cancel_space_waits();
    }

    /// Why the waits for disk space were cancelled.
    pub(super) fn close_reason(&self) -> &str {
        self.failure.get().map_or("this manager stops", String::as_str)
    }
}

/// The disk-full message for users.
pub(super) fn disk_full_message(path: &Path) -> String {
    format!("no space left on device at {}", path.display())
}

/// Whether a write failed for lack of disk space.
pub(super) fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use skep_cluster_model::env::ManualClock;

    use super::*;
    use crate::raft::files::SystemFiles;

    #[tokio::test]
    async fn stalled_raft_write_is_reported_until_it_finishes() {
        let (clock, limit) = (ManualClock::starting_at(0), Duration::from_secs(5));
        let disk_space = DiskSpace::new(Arc::new(SystemFiles::default()), Arc::new(clock.clone()));
        let write = || {
            assert_eq!(disk_space.stalled_write_error(limit), None);
            clock.advance(limit);
            std::future::ready(Ok(disk_space.stalled_write_error(limit)))
        };
        assert_eq!(
            disk_space.write_in_background(Path::new("/snapshot"), write).await.unwrap(),
            None,
            "nobody waits for it"
        );
        let error = disk_space.retry_write_while_disk_full(Path::new("/log"), write).await.unwrap();
        assert_eq!(error.as_deref(), Some("the disk of /log does not answer"));
        assert_eq!(disk_space.stalled_write_error(limit), None);
    }

    #[tokio::test]
    async fn raft_write_on_full_disk_is_retried_and_reported() {
        let clock = ManualClock::starting_at(0);
        let disk_space = DiskSpace::new(Arc::new(SystemFiles::default()), Arc::new(clock.clone()));
        let tried = Arc::new(AtomicU32::new(0));
        let path = Path::new("/state/log");
        let writing = tokio::spawn({
            let (disk_space, tried) = (disk_space.clone(), tried.clone());
            async move {
                let write = async || match tried.fetch_add(1, Ordering::SeqCst) {
                    0 | 1 => Err(io::Error::from(io::ErrorKind::StorageFull)),
                    _ => Ok(7),
                };
                disk_space.retry_write_while_disk_full(path, write).await
            }
        });
        while !writing.is_finished() {
            if tried.load(Ordering::SeqCst) == 1 && disk_space.disk_full_error().is_some() {
                assert_eq!(disk_space.disk_full_error().unwrap(), "no space left on device at /state/log");
            }
            clock.advance(RETRY_INTERVAL);
            tokio::task::yield_now().await;
        }
        assert_eq!(writing.await.unwrap().unwrap(), 7);
        assert_eq!(disk_space.disk_full_error(), None);
        let other = disk_space
            .retry_write_while_disk_full(path, async || Err::<(), _>(io::Error::from(io::ErrorKind::PermissionDenied)))
            .await;
        assert_eq!(other.unwrap_err().kind(), io::ErrorKind::PermissionDenied);
    }
}
