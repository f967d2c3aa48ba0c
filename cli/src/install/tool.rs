//! Finds and runs the host's administration programs.

use std::path::PathBuf;
use std::process::{Command, Output, Stdio};

use anyhow::{Context, Result, ensure};

/// Directories searched after `PATH`, which lacks them under `su` and in package scripts.
const DIRECTORIES: [&str; 6] = ["/usr/sbin", "/usr/bin", "/sbin", "/bin", "/usr/lib/systemd", "/lib/systemd"];

/// The path of an administration tool, such as `systemctl`, that is installed on the host.
pub(super) struct Tool(PathBuf);

impl Tool {
    pub(super) fn find_in_path(name: &str) -> Option<Self> {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let search_dirs =
            std::env::split_paths(&path).filter(|it| it.is_absolute()).chain(DIRECTORIES.map(PathBuf::from));
        search_dirs.map(|directory| directory.join(name)).find(|path| path.is_file()).map(Self)
    }

    pub(super) fn find_or_fail(name: &str) -> Result<Self> {
        Self::find_in_path(name).with_context(|| format!("{name} is not installed"))
    }

    /// Runs the tool and returns its standard output. Fails if the tool fails.
    pub(super) fn run_for_stdout(&self, arguments: &[&str]) -> Result<String> {
        let Output { status, stdout, stderr } = self.run_and_capture_output(arguments)?;
        let (stdout, stderr) = (String::from_utf8_lossy(&stdout), String::from_utf8_lossy(&stderr));
        let reason = if stderr.trim().is_empty() { stdout.trim() } else { stderr.trim() };
        ensure!(status.success(), "`{} {}` failed ({status}): {reason}", self.0.display(), arguments.join(" "));
        Ok(stdout.trim().to_owned())
    }

    /// Runs the tool and returns whether it exited successfully.
    pub(super) fn exits_successfully(&self, arguments: &[&str]) -> bool {
        self.run_and_capture_output(arguments).is_ok_and(|output| output.status.success())
    }

    fn run_and_capture_output(&self, arguments: &[&str]) -> Result<Output> {
        let output = Command::new(&self.0).args(arguments).env("LC_ALL", "C").stdin(Stdio::null()).output();
        output.with_context(|| format!("cannot run {}", self.0.display()))
    }
}
