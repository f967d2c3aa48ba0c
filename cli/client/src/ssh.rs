//! Starts `skep remote` on a host through the user's `ssh`, and checks its greeting.

use std::io::{self, BufRead, BufReader, Read};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};
use skep_common::subprocess::wait_or_kill;

use crate::destination::Destination;
use crate::message::{GREETING, PROTOCOL};
use crate::{Connection, VERSION};

/// The shell script that starts ssh. ssh stays in the terminal's process group so that it can prompt. It ignores SIGINT and SIGQUIT,
/// because Ctrl-C is meant for the remote command.
const LOCAL_SCRIPT: &str = r#"command -v ssh >/dev/null || { echo "ssh is not in PATH: install OpenSSH's client" >&2; exit 255; }; trap '' INT QUIT; exec ssh "$@""#;
/// The command that ssh runs on the host. It is quoted so that any login shell passes it to `sh` unchanged.
const REMOTE_COMMAND: &str = "sh -c 'PATH=$PATH:/usr/local/bin:/usr/bin; exec skep remote'";
const OPTIONS: [&str; 5] = ["-T", "-x", "-oConnectTimeout=10", "-oClearAllForwardings=yes", "-oRemoteCommand=none"];
/// The maximum number of bytes that login scripts may print before the greeting.
const NOISE_BYTES_MAX: u64 = 1 << 20;
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// An ssh process, which ends when this is dropped.
pub(crate) struct Ssh {
    child: Child,
    /// Is signalled once all errors of ssh have been printed.
    errors_printed: Receiver<()>,
}

impl Ssh {
    /// Starts ssh. Also returns a function that waits for the greeting. That function returns `None` if ssh exits first.
    pub(crate) fn start(
        destination: &Destination,
    ) -> Result<(Self, impl FnOnce() -> Result<Option<Connection>> + use<>)> {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", LOCAL_SCRIPT, "sh"]).args(OPTIONS);
        command
            .args(destination.user.iter().flat_map(|user| ["-l", user]))
            .args(destination.port.map(|port| format!("-p{port}")));
        command.args(["--", &destination.host, REMOTE_COMMAND]);
        // ssh makes its stderr non-blocking, so it must not share ours.
        let spawn_result = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let mut child = spawn_result.context("cannot start ssh")?;
        let (Some(stdin), Some(stdout), Some(stderr)) = (child.stdin.take(), child.stdout.take(), child.stderr.take())
        else {
            bail!("ssh has no pipes");
        };
        let (sender, errors_printed) = mpsc::channel();
        thread::spawn(move || {
            io::copy(&mut BufReader::new(stderr), &mut io::stderr()).ok();
            sender.send(())
        });
        let wait_for_greeting = move || {
            let mut stdout = BufReader::new(stdout);
            Ok(read_greeting(&mut stdout)?.then(|| Connection::new(stdout, stdin)))
        };
        Ok((Self { child, errors_printed }, wait_for_greeting))
    }

    /// Returns an error that explains why ssh exited without a greeting.
    pub(crate) fn explain_exit(&mut self) -> anyhow::Error {
        let status = wait_or_kill(&mut self.child, EXIT_TIMEOUT).ok().flatten();
        self.errors_printed.recv_timeout(EXIT_TIMEOUT).ok();
        anyhow!(match status.and_then(|status| status.code()) {
            Some(255) | None => "ssh cannot connect or log in",
            Some(127) => "skep is not installed there: it is not in PATH, /usr/local/bin or /usr/bin",
            Some(_) =>
                "`skep remote` did not start: upgrade skep there if it lacks that command. Otherwise log in as root, or \
                 allow the account to run it with sudo and no password",
        })
    }

    /// Waits briefly for ssh to log out, and kills it otherwise. Call this after closing the connection.
    pub(crate) fn wait(mut self) {
        wait_or_kill(&mut self.child, EXIT_TIMEOUT).ok();
    }
}

impl Drop for Ssh {
    fn drop(&mut self) {
        if let Ok(None) = self.child.try_wait() {
            // Use SIGTERM, so that ssh restores the terminal if it is prompting for a password.
            kill_process(Pid::from_child(&self.child), Signal::TERM).ok();
            wait_or_kill(&mut self.child, EXIT_TIMEOUT).ok();
        }
    }
}

/// Skips the output of login scripts. Returns whether the greeting line of `skep remote` arrived.
fn read_greeting(input: impl BufRead) -> Result<bool> {
    let mut input = input.take(NOISE_BYTES_MAX);
    for line in input.by_ref().split(b'\n') {
        let line = String::from_utf8_lossy(&line?).into_owned();
        let Some((protocol, version)) = line.split_once(GREETING).and_then(|(_, rest)| rest.split_once(' ')) else {
            continue;
        };
        ensure!(
            protocol.parse() == Ok(PROTOCOL),
            "it runs skep {} with remote protocol {}, but this is skep {VERSION} with protocol {PROTOCOL}: use the \
             client of the manager's release",
            version.escape_debug(),
            protocol.escape_debug()
        );
        return Ok(true);
    }
    ensure!(input.limit() > 0, "the account's login scripts print more than 1 MiB");
    Ok(false)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn ssh_greeting_is_found_after_banner_and_protocol_mismatch_is_rejected() {
        let text = format!("Welcome\nno newline{GREETING}{PROTOCOL} 9.9.9\nframes");
        let mut rest = text.as_bytes();
        assert!(read_greeting(&mut rest).unwrap());
        assert_eq!(rest, b"frames");
        assert!(!read_greeting(&b"Welcome\n"[..]).unwrap());
        assert!(read_greeting(BufReader::new(io::repeat(b'x'))).is_err());
        for protocol in [PROTOCOL - 1, PROTOCOL + 1] {
            let error = read_greeting(format!("{GREETING}{protocol} 9.9.9\n").as_bytes()).unwrap_err().to_string();
            assert!(error.contains("skep 9.9.9") && error.contains(VERSION), "{error}");
        }
    }
}
