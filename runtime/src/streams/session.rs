//! `Session`: a connection to the standard streams of a process in a container, made of a socket and its peer.
//!
//! Created by [`Runtime::exec`], [`Runtime::attach`] and [`Runtime::start_attached`]; driven by its holder, with
//! [`Input`](super::codec::Input) and [`OutputDecoder`](super::codec::OutputDecoder) for the bytes. The peer is the
//! container's shim or the `exec` helper.
//!
//! The container process may also be on another host, in which case the session's socket is relayed to that host. See [`Session::remote`].
//!
//! A session may be dropped at any time: the process keeps running, and its output goes where it would without a client (to the log for a
//! container; nowhere for an exec process).

use std::io::Write;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use crate::error::{Error, Result};
use crate::kernel::process;
use crate::kernel::process::ProcessId;
use crate::runtime::Runtime;
use crate::streams::control::{self, kind};

/// A connection to the streams of a program in a container.
#[derive(Debug)]
pub struct Session {
    socket: UnixStream,
    peer: Peer,
    terminal: bool,
    takes_input: bool,
    warnings: Vec<String>,
}

/// The process at the other end of a session.
#[derive(Debug, Clone)]
pub struct Peer(PeerKind);

#[derive(Debug, Clone)]
enum PeerKind {
    /// The session is connected to a container's shim, and carries the standard streams of the container's main process.
    Shim { runtime: Box<Runtime>, id: String, shim: Option<ProcessId> },
    /// The `exec` helper; the program is its child.
    Exec { id: String, program: ProcessId },
    /// A process on another host.
    Elsewhere(Arc<dyn FarEnd>),
}

/// The control operations of a session with a process on another host.
pub trait FarEnd: std::fmt::Debug + Send + Sync {
    /// Behaves like [`Peer::signal`]. May block.
    ///
    /// # Errors
    /// The program cannot be reached.
    fn signal(&self, number: i32) -> Result<()>;

    /// Returns the exit code of a process on another host after its session closed without reporting one. This is the remote implementation
    /// of [`Peer::after_hang_up`]. It may block until the session's socket is shut down.
    ///
    /// # Errors
    /// Returns the error that broke the session.
    fn after_hang_up(&self) -> Result<i32>;
}

impl Session {
    /// A session with a container's main process.
    pub(crate) fn for_container(
        runtime: Runtime,
        container_id: String,
        shim: Option<ProcessId>,
        socket: UnixStream,
    ) -> Result<Self> {
        Self::new(socket, PeerKind::Shim { runtime: Box::new(runtime), id: container_id, shim })
    }

    /// A session with an exec process.
    pub(crate) fn for_exec(id: String, exec_process: ProcessId, socket: UnixStream) -> Result<Self> {
        Self::new(socket, PeerKind::Exec { id, program: exec_process })
    }

    /// A session with a process on another host: `socket` carries the same frames as a session on that host.
    ///
    /// # Errors
    /// The socket cannot be made non-blocking.
    pub fn remote(socket: UnixStream, remote_end: Arc<dyn FarEnd>, terminal: bool, takes_input: bool) -> Result<Self> {
        Ok(Self::new(socket, PeerKind::Elsewhere(remote_end))?.with_settings(terminal, takes_input, Vec::new()))
    }

    fn new(socket: UnixStream, kind: PeerKind) -> Result<Self> {
        socket.set_nonblocking(true).map_err(Error::syscall_error("make the socket non-blocking"))?;
        Ok(Self { socket, peer: Peer(kind), terminal: false, takes_input: false, warnings: Vec::new() })
    }

    pub(crate) fn with_settings(self, terminal: bool, takes_input: bool, warnings: Vec<String>) -> Self {
        Self { terminal, takes_input, warnings, ..self }
    }

    /// Makes an exec process and its children end if this session closes without detaching. Call it before sending input.
    ///
    /// # Errors
    /// The session is closed.
    pub fn terminate_on_disconnect(&self) -> Result<()> {
        let frame = control::encode_frame(kind::TERMINATE_ON_DISCONNECT, b"");
        (&self.socket).write_all(&frame).map_err(Error::syscall_error("write to the session"))
    }

    /// Whether the program has a terminal, and therefore a single output stream and a window size.
    pub fn has_terminal(&self) -> bool {
        self.terminal
    }

    /// Whether the program reads what the client sends.
    pub fn takes_input(&self) -> bool {
        self.takes_input
    }

    /// The warnings produced while starting the program.
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// The socket, which is non-blocking.
    pub fn socket(&self) -> &UnixStream {
        &self.socket
    }

    /// The peer at the other end of the socket.
    pub fn peer(&self) -> &Peer {
        &self.peer
    }

    /// Returns the non-blocking socket and its peer.
    pub fn into_parts(self) -> (UnixStream, Peer) {
        (self.socket, self.peer)
    }
}

impl AsFd for Session {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl Peer {
    /// Sends a signal, in this host's numbering, to the program, ahead of any pending input. Does nothing if the
    /// program has exited.
    ///
    /// # Errors
    /// [`Error::InvalidSignal`] if the number is not a valid signal. Also fails if the shim does not respond.
    pub fn signal(&self, signal_number: i32) -> Result<()> {
        match &self.0 {
            PeerKind::Shim { runtime, id, .. } => match runtime.send_container_signal(id, &signal_number.to_string()) {
                Err(Error::NotRunning(_) | Error::NoSuchContainer(_)) => Ok(()),
                signal_result => signal_result,
            },
            PeerKind::Exec { program: exec_process, .. } => {
                if !(1..=64).contains(&signal_number) {
                    return Err(Error::InvalidSignal(signal_number.to_string()));
                }
                process::signal_if_alive(*exec_process, signal_number).map_err(Error::syscall_error("kill"))
            }
            PeerKind::Elsewhere(remote_end) => remote_end.signal(signal_number),
        }
    }

    /// The PID of an exec process on this host.
    pub fn pid(&self) -> Option<i32> {
        match &self.0 {
            PeerKind::Exec { program: exec_process, .. } => Some(exec_process.pid),
            PeerKind::Shim { .. } | PeerKind::Elsewhere(_) => None,
        }
    }

    /// Determines the process's exit code after its attach or exec connection closed without reporting one. The caller must shut down the
    /// session's socket first, because for a remote process this blocks until then. It may also block for up to a minute during crash
    /// recovery of the container.
    ///
    /// # Errors
    /// [`Error::HungUp`] if the process is still running and this client was too slow, or [`Error::ExecLost`] if the `exec` helper died
    /// without reporting an exit code.
    pub fn after_hang_up(&self) -> Result<i32> {
        match &self.0 {
            PeerKind::Shim { runtime, id, shim } => runtime.exit_code_after_disconnect(id, *shim),
            PeerKind::Exec { id, .. } => Err(Error::ExecLost(id.clone())),
            PeerKind::Elsewhere(remote_end) => remote_end.after_hang_up(),
        }
    }
}
