//! The reconciler trait, and the control loop that runs each reconciler on the leader.
//!
//! A [`Reconciler`] only computes changes from a [`View`] and a time. [`run_reconciler`] does the rest: it waits for a commit (or
//! for the time that the reconciler requested), debounces, calls the reconciler and proposes its changes. The first
//! commits after a pause, or after a service change, skip the debounce because a user is waiting for them. After a
//! conflict it calls the reconciler again with the newest view, so a reconciler need not know about other writers.
//!
//! A reconciler may cache which objects need no attention until they change ([`skep_cluster_store::ChangeReader`]). **Invariant:**
//! no cached state affects its decisions: a new leader's reconciler, which starts empty, decides the same.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use skep_cluster_api::{self as api, Object, StoreAction, StoreTransaction, object, store_action};
use skep_cluster_model::env::{AgentEnv, Clock};
use skep_cluster_model::error::format_error_chain;
use skep_cluster_model::liveness;
use skep_cluster_store::{
    AllocationLock, DebounceBypass, ProposeError, Store, TRANSACTION_ACTIONS_MAX, TransactionBatch, View,
    batch_into_transactions,
};
use skep_common::duration::nanoseconds;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use crate::volumes::inventory::SharedInventory;

/// A wall clock gain of this much between two decisions counts as a clock jump.
const CLOCK_JUMP_THRESHOLD: Duration = Duration::from_secs(1);

/// How often per debounce period to check for another commit, so that thousands of commits a second do not each wake
/// the loop.
const POLLS_PER_DEBOUNCE: u32 = 5;

/// Source of IDs for new objects: random in production, sequential in tests.
pub(crate) type IdSource<'a> = &'a mut dyn FnMut() -> String;

/// The changes that a reconciler wants, and when to call it again if nothing changes before.
#[derive(Debug, Default)]
pub struct Decision {
    /// Groups of actions, each applied atomically. One that is longer than [`TRANSACTION_ACTIONS_MAX`] is committed alone.
    pub changes: Vec<Vec<StoreAction>>,
    /// When to call the reconciler again, in nanoseconds since the epoch. If `None`, it is called only when the store changes.
    pub wake_at: Option<i64>,
}

impl Decision {
    /// Appends the store changes of `other` to this reconciler result, and also schedules the wake-up that `other` requested.
    pub(crate) fn merge_decision(&mut self, other: Self) {
        self.changes.extend(other.changes);
        other.wake_at.into_iter().for_each(|time_ns| self.schedule_wakeup(time_ns));
    }

    /// Adds a group with a single action.
    pub(crate) fn push_action(&mut self, action: StoreAction) {
        self.changes.push(vec![action]);
    }

    /// Requests a wakeup no later than `time_ns`.
    pub(crate) fn schedule_wakeup(&mut self, time_ns: i64) {
        self.wake_at = Some(self.wake_at.map_or(time_ns, |at| at.min(time_ns)));
    }
}

/// Reconciles one aspect of the swarm.
pub trait Reconciler: Send + 'static {
    /// The reconciler's name in log messages.
    fn name(&self) -> &'static str;

    /// The changes that `view` requires at `now_ns`. Free of side effects, and deterministic except for new IDs.
    fn decide(&mut self, view: &View, now_ns: i64, ids: IdSource<'_>) -> Decision;

    /// Called when the wall clock has jumped forward since the last decision: it was set, or the host was suspended.
    fn clock_was_set(&mut self, _now_ns: i64) {}

    /// The inventory of volumes, if the decisions also depend on that.
    fn inventory(&self) -> Option<&SharedInventory> {
        None
    }

    /// The lock to hold from computing changes until they are committed, if other components allocate the same resources.
    fn turn(&self) -> Option<&AllocationLock> {
        None
    }
}

/// Timing of [`run_reconciler`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReconcileTiming {
    /// The period without commits that must pass before the reconciler runs.
    pub debounce: Duration,
    /// The longest time that debouncing may delay a reconciler run, measured from the first unprocessed store commit.
    pub debounce_max: Duration,
    /// Up to this many changes after an idle period, or a service change, bypass the debounce.
    pub at_once: usize,
    /// The minimum idle period after which changes bypass the debounce.
    pub pause: Duration,
    /// Delay before the reconciler runs again after its transaction conflicted with another write.
    pub conflict_pause: Duration,
    /// Pause after a proposal that was rejected for another reason.
    pub retry: Duration,
}

impl Default for ReconcileTiming {
    fn default() -> Self {
        Self {
            debounce: Duration::from_millis(50),
            debounce_max: Duration::from_secs(1),
            at_once: 8,
            pause: Duration::from_millis(500),
            conflict_pause: Duration::from_millis(5),
            retry: Duration::from_millis(500),
        }
    }
}

/// Runs the reconciler until `cancel` fires (when this manager loses leadership). If it cannot continue, for example
/// because the store has stopped, it fires `cancel` itself.
pub(crate) async fn run_reconciler(
    reconciler: impl Reconciler,
    store: Arc<dyn Store>,
    env: AgentEnv,
    timing: ReconcileTiming,
    cancel: CancellationToken,
) {
    let span = tracing::info_span!("reconciler", reconciler.name = reconciler.name());
    liveness::watch(reconciler.name(), reconcile_loop(reconciler, store, env, timing, cancel.clone()))
        .instrument(span.clone())
        .await;
    if !cancel.is_cancelled() {
        tracing::error!(parent: &span, "the reconciler cannot continue");
        cancel.cancel();
    }
}

async fn reconcile_loop(
    mut reconciler: impl Reconciler,
    store: Arc<dyn Store>,
    env: AgentEnv,
    timing: ReconcileTiming,
    cancel: CancellationToken,
) {
    let AgentEnv { clock, random: rng, measures: metrics, .. } = &env;
    let mut view_rx = store.watch();
    let inventory = reconciler.inventory().cloned().unwrap_or_default();
    let mut inventory_rx = inventory.watch();
    let mut last_decision_time = (clock.instant(), clock.now_ns());
    let mut actions_max = TRANSACTION_ACTIONS_MAX;
    let mut debounce_bypass = DebounceBypass::new(timing.at_once);
    loop {
        let allocation_lock = match reconciler.turn() {
            // Stop waiting on cancellation, because an unresolved proposal can keep the allocation lock after leadership is lost.
            Some(allocation_lock) => {
                match cancel
                    .run_until_cancelled(liveness::step("the allocation lock", allocation_lock.clone().lock_owned()))
                    .await
                {
                    None => return,
                    lock_guard => lock_guard,
                }
            }
            None => None,
        };
        view_rx.mark_unchanged();
        inventory_rx.mark_unchanged();
        let (view, start_time, now_ns) = (store.view(), clock.instant(), clock.now_ns());
        let max_expected_elapsed = start_time.saturating_duration_since(last_decision_time.0) + CLOCK_JUMP_THRESHOLD;
        if now_ns.saturating_sub(last_decision_time.1) > nanoseconds(max_expected_elapsed) {
            tracing::warn!("the system clock jumped forward, or the host was suspended");
            reconciler.clock_was_set(now_ns);
        }
        last_decision_time = (start_time, now_ns);
        let rng = rng.clone();
        let decide_task = env.run_blocking(move || (reconciler.decide(&view, now_ns, &mut || rng.id()), reconciler));
        let Ok((decision, returned_reconciler)) = decide_task.await else { return };
        reconciler = returned_reconciler;
        let elapsed = clock.instant().saturating_duration_since(start_time);
        metrics.record_reconcile_latency(reconciler.name(), elapsed);
        if elapsed >= timing.debounce {
            // Stop skipping the debounce when deciding takes longer than the debounce itself, as it does in a large swarm.
            debounce_bypass.discard_remaining_bypasses();
        }
        let wake_at = decision.wake_at;
        // Cancel safe: the next leader waits for proposals in flight.
        let commit_outcome = tokio::select! {
            () = cancel.cancelled() => return,
            commit_outcome = commit_decision(store.as_ref(), decision, actions_max, &env, timing) => commit_outcome,
        };
        drop(allocation_lock);
        match commit_outcome {
            CommitOutcome::Done => actions_max = TRANSACTION_ACTIONS_MAX,
            CommitOutcome::Smaller => {
                // Smaller transactions conflict less often and eventually fit the size limit, so the retries terminate.
                actions_max = (actions_max / 2).max(1);
                tokio::select! {
                    () = cancel.cancelled() => return,
                    () = clock.sleep(timing.conflict_pause) => continue,
                }
            }
            CommitOutcome::Retry => {
                tokio::select! {
                    () = cancel.cancelled() => return,
                    () = clock.sleep(timing.retry) => continue,
                }
            }
            CommitOutcome::Stop => return,
        }
        let quiet_since = clock.instant();
        let wake_time = wake_at.map(|at| UNIX_EPOCH + Duration::from_nanos(at.max(0).unsigned_abs()));
        // Also wait on the monotonic clock: setting the wall clock back would delay the timer, and an idle swarm has no commit to wake the
        // loop.
        let wake_delay = wake_at.map(|at| Duration::from_nanos(at.saturating_sub(now_ns).max(0).unsigned_abs()));
        tokio::select! {
            () = cancel.cancelled() => return,
            changed = liveness::waiting("a change of the store", view_rx.changed()) => if changed.is_err() { return },
            _ = inventory_rx.changed() => {}
            () = clock.sleep_until(wake_time.unwrap_or(UNIX_EPOCH)), if wake_time.is_some() => continue,
            () = clock.sleep(wake_delay.unwrap_or_default()), if wake_delay.is_some() => continue,
        }
        let has_paused = clock.instant().saturating_duration_since(quiet_since) >= timing.pause;
        if !debounce_bypass.try_skip_debounce(&view_rx.borrow(), clock.instant(), has_paused) {
            // Cancel safe: both arms only wait.
            tokio::select! {
                biased;
                () = cancel.cancelled() => return,
                () = wait_for_commit_pause(&mut view_rx, &mut debounce_bypass, clock.as_ref(), timing) => {}
            }
        }
    }
}

/// Debounces the reconciler: waits until the store has had no commits for a short period. Returns early if `bypass` reports an urgent
/// change.
async fn wait_for_commit_pause(
    watch: &mut tokio::sync::watch::Receiver<Arc<View>>,
    bypass: &mut DebounceBypass,
    clock: &dyn Clock,
    timing: ReconcileTiming,
) {
    let deadline = clock.instant() + timing.debounce_max;
    loop {
        let quiet_period = timing.debounce.min(deadline.saturating_duration_since(clock.instant()));
        let next_commit = async {
            clock.sleep(timing.debounce / POLLS_PER_DEBOUNCE).await;
            watch.changed().await
        };
        tokio::select! {
            biased;
            () = clock.sleep(quiet_period) => return,
            // An error means that the store was dropped. Just return, because the reconciler loop detects this too.
            changed = next_commit => if changed.is_err() { return },
        }
        if bypass.poll_urgent_change(&watch.borrow(), clock.instant()) {
            return;
        }
    }
}

enum CommitOutcome {
    Done,
    /// Retry with smaller transactions.
    Smaller,
    Retry,
    Stop,
}

/// The tasks that the actions create or update, with their new states.
fn task_states_in_actions(actions: &[StoreAction]) -> Vec<(String, api::TaskState)> {
    let task_id_and_state = |action: &StoreAction| match action.action.as_ref()? {
        store_action::Action::Create(Object { object: Some(object::Object::Task(task)), .. })
        | store_action::Action::Update(Object { object: Some(object::Object::Task(task)), .. }) => {
            let state = task.status.as_ref().map_or(api::TaskState::New, api::TaskStatus::state);
            Some((task.id.clone(), state))
        }
        _ => None,
    };
    actions.iter().filter_map(task_id_and_state).collect()
}

/// Resubmits a transaction until its outcome is known. Running the reconciler again before that could get both decisions applied.
async fn submit_until_resolved(
    store: &dyn Store,
    transaction: StoreTransaction,
    clock: &dyn Clock,
    retry_delay: Duration,
) -> Result<u64, ProposeError> {
    loop {
        match liveness::step("the outcome of a proposal", store.submit(transaction.clone())).await {
            Err(error @ ProposeError::NoQuorum) => {
                tracing::warn!(
                    error = format_error_chain(&error),
                    "no quorum to commit the reconciler's changes; retrying"
                )
            }
            final_result => return final_result,
        }
        clock.sleep(retry_delay).await;
    }
}

async fn commit_decision(
    store: &dyn Store,
    reconciler_output: Decision,
    actions_max: usize,
    env: &AgentEnv,
    timing: ReconcileTiming,
) -> CommitOutcome {
    for TransactionBatch { actions, units: change_count } in
        batch_into_transactions(reconciler_output.changes, actions_max)
    {
        let action_count = actions.len();
        let task_states =
            if tracing::enabled!(tracing::Level::DEBUG) { task_states_in_actions(&actions) } else { Vec::new() };
        let transaction = StoreTransaction { actions, request_id: env.random.id(), ..StoreTransaction::default() };
        match submit_until_resolved(store, transaction, env.clock.as_ref(), timing.retry).await {
            Ok(version) => {
                tracing::debug!(count = action_count, version, "committed");
                for (id, state) in task_states {
                    let _task_span = tracing::debug_span!("task", task.id = %id).entered();
                    tracing::debug!(state = state.as_str_name(), "decided");
                }
            }
            Err(ProposeError::Conflict(error)) => {
                tracing::debug!(error = format_error_chain(&error), "write conflict; reconciling again");
                return CommitOutcome::Smaller;
            }
            Err(ProposeError::TooLarge { .. } | ProposeError::NotYet(_)) if change_count > 1 => {
                return CommitOutcome::Smaller;
            }
            // Drop a change that is too large or that the swarm does not support yet. A retry would fail again, and would block the
            // reconciler's other changes.
            Err(error @ (ProposeError::TooLarge { .. } | ProposeError::NotYet(_))) => {
                tracing::error!(
                    count = action_count,
                    error = format_error_chain(&error),
                    "dropped a decision that cannot be committed"
                );
            }
            Err(error @ (ProposeError::NoQuorum | ProposeError::NotLeader { .. } | ProposeError::Full(_))) => {
                tracing::warn!(error = format_error_chain(&error), "cannot commit the reconciler's changes");
                return CommitOutcome::Retry;
            }
            Err(error @ ProposeError::Stopped(_)) => {
                tracing::error!(error = format_error_chain(&error), "cannot commit the reconciler's changes");
                return CommitOutcome::Stop;
            }
        }
    }
    CommitOutcome::Done
}

#[cfg(test)]
#[path = "reconciler_tests.rs"]
mod tests;
