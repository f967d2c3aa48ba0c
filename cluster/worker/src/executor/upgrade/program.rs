//! Runs a skep binary or a system tool with a time limit.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;
use std::{io, thread};

use nix::errno::Errno;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use skep_common::error::{Error, Result};
use skep_common::human::ellipsis;

use super::{MESSAGE_CHARS_MAX, failure};

/// Runs a program that has to succeed, logs its warnings, and returns its output.
pub(super) fn run(program: &Path, arguments: &[&str], timeout: Duration) -> Result<String> {
    let mut command = Command::new(program);
    command.args(arguments).env_remove("NOTIFY_SOCKET").stdout(Stdio::piped()).stderr(Stdio::piped());
    let child = spawn(command.process_group(0))?;
    let (process_group, (sender, receiver)) = (Pid::from_raw(child.id().cast_signed()), mpsc::channel());
    let wait_thread = thread::Builder::new().spawn(move || sender.send(child.wait_with_output()).ok());
    let name = format!("`{} {}`", program.display(), arguments.join(" "));
    let Ok(output) = receiver.recv_timeout(timeout) else {
        killpg(process_group, Signal::SIGKILL).ok();
        wait_thread.map_err(Error::file("wait for", program))?;
        return Err(failure(format!("{name} did not finish within {} s", timeout.as_secs())));
    };
    let output = output.map_err(Error::file("wait for", program))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    if !output.status.success() {
        return Err(failure(format!(
            "{name} failed ({}): {}",
            output.status,
            ellipsis(stderr.trim(), MESSAGE_CHARS_MAX)
        )));
    }
    stderr.lines().for_each(|line| tracing::warn!("{name}: {line}"));
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Starts a program that this process may just have written.
pub(super) fn spawn(command: &mut Command) -> Result<Child> {
    let mut attempts = 0..50;
    loop {
        match command.stdin(Stdio::null()).spawn() {
            Ok(child) => return Ok(child),
            // A child that another thread has forked still has the file open, until it executes its own program.
            Err(error) if error.kind() == io::ErrorKind::ExecutableFileBusy && attempts.next().is_some() => {
                thread::sleep(Duration::from_millis(20));
            }
            Err(error) => {
                let program = command.get_program().display();
                return Err(failure(format!("cannot execute {program}: {error}{}", remedy(&error))));
            }
        }
    }
}

fn remedy(error: &io::Error) -> &'static str {
    match error.raw_os_error().map(Errno::from_raw) {
        Some(Errno::EPERM) => {
            ". If fapolicyd is active, it allows only programs from rpms: install the rpm there, and run \
             `systemctl restart skep-agent`"
        }
        _ => "",
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn upgrade_subprocess_that_hangs_times_out() {
        let error = run(Path::new("sh"), &["-c", "sleep 1000; :"], Duration::from_millis(50)).unwrap_err();
        assert!(error.to_string().contains("did not finish"), "{error}");
    }
}
