//! `agent --api`: runs the Docker Engine API as a supervised child process of the agent.
//!
//! It is a separate process because a panic aborts the process, and clients can exhaust its memory and file
//! descriptors; neither may take down the agent. The API is restarted when it exits, and the kernel terminates it when
//! the agent exits.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use skep_engine::agent::liveness;

use crate::args::system::Agent;
use crate::commands::api;
use crate::context::{self, Node};

pub(super) const FEATURE: &str = "api";
/// An API server that cannot listen on its socket exits within this time after it starts.
const STARTUP_TIME: Duration = Duration::from_secs(3);
/// Initial and maximum restart backoff: another process may be using the socket.
const RESTART_DELAY: Duration = Duration::from_secs(1);
const RESTART_DELAY_MAX: Duration = Duration::from_secs(60);

/// Keeps the API running for as long as this process runs.
pub(super) fn spawn_api_supervisor(node: &Node, args: &Agent) -> Result<()> {
    let socket_group = args.api_group.clone();
    let (binary_path, child_args, log_file) = (context::current_binary()?, api_args(node, args), args.log_file.clone());
    let supervise_api = move || {
        let mut restart_delay = RESTART_DELAY;
        loop {
            let started_at = Instant::now();
            let run_api = |_| Ok(run_api_process(&binary_path, &child_args, log_file.as_deref())?);
            let error = match api::resolve_socket_gid(socket_group.as_deref()).and_then(run_api) {
                Ok(status) => format!("the API server exited ({status}); see the agent's log"),
                Err(error) => format!("cannot start the API server: {error:#}"),
            };
            liveness().set_feature_error(FEATURE, Some(error));
            if started_at.elapsed() > RESTART_DELAY_MAX {
                restart_delay = RESTART_DELAY;
            }
            thread::sleep(restart_delay);
            restart_delay = (restart_delay * 2).min(RESTART_DELAY_MAX);
        }
    };
    // A dedicated thread, because the parent-death signal is sent when the spawning thread exits.
    thread::Builder::new().name("api".to_owned()).spawn(supervise_api).context("cannot start a thread for the API")?;
    Ok(())
}

fn run_api_process(binary_path: &Path, child_args: &[OsString], log_file: Option<&Path>) -> io::Result<ExitStatus> {
    let mut command = Command::new(binary_path);
    command.args(child_args).stdin(Stdio::null());
    // If the log cannot be opened, the child inherits standard error. The agent falls back to it too, and reports the failure.
    if let Some(Ok(log_file)) = log_file.map(|log_file| File::options().create(true).append(true).open(log_file)) {
        command.stderr(log_file);
    }
    let (mut child, started_at) = (command.spawn()?, Instant::now());
    while started_at.elapsed() < STARTUP_TIME {
        if let Some(status) = child.try_wait()? {
            return Ok(status);
        }
        thread::sleep(STARTUP_TIME / 30);
    }
    liveness().set_feature_error(FEATURE, None);
    child.wait()
}

/// The arguments that run this binary as the API server of the same node.
fn api_args(node: &Node, args: &Agent) -> Vec<OsString> {
    let flag_with_value = |name: &str, value: OsString| [OsString::from(name), value];
    let mut child_args = node.child_process_flags();
    child_args.push("api".into());
    child_args.extend(flag_with_value("--agent", std::process::id().to_string().into()));
    if let Some(group) = &args.api_group {
        child_args.extend(flag_with_value("--group", group.into()));
    }
    if let Some(mode) = args.api_mode {
        child_args.extend(flag_with_value("--mode", format!("{mode:o}").into()));
    }
    child_args
}
