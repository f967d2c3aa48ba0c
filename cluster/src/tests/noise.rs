//! Tests of malformed messages, frames and non-TLS input: each is rejected and logged once, and other clients are still
//! served.

use crate::api::{CreateNetworkRequest, NetworkSpec};
use crate::env::AgentEnv;
use crate::node::socket_path;
use crate::transport::pinned_client;
use bytes::Bytes;
use http_body_util::Full;
use prost::Message;
use skep_common::ErrorKind;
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
/// How HTTP/2 begins.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Bytes of all kinds, each time the same.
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
    let answer = timeout(LIMIT, channel.clone().oneshot(request)).await.unwrap().unwrap();
    Status::from_header_map(answer.headers()).map_or(Code::Ok, |status| status.code())
}

/// Says it all, and returns when the other end has hung up, which it may do before.
async fn babble(mut stream: impl AsyncRead + AsyncWrite + Unpin, words: &[&[u8]]) {
    let _ = stream.write_all(&words.concat()).await;
    let _ = stream.shutdown().await;
    let _ = timeout(LIMIT, stream.read_to_end(&mut Vec::new())).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broken_message_is_refused_and_told_once() {
    let log = Log::default();
    let manager = TestNode::start_heard("m1", log.dispatch());
    manager.init().await;
    let channel = as_node(&manager, &manager);
    for (seed, method) in (1..).zip(METHODS) {
        let (endless, compressed) = (vec![0, 255, 255, 255, 255, 1], vec![1, 0, 0, 0, 1, 0]);
        for broken in [vec![], vec![0, 0, 0], endless, compressed, framed(&[255; 64])] {
            assert_ne!(send(&channel, method, broken.clone()).await, Code::Ok, "{method} {broken:?}");
        }
        // Some of it may be a message by chance.
        for length in [1, 30, 3000] {
            send(&channel, method, framed(&noise(seed, length))).await;
        }
    }
    let told = log.until_said(&["refused a request", "failed to decode Protobuf message"]).await;
    assert_eq!(told.len(), 1, "{told:?}");
    manager.create_service("web", 1).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn broken_frames_end_their_connection_and_no_other() {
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
    let told = log.until_said(&["refused a connection", "it is not TLS"]).await;
    assert_eq!(told.len(), 1, "{told:?}");
    manager.create_service("web", 1).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_too_large_is_refused_with_its_limit() {
    let manager = TestNode::start("m1");
    manager.init().await;
    let driver_options = [("a".to_owned(), "x".repeat(9 << 20))].into();
    let spec = Some(NetworkSpec { driver_options, ..NetworkSpec::default() });
    let refused = manager.client().await.create_network(CreateNetworkRequest { spec }).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::BadArgument);
    assert!(refused.message().starts_with("cannot create network: the request has 9437"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_with_a_part_of_a_later_release_is_refused_whole() {
    let manager = TestNode::start("m1");
    manager.init().await;
    let channel = as_node(&manager, &manager);
    // Field 1000, which is 1.
    let later = [0xc0_u8, 0x3e, 1];
    let known = service("web", 1).encode_to_vec();
    let newer = [known.as_slice(), later.as_slice()].concat();
    // Bytes are encoded as field 1 of a message, where the request has its specification.
    assert_ne!(send(&channel, "Control/CreateService", framed(&newer.encode_to_vec())).await, Code::Ok);
    assert_eq!(send(&channel, "Control/CreateService", framed(&known.encode_to_vec())).await, Code::Ok);
    assert_eq!(send(&channel, "Control/GetCluster", framed(&later)).await, Code::Ok, "who only looks is answered");
}
