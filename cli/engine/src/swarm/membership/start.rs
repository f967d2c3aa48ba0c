//! Connects to the running agent, or starts a new one detached from this command.
//!
//! The agent is an ordinary detached child and inherits the caller's network and UTS namespaces, so a node in a
//! namespace stays in it.

use std::fs::File;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use skep_cluster_transport::client::{Client, socket_path};
use tokio::process::Child;

use crate::ErrorKind;
use crate::engine::Engine;
use crate::error::{Error, Result};

/// The binary that runs an agent when given the arguments of `skep agent`: `skep`, or a program that calls
/// [`crate::dispatch`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AgentProgram {
    /// The path of the agent's binary.
    pub path: PathBuf,
    /// The agent's `--log-level`.
    pub log_level: String,
}

/// How long a starting agent may take to respond on its socket.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// The time between SIGTERM and SIGKILL.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// A connected agent, and its process if this command started it.
pub(super) struct Agent {
    /// The connection to the agent.
    pub(super) client: Client,
    /// The agent's process, if this command started it. The async runtime reaps it when it exits, however long the caller lives.
    started: Option<Child>,
}

impl Agent {
    /// Connects to the running agent, or starts a new one.
    pub(super) async fn connect_or_spawn(engine: &Engine, program: &AgentProgram) -> Result<Self> {
        let socket = socket_path(&engine.roots().run_root);
        if let Ok(client) = Client::connect(&socket).await {
            return Ok(Self { client, started: None });
        }
        let log = super::log::agent_log_path(engine);
        let log_offset = std::fs::metadata(&log).map_or(0, |metadata| metadata.len());
        let mut child = spawn_agent_process(engine, program, &log)?;
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            if let Ok(client) = Client::connect(&socket).await {
                return Ok(Self { client, started: Some(child) });
            }
            if let Some(exit_status) =
                child.try_wait().map_err(|failure| internal_error("cannot wait for the agent", &failure))?
            {
                let log_tail = read_last_log_lines(&log, log_offset);
                return Err(unavailable_error(format!(
                    "the swarm agent exited during startup ({exit_status}): {log_tail}"
                )));
            }
            if Instant::now() > deadline {
                terminate_agent_process(&mut child).await;
                let (socket, log) = (socket.display(), log.display());
                return Err(unavailable_error(format!("the swarm agent does not answer at {socket}: see {log}")));
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// After a failed command, stops an agent that was started for it, unless the agent is now in a swarm: a manager
    /// that outlasted the command's timeout continues in the background.
    pub(super) async fn stop_if_unused(mut self, engine: &Engine) {
        if let Some(child) = self.started.as_mut().filter(|_| !engine.is_in_swarm()) {
            terminate_agent_process(child).await;
        }
    }
}

async fn terminate_agent_process(child: &mut Child) {
    // A child that has already exited has no PID.
    let Some(Ok(pid)) = child.id().map(i32::try_from) else { return };
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGTERM).ok();
    if tokio::time::timeout(STOP_TIMEOUT, child.wait()).await.is_err() {
        child.kill().await.ok();
    }
}

fn spawn_agent_process(engine: &Engine, agent: &AgentProgram, log_path: &Path) -> Result<Child> {
    let engine_roots = engine.roots();
    if let Some(directory) = log_path.parent() {
        std::fs::create_dir_all(directory)
            .map_err(|failure| internal_error(&format!("cannot create {}", directory.display()), &failure))?;
    }
    // Capture the process's own output too, such as a panic message.
    let log_file =
        File::options().create(true).append(true).open(log_path).map_err(|failure| {
            internal_error(&format!("cannot open the agent's log {}", log_path.display()), &failure)
        })?;
    let log_level = if agent.log_level == "error" { "info" } else { &agent.log_level };
    // Keep this command line in sync with `reexec::dispatch`, which recognises an agent process by exactly these arguments.
    let mut command = Command::new(&agent.path);
    command
        .arg("--log-level")
        .arg(log_level)
        .arg("--root")
        .arg(&engine_roots.root)
        .arg("--run-root")
        .arg(&engine_roots.run_root)
        .arg("--cgroup-parent")
        .arg(&engine_roots.cgroup_parent)
        .args(["agent", "--exit-when-idle"])
        .stdin(Stdio::null())
        .stdout(
            log_file
                .try_clone()
                .map_err(|failure| internal_error("cannot duplicate the log's descriptor", &failure))?,
        )
        .stderr(log_file)
        .current_dir("/")
        // A separate process group shields the agent from the terminal's Ctrl-C. The agent leaves the session itself.
        .process_group(0);
    tokio::process::Command::from(command)
        .spawn()
        .map_err(|failure| internal_error("cannot start the swarm agent", &failure))
}

fn internal_error(context: &str, failure: &std::io::Error) -> Error {
    Error::new(ErrorKind::Internal, format!("{context}: {failure}"))
}

fn unavailable_error(message: String) -> Error {
    Error::new(ErrorKind::Unavailable, message)
}

/// The last lines of the agent's log after byte `start_offset`. A log shorter than that has been rotated, and is read from its start.
fn read_last_log_lines(log_path: &Path, start_offset: u64) -> String {
    let bytes = std::fs::read(log_path).unwrap_or_default();
    let text = String::from_utf8_lossy(
        usize::try_from(start_offset).ok().and_then(|offset| bytes.get(offset..)).unwrap_or(&bytes),
    );
    let lines: Vec<&str> = text.lines().rev().take(3).collect();
    match lines.is_empty() {
        true => format!("it wrote nothing to {}", log_path.display()),
        false => lines.into_iter().rev().collect::<Vec<_>>().join("; "),
    }
}
