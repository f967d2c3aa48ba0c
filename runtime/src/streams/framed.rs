//! A non-blocking socket that sends and receives frames.
//!
//! The shim and the `exec` helper use one `FramedSocket` for each client connection. Its send buffer has no size limit, so the caller must
//! limit how much data it queues.

use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;

use crate::streams::control::{self, Decoder};

/// The read buffer size in bytes.
const READ_SIZE: usize = 8 << 10;

/// A socket with its partly read frame and its send buffer.
#[derive(Debug)]
pub(crate) struct FramedSocket {
    stream: UnixStream,
    decoder: Decoder,
    output: Vec<u8>,
    /// Close the socket once all buffered data has been sent.
    closing: bool,
    disconnected: bool,
    /// The peer no longer reads. Its earlier data can still be read, followed by EOF.
    write_closed: bool,
}

impl FramedSocket {
    pub(crate) fn new(stream: UnixStream) -> io::Result<Self> {
        stream.set_nonblocking(true)?;
        Ok(Self {
            stream,
            decoder: Decoder::default(),
            output: Vec::new(),
            closing: false,
            disconnected: false,
            write_closed: false,
        })
    }

    /// Whether the other side is gone, or has been sent the last frame.
    pub(crate) fn is_closed(&self) -> bool {
        self.disconnected || (self.closing && self.output.is_empty())
    }

    /// Disconnects from the peer.
    pub(crate) fn disconnect(&mut self) {
        self.disconnected = true;
    }

    /// Bytes that wait to be sent.
    pub(crate) fn pending_bytes(&self) -> usize {
        self.output.len()
    }

    /// Reads once and returns the complete frames.
    pub(crate) fn read_frames(&mut self) -> Vec<(u8, Vec<u8>)> {
        let mut buffer = [0; READ_SIZE];
        match self.stream.read(&mut buffer) {
            Ok(0) => self.disconnected = true,
            Ok(count) => self.decoder.push(&buffer[..count]),
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {}
            Err(_) => self.disconnected = true,
        }
        let mut frames = Vec::new();
        loop {
            match self.decoder.next_frame() {
                Ok(Some(frame)) => frames.push(frame),
                Ok(None) => return frames,
                Err(_) => {
                    self.disconnected = true;
                    return frames;
                }
            }
        }
    }

    /// Sends a frame, now or when the other side reads.
    pub(crate) fn send(&mut self, frame_kind: u8, payload: &[u8]) {
        if self.closing || self.disconnected || self.write_closed {
            return;
        }
        control::push_frame(&mut self.output, frame_kind, payload);
        self.flush();
    }

    /// Sends a last frame.
    pub(crate) fn send_final_frame(&mut self, frame_kind: u8, payload: &[u8]) {
        self.send(frame_kind, payload);
        self.closing = true;
    }

    /// Sends as much buffered data as the peer accepts.
    pub(crate) fn flush(&mut self) {
        let mut bytes_sent = 0;
        while bytes_sent < self.output.len() {
            match self.stream.write(&self.output[bytes_sent..]) {
                Ok(0) => break,
                Ok(count) => bytes_sent += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(_) => {
                    self.write_closed = true;
                    bytes_sent = self.output.len();
                }
            }
        }
        self.output.drain(..bytes_sent);
        if self.output.is_empty() {
            self.output = Vec::new();
        }
    }
}

impl AsFd for FramedSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::streams::control::kind;

    #[test]
    fn framed_socket_reads_final_frame_after_write_to_closed_peer() {
        let (local, mut peer) = UnixStream::pair().unwrap();
        let mut socket = FramedSocket::new(local).unwrap();
        let mut leave = Vec::new();
        control::push_frame(&mut leave, kind::LEAVE, b"");
        peer.write_all(&leave).unwrap();
        drop(peer);
        socket.send(kind::STDOUT, b"too late");
        assert!(!socket.is_closed());
        assert_eq!(socket.read_frames(), [(kind::LEAVE, Vec::new())]);
        assert!(socket.read_frames().is_empty() && socket.is_closed());
    }
}
