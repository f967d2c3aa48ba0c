//! One client connection to the shim's control socket.
//!
//! Invariants: nothing here blocks; the send buffer is bounded. The client that started the container applies
//! backpressure if it does not read; any other slow client is disconnected.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;

use super::alarm::Alarm;
use super::disk::Ticket;
use crate::streams::control::Request;
use crate::streams::framed::FramedSocket;

/// Bytes of pending output above which the client that started the container blocks the container's output.
const BACKPRESSURE_THRESHOLD: usize = 128 << 10;
/// Bytes of pending output above which a client is disconnected, unless it is the client that started the container.
const DISCONNECT_THRESHOLD: usize = 1 << 20;

/// A client connected to the shim's control socket.
#[derive(Debug)]
pub(super) struct Client {
    socket: FramedSocket,
    /// The client's request, once received.
    pub(super) request: Option<Request>,
    /// A deferred reply: the disk write that must complete first, the frame kind and the payload.
    pub(super) pending_reply: Option<(Ticket, u8, Vec<u8>)>,
    /// When this client's hold, which keeps the container frozen, expires unless another keepalive arrives.
    pub(super) keepalive: Option<Alarm>,
    /// Whether this client started the container.
    pub(super) first: bool,
    /// Whether the client has detached.
    detached: bool,
}

impl Client {
    pub(super) fn new(stream: UnixStream, started_container: bool) -> io::Result<Self> {
        Ok(Self {
            socket: FramedSocket::new(stream)?,
            request: None,
            pending_reply: None,
            keepalive: None,
            first: started_container,
            detached: false,
        })
    }

    pub(super) fn is_disconnected(&self) -> bool {
        self.socket.is_closed()
    }

    /// Detaches the client, leaving the container's stdin open.
    pub(super) fn detach(&mut self) {
        self.detached = true;
        self.socket.disconnect();
    }

    pub(super) fn has_pending_output(&self) -> bool {
        self.socket.pending_bytes() > 0
    }

    /// Whether the container's output has to wait for this client.
    pub(super) fn applies_backpressure(&self) -> bool {
        self.first && self.socket.pending_bytes() > BACKPRESSURE_THRESHOLD
    }

    pub(super) fn wants_stdin(&self) -> bool {
        !self.detached && matches!(self.request, Some(Request::Attach { stdin: true, .. }))
    }

    /// Reads the available data and returns the complete frames.
    pub(super) fn read(&mut self) -> Vec<(u8, Vec<u8>)> {
        self.socket.read_frames()
    }

    /// Sends a frame, now or when the client reads.
    pub(super) fn send(&mut self, frame_type: u8, payload: &[u8]) {
        self.socket.send(frame_type, payload);
        if !self.first && self.socket.pending_bytes() > DISCONNECT_THRESHOLD {
            self.socket.disconnect();
        }
    }

    /// Sends a last frame.
    pub(super) fn send_final_frame(&mut self, frame_type: u8, payload: &[u8]) {
        self.socket.send_final_frame(frame_type, payload);
    }

    /// Sends as much buffered data as the client accepts.
    pub(super) fn flush(&mut self) {
        self.socket.flush();
    }
}

impl AsFd for Client {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}
