//! HTTP/2 with clients and tasks: interim responses, empty bodies, pings, and requests that a task leaves unprocessed.

use std::future::poll_fn;
use std::time::Duration;

use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};
use h2::server::SendResponse;
use h2::{Ping, PingPong, Reason, RecvStream, SendStream};
use http::request::Builder;
use http::{HeaderMap, Request, Response};
use skep_routes::{Protocol, Route};
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

use crate::fixture::*;
use crate::interim::freeze_time;

const PREFACE: &str = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;

fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
    [&[0, 0, payload.len() as u8, kind, flags, 0, 0, 0, stream], payload].concat()
}

struct Client(SendRequest<Bytes>, PingPong);

impl Client {
    async fn connect(proxy: &Fixture) -> Self {
        let (sender, mut driver) = h2::client::handshake(proxy.open("").await).await.unwrap();
        let pings = driver.ping_pong().unwrap();
        tokio::spawn(driver);
        Self(sender, pings)
    }

    fn start(&self, request: Builder) -> (ResponseFuture, SendStream<Bytes>) {
        self.0.clone().send_request(request.body(()).unwrap(), false).unwrap()
    }

    fn send(&self, request: Builder, body: impl Into<Bytes>) -> ResponseFuture {
        let (response, mut upload) = self.start(request);
        upload.send_data(body.into(), true).unwrap();
        response
    }
}

/// The requests of all connections to a task.
struct Task(mpsc::UnboundedReceiver<(Request<RecvStream>, SendResponse<Bytes>)>);

impl Task {
    fn serve(listener: TcpListener) -> Self {
        let (sender, requests) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                stream.set_nodelay(true).unwrap();
                let (mut session, sender) = (h2::server::handshake(stream).await.unwrap(), sender.clone());
                tokio::spawn(async move {
                    while let Some(Ok(request)) = session.accept().await {
                        sender.send(request).ok();
                    }
                });
            }
        });
        Self(requests)
    }

    async fn next(&mut self) -> (Request<RecvStream>, SendResponse<Bytes>) {
        soon(self.0.recv()).await.unwrap()
    }
}

async fn h2c_proxy() -> (Fixture, Client, TcpListener) {
    let mut h2c = Route { idle_timeout_seconds: Some(100), ..route("a.test", []) };
    h2c.target.as_mut().unwrap().protocol = Protocol::H2c;
    let proxy = Fixture::new([h2c]).await;
    let (client, listener) = (Client::connect(&proxy).await, proxy.become_task("web").await);
    (proxy, client, listener)
}

fn grpc() -> Builder {
    Request::post("http://a.test/").header("content-type", "application/grpc")
}

fn status(code: u16) -> Response<()> {
    Response::builder().status(code).body(()).unwrap()
}

async fn read_body(body: &mut RecvStream) -> Result<String, h2::Error> {
    let mut text = String::new();
    while let Some(data) = soon(body.data()).await.transpose()? {
        body.flow_control().release_capacity(data.len())?;
        text += str::from_utf8(&data).unwrap();
    }
    Ok(text)
}

async fn next_interim(response: &mut ResponseFuture) -> Option<Response<()>> {
    soon(poll_fn(|context| response.poll_informational(context))).await.transpose().unwrap()
}

/// The proxy's next connection, after its first DATA frame.
async fn accept_upload(listener: &TcpListener) -> TcpStream {
    let mut server = soon(listener.accept()).await.unwrap().0;
    read_until(&mut server, PREFACE).await;
    write(&mut server, frame(SETTINGS, 0, 0, b"")).await;
    let mut head = [0xff; 9];
    while head[3] != DATA {
        soon(server.read_exact(&mut head)).await.unwrap();
        soon(server.read_exact(&mut vec![0; u16::from_be_bytes([head[1], head[2]]).into()])).await.unwrap();
    }
    server
}

#[tokio::test]
async fn http2_interim_responses_pass_and_task_handles_expect_continue() {
    let _frozen = freeze_time();
    let (_proxy, client, listener) = h2c_proxy().await;
    let mut task = Task::serve(listener);
    let (mut response, mut upload) = client.start(grpc().header("expect", "100-continue"));
    let (mut request, mut reply) = task.next().await;
    assert_eq!(request.headers()["expect"], "100-continue");
    for code in [103, 100, 102] {
        reply.send_informational(status(code)).unwrap();
        assert_eq!(next_interim(&mut response).await.unwrap().status(), code);
    }
    upload.send_data("body".into(), true).unwrap();
    assert_eq!(read_body(request.body_mut()).await.unwrap(), "body");
    reply.send_response(status(201), true).unwrap();
    assert!(soon(response).await.unwrap().headers()["date"].as_bytes().ends_with(b" GMT"));

    let (mut response, _upload) = client.start(grpc().header("expect", "100-continue"));
    task.next().await.1.send_response(status(413), true).unwrap();
    assert!(next_interim(&mut response).await.is_none());
    assert_eq!(soon(response).await.unwrap().status(), 413);
}

#[tokio::test]
async fn interim_responses_of_an_http1_task_reach_an_http2_client() {
    let proxy = Fixture::new([route("a.test", [])]).await;
    let (client, task) = (Client::connect(&proxy).await, proxy.become_task("web").await);
    let (mut response, _upload) = client.start(Request::put("http://a.test/").header("expect", "100-continue"));
    let (mut server, _) = accept(&task).await;
    write(&mut server, "HTTP/1.1 100 Continue\r\n\r\n").await;
    assert_eq!(next_interim(&mut response).await.unwrap().status(), 100);
    write(&mut server, "HTTP/1.1 103 Early Hints\r\nConnection: keep-alive\r\nLink: </a>\r\n\r\n").await;
    assert_eq!(next_interim(&mut response).await.unwrap().headers()["link"], "</a>");
}

#[tokio::test]
async fn empty_http2_data_frame_is_not_forwarded_as_body() {
    let _frozen = freeze_time();
    let proxy = Fixture::new([route("a.test", [])]).await;
    let client = Client::connect(&proxy).await;
    for (method, body, expected) in
        [("GET", "", "!content-length"), ("DELETE", "", "!content-length"), ("GET", "query", "\n\nquery")]
    {
        let response = client.send(Request::get("http://a.test/").method(method), body);
        check(&read_body(soon(response).await.unwrap().body_mut()).await.unwrap(), &[method, expected, "!chunked"]);
    }
}

#[tokio::test]
async fn http2_get_with_late_body_is_streamed() {
    let proxy = Fixture::new([route("a.test", [])]).await;
    let (client, task) = (Client::connect(&proxy).await, proxy.become_task("web").await);
    let (_response, mut upload) = client.start(Request::get("http://a.test/"));
    let (mut server, _) = accept(&task).await;
    upload.send_data("late".into(), true).unwrap();
    assert_eq!(read_head(&mut server).await, "4\r\nlate\r\n0\r\n\r\n");
}

#[tokio::test]
async fn unusual_http2_paths_reach_task_percent_encoded() {
    let long = [b"\x64/", &[b'<'; 99][..]].concat();
    // The first is `/?"` in Huffman code.
    for (path, received) in [(&b"\x84\x63\xfc\xfe\x7f"[..], "?%22"), (b"\x02/\xe9", "%E9"), (&long, &"%3C".repeat(99))]
    {
        let proxy = Fixture::new([route("a.test", [])]).await;
        let task = proxy.become_task("web").await;
        let headers = frame(HEADERS, 5, 1, &[b"\x82\x86\x04", path, b"\x01\x06a.test"].concat());
        let _client = proxy.open([PREFACE.into(), frame(SETTINGS, 0, 0, b""), headers].concat()).await;
        check(&accept(&task).await.1, &[&format!("GET /{received} HTTP/1.1")]);
    }
}

#[tokio::test]
async fn proxy_sets_h2c_authority_to_the_task_address_with_the_task_as_host_option() {
    let mut h2c = Route { task_as_host: true, ..route("a.test", []) };
    h2c.target.as_mut().unwrap().protocol = Protocol::H2c;
    check(&Fixture::new([h2c]).await.get("a.test/x?y", "").await, &["GET http://127.0.0.1:80/x?y HTTP/2.0"]);
}

#[tokio::test]
async fn http2_pings_keep_only_grpc_calls_open() {
    let _frozen = freeze_time();
    let (_proxy, mut client, listener) = h2c_proxy().await;
    let mut task = Task::serve(listener);
    let (other, _unanswered) = (client.send(Request::post("http://a.test/"), ""), task.next().await);
    let ((response, _upload), (_request, mut reply)) = (client.start(grpc()), task.next().await);
    let mut ping_for_a_while = async || {
        for _ in 0..4 {
            tokio::time::advance(Duration::from_secs(70)).await;
            soon(client.1.ping(Ping::opaque())).await.unwrap();
        }
    };
    ping_for_a_while().await;
    assert_eq!(soon(other).await.unwrap().status(), 504);
    let mut events = reply.send_response(status(200), false).unwrap();
    let mut body = soon(response).await.unwrap().into_body();
    ping_for_a_while().await;
    events.send_data("event".into(), false).unwrap();
    assert_eq!(soon(body.data()).await.unwrap().unwrap(), "event");
    tokio::time::advance(Duration::from_secs(101)).await;
    assert!(read_body(&mut body).await.unwrap_err().is_reset());
}

#[tokio::test]
async fn grpc_call_racing_goaway_is_retried_and_keeps_streaming() {
    let (_proxy, client, listener) = h2c_proxy().await;
    let (response, mut upload) = client.start(grpc());
    upload.send_data("first ".into(), false).unwrap();
    let mut leaving = accept_upload(&listener).await;
    write(&mut leaving, frame(GOAWAY, 0, 0, &[0; 8])).await;
    let (mut request, mut reply) = Task::serve(listener).next().await;
    let mut download = reply.send_response(status(200), false).unwrap();
    let mut body = soon(response).await.unwrap().into_body();
    let large = "x".repeat(1 << 20);
    upload.send_data(large.clone().into(), true).unwrap();
    assert!(read_body(request.body_mut()).await.unwrap() == format!("first {large}"));
    let trailers = HeaderMap::from_iter([("grpc-status".parse().unwrap(), 0.into())]);
    download.send_data(large.clone().into(), false).unwrap();
    download.send_trailers(trailers.clone()).unwrap();
    assert!(read_body(&mut body).await.unwrap() == large);
    assert_eq!(soon(body.trailers()).await.unwrap(), Some(trailers));
}

#[tokio::test]
async fn grpc_call_processed_before_goaway_is_not_retried() {
    for error_code in [0, 2, 7] {
        let (proxy, client, listener) = h2c_proxy().await;
        let response = client.send(grpc(), "pay");
        let mut leaving = accept_upload(&listener).await;
        proxy.set_tasks("web", &[echo("two").await]);
        write(&mut leaving, frame(GOAWAY, 0, 0, &[0, 0, 0, 1, 0, 0, 0, error_code])).await;
        tokio::io::AsyncWriteExt::shutdown(&mut leaving).await.unwrap();
        assert_eq!(soon(response).await.unwrap().status(), 502);
    }
}

#[tokio::test]
async fn only_refused_http2_streams_are_retried_within_limits() {
    let (_proxy, client, listener) = h2c_proxy().await;
    let mut task = Task::serve(listener);
    for (reason, bytes, attempts) in [
        (Reason::REFUSED_STREAM, 256 << 10, 6),
        (Reason::REFUSED_STREAM, (256 << 10) + 1, 1),
        (Reason::INTERNAL_ERROR, 1, 1),
    ] {
        let response = client.send(grpc().header("content-length", bytes), "x".repeat(bytes));
        for _ in 0..attempts {
            let (mut request, mut reply) = task.next().await;
            assert_eq!(read_body(request.body_mut()).await.unwrap().len(), bytes);
            reply.send_reset(reason);
        }
        assert_eq!(soon(response).await.unwrap().status(), 502);
    }
}

#[tokio::test]
async fn cancelled_grpc_call_resets_stream_at_task() {
    let (_proxy, client, listener) = h2c_proxy().await;
    let mut task = Task::serve(listener);
    for has_response in [false, true] {
        let (mut response, mut upload) = client.start(grpc());
        // More than the task's window, so the proxy is not reading when the client cancels.
        upload.send_data(vec![0; 200_000].into(), false).unwrap();
        let (_request, mut reply) = task.next().await;
        if has_response {
            let mut download = reply.send_response(status(200), false).unwrap();
            let _head = soon(&mut response).await.unwrap();
            upload.send_reset(Reason::CANCEL);
            soon(poll_fn(|context| download.poll_reset(context))).await.unwrap();
        } else {
            upload.send_reset(Reason::CANCEL);
            soon(poll_fn(|context| reply.poll_reset(context))).await.unwrap();
        }
    }
}

#[tokio::test]
async fn proxy_drains_and_closes_http2_connection_of_removed_task() {
    let (proxy, client, listener) = h2c_proxy().await;
    let response = client.send(grpc(), "call");
    let mut server = accept_upload(&listener).await;
    proxy.set_tasks("web", &[]);
    // HPACK's static entry 8 is `:status: 200`.
    write(&mut server, frame(HEADERS, 5, 1, &[0x88])).await;
    assert_eq!(soon(response).await.unwrap().status(), 200);
    read_to_end(&mut server).await;
}

/// Sends `count` messages of 10 bytes, each in a frame of its own, as far as the receiver's window allows. Returns how many were sent.
async fn send_small_messages(stream: &mut SendStream<Bytes>, count: usize) -> usize {
    for sent in 0..count {
        stream.reserve_capacity(10);
        let capacity = async {
            while stream.capacity() < 10 {
                poll_fn(|context| stream.poll_capacity(context)).await.unwrap().unwrap();
            }
        };
        if tokio::time::timeout(Duration::from_millis(500), capacity).await.is_err() {
            return sent;
        }
        stream.send_data("0123456789".into(), false).unwrap();
    }
    count
}

/// A peer that has none of h2's limits on small frames and resets, so that only the proxy's count.
async fn tolerant_peers(proxy: &Fixture, listener: TcpListener) -> (Client, Task) {
    let mut builder = h2::client::Builder::new();
    builder.data_frame_budget(1 << 40).initial_connection_window_size(1 << 30).max_local_error_reset_streams(None);
    let (sender, mut driver) = builder.handshake(proxy.open("").await).await.unwrap();
    let pings = driver.ping_pong().unwrap();
    tokio::spawn(driver);
    let (request_sender, requests) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        let mut builder = h2::server::Builder::new();
        builder
            .data_frame_budget(1 << 40)
            .initial_connection_window_size(1 << 30)
            .max_pending_accept_reset_streams(1 << 20);
        while let Ok((stream, _)) = listener.accept().await {
            stream.set_nodelay(true).unwrap();
            let (mut session, sender) = (builder.handshake(stream).await.unwrap(), request_sender.clone());
            tokio::spawn(async move {
                while let Some(Ok(request)) = session.accept().await {
                    sender.send(request).ok();
                }
            });
        }
    });
    (Client(sender, pings), Task(requests))
}

/// A call that has begun, and must still complete after `disturb`.
async fn assert_other_call_survives(client: &Client, task: &mut Task, disturb: impl AsyncFnOnce(&mut Task)) {
    let (response, mut upload) = client.start(grpc());
    let (mut request, mut reply) = task.next().await;
    disturb(task).await;
    upload.send_data("ping".into(), true).unwrap();
    assert_eq!(read_body(request.body_mut()).await.unwrap(), "ping");
    reply.send_response(status(200), false).unwrap().send_data("pong".into(), true).unwrap();
    assert_eq!(read_body(soon(response).await.unwrap().body_mut()).await.unwrap(), "pong");
}

#[tokio::test]
async fn small_messages_to_a_busy_task_all_arrive() {
    let (proxy, _, listener) = h2c_proxy().await;
    let (client, mut task) = tolerant_peers(&proxy, listener).await;
    assert_other_call_survives(&client, &mut task, async |task| {
        let (_response, mut upload) = client.start(grpc());
        let (mut request, _reply) = task.next().await;
        let sent = send_small_messages(&mut upload, 30_000).await;
        assert!(sent > 20_000, "{sent}");
        upload.send_data(Bytes::new(), true).unwrap();
        assert_eq!(read_body(request.body_mut()).await.unwrap(), "0123456789".repeat(sent));
    })
    .await;
}

#[tokio::test]
async fn clients_that_stop_reading_small_messages_fail_no_other_call() {
    let (proxy, _, listener) = h2c_proxy().await;
    let (client, mut task) = tolerant_peers(&proxy, listener).await;
    let mut stalled = Vec::new();
    assert_other_call_survives(&client, &mut task, async |task| {
        for _ in 0..6 {
            let response = client.send(grpc(), "");
            let mut stream = task.next().await.1.send_response(status(200), false).unwrap();
            send_small_messages(&mut stream, 35_000).await;
            stalled.push((response, stream));
        }
    })
    .await;
}

#[tokio::test]
async fn stalled_uploads_block_no_other_call_of_the_connection() {
    let (proxy, _, listener) = h2c_proxy().await;
    let (client, mut task) = tolerant_peers(&proxy, listener).await;
    let mut stalled = Vec::new();
    assert_other_call_survives(&client, &mut task, async |task| {
        for _ in 0..40 {
            stalled.push((client.send(grpc(), vec![0; 2 << 20]), task.next().await));
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    })
    .await;
}

#[tokio::test]
async fn cancelled_calls_fail_no_other_call() {
    let (proxy, _, listener) = h2c_proxy().await;
    let (client, mut task) = tolerant_peers(&proxy, listener).await;
    assert_other_call_survives(&client, &mut task, async |task| {
        // The task's messages cross the cancellations.
        for _ in 0..30 {
            let (mut calls, mut streams) = (Vec::new(), Vec::new());
            for _ in 0..90 {
                calls.push(client.start(grpc()));
                streams.push(task.next().await.1.send_response(status(200), false).unwrap());
            }
            calls.iter_mut().for_each(|(_, upload)| upload.send_reset(Reason::CANCEL));
            for _ in 0..8 {
                streams.iter_mut().for_each(|stream| _ = stream.send_data("message".into(), false));
                tokio::task::yield_now().await;
            }
        }
    })
    .await;
}

#[tokio::test]
async fn requests_that_are_cancelled_at_once_leave_the_connection_open() {
    const RST_STREAM: u8 = 3;
    const PING: u8 = 6;
    let (proxy, ..) = h2c_proxy().await;
    let mut bytes = [PREFACE.as_bytes(), &frame(SETTINGS, 0, 0, b"")].concat();
    for stream in (1..200).step_by(2) {
        bytes.extend(frame(HEADERS, 5, stream, b"\x82\x86\x84\x01\x06a.test"));
        bytes.extend(frame(RST_STREAM, 0, stream, &[0, 0, 0, 8]));
    }
    bytes.extend(frame(PING, 0, 0, &[0; 8]));
    let (mut client, mut head) = (proxy.open("").await, [0xff; 9]);
    write(&mut client, bytes).await;
    while head[3] != PING {
        soon(client.read_exact(&mut head)).await.unwrap();
        assert_ne!(head[3], GOAWAY);
        soon(client.read_exact(&mut vec![0; u16::from_be_bytes([head[1], head[2]]).into()])).await.unwrap();
    }
}
