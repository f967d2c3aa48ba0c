//! The `exec` helper process: the parent of one exec process in a container, whose streams it relays.
//!
//! Started as `skep __exec ROOT RUN_ROOT CGROUP_PARENT ID`, with the socket to its client as standard input. Sequence:
//! request from the client → program executed in the container → response → streams until the program exits. It
//! outlives a client that detaches: the program's output still has to be read, and closing the last descriptor of a
//! terminal's master would hang up the programs on it.
//!
//! Invariants: the helper has one thread, and never blocks while a client is connected. Each loop iteration does one bounded read per
//! stream, so that no stream delays other streams, the client's messages or handling the program's exit. The buffers in both directions are
//! bounded.

use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};

use super::ExecOptions;
use super::terminate::terminate_session;
use crate::error::{Error, Result};
use crate::error_chain::DisplayChain;
use crate::events::Journal;
use crate::kernel::exec::{ExecConfig, spawn};
use crate::kernel::process::ProcessId;
use crate::kernel::{self, KernelError, Process, Stdio, User, cgroup, inherited, process};
use crate::launch::Launch;
use crate::logs::LogStream;
use crate::records::roots::Roots;
use crate::shim_log;
use crate::streams::control::{self, Ended, ExecRequest, ExecStartError, ExecStarted, kind};
use crate::streams::framed::FramedSocket;
use crate::streams::stdio::HostStdio;

/// The read buffer size in bytes.
const READ_SIZE: usize = 16 << 10;
/// Bytes of pending output above which reading from the program pauses.
const BACKPRESSURE_THRESHOLD: usize = 128 << 10;
/// The maximum bytes read from one stream after the process has exited: more than a pipe or a terminal holds. The helper does not wait for
/// other processes that keep writing to it.
const DRAIN_MAX: usize = 1 << 20;

/// The `exec` helper's entry point; returns its exit code.
pub(crate) fn main(roots: &Roots, container_id: &str) -> i32 {
    let Ok(socket) = std::io::stdin().as_fd().try_clone_to_owned() else { return 125 };
    let mut socket = UnixStream::from(socket);
    match start_process(roots, container_id, &mut socket) {
        Ok(None) => 0,
        Ok(Some(mut helper)) => {
            // Leave the helper with the only descriptor of the socket, so that a detaching client sees the connection close.
            drop(socket);
            helper.run_event_loop()
        }
        Err(failure) => {
            control::send_json_frame(&mut socket, kind::EXEC_FAILED, &failure).ok();
            1
        }
    }
}

fn generic_start_error(error: &Error) -> ExecStartError {
    ExecStartError::Other(DisplayChain(error).to_string())
}

/// Reads the exec request from `socket`, starts the command in the container and reports the start to the client. Returns `None` for a
/// detached command without a TTY, which has no streams to relay.
fn start_process(roots: &Roots, id: &str, socket: &mut UnixStream) -> Result<Option<Helper>, ExecStartError> {
    let to_start_error = |error: KernelError| match error {
        KernelError::Process(error) => ExecStartError::Process(error),
        KernelError::NotRunning(_) => ExecStartError::NotRunning,
        KernelError::Paused(_) => ExecStartError::Paused,
        error => ExecStartError::Other(DisplayChain(&error).to_string()),
    };
    kernel::prepare_process().map_err(to_start_error)?;
    inherited::detach_from_caller(c"skep-exec", socket.as_fd()).map_err(to_start_error)?;
    shim_log::init(&roots.root);
    cgroup::move_to_shim_cgroup(&roots.cgroup_parent, &[]);
    let exec_request: ExecRequest = control::read_chunked_json(socket, kind::EXEC_REQUEST)
        .map_err(|source| generic_start_error(&Error::syscall_error("receive the exec request")(source)))?;
    let launch_config = Launch::load(&roots.container_paths(id)).map_err(|error| generic_start_error(&error))?;
    let config = ExecConfig {
        container: &launch_config.container,
        init_pid: exec_request.init.pid,
        init_start_time: exec_request.init.start_time,
        process: build_exec_process(&launch_config.container.process, &exec_request.options),
        privileged: exec_request.options.privileged || launch_config.container.privileged,
    };
    // Block signals before spawning the process, so that its exit cannot be missed.
    let signal_fd = create_signalfd().map_err(|error| generic_start_error(&error))?;
    let pipe_error = |source| generic_start_error(&Error::syscall_error("pipe2")(source));
    let (mut host_stdio, stdio) = match exec_request.detached && !exec_request.options.tty {
        true => (HostStdio::default(), Stdio::Fds { stdin: None, stdout: None, stderr: None }),
        false => HostStdio::new(exec_request.options.tty, exec_request.options.stdin).map_err(pipe_error)?,
    };
    let mut child = spawn(&config, stdio).map_err(to_start_error)?;
    if let Some(master_fd) = child.pty_master.take() {
        let terminal_result = host_stdio.set_terminal(master_fd, exec_request.options.stdin);
        terminal_result.map_err(|source| generic_start_error(&Error::syscall_error("open the terminal")(source)))?;
    }
    let exec_id = exec_request.options.id.clone().unwrap_or_else(skep_common::names::random_id);
    let events = ExecEvents { roots: roots.clone(), container: id.to_owned(), exec: exec_id };
    let command = exec_request.options.args.join(" ");
    events.emit(&format!("exec_create: {command}"), &[]);
    events.emit(&format!("exec_start: {command}"), &[]);
    let start_time = kernel::start_ticks(child.pid).unwrap_or(0);
    let started_message = ExecStarted { process: ProcessId { pid: child.pid, start_time }, warnings: child.warnings };
    // The process keeps running even if the client has already disconnected.
    control::send_json_frame(socket, kind::EXEC_STARTED, &started_message).ok();
    if exec_request.detached && !exec_request.options.tty {
        return Ok(None);
    }
    let client_socket = match exec_request.detached {
        true => None,
        false => socket.try_clone().and_then(FramedSocket::new).ok(),
    };
    let (exec_pid, hang_up_on_disconnect) = (child.pid, exec_request.options.hangs_up);
    Ok(Some(Helper {
        program: exec_pid,
        events,
        signals: signal_fd,
        client: client_socket,
        hangs_up: hang_up_on_disconnect,
        terminates: false,
        ends: host_stdio,
        exit_code: None,
        drain_remaining: [DRAIN_MAX; 2],
    }))
}

fn build_exec_process(container_process: &Process, options: &ExecOptions) -> Process {
    let variable_name = |variable: &String| variable.split('=').next().map(str::to_owned);
    let mut env = container_process.env.clone();
    if options.tty && !env.iter().any(|variable| variable.starts_with("TERM=")) {
        env.push("TERM=xterm".to_owned());
    }
    env.retain(|variable| !options.env.iter().any(|other| variable_name(other) == variable_name(variable)));
    env.extend(options.env.iter().filter(|variable| variable.contains('=')).cloned());
    let user = match &options.user {
        Some(spec) => User { spec: spec.clone(), ..container_process.user.clone() },
        None => container_process.user.clone(),
    };
    Process {
        args: options.args.clone(),
        env,
        cwd: options.working_dir.clone().unwrap_or_else(|| container_process.cwd.clone()),
        user,
        terminal: options.tty,
        terminal_size: options.terminal_size.filter(|_| options.tty),
        ..container_process.clone()
    }
}

fn create_signalfd() -> Result<SignalFd> {
    let mut mask = SigSet::empty();
    mask.add(Signal::SIGCHLD);
    mask.add(Signal::SIGPIPE);
    mask.thread_block().map_err(|errno| Error::syscall_error("block signals")(errno.into()))?;
    SignalFd::with_flags(&mask, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)
        .map_err(|errno| Error::syscall_error("signalfd")(errno.into()))
}

/// Writes the exec's events to the journal.
struct ExecEvents {
    roots: Roots,
    container: String,
    /// The exec ID, which correlates its events.
    exec: String,
}

impl ExecEvents {
    fn emit(&self, action: &str, attributes: &[(&str, &str)]) {
        let attributes: Vec<(&str, &str)> =
            attributes.iter().copied().chain([("execID", self.exec.as_str())]).collect();
        Journal::new(&self.roots).record_container_event_from_disk(
            &self.roots.container_paths(&self.container),
            action,
            &attributes,
        );
    }
}

/// The state of a running helper.
struct Helper {
    program: i32,
    events: ExecEvents,
    signals: SignalFd,
    /// `None` once the client has disconnected.
    client: Option<FramedSocket>,
    /// Hang up on the program if the client disconnects without detaching.
    hangs_up: bool,
    /// Terminate the program and its children if the client disconnects without detaching.
    terminates: bool,
    ends: HostStdio,
    /// The program's exit code, once it has exited.
    exit_code: Option<i32>,
    /// The bytes that may still be read from each stream after the exit.
    drain_remaining: [usize; 2],
}

#[derive(Debug, Clone, Copy)]
enum EventSource {
    Signals,
    Client,
    Input,
    Output(LogStream),
}

const OUTPUTS: [LogStream; 2] = [LogStream::Stdout, LogStream::Stderr];

impl Helper {
    /// Runs until the process has exited and the client has been notified.
    fn run_event_loop(&mut self) -> i32 {
        let mut buffer = vec![0; READ_SIZE];
        loop {
            let Ok(ready_events) = self.poll_events() else { return 1 };
            for (source, events) in ready_events {
                match source {
                    EventSource::Signals => self.on_signals(),
                    EventSource::Client => self.handle_client_frames(events),
                    EventSource::Input => self.ends.flush_stdin(),
                    EventSource::Output(stream) => _ = self.forward_one_output_read(stream, &mut buffer),
                }
            }
            if self.client.as_ref().is_some_and(FramedSocket::is_closed) {
                self.client = None;
                if std::mem::take(&mut self.terminates) {
                    terminate_session(self.program);
                }
                match self.hangs_up {
                    true => self.ends.close_all_streams(),
                    false => self.ends.close_stdin_after_flush(),
                }
            }
            if let Some(exit_code) = self.exit_code
                && OUTPUTS.into_iter().all(|stream| self.drain_output_after_exit(stream, &mut buffer))
            {
                self.send_exit_and_flush(exit_code);
                // A signal forwarded by the client, or a broken pipe, kills only the program itself, so terminate the rest of its session
                // too.
                if self.client.take().is_some() && self.terminates && exit_code > 128 {
                    terminate_session(self.program);
                }
                return 0;
            }
        }
    }

    fn poll_events(&self) -> nix::Result<Vec<(EventSource, PollFlags)>> {
        let mut poll_entries: Vec<(EventSource, BorrowedFd<'_>, PollFlags)> =
            vec![(EventSource::Signals, self.signals.as_fd(), PollFlags::POLLIN)];
        if let Some(client) = &self.client {
            let mut flags = PollFlags::empty();
            flags.set(PollFlags::POLLIN, !self.ends.input_is_full());
            flags.set(PollFlags::POLLOUT, client.pending_bytes() > 0);
            poll_entries.push((EventSource::Client, client.as_fd(), flags));
        }
        poll_entries.extend(self.ends.pending_stdin_fd().map(|fd| (EventSource::Input, fd, PollFlags::POLLOUT)));
        if !self.client_is_slow() {
            let output_poll_entry =
                |stream| Some((EventSource::Output(stream), self.ends.output_fd(stream)?, PollFlags::POLLIN));
            poll_entries.extend(OUTPUTS.into_iter().filter_map(output_poll_entry));
        }
        let mut fds: Vec<PollFd<'_>> = poll_entries.iter().map(|(_, fd, flags)| PollFd::new(*fd, *flags)).collect();
        // After the process has exited, only check for remaining output, without blocking.
        let timeout = match self.exit_code.is_some() && !self.client_is_slow() {
            true => PollTimeout::ZERO,
            false => PollTimeout::NONE,
        };
        match poll(&mut fds, timeout) {
            Ok(_) | Err(nix::errno::Errno::EINTR) => {}
            Err(errno) => return Err(errno),
        }
        let events = fds.iter().map(|fd| fd.revents().unwrap_or(PollFlags::empty()));
        Ok(poll_entries
            .iter()
            .map(|(event_source, ..)| *event_source)
            .zip(events)
            .filter(|(_, events)| !events.is_empty())
            .collect())
    }

    fn client_is_slow(&self) -> bool {
        self.client.as_ref().is_some_and(|client| client.pending_bytes() > BACKPRESSURE_THRESHOLD)
    }

    fn on_signals(&mut self) {
        while let Ok(Some(_)) = self.signals.read_signal() {}
        // The process may already have been reaped on another child's SIGCHLD; its own signal then arrives late.
        if self.exit_code.is_some() {
            return;
        }
        match process::try_reap_child(Some(self.program)) {
            Ok(None) => return,
            Ok(Some((_, exit_code))) => self.exit_code = Some(exit_code),
            Err(error) => {
                tracing::error!(%error, "cannot get the exit status of the exec process");
                self.exit_code = Some(125);
            }
        }
        self.events.emit("exec_die", &[("exitCode", &self.exit_code.unwrap_or_default().to_string())]);
    }

    fn handle_client_frames(&mut self, events: PollFlags) {
        let Some(client) = &mut self.client else { return };
        if events.contains(PollFlags::POLLOUT) {
            client.flush();
        }
        if !events.intersects(PollFlags::POLLIN | PollFlags::POLLHUP | PollFlags::POLLERR) {
            return;
        }
        let mut is_detaching = false;
        for (frame_kind, payload) in client.read_frames() {
            match frame_kind {
                kind::STDIN if payload.is_empty() => self.ends.close_stdin_after_flush(),
                kind::STDIN => self.ends.write_stdin(&payload),
                kind::WINDOW => {
                    if let [rows_high, rows_low, columns_high, columns_low] = payload[..] {
                        self.ends
                            .resize(
                                u16::from_be_bytes([rows_high, rows_low]),
                                u16::from_be_bytes([columns_high, columns_low]),
                            )
                            .ok();
                    }
                }
                kind::END_OF_OUTPUT => self.ends.close_outputs(),
                kind::TERMINATE_ON_DISCONNECT => self.terminates = true,
                kind::LEAVE => is_detaching = true,
                _ => {}
            }
        }
        if is_detaching {
            self.client = None;
            self.events.emit("exec_detach", &[]);
        }
    }

    /// Reads once from a stream and returns the byte count; `None` if no data is available.
    fn forward_one_output_read(&mut self, stream: LogStream, buffer: &mut [u8]) -> Option<usize> {
        let count = self.ends.read_output(stream, buffer)?;
        let frame_kind = match stream {
            LogStream::Stdout => kind::STDOUT,
            LogStream::Stderr => kind::STDERR,
        };
        if let Some(client) = &mut self.client {
            client.send(frame_kind, &buffer[..count]);
        }
        Some(count)
    }

    /// Drains a stream after the program's exit, as fast as the client reads. Returns whether it is fully drained.
    fn drain_output_after_exit(&mut self, stream: LogStream, buffer: &mut [u8]) -> bool {
        if self.drain_remaining[stream as usize] == 0 {
            return true;
        }
        if self.client_is_slow() {
            return false;
        }
        let bytes_read = self.forward_one_output_read(stream, buffer);
        let remaining_bytes = &mut self.drain_remaining[stream as usize];
        *remaining_bytes = bytes_read.map_or(0, |count| remaining_bytes.saturating_sub(count));
        *remaining_bytes == 0
    }

    /// Sends the exit code, and waits until the client has read everything or has disconnected.
    fn send_exit_and_flush(&mut self, exit_code: i32) {
        let Some(client) = &mut self.client else { return };
        client.send_final_frame(kind::ENDED, &serde_json::to_vec(&Ended { exit_code }).unwrap_or_default());
        while !client.is_closed() {
            let mut fds = [PollFd::new(client.as_fd(), PollFlags::POLLOUT)];
            poll(&mut fds, PollTimeout::NONE).ok();
            client.flush();
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::records::config::{ContainerConfig, ResolvedConfig};
    use crate::records::resolve;

    #[test]
    fn exec_as_other_user_keeps_container_group_add() {
        let config = ContainerConfig { group_add: vec!["audio".to_owned(), "77".to_owned()], ..Default::default() };
        let resolved = ResolvedConfig { user: "web".to_owned(), ..Default::default() };
        let first = resolve::build_main_process(&config, &resolved, "h").unwrap();
        let user = |spec: Option<&str>| {
            build_exec_process(&first, &ExecOptions { user: spec.map(str::to_owned), ..Default::default() }).user
        };
        for (requested, spec) in [(None, "web"), (Some("4711"), "4711"), (Some("root:wheel"), "root:wheel")] {
            assert_eq!(user(requested), User { spec: spec.to_owned(), additional_groups: config.group_add.clone() });
        }
    }
}
