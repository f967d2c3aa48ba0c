//! The agent's watchdog thread. It has its own async runtime, so it runs while the agent's loops hang. It decides whether
//! the service manager's watchdog is fed, serves the agent's report, and handles SIGUSR1.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use super::{dump, liveness, process, report};
use crate::engine::Engine;

/// How many times the watchdog checks the agent's loops within one stall timeout.
const CHECKS_PER_TIMEOUT: u32 = 12;
/// A thread that is in uninterruptible sleep at this many consecutive checks is considered blocked on a disk or the kernel.
const BLOCKED_CHECKS: u32 = 3;
/// The minimum time between restarts. If a restart did not help, the cause may be outside the agent.
const RESTART_INTERVAL: Duration = Duration::from_secs(30 * 60);

impl Engine {
    /// Starts the watchdog thread of this process's agent; call it once. A loop is stalled after `timeout`. The thread calls
    /// `feed_watchdog` several times within each `timeout`, unless a restart is needed.
    ///
    /// # Errors
    /// The thread or the signal handler cannot be set up.
    pub fn start_agent_watchdog(&self, timeout: Duration, feed_watchdog: impl Fn() + Send + 'static) -> io::Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread().thread_name("dump").enable_all().build()?;
        let mut sigusr1_stream = {
            let _runtime_guard = runtime.enter();
            signal(SignalKind::user_defined1())?
        };
        let (engine, since_hang) = (self.clone(), dump::seconds_since_last_hang(self).map(Duration::from_secs));
        let run_watchdog = move || {
            let dump_on_signal = async {
                while sigusr1_stream.recv().await.is_some() {
                    let engine = engine.clone();
                    crate::spawn_blocking(move || dump::save(&engine, dump::SIGNAL_FILE)).await.ok();
                }
            };
            let loop_checks = check_loops(&engine, timeout, RestartPolicy::new(since_hang), feed_watchdog);
            runtime.block_on(async { tokio::join!(loop_checks, report::serve(&engine), dump_on_signal) });
        };
        std::thread::Builder::new().name("watchdog".to_owned()).spawn(run_watchdog).map(drop)
    }
}

async fn check_loops(engine: &Engine, timeout: Duration, mut policy: RestartPolicy, feed_watchdog: impl Fn()) {
    let (check_interval, pid) = (timeout / CHECKS_PER_TIMEOUT, std::process::id().cast_signed());
    let mut previous_verdict = Verdict::Healthy;
    loop {
        sleep(check_interval).await;
        // Advance the stall detector's clock by the fixed check interval instead of the measured time. The measured time would include any
        // time that the agent spent suspended, which is not a stall.
        liveness().advance(check_interval, timeout);
        let stalled_loops = liveness().stalls();
        let restart_decision = policy.decide(check_interval, (!stalled_loops.is_empty()).then(|| Stall::observe(pid)));
        if restart_decision != Verdict::Restart {
            feed_watchdog();
        }
        if restart_decision == std::mem::replace(&mut previous_verdict, restart_decision) {
            continue;
        }
        let stalled_loops = stalled_loops.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ");
        match restart_decision {
            Verdict::Healthy => tracing::info!("the agent's loops run again"),
            Verdict::Wait(reason) => {
                tracing::error!(stalls = stalled_loops, "the agent hangs, but is not restarted: {reason}")
            }
            Verdict::Restart => {
                tracing::error!(stalls = stalled_loops, "the agent hangs, and needs a restart");
                let engine = engine.clone();
                // Saving the debug dump is not awaited, because the watchdog thread must never wait for a disk.
                drop(crate::spawn_blocking(move || dump::save(&engine, dump::HANG_FILE)));
            }
        }
    }
}

/// The state of the agent's process, as reported by the kernel while a loop is stalled.
#[derive(Debug, Clone, Default)]
struct Stall {
    uninterruptible_threads: Vec<i32>,
    waits_for_other_process: bool,
    has_storage_error: bool,
}

impl Stall {
    fn observe(pid: i32) -> Self {
        let threads = process::list_threads(pid).into_iter();
        Self {
            uninterruptible_threads: threads.filter(|thread| thread.state == 'D').map(|thread| thread.id).collect(),
            waits_for_other_process: process::list_lock_holders(pid).iter().any(|holder_pid| *holder_pid != pid),
            has_storage_error: liveness().has_storage_error(),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Healthy,
    /// One of the agent's loops is stalled, but restarting the agent would not help.
    Wait(&'static str),
    Restart,
}

#[derive(Debug, Default)]
struct RestartPolicy {
    /// The time until a restart is allowed again.
    hold: Duration,
    stalled_checks: u32,
    /// The number of consecutive checks at which a thread was in uninterruptible sleep, by thread ID.
    blocked_checks: BTreeMap<i32, u32>,
}

impl RestartPolicy {
    fn new(since_last_hang: Option<Duration>) -> Self {
        Self { hold: RESTART_INTERVAL.saturating_sub(since_last_hang.unwrap_or(RESTART_INTERVAL)), ..Self::default() }
    }

    fn decide(&mut self, elapsed: Duration, stall: Option<Stall>) -> Verdict {
        self.hold = self.hold.saturating_sub(elapsed);
        let previous_counts = std::mem::take(&mut self.blocked_checks);
        let Some(stall) = stall else {
            self.stalled_checks = 0;
            return Verdict::Healthy;
        };
        self.stalled_checks = BLOCKED_CHECKS.min(self.stalled_checks + 1);
        let increment_count = |thread_id| {
            (thread_id, previous_counts.get(&thread_id).map_or(1, |check_count| check_count.saturating_add(1)))
        };
        self.blocked_checks = stall.uninterruptible_threads.into_iter().map(increment_count).collect();
        if stall.has_storage_error
            || self.blocked_checks.values().any(|check_count| *check_count >= self.stalled_checks)
        {
            Verdict::Wait("it waits for a disk or for the kernel")
        } else if stall.waits_for_other_process {
            Verdict::Wait("it waits for a lock that another process holds")
        } else if !self.hold.is_zero() {
            Verdict::Wait("the previous agent hung less than 30 minutes ago")
        } else {
            Verdict::Restart
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    fn blocked(thread: i32) -> Stall {
        Stall { uninterruptible_threads: vec![thread], ..Stall::default() }
    }

    #[test]
    fn watchdog_does_not_restart_an_agent_blocked_on_the_disk_or_on_another_process() {
        let full_disk = Stall { has_storage_error: true, ..Stall::default() };
        for stall in [blocked(7), full_disk, Stall { waits_for_other_process: true, ..Stall::default() }] {
            let mut policy = RestartPolicy::new(None);
            assert!((0..100).all(|_| matches!(policy.decide(MINUTE, Some(stall.clone())), Verdict::Wait(_))));
            assert_eq!(policy.decide(MINUTE, None), Verdict::Healthy);
        }
    }

    #[test]
    fn watchdog_restarts_hung_agent_despite_ordinary_disk_access() {
        let mut policy = RestartPolicy::new(None);
        policy.decide(MINUTE, Some(blocked(0)));
        assert!((1..100).all(|thread| policy.decide(MINUTE, Some(blocked(thread))) == Verdict::Restart));
    }

    #[test]
    fn watchdog_repeats_ineffective_restart_only_after_30_minutes() {
        let mut policy = RestartPolicy::new(Some(MINUTE));
        assert_eq!((2..100).find(|_| policy.decide(MINUTE, Some(Stall::default())) == Verdict::Restart), Some(30));
    }
}
