//! Runs a firewall's command-line tool.

use std::fs::File;
use std::io::{self, Read, Seek};
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use rustix::fs::{MemfdFlags, memfd_create};
use skep_common::subprocess::wait_or_kill;

use crate::ErrorKind;
use crate::error::{Error, Result};

const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
const TIMEOUT: Duration = Duration::from_secs(120);
const OUTPUT_BYTES_MAX: u64 = 64 << 20;

pub(super) fn is_installed(program: &str) -> bool {
    PATH.split(':').any(|directory| Path::new(directory).join(program).is_file())
}

/// Runs a program and returns its output. Fails if the program fails.
pub(crate) fn run(program: &str, arguments: &[&str]) -> Result<String> {
    let failure_reason = match run_with_timeout(program, arguments) {
        Ok((Some(status), output)) if status.success() => return Ok(output),
        Ok((Some(status), output)) => format!("{output} ({status})"),
        Ok((None, _)) => "it timed out".to_owned(),
        Err(error) => error.to_string(),
    };
    Err(Error::new(ErrorKind::Unavailable, format!("`{program} {}` failed: {failure_reason}", arguments.join(" "))))
}

fn run_with_timeout(program: &str, arguments: &[&str]) -> io::Result<(Option<ExitStatus>, String)> {
    // Collect the output in a memfd, because a full pipe would block the child process.
    let mut file = File::from(memfd_create("output", MemfdFlags::CLOEXEC)?);
    let mut command = Command::new(program);
    command.args(arguments).env_clear().env("PATH", PATH).stdin(Stdio::null());
    let status = wait_or_kill(&mut command.stdout(file.try_clone()?).stderr(file.try_clone()?).spawn()?, TIMEOUT)?;
    let mut output = Vec::new();
    file.rewind()?;
    file.take(OUTPUT_BYTES_MAX).read_to_end(&mut output)?;
    Ok((status, String::from_utf8_lossy(&output).trim().to_owned()))
}
