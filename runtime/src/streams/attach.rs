//! `attach`: connects to the standard streams of a container's main process.
//!
//! The CLI and the API server may call `attach` from any thread. Starting a container in attached mode creates the same kind of `Session`,
//! before the container's process runs.

use crate::error::Result;
use crate::records::transitions::Operation;
use crate::runtime::Runtime;
use crate::streams::control::Request;
use crate::streams::session::Session;

/// Which streams a client wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Attach {
    /// Whether to attach to standard input.
    pub stdin: bool,
    /// Whether to attach to standard output.
    pub stdout: bool,
    /// Whether to attach to standard error.
    pub stderr: bool,
}

impl Attach {
    pub(crate) fn shim_attach_request(self) -> Request {
        let Self { stdin, stdout, stderr } = self;
        Request::Attach { stdin, stdout, stderr }
    }
}

impl Runtime {
    /// Connects to the streams of a running container.
    ///
    /// # Errors
    /// [`Error::NotRunning`](crate::Error::NotRunning), [`Error::Paused`](crate::Error::Paused) or
    /// [`Error::Restarting`](crate::Error::Restarting) if the container is stopped, paused or restarting.
    pub fn attach(&self, name_or_id: &str, streams: Attach) -> Result<Session> {
        let (record, state) = self.record(name_or_id)?;
        Operation::Attach.check_allowed_in_status(state.status, &record.id)?;
        let streams = Attach { stdin: streams.stdin && record.config.stdin_open, ..streams };
        let socket = self.send_shim_request(&record.id, &streams.shim_attach_request())?;
        let session = Session::for_container(self.clone(), record.id, state.shim, socket)?;
        Ok(session.with_settings(record.config.tty, streams.stdin, Vec::new()))
    }
}
