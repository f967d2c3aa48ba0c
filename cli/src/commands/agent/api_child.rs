//! `agent --api`: docker's Engine API beside the agent.
//!
//! It is a process of its own. A panic ends this program, and clients can have it take all the memory and descriptors that it
//! may: neither is to be the agent's end. Another one is started then, and the kernel ends it with the agent.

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

/// How long after its end it is started again, at first and at most: somebody else may have its socket.
const PAUSE: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// Has the API served as long as this process runs.
///
/// # Errors
/// There is no such group.
pub(super) fn serve(node: &Node, args: &Agent) -> Result<()> {
    api::group(args.api_group.as_deref())?;
    let (program, words, log) = (context::own_program()?, words(node, args), args.log_file.clone());
    let keep = move || {
        let mut pause = PAUSE;
        loop {
            let begun = Instant::now();
            match run(&program, &words, log.as_deref()) {
                Ok(status) => tracing::warn!(%status, "the API has ended, and is started again"),
                Err(error) => tracing::warn!(%error, "the API cannot be started"),
            }
            if begun.elapsed() > PAUSE_MAX {
                pause = PAUSE;
            }
            thread::sleep(pause);
            pause = (pause * 2).min(PAUSE_MAX);
        }
    };
    // Of its own, as the kernel ends what a thread has started with that thread.
    thread::Builder::new().name("api".to_owned()).spawn(keep).context("cannot start a thread for the API")?;
    Ok(())
}

fn run(program: &Path, words: &[OsString], log: Option<&Path>) -> io::Result<ExitStatus> {
    let mut command = Command::new(program);
    command.args(words).stdin(Stdio::null());
    if let Some(log) = log {
        command.stderr(File::options().create(true).append(true).open(log)?);
    }
    command.status()
}

/// What makes this program the API of the same node.
fn words(node: &Node, args: &Agent) -> Vec<OsString> {
    let flag = |name: &str, value: OsString| [OsString::from(name), value];
    let mut words = node.flags();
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
