//! Tests of which callers are rejected, and with what errors.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::SystemTime;

use http_body_util::StreamBody;
use skep_cluster_api::ca_client::CaClient;
use skep_cluster_api::control_client::ControlClient;
use skep_cluster_api::dispatcher_client::DispatcherClient;
use skep_cluster_api::raft_client::RaftClient;
use skep_cluster_api::raft_membership_client::RaftMembershipClient;
use skep_cluster_api::{
    CreateAttachmentRequest, CreateJoinTokenRequest, GetRootCaRequest, GetTaskRequest, HeartbeatRequest,
    IssueCertificateRequest, JoinRaftRequest, ListNodesRequest, ListTasksRequest, NodeRole, RaftMessage,
    RemoveJoinTokenRequest, RemoveNodeRequest, SessionRequest, TakeOverRequest, Task, TaskState, TaskStatus,
    TaskStatusUpdate, UpdateTaskStatusRequest,
};
use skep_cluster_model::env::AgentEnv;
use skep_cluster_model::error::Error;
use skep_cluster_model::timing::Timing;
use skep_cluster_transport::pki::{NODE_VALIDITY, NodeKey, RootKey, new_root, sign_node};
use skep_cluster_transport::{Caller, Credentials, Peers, Tls};
use skep_common::ErrorKind;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use tower::ServiceExt;

use super::lab::{TestNode, eventually, is_ready, set_role};

/// A connection that presents the certificate in a node's files.
pub(crate) fn as_node(node: &TestNode, to: &TestNode) -> Channel {
    let certificates = node.root().join("swarm/certificates");
    let pem = std::fs::read(certificates.join("node.pem")).unwrap();
    let root = std::fs::read(certificates.join("root-ca.crt")).unwrap();
    let tls = Tls::new(Credentials::from_pem(&root, &pem, &pem, &AgentEnv::system().clock).unwrap());
    Peers::new(Arc::new(tls), Timing::default(), AgentEnv::system().clock).channel(&to.addr).unwrap()
}

/// A connection that presents a certificate for `caller` signed by `root`, and verifies the server against `trusted`.
fn forged(root: &RootKey, trusted: &[u8], caller: &Caller, to: &TestNode) -> Channel {
    let key = NodeKey::generate().unwrap();
    let chain = sign_node(root, &key.request_pem, caller, NODE_VALIDITY, SystemTime::now()).unwrap();
    let mut roots = trusted.to_vec();
    roots.extend_from_slice(root.cert_pem.as_bytes());
    let tls = Tls::new(
        Credentials::from_pem(&roots, chain.as_bytes(), key.key_pem.as_bytes(), &AgentEnv::system().clock).unwrap(),
    );
    Peers::new(Arc::new(tls), Timing::default(), AgentEnv::system().clock).channel(&to.addr).unwrap()
}

/// The error message that a user would see.
fn words(refused: &Status) -> String {
    Error::from(refused.clone()).message().to_owned()
}

async fn codes(channel: Channel) -> [Code; 6] {
    let code = |result: Result<(), tonic::Status>| result.map_or_else(|status| status.code(), |()| Code::Ok);
    let raft = RaftMessage { payload: b"{}".to_vec(), to: 1, ..RaftMessage::default() };
    [
        code(CaClient::new(channel.clone()).get_root_ca(GetRootCaRequest {}).await.map(drop)),
        code(
            DispatcherClient::new(channel.clone())
                .heartbeat(HeartbeatRequest { session_id: "none".into(), ..HeartbeatRequest::default() })
                .await
                .map(drop),
        ),
        code(ControlClient::new(channel.clone()).list_nodes(ListNodesRequest {}).await.map(drop)),
        code(RaftClient::new(channel.clone()).vote(raft).await.map(drop)),
        code(
            RaftMembershipClient::new(channel.clone())
                .join_raft(JoinRaftRequest { raft_id: 7, addr: "127.0.0.1:1".into(), ..Default::default() })
                .await
                .map(drop),
        ),
        code(RaftMembershipClient::new(channel).take_over(TakeOverRequest {}).await.map(drop)),
    ]
}

#[tokio::test(flavor = "multi_thread")]
async fn every_swarm_rpc_service_authorizes_by_client_certificate() {
    let manager = TestNode::start("m1");
    manager.init().await;
    let (token, _) = manager.tokens().await;
    let mut worker = TestNode::start("w1");
    worker.join(&token, &manager).await.unwrap();

    let trusted = std::fs::read(manager.root().join("swarm/certificates/root-ca.crt")).unwrap();
    let anonymous = skep_cluster_transport::pinned_client(&trusted, &AgentEnv::system().clock).unwrap();
    let anonymous = skep_cluster_transport::channel_with_tls_config(
        &manager.addr,
        Timing::default(),
        &AgentEnv::system().clock,
        anonymous,
    )
    .unwrap();
    let (out, not) = (Code::Unauthenticated, Code::PermissionDenied);
    assert_eq!(codes(anonymous.clone()).await, [Code::Ok, out, out, out, out, out]);

    let [ca, heartbeat, rest @ ..] = codes(as_node(&worker, &manager)).await;
    assert_eq!((ca, rest), (Code::Ok, [not; 4]));
    // The heartbeat reaches the dispatcher, which does not know the session.
    assert!(heartbeat != out && heartbeat != not && heartbeat != Code::Unavailable, "{heartbeat:?}");

    // Only a manager may forward requests on behalf of other nodes.
    let mut request = Request::new(ListNodesRequest {});
    request.metadata_mut().insert("skep-caller", "someone 1 swarm -".parse().unwrap());
    let refused = ControlClient::new(as_node(&worker, &manager)).list_nodes(request).await.unwrap_err();
    assert_eq!(words(&refused), "only managers may speak for other nodes");
    assert_eq!(Error::from(refused).kind(), ErrorKind::NotAManager);
    let attach = CreateAttachmentRequest { node_id: manager.id().await, ..CreateAttachmentRequest::default() };
    let refused = ControlClient::new(as_node(&worker, &manager)).create_attachment(attach).await.unwrap_err();
    assert_eq!(refused.code(), not);

    let foreign = new_root(SystemTime::now()).unwrap();
    let caller =
        Caller { node_id: manager.id().await.into(), role: NodeRole::Manager, cluster_id: "swarm".into(), addr: None };
    let [first, ..] = codes(forged(&foreign, &trusted, &caller, &manager)).await;
    // In TLS 1.3 the client learns of the rejection only after its handshake, so gRPC may see a closed connection first.
    assert!(matches!(first, Code::Unavailable | Code::Cancelled | Code::Unknown), "no connection at all: {first:?}");

    let id = worker.id().await;
    let channel = as_node(&worker, &manager);
    worker.stop().await.unwrap();
    let remove = RemoveNodeRequest { r#ref: id.clone(), force: true };
    manager.client().await.remove_node(remove).await.unwrap();
    assert_eq!(codes(channel.clone()).await, [not; 6]);
    let refused = CaClient::new(channel).get_root_ca(GetRootCaRequest {}).await.unwrap_err();
    assert!(words(&refused).starts_with(&format!("node {id} was removed from the swarm: ")), "{refused}");
}

/// Sends requests that claim to be forwarded for the manager `other`; returns their outcomes.
async fn speaks_for(other: &str, channel: &Channel) -> [String; 2] {
    let name: tonic::metadata::MetadataValue<_> = format!("{other} 1 swarm -").parse().unwrap();
    let mut list = Request::new(ListNodesRequest {});
    list.metadata_mut().insert("skep-caller", name.clone());
    let listed = ControlClient::new(channel.clone()).list_nodes(list).await.map(drop);
    let csr_pem = NodeKey::generate().unwrap().request_pem.into_bytes();
    let mut issue = Request::new(IssueCertificateRequest { csr_pem, ..IssueCertificateRequest::default() });
    issue.metadata_mut().insert("skep-caller", name);
    let issued = CaClient::new(channel.clone()).issue_certificate(issue).await.map(drop);
    [listed, issued].map(|result| result.map_or_else(|status| words(&status), |()| "done".into()))
}

#[tokio::test(flavor = "multi_thread")]
async fn demoted_or_removed_manager_cannot_forward_requests() {
    let manager = TestNode::start("m1");
    manager.init().await;
    let (_, token) = manager.tokens().await;
    let mut other = TestNode::start("m2");
    other.join(&token, &manager).await.unwrap();
    let (first, second) = (manager.id().await, other.id().await);
    let channel = as_node(&other, &manager);
    assert_eq!(speaks_for(&first, &channel).await, ["done", "done"]);

    // The channel keeps presenting the old manager certificate.
    set_role(&manager, &second, NodeRole::Worker).await.unwrap();
    eventually("it is a worker", || async { manager.node(&second).await.filter(|n| n.role() == NodeRole::Worker) })
        .await;
    let refused = speaks_for(&first, &channel).await;
    assert!(refused.iter().all(|message| message.ends_with("may be called by managers only")), "{refused:?}");

    other.stop().await.unwrap();
    let remove = RemoveNodeRequest { r#ref: second.clone(), force: true };
    manager.client().await.remove_node(remove).await.unwrap();
    let message = format!("node {second} was removed from the swarm: ");
    let refused = speaks_for(&first, &channel).await;
    assert!(refused.iter().all(|error| error.starts_with(&message)), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn anonymous_swarm_requests_have_size_and_time_limits() {
    let manager = TestNode::start("m1");
    manager.init().await;
    let trusted = std::fs::read(manager.root().join("swarm/certificates/root-ca.crt")).unwrap();
    let anonymous = skep_cluster_transport::pinned_client(&trusted, &AgentEnv::system().clock).unwrap();
    let anonymous = skep_cluster_transport::channel_with_tls_config(
        &manager.addr,
        Timing::default(),
        &AgentEnv::system().clock,
        anonymous,
    )
    .unwrap();
    let issue = IssueCertificateRequest { csr_pem: vec![b'x'; 100 << 10], ..IssueCertificateRequest::default() };
    let refused = CaClient::new(anonymous.clone()).issue_certificate(issue).await.unwrap_err();
    assert_eq!(refused.code(), Code::ResourceExhausted, "{refused:?}");

    for method in ["GetRootCa", "IssueCertificate"] {
        let frames = futures::stream::pending::<Result<_, Infallible>>();
        let endless = tonic::body::Body::new(StreamBody::new(frames));
        let uri = format!("https://{}/skep.v1.Ca/{method}", manager.addr);
        let request = tonic::codegen::http::Request::post(uri).header("content-type", "application/grpc");
        let response = anonymous.clone().oneshot(request.body(endless).unwrap()).await.unwrap();
        assert_eq!(Status::from_header_map(response.headers()).unwrap().code(), Code::DeadlineExceeded);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn join_with_wrong_token_is_rejected_and_leaves_no_state() {
    let manager = TestNode::start("m1");
    manager.init().await;
    let (token, _) = manager.tokens().await;
    let node = TestNode::start("n1");
    let (head, secret) = token.rsplit_once('-').unwrap();
    let other_secret: String = secret.chars().rev().collect();
    let digest = head.rsplit_once('-').unwrap().1;
    let other_digest: String = digest.chars().rev().collect();
    for (bad, expected) in [
        ("SWMTKN-1-x-y".to_owned(), "invalid join token".to_owned()),
        (token[..token.len() - 1].to_owned(), "invalid join token".to_owned()),
        (format!("{head}-{other_secret}"), "invalid join token".to_owned()),
        (
            token.replace(digest, &other_digest),
            format!("remote CA does not match fingerprint. Expected: {other_digest}"),
        ),
    ] {
        let refused = node.join(&bad, &manager).await.unwrap_err();
        assert!(
            refused.message().starts_with(&expected) && refused.message().contains("skep swarm join-token"),
            "{refused}"
        );
        assert!(!node.root().join("swarm").exists() && !node.root().join("swarm.new").exists());
    }
    assert_eq!(manager.nodes().await.unwrap().len(), 1, "a refused join makes no node");

    // Rotation invalidates the old token; the node can still join with the new one.
    let rotate = skep_cluster_api::UpdateClusterRequest { rotate_worker_token: true, ..Default::default() };
    manager.client().await.update_cluster(rotate).await.unwrap();
    let refused = node.join(&token, &manager).await.unwrap_err();
    assert!(refused.message().starts_with("invalid join token: "), "{refused}");
    let (token, _) = manager.tokens().await;
    node.join(&token, &manager).await.unwrap();
    let id = node.id().await;
    eventually("the node is ready", || async { manager.node(&id).await.filter(is_ready) }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_with_manager_port_in_use_can_join_only_as_worker() {
    let manager = TestNode::start("m1");
    manager.init().await;
    let (worker, token) = manager.tokens().await;
    let node = TestNode::start("n1");
    let blocker = TcpListener::bind(&node.addr).await.unwrap();
    let refused = node.join(&token, &manager).await.unwrap_err();
    assert!(refused.message().starts_with(&format!("cannot listen on {}", node.addr)), "{refused:?}");
    assert_eq!(manager.nodes().await.unwrap().len(), 1, "a refused join makes no node");
    assert_eq!(node.join(&worker, &manager).await.unwrap(), NodeRole::Worker);
    drop(blocker);
}

#[tokio::test(flavor = "multi_thread")]
async fn plaintext_gets_tls_alert_and_join_error_names_unreachable_manager() {
    let manager = TestNode::start("m1");
    manager.init().await;
    let mut plain = TcpStream::connect(&manager.addr).await.unwrap();
    plain.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
    let mut response = Vec::new();
    let _ = plain.read_to_end(&mut response).await;
    // A TLS alert and nothing else.
    assert_eq!((response[0], response.len()), (21, 7), "{response:?}");
    let (token, _) = manager.tokens().await;
    let node = TestNode::start("n1");
    let absent = TestNode::start("n2");
    let refused = node.join(&token, &absent).await.unwrap_err();
    assert!(refused.message().contains(&absent.addr), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn worker_cannot_report_status_of_another_nodes_task() {
    let manager = TestNode::start("m1");
    manager.init().await;
    let (token, _) = manager.tokens().await;
    let mut worker = TestNode::start("w1");
    worker.join(&token, &manager).await.unwrap();
    manager.create_service("web", 2).await.unwrap();
    eventually("the tasks run", || async { (manager.running_tasks().await == Some(2)).then_some(()) }).await;
    let tasks = manager.client().await.list_tasks(ListTasksRequest::default()).await.unwrap().tasks;
    let id = worker.id().await;
    let (assigned, other) =
        (tasks.iter().find(|task| task.node_id == id), tasks.iter().find(|task| task.node_id != id));

    // Stop the agent: it would re-register immediately, which ends any other session of the node.
    worker.stop().await.unwrap();
    let mut dispatcher = DispatcherClient::new(as_node(&worker, &manager));
    let mut session = dispatcher.session(SessionRequest::default()).await.unwrap().into_inner();
    let session_id = session.message().await.unwrap().unwrap().session_id;
    let mut report = async |task: &Task| {
        let status = TaskStatus { state: TaskState::Failed.into(), ..TaskStatus::default() };
        let update = TaskStatusUpdate { task_id: task.id.clone(), status: Some(status), ..Default::default() };
        let request = UpdateTaskStatusRequest { session_id: session_id.clone(), updates: vec![update] };
        dispatcher.update_task_status(request).await.map(drop)
    };
    let refused = report(other.unwrap()).await.unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied, "{refused:?}");
    let expected = format!("task {} is not assigned to node {id}", other.unwrap().id);
    assert_eq!(refused.message(), expected);
    let unchanged = GetTaskRequest { r#ref: other.unwrap().id.clone() };
    let unchanged = manager.client().await.get_task(unchanged).await.unwrap().task.unwrap();
    assert_eq!(unchanged.status.unwrap().state(), TaskState::Running);
    report(assigned.unwrap()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_connection_flood_on_manager_port_does_not_block_join() {
    let manager = TestNode::start("m1");
    manager.init().await;
    let (token, _) = manager.tokens().await;
    let mut idle = Vec::new();
    for _ in 0..300 {
        idle.push(TcpStream::connect(&manager.addr).await.unwrap());
    }
    let node = TestNode::start("w1");
    assert_eq!(node.join(&token, &manager).await.unwrap(), NodeRole::Worker);
    let id = node.id().await;
    eventually("the node is ready", || async { manager.node(&id).await.filter(is_ready) }).await;
    drop(idle);
}

#[tokio::test(flavor = "multi_thread")]
async fn limited_join_token_enforces_use_count_and_expiry() {
    let manager = TestNode::start("m1");
    manager.init().await;
    let create_token = async |expires_ns, uses| {
        let request = CreateJoinTokenRequest { role: NodeRole::Worker.into(), expires_ns, uses };
        manager.client().await.create_join_token(request).await.map(|response| response.token.unwrap())
    };
    for (expires, uses) in [(None, None), (Some(0), None), (Some(-1), Some(1)), (None, Some(0))] {
        assert_eq!(
            create_token(expires, uses).await.unwrap_err().kind(),
            ErrorKind::BadArgument,
            "{expires:?} {uses:?}"
        );
    }
    let once = create_token(None, Some(1)).await.unwrap();
    let hour = create_token(Some(3_600_000_000_000), None).await.unwrap();
    // Of two concurrent joins, a single-use token admits only one.
    let (one, two) = (TestNode::start("w1"), TestNode::start("w2"));
    let both = tokio::join!(one.join(&once.token, &manager), two.join(&once.token, &manager));
    let refused = match both {
        (Ok(_), Err(refused)) | (Err(refused), Ok(_)) => refused,
        both => panic!("{both:?}"),
    };
    assert!(refused.message().starts_with("the join token has reached its use limit: "), "{refused}");
    let rejected_node = if one.info().await.node_id.is_empty() { one } else { two };
    rejected_node.join(&hour.token, &manager).await.unwrap();
    let newcomer = TestNode::start("w3");
    manager.clock.forward(std::time::Duration::from_secs(3601));
    let refused = newcomer.join(&hour.token, &manager).await.unwrap_err();
    assert!(refused.message().starts_with("the join token has expired: "), "{refused}");
    assert_eq!(manager.nodes().await.unwrap().len(), 3, "a refused join makes no node");

    let removed = create_token(None, Some(9)).await.unwrap();
    let remove = async |id: &str| {
        manager.client().await.remove_join_token(RemoveJoinTokenRequest { id: id.into() }).await.map(drop)
    };
    remove(&removed.id[..10]).await.unwrap();
    assert_eq!(remove(&removed.id).await.unwrap_err().kind(), ErrorKind::NotFound);
    let refused = newcomer.join(&removed.token, &manager).await.unwrap_err();
    assert!(refused.message().starts_with("invalid join token: "), "{refused}");
}
