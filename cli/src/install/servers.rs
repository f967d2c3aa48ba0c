//! Restarts the API servers that still run a binary which an upgrade has replaced.
//!
//! An API server that runs the old binary must be restarted: it drops settings that it does not know, and it never becomes idle while a
//! client streams events. The server processes are found by scanning `/proc`, because earlier versions do not record that they are running.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, geteuid};
use skep_common::procfs::start_ticks;

use super::systemd;
use crate::args::Command;
use crate::args::usage::parse_command_line;
use crate::parse::listen::Address;

/// The socket of the API server that `system dial-stdio` starts on demand. It is in the run root.
pub(crate) const DIAL_STDIO_SOCKET: &str = "dial-stdio.sock";
/// How long to wait for a server to exit. It is well above the time that a server gives its requests to finish.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);

/// A `skep api` or `skep dashboard` whose binary was replaced.
struct OutdatedServer {
    pid: i32,
    start_ticks: u64,
    command: &'static str,
    /// Whether an agent, a socket activator or the next client starts a new server when this one exits.
    is_respawned: bool,
}

/// Restarts the current user's API servers whose executable has been replaced by `binary`. Returns a warning for each server that still
/// runs the old executable.
pub(crate) fn restart_outdated(binary: &Path) -> Result<Vec<String>> {
    let binary = fs::canonicalize(binary)?;
    let pids = fs::read_dir("/proc")?.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    let servers: Vec<OutdatedServer> = pids.filter_map(|pid| OutdatedServer::inspect(pid, &binary)).collect();
    // Request all restarts first, so that the servers drain their connections concurrently.
    let restart_results: Vec<Result<()>> = servers.iter().map(OutdatedServer::request_restart).collect();
    let warnings = servers.iter().zip(restart_results).filter_map(|(server, request_result)| {
        let error = request_result.and_then(|()| server.wait_for_exit()).err()?;
        Some(format!(
            "restart `skep {}` (pid {}), which still runs the old version: {error:#}",
            server.command, server.pid
        ))
    });
    Ok(warnings.collect())
}

impl OutdatedServer {
    fn inspect(pid: i32, binary: &Path) -> Option<Self> {
        let start_ticks = start_ticks(pid)?;
        let process = Path::new("/proc").join(pid.to_string());
        if !is_superseded(&process, binary) {
            return None;
        }
        let command_line = fs::read(process.join("cmdline")).ok()?;
        let arguments = command_line.strip_suffix(b"\0")?.split(|byte| *byte == 0);
        let arguments: Vec<OsString> = arguments.map(|argument| OsStr::from_bytes(argument).to_owned()).collect();
        // Filter cheaply first, because parsing a command line is slow and a host may have thousands of helper processes.
        arguments.iter().find(|argument| *argument == "api" || *argument == "dashboard")?;
        let (command, is_respawned) = match parse_command_line(&arguments).ok()?.command? {
            Command::Api(api) => {
                let uses_dial_stdio =
                    matches!(&api.listen[..], [Address::Unix(path)] if path.ends_with(DIAL_STDIO_SOCKET));
                ("api", api.listen_stdin || api.agent.is_some() || uses_dial_stdio)
            }
            Command::Dashboard(_) => ("dashboard", false),
            _ => return None,
        };
        Some(Self { pid, start_ticks, command, is_respawned })
    }

    fn is_running(&self) -> bool {
        start_ticks(self.pid) == Some(self.start_ticks)
    }

    fn request_restart(&self) -> Result<()> {
        if !self.is_respawned && systemd::api_pid()? == Some(self.pid) {
            return systemd::restart_api();
        }
        if !self.is_running() {
            return Ok(());
        }
        ensure!(self.is_respawned, "skep did not start it");
        match kill(Pid::from_raw(self.pid), Signal::SIGTERM) {
            Ok(()) | Err(Errno::ESRCH) => Ok(()),
            Err(error) => bail!("cannot signal it: {error}"),
        }
    }

    fn wait_for_exit(&self) -> Result<()> {
        let deadline = Instant::now() + EXIT_TIMEOUT;
        while self.is_running() {
            ensure!(Instant::now() < deadline, "it does not exit");
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(())
    }
}

/// Whether the process is this user's, and `binary` has replaced its executable. In a container, the same path names another file.
fn is_superseded(proc_dir: &Path, binary: &Path) -> bool {
    let read_file_id = |path: &Path| fs::metadata(path).map(|metadata| (metadata.dev(), metadata.ino())).ok();
    let link = fs::read_link(proc_dir.join("exe")).unwrap_or_default();
    let deleted_path = link.as_os_str().as_bytes().strip_suffix(b" (deleted)").map(OsStr::from_bytes);
    deleted_path.is_some_and(|path| skep_engine::installation::release::installed_binary(Path::new(path)) == binary)
        && fs::metadata(proc_dir).is_ok_and(|directory| directory.uid() == geteuid().as_raw())
        && read_file_id(&proc_dir.join("root").join(binary.strip_prefix("/").unwrap_or(binary))) == read_file_id(binary)
}
