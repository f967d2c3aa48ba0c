//! Runs health check probes, one at a time, in the container as `exec` does.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd};
use std::time::{Duration, Instant};

use jiff::Timestamp;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, pipe2};
use skep_common::duration;

use crate::kernel::exec::{self, ExecConfig, PendingExec};
use crate::kernel::process::ProcessId;
use crate::kernel::{KernelConfig, Process, Stdio};
use crate::records::config::HealthCheck;
use crate::records::state::HealthResult;
use crate::shim::health;

/// The maximum output stored per probe, in bytes.
const OUTPUT_MAX: usize = 4096;

/// The maximum number of consecutive 1 KiB reads of a health probe's output, which together equal the capacity of a pipe.
const BURST: usize = 64;

/// Runs the probes of one container.
#[derive(Debug)]
pub(super) struct Prober {
    pub(super) check: HealthCheck,
    /// When the next probe starts.
    pub(super) next: Instant,
    running: Option<RunningProbe>,
    /// When the container was paused.
    paused: Option<Instant>,
}

#[derive(Debug)]
struct RunningProbe {
    /// The probe's process, which may still be entering the container.
    process: PendingExec,
    output: Option<File>,
    text: Vec<u8>,
    start: Timestamp,
    deadline: Instant,
    timed_out: bool,
}

impl Prober {
    pub(super) fn new(health_check: HealthCheck, first_probe_delay: Duration) -> Self {
        Self { check: health_check, next: Instant::now() + first_probe_delay, running: None, paused: None }
    }

    /// When [`Prober::start_probe`] is next due, or when the running probe times out.
    pub(super) fn next_probe_deadline(&self) -> Option<Instant> {
        match &self.running {
            None => Some(self.next),
            Some(probe) if probe.timed_out => None,
            Some(probe) => Some(probe.deadline),
        }
    }

    pub(super) fn probe_output_fd(&self) -> Option<BorrowedFd<'_>> {
        self.running.as_ref().and_then(|probe| probe.output.as_ref()).map(AsFd::as_fd)
    }

    /// Whether a probe should start now.
    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.running.is_none() && now >= self.next
    }

    /// Suspends a probe's timeout while the container is paused.
    pub(super) fn pause_probe_timeout(&mut self, now: Instant) {
        self.paused.get_or_insert(now);
    }

    /// Extends a probe's deadline by exactly the time it was paused, so that a hanging probe still times out between
    /// pauses.
    pub(super) fn resume_probe_timeout(&mut self, now: Instant) {
        if let (Some(paused_at), Some(probe)) = (self.paused.take(), &mut self.running) {
            probe.deadline += now.saturating_duration_since(paused_at);
        }
    }

    /// Kills a health probe that has exceeded its timeout. Its exit is then handled like that of any other probe.
    pub(super) fn kill_probe_if_overdue(&mut self, now: Instant) {
        if let Some(probe) = self.running.as_mut().filter(|probe| !probe.timed_out && now >= probe.deadline) {
            probe.timed_out = true;
            kill(Pid::from_raw(probe.process.pid), Signal::SIGKILL).ok();
        }
    }

    /// Starts a probe; a probe that cannot start counts as failed.
    pub(super) fn start_probe(&mut self, container: &KernelConfig, init_process: ProcessId) -> Option<HealthResult> {
        let started_at = crate::kernel::process::now();
        let process = Process {
            args: health::probe_command(&self.check),
            terminal: false,
            terminal_size: None,
            ..container.process.clone()
        };
        let config = ExecConfig {
            container,
            init_pid: init_process.pid,
            init_start_time: init_process.start_time,
            process,
            privileged: container.privileged,
        };
        let spawn_result = create_output_pipe().and_then(|(read_end, write_end)| {
            let stderr_fd = write_end.try_clone()?;
            let stdio = Stdio::Fds { stdin: None, stdout: Some(write_end), stderr: Some(stderr_fd) };
            Ok((read_end, exec::spawn_pending(&config, stdio)))
        });
        let failure_result = |output: String| {
            Some(HealthResult { start: started_at, end: crate::kernel::process::now(), exit_code: -1, output })
        };
        match spawn_result {
            Ok((output, Ok(process))) => {
                let deadline = Instant::now() + health::probe_timeout(&self.check);
                let (output, text) = (Some(output), Vec::new());
                self.running =
                    Some(RunningProbe { process, output, text, start: started_at, deadline, timed_out: false });
                None
            }
            Ok((_, Err(error))) => failure_result(crate::error_chain::DisplayChain(&error).to_string()),
            Err(error) => failure_result(error.to_string()),
        }
    }

    /// Reads a bounded amount of probe output, so that endless output cannot delay the timeout or other events.
    pub(super) fn read_probe_output(&mut self) {
        let Some(probe) = self.running.as_mut() else { return };
        let Some(file) = probe.output.as_mut() else { return };
        let mut buffer = [0; 1024];
        for _ in 0..BURST {
            match file.read(&mut buffer) {
                Ok(0) => {
                    probe.output = None;
                    return;
                }
                Ok(bytes_read) => {
                    let free_space = OUTPUT_MAX.saturating_sub(probe.text.len());
                    probe.text.extend_from_slice(&buffer[..bytes_read.min(free_space)]);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                Err(_) => {
                    probe.output = None;
                    return;
                }
            }
        }
    }

    /// Handles a child's exit, and returns the result if the child was the probe.
    pub(super) fn on_child_exit(&mut self, pid: i32, exit_code: i32) -> Option<HealthResult> {
        if self.running.as_ref().is_none_or(|probe| probe.process.pid != pid) {
            return None;
        }
        self.read_probe_output();
        let probe = self.running.take()?;
        let (exit_code, output) = if probe.timed_out {
            let timeout = duration::display(duration::nanoseconds(health::probe_timeout(&self.check)));
            let separator = if probe.text.is_empty() { "" } else { ": " };
            let output = String::from_utf8_lossy(&probe.text);
            (-1, format!("Health check exceeded timeout ({timeout}){separator}{output}"))
        } else if let Some(failure) = probe.process.wait_for_exec_error() {
            (-1, failure.to_string())
        } else {
            (exit_code, String::from_utf8_lossy(&probe.text).into_owned())
        };
        Some(HealthResult { start: probe.start, end: crate::kernel::process::now(), exit_code, output })
    }
}

fn create_output_pipe() -> io::Result<(File, std::os::fd::OwnedFd)> {
    let (read_end, write_end) = pipe2(OFlag::O_CLOEXEC)?;
    fcntl(&read_end, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
    Ok((File::from(read_end), write_end))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io::Seek;

    use super::*;
    use crate::kernel::status;

    #[test]
    fn time_spent_paused_does_not_count_toward_health_probe_timeout() {
        let check = HealthCheck {
            test: Vec::new(),
            interval_ns: 0,
            timeout_ns: 1_000_000_000,
            start_period_ns: 0,
            start_interval_ns: 0,
            retries: 1,
        };
        let (mut prober, now) = (Prober::new(check, Duration::ZERO), Instant::now());
        let (remaining, later) = (Duration::from_millis(300), now + Duration::from_secs(5));
        prober.running = Some(RunningProbe {
            process: PendingExec {
                pid: i32::MAX,
                channel: status::create_status_channel().unwrap().0,
                report: status::Report::default(),
            },
            output: None,
            text: Vec::new(),
            start: Timestamp::UNIX_EPOCH,
            deadline: now + remaining,
            timed_out: false,
        });
        prober.pause_probe_timeout(now);
        prober.resume_probe_timeout(later);
        prober.kill_probe_if_overdue(later);
        assert_eq!(prober.next_probe_deadline(), Some(later + remaining));
    }

    #[test]
    fn endless_health_probe_output_does_not_block_its_timeout() {
        let check = HealthCheck {
            test: vec!["CMD".to_owned(), "yes".to_owned()],
            interval_ns: 1_000_000_000,
            timeout_ns: 0,
            start_period_ns: 0,
            start_interval_ns: 0,
            retries: 1,
        };
        let mut prober = Prober::new(check, Duration::ZERO);
        // Like the output of `yes`: larger than any pipe, and always readable.
        let output = tempfile::tempfile().unwrap();
        output.set_len(1 << 30).unwrap();
        let mut reader = output.try_clone().unwrap();
        prober.running = Some(RunningProbe {
            process: PendingExec {
                pid: i32::MAX,
                channel: status::create_status_channel().unwrap().0,
                report: status::Report::default(),
            },
            output: Some(output),
            text: Vec::new(),
            start: Timestamp::UNIX_EPOCH,
            deadline: Instant::now(),
            timed_out: true,
        });
        prober.read_probe_output();
        assert_eq!(reader.stream_position().unwrap(), 64 << 10);
        assert!(prober.probe_output_fd().is_some(), "the rest is for the next turn");
        let result = prober.on_child_exit(i32::MAX, 137).unwrap();
        assert_eq!((result.exit_code, reader.stream_position().unwrap()), (-1, 128 << 10));
    }
}
