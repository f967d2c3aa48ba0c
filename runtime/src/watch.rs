//! Waiting for files of a container to change, by inotify(7).
//!
//! Used by readers of logs and of state. A notification is only a hint: the reader checks the file itself.

use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};

use crate::error::{Error, Result};
use crate::runtime::Runtime;

/// Maximum number of followers in one process that use inotify; the others poll. Many hosts limit a user to 128 inotify instances across
/// all processes.
const FOLLOWERS_MAX: usize = 32;
static FOLLOWERS: PermitCounter = PermitCounter(AtomicUsize::new(0));

/// A directory being watched.
#[derive(Debug)]
pub(crate) struct Watch {
    inotify: Inotify,
    _permit: Option<Permit>,
}

/// Counts the permits in use.
#[derive(Debug)]
struct PermitCounter(AtomicUsize);

/// One permit, released on drop.
#[derive(Debug)]
struct Permit(&'static PermitCounter);

impl PermitCounter {
    fn try_acquire(&'static self, limit: usize) -> Option<Permit> {
        let permits_in_use = self.0.fetch_add(1, Ordering::Relaxed);
        // A permit over the limit is dropped, and so released, immediately.
        Some(Permit(self)).filter(|_| permits_in_use < limit)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Watch {
    /// Watches the files in a directory for a long-lived follower. Returns `None` if there are too many followers already, or the kernel
    /// has no inotify instance left.
    pub(crate) fn for_follower(directory: &Path) -> Option<Self> {
        let permit = FOLLOWERS.try_acquire(FOLLOWERS_MAX)?;
        match Self::new(directory) {
            Ok(watch) => Some(Self { _permit: Some(permit), ..watch }),
            Err(error) => {
                tracing::debug!(directory = %directory.display(), %error, "cannot watch the directory, falling back to polling");
                None
            }
        }
    }

    /// Watches the files in a directory.
    pub(crate) fn new(directory: &Path) -> Result<Self> {
        let inotify = Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK)
            .map_err(|errno| Error::syscall_error("inotify_init1")(errno.into()))?;
        let flags = AddWatchFlags::IN_MODIFY
            | AddWatchFlags::IN_MOVED_TO
            | AddWatchFlags::IN_CREATE
            | AddWatchFlags::IN_DELETE_SELF
            | AddWatchFlags::IN_ONLYDIR;
        inotify.add_watch(directory, flags).map_err(|errno| Error::file_error("watch", directory)(errno.into()))?;
        Ok(Self { inotify, _permit: None })
    }

    /// Waits for a change, for at most `max_wait`.
    pub(crate) fn wait_for_change(&mut self, max_wait: Duration) -> Result<()> {
        let mut fds = [PollFd::new(self.inotify.as_fd(), PollFlags::POLLIN)];
        let timeout = PollTimeout::try_from(max_wait).unwrap_or(PollTimeout::MAX);
        match poll(&mut fds, timeout) {
            Ok(_) | Err(nix::errno::Errno::EINTR) => {}
            Err(errno) => return Err(Error::syscall_error("poll")(errno.into())),
        }
        self.discard_pending_events();
        Ok(())
    }

    /// Discards pending events, so that the descriptor only becomes readable on the next change.
    pub(crate) fn discard_pending_events(&mut self) {
        while self.inotify.read_events().is_ok_and(|events| !events.is_empty()) {}
    }
}

impl AsFd for Watch {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.inotify.as_fd()
    }
}

impl Runtime {
    /// Returns when the container's state or log changes, it is removed, or `timeout` expires. May return early.
    ///
    /// # Errors
    /// [`Error::NoSuchContainer`] if the container does not exist. Also fails if it cannot be watched.
    pub fn wait_for_container_change(&self, name_or_id: &str, timeout: Duration) -> Result<()> {
        let id = self.resolve(name_or_id)?;
        Watch::new(&self.container_paths(&id).directory)?.wait_for_change(timeout)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inotify_watch_permit_can_be_reacquired_after_drop() {
        static PERMITS: PermitCounter = PermitCounter(AtomicUsize::new(0));
        let permit = PERMITS.try_acquire(1);
        assert!(permit.is_some() && PERMITS.try_acquire(1).is_none());
        drop(permit);
        assert!(PERMITS.try_acquire(1).is_some());
    }
}
