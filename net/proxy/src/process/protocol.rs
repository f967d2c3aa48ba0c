//! The control protocol: each request gets one response.
//!
//! A frame is a version byte, a [`Kind`] byte, a 32-bit big-endian length and that many bytes of JSON. Descriptors travel with
//! its first byte. An agent speaks to proxies of other releases, so unknown fields are ignored, and an unknown kind gets an error
//! response.

use std::io::{self, ErrorKind, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
    recvmsg, sendmsg,
};
use serde::{Deserialize, Serialize};

const VERSION: u8 = 1;
const HEADER_BYTES: usize = 6;
const MAX_DESCRIPTORS: usize = 8;
pub(super) const MAX_REQUEST_BYTES: usize = 1 << 30;
/// The timeout of each read or write on the agent's end of the control socket. Each such call counts for at most this long towards the
/// request's total timeout. An agent that was suspended during a call therefore does not mistake the proxy for hung.
pub(super) const WAIT_SLICE: Duration = Duration::from_millis(250);

/// The type of a frame. Numbers are never reused; the next free one is 12.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Kind(pub(super) u8);

impl Kind {
    pub(super) const OK: Self = Self(0);
    pub(super) const ERROR: Self = Self(1);
    pub(super) const START: Self = Self(2);
    pub(super) const STATUS: Self = Self(3);
    pub(super) const UPDATE: Self = Self(4);
    pub(super) const LISTENERS: Self = Self(5);
    pub(super) const RETIRE: Self = Self(6);
    pub(super) const METRICS: Self = Self(7);
    pub(super) const OUTCOMES: Self = Self(9);
}

/// The host's ports on which a proxy process listens.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Ports {
    /// The port for HTTP.
    pub http: u16,
    /// The port for HTTPS.
    pub https: u16,
}

/// What a proxy process reports about itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Status {
    /// The ports that the proxy process was started with.
    pub ports: Ports,
    /// Whether the proxy has stopped accepting connections.
    pub retired: bool,
    /// A problem that does not prevent the proxy from serving requests, or empty.
    pub warning: String,
}

pub(super) struct Frame {
    pub(super) kind: Kind,
    pub(super) body: Vec<u8>,
    pub(super) descriptors: Vec<OwnedFd>,
}

/// Either end of a control connection.
#[derive(Debug)]
pub(super) struct Connection {
    pub(super) stream: UnixStream,
    /// The time that sending and receiving may still take.
    pub(super) time_left: Duration,
}

impl Connection {
    pub(super) fn new(stream: UnixStream) -> Self {
        Self { stream, time_left: Duration::MAX }
    }

    pub(super) fn send(&mut self, kind: Kind, body: &impl Serialize, descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
        let mut frame = vec![VERSION, kind.0, 0, 0, 0, 0];
        serde_json::to_writer(&mut frame, body)?;
        let length = u32::try_from(frame.len() - HEADER_BYTES).map_err(io::Error::other)?;
        frame[2..HEADER_BYTES].copy_from_slice(&length.to_be_bytes());
        self.transfer(frame.len(), |stream, offset| {
            let mut cmsg_storage = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_DESCRIPTORS))];
            let mut ancillary_buffer = SendAncillaryBuffer::new(&mut cmsg_storage);
            if offset == 0
                && !descriptors.is_empty()
                && !ancillary_buffer.push(SendAncillaryMessage::ScmRights(descriptors))
            {
                return Err(Errno::TOOMANYREFS);
            }
            sendmsg(stream, &[IoSlice::new(&frame[offset..])], &mut ancillary_buffer, SendFlags::NOSIGNAL)
        })
    }

    pub(super) fn receive(&mut self, max_bytes: usize) -> io::Result<Frame> {
        let (mut header, mut descriptors) = ([0; HEADER_BYTES], Vec::new());
        self.transfer(HEADER_BYTES, |stream, offset| {
            let mut cmsg_storage = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_DESCRIPTORS))];
            let mut ancillary_buffer = RecvAncillaryBuffer::new(&mut cmsg_storage);
            let buffers = &mut [IoSliceMut::new(&mut header[offset..])];
            let recv_result = recvmsg(stream, buffers, &mut ancillary_buffer, RecvFlags::CMSG_CLOEXEC)?;
            for message in ancillary_buffer.drain() {
                if let RecvAncillaryMessage::ScmRights(passed_fds) = message {
                    descriptors.extend(passed_fds);
                }
            }
            Ok(recv_result.bytes)
        })?;
        let [version, kind, length @ ..] = header;
        let length = u32::from_be_bytes(length) as usize;
        if version != VERSION || length > max_bytes {
            let message = format!("unsupported control message of version {version} and {length} bytes");
            return Err(io::Error::new(ErrorKind::InvalidData, message));
        }
        let mut body = vec![0; length];
        self.transfer(length, |stream, offset| rustix::io::read(stream, &mut body[offset..]))?;
        Ok(Frame { kind: Kind(kind), body, descriptors })
    }

    /// Calls `transfer_some` with the number of bytes transferred so far, until all bytes are transferred.
    fn transfer(
        &mut self,
        total_bytes: usize,
        mut transfer_some: impl FnMut(&UnixStream, usize) -> Result<usize, Errno>,
    ) -> io::Result<()> {
        let mut transferred_bytes = 0;
        while transferred_bytes < total_bytes {
            if self.time_left.is_zero() {
                return Err(io::Error::new(ErrorKind::TimedOut, "it does not respond"));
            }
            let started_at = Instant::now();
            match transfer_some(&self.stream, transferred_bytes) {
                Ok(0) | Err(Errno::PIPE | Errno::CONNRESET) => {
                    return Err(io::Error::new(ErrorKind::UnexpectedEof, "the control connection was closed"));
                }
                Ok(bytes) => transferred_bytes += bytes,
                Err(Errno::AGAIN | Errno::INTR) => {}
                Err(errno) => return Err(errno.into()),
            }
            self.time_left = self.time_left.saturating_sub(started_at.elapsed().min(WAIT_SLICE));
        }
        Ok(())
    }
}
