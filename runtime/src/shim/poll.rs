//! The shim's event sources and the poll(2) call over them.

use std::os::fd::BorrowedFd;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::logs::LogStream;

/// The source of a poll event.
#[derive(Debug, Clone, Copy)]
pub(super) enum EventSource {
    /// A signal arrived.
    Signals,
    /// A client connects.
    Listener,
    /// The container has written something.
    Output(LogStream),
    /// A logging helper process, for which log lines are queued, has become ready for more data or has exited.
    Log,
    /// The container's stdin is writable again.
    Input,
    /// A health check has written something.
    Probe,
    /// A query to the DNS server.
    Dns,
    /// The port proxy process has exited.
    Ports,
    /// A client has connected to a published port that has no proxy process yet.
    Door,
    /// The disk thread has completed a write.
    Disk,
    /// A client has sent data, can receive again, or has disconnected.
    Client(usize),
}

/// The event sources that one poll(2) call waits for.
#[derive(Default)]
pub(super) struct PollSet<'a> {
    sources: Vec<EventSource>,
    fds: Vec<PollFd<'a>>,
}

impl<'a> PollSet<'a> {
    /// Adds a descriptor to the set, if there is one.
    pub(super) fn add(&mut self, source: EventSource, fd: Option<BorrowedFd<'a>>, flags: PollFlags) {
        if let Some(fd) = fd {
            self.sources.push(source);
            self.fds.push(PollFd::new(fd, flags));
        }
    }

    /// Waits, and returns the sources that are ready.
    pub(super) fn poll(mut self, timeout: PollTimeout) -> Vec<(EventSource, PollFlags)> {
        if poll(&mut self.fds, timeout).is_err() {
            return Vec::new();
        }
        let events = self.fds.iter().map(|fd| fd.revents().unwrap_or(PollFlags::empty()));
        self.sources.iter().copied().zip(events).filter(|(_, events)| !events.is_empty()).collect()
    }
}
