//! Disk-full handling: Raft's writes are retried until there is space, and the manager reports the condition meanwhile.
//!
//! openraft treats any storage error as fatal, but a full disk is recoverable. Writes by users and reconcilers are
//! rejected before they would block (see [`super::log::Log::make_room`]), so the state stays readable.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;

use super::files::FileSystem;
use crate::env::Clock;

/// How often it is tried again.
const AGAIN: Duration = Duration::from_millis(500);

/// Tracks which of a member's files lack disk space. Clones share it.
#[derive(Debug, Clone)]
pub(super) struct Room {
    files: Arc<dyn FileSystem>,
    clock: Arc<dyn Clock>,
    lacking: Arc<Mutex<BTreeSet<(PathBuf, Need)>>>,
    /// Since when raft waits for each file.
    begun: Arc<Mutex<BTreeMap<PathBuf, Instant>>>,
    closing: CancellationToken,
    /// Why it is closed, if that is for a failure.
    failure: Arc<OnceLock<String>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Need {
    /// A write is waiting for space.
    Now,
    /// What is written next would lack it.
    Next,
}

impl Room {
    /// Nothing is lacking yet.
    pub(super) fn new(files: Arc<dyn FileSystem>, clock: Arc<dyn Clock>) -> Self {
        Self {
            files,
            clock,
            lacking: Arc::default(),
            begun: Arc::default(),
            closing: CancellationToken::new(),
            failure: Arc::default(),
        }
    }

    /// The disk whose room it is.
    pub(super) fn files(&self) -> Arc<dyn FileSystem> {
        self.files.clone()
    }

    /// Has `work` done on the file at `path`; where there is no room, again until there is.
    ///
    /// # Errors
    /// If it fails for another reason, or the member is stopped meanwhile.
    pub(super) async fn write<T, W: Future<Output = Result<T, io::Error>>>(
        &self,
        path: &Path,
        work: impl FnMut() -> W,
    ) -> Result<T, io::Error> {
        self.begun.lock().unwrap_or_else(PoisonError::into_inner).insert(path.to_owned(), self.clock.instant());
        let done = self.write_aside(path, work).await;
        self.begun.lock().unwrap_or_else(PoisonError::into_inner).remove(path);
        done
    }

    /// The same where raft goes on meanwhile: however long it takes, it is no [`Self::holdup`].
    ///
    /// # Errors
    /// As [`Self::write`].
    pub(super) async fn write_aside<T, W: Future<Output = Result<T, io::Error>>>(
        &self,
        path: &Path,
        mut work: impl FnMut() -> W,
    ) -> Result<T, io::Error> {
        loop {
            match work().await {
                Err(error) if is_full(&error) && !self.closing.is_cancelled() => self.set(path, Need::Now, false),
                done => {
                    self.set(path, Need::Now, true);
                    return done;
                }
            }
            // Cancel safe: both arms only wait.
            tokio::select! {
                () = self.closing.cancelled() => {}
                () = self.clock.sleep(AGAIN) => {}
            }
        }
    }

    /// Whether there is room for what the file at `path` is to take next.
    pub(super) fn note(&self, path: &Path, found: bool) {
        self.set(path, Need::Next, found);
    }

    fn set(&self, path: &Path, need: Need, found: bool) {
        let mut lacking = self.lacking.lock().unwrap_or_else(PoisonError::into_inner);
        if found {
            lacking.remove(&(path.to_owned(), need));
        } else if lacking.insert((path.to_owned(), need)) {
            tracing::error!(path = %path.display(), "no space left on device");
        }
    }

    /// The error message, if a file lacks space.
    pub(super) fn trouble(&self) -> Option<String> {
        let lacking = self.lacking.lock().unwrap_or_else(PoisonError::into_inner);
        lacking.first().map(|(path, _)| words(path))
    }

    /// In words, why a write has not ended within `limit`, if there is such a one.
    pub(super) fn holdup(&self, limit: Duration) -> Option<String> {
        let (now, begun) = (self.clock.instant(), self.begun.lock().unwrap_or_else(PoisonError::into_inner));
        let (path, _) = begun.iter().find(|(_, since)| now.saturating_duration_since(**since) >= limit)?;
        self.trouble().or_else(|| Some(format!("the disk of {} does not answer", path.display())))
    }

    /// Completes when waiting for space has been cancelled.
    pub(super) fn closed(&self) -> impl Future<Output = ()> + use<> {
        self.closing.clone().cancelled_owned()
    }

    /// Cancels all waits for space.
    pub(super) fn close(&self) {
        self.closing.cancel();
    }

    /// The same, because what they wait for has failed.
    pub(super) fn fail(&self, reason: String) {
        self.failure.get_or_init(|| reason);
        self.close();
    }

    /// Why waiting was cancelled.
    pub(super) fn why_closed(&self) -> &str {
        self.failure.get().map_or("this manager stops", String::as_str)
    }
}

/// The disk-full message for users.
pub(super) fn words(path: &Path) -> String {
    format!("no space left on device at {}", path.display())
}

/// Whether it is for want of room that something was not written.
pub(super) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;
    use crate::env::HandClock;
    use crate::raft::files::SystemFiles;

    #[tokio::test]
    async fn a_write_that_hangs_is_told_of_until_it_ends() {
        let (clock, limit) = (HandClock::at(0), Duration::from_secs(5));
        let room = Room::new(Arc::new(SystemFiles::default()), Arc::new(clock.clone()));
        let write = || {
            assert_eq!(room.holdup(limit), None);
            clock.advance(limit);
            std::future::ready(Ok(room.holdup(limit)))
        };
        assert_eq!(room.write_aside(Path::new("/snapshot"), write).await.unwrap(), None, "nobody waits for it");
        let told = room.write(Path::new("/log"), write).await.unwrap();
        assert_eq!(told.as_deref(), Some("the disk of /log does not answer"));
        assert_eq!(room.holdup(limit), None);
    }

    #[tokio::test]
    async fn what_has_no_room_waits_and_is_told() {
        let clock = HandClock::at(0);
        let room = Room::new(Arc::new(SystemFiles::default()), Arc::new(clock.clone()));
        let tried = Arc::new(AtomicU32::new(0));
        let path = Path::new("/state/log");
        let writing = tokio::spawn({
            let (room, tried) = (room.clone(), tried.clone());
            async move {
                let write = async || match tried.fetch_add(1, Ordering::SeqCst) {
                    0 | 1 => Err(io::Error::from(io::ErrorKind::StorageFull)),
                    _ => Ok(7),
                };
                room.write(path, write).await
            }
        });
        while !writing.is_finished() {
            if tried.load(Ordering::SeqCst) == 1 && room.trouble().is_some() {
                assert_eq!(room.trouble().unwrap(), "no space left on device at /state/log");
            }
            clock.advance(AGAIN);
            tokio::task::yield_now().await;
        }
        assert_eq!(writing.await.unwrap().unwrap(), 7);
        assert_eq!(room.trouble(), None);
        let other = room.write(path, async || Err::<(), _>(io::Error::from(io::ErrorKind::PermissionDenied))).await;
        assert_eq!(other.unwrap_err().kind(), io::ErrorKind::PermissionDenied);
    }
}
