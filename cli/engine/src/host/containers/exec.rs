//! `POST /containers/ID/exec`: validates Docker's exec request and converts it to runtime options.

use skep_runtime::ExecOptions;

use crate::docker::exec::ExecRequest;
use crate::docker::reject_unknown_fields;
use crate::engine::Engine;
use crate::error::{Error, Result};

impl Engine {
    /// Validates an exec request and converts it to runtime options. Also returns the container's ID.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if the container does not exist, [`crate::ErrorKind::Conflict`] if it is not running,
    /// [`crate::ErrorKind::BadArgument`] or [`crate::ErrorKind::NotSupported`] for an invalid or unsupported request.
    pub fn prepare_exec(&self, name_or_id: &str, request: &ExecRequest) -> Result<(String, ExecOptions)> {
        reject_unknown_fields(&request.other)?;
        let args = request.cmd.clone().unwrap_or_default();
        if args.is_empty() {
            return Err(Error::bad_argument("No exec command specified"));
        }
        let none_if_empty = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        let options = ExecOptions {
            args,
            env: request.env.clone().unwrap_or_default(),
            user: none_if_empty(&request.user),
            working_dir: none_if_empty(&request.working_dir),
            tty: request.tty,
            terminal_size: request.console_size.map(|[rows, columns]| (rows, columns)),
            stdin: request.attach_stdin,
            privileged: request.privileged,
            hangs_up: false,
            id: None,
        };
        let runtime = self.runtime()?;
        let id = runtime.resolve_exec_target(name_or_id)?;
        if let Some(user) = &options.user {
            runtime.check_user(&id, user)?;
        }
        Ok((id, options))
    }

    /// Fails if the container cannot run an exec process now.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if the container does not exist, [`crate::ErrorKind::Conflict`] if its state does not allow an exec.
    pub fn check_ready_for_exec(&self, name_or_id: &str) -> Result<()> {
        Ok(self.runtime()?.resolve_exec_target(name_or_id).map(drop)?)
    }
}
