//! `exec`: runs another process in a running container.
//!
//! Called by the CLI and the API server, from any thread. The process's parent is a helper, this program re-executed as
//! `__exec` ([`helper`]): it joins the container, confines the process like the container, and relays its streams over
//! a socket for as long as it runs.

pub(crate) mod helper;
mod terminate;

use std::io;
use std::io::Write;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;

use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};
use crate::kernel::KernelError;
use crate::kernel::helper::Helper;
use crate::records::transitions::Operation;
use crate::runtime::Runtime;
use crate::streams::control::{self, ExecRequest, ExecStartError, ExecStarted, kind};
use crate::streams::session::Session;

/// The command that `exec` runs, and its settings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExecOptions {
    /// Program and arguments.
    pub args: Vec<String>,
    /// Additional environment variables: `NAME=value`.
    pub env: Vec<String>,
    /// The `user[:group]` to run as; `None` uses the container's user.
    pub user: Option<String>,
    /// Working directory; `None` for the container's.
    pub working_dir: Option<String>,
    /// Whether to allocate a pseudo-terminal.
    pub tty: bool,
    /// Rows and columns of the pseudo-terminal, as far as they are known.
    pub terminal_size: Option<(u16, u16)>,
    /// Attach standard input.
    pub stdin: bool,
    /// Grant every capability. The container's seccomp profile still applies.
    pub privileged: bool,
    /// Hang up on the process if its client disconnects without detaching, since no client could reattach.
    pub hangs_up: bool,
    /// The exec ID used in events; `None` generates one.
    pub id: Option<String>,
}

impl Runtime {
    /// Runs a command in a container. Returns its streams once it has been executed.
    ///
    /// The session may be dropped at any time: the process keeps running, its input gets EOF unless it is a terminal, and its output is
    /// discarded.
    ///
    /// # Errors
    /// [`Error::NotRunning`] or [`Error::Paused`] if the container is stopped or paused. [`Error::Exec`], with Docker's message and exit
    /// code, if the command cannot be executed.
    pub fn exec(&self, name_or_id: &str, options: &ExecOptions) -> Result<Session> {
        let (id, socket, started_exec) = self.start_exec_process(name_or_id, options.clone(), false)?;
        let session = Session::for_exec(id, started_exec.process, socket)?;
        Ok(session.with_settings(options.tty, options.stdin, started_exec.warnings))
    }

    /// Runs a detached program in a container, with no input and its output discarded.
    ///
    /// # Errors
    /// The same errors as [`Runtime::exec`].
    pub fn exec_detached(&self, name_or_id: &str, options: &ExecOptions) -> Result<()> {
        let options = ExecOptions { stdin: false, ..options.clone() };
        self.start_exec_process(name_or_id, options, true).map(drop)
    }

    /// Returns the container's ID, if its state allows `exec`.
    ///
    /// # Errors
    /// [`Error::NotRunning`], [`Error::Paused`] or [`Error::Restarting`] if the container is stopped, paused or restarting.
    pub fn resolve_exec_target(&self, name_or_id: &str) -> Result<String> {
        let (record, state) = self.record(name_or_id)?;
        Operation::Exec.check_allowed_in_status(state.status, &record.id)?;
        Ok(record.id)
    }

    fn start_exec_process(
        &self,
        name_or_id: &str,
        mut options: ExecOptions,
        is_detached: bool,
    ) -> Result<(String, UnixStream, ExecStarted)> {
        let (record, state) = self.record(name_or_id)?;
        Operation::Exec.check_allowed_in_status(state.status, &record.id)?;
        let init_process = state.init.ok_or_else(|| Error::NotRunning(record.id.clone()))?;
        for name in &record.config.secret_env {
            if !options.env.iter().any(|variable| variable.split('=').next() == Some(name.as_str())) {
                let value = self.query_shim(&record.id, &control::Request::SecretVariable { name: name.clone() })?;
                options.env.push(format!("{name}={}", String::from_utf8_lossy(&value)));
            }
        }
        let mut socket = self.spawn_exec_helper(&record.id)?;
        let exec_request = ExecRequest { init: init_process, options, detached: is_detached };
        let mut bytes = Vec::new();
        control::push_chunked_json(&mut bytes, kind::EXEC_REQUEST, &exec_request);
        let to_error = Error::syscall_error("communicate with the exec helper");
        let response = socket.write_all(&bytes).and_then(|()| control::read_frame(&mut socket)).map_err(to_error)?;
        let failure = match response {
            Some((kind::EXEC_STARTED, text)) => {
                let started_exec = serde_json::from_slice(&text).map_err(io::Error::from);
                return Ok((
                    record.id,
                    socket,
                    started_exec.map_err(Error::syscall_error("read from the exec helper"))?,
                ));
            }
            Some((kind::EXEC_FAILED, text)) => {
                serde_json::from_slice(&text).unwrap_or_else(|error| ExecStartError::Other(error.to_string()))
            }
            Some(_) | None => return Err(Error::ExecLost(record.id)),
        };
        Err(Error::Exec(Box::new(match failure {
            ExecStartError::Process(error) => KernelError::Process(error),
            ExecStartError::NotRunning => KernelError::NotRunning(record.id),
            ExecStartError::Paused => KernelError::Paused(record.id),
            ExecStartError::Other(message) => KernelError::Reported(message),
        })))
    }

    /// Starts the `exec` helper and returns the socket to it.
    fn spawn_exec_helper(&self, id: &str) -> Result<UnixStream> {
        let (client_socket, helper_socket) = UnixStream::pair().map_err(Error::syscall_error("socketpair"))?;
        let helper = Helper::new_hardened("skep-exec").map_err(|source| Error::Exec(Box::new(source)))?;
        let helper = helper.args(["__exec"]).args(self.roots().helper_arguments(id));
        helper
            .spawn_detached(Some(helper_socket.as_fd()), None)
            .map_err(Error::syscall_error("start the exec helper"))?;
        Ok(client_socket)
    }
}
