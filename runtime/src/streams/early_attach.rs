//! Attach and wait before start: Docker's client attaches to a container and waits for its exit, and only then starts
//! it.
//!
//! ```text
//! RUN_ROOT/ahead/NAME.sock    where a client listens
//! RUN_ROOT/ahead/ID.NAME      for which container, and what it wants of its program: a `Request` as JSON
//! ```
//!
//! Before the container's process runs, the shim connects to every client that has already called `attach` or `wait`, so none of them
//! misses output or the exit. If the container is removed or fails to start, these clients receive an error. The request file and socket of
//! a killed client are cleaned up at one of those points.
//!
//! Invariant: **the container's lock is held both when a client registers to wait for a start and when the waiting clients are connected**,
//! so no client is missed. Only the container's shim may connect to them without the lock, because a registering client first waits for
//! that shim to exit.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::net::{UnixListener, UnixStream};

use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use skep_common::names::{random_id, short_id};

use crate::error::{Error, Result};
use crate::files;
use crate::kernel::process::ProcessId;
use crate::records::config::ContainerRecord;
use crate::records::roots::Roots;
use crate::runtime::Runtime;
use crate::streams::attach::Attach;
use crate::streams::control::{self, Request, kind};
use crate::streams::session::Session;

/// A connection to a container's main process, which may not have started yet.
#[derive(Debug)]
pub enum Ahead {
    /// The container is already running.
    Running(Session),
    /// The process has not started yet.
    Awaited(Awaited),
}

/// A client waiting for a container to start. Dropping it cancels the wait.
#[derive(Debug)]
pub struct Awaited {
    runtime: Box<Runtime>,
    id: String,
    name: String,
    listener: UnixListener,
    terminal: bool,
    takes_input: bool,
}

impl Runtime {
    /// As [`Runtime::attach`]; for a container that is not running, the streams of its next run, from the first byte.
    ///
    /// # Errors
    /// [`Error::NoSuchContainer`] if the container does not exist, or [`Error::Paused`] or [`Error::Restarting`] if it is in one of those
    /// states.
    pub fn attach_ahead(&self, name_or_id: &str, streams: Attach) -> Result<Ahead> {
        let (record, state) = self.record(name_or_id)?;
        let streams = Attach { stdin: streams.stdin && record.config.stdin_open, ..streams };
        if !state.status.is_active()
            && let Some(waiting_client) = self.register_early_client(&record, &streams.shim_attach_request())?
        {
            return Ok(Ahead::Awaited(waiting_client));
        }
        self.attach(&record.id, streams).map(Ahead::Running)
    }

    /// A session that only reports the exit of the container's current run or, if it is not running, of its next.
    ///
    /// # Errors
    /// [`Error::NoSuchContainer`] if the container does not exist, or [`Error::NotRunning`] if it is just exiting.
    pub fn wait_for_next_exit(&self, name_or_id: &str) -> Result<Ahead> {
        let (record, state) = self.record(name_or_id)?;
        let request = Request::Wait { next: true };
        if !state.status.is_active()
            && let Some(waiting_client) = self.register_early_client(&record, &request)?
        {
            return Ok(Ahead::Awaited(waiting_client));
        }
        let socket = self.send_shim_request(&record.id, &request)?;
        Session::for_container(self.clone(), record.id, state.shim, socket).map(Ahead::Running)
    }

    /// Registers a waiting client; `None` if the container has started meanwhile.
    fn register_early_client(&self, record: &ContainerRecord, request: &Request) -> Result<Option<Awaited>> {
        let container_id = &record.id;
        self.modify_repaired_container(container_id, || {
            let not_found_error = || Error::NoSuchContainer(container_id.clone());
            match self.wait_for_stable_state(container_id)?.ok_or_else(not_found_error)?.status.is_active() {
                true => Ok(None),
                false => Awaited::new(self.clone(), record, request).map(Some),
            }
        })
    }
}

impl Awaited {
    fn new(runtime: Runtime, record: &ContainerRecord, request: &Request) -> Result<Self> {
        let directory = runtime.roots().early_attach_dir();
        files::make_directory(&directory)?;
        let name = short_id(&random_id()).to_owned();
        let listener = files::open_socket(&directory, &format!("{name}.sock"), UnixListener::bind);
        let waiting_client = Self {
            runtime: Box::new(runtime),
            id: record.id.clone(),
            name,
            listener: listener.map_err(Error::file_error("listen in", &directory))?,
            terminal: record.config.tty,
            takes_input: matches!(request, Request::Attach { stdin: true, .. }),
        };
        waiting_client.listener.set_nonblocking(true).map_err(Error::file_error("listen in", &directory))?;
        files::store_json_without_sync(
            &directory.join(format!("{}.{}", waiting_client.id, waiting_client.name)),
            request,
        )?;
        Ok(waiting_client)
    }

    /// The session, once the container is started; `None` before.
    ///
    /// # Errors
    /// The connection cannot be accepted.
    pub fn accept(&self) -> Result<Option<Session>> {
        match self.listener.accept() {
            Ok((socket, _)) => self.session(socket).map(Some),
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => Ok(None),
            Err(error) => Err(Error::syscall_error("accept")(error)),
        }
    }

    /// The listener that the container's shim will connect to, for callers with their own event loop.
    ///
    /// # Errors
    /// There are too many open files.
    pub fn listener(&self) -> Result<UnixListener> {
        self.listener.try_clone().map_err(Error::syscall_error("dup"))
    }

    /// The session on an accepted connection. If the container will not be started, its first message is
    /// [`Error::Refused`].
    ///
    /// # Errors
    /// The connection is broken.
    pub fn session(&self, socket: UnixStream) -> Result<Session> {
        let peer_pid = getsockopt(&socket, PeerCredentials).ok().map(|peer| peer.pid());
        let shim_process =
            peer_pid.and_then(|pid| Some(ProcessId { pid, start_time: skep_common::procfs::start_ticks(pid)? }));
        let session = Session::for_container(Runtime::clone(&self.runtime), self.id.clone(), shim_process, socket)?;
        Ok(session.with_settings(self.terminal, self.takes_input, Vec::new()))
    }
}

impl Drop for Awaited {
    fn drop(&mut self) {
        remove_registration(self.runtime.roots(), &self.id, &self.name);
    }
}

/// Connects to each client that called `attach` or `wait` on container `id` before it started, and returns the sockets with the clients'
/// requests. Each registration is used only once.
pub(crate) fn connect_waiting_clients(roots: &Roots, id: &str) -> Vec<(UnixStream, Request)> {
    let directory = roots.early_attach_dir();
    // If the directory for waiting clients does not exist, no client has ever waited.
    let Ok(entries) = fs::read_dir(&directory) else { return Vec::new() };
    let mut clients = Vec::new();
    for entry in entries.flatten() {
        let file = entry.file_name();
        let name = file.to_str().and_then(|name| name.strip_prefix(id)?.strip_prefix('.'));
        let Some(name) = name else { continue };
        let request: Option<Request> = files::load_json(&entry.path()).ok().flatten();
        // The connection fails if the client was killed.
        let socket = files::open_socket(&directory, &format!("{name}.sock"), UnixStream::connect).ok();
        remove_registration(roots, id, name);
        clients.extend(socket.zip(request));
    }
    clients
}

/// Tells the clients that wait for a container that it will not start.
pub(crate) fn reject_waiting_clients(roots: &Roots, id: &str) {
    for (mut socket, _) in connect_waiting_clients(roots, id) {
        let rejection_frame = control::encode_frame(kind::REFUSED, b"the container was not started");
        std::io::Write::write_all(&mut socket, &rejection_frame).ok();
    }
}

fn remove_registration(roots: &Roots, id: &str, name: &str) {
    for file in [format!("{id}.{name}"), format!("{name}.sock")] {
        files::remove_file(&roots.early_attach_dir().join(file)).ok();
    }
}
