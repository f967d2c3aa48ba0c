//! An async exec or attach session with a process in a container.

use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use futures::{Stream, stream};
use skep_common::blocking::try_blocking;
use skep_common::error::{Error, Result};
use tokio::net::{UnixListener, UnixStream};

use crate::{Ahead, Input, Output, OutputDecoder, Peer, Session};

/// Buffer size for one read.
const READ_SIZE: usize = 16 << 10;
/// Bytes of queued input above which senders wait.
const PENDING_INPUT_MAX: usize = 64 << 10;

/// A process's output and input. Dropping the session leaves the process running; its stdin closes with the last [`SessionInput`], unless
/// it is a terminal.
#[derive(Debug)]
pub struct AsyncSession {
    input: SessionInput,
    decoder: OutputDecoder,
    ended: bool,
}

/// The input side of a session. Clones share it.
#[derive(Debug, Clone)]
pub struct SessionInput {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    socket: UnixStream,
    peer: Peer,
    /// Input messages queued for the process; the first may be partly sent.
    waiting: Mutex<Vec<u8>>,
}

impl AsyncSession {
    /// Registers a session with the current async runtime.
    ///
    /// # Errors
    /// The socket cannot be registered with the async runtime.
    pub fn new(session: Session) -> Result<Self> {
        let (socket, peer) = session.into_parts();
        let socket = UnixStream::from_std(socket).map_err(|error| system_error("watch a session", error))?;
        let input = SessionInput { shared: Arc::new(Shared { socket, peer, waiting: Mutex::default() }) };
        Ok(Self { input, decoder: OutputDecoder::default(), ended: false })
    }

    /// A shareable handle to the process's input.
    pub fn input(&self) -> SessionInput {
        self.input.clone()
    }

    /// The host PID of an exec process.
    pub fn pid(&self) -> Option<i32> {
        self.input.shared.peer.pid()
    }

    /// The process's next output; `None` after [`Output::Ended`]. Cancel safe.
    ///
    /// # Errors
    /// The streams are unavailable, or the process's exit status is unknown.
    pub async fn next(&mut self) -> Result<Option<Output>> {
        if self.ended {
            return Ok(None);
        }
        let Shared { socket, peer, .. } = &*self.input.shared;
        loop {
            if let Some(output) = self.decoder.decode()? {
                self.ended = matches!(output, Output::Ended(_));
                return Ok(Some(output));
            }
            socket.readable().await.map_err(|error| system_error("read from a session", error))?;
            match read_available_output(socket, &mut self.decoder) {
                Ok(count) if count > 0 => {}
                Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {}
                // A lost connection shows up as either EOF or an error.
                Ok(_) | Err(_) => {
                    // The loss of a process on another host is detected only once both directions are shut down.
                    rustix::net::shutdown(socket, rustix::net::Shutdown::Both).ok();
                    let peer = peer.clone();
                    let exit_code = try_blocking(move || Ok(peer.after_hang_up()?)).await?;
                    self.ended = true;
                    return Ok(Some(Output::Ended(exit_code)));
                }
            }
        }
    }

    /// The process's output as a stream.
    pub fn outputs(self) -> impl Stream<Item = Result<Output>> + Send {
        stream::try_unfold(self, async |mut session| Ok(session.next().await?.map(|output| (output, session))))
    }
}

/// Reads what is available; returns the byte count. Separate from [`AsyncSession::next`] to keep the buffer out of its
/// future.
fn read_available_output(socket: &UnixStream, decoder: &mut OutputDecoder) -> io::Result<usize> {
    let mut buffer = [0; READ_SIZE];
    let count = socket.try_read(&mut buffer)?;
    decoder.push(&buffer[..count]);
    Ok(count)
}

impl SessionInput {
    /// Sends input to the process, waiting under backpressure. If cancelled, the input is sent entirely or not at all.
    ///
    /// # Errors
    /// The process in the container has exited.
    pub async fn send(&self, input: Input<'_>) -> Result<()> {
        self.flush_pending_input(PENDING_INPUT_MAX).await?;
        input.encode(&mut self.shared.waiting.lock().unwrap_or_else(PoisonError::into_inner));
        self.flush_pending_input(0).await
    }

    /// Sends a signal to the process, ahead of any queued input.
    ///
    /// # Errors
    /// The signal is invalid, or the process is unreachable.
    pub async fn signal(&self, number: i32) -> Result<()> {
        let peer = self.shared.peer.clone();
        try_blocking(move || Ok(peer.signal(number)?)).await
    }

    /// Writes until at most `max_pending` bytes are queued.
    async fn flush_pending_input(&self, max_pending: usize) -> Result<()> {
        loop {
            let write_result = {
                let mut pending_input = self.shared.waiting.lock().unwrap_or_else(PoisonError::into_inner);
                if pending_input.len() <= max_pending {
                    return Ok(());
                }
                let write_result = self.shared.socket.try_write(&pending_input);
                if let Ok(count) = write_result {
                    pending_input.drain(..count);
                }
                write_result
            };
            match write_result {
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    let writable_result = self.shared.socket.writable().await;
                    writable_result.map_err(|error| system_error("write to a session", error))?;
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(system_error("write to a session", error)),
            }
        }
    }
}

/// Waits until the container has started, and returns the session with its process.
///
/// # Errors
/// The container was removed instead, or could not be started.
pub async fn await_session(attach_state: Ahead) -> Result<AsyncSession> {
    let pending_session = match attach_state {
        Ahead::Running(running_session) => return AsyncSession::new(running_session),
        Ahead::Awaited(pending_session) => pending_session,
    };
    let wait_error = |source| Error::from(crate::Error::System { call: "wait for a container's start", source });
    let listener = UnixListener::from_std(pending_session.listener()?).map_err(wait_error)?;
    let (socket, _) = listener.accept().await.map_err(wait_error)?;
    AsyncSession::new(pending_session.session(socket.into_std().map_err(wait_error)?)?)
}

fn system_error(operation: &'static str, source: io::Error) -> Error {
    crate::Error::System { call: operation, source }.into()
}

#[cfg(test)]
#[path = "session_tests.rs"]
mod tests;
