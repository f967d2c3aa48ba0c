//! The shim's control socket and its connected clients.

use std::io::ErrorKind;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::stat::{Mode, umask};

use super::client::Client;
use crate::error::{Error, Result};
use crate::files;
use crate::logs::LogStream;
use crate::records::roots::ContainerPaths;
use crate::streams::control::{Ended, Request, kind};

/// How long the shim waits for a client to read the final output before it exits.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);

/// The clients of one shim. Indices are stable until [`Clients::remove_disconnected`].
pub(super) struct Clients {
    listener: UnixListener,
    list: Vec<Client>,
}

impl Clients {
    /// Opens the control socket.
    ///
    /// # Errors
    /// The socket cannot be created.
    pub(super) fn listen(paths: &ContainerPaths) -> Result<Self> {
        let socket = paths.shim_socket();
        files::remove_file(&socket)?;
        let previous_umask = umask(Mode::from_bits_truncate(0o177));
        let listener = files::open_socket(&paths.run, "shim.sock", UnixListener::bind);
        umask(previous_umask);
        let listener = listener.map_err(Error::file_error("listen on", &socket))?;
        listener.set_nonblocking(true).map_err(Error::file_error("listen on", &socket))?;
        Ok(Self { listener, list: Vec::new() })
    }

    /// The listening socket.
    pub(super) fn listener(&self) -> BorrowedFd<'_> {
        self.listener.as_fd()
    }

    /// Adds a client that connected before the container started. Like the client that started the container, it blocks the container's
    /// output if it does not read.
    pub(super) fn add_backpressure_client(&mut self, stream: UnixStream) -> Option<usize> {
        self.list.push(Client::new(stream, true).ok()?);
        Some(self.list.len() - 1)
    }

    /// Accepts all pending connections.
    pub(super) fn accept_pending(&mut self) {
        loop {
            match self.listener.accept() {
                Ok((stream, _)) => self.list.extend(Client::new(stream, false)),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(_) => return,
            }
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Client> {
        self.list.iter()
    }

    pub(super) fn indices(&self) -> std::ops::Range<usize> {
        0..self.list.len()
    }

    /// The client with this index.
    pub(super) fn client_mut(&mut self, index: usize) -> &mut Client {
        &mut self.list[index]
    }

    /// Whether the container's output has to wait for any client.
    pub(super) fn has_slow_client(&self) -> bool {
        self.list.iter().any(Client::applies_backpressure)
    }

    /// Removes disconnected clients.
    pub(super) fn remove_disconnected(&mut self) {
        self.list.retain(|client| !client.is_disconnected());
    }

    /// Sends output to the clients attached to this stream.
    pub(super) fn broadcast_output(&mut self, stream: LogStream, bytes: &[u8]) {
        for client in &mut self.list {
            let frame_kind = match (&client.request, stream) {
                (Some(Request::Attach { stdout: true, .. }), LogStream::Stdout) => kind::STDOUT,
                (Some(Request::Attach { stderr: true, .. }), LogStream::Stderr) => kind::STDERR,
                _ => continue,
            };
            client.send(frame_kind, bytes);
        }
    }

    /// When the container exits and is about to be restarted, notifies the clients that wait only for its current run.
    pub(super) fn notify_run_ended(&mut self, exit_code: i32) {
        let payload = serde_json::to_vec(&Ended { exit_code }).unwrap_or_default();
        for client in &mut self.list {
            if matches!(client.request, Some(Request::Wait { next: true } | Request::Attach { .. })) {
                client.send_final_frame(kind::ENDED, &payload);
            }
        }
    }

    /// Waits, with a timeout, until all clients have read the pending output.
    pub(super) fn flush(&mut self) {
        let deadline = Instant::now() + FLUSH_TIMEOUT;
        while self.list.iter().any(|client| !client.is_disconnected()) && Instant::now() < deadline {
            let mut fds: Vec<PollFd<'_>> = self
                .list
                .iter()
                .filter(|client| !client.is_disconnected())
                .map(|client| PollFd::new(client.as_fd(), PollFlags::POLLOUT))
                .collect();
            poll(&mut fds, PollTimeout::from(100_u16)).ok();
            self.list.iter_mut().for_each(Client::flush);
        }
    }
}
