//! Encodes client input and decodes process output on the socket of a [`Session`](super::session::Session).
//!
//! Performs no I/O itself, so both a poll(2) loop and an async runtime can drive it.

use crate::error::{Error, Result};
use crate::streams::control::{self, Decoder, Ended, kind};

/// A message from the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Input<'a> {
    /// Bytes for the program's standard input.
    Stdin(&'a [u8]),
    /// End of input. Has no effect on a terminal, where EOF is a character.
    EndOfStdin,
    /// The size of the client's terminal.
    Window {
        /// The terminal's height, in lines.
        rows: u16,
        /// The terminal's width in characters.
        columns: u16,
    },
    /// The client no longer reads the output: an exec process without a terminal gets SIGPIPE on its next write. A
    /// container's output still goes to its log.
    EndOfOutput,
    /// The client detaches and the program's input stays open. (If a client just disconnects, the input is closed,
    /// unless it is a terminal.)
    Leave,
}

/// A message to the client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// From the program's standard output, or its terminal.
    Stdout(Vec<u8>),
    /// Bytes from the program's standard error.
    Stderr(Vec<u8>),
    /// The program ended with this exit code; nothing comes after it.
    Ended(i32),
}

impl Input<'_> {
    /// Appends the encoded message to the socket's write buffer.
    pub fn encode(&self, buffer: &mut Vec<u8>) {
        match *self {
            // An empty frame would mean EOF.
            Self::Stdin(b"") => {}
            Self::Stdin(bytes) => control::push_frame(buffer, kind::STDIN, bytes),
            Self::EndOfStdin => control::push_frame(buffer, kind::STDIN, b""),
            Self::Window { rows, columns } => {
                control::push_frame(buffer, kind::WINDOW, &[rows.to_be_bytes(), columns.to_be_bytes()].concat());
            }
            Self::EndOfOutput => control::push_frame(buffer, kind::END_OF_OUTPUT, b""),
            Self::Leave => control::push_frame(buffer, kind::LEAVE, b""),
        }
    }
}

/// Decodes [`Output`] from socket data, however it is fragmented.
#[derive(Debug, Default)]
pub struct OutputDecoder {
    frames: Decoder,
}

impl OutputDecoder {
    /// Appends received bytes.
    pub fn push(&mut self, bytes: &[u8]) {
        self.frames.push(bytes);
    }

    /// Returns the next complete message; `None` if more bytes are needed.
    ///
    /// # Errors
    /// [`Error::Refused`] if the streams are unavailable; or the data is not a valid message.
    pub fn decode(&mut self) -> Result<Option<Output>> {
        while let Some((frame_kind, payload)) =
            self.frames.next_frame().map_err(Error::syscall_error("read the container's streams"))?
        {
            match frame_kind {
                kind::STDOUT => return Ok(Some(Output::Stdout(payload))),
                kind::STDERR => return Ok(Some(Output::Stderr(payload))),
                kind::ENDED => {
                    let exit_status = serde_json::from_slice(&payload).unwrap_or(Ended { exit_code: 125 });
                    return Ok(Some(Output::Ended(exit_status.exit_code)));
                }
                kind::REFUSED => return Err(Error::Refused(String::from_utf8_lossy(&payload).into_owned())),
                // Ignore unknown frame kinds, which a newer shim may send.
                _ => {}
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn stdin_write_of_no_bytes_is_not_encoded_as_eof() {
        let mut buffer = Vec::new();
        Input::Stdin(b"").encode(&mut buffer);
        assert!(buffer.is_empty());
        Input::EndOfStdin.encode(&mut buffer);
        assert_eq!(buffer, control::encode_frame(kind::STDIN, b""));
    }

    #[test]
    fn attach_output_decoder_ignores_unknown_frame_types_and_returns_shim_errors() {
        let mut decoder = OutputDecoder::default();
        decoder.push(&control::encode_frame(b'?', b"from the future"));
        decoder.push(&control::encode_frame(kind::STDERR, b"oh"));
        decoder.push(&control::encode_json_frame(kind::ENDED, &Ended { exit_code: 7 }));
        assert_eq!(decoder.decode().unwrap(), Some(Output::Stderr(b"oh".to_vec())));
        assert_eq!(decoder.decode().unwrap(), Some(Output::Ended(7)));
        assert_eq!(decoder.decode().unwrap(), None);
        decoder.push(&control::encode_frame(kind::REFUSED, b"no"));
        assert!(matches!(decoder.decode(), Err(Error::Refused(reason)) if reason == "no"));
    }
}
