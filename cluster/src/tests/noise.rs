//! Tests of malformed messages, frames and non-TLS input: each is rejected and logged once, and other clients are still
//! served.

use bytes::Bytes;
use http_body_util::Full;
use prost::Message;
use skep_cluster_api::{CreateNetworkRequest, NetworkSpec};
use skep_cluster_model::env::AgentEnv;
use skep_cluster_transport::client::socket_path;
use skep_cluster_transport::pinned_client;
use skep_common::ErrorKind;
use skep_test_support::slow;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tower::ServiceExt;

use super::lab::{LIMIT, TestNode, service};
use super::refusals::as_node;
use super::spans::Log;

const METHODS: [&str; 5] =
    ["Ca/IssueCertificate", "Control/CreateService", "Dispatcher/Heartbeat", "Images/Tell", "Raft/AppendEntries"];
/// The HTTP/2 connection preface.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Deterministic pseudo-random bytes.
fn noise(seed: u32, length: usize) -> Vec<u8> {
    let next = |last: &u32| Some(last.wrapping_mul(1_664_525).wrapping_add(1_013_904_223));
    std::iter::successors(Some(seed), next).skip(1).take(length).map(|number| number.to_be_bytes()[0]).collect()
}

/// A message as gRPC sends it.
fn framed(message: &[u8]) -> Vec<u8> {
    let length = u32::try_from(message.len()).unwrap().to_be_bytes();
    [&[0_u8][..], &length, message].concat()
}

async fn send(channel: &Channel, method: &str, body: Vec<u8>) -> Code {
    let request = tonic::codegen::http::Request::post(format!("https://manager/skep.v1.{method}"));
    let request = request.header("content-type", "application/grpc");
    let request = request.body(tonic::body::Body::new(Full::new(Bytes::from(body)))).unwrap();
    let response = timeout(slow(LIMIT), channel.clone().oneshot(request)).await.unwrap().unwrap();
    Status::from_header_map(response.headers()).map_or(Code::Ok, |status| status.code())
}

/// Writes `chunks`, and returns when the peer closes the connection, possibly before all are written.
async fn babble(mut stream: impl AsyncRead + AsyncWrite + Unpin, chunks: &[&[u8]]) {
    let _ = stream.write_all(&chunks.concat()).await;
    let _ = stream.shutdown().await;
    let _ = timeout(slow(LIMIT), stream.read_to_end(&mut Vec::new())).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_grpc_message_is_rejected_and_logged_once() {
    let log = Log::default();
    let manager = TestNode::start_heard("m1", log.dispatch());
    manager.init().await;
    let channel = as_node(&manager, &manager);
    for (seed, method) in (1..).zip(METHODS) {
        let (endless, compressed) = (vec![0, 255, 255, 255, 255, 1], vec![1, 0, 0, 0, 1, 0]);
        for broken in [vec![], vec![0, 0, 0], endless, compressed, framed(&[255; 64])] {
            assert_ne!(send(&channel, method, broken.clone()).await, Code::Ok, "{method} {broken:?}");
        }
        // Random bytes may happen to be a valid message, so the status is not checked.
        for length in [1, 30, 3000] {
            send(&channel, method, framed(&noise(seed, length))).await;
        }
    }
    let logged = log.until_said(&["refused a request", "failed to decode Protobuf message"]).await;
    assert_eq!(logged.len(), 1, "{logged:?}");
    manager.create_service("web", 1).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_http2_frames_close_only_their_connection() {
    let log = Log::default();
    let manager = TestNode::start_heard("m1", log.dispatch());
    manager.init().await;
    let root = std::fs::read(manager.root().join("swarm/certificates/root-ca.crt")).unwrap();
    let tls = TlsConnector::from(pinned_client(&root, &AgentEnv::system().clock).unwrap());
    let socket = socket_path(&manager.run_root());
    for seed in 1..20 {
        let frames = noise(seed, 2000);
        babble(TcpStream::connect(&manager.addr).await.unwrap(), &[&frames]).await;
        let name = rustls_pki_types::ServerName::try_from("swarm-manager").unwrap();
        let stream = TcpStream::connect(&manager.addr).await.unwrap();
        babble(tls.connect(name, stream).await.unwrap(), &[PREFACE, &frames]).await;
        babble(UnixStream::connect(&socket).await.unwrap(), &[PREFACE, &frames]).await;
        babble(UnixStream::connect(&socket).await.unwrap(), &[&frames]).await;
    }
    let logged = log.until_said(&["refused a connection", "it is not TLS"]).await;
    assert_eq!(logged.len(), 1, "{logged:?}");
    manager.create_service("web", 1).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_control_request_is_rejected_with_its_size() {
    let manager = TestNode::start("m1");
    manager.init().await;
    let driver_options = [("a".to_owned(), "x".repeat(9 << 20))].into();
    let spec = Some(NetworkSpec { driver_options, ..NetworkSpec::default() });
    let refused = manager.client().await.create_network(CreateNetworkRequest { spec }).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::BadArgument);
    assert!(refused.message().starts_with("cannot create network: the request has 9437"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn control_write_with_unknown_protobuf_field_is_rejected() {
    let manager = TestNode::start("m1");
    manager.init().await;
    let channel = as_node(&manager, &manager);
    // The unknown field 1000, set to 1.
    let unknown_field = [0xc0_u8, 0x3e, 1];
    let supported = service("web", 1).encode_to_vec();
    let newer = [supported.as_slice(), unknown_field.as_slice()].concat();
    // A byte vector encodes as field 1 of a message, which is the request's spec field.
    assert_ne!(send(&channel, "Control/CreateService", framed(&newer.encode_to_vec())).await, Code::Ok);
    assert_eq!(send(&channel, "Control/CreateService", framed(&supported.encode_to_vec())).await, Code::Ok);
    assert_eq!(
        send(&channel, "Control/GetCluster", framed(&unknown_field)).await,
        Code::Ok,
        "who only looks is answered"
    );
}
