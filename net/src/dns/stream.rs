//! DNS messages over a non-blocking TCP stream: two bytes of length before each (RFC 1035, section 4.2.2).

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;

/// Maximum message size, including the length prefix.
const MESSAGE_MAX: usize = u16::MAX as usize + 2;
/// Bytes of pending output above which the peer counts as backlogged.
pub(super) const OUTGOING_MAX: usize = 128 << 10;

/// A connection from a client, or to an upstream name server.
#[derive(Debug)]
pub(super) struct Stream {
    socket: TcpStream,
    incoming: Vec<u8>,
    outgoing: Vec<u8>,
    is_closed: bool,
}

impl Stream {
    /// `socket` must be non-blocking; it may still be connecting.
    pub(super) fn new(socket: TcpStream) -> Self {
        Self { socket, incoming: Vec::new(), outgoing: Vec::new(), is_closed: false }
    }

    pub(super) fn socket(&self) -> &TcpStream {
        &self.socket
    }

    /// Queues a message. One too long for the length prefix is dropped.
    pub(super) fn queue_message(&mut self, message: &[u8]) {
        if let Ok(length) = u16::try_from(message.len()) {
            self.outgoing.extend_from_slice(&length.to_be_bytes());
            self.outgoing.extend_from_slice(message);
        }
    }

    /// Whether something waits to be sent.
    pub(super) fn has_pending_output(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Whether the peer reads so slowly that no more output should be queued.
    pub(super) fn is_backlogged(&self) -> bool {
        self.outgoing.len() > OUTGOING_MAX
    }

    /// Bytes buffered in both directions.
    #[cfg(test)]
    pub(super) fn buffered_bytes(&self) -> usize {
        self.incoming.len() + self.outgoing.len()
    }

    /// Whether the peer has closed its sending side.
    pub(super) fn is_closed(&self) -> bool {
        self.is_closed
    }

    /// Writes as much as the socket accepts now; returns whether anything was written.
    pub(super) fn flush(&mut self) -> std::io::Result<bool> {
        let mut sent_any_bytes = false;
        while !self.outgoing.is_empty() {
            match self.socket.write(&self.outgoing) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(bytes_sent) => {
                    self.outgoing.drain(..bytes_sent);
                    sent_any_bytes = true;
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(sent_any_bytes)
    }

    /// Reads available data until the buffer holds as much as the largest possible message, so that a flooding client cannot exhaust
    /// memory.
    pub(super) fn read_into_buffer(&mut self) -> std::io::Result<()> {
        let mut buffer = [0; 4096];
        while !self.is_closed && self.incoming.len() < MESSAGE_MAX {
            match self.socket.read(&mut buffer) {
                Ok(0) => self.is_closed = true,
                Ok(count) => self.incoming.extend_from_slice(&buffer[..count]),
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Whether a complete message is buffered.
    pub(super) fn has_complete_message(&self) -> bool {
        self.message_length().is_some()
    }

    /// The next whole message that has been read.
    pub(super) fn take_message(&mut self) -> Option<Vec<u8>> {
        let length = self.message_length()?;
        Some(self.incoming.drain(..length).skip(2).collect())
    }

    /// The length of the first buffered message, including its length prefix.
    fn message_length(&self) -> Option<usize> {
        let [length_high, length_low, ..] = self.incoming.as_slice() else { return None };
        let length = usize::from(u16::from_be_bytes([*length_high, *length_low])) + 2;
        (self.incoming.len() >= length).then_some(length)
    }

    /// The complete messages received; an error if the peer has disconnected.
    pub(super) fn receive_messages(&mut self) -> std::io::Result<Vec<Vec<u8>>> {
        self.read_into_buffer()?;
        let messages: Vec<Vec<u8>> = std::iter::from_fn(|| self.take_message()).collect();
        if self.is_closed && messages.is_empty() { Err(ErrorKind::UnexpectedEof.into()) } else { Ok(messages) }
    }
}
