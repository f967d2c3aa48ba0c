//! Simulation tests of alerts: the real judgement and alert driver, with a webhook that records its requests.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use futures::FutureExt;
use futures::future::BoxFuture;
use serde_json::Value;
use skep_cluster_api::alert_control_server::AlertControl;
use skep_cluster_api::control_server::Control;
use skep_cluster_api::{
    self as api, Alert, AlertSettings, AlertSilence, CreateAlertSilenceRequest, CreateAlertTargetRequest,
    CreateBlobRequest, NodeHealth, StoreAction,
};
use skep_cluster_manager::control::ControlService;
use skep_cluster_manager::logs::LogBroker;
use skep_cluster_manager::status::node_reports::NodeReports;
use skep_cluster_manager::status::problems::Monitor;
use skep_cluster_model::env::{AgentEnv, Clock, ManualClock};
use skep_cluster_model::executor::{WebhookRequest, WebhookResponse, WebhookSender};
use skep_cluster_model::testing::{Fate, image, replicated};
use skep_cluster_model::timing::Timing;
use skep_cluster_model::version::LEVEL;
use skep_cluster_model::{Mode, NodeAvailability, ServiceSpec};
use skep_cluster_store::testing::MemoryStore;
use skep_cluster_store::{ProposeError, Store, View};
use tokio_util::sync::CancellationToken;
use tonic::Request;

use crate::*;

const BASE_URL: &str = "http://receiver.test/";
const DAY: i64 = 86_400 * SECOND;
const NODE_DOWN_AND_BACK: [&str; 2] = ["opened node-down node1", "resolved node-down node1"];
const NOTHING: [&str; 0] = [];

#[derive(Clone)]
struct Received {
    time_ns: i64,
    body: Value,
    is_accepted: bool,
}

/// The maps are by the target's name.
struct Receiver {
    clock: ManualClock,
    /// `None` never responds.
    failures: Mutex<BTreeMap<String, Option<WebhookResponse>>>,
    requests: Mutex<BTreeMap<String, Vec<Received>>>,
}

#[async_trait]
impl WebhookSender for Receiver {
    async fn send(&self, request: WebhookRequest) -> Result<WebhookResponse, String> {
        let name = request.url.strip_prefix(BASE_URL).unwrap();
        let failure = self.failures.lock().unwrap().get(name).copied();
        let body = request.body.map(|body| serde_json::from_str(&body).unwrap()).unwrap_or_default();
        let received = Received { time_ns: self.clock.now_ns(), body, is_accepted: failure.is_none() };
        self.requests.lock().unwrap().entry(name.to_owned()).or_default().push(received);
        match failure {
            None => Ok(WebhookResponse::new(200, None)),
            Some(Some(response)) => Ok(response),
            Some(None) => std::future::pending().await,
        }
    }
}

/// The store as one leader sees it.
struct LeaderStore {
    store: Arc<MemoryStore>,
    is_partitioned: AtomicBool,
    is_full: AtomicBool,
}

#[async_trait]
impl Store for LeaderStore {
    fn view(&self) -> Arc<View> {
        self.store.view()
    }

    async fn linearizable_view(&self) -> Result<Arc<View>, ProposeError> {
        if self.is_partitioned.load(SeqCst) { Err(ProposeError::NoQuorum) } else { Ok(self.view()) }
    }

    fn watch(&self) -> tokio::sync::watch::Receiver<Arc<View>> {
        self.store.watch()
    }

    async fn propose(&self, actions: Vec<StoreAction>) -> Result<u64, ProposeError> {
        self.linearizable_view().await?;
        if self.is_full.load(SeqCst) {
            return Err(ProposeError::Full("no space left".into()));
        }
        self.store.propose(actions).await
    }
}

struct Leader {
    store: Arc<LeaderStore>,
    reports: NodeReports,
    problems: Monitor,
    driver: BoxFuture<'static, ()>,
}

impl Leader {
    fn new(world: &World, receiver: &Arc<Receiver>) -> Self {
        let store =
            Arc::new(LeaderStore { store: world.store.clone(), is_partitioned: false.into(), is_full: false.into() });
        let env = AgentEnv::simulated(Arc::new(world.clock.clone()), world.rng.clone());
        let (stop, reports) = (CancellationToken::new(), NodeReports::default());
        let problems = Monitor::new(store.clone(), env.clone(), Timing::default(), reports.clone());
        let logs = LogBroker::new(store.clone(), env.clone(), stop.clone());
        let monitor = problems.clone().run(logs.clone(), stop.clone());
        let control = ControlService::new(store.clone(), None, logs, Timing::default(), env, stop);
        let driver = control.with_webhooks(Some(receiver.clone())).alert_driver(problems.clone()).run();
        Self { store, reports, problems, driver: futures::future::join(monitor, driver).map(drop).boxed() }
    }
}

/// Three nodes, a replicated and a global service, and the targets `ops` and `heartbeat`.
struct Swarm {
    world: World,
    receiver: Arc<Receiver>,
    leader: Leader,
    /// The previous leader, which still runs on its side of a partition.
    deposed: Option<Leader>,
    reconciled_version: u64,
}

impl Swarm {
    fn new(seed: u64) -> Self {
        let world = World::at_level(3, seed, LEVEL);
        let receiver =
            Arc::new(Receiver { clock: world.clock.clone(), failures: Mutex::default(), requests: Mutex::default() });
        let mut swarm =
            Self { leader: Leader::new(&world, &receiver), deposed: None, reconciled_version: 0, world, receiver };
        swarm.add_target("ops", None);
        swarm.add_target("heartbeat", Some(60 * SECOND));
        swarm.world.add_service("web", replicated(3, "v1")).unwrap();
        swarm.world.add_service("agent", ServiceSpec { mode: Mode::Global, ..replicated(0, "v1") }).unwrap();
        swarm.run(40);
        swarm
    }

    fn add_target(&mut self, name: &str, heartbeat_ns: Option<i64>) {
        let secret = CreateBlobRequest {
            kind: api::BlobKind::Secret.into(),
            annotations: Some(api::Annotations { name: name.into(), ..api::Annotations::default() }),
            data: format!("{BASE_URL}{name}").into(),
            ..CreateBlobRequest::default()
        };
        self.world.call_control(|it| Control::create_blob(it, Request::new(secret)).now_or_never()).unwrap();
        let target =
            CreateAlertTargetRequest { name: name.into(), secret: name.into(), heartbeat_ns, ..Default::default() };
        self.world
            .call_control(|it| AlertControl::create_alert_target(it, Request::new(target)).now_or_never())
            .unwrap();
    }

    fn add_pinned_service(&mut self, name: &str, node: &str) {
        let mut spec = replicated(1, "v1");
        spec.task.placement.constraints = vec![format!("node.id=={node}")];
        self.world.add_service(name, spec).unwrap();
    }

    fn silence_node1(&mut self, duration_ns: i64) {
        let silence = CreateAlertSilenceRequest { node: Some("node1".into()), duration_ns, ..Default::default() };
        self.world
            .call_control(|it| AlertControl::create_alert_silence(it, Request::new(silence)).now_or_never())
            .unwrap();
    }

    fn elect(&mut self, clock_ahead_ns: i64) {
        self.world.change_leader(clock_ahead_ns);
        self.leader.store.is_partitioned.store(true, SeqCst);
        self.deposed = Some(std::mem::replace(&mut self.leader, Leader::new(&self.world, &self.receiver)));
    }

    fn run(&mut self, seconds: usize) {
        for _ in 0..seconds {
            // The reconcilers take most of a test's time, so they rest while nothing changes.
            if self.reconciled_version != self.world.transactions() || self.world.now_ns() % (10 * SECOND) == 0 {
                self.reconciled_version = self.world.transactions();
                self.world.tick();
            } else {
                self.world.pass(SECOND);
            }
            self.run_drivers();
        }
    }

    fn run_drivers(&mut self) {
        for leader in self.deposed.iter_mut().chain([&mut self.leader]) {
            // The control API yields before a commit.
            (0..10).for_each(|_| assert!((&mut leader.driver).now_or_never().is_none()));
        }
        self.world.view = self.world.store.view();
        let time_ns = self.world.now_ns();
        for id in self.world.view.nodes().keys() {
            self.leader.reports.record(
                id,
                Some(NodeHealth { time_ns, ..NodeHealth::default() }),
                Some(Default::default()),
                time_ns,
            );
        }
        self.leader.reports.retain(|id| !self.world.cut_off.contains(id.as_str()));
    }

    /// With an election about every 100 seconds, of leaders whose clocks differ.
    fn run_with_elections(&mut self, seconds: usize) {
        for _ in 0..seconds {
            if self.world.below(100) == 0 {
                self.elect([0, 0, 20 * SECOND][self.world.below(3)]);
            }
            self.run(1);
        }
    }

    fn fail(&self, name: &str, response: Option<WebhookResponse>) {
        self.receiver.failures.lock().unwrap().insert(name.to_owned(), response);
    }

    fn repair_receiver(&self) {
        self.receiver.failures.lock().unwrap().clear();
    }

    fn requests(&self, name: &str) -> Vec<Received> {
        self.receiver.requests.lock().unwrap().get(name).cloned().unwrap_or_default()
    }

    fn alerts(&self, name: &str) -> Vec<String> {
        let accepted = self.requests(name).into_iter().filter(|request| request.is_accepted);
        let alerts = accepted.flat_map(|request| request.body["alerts"].as_array().unwrap().clone());
        alerts.map(|alert| ["state", "kind", "object"].map(|key| alert[key].as_str().unwrap()).join(" ")).collect()
    }

    fn heartbeats_within(&mut self, seconds: usize) -> usize {
        let before = self.requests("heartbeat").len();
        self.run(seconds);
        self.requests("heartbeat").len() - before
    }

    fn problem_kinds(&self) -> Vec<String> {
        self.leader.problems.evaluate().problems.into_iter().map(|problem| problem.kind).collect()
    }
}

#[test]
fn node_down_alert_opens_and_resolves_once_despite_flapping_and_elections() {
    for seed in 0..10 {
        let mut swarm = Swarm::new(seed);
        swarm.add_pinned_service("db", "node1");
        swarm.run(10);
        let long_round = swarm.world.below(8);
        for round in 0..8 {
            swarm.world.cut("node1");
            swarm.run_with_elections(if round == long_round { 400 } else { 10 + swarm.world.below(100) });
            swarm.world.heal("node1");
            swarm.run_with_elections(1 + swarm.world.below(90));
        }
        assert_eq!(swarm.alerts("ops"), NODE_DOWN_AND_BACK[..1], "seed {seed}");
        swarm.run_with_elections(300);
        swarm.run(250);
        assert_eq!(swarm.alerts("ops"), NODE_DOWN_AND_BACK, "seed {seed}");
        assert_eq!(swarm.world.view.records::<Alert>().count(), 0, "seed {seed}");
    }
}

#[test]
fn crash_loop_alerts_fire_and_resolve_exactly_once_despite_leader_elections() {
    for seed in 0..3 {
        let mut swarm = Swarm::new(seed);
        swarm.world.set_fate("crashes", Fate::Fails);
        swarm.world.add_service("app", replicated(1, "crashes")).unwrap();
        swarm.run_with_elections(1500);
        assert_eq!(swarm.alerts("ops"), ["opened service-down app"], "seed {seed}");
        swarm.world.update_service("app", image("v1")).unwrap();
        swarm.run_with_elections(700);
        swarm.run(250);
        assert_eq!(swarm.alerts("ops")[1..], ["resolved service-down app"], "seed {seed}");
    }
}

#[test]
fn single_short_outage_sends_no_alert_but_repeated_outages_do() {
    let mut swarm = Swarm::new(0);
    for (pause, expected) in [(200, &NOTHING[..]), (20, &NODE_DOWN_AND_BACK[..1])] {
        for _ in 0..4 {
            swarm.world.cut("node1");
            swarm.run(60);
            swarm.world.heal("node1");
            swarm.run(pause);
        }
        assert_eq!(swarm.alerts("ops"), expected);
    }
}

#[test]
fn leader_elections_during_the_alert_delay_do_not_suppress_the_alert() {
    let mut swarm = Swarm::new(0);
    swarm.world.cut("node1");
    for _ in 0..8 {
        swarm.run(50);
        swarm.elect(0);
    }
    assert_eq!(swarm.alerts("ops"), NODE_DOWN_AND_BACK[..1]);
}

#[test]
fn rolling_update_and_draining_each_node_send_no_alert() {
    for seed in 0..3 {
        let mut swarm = Swarm::new(seed);
        let slowly = |spec: &mut ServiceSpec| {
            image("v2")(spec);
            spec.update =
                Some(skep_cluster_model::UpdateConfig { parallelism: 1, delay_ns: 100 * SECOND, ..Default::default() });
        };
        for service in ["web", "agent"] {
            swarm.world.update_service(service, slowly).unwrap();
        }
        swarm.run_with_elections(600);
        assert_eq!(swarm.world.images("web"), BTreeMap::from([("v2".to_owned(), 3)]), "seed {seed}");
        for node in ["node0", "node1", "node2"] {
            swarm.world.set_availability(node, NodeAvailability::Drain).unwrap();
            swarm.run_with_elections(300);
            assert!(swarm.world.machines[node].running().is_empty(), "seed {seed}");
            swarm.world.cut(node);
            swarm.run_with_elections(200);
            swarm.world.heal(node);
            swarm.world.set_availability(node, NodeAvailability::Active).unwrap();
        }
        swarm.run(200);
        assert_eq!(swarm.alerts("ops"), NOTHING, "seed {seed}");
    }
}

#[test]
fn healthy_swarm_sends_alert_heartbeats_without_store_writes() {
    let mut swarm = Swarm::new(0);
    let transactions = swarm.world.transactions();
    assert_eq!(swarm.heartbeats_within(600), 10);
    swarm.run_with_elections(600);
    assert_eq!((swarm.world.transactions(), swarm.requests("ops").len()), (transactions, 0));
}

#[test]
fn leader_without_quorum_sends_no_alerts_or_heartbeats() {
    let mut swarm = Swarm::new(0);
    swarm.leader.store.is_partitioned.store(true, SeqCst);
    swarm.world.cut("node1");
    assert_eq!((swarm.heartbeats_within(300), swarm.requests("ops").len()), (0, 0));
    swarm.leader.store.is_partitioned.store(false, SeqCst);
    assert_eq!(swarm.heartbeats_within(30), 1);
}

#[test]
fn leader_with_full_store_sends_node_down_alert_once_and_pauses_heartbeat_webhook() {
    let mut swarm = Swarm::new(0);
    swarm.leader.store.is_full.store(true, SeqCst);
    swarm.world.cut("node1");
    swarm.run(200);
    assert_eq!(swarm.alerts("ops"), NODE_DOWN_AND_BACK[..1]);
    assert_eq!(swarm.heartbeats_within(200), 0);
    swarm.leader.store.is_full.store(false, SeqCst);
    assert_eq!(swarm.heartbeats_within(30), 1);
    swarm.elect(0);
    swarm.run(200);
    assert_eq!(swarm.alerts("ops"), NODE_DOWN_AND_BACK[..1]);
}

#[test]
fn alerts_are_grouped_and_node_down_alert_covers_affected_services() {
    let mut swarm = Swarm::new(0);
    swarm.add_pinned_service("db", "node1");
    for node in ["node1", "node2"] {
        swarm.run(20);
        swarm.world.cut(node);
    }
    swarm.run(400);
    assert_eq!(swarm.alerts("ops"), ["opened node-down node1", "opened node-down node2"]);
    let [message] = &swarm.requests("ops")[..] else { panic!("more than one message") };
    assert!(message.body["alerts"][0]["affected"].as_array().unwrap().contains(&"db".into()), "{}", message.body);
}

#[test]
fn alert_flood_is_split_into_bounded_messages() {
    let mut swarm = Swarm::new(0);
    for node in (3..253).map(|index| format!("node{index}")) {
        swarm.world.add_node(&node);
        swarm.world.cut(&node);
    }
    for _ in 0..60 {
        swarm.world.pass(5 * SECOND);
        swarm.run_drivers();
    }
    let sizes = Vec::from_iter(swarm.requests("ops").iter().map(|it| it.body["alerts"].as_array().unwrap().len()));
    assert_eq!(sizes, [200, 50]);
}

#[test]
fn failing_alert_target_is_reported_and_retried_without_delaying_others() {
    for failure in [None, Some(WebhookResponse::new(500, None)), Some(WebhookResponse::new(302, None))] {
        let mut swarm = Swarm::new(0);
        swarm.add_target("other", None);
        swarm.fail("ops", failure);
        swarm.world.cut("node1");
        swarm.run(160);
        assert_eq!(swarm.alerts("other"), NODE_DOWN_AND_BACK[..1]);
        swarm.world.heal("node1");
        assert_eq!(swarm.heartbeats_within(600), 10);
        assert!((5..12).contains(&swarm.requests("ops").len()), "the retries back off");
        swarm.elect(0);
        assert_eq!(swarm.problem_kinds(), ["alert-target"]);
        swarm.repair_receiver();
        swarm.run(300);
        assert_eq!(swarm.alerts("other")[2..], ["opened alert-target ops", "resolved alert-target ops"]);
        assert!(swarm.alerts("ops").contains(&NODE_DOWN_AND_BACK[1].to_owned()));
        assert_eq!(swarm.problem_kinds(), NOTHING);
    }
}

#[test]
fn heartbeat_webhook_pauses_while_all_alert_webhooks_fail() {
    let mut swarm = Swarm::new(0);
    swarm.fail("ops", Some(WebhookResponse::new(404, None)));
    swarm.world.cut("node1");
    swarm.run(500);
    assert_eq!(swarm.heartbeats_within(200), 0);
    swarm.repair_receiver();
    assert!(swarm.heartbeats_within(310) > 0);
}

#[test]
fn alert_webhook_retry_after_is_honored_up_to_an_hour() {
    for (requested, expected) in [(400, 400), (u64::MAX, 3600)] {
        let mut swarm = Swarm::new(0);
        swarm.fail("ops", Some(WebhookResponse::new(429, Some(Duration::from_secs(requested)))));
        swarm.world.cut("node1");
        swarm.run(expected + 200);
        let requests = swarm.requests("ops");
        assert_eq!(usize::try_from((requests[1].time_ns - requests[0].time_ns) / SECOND), Ok(expected));
    }
}

#[test]
fn alert_silence_postpones_the_firing_message_but_not_the_resolved_message() {
    let mut swarm = Swarm::new(0);
    swarm.add_pinned_service("db", "node1");
    swarm.run(10);
    swarm.silence_node1(400 * SECOND);
    swarm.world.cut("node1");
    swarm.run_with_elections(250);
    assert_eq!(swarm.alerts("ops"), NOTHING);
    swarm.run(200);
    assert_eq!(swarm.world.view.records::<AlertSilence>().count(), 0);
    swarm.silence_node1(DAY);
    swarm.world.heal("node1");
    swarm.run(200);
    assert_eq!(swarm.alerts("ops"), NODE_DOWN_AND_BACK);
}

#[test]
fn clock_correction_extends_no_alert_silence_and_delays_no_reminder() {
    let mut swarm = Swarm::new(0);
    let settings = AlertSettings { repeat_interval_ns: Some(600 * SECOND), ..AlertSettings::default() };
    swarm
        .world
        .call_control(|it| AlertControl::update_alert_settings(it, Request::new(settings)).now_or_never())
        .unwrap();
    swarm.world.set_clock_forward(10 * DAY);
    swarm.world.cut("node1");
    swarm.run(200);
    swarm.silence_node1(60 * SECOND);
    swarm.world.set_clock_back(10 * DAY);
    assert_eq!(swarm.heartbeats_within(900), 15);
    assert_eq!(swarm.alerts("ops"), ["opened node-down node1", "ongoing node-down node1", "ongoing node-down node1"]);
}
