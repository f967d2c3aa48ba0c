//! Reads the state of the agent's process from `/proc`. This needs no help from the agent, and never reads its memory.

use std::fs;

use serde::Serialize;
use skep_common::procfs::ProcessStat;

#[derive(Debug, Serialize)]
pub(super) struct Thread {
    pub id: i32,
    name: String,
    pub state: char,
    processor_ticks: u64,
    kernel_function: String,
}

pub(super) fn read_proc(path: &str) -> String {
    fs::read_to_string(format!("/proc/{path}")).unwrap_or_default().trim().to_owned()
}

pub(super) fn list_threads(pid: i32) -> Vec<Thread> {
    let entries = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let threads = entries.filter_map(|entry| {
        let thread_id = entry.file_name().to_str()?.parse().ok()?;
        let read_thread_file = |name: &str| read_proc(&format!("{pid}/task/{thread_id}/{name}"));
        let stat = ProcessStat::parse(&read_thread_file("stat"))?;
        let cpu_ticks = stat.user_ticks + stat.system_ticks;
        Some(Thread {
            id: thread_id,
            name: read_thread_file("comm"),
            state: stat.state,
            processor_ticks: cpu_ticks,
            kernel_function: read_thread_file("wchan"),
        })
    });
    threads.collect()
}

/// The processes that hold a file lock for which `pid` waits.
pub(super) fn list_lock_holders(pid: i32) -> Vec<i32> {
    parse_lock_holders(&read_proc("locks"), pid)
}

/// Finds the holders of the locks that `pid` waits for. In proc_locks(5), a waiter's line follows the holder's line and is marked with
/// `->`.
fn parse_lock_holders(locks: &str, pid: i32) -> Vec<i32> {
    let (mut holder_pid, mut holder_pids) = (None::<i32>, Vec::new());
    for line in locks.lines() {
        match line.split_ascii_whitespace().collect::<Vec<_>>()[..] {
            [_, "->", _, _, _, waiter_pid, ..] => {
                holder_pids.extend(holder_pid.filter(|_| waiter_pid.parse() == Ok(pid)))
            }
            [_, _, _, _, process, ..] => holder_pid = process.parse().ok(),
            _ => {}
        }
    }
    holder_pids.dedup();
    holder_pids
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_locks_parser_matches_waiter_with_lock_holder() {
        let locks = "1: FLOCK  ADVISORY  WRITE 12 00:1a:7 0 EOF\n2: FLOCK  ADVISORY  WRITE 34 fe:00:7 0 EOF\n\
                     2: -> FLOCK  ADVISORY  WRITE 56 fe:00:7 0 EOF\n2:  -> FLOCK  ADVISORY  READ 12 fe:00:7 0 EOF\n";
        assert_eq!([12, 56, 34].map(|pid| parse_lock_holders(locks, pid)), [vec![34], vec![34], vec![]]);
    }
}
