//! Runs programs with a timeout and captures their output. Everything that starts a process goes through here.

use std::fmt;
use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Child, ChildStdout, Command, ExitStatus, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail};
use nix::poll::{PollFd, PollFlags, poll};
use rustix::process::{Pid, PidfdFlags, pidfd_open};

use crate::wait::{slow, try_until};

/// Replaces the output of an exited program if its pipe does not reach end of file.
const OUTPUT_HELD_OPEN: &str = "(output still held open by a process left behind)";

/// Writes an executable shell script.
///
/// # Errors
/// When it cannot be written.
pub fn script(path: &Path, text: &str) -> Result<()> {
    path.parent().map(fs::create_dir_all).transpose()?;
    fs::write(path, format!("#!/bin/sh\n{text}\n"))?;
    Ok(fs::set_permissions(path, fs::Permissions::from_mode(0o755))?)
}

/// A process that has exited: its command line, output and exit code.
#[derive(Debug, Clone)]
pub struct Finished {
    /// The command line, as a person would type it.
    pub command: String,
    /// The exit code; 128 + n if killed by signal n.
    pub code: i32,
    /// Everything it wrote to its standard output.
    pub stdout: String,
    /// Everything it wrote to its standard error.
    pub stderr: String,
}

impl fmt::Display for Finished {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "$ {}\nexit code {}\n--- stdout\n{}\n--- stderr\n{}",
            self.command, self.code, self.stdout, self.stderr
        )
    }
}

impl Finished {
    /// The standard output, without the final newline, of a command that has to succeed.
    ///
    /// # Panics
    /// When the command failed.
    #[track_caller]
    pub fn ok(self) -> String {
        assert!(self.code == 0, "expected success:\n{self}");
        self.stdout.trim_end().to_owned()
    }

    /// The standard error of a command that has to end with `code`.
    ///
    /// # Panics
    /// When the exit code differs.
    #[track_caller]
    pub fn fails(self, code: i32) -> String {
        assert!(self.code == code, "expected exit code {code}:\n{self}");
        self.stderr.trim_end().to_owned()
    }

    /// Asserts that the command exited with `code` and that its standard error contains each of `fragments`, ignoring case.
    ///
    /// # Panics
    /// When it does not.
    #[track_caller]
    pub fn fails_saying(self, code: i32, fragments: &[&str]) -> String {
        assert!(self.code == code, "expected exit code {code}:\n{self}");
        let low = self.stderr.to_lowercase();
        for fragment in fragments {
            assert!(low.contains(&fragment.to_lowercase()), "expected the error to say {fragment:?}:\n{self}");
        }
        assert!(!low.contains("panicked at"), "the command panicked:\n{self}");
        self.stderr.trim_end().to_owned()
    }

    /// Success as a `Result`, for callers that have to clean up first.
    ///
    /// # Errors
    /// When the exit code is not 0.
    pub fn success(self) -> Result<String> {
        if self.code != 0 {
            bail!("{self}");
        }
        Ok(self.stdout.trim_end().to_owned())
    }
}

/// The exit code of `status` as a shell reports it.
#[must_use]
pub fn exit_code(status: ExitStatus) -> i32 {
    use std::os::unix::process::ExitStatusExt;
    status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0))
}

/// The arguments of `command` joined by spaces; those containing blanks are quoted.
#[must_use]
pub fn shown(command: &Command) -> String {
    let mut argv = vec![command.get_program().to_string_lossy().into_owned()];
    argv.extend(command.get_args().map(|arg| arg.to_string_lossy().into_owned()));
    shown_words(&argv)
}

/// `args` joined by spaces; those containing blanks are quoted.
#[must_use]
pub fn shown_words<S: AsRef<str>>(args: &[S]) -> String {
    let quoted: Vec<String> = args
        .iter()
        .map(|arg| {
            let arg = arg.as_ref();
            if arg.is_empty() || arg.contains(|c: char| c.is_whitespace() || "\"{}$;|&*".contains(c)) {
                format!("'{arg}'")
            } else {
                arg.to_owned()
            }
        })
        .collect();
    quoted.join(" ")
}

/// A running program whose output is being read.
pub struct Running {
    command: String,
    child: Child,
    stdout: Receiver<Vec<u8>>,
    stderr: Receiver<Vec<u8>>,
}

/// Starts `command` with its output captured and, unless it was set, no input.
///
/// # Errors
/// When the program cannot be started.
pub fn start(command: &mut Command) -> Result<Running> {
    let command_line = shown(command);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().with_context(|| format!("cannot start {command_line}"))?;
    let stdout = drain(child.stdout.take());
    let stderr = drain(child.stderr.take());
    Ok(Running { command: command_line, child, stdout, stderr })
}

impl Running {
    /// The process id.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Whether it has not ended yet.
    pub fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    /// Waits for the process to exit, for at most `limit` (scaled on slow hosts).
    ///
    /// # Errors
    /// When it takes longer, or when something it left behind keeps its output open.
    pub fn finish(mut self, limit: Duration) -> Result<Finished> {
        let limit = slow(limit);
        let deadline = Instant::now() + limit;
        let process = pidfd_open(Pid::from_child(&self.child), PidfdFlags::empty());
        let status = loop {
            if let Some(status) = self.child.try_wait()? {
                break status;
            }
            if Instant::now() > deadline {
                self.child.kill().ok();
                self.child.wait().ok();
                let finished = self.collect(137);
                bail!("no end after {limit:?}:\n{finished}");
            }
            match &process {
                Ok(process) => _ = poll(&mut [PollFd::new(process.as_fd(), PollFlags::POLLIN)], 200_u8),
                // Kernels before Linux 5.3 have no pidfd.
                Err(_) => thread::sleep(Duration::from_millis(10)),
            }
        };
        let finished = self.collect(exit_code(status));
        if finished.stdout == OUTPUT_HELD_OPEN || finished.stderr == OUTPUT_HELD_OPEN {
            bail!("cannot read the program's output:\n{finished}");
        }
        Ok(finished)
    }

    fn collect(self, code: i32) -> Finished {
        // Longer than any stall of this process, which still has to read the output afterwards.
        let grace = slow(Duration::from_secs(10));
        let text = |receiver: &Receiver<Vec<u8>>| {
            let bytes = receiver.recv_timeout(grace);
            String::from_utf8_lossy(&bytes.unwrap_or_else(|_| OUTPUT_HELD_OPEN.into())).into_owned()
        };
        Finished { code, stdout: text(&self.stdout), stderr: text(&self.stderr), command: self.command }
    }
}

fn drain(pipe: Option<impl Read + Send + 'static>) -> Receiver<Vec<u8>> {
    let (sender, receiver) = channel();
    if let Some(mut pipe) = pipe {
        thread::spawn(move || {
            let mut bytes = Vec::new();
            pipe.read_to_end(&mut bytes).ok();
            sender.send(bytes).ok();
        });
    }
    receiver
}

/// A long-running process whose output is read line by line.
pub struct Followed {
    command: String,
    child: Child,
    lines: BufReader<ChildStdout>,
}

impl Followed {
    /// Starts `command`.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn start(command: &mut Command) -> Result<Self> {
        let command_line = shown(command);
        let started = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let mut child = started.with_context(|| format!("cannot start {command_line}"))?;
        let lines = BufReader::new(child.stdout.take().context("a child without a standard output")?);
        Ok(Self { command: command_line, child, lines })
    }

    /// Reads lines up to the first that contains `last`.
    ///
    /// # Panics
    /// When the process exits first.
    #[track_caller]
    pub fn until(&mut self, last: &str) -> Vec<String> {
        self.read(|lines| lines.last().is_some_and(|line| line.contains(last)))
    }

    /// Reads the next `count` lines.
    ///
    /// # Panics
    /// When the process exits first.
    #[track_caller]
    pub fn next(&mut self, count: usize) -> Vec<String> {
        self.read(|lines| lines.len() == count)
    }

    #[track_caller]
    fn read(&mut self, is_all: impl Fn(&[String]) -> bool) -> Vec<String> {
        let mut received = Vec::new();
        while !is_all(&received) {
            let mut line = String::new();
            let count = self.lines.read_line(&mut line).unwrap_or(0);
            assert!(count > 0, "{} ended too soon: {received:#?}", self.command);
            received.push(line.trim_end_matches('\n').to_owned());
        }
        received
    }

    /// Waits for the process to exit, and returns the exit code.
    ///
    /// # Errors
    /// When 20 seconds (stretched on slow machines) are not enough.
    pub fn finish(mut self) -> Result<i32> {
        let ended = try_until(Duration::from_secs(20), &mut || match self.child.try_wait() {
            Ok(Some(status)) => Ok(exit_code(status)),
            pending => Err(format!("{pending:?}")),
        });
        self.child.kill().ok();
        ended.map_err(|pending| anyhow!("{} does not end: {pending}", self.command))
    }

    /// The process id.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Kills the process and returns its standard error.
    pub fn stop(mut self) -> String {
        self.child.kill().ok();
        let stderr = self.child.wait_with_output().map(|output| output.stderr).unwrap_or_default();
        String::from_utf8_lossy(&stderr).into_owned()
    }
}

/// A command for `name` that the kernel kills when the spawning thread ends for any reason. Otherwise, interrupting or killing the tests
/// would leak the process.
#[must_use]
pub fn bound_to_us(name: &str) -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL", "--", name]);
    command
}

/// Runs `command` until it exits, for at most a minute.
///
/// # Errors
/// When it cannot be started or takes longer; a bad exit code is the caller's to judge.
pub fn run(command: &mut Command) -> Result<Finished> {
    command.stdin(Stdio::null());
    start(command)?.finish(Duration::from_secs(60))
}

/// Runs the program `argv[0]` with the arguments `argv[1..]`; it has to succeed.
///
/// # Errors
/// When it fails; the error includes its output.
pub fn tool(argv: &[&str]) -> Result<String> {
    let (program, arguments) = argv.split_first().context("an empty command")?;
    run(Command::new(program).args(arguments))?.success()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn test_child_process_is_killed_when_its_spawning_thread_exits() {
        let starter = thread::spawn(|| {
            let child = bound_to_us("sleep").arg("1000").spawn().unwrap();
            let name = format!("/proc/{}/comm", child.id());
            crate::wait_until(Duration::from_secs(20), "the program to run", || {
                let name = std::fs::read_to_string(&name).unwrap();
                (name == "sleep\n").then_some(()).ok_or(name)
            });
            child
        });
        let status = starter.join().unwrap().wait().unwrap();
        assert_eq!(exit_code(status), 137);
    }
}
