//! The shim's startup handshake: the start request from its starter, and the report back.
//!
//! The process that starts the shim sends one message, with the file descriptors, and reads one line: the start report.

use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;

use super::ShimContext;
use crate::error::{Error, Result};
use crate::error_chain::DisplayChain;
use crate::kernel::descriptors;
use crate::kernel::secret_files::ContentsMemfd;
use crate::records::roots::Roots;
use crate::streams::control::{StartReport, StartRequest};

/// The inputs that a new shim receives from the process that spawned it: the request to start the container, and the file descriptors
/// passed with that request.
pub(super) struct StartInputs {
    pub(super) context: ShimContext,
    /// The socket to the process that started the shim.
    pub(super) starter: UnixStream,
    pub(super) order: StartRequest,
    /// The client that is attached from the start.
    pub(super) first_client: Option<UnixStream>,
    /// The DNS server's sockets: UDP, TCP.
    pub(super) dns: Option<(OwnedFd, OwnedFd)>,
    /// The contents of the container's in-memory files.
    pub(super) files: ContentsMemfd,
    /// The container's lock, held until state.json names this shim.
    pub(super) lock: Option<OwnedFd>,
}

/// Receives the start request.
///
/// # Errors
/// Fails if the process that spawned the shim has closed the socket or has sent an invalid start request.
pub(super) fn receive_start_request(roots: Roots, id: String, starter_socket: UnixStream) -> Result<StartInputs> {
    let (request_json, fds) =
        descriptors::receive_with_fds(&starter_socket).map_err(Error::syscall_error("receive the start request"))?;
    let request: StartRequest =
        serde_json::from_slice(&request_json).map_err(|source| Error::Damaged { path: "order".into(), source })?;
    let mut fds = fds.into_iter();
    let lock = fds.next();
    let eof_error = || io::Error::from(io::ErrorKind::UnexpectedEof);
    let mounts = fds.next().ok_or_else(eof_error).map_err(Error::syscall_error("receive the start request"))?;
    let first_client = if request.attach { fds.next().map(UnixStream::from) } else { None };
    let dns_sockets = if request.dns { fds.next().zip(fds.next()) } else { None };
    let files = fds.next().ok_or_else(eof_error).map_err(Error::syscall_error("receive the start request"))?;
    let files = ContentsMemfd::from_received(files.into(), request.files.clone());
    let paths = roots.container_paths(&id);
    Ok(StartInputs {
        context: ShimContext { roots, paths, id, mounts },
        starter: starter_socket,
        order: request,
        first_client,
        dns: dns_sockets,
        files,
        lock,
    })
}

/// Reports the outcome to the process that started the shim. If that process was killed, the container keeps running.
pub(super) fn send_start_report(starter_socket: &mut UnixStream, report: &StartReport) {
    let mut text = serde_json::to_vec(report).unwrap_or_default();
    text.push(b'\n');
    starter_socket.write_all(&text).ok();
}

/// The report of a shim that failed to start.
pub(super) fn failure_report(error: &Error) -> StartReport {
    StartReport::Failed { message: DisplayChain(error).to_string(), exit_code: error.exit_code() }
}
