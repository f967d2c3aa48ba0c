//! Waiting for containers' state files to change, with one inotify(7) instance for all of them, and for their shims to end.
//!
//! Used by the controllers. A notification is only a hint: the waiter checks the state itself, and never waits without
//! a timeout.

use std::collections::HashMap;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use tokio::net::unix::pipe::Receiver;
use tokio::sync::Notify;

/// Bytes of events read at once.
const BUFFER: usize = 16 * 1024;

/// The maximum time, in milliseconds, by which the reader thread outlives the watcher.
const POLL_TIMEOUT_MS: u16 = 5000;

/// The inotify watcher that all watched directories share.
pub(super) struct Watcher {
    shared: Arc<Shared>,
}

struct Shared {
    inotify: OwnedFd,
    /// Waiters by watch descriptor; several may share one directory.
    waiting: Mutex<HashMap<i32, Weak<Notify>>>,
}

/// A watch on one directory, removed on drop.
pub(super) struct DirectoryWatch {
    shared: Arc<Shared>,
    descriptor: i32,
    notify: Arc<Notify>,
}

impl Watcher {
    /// A watcher that watches nothing yet.
    pub(super) fn new() -> io::Result<Self> {
        let inotify = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
        let watcher_state = Arc::new(Shared { inotify, waiting: Mutex::default() });
        spawn_event_reader(&watcher_state)?;
        Ok(Self { shared: watcher_state })
    }

    /// Watches for files that are replaced in a directory.
    pub(super) fn watch_directory(&self, directory: &Path) -> io::Result<DirectoryWatch> {
        let mut waiters = self.shared.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        let flags = WatchFlags::MOVED_TO | WatchFlags::DELETE_SELF | WatchFlags::ONLYDIR;
        let watch_descriptor = inotify::add_watch(&self.shared.inotify, directory, flags)?;
        let notify = waiters.get(&watch_descriptor).and_then(Weak::upgrade).unwrap_or_default();
        waiters.insert(watch_descriptor, Arc::downgrade(&notify));
        Ok(DirectoryWatch { shared: Arc::clone(&self.shared), descriptor: watch_descriptor, notify })
    }
}

impl DirectoryWatch {
    /// Waits for the next change.
    pub(super) async fn wait_for_change(&self) {
        self.notify.notified().await;
    }
}

impl Drop for DirectoryWatch {
    fn drop(&mut self) {
        let mut waiters = self.shared.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        // Another waiter may be watching the same directory.
        if Arc::strong_count(&self.notify) == 1 {
            waiters.remove(&self.descriptor);
            inotify::remove_watch(&self.shared.inotify, self.descriptor).ok();
        }
    }
}

/// Returns when a process has ended.
///
/// # Errors
/// Fails immediately if the process cannot be awaited: before Linux 5.3 (pidfd_open(2)), or when out of file
/// descriptors.
pub(super) async fn wait_for_exit(pid: i32) -> io::Result<()> {
    let process = match pidfd_open(Pid::from_raw(pid).ok_or(Errno::INVAL)?, PidfdFlags::empty()) {
        Err(Errno::SRCH) => return Ok(()),
        // A pidfd is polled for readability like a pipe.
        process => Receiver::from_owned_fd_unchecked(process?)?,
    };
    process.readable().await
}

/// Reads events on a dedicated thread until the watcher is dropped.
fn spawn_event_reader(watcher_state: &Arc<Shared>) -> io::Result<()> {
    let inotify = watcher_state.inotify.try_clone()?;
    let watcher_state = Arc::downgrade(watcher_state);
    let read_events = move || {
        while watcher_state.strong_count() > 0 {
            let mut poll_fds = [PollFd::new(inotify.as_fd(), PollFlags::POLLIN)];
            // Interrupted or timed out: check again whether the watcher still exists.
            if !matches!(poll(&mut poll_fds, PollTimeout::from(POLL_TIMEOUT_MS)), Ok(1..)) {
                continue;
            }
            let Some(watcher_state) = watcher_state.upgrade() else { return };
            let mut buffer = [MaybeUninit::uninit(); BUFFER];
            let mut events = inotify::Reader::new(&inotify, &mut buffer);
            while let Ok(event) = events.next() {
                let waiters = watcher_state.waiting.lock().unwrap_or_else(PoisonError::into_inner);
                if let Some(notify) = waiters.get(&event.wd()).and_then(Weak::upgrade) {
                    // `notify_one` stores the notification for a waiter that arrives later.
                    notify.notify_one();
                }
            }
        }
    };
    std::thread::Builder::new().name("watcher".to_owned()).spawn(read_events)?;
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn directory_watch_wakes_when_file_is_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let watcher = Watcher::new().unwrap();
        let watched = watcher.watch_directory(directory.path()).unwrap();
        std::fs::write(directory.path().join("state.json.new"), "{}").unwrap();
        std::fs::rename(directory.path().join("state.json.new"), directory.path().join("state.json")).unwrap();
        tokio::time::timeout(skep_test_support::slow(Duration::from_secs(30)), watched.wait_for_change())
            .await
            .expect("no change was seen");
        drop(watched);
        assert!(watcher.shared.waiting.lock().unwrap().is_empty());
    }

    #[tokio::test]
    async fn wait_for_exit_returns_when_process_dies() {
        let mut child = std::process::Command::new("sleep").arg("1000").spawn().unwrap();
        let pid = i32::try_from(child.id()).unwrap();
        let mut waiting = std::pin::pin!(wait_for_exit(pid));
        tokio::time::timeout(Duration::from_millis(20), &mut waiting).await.expect_err("it runs");
        child.kill().unwrap();
        waiting.await.unwrap();
        child.wait().unwrap();
        wait_for_exit(pid).await.unwrap();
    }
}
