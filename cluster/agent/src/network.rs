//! Reconciles the node's data plane with the latest network tables, one executor call at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use skep_cluster_model::NetworkId;
use skep_cluster_model::env::AgentEnv;
use skep_cluster_model::executor::{Executor, NetworkConfigResult, NodeNetwork};
use skep_cluster_model::traces::{TRACED, traced};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::Span;
use tracing::field::Empty;

use super::HealthState;

/// The minimum pause after applying a network change, so that further changes are batched. A change that arrives after this window is
/// applied at once.
const DEBOUNCE: Duration = Duration::from_millis(30);
const RETRY_MIN: Duration = Duration::from_millis(500);
const RETRY_MAX: Duration = Duration::from_secs(10);
/// Interval of the full resync, regardless of changes in between. It repairs outside changes to the data plane.
const RESYNC_INTERVAL: Duration = Duration::from_secs(10);

/// The current state of the node's data plane.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct DataPlaneStatus {
    /// IDs of the networks configured on the node.
    pub networks: BTreeSet<NetworkId>,
    /// The networks that should be configured but are not, and why.
    pub missing: BTreeMap<NetworkId, String>,
    /// The error of the last attempt to apply the node's network configuration, if that attempt failed without changing anything.
    pub error: Option<String>,
    /// The latest assignment set that is fully applied, apart from persistent failures.
    pub applied: Option<AssignmentSetId>,
}

/// Identifies a set of assignments.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct AssignmentSetId {
    /// The ID of the session in which the assignment set arrived.
    pub session_id: String,
    /// Identifies one version of this node's assignments within a session with the leader.
    pub name: String,
}

/// The desired network state of the node.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct DesiredNetwork {
    pub network: Arc<NodeNetwork>,
    /// The version of the leader's assignments from which this network configuration was built. `None` if the configuration was loaded from
    /// the worker's state directory.
    pub set: Option<AssignmentSetId>,
}

/// Schedules the periodic full check (resync) of the node's network configuration, which is triggered by passing unchanged network tables
/// to the executor. Configuration changes do not postpone a resync. A change that arrives before the resync is due is applied first.
#[derive(Debug, Default)]
struct ResyncSchedule {
    last_desired: Option<DesiredNetwork>,
    /// When the next resync is due; `None` during one.
    due: Option<Instant>,
    /// Whether the periodic network resync was already due when the last configuration change finished. If so, the resync runs next.
    is_overdue: bool,
}

impl ResyncSchedule {
    /// Returns the network configuration to apply next. This is the previous configuration if the periodic resync is overdue, and otherwise
    /// the result of `latest_state`.
    fn next_desired_state(&mut self, latest_state: impl FnOnce() -> Option<DesiredNetwork>) -> Option<DesiredNetwork> {
        let next_state = if std::mem::take(&mut self.is_overdue) { self.last_desired.clone() } else { latest_state() };
        let is_network_unchanged = self
            .last_desired
            .iter()
            .zip(&next_state)
            .all(|(last_desired, next_state)| Arc::ptr_eq(&last_desired.network, &next_state.network));
        if is_network_unchanged {
            self.due = None;
        }
        self.last_desired.clone_from(&next_state);
        next_state
    }

    /// The time from the end of an iteration to the next resync.
    fn time_until_resync(&mut self, ended_at: Instant) -> Duration {
        let resync_delay = self.due.get_or_insert(ended_at + RESYNC_INTERVAL).saturating_duration_since(ended_at);
        self.is_overdue = resync_delay.is_zero();
        resync_delay
    }
}

/// Applies each state from `desired` until `stop_token` is cancelled, and publishes the result in `data_plane`.
pub(super) async fn reconcile_data_plane(
    executor: Arc<dyn Executor>,
    AgentEnv { clock, measures: metrics, .. }: AgentEnv,
    health: HealthState,
    mut desired: watch::Receiver<Option<DesiredNetwork>>,
    data_plane: watch::Sender<DataPlaneStatus>,
    stop_token: CancellationToken,
) {
    let mut retry_delay = RETRY_MIN;
    // The network tables that were fully applied at the last check.
    let mut configured_network: Option<Arc<NodeNetwork>> = None;
    // The previous attempt's error.
    let mut previous_error: Option<String> = None;
    let mut resync_schedule = ResyncSchedule::default();
    let configure_network = |network: Arc<NodeNetwork>| {
        let (health, clock, executor) = (&health, clock.as_ref(), &executor);
        async move {
            health
                .observe_network_change(
                    clock,
                    &network,
                    skep_cluster_model::liveness::step(
                        "a change of the node's networks",
                        executor.configure_network(&network),
                    ),
                )
                .await
        }
    };
    loop {
        let started_at = clock.instant();
        let latest_state = resync_schedule.next_desired_state(|| desired.borrow_and_update().clone());
        let matches_configured_network = |latest_state: &DesiredNetwork| {
            configured_network
                .as_ref()
                .is_some_and(|configured_network| Arc::ptr_eq(configured_network, &latest_state.network))
        };
        let has_new_tables =
            latest_state.as_ref().is_some_and(|latest_state| !matches_configured_network(latest_state));
        if let Some(latest_state) = latest_state.as_ref().filter(|_| has_new_tables) {
            // No task may join a network that is about to be removed.
            let retained_networks: BTreeSet<&NetworkId> =
                latest_state.network.tables.networks.iter().map(|it| &it.id).collect();
            data_plane.send_if_modified(|status| {
                status.networks.retain(|id| retained_networks.contains(id));
                // Do not notify: no task waits for a network's removal.
                false
            });
        }
        let span = network_apply_span(has_new_tables);
        let wait_time = match latest_state {
            None => Duration::MAX,
            // Do not interrupt a change in progress, or the kernel's state would differ from the planned network configuration until the
            // next change.
            Some(DesiredNetwork { network, set: assignment_set }) => {
                match traced(span, configure_network(network.clone())).await {
                    Ok(NetworkConfigResult { missing: missing_networks, trouble: failure, changes }) => {
                        let elapsed = clock.instant().saturating_duration_since(started_at);
                        metrics.observe_network_apply(elapsed, if has_new_tables { 0 } else { changes });
                        configured_network = failure.is_none().then(|| network.clone());
                        if let Some(error) = &failure {
                            tracing::warn!(error, "not all of the node's networks could be configured");
                        }
                        let ready_networks =
                            network.tables.networks.iter().filter(|n| !missing_networks.contains_key(&n.id));
                        let networks = ready_networks.map(|n| n.id.clone()).collect();
                        // If a retry fails with the same error, count the assignment set as applied: a task drain that waits for this node
                        // would otherwise wait in vain.
                        let no_new_failure = failure.is_none() || failure == previous_error;
                        let new_status = DataPlaneStatus {
                            networks,
                            missing: missing_networks,
                            error: None,
                            applied: assignment_set,
                        };
                        data_plane.send_if_modified(|status| {
                            let applied_set =
                                if no_new_failure { new_status.applied.clone() } else { status.applied.clone() };
                            let new_status = DataPlaneStatus { applied: applied_set, ..new_status.clone() };
                            std::mem::replace(status, new_status.clone()) != new_status
                        });
                        retry_delay = if failure.is_some() { (retry_delay * 2).min(RETRY_MAX) } else { RETRY_MIN };
                        previous_error = failure;
                        if previous_error.is_some() { retry_delay } else { Duration::MAX }
                    }
                    Err(error) => {
                        tracing::warn!(%error, "the node's networks could not be configured");
                        let failure = Some(error.to_string());
                        data_plane.send_if_modified(|status| {
                            let is_modified = status.error != failure;
                            status.error = failure;
                            is_modified
                        });
                        retry_delay = (retry_delay * 2).min(RETRY_MAX);
                        retry_delay
                    }
                }
            }
        };
        let ended_at = clock.instant();
        let wait_time = resync_schedule.time_until_resync(ended_at).min(wait_time);
        tokio::select! {
            () = stop_token.cancelled() => return,
            () = clock.sleep(wait_time) => continue,
            // While the periodic resync is overdue, do not consume network configuration changes. They are applied in the iteration after
            // the resync.
            changed = desired.changed(), if !resync_schedule.is_overdue => if changed.is_err() { return },
        }
        if let Some(remaining_debounce) = DEBOUNCE.checked_sub(clock.instant().saturating_duration_since(ended_at)) {
            clock.sleep(remaining_debounce).await;
        }
    }
}

/// Resyncs are not traced, as there is one every few seconds.
fn network_apply_span(has_new_tables: bool) -> Span {
    match has_new_tables {
        true => tracing::info_span!(target: TRACED, "networks", error = Empty),
        false => Span::none(),
    }
}

#[cfg(test)]
mod tests {
    use async_trait::async_trait;
    use skep_cluster_model::env::ManualClock;
    use skep_cluster_model::executor::{Controller, ExecutorError};
    use skep_cluster_model::{AssignedNetwork, NetworkTables, NodeDescription, Task, TaskId};

    use super::*;

    /// A host on which creating the network `broken` fails once, or always.
    #[derive(Default)]
    struct Machine {
        attempts: std::sync::Mutex<u32>,
        never: bool,
        /// How often the same configuration was applied again, and the last configuration.
        resyncs: std::sync::Mutex<(u32, NodeNetwork)>,
    }

    #[async_trait]
    impl Executor for Machine {
        async fn describe(&self, _: &str) -> Result<NodeDescription, ExecutorError> {
            Ok(NodeDescription::default())
        }

        async fn configure_network(&self, network: &NodeNetwork) -> Result<NetworkConfigResult, ExecutorError> {
            let mut resyncs = self.resyncs.lock().unwrap();
            *resyncs = (resyncs.0 + u32::from(resyncs.1 == *network), network.clone());
            let mut attempts = self.attempts.lock().unwrap();
            *attempts += 1;
            let reason = "File exists".to_owned();
            Ok(match *attempts == 1 || self.never {
                true => NetworkConfigResult {
                    missing: [("broken".into(), reason.clone())].into(),
                    trouble: Some(reason),
                    ..NetworkConfigResult::default()
                },
                false => NetworkConfigResult::default(),
            })
        }

        fn controller(&self, _task: &Arc<Task>) -> Arc<dyn Controller> {
            unreachable!("networks have no tasks")
        }

        async fn present_tasks(&self) -> Result<Vec<TaskId>, ExecutorError> {
            Ok(Vec::new())
        }

        async fn look_up(&self, _name: &str) -> Result<Vec<std::net::IpAddr>, ExecutorError> {
            Ok(Vec::new())
        }

        async fn leave(&self) -> Result<(), ExecutorError> {
            Ok(())
        }
    }

    /// Two networks, in an assignment set called `name`.
    fn desired_network(name: &str) -> DesiredNetwork {
        let assigned = |id: &str| AssignedNetwork { id: id.into(), ..AssignedNetwork::default() };
        let networks = vec![assigned("broken"), assigned("healthy")];
        let tables = NetworkTables { networks, ..NetworkTables::default() };
        let network = Arc::new(NodeNetwork { tables, ..NodeNetwork::default() });
        DesiredNetwork { network, set: Some(AssignmentSetId { session_id: "s".to_owned(), name: name.to_owned() }) }
    }

    #[tokio::test]
    async fn permanently_failing_network_does_not_block_other_networks() {
        let (desired_tx, receiver) = watch::channel(Some(desired_network("1")));
        let (sender, mut status) = watch::channel(DataPlaneStatus::default());
        let stop = CancellationToken::new();
        let host = Arc::new(Machine { never: true, ..Machine::default() });
        let running = tokio::spawn(reconcile_data_plane(
            host,
            AgentEnv::system(),
            HealthState::default(),
            receiver,
            sender,
            stop.clone(),
        ));
        for name in ["1", "2"] {
            let newest = desired_network(name);
            desired_tx.send(Some(newest.clone())).unwrap();
            let applied_status = status.wait_for(|status| status.applied == newest.set).await.unwrap();
            assert_eq!((applied_status.networks.len(), applied_status.missing.len()), (1, 1));
        }
        stop.cancel();
        running.await.unwrap();
    }

    #[tokio::test]
    async fn failed_network_is_retried_while_other_networks_are_ready() {
        let newest = desired_network("1");
        let set = newest.set.clone();
        let (_desired_tx, receiver) = watch::channel(Some(newest));
        let (sender, mut status) = watch::channel(DataPlaneStatus::default());
        let stop = CancellationToken::new();
        let running = tokio::spawn(reconcile_data_plane(
            Arc::new(Machine::default()),
            AgentEnv::system(),
            HealthState::default(),
            receiver,
            sender,
            stop.clone(),
        ));
        status.changed().await.unwrap();
        let first = status.borrow_and_update().clone();
        assert_eq!(first.networks, ["healthy".into()].into());
        assert_eq!(first.missing["broken"], "File exists");
        assert_eq!((first.error, first.applied), (None, None));
        status.changed().await.unwrap();
        let second = status.borrow().clone();
        assert_eq!((second.networks.len(), second.applied), (2, set));
        assert!(second.missing.is_empty());
        stop.cancel();
        running.await.unwrap();
    }

    /// Advances the clock in small steps, letting other tasks run before each step.
    async fn pass(clock: &ManualClock, duration: Duration) {
        for _ in 0..duration.as_millis() / 5 {
            tokio::task::yield_now().await;
            clock.advance(Duration::from_millis(5));
        }
    }

    #[tokio::test]
    async fn frequent_network_changes_do_not_postpone_periodic_resync() {
        for interval in [Duration::from_secs(9), DEBOUNCE / 2] {
            let (desired_tx, receiver) = watch::channel(None);
            let (stop, clock) = (CancellationToken::new(), Arc::new(ManualClock::starting_at(0)));
            let host = Arc::new(Machine { attempts: 1.into(), ..Machine::default() });
            let env = AgentEnv { clock: clock.clone(), ..AgentEnv::system() };
            let status = watch::Sender::default();
            let running = tokio::spawn(reconcile_data_plane(
                host.clone(),
                env,
                HealthState::default(),
                receiver,
                status,
                stop.clone(),
            ));
            let last = (0..).take_while(|number| interval * *number < RESYNC_INTERVAL * 7 / 2).last().unwrap();
            for number in 0..=last {
                let network = NodeNetwork { data_path_addr: number.to_string(), ..NodeNetwork::default() };
                desired_tx.send(Some(DesiredNetwork { network: Arc::new(network), set: None })).unwrap();
                pass(&clock, interval).await;
            }
            pass(&clock, DEBOUNCE * 2).await;
            stop.cancel();
            running.await.unwrap();
            let (resyncs, applied) = host.resyncs.lock().unwrap().clone();
            assert_eq!((resyncs, applied.data_path_addr), (3, last.to_string()), "with changes every {interval:?}");
        }
    }
}
