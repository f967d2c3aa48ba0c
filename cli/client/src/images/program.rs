//! Runs the builder's commands so that they end with the connection.

use std::fs;
use std::process::{Child, ChildStdout, Command};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};

const POLL_INTERVAL: Duration = Duration::from_millis(10);

static STATE: Mutex<State> = Mutex::new(State { running: Vec::new(), is_stopped: false });

struct State {
    /// The programs that have not been reaped, so that their IDs cannot have been reused.
    running: Vec<Pid>,
    is_stopped: bool,
}

fn state() -> MutexGuard<'static, State> {
    STATE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Ends running builds and exports, and lets no others start. Call it before the process exits.
pub fn stop_programs() {
    let mut locked = state();
    locked.is_stopped = true;
    locked.running.iter().copied().for_each(terminate_tree);
}

/// Sends SIGTERM to a process and, on Linux, to its descendants. A process group would cut them off from the terminal.
fn terminate_tree(pid: Pid) {
    let threads = fs::read_dir(format!("/proc/{}/task", pid.as_raw_nonzero())).into_iter().flatten().flatten();
    let children: String = threads.filter_map(|it| fs::read_to_string(it.path().join("children")).ok()).collect();
    children.split_whitespace().filter_map(|child| Pid::from_raw(child.parse().ok()?)).for_each(terminate_tree);
    kill_process(pid, Signal::TERM).ok();
}

/// A running program, which is killed when this is dropped.
pub(super) struct Program {
    child: Child,
    name: String,
}

impl Program {
    /// `name` describes the command in errors.
    pub(super) fn start(command: &mut Command, name: String) -> Result<Self> {
        let mut state = state();
        ensure!(!state.is_stopped, "the connection has ended");
        let child = command.spawn().with_context(|| format!("cannot run `{name}`"))?;
        state.running.push(Pid::from_child(&child));
        Ok(Self { child, name })
    }

    pub(super) fn take_output(&mut self) -> Result<ChildStdout> {
        self.child.stdout.take().with_context(|| format!("cannot read the output of `{}`", self.name))
    }

    /// Waits for the program, which must succeed.
    pub(super) fn finish(mut self) -> Result<()> {
        loop {
            let mut state = state();
            if let Some(status) = self.child.try_wait()? {
                state.running.retain(|pid| *pid != Pid::from_child(&self.child));
                ensure!(status.success(), "`{}` failed ({status})", self.name);
                return Ok(());
            }
            drop(state);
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
