//! What the agent knows about the health of its own node: for heartbeats, `skep info` and `/health`.
//!
//! The agent's background loops store their results here, so reading the node's health never waits for a disk, a lock file or another
//! process.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use skep_cluster_api::{NodeFinding, NodeFindings, NodeHealth};
use skep_cluster_model::env::{AgentEnv, Clock};
use skep_cluster_model::executor::{Executor, ExecutorError, Finding, NetworkConfigResult, NodeNetwork};
use skep_cluster_model::report_limits::{bounded, bounded_findings, bounded_text};
use skep_cluster_model::timing::Timing;
use skep_cluster_model::{Node, NodeCondition};
use skep_common::duration::nanoseconds;

use super::worker::LocalTasks;

/// Network changes that keep failing for this many milliseconds (before the time scale is applied) are reported.
const NETWORK_FAILURE_MS: u64 = 5000;
/// A network change that has not ended after this many milliseconds is reported. The first change in a large swarm is slow.
const NETWORK_HANG_MS: u64 = 120_000;
/// A certificate renewal error expires after this many milliseconds. A renewal that is not retried by then is no longer needed, for example
/// because a clock was corrected.
const RENEWAL_ERROR_MS: u64 = 120_000;
/// The pause between two measurements of the host.
const MEASURE_INTERVAL: Duration = Duration::from_secs(10);

/// The node's health. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct HealthState {
    timing: Timing,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    disk_error: Option<String>,
    network: NetworkState,
    /// The executor's last measurement of the host's health.
    host: Option<NodeHealth>,
    findings: Option<NodeFindings>,
    certificate_expires_ns: i64,
    /// Why the last renewal of the node's certificate failed, and when.
    renewal_error: Option<(String, Instant)>,
}

#[derive(Debug, Default)]
struct NetworkState {
    /// When the network change in progress started.
    started: Option<Instant>,
    has_succeeded: bool,
    /// Failures that prevent any change to the networks.
    all: Failure,
    /// Failures that affect only part of the network configuration. A network's definition may cause them on every node, so this node still
    /// accepts tasks.
    part: Failure,
    /// The ingress network is missing although clients need it.
    ingress: Failure,
}

/// A series of failed attempts.
#[derive(Debug, Default)]
struct Failure {
    since: Option<Instant>,
    /// The last error, set once the attempts have been failing for long enough to be reported.
    error: Option<String>,
}

impl HealthState {
    /// The health of a node about which nothing is known yet.
    pub fn new(timing: Timing) -> Self {
        Self { timing, state: Arc::default() }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the expiry of the node's certificate. A new certificate clears any renewal error.
    pub fn set_certificate_expiry(&self, expires_ns: i64) {
        let mut health_state = self.lock();
        if std::mem::replace(&mut health_state.certificate_expires_ns, expires_ns) != expires_ns {
            health_state.renewal_error = None;
        }
    }

    /// Records the outcome of a renewal of the node's certificate.
    pub fn set_renewal_error(&self, error: Option<String>, now: Instant) {
        self.lock().renewal_error = error.map(|error| (error, now));
    }

    pub(super) fn set_disk_error(&self, error: Option<String>) {
        self.lock().disk_error = error;
    }

    /// Runs `apply_change`, which applies `network`, and records how it went.
    pub(super) async fn observe_network_change(
        &self,
        clock: &dyn Clock,
        network: &NodeNetwork,
        apply_change: impl Future<Output = Result<NetworkConfigResult, ExecutorError>>,
    ) -> Result<NetworkConfigResult, ExecutorError> {
        let started_at = clock.instant();
        self.lock().network.started = Some(started_at);
        let apply_result = apply_change.await;
        let (now, limit) = (clock.instant(), self.timing.scaled_millis(NETWORK_FAILURE_MS));
        let update_failure = |failure: &mut Failure, error: Option<String>| {
            failure.since = error.is_some().then(|| failure.since.unwrap_or(started_at));
            failure.error = error.filter(|_| failure.since.is_some_and(|failing_since| now >= failing_since + limit));
        };
        let network_state = &mut self.lock().network;
        network_state.started = None;
        update_failure(&mut network_state.all, apply_result.as_ref().err().map(ToString::to_string));
        if let Ok(config_result) = &apply_result {
            network_state.has_succeeded = true;
            update_failure(&mut network_state.part, config_result.trouble.clone());
            update_failure(&mut network_state.ingress, ingress_error(network, config_result));
        }
        apply_result
    }

    /// The error that prevents the node from changing any of its networks, if there is one.
    fn network_error(&self, now: Instant) -> Option<String> {
        let hang_timeout = self.timing.scaled_millis(NETWORK_HANG_MS);
        let network = &self.lock().network;
        match network.started.is_some_and(|started_at| now >= started_at + hang_timeout) {
            true => Some(format!("a change has not ended after {} seconds", hang_timeout.as_secs())),
            false => network.all.error.clone(),
        }
    }

    /// Why the node can start no task, with a text that is empty if it can. The disk comes first, as it also makes network changes fail.
    pub fn condition(&self, now: Instant) -> (NodeCondition, String) {
        let disk_error = self.lock().disk_error.clone();
        let (condition, text) = match (disk_error, self.network_error(now)) {
            (Some(error), _) => (NodeCondition::DiskError, error),
            (_, Some(error)) => (NodeCondition::NetworkError, format!("{}{error}", Node::NETWORK_ERROR_PREFIX)),
            _ => (NodeCondition::Normal, String::new()),
        };
        (condition, bounded_text(&text))
    }

    /// Why a load balancer should send no clients to the node, even if it takes tasks.
    pub fn serving_error(&self) -> Option<String> {
        let network = &self.lock().network;
        match &network.ingress.error {
            Some(error) => Some(format!("the ingress network is not set up: {}", bounded_text(error))),
            None => (!network.has_succeeded).then(|| "the node's networks are not set up yet".to_owned()),
        }
    }

    /// Builds the node health report that is sent with a heartbeat.
    pub(super) fn report(&self, env: &AgentEnv) -> NodeHealth {
        let network_error = self.network_error(env.clock.instant()).unwrap_or_default();
        let (failed_features, stalled_loops) = (env.liveness().failed_features(), env.liveness().stalled_loops());
        let state = self.lock();
        let error_lifetime = self.timing.scaled_millis(RENEWAL_ERROR_MS);
        let renewal_error =
            state.renewal_error.clone().filter(|(_, failed_at)| env.clock.instant() < *failed_at + error_lifetime);
        let default_health =
            || NodeHealth { tunnels_incomplete: true, routes_incomplete: true, ..NodeHealth::default() };
        let mut health = NodeHealth {
            time_ns: env.clock.now_ns(),
            network_error,
            certificate_expires_ns: state.certificate_expires_ns,
            certificate_error: renewal_error.map(|(error, _)| error).unwrap_or_default(),
            stalled_loops,
            ..state.host.clone().unwrap_or_else(default_health)
        };
        health.failed_features.extend(failed_features);
        health.failed_features.extend(state.network.part.error.clone().map(|error| ("networks".to_owned(), error)));
        bounded(health)
    }

    pub fn findings(&self) -> Option<NodeFindings> {
        self.lock().findings.clone()
    }

    /// Measures and checks the host periodically until this future is dropped. Returns at once if the executor measures nothing.
    pub(super) async fn measure_host_periodically(
        self,
        executor: Arc<dyn Executor>,
        tasks: LocalTasks,
        clock: Arc<dyn Clock>,
    ) {
        let to_message = |Finding { kind, subject, cause, remedy, age }| NodeFinding {
            kind: kind.name().to_owned(),
            subject,
            cause,
            remedy,
            age_ns: nanoseconds(age),
        };
        while let Some(host_health) = executor.measure_health().await {
            self.lock().host = Some(host_health);
            let findings = executor.find_problems(tasks.all_assigned_tasks()).await;
            self.lock().findings = findings
                .map(|all| bounded_findings(NodeFindings { findings: all.into_iter().map(to_message).collect() }));
            clock.sleep(MEASURE_INTERVAL).await;
        }
        self.lock().host = Some(NodeHealth::default());
    }
}

/// Why the ingress network is missing, if a published port or the proxy needs it.
fn ingress_error(network: &NodeNetwork, config_result: &NetworkConfigResult) -> Option<String> {
    let ingress = network.tables.networks.iter().find(|network| network.ingress)?;
    let error = config_result.missing.get(&ingress.id)?;
    let has_proxy = network.proxy.as_ref().is_some_and(|entries| !entries.is_empty());
    (has_proxy || network.tables.services.iter().any(|service| !service.ports.is_empty())).then(|| error.clone())
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use skep_cluster_model::env::ManualClock;
    use skep_cluster_model::{AssignedNetwork, NetworkService, PortConfig};

    use super::*;

    struct Fixture {
        health: HealthState,
        clock: ManualClock,
        network: NodeNetwork,
    }

    impl Fixture {
        fn new() -> Self {
            Self { health: HealthState::default(), clock: ManualClock::starting_at(0), network: NodeNetwork::default() }
        }

        /// Runs a change that takes three seconds, and returns why the node is not ready.
        fn change(&self, result: Result<NetworkConfigResult, &str>) -> String {
            let change = async {
                self.clock.advance(Duration::from_secs(3));
                result.map_err(|error| ExecutorError::Temporary(error.to_owned()))
            };
            assert!(self.health.observe_network_change(&self.clock, &self.network, change).now_or_never().is_some());
            self.health.condition(self.clock.instant()).1
        }

        fn report(&self) -> NodeHealth {
            self.health.report(&AgentEnv { clock: Arc::new(self.clock.clone()), ..AgentEnv::system() })
        }
    }

    #[test]
    fn a_node_is_unready_only_while_network_changes_keep_failing() {
        let node = Fixture::new();
        assert_eq!(node.change(Err("busy")), "");
        assert!(node.health.serving_error().unwrap().contains("not set up yet"));
        assert_eq!(node.change(Ok(NetworkConfigResult::default())), "");
        assert_eq!(node.health.serving_error(), None);
        assert_eq!(node.change(Err("busy")), "");
        assert_eq!(node.change(Err("damaged")), "cannot change its networks: damaged");
        assert_eq!(node.report().network_error, "damaged");
        node.health.set_disk_error(Some("full".to_owned()));
        assert_eq!(node.change(Err("damaged")), "full");
        node.health.set_disk_error(None);
        assert_eq!(node.change(Ok(NetworkConfigResult::default())), "");
    }

    #[test]
    fn a_network_change_that_hangs_makes_the_node_unready() {
        let Fixture { health, clock, network } = Fixture::new();
        let mut change = Box::pin(health.observe_network_change(&clock, &network, std::future::pending()));
        assert!((&mut change).now_or_never().is_none());
        let after = |seconds| health.condition(clock.instant() + Duration::from_secs(seconds)).1;
        assert_eq!(after(119), "");
        assert!(after(120).ends_with("has not ended after 120 seconds"));
    }

    #[test]
    fn node_health_fails_on_network_error_only_for_ingress_with_published_ports() {
        let mut node = Fixture::new();
        node.network.tables.networks.push(AssignedNetwork { id: "mesh".into(), ingress: true, ..Default::default() });
        let fail = |node: &Fixture, id: &str| {
            let (missing, error) = ([(id.into(), "taken".to_owned())].into(), Some("taken".to_owned()));
            let result = NetworkConfigResult { missing, trouble: error, changes: 0 };
            (0..2).for_each(|_| assert_eq!(node.change(Ok(result.clone())), ""));
            node.health.serving_error()
        };
        assert_eq!(fail(&node, "mesh"), None);
        assert_eq!(node.report().failed_features["networks"], "taken");
        let service = NetworkService { ports: vec![PortConfig::default()], ..NetworkService::default() };
        node.network.tables.services.insert(service);
        assert_eq!(fail(&node, "mesh").unwrap(), "the ingress network is not set up: taken");
        assert_eq!(fail(&node, "other"), None);
    }

    #[test]
    fn certificate_renewal_error_clears_on_new_certificate_or_end_of_attempts() {
        let node = Fixture::new();
        node.health.set_certificate_expiry(5);
        node.health.set_renewal_error(Some("refused".to_owned()), node.clock.instant());
        for (expires_ns, error) in [(5, "refused"), (9, "")] {
            node.health.set_certificate_expiry(expires_ns);
            let report = node.report();
            assert_eq!((report.certificate_expires_ns, &*report.certificate_error), (expires_ns, error));
        }
        node.health.set_renewal_error(Some("refused".to_owned()), node.clock.instant());
        node.clock.advance(Duration::from_millis(RENEWAL_ERROR_MS));
        assert_eq!(node.report().certificate_error, "");
    }
}
