//! Runs the pre- and post-hooks of a backup in a container that mounts the volume.

use std::io::{self, Read};
use std::time::{Duration, Instant};

use skep_common::duration::parse_positive_nanoseconds;
use skep_common::error::{Error, Result, chain_of};
use skep_runtime::state::{HealthStatus, Status};
use skep_runtime::{ExecOptions, Output, OutputDecoder, Runtime, Session, VolumeUser};
use skep_volumes::Progress;

use super::check_not_cancelled;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How much of a failed hook's output its error includes.
const OUTPUT_TAIL_BYTES: usize = 1000;
/// The container label that sets the time limit of both hooks.
const TIMEOUT_LABEL: &str = "skep.backup.hook-timeout";

/// Where hooks run.
#[derive(Clone, Copy)]
pub(crate) enum HookTarget<'a> {
    /// Run the hook in the only running container that mounts the volume.
    OnlyContainer,
    /// Run the hook in a task of the service with this name or ID, or of any service if the string is empty.
    Service(&'a str),
}

impl HookTarget<'_> {
    /// The ID of the container. Waits up to `timeout` for a task to run and to pass its first health check.
    pub(super) fn find_container(self, runtime: &Runtime, volumes: &[String], timeout: Duration) -> Result<String> {
        let volume = volumes.join(" or ");
        let deadline = Instant::now() + timeout;
        let is_health_starting =
            |user: &VolumeUser| user.state.health.as_ref().is_some_and(|it| it.status == HealthStatus::Starting);
        loop {
            let mut volume_users =
                volumes.iter().map(|name| runtime.volumes().users(name)).collect::<Result<Vec<_>, _>>()?.concat();
            volume_users.sort_by(|a, b| a.record.id.cmp(&b.record.id));
            volume_users.dedup_by(|a, b| a.record.id == b.record.id);
            volume_users
                .retain(|user| matches!(user.state.status, Status::Running | Status::Paused) && self.includes(user));
            if matches!(self, Self::OnlyContainer) && volume_users.len() != 1 {
                return Err(Error::conflict(format!(
                    "backup hooks need exactly one running container that uses volume {volume}, but there are {}",
                    volume_users.len()
                )));
            }
            let has_timed_out = Instant::now() >= deadline;
            match volume_users
                .into_iter()
                .find(|user| user.state.status == Status::Running && (has_timed_out || !is_health_starting(user)))
            {
                Some(user) => return Ok(user.record.id),
                None if has_timed_out => {
                    return Err(Error::conflict(format!(
                        "no running container for the backup hooks of volume {volume}: start or unpause it"
                    )));
                }
                None => std::thread::sleep(POLL_INTERVAL),
            }
        }
    }

    fn includes(self, user: &VolumeUser) -> bool {
        let Self::Service(service) = self else { return true };
        let label_matches = |label: &str| user.record.config.labels.get(label).is_some_and(|value| value == service);
        user.record.is_task()
            && (service.is_empty()
                || label_matches("com.docker.swarm.service.name")
                || label_matches("com.docker.swarm.service.id"))
    }
}

/// One hook of a backup.
pub(super) struct Hook<'a> {
    /// The hook's name, for messages. Messages do not include the command, which may contain a password.
    pub(super) name: &'static str,
    pub(super) command: &'a [String],
    pub(super) timeout: Duration,
}

impl Hook<'_> {
    /// Runs the hook to its end. It is killed after its timeout, or when `progress` is cancelled.
    pub(super) fn run(&self, runtime: &Runtime, container: &str, progress: &Progress) -> Result<()> {
        let name = self.name;
        let timeout = match runtime.record(container)?.0.config.labels.get(TIMEOUT_LABEL) {
            None => self.timeout,
            Some(text) => parse_positive_nanoseconds(text.trim())
                .map(|limit_ns| Duration::from_nanos(limit_ns.unsigned_abs()))
                .map_err(|error| Error::bad_argument(format!("invalid container label {TIMEOUT_LABEL}: {error}")))?,
        };
        let options = ExecOptions { args: self.command.to_vec(), hangs_up: true, ..ExecOptions::default() };
        let session = runtime
            .exec(container, &options)
            .map_err(|error| Error::from(error).because(format!("cannot run the {name}")))?;
        let mut output_tail = Vec::new();
        let reason = match Self::wait_for_exit(&session, timeout, &mut output_tail, progress) {
            Ok(0) => return Ok(()),
            Ok(code) => format!("exit code {code}"),
            Err(error) => {
                session.peer().signal(nix::libc::SIGKILL).ok();
                check_not_cancelled(progress)?;
                chain_of(&error)
            }
        };
        let output = String::from_utf8_lossy(&output_tail).replace(char::is_control, " ");
        let output = if output.trim().is_empty() { "no output" } else { output.trim() };
        Err(Error::conflict(format!("the {name} failed ({reason}): {output}")))
    }

    fn wait_for_exit(
        session: &Session,
        timeout: Duration,
        output_tail: &mut Vec<u8>,
        progress: &Progress,
    ) -> Result<i32> {
        let read_error = |error: io::Error| Error::conflict(format!("cannot read its output: {error}"));
        let mut exec_socket = session.socket();
        exec_socket
            .set_nonblocking(false)
            .and_then(|()| exec_socket.set_read_timeout(Some(POLL_INTERVAL)))
            .map_err(read_error)?;
        let (start_time, mut decoder, mut buffer) = (Instant::now(), OutputDecoder::default(), [0; 8192]);
        while start_time.elapsed() < timeout {
            check_not_cancelled(progress)?;
            match exec_socket.read(&mut buffer) {
                Ok(0) => return Ok(session.peer().after_hang_up()?),
                Ok(length) => decoder.push(&buffer[..length]),
                Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {}
                Err(error) => return Err(read_error(error)),
            }
            while let Some(output) = decoder.decode()? {
                match output {
                    Output::Stdout(bytes) | Output::Stderr(bytes) => output_tail.extend(bytes),
                    Output::Ended(code) => return Ok(code),
                }
                output_tail.drain(..output_tail.len().saturating_sub(OUTPUT_TAIL_BYTES));
            }
        }
        Err(Error::conflict(format!(
            "timed out after {} s; the container label {TIMEOUT_LABEL} sets the limit",
            timeout.as_secs()
        )))
    }
}
