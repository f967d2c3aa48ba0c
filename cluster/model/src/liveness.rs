//! The registry of an agent's loops, of what each waits for, and of its optional features that do not work.
//!
//! A loop is *stalled* if it blocks its thread, or stays in one [`step`], for longer than the limit. A loop that is idle or
//! [`waiting`] never is. Loops and waits have only static names, so a report cannot contain a user's data.
//!
//! Time passes only in [`Liveness::advance`]. It therefore stands still while the process or its machine is suspended.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::FutureExt;
use serde::{Deserialize, Serialize};

const BLOCKED: &str = "a call that blocks its thread";
const IDLE: &str = "its next event or timer";

tokio::task_local! {
    static CURRENT: (Liveness, Arc<Loop>);
}

/// The registry of one agent's long-running loops and failed optional features. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct Liveness(Arc<Registry>);

#[derive(Debug, Default)]
struct Registry {
    now_ms: AtomicU64,
    limit_ms: AtomicU64,
    next_id: AtomicU64,
    has_storage_error: AtomicBool,
    loops: Mutex<BTreeMap<u64, Arc<Loop>>>,
    failed_features: Mutex<BTreeMap<String, String>>,
}

#[derive(Debug, Default)]
struct Loop {
    name: &'static str,
    polled_ms: AtomicU64,
    is_being_polled: AtomicBool,
    waits: Mutex<BTreeMap<u64, Wait>>,
}

#[derive(Debug, Clone, Copy)]
struct Wait {
    subject: &'static str,
    since_ms: u64,
    must_end: bool,
}

/// Describes one operation that one of the agent's loops is waiting for.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LoopReport {
    /// The name under which the agent's long-running async task is monitored for stalls, such as `allocator`.
    pub name: String,
    /// A description of the operation that the monitored async task is waiting for, such as acquiring a lock.
    pub waits_for: String,
    /// How long the loop has been waiting.
    pub seconds: u64,
    /// Whether the wait has exceeded the stall limit.
    pub is_stalled: bool,
}

impl std::fmt::Display for LoopReport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the loop {:?} has waited {} s for {}", self.name, self.seconds, self.waits_for)
    }
}

impl Liveness {
    /// Advances the stall detector's internal clock by `elapsed`. Also sets how long a monitored async task may be blocked before it is
    /// reported as stalled.
    pub fn advance(&self, elapsed: Duration, stall_limit: Duration) {
        let to_millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        self.0.limit_ms.store(to_millis(stall_limit), SeqCst);
        self.0.now_ms.fetch_add(to_millis(elapsed), SeqCst);
    }

    /// Wraps a long-running `future` so that it is monitored for stalls under `name`. Monitoring ends when the returned future is dropped.
    pub fn watch<F: Future>(&self, name: &'static str, future: F) -> impl Future<Output = F::Output> + use<F> {
        let (liveness, loop_id) = (self.clone(), self.0.next_id.fetch_add(1, SeqCst));
        let loop_state = Arc::new(Loop { name, polled_ms: self.now_ms().into(), ..Loop::default() });
        lock(&self.0.loops).insert(loop_id, loop_state.clone());
        let mut future = Box::pin(CURRENT.scope((self.clone(), loop_state.clone()), future));
        let loop_guard = LoopGuard { liveness, id: loop_id };
        poll_fn(move |context| {
            loop_state.polled_ms.store(loop_guard.liveness.now_ms(), SeqCst);
            loop_state.is_being_polled.store(true, SeqCst);
            let result = future.as_mut().poll(context);
            loop_state.is_being_polled.store(false, SeqCst);
            result
        })
    }

    /// Reports everything that the agent's loops are waiting for.
    pub fn loops(&self) -> Vec<LoopReport> {
        self.report(false)
    }

    /// Returns the waits of the agent's loops that have exceeded the stall limit.
    pub fn stalls(&self) -> Vec<LoopReport> {
        self.report(true)
    }

    /// The stalled loops by name, with what each waits for.
    pub fn stalled_loops(&self) -> BTreeMap<String, String> {
        self.stalls().into_iter().map(|stall| (stall.name, stall.waits_for)).collect()
    }

    /// The optional features that do not work, with the reason.
    pub fn failed_features(&self) -> BTreeMap<String, String> {
        lock(&self.0.failed_features).clone()
    }

    /// Records why an optional feature does not work, or with `None` that it does. Changes are logged.
    pub fn set_feature_error(&self, feature: &'static str, error: Option<String>) {
        let previous_error = match error.clone() {
            Some(error) => lock(&self.0.failed_features).insert(feature.to_owned(), error),
            None => lock(&self.0.failed_features).remove(feature),
        };
        match error {
            _ if error == previous_error => {}
            Some(error) => tracing::warn!(feature, error, "the agent runs without an optional feature"),
            None => tracing::info!(feature, "an optional feature works again"),
        }
    }

    /// Whether Raft cannot write. Loops may then stall without a fault of the agent.
    pub fn has_storage_error(&self) -> bool {
        self.0.has_storage_error.load(SeqCst)
    }

    pub fn set_storage_error(&self, has_error: bool) {
        self.0.has_storage_error.store(has_error, SeqCst);
    }

    fn now_ms(&self) -> u64 {
        self.0.now_ms.load(SeqCst)
    }

    fn report(&self, only_stalls: bool) -> Vec<LoopReport> {
        let (now_ms, limit_ms) = (self.now_ms(), self.0.limit_ms.load(SeqCst));
        let mut reports = Vec::new();
        for loop_state in lock(&self.0.loops).values() {
            let active_waits = lock(&loop_state.waits);
            // Load the polling flag before the timestamp, so that a poll that has just started does not get the previous poll's time.
            let (is_polling, since_ms) = (loop_state.is_being_polled.load(SeqCst), loop_state.polled_ms.load(SeqCst));
            let loop_wait = Wait { subject: if is_polling { BLOCKED } else { IDLE }, since_ms, must_end: is_polling };
            for tracked_wait in
                active_waits.values().chain((is_polling || active_waits.is_empty()).then_some(&loop_wait))
            {
                let age_ms = now_ms.saturating_sub(tracked_wait.since_ms);
                let is_stalled = tracked_wait.must_end && age_ms > limit_ms;
                if is_stalled || !only_stalls {
                    let (name, waits_for) = (loop_state.name.to_owned(), tracked_wait.subject.to_owned());
                    reports.push(LoopReport { name, waits_for, seconds: age_ms / 1000, is_stalled });
                }
            }
        }
        reports
    }
}

/// Monitors `future` for stalls, using the same `Liveness` registry as the calling async task. Has no effect if the caller is not itself
/// monitored.
pub fn watch<F: Future>(name: &'static str, future: F) -> impl Future<Output = F::Output> {
    CURRENT.try_with(|(liveness, _)| liveness.clone()).unwrap_or_default().watch(name, future)
}

/// Marks `future` as an operation that does not depend on other hosts, and so must finish within the stall limit. If it takes longer, the
/// watchdog restarts the agent.
pub fn step<F: Future>(description: &'static str, future: F) -> impl Future<Output = F::Output> {
    track(description, true, future)
}

/// Labels `future` with `description` for diagnostics, without ever reporting it as stalled. Use this for waits of unbounded length, such
/// as for a Raft quorum or an image registry.
pub fn waiting<F: Future>(description: &'static str, future: F) -> impl Future<Output = F::Output> {
    track(description, false, future)
}

fn track<F: Future>(description: &'static str, has_time_limit: bool, future: F) -> impl Future<Output = F::Output> {
    let wait_guard = CURRENT.try_with(|(liveness_registry, loop_state)| {
        let wait_id = liveness_registry.0.next_id.fetch_add(1, SeqCst);
        lock(&loop_state.waits).insert(
            wait_id,
            Wait { subject: description, since_ms: liveness_registry.now_ms(), must_end: has_time_limit },
        );
        WaitGuard { state: loop_state.clone(), id: wait_id }
    });
    future.inspect(move |_| drop(wait_guard))
}

struct LoopGuard {
    liveness: Liveness,
    id: u64,
}

impl Drop for LoopGuard {
    fn drop(&mut self) {
        lock(&self.liveness.0.loops).remove(&self.id);
    }
}

struct WaitGuard {
    state: Arc<Loop>,
    id: u64,
}

impl Drop for WaitGuard {
    fn drop(&mut self) {
        lock(&self.state.waits).remove(&self.id);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(60);

    #[test]
    fn stall_detector_reports_overdue_local_work_but_not_idle_tasks_or_network_waits() {
        let (liveness, (finish, finished)) = (Liveness::default(), tokio::sync::oneshot::channel::<()>());
        let mut loops = Box::pin(liveness.watch("idle", async {
            let pulling = watch("task", async { waiting("a registry", pending::<()>()).await });
            futures::join!(pulling, watch("allocator", async { step("a lock", finished).await }))
        }));
        assert!((&mut loops).now_or_never().is_none());
        liveness.advance(LIMIT, LIMIT);
        assert_eq!((liveness.loops().len(), liveness.stalls().len()), (3, 0));
        liveness.advance(LIMIT, LIMIT);
        assert_eq!(liveness.stalled_loops(), [("allocator".to_owned(), "a lock".to_owned())].into());
        finish.send(()).unwrap();
        assert!((&mut loops).now_or_never().is_none());
        assert_eq!(liveness.stalls(), []);
        drop(loops);
        assert_eq!(liveness.loops(), []);
    }

    #[test]
    fn liveness_reports_loop_that_blocks_its_thread_as_stalled() {
        let liveness = Liveness::default();
        let blocking = liveness.watch("dispatcher", async {
            liveness.advance(LIMIT * 2, LIMIT);
            liveness.stalls()[0].to_string()
        });
        assert_eq!(blocking.now_or_never().unwrap(), format!("the loop \"dispatcher\" has waited 120 s for {BLOCKED}"));
    }
}
