//! Runs the image builder's commands, and stops them when the connection to the manager ends.

use std::process::{Child, ChildStdout, Command};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How many poll intervals a builder gets to clean up after its subprocesses.
const CLEANUP_POLLS: u32 = 500;

static STATE: Mutex<State> = Mutex::new(State { running: Vec::new(), is_stopped: false });

struct State {
    /// The child processes that have not been reaped, and whose PIDs therefore cannot have been reused.
    running: Vec<Pid>,
    is_stopped: bool,
}

fn state() -> MutexGuard<'static, State> {
    STATE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Ends running builds and exports, and lets no others start. Call it before the process exits.
pub(crate) fn stop_programs() {
    state().is_stopped = true;
    // The subprocesses end first, so that the builder sees a failed build and removes its containers and files.
    let subprocess_pids = descendants(&state().running);
    terminate(&subprocess_pids);
    for _ in (0..CLEANUP_POLLS).take_while(|_| !subprocess_pids.is_empty() && !state().running.is_empty()) {
        std::thread::sleep(POLL_INTERVAL);
    }
    let process_registry = state();
    terminate(&descendants(&process_registry.running));
    terminate(&process_registry.running);
}

fn terminate(pids: &[Pid]) {
    for pid in pids {
        kill_process(*pid, Signal::TERM).ok();
    }
}

/// The descendant processes of `root_pids`; empty if `ps` cannot be run. A separate process group is not used instead, because it would cut
/// a builder off from the terminal.
fn descendants(root_pids: &[Pid]) -> Vec<Pid> {
    if root_pids.is_empty() {
        return Vec::new();
    }
    let Ok(ps_output) = Command::new("ps").args(["-A", "-o", "pid=", "-o", "ppid="]).output() else {
        return Vec::new();
    };
    let parse_row = |row: &str| {
        let mut pids = row.split_whitespace().map(|pid| Pid::from_raw(pid.parse().ok()?));
        Some((pids.next()??, pids.next()??))
    };
    let mut rows: Vec<(Pid, Pid)> = String::from_utf8_lossy(&ps_output.stdout).lines().filter_map(parse_row).collect();
    let mut descendant_pids = Vec::new();
    while let Some(row) =
        rows.iter().position(|(_, parent_pid)| root_pids.contains(parent_pid) || descendant_pids.contains(parent_pid))
    {
        descendant_pids.push(rows.swap_remove(row).0);
    }
    descendant_pids
}

/// A running program, which is killed when this is dropped.
pub(super) struct Program {
    child: Child,
    name: String,
}

impl Program {
    /// Starts the command as a child process. `name` describes the command in errors.
    pub(super) fn start(command: &mut Command, name: String) -> Result<Self> {
        let mut process_registry = state();
        ensure!(!process_registry.is_stopped, "the connection has ended");
        let child = command.spawn().with_context(|| format!("cannot run `{name}`"))?;
        process_registry.running.push(Pid::from_child(&child));
        Ok(Self { child, name })
    }

    pub(super) fn take_output(&mut self) -> Result<ChildStdout> {
        self.child.stdout.take().with_context(|| format!("cannot read the output of `{}`", self.name))
    }

    /// Waits for the program, which must succeed.
    pub(super) fn finish(mut self) -> Result<()> {
        loop {
            let mut process_registry = state();
            if let Some(status) = self.child.try_wait()? {
                process_registry.running.retain(|pid| *pid != Pid::from_child(&self.child));
                ensure!(status.success(), "`{}` failed ({status})", self.name);
                return Ok(());
            }
            drop(process_registry);
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        state().running.retain(|pid| *pid != Pid::from_child(&self.child));
        self.child.kill().ok();
        self.child.wait().ok();
    }
}
