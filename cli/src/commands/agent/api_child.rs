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

use crate::args::system::Agent;
use crate::commands::api;
use crate::context::{self, Node};

/// Initial and maximum restart backoff: another process may be using the socket.
const RESTART_DELAY: Duration = Duration::from_secs(1);
const RESTART_DELAY_MAX: Duration = Duration::from_secs(60);

/// Keeps the API running for as long as this process runs.
///
/// # Errors
/// The socket's group does not exist.
pub(super) fn spawn_api_supervisor(node: &Node, args: &Agent) -> Result<()> {
    api::resolve_socket_gid(args.api_group.as_deref())?;
    let (program, words, log) = (context::current_binary()?, api_args(node, args), args.log_file.clone());
    let keep = move || {
        let mut pause = RESTART_DELAY;
        loop {
            let begun = Instant::now();
            match run_api_process(&program, &words, log.as_deref()) {
                Ok(status) => tracing::warn!(%status, "the API server exited; restarting it"),
                Err(error) => tracing::warn!(%error, "cannot start the API server"),
            }
            if begun.elapsed() > RESTART_DELAY_MAX {
                pause = RESTART_DELAY;
            }
            thread::sleep(pause);
            pause = (pause * 2).min(RESTART_DELAY_MAX);
        }
    };
    // A dedicated thread, because the parent-death signal is sent when the spawning thread exits.
    thread::Builder::new().name("api".to_owned()).spawn(keep).context("cannot start a thread for the API")?;
    Ok(())
}

fn run_api_process(program: &Path, words: &[OsString], log: Option<&Path>) -> io::Result<ExitStatus> {
    let mut command = Command::new(program);
    command.args(words).stdin(Stdio::null());
    if let Some(log) = log {
        command.stderr(File::options().create(true).append(true).open(log)?);
    }
    command.status()
}

/// The arguments that run this binary as the API server of the same node.
fn api_args(node: &Node, args: &Agent) -> Vec<OsString> {
    let flag = |name: &str, value: OsString| [OsString::from(name), value];
    let mut words = node.child_process_flags();
    words.push("api".into());
    words.extend(flag("--agent", std::process::id().to_string().into()));
    if let Some(group) = &args.api_group {
        words.extend(flag("--group", group.into()));
    }
    if let Some(mode) = args.api_mode {
        words.extend(flag("--mode", format!("{mode:o}").into()));
    }
    words
}
