//! Tests of which nodes receive the proxy's configuration, and of waiting for them to apply it.

use futures::FutureExt;
use prost::Message;
use skep_cluster_api::{AssignmentsMessage, SplicedAssignments, StoreAction};
use skep_cluster_model::env::AgentEnv;
use skep_cluster_model::timing::Timing;
use skep_cluster_model::{
    AssignmentKey, Batch, BlobKind, BlobVersion, Change, Cluster, Node, NodeAvailability, NodeDescription, NodeState,
    Service,
};
use skep_cluster_store::testing::MemoryStore;
use skep_cluster_store::{Store, create, update};
use tokio_util::sync::CancellationToken;

use super::super::assignments::SentAssignments;
use super::super::drains::ApplyProgress;
use super::super::tables::{AffectedNodes, Directory};
use super::*;

const USERS: &str = "ada:{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g=\n";

/// Of its three drained nodes, only `edge` has a proxy.
struct Swarm {
    store: Arc<MemoryStore>,
    directory: Directory,
    sent: BTreeMap<&'static str, SentAssignments>,
}

impl Swarm {
    fn new() -> Self {
        let mut cluster = Cluster { id: "c".into(), ..Cluster::default() };
        cluster.spec.proxy =
            Some(ProxySpec { enabled: true, constraints: vec!["node.id!=inner".into()], ..ProxySpec::default() });
        let node = |id: &str, level| {
            let description = Some(NodeDescription { level, ..NodeDescription::default() });
            let mut node = Node { id: id.into(), description, ..Node::default() };
            (node.status.state, node.spec.availability) = (NodeState::Ready, NodeAvailability::Drain);
            create(node)
        };
        let mut service = Service { id: "s".into(), ..Service::default() };
        service.spec.routes = vec!["a.localhost:80,basic-auth=users".into()];
        let certificate = |host| {
            create(RouteCertificate {
                chain_pem: "chain".into(),
                key_pem: "PRIVATE".into(),
                ..RouteCertificate::for_host(host)
            })
        };
        let mut swarm = Self { store: Arc::default(), directory: Directory::default(), sent: BTreeMap::new() };
        swarm.commit(vec![
            create(cluster),
            node("edge", skep_cluster_model::version::LEVEL),
            node("inner", skep_cluster_model::version::LEVEL),
        ]);
        swarm.commit(vec![create(service), certificate("a.localhost"), certificate("unused.localhost")]);
        swarm
    }

    fn commit(&mut self, actions: Vec<StoreAction>) -> AffectedNodes {
        self.store.propose(actions).now_or_never().unwrap().unwrap();
        self.directory.advance_to_view(self.store.view())
    }

    /// The entries that the node's next message sets or removes.
    fn receive(&mut self, node: &'static str) -> BTreeMap<String, Option<Arc<Entry>>> {
        let update = self.sent.entry(node).or_default().compute_next_update(&self.directory.tables(), node).unwrap();
        assert!(update.affects_networks(), "the node must acknowledge it");
        let message = AssignmentsMessage::decode(SplicedAssignments::from(update).encode_to_vec().as_slice()).unwrap();
        let batch = Batch::from(message.clone());
        let printed = format!("{message:?} {batch:?}");
        assert!(["PRIVATE", "{SHA}", "json"].iter().all(|secret| !printed.contains(secret)), "{printed}");
        let entry = |change| match change {
            Change::Put(Assignment::Proxy(entry)) => (entry.key(), Some(entry)),
            Change::Remove(AssignmentKey::Proxy(key)) => (key, None),
            other => panic!("{other:?}"),
        };
        batch.changes.into_iter().map(entry).collect()
    }
}

#[test]
fn proxy_options_reach_the_proxies() {
    let mut swarm = Swarm::new();
    swarm.receive("edge");
    let options = ProxyOptions { trusted_from: vec!["10.0.0.0/8".into()], ..ProxyOptions::default() };
    swarm.commit(vec![swarm.store.view().put_record("", options)]);
    let entries = swarm.receive("edge");
    assert!(matches!(entries["settings"].as_deref(), Some(Entry::Settings(it)) if it.front.trusted_from.len() == 1));
}

#[test]
fn dispatcher_sends_tls_certificates_and_routes_only_to_proxy_nodes() {
    let mut swarm = Swarm::new();
    let all = ["certificate/a.localhost", "routes/s", "settings"];
    assert_eq!(Vec::from_iter(swarm.receive("edge").into_keys()), all);
    assert!(swarm.receive("inner").is_empty());

    let mut cluster = Cluster::clone(swarm.store.view().cluster().unwrap());
    cluster.spec.proxy.as_mut().unwrap().constraints = vec!["node.id==inner".into()];
    assert_eq!(swarm.commit(vec![update(cluster)]), AffectedNodes::Nodes(["edge".into(), "inner".into()].into()));
    assert_eq!(Vec::from_iter(swarm.receive("edge").into_values()), [None, None, None]);
    assert_eq!(Vec::from_iter(swarm.receive("inner").into_keys()), all);

    let mut cluster = Cluster::clone(swarm.store.view().cluster().unwrap());
    cluster.spec.proxy = None;
    assert_eq!(swarm.commit(vec![update(cluster)]), AffectedNodes::Nodes(["inner".into()].into()));
    assert_eq!(Vec::from_iter(swarm.receive("inner").into_values()), [None, None, None]);
}

#[test]
fn basic_auth_route_fails_closed_until_its_secret_exists() {
    let mut swarm = Swarm::new();
    let route = |entries: &BTreeMap<String, Option<Arc<Entry>>>| match entries["routes/s"].as_deref() {
        Some(Entry::Routes(service)) => service.routes[0].clone(),
        other => panic!("{other:?}"),
    };
    assert!(route(&swarm.receive("edge")).error.is_some());
    let versions = vec![BlobVersion { number: 1, data: USERS.into(), ..BlobVersion::default() }];
    let mut secret = Blob { id: "b".into(), kind: BlobKind::Secret, versions, version: 1, ..Blob::default() };
    secret.annotations.name = "users".into();
    assert_eq!(swarm.commit(vec![create(secret)]), AffectedNodes::Nodes(["edge".into()].into()));
    let delta = swarm.receive("edge");
    assert_eq!((delta.len(), route(&delta).error), (1, None));
    assert!(matches!(&route(&delta).middlewares[..], [Middleware::BasicAuth(auth)] if auth.users.0 == USERS));
}

#[tokio::test(start_paused = true)]
async fn dispatcher_waits_for_proxy_while_its_agent_restarts() {
    let (swarm, stop) = (Swarm::new(), CancellationToken::new());
    let dispatcher = Dispatcher::new(swarm.store.clone(), Timing::default(), AgentEnv::system(), stop.clone());
    let (shared, node) = (&dispatcher.shared, "edge".into());
    let register = || {
        let (period, progress) = (shared.heartbeat_period(), ApplyProgress::default());
        shared
            .sessions
            .register_node_session(
                &node,
                &stop,
                period,
                progress,
                skep_cluster_model::version::LEVEL,
                Default::default(),
            )
            .unwrap()
    };
    let mut waiting = std::pin::pin!(shared.wait_for_proxy(&node, 2));
    register();
    assert_eq!(waiting.as_mut().now_or_never(), None);
    let second = register();
    second.progress.send_modify(|progress| progress.record_sent(2, Some(1)));
    assert!(tokio::time::timeout(std::time::Duration::from_secs(1), waiting.as_mut()).await.is_err());
    second.progress.send_modify(|progress| progress.record_applied(1));
    assert!(waiting.await);
}
