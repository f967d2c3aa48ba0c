//! Ends an exec process and the processes that it has started.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use nix::unistd::{Pid, getsid};
use skep_common::procfs::ProcessStat;

use crate::kernel::process::{ProcessId, signal_if_alive};

/// How long processes have to exit after each signal.
const GRACE: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Sends SIGHUP, SIGTERM and SIGKILL in turn to the processes in the session of `leader_pid` and to their descendants, until none is left.
pub(super) fn terminate_session(leader_pid: i32) {
    let mut session_processes = BTreeMap::new();
    for signal in [libc::SIGHUP, libc::SIGTERM, libc::SIGKILL] {
        let (started_at, mut must_send_signal) = (Instant::now(), true);
        while must_send_signal || started_at.elapsed() < GRACE {
            refresh_members(leader_pid, &mut session_processes);
            if session_processes.is_empty() {
                return;
            }
            for member in session_processes.values().filter(|_| must_send_signal || signal == libc::SIGKILL) {
                if let Err(error) = signal_if_alive(*member, signal) {
                    tracing::warn!(%error, pid = member.pid, "cannot signal a process of the exec");
                }
            }
            must_send_signal = false;
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

/// Updates the set of processes to terminate. A descendant in another session, as under `su`, stays in the set after its parent has exited.
fn refresh_members(leader_pid: i32, session_processes: &mut BTreeMap<i32, ProcessId>) {
    session_processes.retain(|_, member| member.is_alive());
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let mut processes: Vec<_> = pids.filter_map(|pid| Some((pid, ProcessStat::of(pid)?))).collect();
    // Parents come before their children.
    processes.sort_by_key(|(_, stat)| stat.start_ticks);
    for (pid, stat) in processes {
        let process = ProcessId { pid, start_time: stat.start_ticks };
        let is_in_session = getsid(Some(Pid::from_raw(pid))) == Ok(Pid::from_raw(leader_pid));
        if (is_in_session || session_processes.contains_key(&stat.parent)) && process.is_alive() {
            session_processes.insert(pid, process);
        }
    }
}
