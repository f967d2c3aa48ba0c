//! The `Follow` trait for tailing a source that is still being written: a container's log or the host's events.

use std::os::fd::BorrowedFd;
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::error::{Error, Result};

/// The longest time that a follower waits before polling again. Polling is needed because a killed shim changes no file, and so triggers no
/// notification.
pub(crate) const LOOK_AGAIN: Duration = Duration::from_secs(1);

/// The result of a non-blocking read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Read<T> {
    /// The next entry.
    Entry(T),
    /// No entry is available yet; more may come.
    Pending,
    /// The end of the stream.
    End,
}

/// A sequence of entries that may grow while it is read.
pub trait Follow {
    /// The entry type.
    type Entry;

    /// The next entry, without waiting for one. After [`Read::Pending`], ask again when the descriptor of
    /// [`Follow::changes`] is readable, or after [`Follow::patience`].
    ///
    /// # Errors
    /// A file cannot be read.
    fn try_next(&mut self) -> Result<Read<Self::Entry>>;

    /// Returns the size in bytes of a log or event entry, so that callers can limit how much they buffer. The default of zero suits sources
    /// whose entries are always small.
    fn length(_: &Self::Entry) -> usize {
        0
    }

    /// Readable when there may be more to read; `None` if the caller has to poll.
    fn changes(&self) -> Option<BorrowedFd<'_>>;

    /// The maximum time to wait before polling again.
    fn patience(&self) -> Duration {
        LOOK_AGAIN
    }

    /// Blocks until the next entry or the end of the stream.
    ///
    /// # Errors
    /// Same errors as [`Follow::try_next`].
    fn wait_next(&mut self) -> Result<Option<Self::Entry>> {
        loop {
            match self.try_next()? {
                Read::Entry(entry) => return Ok(Some(entry)),
                Read::End => return Ok(None),
                Read::Pending => {}
            }
            let Some(change_fd) = self.changes() else {
                std::thread::sleep(self.patience());
                continue;
            };
            let mut fds = [PollFd::new(change_fd, PollFlags::POLLIN)];
            match poll(&mut fds, PollTimeout::try_from(self.patience()).unwrap_or(PollTimeout::MAX)) {
                Ok(_) | Err(nix::errno::Errno::EINTR) => {}
                Err(errno) => return Err(Error::syscall_error("poll")(errno.into())),
            }
        }
    }
}
