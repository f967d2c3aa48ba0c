//! The real leader and real agents in one process, over real gRPC, with simulated hosts.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::StreamExt;
use futures::stream::BoxStream;
use skep_cluster_agent::{Agent, AgentConfig, ConnectError, ManagerLink};
use skep_cluster_api::dispatcher_client::DispatcherClient;
use skep_cluster_api::dispatcher_server::DispatcherServer;
use skep_cluster_api::log_broker_server::LogBrokerServer;
use skep_cluster_api::*;
use skep_cluster_manager::dispatcher::Dispatcher;
use skep_cluster_manager::leader::run_leader;
use skep_cluster_manager::logs::{LogBroker, LogOutput, NODE_DEPTH};
use skep_cluster_manager::scheduler::PlacementHints;
use skep_cluster_manager::usage::UsageHub;
use skep_cluster_model::env::AgentEnv;
use skep_cluster_model::testing::{Fate, Machine, on_network, published, replicated, scale};
use skep_cluster_model::timing::Timing;
use skep_cluster_model::version::LEVEL;
use skep_cluster_model::{
    Annotations, Cluster, ClusterSpec, LogOptions, Network, NetworkSpec, Node, NodeId, Service, ServiceSpec, Task,
    TaskId, TaskLine,
};
use skep_cluster_store::testing::MemoryStore;
use skep_cluster_store::{AllocationLock, Store, View, create, remove, update};
use skep_cluster_transport::{Caller, ConnectionKind, Managers, Peers};
use skep_common::ErrorKind;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::TcpListenerStream;
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Endpoint, Server};
use tonic::{Code, Request};

/// A leader on its own port, without TLS. The user agent identifies the caller instead of a certificate.
pub(super) struct Leader {
    addr: SocketAddr,
    pub(super) logs: LogBroker,
    usage_hub: UsageHub,
    stop: CancellationToken,
    tasks: Vec<JoinHandle<()>>,
}

impl Leader {
    async fn start(store: Arc<MemoryStore>) -> Self {
        let stop = CancellationToken::new();
        let dispatcher = Dispatcher::new(store.clone(), Timing::default(), AgentEnv::system(), stop.clone());
        let (usage_hub, logs) =
            (dispatcher.usage_watchers(), LogBroker::new(store.clone(), AgentEnv::system(), stop.clone()));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let identify = |mut request: Request<()>| {
            let agent = request.metadata().get("user-agent").unwrap().to_str().unwrap();
            let node_id = agent.split(' ').next().unwrap().into();
            let addr = request.remote_addr();
            let cluster_id = "cluster".into();
            request.extensions_mut().insert(Caller { node_id, role: NodeRole::Worker, cluster_id, addr });
            Ok(request)
        };
        let server = Server::builder()
            .add_service(ca_server::CaServer::new(skep_cluster_manager::ca::CaService::new(
                store.clone(),
                AgentEnv::system(),
                Vec::new(),
            )))
            .add_service(DispatcherServer::with_interceptor(dispatcher.clone(), identify))
            .add_service(LogBrokerServer::with_interceptor(logs.clone(), identify));
        let serving = stop.clone();
        let placement_hints = Arc::new(|_: &str| PlacementHints::default());
        let reconcilers = run_leader(
            store,
            AllocationLock::default(),
            placement_hints,
            skep_cluster_manager::volumes::inventory::SharedInventory::default(),
            Timing::default(),
            AgentEnv::system(),
            stop.clone(),
        );
        let tasks = vec![
            tokio::spawn(async move {
                let served = server.serve_with_incoming(TcpListenerStream::new(listener));
                tokio::select! {
                    () = serving.cancelled() => {}
                    result = served => result.unwrap(),
                }
            }),
            tokio::spawn(async move { dispatcher.run(async { None }).await }),
            tokio::spawn(reconcilers),
        ];
        Self { addr, logs, usage_hub, stop, tasks }
    }

    pub(super) async fn stop(self) {
        self.stop.cancel();
        for task in self.tasks {
            task.await.unwrap();
        }
    }
}

/// A node's connection to the leader.
pub(super) struct Link {
    pub(super) node_id: String,
    pub(super) addr: watch::Receiver<SocketAddr>,
}

#[async_trait]
impl ManagerLink for Link {
    async fn channel(&self, _: ConnectionKind) -> Result<Channel, ConnectError> {
        let addr = *self.addr.borrow();
        let endpoint = Endpoint::from_shared(format!("http://{addr}")).unwrap();
        let channel = endpoint.user_agent(self.node_id.clone()).unwrap().connect().await;
        channel.map_err(|error| ConnectError(error.to_string()))
    }

    fn failed(&self) {}
}

/// Nodes with a leader.
pub(super) struct Swarm {
    pub(super) store: Arc<MemoryStore>,
    pub(super) leader: Option<Leader>,
    pub(super) addr: watch::Sender<SocketAddr>,
    pub(super) machines: BTreeMap<String, Machine>,
    agents: BTreeMap<String, (CancellationToken, JoinHandle<std::io::Result<()>>)>,
    state: tempfile::TempDir,
}

impl Swarm {
    pub(super) async fn new(nodes: usize) -> Self {
        Self::with_heartbeat(nodes, 700_000_000).await
    }

    /// A swarm without agents whose sessions do not expire, however slow the test that acts as the node is.
    async fn patient() -> Self {
        Self::with_heartbeat(0, 3_600_000_000_000).await
    }

    async fn with_heartbeat(nodes: usize, dispatcher_heartbeat_ns: i64) -> Self {
        let store = Arc::new(MemoryStore::new());
        let spec = ClusterSpec { task_history_limit: Some(5), dispatcher_heartbeat_ns, ..ClusterSpec::default() };
        let cluster = Cluster { id: "cluster".into(), spec, level: LEVEL, ..Cluster::default() };
        store.propose(vec![create(cluster)]).await.unwrap();
        let leader = Leader::start(store.clone()).await;
        let mut swarm = Self {
            store,
            addr: watch::Sender::new(leader.addr),
            leader: Some(leader),
            machines: BTreeMap::new(),
            agents: BTreeMap::new(),
            state: tempfile::tempdir().unwrap(),
        };
        swarm.add_network("ingress", true).await;
        swarm.add_network("app", false).await;
        for index in 0..nodes {
            let id = format!("node{index}");
            let node = Node { id: id.as_str().into(), ..Node::default() };
            swarm.store.propose(vec![create(node)]).await.unwrap();
            let host = Machine::new("machine");
            host.set_fate("missing", Fate::IsRejected);
            swarm.machines.insert(id.clone(), host);
            swarm.start_agent(&id);
        }
        // Wait for the nodes, because a service that is created earlier is not spread over them.
        swarm
            .until("the nodes are ready", |view| {
                view.nodes().values().filter(|node| node.may_take_tasks()).count() == nodes
            })
            .await;
        swarm
    }

    async fn add_network(&self, id: &str, ingress: bool) {
        let annotations = Annotations { name: id.into(), ..Annotations::default() };
        let spec = NetworkSpec { annotations, driver: "overlay".into(), ingress, ..NetworkSpec::default() };
        let network = Network { id: id.into(), spec, ..Network::default() };
        self.store.propose(vec![create(network)]).await.unwrap();
    }

    fn start_agent(&mut self, id: &str) {
        let stop = CancellationToken::new();
        let agent = Agent::new(AgentConfig {
            node_id: id.into(),
            state_dir: self.state.path().join(id),
            run_dir: self.state.path().join(id),
            executor: Arc::new(self.machines[id].clone()),
            managers: Arc::new(Link { node_id: id.into(), addr: self.addr.subscribe() }),
            data_path_addr: format!("192.168.1.{}", id.trim_start_matches("node")),
            session: watch::Sender::new(None),
            session_error: watch::Sender::new(None),
            health: skep_cluster_agent::HealthState::default(),
            authority: watch::Sender::default(),
            drain: Duration::from_millis(1),
            timing: Timing::default(),
            env: AgentEnv::system(),
        });
        let running = tokio::spawn(agent.run(stop.clone()));
        self.agents.insert(id.into(), (stop, running));
    }

    pub(super) async fn stop_agent(&mut self, id: &str) {
        let (stop, running) = self.agents.remove(id).unwrap();
        stop.cancel();
        running.await.unwrap().unwrap();
    }

    pub(super) async fn add_service(&self, id: &str, spec: ServiceSpec) {
        let version = self.store.view().version() + 1;
        let service = Service { id: id.into(), spec, spec_version: version, ..Service::default() };
        self.store.propose(vec![create(service)]).await.unwrap();
    }

    async fn change_spec(&self, id: &str, change: impl Fn(&mut ServiceSpec)) {
        loop {
            let mut service = Service::clone(&self.store.view().services()[id]);
            change(&mut service.spec);
            service.spec_version = self.store.view().version() + 1;
            if self.store.propose(vec![update(service)]).await.is_ok() {
                return;
            }
        }
    }

    pub(super) async fn until(&self, description: &str, condition: impl Fn(&View) -> bool) {
        let mut watch = self.store.watch();
        let reached = async {
            while !condition(&watch.borrow_and_update().clone()) {
                watch.changed().await.unwrap();
            }
        };
        let reached = tokio::time::timeout(Duration::from_secs(60), reached).await;
        assert!(reached.is_ok(), "not reached: {description}\n{:#?}", self.store.view().tasks());
    }

    pub(super) async fn until_machines(
        &self,
        description: &str,
        condition: impl Fn(&BTreeMap<String, Machine>) -> bool,
    ) {
        for _ in 0..6000 {
            if condition(&self.machines) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("not reached: {description}");
    }
}

pub(super) fn up(view: &View, service: &str) -> usize {
    let up = |t: &&Arc<Task>| t.state() == TaskState::Running && t.desired_state == TaskState::Running;
    view.tasks_of_service(service).filter(up).count()
}

fn live(hosts: &BTreeMap<String, Machine>) -> usize {
    hosts.values().map(|m| m.containers().values().filter(|c| c.running).count()).sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn service_is_created_scaled_and_removed_through_real_agents() {
    let swarm = Swarm::new(2).await;
    // A node that has a certificate but never registered must not affect the service.
    let absent = Node { id: "absent".into(), ..Node::default() };
    swarm.store.propose(vec![create(absent)]).await.unwrap();
    swarm.add_service("s", published(on_network(replicated(4, "x"), "app"), 8080)).await;
    swarm.until("four tasks run", |view| up(view, "s") == 4).await;
    let all_serving = |hosts: &BTreeMap<String, Machine>| {
        hosts.values().all(|host| {
            let network = host.network().unwrap_or_default().tables;
            let serving = network.endpoints.iter().filter(|e| e.serving && e.network_id == "ingress");
            let ports = network.services.iter().find(|s| s.network_id == "ingress").map(|s| s.ports.clone());
            serving.count() == 4 && ports.is_some_and(|p| p[0].published_port == 8080)
        })
    };
    swarm.until_machines("every node knows all four", all_serving).await;
    swarm.change_spec("s", scale(1)).await;
    swarm.until("one task is left", |view| view.tasks().len() == 1 && up(view, "s") == 1).await;
    let one = |hosts: &BTreeMap<_, Machine>| hosts.values().map(|m| m.containers().len()).sum::<usize>() == 1;
    swarm.until_machines("one container is left", one).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changed_memory_limit_is_applied_to_running_containers() {
    let mut swarm = Swarm::new(1).await;
    swarm.add_service("s", replicated(2, "x")).await;
    swarm.until("two tasks run", |view| up(view, "s") == 2).await;
    let before: Vec<TaskId> = swarm.machines["node0"].containers().into_keys().collect();
    let limited = |bytes: i64| {
        move |hosts: &BTreeMap<String, Machine>| {
            hosts["node0"].containers().values().all(|found| found.running && found.memory_bytes == bytes)
        }
    };
    swarm.change_spec("s", |spec| spec.task.resources.limits.memory_bytes = 64 << 20).await;
    swarm.until_machines("both are limited", limited(64 << 20)).await;
    // A restarted agent does not know whether it has applied the limits.
    swarm.stop_agent("node0").await;
    before.iter().for_each(|task| swarm.machines["node0"].with(task, |found| found.memory_bytes = 0));
    swarm.start_agent("node0");
    swarm.until_machines("both are limited again", limited(64 << 20)).await;
    assert_eq!(swarm.machines["node0"].containers().into_keys().collect::<Vec<_>>(), before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_agent_adopts_running_containers_without_a_leader() {
    let mut swarm = Swarm::new(1).await;
    swarm.add_service("s", on_network(replicated(2, "x"), "app")).await;
    swarm.until("two tasks run", |view| up(view, "s") == 2).await;
    swarm.stop_agent("node0").await;
    swarm.leader.take().unwrap().stop().await;
    assert_eq!(live(&swarm.machines), 2);
    swarm.machines["node0"].forget_network();
    swarm.start_agent("node0");
    let repaired =
        |hosts: &BTreeMap<String, Machine>| hosts["node0"].network().is_some_and(|n| n.tables.networks.len() == 2);
    swarm.until_machines("the data plane is made again", repaired).await;
    assert_eq!(live(&swarm.machines), 2);
    // A container exits while there is no leader. The agent reports that to the next one.
    let victim = swarm.machines["node0"].containers().into_keys().next().unwrap();
    swarm.machines["node0"].with(&victim, |c| (c.running, c.exit_code) = (false, 9));
    let leader = Leader::start(swarm.store.clone()).await;
    swarm.addr.send_replace(leader.addr);
    swarm.leader = Some(leader);
    swarm
        .until("the end is known", |view| {
            view.tasks()
                .get(&victim)
                .is_some_and(|t| t.state() == TaskState::Failed && t.status.err == "task: non-zero exit (9)")
        })
        .await;
    swarm.until("it is replaced", |view| up(view, "s") == 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missed_heartbeats_move_tasks_and_old_ones_stop_when_the_node_returns() {
    let mut swarm = Swarm::new(2).await;
    swarm.add_service("s", replicated(4, "x")).await;
    swarm.until("four tasks run", |view| up(view, "s") == 4).await;
    swarm.stop_agent("node1").await;
    swarm
        .until("all run on the other node", |view| {
            view.nodes()["node1"].is_down()
                && up(view, "s") == 4
                && view.tasks_of_node("node1").all(|t| t.desired_state > TaskState::Running)
        })
        .await;
    let goes_on = |hosts: &BTreeMap<String, Machine>| {
        let on_lost_node = hosts["node1"].containers().values().filter(|c| c.running).count();
        on_lost_node == 2 && live(hosts) == 6
    };
    swarm.until_machines("what the lost node has goes on", goes_on).await;
    swarm.start_agent("node1");
    swarm.until_machines("the old ones are stopped", |hosts| live(hosts) == 4).await;
    assert!(!swarm.machines["node1"].containers().values().any(|c| c.running));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unhealthy_task_gets_no_connections_while_it_stops() {
    let swarm = Swarm::new(2).await;
    swarm.add_service("s", on_network(replicated(2, "x"), "app")).await;
    swarm.until("two tasks run", |view| up(view, "s") == 2).await;
    let victim = swarm.store.view().tasks_of_node("node0").next().unwrap().id.clone();
    let host = &swarm.machines["node0"];
    host.set_stubborn(true);
    host.with(&victim, |c| c.sick = true);
    let drained = |hosts: &BTreeMap<String, Machine>| {
        let network = hosts["node1"].network().unwrap_or_default().tables;
        network.endpoints.iter().any(|e| victim == e.task_id && e.draining && !e.serving)
    };
    swarm.until_machines("the other node drains it", drained).await;
    assert!(host.containers()[&victim].running);
    host.set_stubborn(false);
    let failed = |t: &Arc<Task>| {
        t.state() == TaskState::Failed && t.status.err == "task: unhealthy container" && !t.status.draining
    };
    swarm.until("it has failed", |view| view.tasks().get(&victim).is_some_and(failed)).await;
    swarm.until("it is replaced", |view| up(view, "s") == 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn task_with_a_missing_image_is_rejected_with_the_reason() {
    let swarm = Swarm::new(1).await;
    swarm.add_service("s", replicated(1, "missing")).await;
    let rejected = |t: &Arc<Task>| t.state() == TaskState::Rejected && t.status.err == "No such image: missing";
    swarm.until("the task is rejected", |view| view.tasks().values().any(rejected)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_removes_containers_of_unknown_tasks() {
    let mut swarm = Swarm::new(1).await;
    swarm.until("the node is ready", |view| view.nodes()["node0"].status.state == NodeState::Ready).await;
    swarm.stop_agent("node0").await;
    swarm.machines["node0"].with("stranger", |c| c.running = true);
    swarm.start_agent("node0");
    swarm.until_machines("the stranger is gone", |hosts| hosts["node0"].containers().is_empty()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delayed_orphan_cleanup_keeps_containers_of_newly_assigned_tasks() {
    let mut swarm = Swarm::new(1).await;
    swarm.stop_agent("node0").await;
    swarm.machines["node0"].with("stranger", |c| c.running = true);
    swarm.machines["node0"].set_blind(true);
    swarm.start_agent("node0");
    swarm.add_service("s", replicated(2, "x")).await;
    swarm.until("both run", |view| up(view, "s") == 2).await;
    swarm.machines["node0"].set_blind(false);
    let is_removed = |hosts: &BTreeMap<String, Machine>| !hosts["node0"].containers().contains_key("stranger");
    swarm.until_machines("the stranger is gone", is_removed).await;
    assert_eq!(live(&swarm.machines), 2);
    assert_eq!(swarm.store.view().tasks().len(), 2, "none was replaced");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_receives_and_may_report_only_its_assigned_tasks() {
    let mut swarm = Swarm::new(2).await;
    swarm.add_service("s", replicated(2, "x")).await;
    swarm.until("both run", |view| up(view, "s") == 2).await;
    // Stop the node's real agent, which would replace the test's session.
    swarm.stop_agent("node1").await;
    let view = swarm.store.view();
    let foreign = view.tasks_of_node("node0").next().unwrap().id.clone();
    let leader = swarm.leader.as_ref().unwrap();
    let link = Link { node_id: "node1".into(), addr: watch::Sender::new(leader.addr).subscribe() };
    let mut client = DispatcherClient::new(link.channel(ConnectionKind::Calls).await.unwrap());
    let mut session = client.session(SessionRequest::default()).await.unwrap().into_inner();
    let session_id = session.message().await.unwrap().unwrap().session_id;
    let request = AssignmentsRequest { session_id: session_id.clone() };
    let mut stream = client.assignments(request).await.unwrap().into_inner();
    for change in stream.message().await.unwrap().unwrap().message.changes {
        if let Some(assignment::Item::Task(task)) = change.assignment.unwrap().item {
            assert_eq!(task.node_id, "node1");
        }
    }
    let status = TaskStatus { state: TaskState::Failed.into(), ..TaskStatus::default() };
    let updates = vec![TaskStatusUpdate { task_id: foreign.into(), status: Some(status), ..Default::default() }];
    let refused = client.update_task_status(UpdateTaskStatusRequest { session_id, updates }).await.unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied);
    let guessed = HeartbeatRequest { session_id: "guessed".into(), ..HeartbeatRequest::default() };
    let other = client.heartbeat(guessed).await.unwrap_err();
    assert_eq!(other.code(), Code::FailedPrecondition);
    let unknown_node = Link { node_id: "nobody".into(), addr: watch::Sender::new(leader.addr).subscribe() };
    let mut client = DispatcherClient::new(unknown_node.channel(ConnectionKind::Calls).await.unwrap());
    assert_eq!(client.session(SessionRequest::default()).await.unwrap_err().code(), Code::NotFound);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_switches_to_a_preferred_manager_only_if_it_reaches_the_leader() {
    let swarm = Swarm::patient().await;
    swarm.store.propose(vec![create(Node { id: "node".into(), ..Node::default() })]).await.unwrap();
    let link = Link { node_id: "node".into(), addr: swarm.addr.subscribe() };
    let mut client = DispatcherClient::new(link.channel(ConnectionKind::Calls).await.unwrap());
    let mut session = client.session(SessionRequest::default()).await.unwrap().into_inner();
    let session = session.message().await.unwrap().unwrap().session_id;
    let peers = Peers::with_connector(|addr| {
        let endpoint = Endpoint::from_shared(format!("http://{addr}")).unwrap();
        Ok(endpoint.user_agent("node").unwrap().connect_lazy())
    });
    let (good, clock) = (swarm.addr.borrow().to_string(), AgentEnv::system().clock);
    let peers = Arc::new(peers);
    let goes_over = async |session: &str| {
        // Each node name orders the managers differently. For half of the names, the leader is first.
        for name in (0..64).map(|number| format!("node{number}")) {
            let [used, good] =
                ["127.0.0.1:1".to_owned(), good.clone()].map(|addr| ManagerPeer { addr, ..ManagerPeer::default() });
            let known = vec![used.clone()];
            let managers = Managers::new(peers.clone(), &name, known, Timing::default(), clock.clone());
            managers.set_managers(vec![used, good]);
            if managers.try_use_preferred_manager(session).await {
                return !managers.try_use_preferred_manager(session).await;
            }
        }
        false
    };
    assert!(!goes_over("another").await && goes_over(&session).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_node_registrations_are_rate_limited() {
    let swarm = Swarm::new(0).await;
    let node = Node { id: "eager".into(), ..Node::default() };
    swarm.store.propose(vec![create(node)]).await.unwrap();
    let link = Link { node_id: "eager".into(), addr: swarm.addr.subscribe() };
    let mut client = DispatcherClient::new(link.channel(ConnectionKind::Calls).await.unwrap());
    for _ in 0..3 {
        client.session(SessionRequest::default()).await.unwrap();
    }
    assert_eq!(client.session(SessionRequest::default()).await.unwrap_err().code(), Code::ResourceExhausted);
    let authority = Some(NodeAuthority { signer: "next".into(), trusted: vec!["next".into()] });
    let renewed = SessionRequest { authority, ..SessionRequest::default() };
    assert_eq!(client.session(renewed.clone()).await.unwrap_err().code(), Code::ResourceExhausted);
    let mut cluster = Cluster::clone(swarm.store.view().cluster().unwrap());
    cluster.root_ca.get_or_insert_default().cert_digest = "next".into();
    swarm.store.propose(vec![update(cluster)]).await.unwrap();
    client.session(renewed).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn registration_with_an_unusable_data_path_address_is_rejected() {
    let swarm = Swarm::new(0).await;
    let node = Node { id: "odd".into(), ..Node::default() };
    swarm.store.propose(vec![create(node)]).await.unwrap();
    let link = Link { node_id: "odd".into(), addr: swarm.addr.subscribe() };
    let mut client = DispatcherClient::new(link.channel(ConnectionKind::Calls).await.unwrap());
    for bad in ["fd00::1", "0.0.0.0", "224.0.0.1", "255.255.255.255", "10.0.0.1:2377", "somewhere"] {
        let request = SessionRequest { data_path_addr: bad.into(), ..SessionRequest::default() };
        let refused = client.session(request).await.unwrap_err();
        assert_eq!(refused.message(), format!("data path address {bad:?} is not a node's IPv4 address"));
    }
    let request = SessionRequest { data_path_addr: "10.0.0.1".into(), ..SessionRequest::default() };
    client.session(request).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_registers_only_if_it_runs_this_release_or_the_previous_one() {
    let swarm = Swarm::patient().await;
    swarm.store.propose(vec![create(Node { id: "n".into(), ..Node::default() })]).await.unwrap();
    let link = Link { node_id: "n".into(), addr: swarm.addr.subscribe() };
    let mut client = DispatcherClient::new(link.channel(ConnectionKind::Calls).await.unwrap());
    let request = |level| {
        let description = Some(NodeDescription { hostname: "web1".into(), level, ..NodeDescription::default() });
        SessionRequest { description, ..SessionRequest::default() }
    };
    let refused = client.session(request(LEVEL - 2)).await.unwrap_err();
    assert!(refused.message().starts_with("node web1 runs a release of skep that is too old"), "{refused}");
    assert!(!swarm.store.view().nodes()["n"].has_registered());
    client.session(request(LEVEL - 1)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_with_the_address_of_a_live_node_cannot_register() {
    let swarm = Swarm::patient().await;
    let mut clients = Vec::new();
    for id in ["first", "second"] {
        swarm.store.propose(vec![create(Node { id: id.into(), ..Node::default() })]).await.unwrap();
        let link = Link { node_id: id.into(), addr: swarm.addr.subscribe() };
        clients.push(DispatcherClient::new(link.channel(ConnectionKind::Calls).await.unwrap()));
    }
    let description = Some(NodeDescription { hostname: "web1".into(), level: LEVEL, ..NodeDescription::default() });
    let request = SessionRequest { data_path_addr: "10.0.0.1".into(), description, ..SessionRequest::default() };
    let mut sessions = Vec::new();
    for _ in 0..2 {
        sessions.push(clients[0].session(request.clone()).await.unwrap());
    }
    let refused = clients[1].session(request.clone()).await.unwrap_err();
    assert!(
        refused.message().starts_with("address 10.0.0.1 is already used by node web1 (first)"),
        "{}",
        refused.message()
    );
    // The same host may join again as a new node, once the old node has left or is silent.
    clients[0].sign_off(SignOffRequest {}).await.unwrap();
    clients[1].session(request).await.unwrap();
}

fn all_lines(follow: bool) -> LogOptions {
    LogOptions { follow, tail: None, since_ns: 0, stdout: true, stderr: true }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn service_logs_include_all_tasks_with_their_task_and_node_ids() {
    let swarm = Swarm::new(2).await;
    swarm.add_service("s", replicated(2, "x")).await;
    swarm.until("both run", |view| up(view, "s") == 2).await;
    let leader = swarm.leader.as_ref().unwrap();
    let mut received: BTreeMap<(TaskId, NodeId), Vec<String>> = BTreeMap::new();
    for attempt in 0..200 {
        received.clear();
        let mut complete = true;
        let mut stream = leader.logs.service_logs("s", all_lines(false), BTreeMap::new()).unwrap();
        while let Some(message) = stream.next().await {
            match message {
                Ok(output) => spoken(output).into_iter().for_each(|line| {
                    let text = String::from_utf8(line.line.data).unwrap();
                    received.entry((line.task_id, line.node_id)).or_default().push(text);
                }),
                // The agents have not subscribed yet.
                Err(_) => complete = false,
            }
        }
        if complete {
            break;
        }
        assert!(attempt < 199, "the logs stay incomplete");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let tasks: Vec<_> = swarm.store.view().tasks().values().map(|t| (t.id.clone(), t.node_id.clone())).collect();
    assert_eq!(received.keys().cloned().collect::<Vec<_>>(), tasks);
    assert!(received.values().all(|lines| lines == &["one", "two"]));
    // Lines are ordered by time across nodes.
    let mut follow = leader.logs.service_logs("s", all_lines(true), BTreeMap::new()).unwrap();
    assert_eq!(lines(&mut follow, 4).await, ["one", "one", "two", "two"]);
    swarm.machines["node1"].say("three");
    assert_eq!(lines(&mut follow, 1).await, ["three"]);
    // A client that received some lines from another leader gets only the rest.
    let last = tasks.iter().map(|(task, _)| (task.clone(), 1)).collect();
    let mut rest = leader.logs.service_logs("s", all_lines(true), last).unwrap();
    assert_eq!(lines(&mut rest, 3).await, ["two", "two", "three"]);
    let task = tasks[0].0.clone();
    assert!(leader.logs.service_logs(&task, all_lines(false), BTreeMap::new()).is_ok());
    assert_eq!(
        leader.logs.service_logs("none", all_lines(false), BTreeMap::new()).err().unwrap().kind(),
        ErrorKind::NotFound
    );
}

fn spoken(output: LogOutput) -> Vec<TaskLine> {
    match output {
        LogOutput::Lines(lines) => lines,
        LogOutput::Notice(_) => Vec::new(),
    }
}

/// Reads the next `count` lines.
async fn lines(
    stream: &mut BoxStream<'static, Result<LogOutput, skep_cluster_model::error::Error>>,
    count: usize,
) -> Vec<String> {
    let mut lines = Vec::new();
    while lines.len() < count {
        let output = tokio::time::timeout(Duration::from_secs(60), stream.next()).await.unwrap().unwrap().unwrap();
        lines.extend(spoken(output).into_iter().map(|line| String::from_utf8(line.line.data).unwrap()));
    }
    lines
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn followed_logs_survive_an_agent_restart_and_fail_on_leader_change() {
    let mut swarm = Swarm::new(1).await;
    swarm.add_service("s", replicated(1, "x")).await;
    swarm.until("it runs", |view| up(view, "s") == 1).await;
    let mut stream = swarm.leader.as_ref().unwrap().logs.service_logs("s", all_lines(true), BTreeMap::new()).unwrap();
    assert_eq!(lines(&mut stream, 2).await, ["one", "two"]);
    swarm.stop_agent("node0").await;
    swarm.machines["node0"].say("three");
    swarm.start_agent("node0");
    assert_eq!(lines(&mut stream, 1).await, ["three"], "from there on, and nothing twice");
    swarm.machines["node0"].say("four");
    assert_eq!(lines(&mut stream, 1).await, ["four"]);
    swarm.leader.take().unwrap().stop().await;
    let end = stream.next().await.unwrap().unwrap_err();
    assert!(end.message().contains("another leader"), "{end:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropped_log_follower_frees_its_subscription_and_readers() {
    let swarm = Swarm::new(1).await;
    swarm.add_service("s", replicated(2, "x")).await;
    swarm.until("both run", |view| up(view, "s") == 2).await;
    let logs = &swarm.leader.as_ref().unwrap().logs;
    for _ in 0..20 {
        let mut stream = logs.service_logs("s", all_lines(true), BTreeMap::new()).unwrap();
        lines(&mut stream, 4).await;
        // The tasks log nothing more from here on.
        swarm.until_machines("both are followed", |hosts| hosts["node0"].readers() == 2).await;
        assert_eq!(logs.subscription_count(), 1);
        drop(stream);
        swarm.until_machines("nobody reads", |hosts| hosts["node0"].readers() == 0).await;
        assert_eq!(logs.subscription_count(), 0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_subscription_stream_ends_when_the_node_does_not_read_it() {
    let mut swarm = Swarm::new(1).await;
    swarm.add_service("s", replicated(1, "x")).await;
    swarm.until("it runs", |view| up(view, "s") == 1).await;
    swarm.stop_agent("node0").await;
    let logs = swarm.leader.as_ref().unwrap().logs.clone();
    let mut request = Request::new(ListenSubscriptionsRequest {});
    let (node_id, cluster_id) = ("node0".into(), "cluster".into());
    request.extensions_mut().insert(Caller { node_id, role: NodeRole::Worker, cluster_id, addr: None });
    // The test does not read this stream, and opens more subscriptions than its queue holds.
    let orders = log_broker_server::LogBroker::listen_subscriptions(&logs, request).await.unwrap().into_inner();
    let readers: Vec<_> =
        (0..NODE_DEPTH + 50).map(|_| logs.service_logs("s", all_lines(true), BTreeMap::new()).unwrap()).collect();
    until_subscribed(&logs, |count| count >= NODE_DEPTH).await;
    drop(readers);
    until_subscribed(&logs, |count| count == 0).await;
    let ended = tokio::time::timeout(Duration::from_secs(60), orders.count()).await;
    assert!(ended.expect("the stream of orders ends") >= NODE_DEPTH);
}

async fn until_subscribed(logs: &LogBroker, enough: impl Fn(usize) -> bool) {
    let reached = async {
        while !enough(logs.subscription_count()) {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), reached).await.unwrap();
}

/// A listener that never sends anything.
pub(super) async fn silent(swarm: &Swarm, node: &str) -> tonic::Streaming<SubscriptionMessage> {
    let link = Link { node_id: node.into(), addr: swarm.addr.subscribe() };
    let mut client =
        skep_cluster_api::log_broker_client::LogBrokerClient::new(link.channel(ConnectionKind::Calls).await.unwrap());
    client.listen_subscriptions(ListenSubscriptionsRequest {}).await.unwrap().into_inner()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn service_logs_end_with_an_error_when_the_queried_agent_is_replaced() {
    let mut swarm = Swarm::new(1).await;
    swarm.add_service("s", replicated(1, "x")).await;
    swarm.until("it runs", |view| up(view, "s") == 1).await;
    swarm.stop_agent("node0").await;
    let mut first = silent(&swarm, "node0").await;
    let mut stream = swarm.leader.as_ref().unwrap().logs.service_logs("s", all_lines(false), BTreeMap::new()).unwrap();
    first.message().await.unwrap().unwrap();
    let _second = silent(&swarm, "node0").await;
    let end = tokio::time::timeout(Duration::from_secs(60), stream.next()).await.unwrap().unwrap().unwrap_err();
    assert!(end.message().contains("node machine"), "{end:?}");
    assert!(stream.next().await.is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removing_a_node_with_a_live_agent_orphans_its_tasks() {
    let swarm = Swarm::new(1).await;
    swarm.add_service("s", replicated(1, "x")).await;
    swarm.until("it runs", |view| up(view, "s") == 1).await;
    swarm.store.propose(vec![remove(ObjectKind::Node, "node0")]).await.unwrap();
    swarm
        .until("its task is orphaned", |view| view.tasks_of_node("node0").all(|t| t.state() == TaskState::Orphaned))
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_report_task_usage_while_a_client_subscribes() {
    let swarm = Swarm::new(2).await;
    swarm.add_service("s", replicated(3, "x")).await;
    swarm.until("they run", |view| up(view, "s") == 3).await;
    let subscription = swarm.leader.as_ref().unwrap().usage_hub.subscribe();
    let measured = || {
        subscription.latest_reports().values().flat_map(BTreeMap::values).filter(|usage| usage.memory_bytes > 0).count()
    };
    swarm.until_machines("all are measured", |_| measured() == 3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn autoscaler_adds_tasks_under_cpu_load() {
    let swarm = Swarm::new(2).await;
    let limits = Autoscale { min_replicas: 1, max_replicas: 3, cpu_percent: 50, memory_percent: 0 };
    swarm.add_service("s", ServiceSpec { autoscale: Some(limits), ..replicated(1, "x") }).await;
    swarm.until("it is measured", |view| view.services()["s"].autoscale.is_some()).await;
    assert_eq!(up(&swarm.store.view(), "s"), 1);
    let only_task = swarm.store.view().tasks_of_service("s").next().map(|task| (task.id.clone(), task.node_id.clone()));
    let (task, node) = only_task.unwrap();
    swarm.machines[node.as_str()].with(&task, |container| container.busy_ns = Some(0));
    swarm.until("two share the load", |view| up(view, "s") == 2).await;
    assert!(swarm.store.view().services()["s"].autoscale.unwrap().cpu_percent > 50);
}

#[tokio::test]
async fn oversized_node_description_and_network_report_are_not_stored() {
    let swarm = Swarm::patient().await;
    swarm.store.propose(vec![create(Node { id: "odd".into(), ..Node::default() })]).await.unwrap();
    let link = Link { node_id: "odd".into(), addr: swarm.addr.subscribe() };
    let mut client = DispatcherClient::new(link.channel(ConnectionKind::Calls).await.unwrap());
    let much = "x".repeat(600 << 10);
    let description = Some(skep_cluster_api::NodeDescription { hostname: much.clone(), ..Default::default() });
    let refused = client.session(SessionRequest { description, ..SessionRequest::default() }).await.unwrap_err();
    assert!(refused.message().contains("bytes at most: give it fewer labels"), "{refused}");
    let mut session = client.session(SessionRequest::default()).await.unwrap().into_inner();
    let session_id = session.message().await.unwrap().unwrap().session_id;
    let report = skep_cluster_api::NetworkReport { failures: [("n".to_owned(), much)].into(), ..Default::default() };
    let beat = skep_cluster_api::HeartbeatRequest { session_id, network_report: Some(report), ..Default::default() };
    client.heartbeat(beat).await.unwrap();
    assert!(swarm.store.view().nodes()["odd"].network_report.is_none());
}
