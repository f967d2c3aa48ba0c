//! The client side of an attach or exec session: stdin forwarding, detach keys and output framing, for any transport.

use std::future::pending;
use std::io;

use bytes::Bytes;
use skep_engine::Error;
use skep_engine::error::chain_of;
use skep_engine::host::streams::{DetachKeys, SessionInput};
use skep_runtime::{Input, Output};
use tokio::io::AsyncReadExt;

use crate::failure::{Failure, Result};
use crate::frames::{Channel, Framing};
use crate::hijack::ClientReader;

/// Maximum number of bytes of client input forwarded at once.
const STDIN_BUFFER_SIZE: usize = 8 << 10;

/// Parses a client's detach keys. An empty string selects the default keys.
///
/// # Errors
/// The key sequence is invalid.
pub(super) fn parse_detach_keys(key_names: &str) -> Result<Option<Vec<u8>>> {
    let invalid_keys_error = |_| Failure::bad_request(format!("Invalid detach keys ({key_names}) provided"));
    (!key_names.is_empty())
        .then(|| skep_engine::host::streams::parse_detach_keys(key_names))
        .transpose()
        .map_err(invalid_keys_error)
}

/// What to do when the client's input reaches EOF.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StdinEofAction {
    /// Do nothing, because stdin is not attached.
    Nothing,
    /// Close the process's stdin.
    EndsInput,
    /// Detach the client.
    Leaves,
}

impl StdinEofAction {
    pub(super) fn from_flags(takes_input: bool, ends_input: bool) -> Self {
        match (takes_input, ends_input) {
            (false, _) => Self::Nothing,
            (true, true) => Self::EndsInput,
            (true, false) => Self::Leaves,
        }
    }
}

/// Forwards a client's input to a process.
pub(super) struct StdinForwarder {
    pub(super) typed: ClientReader,
    /// The key sequence that detaches the client. It applies only if the process has a terminal.
    pub(super) keys: Option<DetachKeys>,
    pub(super) silence: StdinEofAction,
}

impl StdinForwarder {
    /// Forwards input until the client detaches. Returns whether it used the detach keys.
    pub(super) async fn forward_until_detach(mut self, input: &SessionInput) -> bool {
        let mut buffer = vec![0; STDIN_BUFFER_SIZE];
        let read_failed = loop {
            let bytes_read = match self.typed.read(&mut buffer).await {
                Ok(0) => break false,
                // Keep reading, only to detect a disconnect.
                Ok(_) if self.silence == StdinEofAction::Nothing => continue,
                Ok(bytes_read) => bytes_read,
                Err(_) => break true,
            };
            let (bytes, should_detach) = match &mut self.keys {
                Some(keys) => keys.scan_input(&buffer[..bytes_read]),
                None => (buffer[..bytes_read].to_vec(), false),
            };
            if input.send(Input::Stdin(&bytes)).await.is_err() {
                // The process has exited, but its remaining output must still be sent.
                return pending().await;
            }
            if should_detach {
                return true;
            }
        };
        if self.silence == StdinEofAction::EndsInput {
            input.send(Input::EndOfStdin).await.ok();
        }
        if read_failed || self.silence == StdinEofAction::Leaves {
            return false;
        }
        pending().await
    }
}

/// Frames process output for the client. The exit event yields no frame, because the end of the connection reports it.
pub(super) fn frame_output(output: Result<Output, Error>, framing: Framing) -> Option<io::Result<Bytes>> {
    match output {
        Ok(Output::Stdout(bytes)) => Some(Ok(framing.encode_frame(Channel::Stdout, &bytes))),
        Ok(Output::Stderr(bytes)) => Some(Ok(framing.encode_frame(Channel::Stderr, &bytes))),
        Ok(Output::Ended(_)) => None,
        Err(error) => Some(Err(to_io_error(&error))),
    }
}

/// Converts an error into one that aborts the connection.
pub(super) fn to_io_error(error: &Error) -> io::Error {
    io::Error::other(chain_of(error))
}

#[cfg(test)]
pub(super) mod tests {
    #![allow(clippy::unwrap_used, clippy::panic)]
    use std::os::unix::net::UnixStream;
    use std::sync::Arc;

    use futures::{FutureExt, stream};
    use skep_engine::host::streams::AsyncSession;
    use skep_runtime::{FarEnd, Session};
    use tokio_util::io::StreamReader;

    use super::*;

    #[derive(Debug)]
    struct Program;

    impl FarEnd for Program {
        fn signal(&self, _: i32) -> skep_runtime::Result<()> {
            Ok(())
        }

        fn after_hang_up(&self) -> skep_runtime::Result<i32> {
            Ok(0)
        }
    }

    /// A session, and the process's end of its socket.
    pub(in crate::containers) fn connected() -> (AsyncSession, tokio::net::UnixStream) {
        let (local, peer) = UnixStream::pair().unwrap();
        peer.set_nonblocking(true).unwrap();
        let session = Session::remote(local, Arc::new(Program), true, true).unwrap();
        (AsyncSession::new(session).unwrap(), tokio::net::UnixStream::from_std(peer).unwrap())
    }

    #[tokio::test]
    async fn stdin_forwarder_handles_detach_keys_and_client_eof() {
        let (session, mut peer) = connected();
        let input = session.input();
        let forwarder = |typed: &'static [u8], keys, silence| StdinForwarder { typed: Box::new(typed), keys, silence };
        let default_keys = Some(DetachKeys::new(None));
        assert!(forwarder(b"ab\x10\x11c", default_keys, StdinEofAction::Leaves).forward_until_detach(&input).await);
        assert!(!forwarder(b"c", None, StdinEofAction::Leaves).forward_until_detach(&input).await);
        let mut received = [0; 13];
        peer.read_exact(&mut received).await.unwrap();
        assert_eq!(&received, b"0\0\0\0\x02ab0\0\0\0\x01c");
        let mut end = [0; 5];
        tokio::select! {
            _ = forwarder(b"", None, StdinEofAction::EndsInput).forward_until_detach(&input) => panic!("the program has not ended"),
            read = peer.read_exact(&mut end) => assert_eq!(read.unwrap(), 5),
        }
        assert_eq!(&end, b"0\0\0\0\0");
    }

    #[tokio::test]
    async fn stdin_forwarding_ends_on_read_error_even_if_eof_is_ignored() {
        let (session, _far) = connected();
        let input = session.input();
        for silence in [StdinEofAction::Nothing, StdinEofAction::Leaves] {
            let cut_off = stream::iter([Err::<Bytes, _>(io::Error::from(io::ErrorKind::UnexpectedEof))]);
            let typist = StdinForwarder { typed: Box::new(StreamReader::new(cut_off)), keys: None, silence };
            assert_eq!(typist.forward_until_detach(&input).now_or_never(), Some(false), "{silence:?}");
        }
    }
}
