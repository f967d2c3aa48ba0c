//! Runs on the leader and collects the health data needed to detect swarm problems. It tracks in memory when each problem started, and
//! writes nothing to the Raft store.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures::{StreamExt, stream};
use skep_cluster_api::Problem;
use skep_cluster_model::env::AgentEnv;
use skep_cluster_model::timing::Timing;
use skep_cluster_model::{NodeId, Service};
use skep_cluster_store::raft::RaftNode;
use skep_cluster_store::{Store, View};
use tokio_util::sync::CancellationToken;

use super::managers::ManagerReport;
use super::probes::Probe;
use super::{Evaluation, Reports, evaluate};
use crate::logs::LogBroker;
use crate::releases::probe::needs_probe;
use crate::routes::RouteResolver;
use crate::status::node_reports::NodeReports;
use crate::volumes::inventory::SharedInventory;

/// How often problems are evaluated in the background. This is the precision of a problem's start time when no client requests the list.
const IDLE_INTERVAL: Duration = Duration::from_secs(30);
const PROBE_PAUSE: Duration = Duration::from_secs(1);
/// How many services are probed at once.
const PROBE_PARALLELISM: usize = 8;

/// Monitors the swarm for problems during one leader term. Clones share their state.
#[derive(Clone)]
pub struct Monitor {
    store: Arc<dyn Store>,
    /// The Raft node; `None` in tests, where the store is not replicated.
    raft: Option<Arc<RaftNode>>,
    env: AgentEnv,
    timing: Timing,
    nodes: NodeReports,
    inventory: SharedInventory,
    started: Instant,
    /// The results of test connections to the routes' ports, and the recent task failures. Unlike `history`, this mutex is only locked
    /// briefly.
    gathered: Arc<Mutex<Reports>>,
    /// The problems found by earlier calls to `evaluate`, used to track when each one started. This mutex stays locked while problems are
    /// evaluated.
    history: Arc<Mutex<History>>,
}

#[derive(Default)]
struct History {
    routes: RouteResolver,
    /// The problems that have not ended, by kind and object ID.
    open: BTreeMap<(String, String), Problem>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Monitor {
    pub fn new(store: Arc<dyn Store>, env: AgentEnv, timing: Timing, node_reports: NodeReports) -> Self {
        let started_at = env.clock.instant();
        Self {
            store,
            raft: None,
            env,
            timing,
            nodes: node_reports,
            inventory: SharedInventory::default(),
            started: started_at,
            gathered: Arc::default(),
            history: Arc::default(),
        }
    }

    pub fn with_raft(self, raft: Arc<RaftNode>) -> Self {
        Self { raft: Some(raft), ..self }
    }

    pub fn with_inventory(self, inventory: SharedInventory) -> Self {
        Self { inventory, ..self }
    }

    pub fn node_reports(&self) -> &NodeReports {
        &self.nodes
    }

    /// Lists the problems. It takes time in proportion to the swarm's size.
    pub fn evaluate(&self) -> Evaluation {
        let mut history = lock(&self.history);
        let (view, now_ns) = (self.store.view(), self.env.clock.now_ns());
        let mut reports = lock(&self.gathered).clone();
        reports.nodes = self.nodes.snapshot();
        reports.inventory = self.inventory.get();
        reports.managers = self.manager_reports(&view);
        reports.is_store_frozen = self.raft.as_ref().is_some_and(|raft| raft.storage_error().is_some());
        reports.routes = history.routes.resolve(&view);
        let mut evaluation = evaluate(&view, &reports, now_ns);
        let mut previously_open = std::mem::take(&mut history.open);
        for problem in &mut evaluation.problems {
            let key = (problem.kind.clone(), problem.object_id.clone());
            let previous_since_ns = previously_open.remove(&key).map(|open_problem| open_problem.since_ns);
            let candidate_start_times = [Some(problem.since_ns), previous_since_ns, view.problem_opened_ns(problem)];
            problem.since_ns =
                candidate_start_times.into_iter().flatten().filter(|time_ns| *time_ns > 0).fold(now_ns, i64::min);
            problem.is_silenced = view.is_silenced(problem, now_ns);
            history.open.insert(key, problem.clone());
        }
        history.open.extend(previously_open.into_iter().filter(|(_, problem)| evaluation.is_unknown(problem)));
        evaluation
    }

    fn manager_reports(&self, view: &View) -> BTreeMap<NodeId, ManagerReport> {
        let Some(raft) = &self.raft else { return BTreeMap::new() };
        let is_new_leader =
            self.env.clock.instant().saturating_duration_since(self.started) < self.timing.quorum_loss_timeout();
        let voters = raft.members().into_iter().filter(|member| member.voter);
        let reports = voters.map(|member| {
            let error = match member.raft_id == raft.id() {
                true => raft.storage_error(),
                false => {
                    view.node(&member.node_id).and_then(|node| Some(node.manager_status.as_ref()?.trouble.clone()))
                }
            };
            let report = match (raft.is_member_reachable(member.raft_id), error.filter(|error| !error.is_empty())) {
                (_, Some(error)) => ManagerReport::CannotWrite(error),
                (true, None) => ManagerReport::Working,
                (false, None) if is_new_leader => ManagerReport::Pending,
                (false, None) => ManagerReport::Unreachable,
            };
            (member.node_id.into(), report)
        });
        reports.collect()
    }

    /// Records task failures and probes the ports of routes until this leader's term ends.
    pub async fn run(self, broker: LogBroker, stop_token: CancellationToken) {
        // Cancel safe: all of the monitor's state is in memory, and is discarded when the leadership term ends.
        tokio::select! {
            biased;
            () = stop_token.cancelled() => {}
            () = self.record_failures() => {}
            () = self.probe_routes(&broker) => {}
            () = self.evaluate_periodically() => {}
        }
    }

    async fn record_failures(&self) {
        let mut store_watch = self.store.watch();
        loop {
            let view = store_watch.borrow_and_update().clone();
            lock(&self.gathered).failures.record(&view);
            drop(view);
            if store_watch.changed().await.is_err() {
                return;
            }
        }
    }

    async fn evaluate_periodically(&self) {
        loop {
            self.env.clock.sleep(IDLE_INTERVAL).await;
            lock(&self.gathered).failures.expire(&self.store.view(), self.env.clock.now_ns());
            let monitor = self.clone();
            if let Err(error) = self.env.run_blocking(move || drop(monitor.evaluate())).await {
                tracing::warn!(%error, "cannot list the swarm's problems");
            }
        }
    }

    async fn probe_routes(&self, broker: &LogBroker) {
        let mut store_watch = self.store.watch();
        loop {
            store_watch.mark_unchanged();
            let all_passed = self.probe_due_services(broker).await;
            self.env.clock.sleep(PROBE_PAUSE).await;
            if all_passed && store_watch.changed().await.is_err() {
                return;
            }
        }
    }

    /// Test-connects to the route ports of each service that has not been tested yet or is due for a retry. Returns true if there is
    /// nothing left to test, because all services passed earlier or the proxy is disabled.
    async fn probe_due_services(&self, broker: &LogBroker) -> bool {
        let (view, now) = (self.store.view(), self.env.clock.instant());
        let mut probes = lock(&self.gathered).probes.clone();
        probes.retain(|id, probe| view.services().get(id).is_some_and(|service| probe.is_current(&view, service)));
        lock(&self.gathered).probes.clone_from(&probes);
        if view.enabled_proxy().is_none() {
            return true;
        }
        let routed_services = view.services().values().filter(|service| needs_probe(&view, service));
        let due_services =
            routed_services.filter(|service| probes.get(&service.id).is_none_or(|probe| probe.is_due(now)));
        let probe_futures: Vec<_> = due_services.map(|service| self.probe_service(broker, &view, service)).collect();
        let count = stream::iter(probe_futures).buffer_unordered(PROBE_PARALLELISM).count().await;
        count == 0 && probes.values().all(|probe| probe.has_passed())
    }

    async fn probe_service(&self, broker: &LogBroker, view: &View, service: &Service) {
        if let Some(probe) = Box::pin(Probe::run(broker, self.env.clock.as_ref(), view, service)).await {
            lock(&self.gathered).probes.insert(service.id.clone(), Arc::new(probe));
        }
    }
}
