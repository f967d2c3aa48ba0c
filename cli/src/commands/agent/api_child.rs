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
/// A server that cannot listen exits within this time.
const STARTUP_TIME: Duration = Duration::from_secs(3);
/// Initial and maximum restart backoff: another process may be using the socket.
const RESTART_DELAY: Duration = Duration::from_secs(1);
const RESTART_DELAY_MAX: Duration = Duration::from_secs(60);

/// Keeps the API running for as long as this process runs.
pub(super) fn spawn_api_supervisor(node: &Node, args: &Agent) -> Result<()> {
    let group = args.api_group.clone();
    let (program, child_args, log) = (context::current_binary()?, api_args(node, args), args.log_file.clone());
    let supervise = move || {
        let mut restart_delay = RESTART_DELAY;
        loop {
            let started = Instant::now();
            let run = |_| Ok(run_api_process(&program, &child_args, log.as_deref())?);
            let error = match api::resolve_socket_gid(group.as_deref()).and_then(run) {
                Ok(status) => format!("the API server exited ({status}); see the agent's log"),
                Err(error) => format!("cannot start the API server: {error:#}"),
            };
            liveness().set_feature_error(FEATURE, Some(error));
            if started.elapsed() > RESTART_DELAY_MAX {
                restart_delay = RESTART_DELAY;
            }
            thread::sleep(restart_delay);
            restart_delay = (restart_delay * 2).min(RESTART_DELAY_MAX);
        }
    };
    // A dedicated thread, because the parent-death signal is sent when the spawning thread exits.
    thread::Builder::new().name("api".to_owned()).spawn(supervise).context("cannot start a thread for the API")?;
    Ok(())
}

fn run_api_process(program: &Path, child_args: &[OsString], log: Option<&Path>) -> io::Result<ExitStatus> {
    let mut command = Command::new(program);
    command.args(child_args).stdin(Stdio::null());
    // If the log cannot be opened, the child inherits standard error. The agent falls back to it too, and reports the failure.
    if let Some(Ok(log)) = log.map(|log| File::options().create(true).append(true).open(log)) {
        command.stderr(log);
    }
    let (mut child, started) = (command.spawn()?, Instant::now());
    while started.elapsed() < STARTUP_TIME {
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
    let flag = |name: &str, value: OsString| [OsString::from(name), value];
    let mut child_args = node.child_process_flags();
    child_args.push("api".into());
    child_args.extend(flag("--agent", std::process::id().to_string().into()));
    if let Some(group) = &args.api_group {
        child_args.extend(flag("--group", group.into()));
    }
    if let Some(mode) = args.api_mode {
        child_args.extend(flag("--mode", format!("{mode:o}").into()));
    }
    child_args
}
