//! Limits on size, time and concurrency.

use std::time::Duration;

use skep_proxy::Limits;
use skep_routes::Route;

use crate::fixture::*;

#[tokio::test]
async fn proxy_rejects_oversized_request_headers_with_431() {
    let proxy = Fixture::new([route("a.test", [])]).await;
    check(&proxy.get("a.test", &format!("Large: {}\r\n", "x".repeat(60 << 10))).await, &["200 OK"]);
    for headers in
        [format!("Large: {}\r\n", "x".repeat(65 << 10)), "Large: x".repeat(100_000) + "\r\n", "Many: x\r\n".repeat(255)]
    {
        check(&proxy.get("a.test", &headers).await[..20], &[" 431 "]);
    }
}

#[tokio::test]
async fn proxy_closes_idle_client_connections() {
    let short = Duration::from_millis(100);
    let proxy = Fixture::with_limits([], Limits { first_request: short, ..Limits::default() }).await;
    assert_eq!(proxy.send("").await, "");
    assert_eq!(proxy.send("GET / HTTP/1.1\r\nHost: a.te").await, "");
    assert_eq!(read_to_end(&mut tokio::net::TcpStream::connect(proxy.https).await.unwrap()).await, "");
    let proxy = Fixture::with_limits([], Limits { keep_alive: short, ..Limits::default() }).await;
    check(&proxy.send(GET).await, &["404 Not", "!close"]);
}

/// Lets so many seconds pass at once.
async fn skip(seconds: u64) {
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(seconds)).await;
    tokio::time::resume();
}

#[tokio::test]
async fn proxy_allows_slow_upload_but_times_out_stalled_upload() {
    let proxy = Fixture::new([route("a.test", [])]).await;
    let task = proxy.become_task("web").await;
    let mut client = proxy.open("PUT / HTTP/1.1\r\nHost: a.test\r\nContent-Length: 100\r\n\r\n").await;
    let (mut server, _) = accept(&task).await;
    for _ in 0..50 {
        skip(200).await;
        write(&mut client, "x").await;
        read_until(&mut server, "x").await;
    }
    skip(300).await;
    check(&read_head(&mut client).await, &["504 Gateway"]);
    assert_eq!(read_to_end(&mut server).await, "");
}

#[tokio::test]
async fn proxy_idle_timeout_closes_responses_and_tunnels() {
    let proxy = Fixture::new([Route { idle_timeout_seconds: Some(100), ..route("a.test", []) }]).await;
    let task = proxy.become_task("web").await;
    for (request, response) in [(GET, "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n"), (UPGRADE, SWITCHING)] {
        let mut client = proxy.open(request).await;
        let (mut server, _) = accept(&task).await;
        write(&mut server, response).await;
        read_head(&mut client).await;
        skip(101).await;
        assert_eq!(read_to_end(&mut client).await + &read_to_end(&mut server).await, "");
    }
}

#[tokio::test]
async fn slow_service_does_not_block_proxy_requests_to_other_services() {
    let routes = [Route { target: target("slow"), ..route("a.test", []) }, route("b.test", [])];
    let proxy = Fixture::with_limits(routes, Limits::for_open_files(48)).await;
    let task = proxy.become_task("slow").await;
    let mut waiting = Vec::new();
    for _ in 0..8 {
        waiting.push((proxy.open(GET).await, accept(&task).await));
    }
    check(&proxy.get("a.test", "").await, &["503 Service", "too many"]);
    check(&proxy.get("b.test", "").await, &["200 OK"]);
}

#[tokio::test]
async fn proxy_queues_connections_above_the_limit() {
    let proxy = Fixture::with_limits([], Limits { connections: 4, ..Limits::default() }).await;
    for mut client in futures::future::join_all((0..20).map(|_| proxy.open(GET))).await {
        check(&read_head(&mut client).await, &["404 Not"]);
        assert!(proxy.proxy.metrics().connections <= 4);
    }
}

/// An HTTP/2 frame.
fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
    [&[0, 0, payload.len() as u8, kind, flags, 0, 0, 0, stream], payload].concat()
}

/// The start of an HTTP/2 connection whose streams have no window.
fn preface() -> Vec<u8> {
    [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(), frame(4, 0, 0, &[0, 4, 0, 0, 0, 0])].concat()
}

#[tokio::test]
async fn proxy_times_out_unread_http2_stream_on_active_connection() {
    let proxy =
        Fixture::new([Route { idle_timeout_seconds: Some(100), ..route("a.test", []) }, route("b.test", [])]).await;
    let task = proxy.become_task("web").await;
    let mut client = proxy.open([preface(), frame(1, 5, 1, b"\x82\x86\x84\x01\x06a.test")].concat()).await;
    let (mut stalled, _) = accept(&task).await;
    write(&mut stalled, "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\npart").await;
    // The response's HEADERS frame.
    read_until(&mut client, "\x01\x04\0\0\0\x01").await;
    write(&mut client, frame(1, 5, 3, b"\x82\x86\x84\x01\x06b.test")).await;
    let _other = accept(&task).await;
    skip(101).await;
    assert_eq!(read_to_end(&mut stalled).await, "");
}

#[tokio::test]
async fn proxy_completes_http2_upload_only_if_stream_was_not_reset() {
    let proxy = Fixture::new([route("a.test", [])]).await;
    let task = proxy.become_task("web").await;
    let start = [preface(), frame(1, 4, 1, b"\x83\x86\x84\x01\x06a.test"), frame(0, 0, 1, b"part")].concat();
    for is_reset in [true, false] {
        let mut client = proxy.open(&start).await;
        let (mut server, _) = accept(&task).await;
        read_until(&mut server, "part\r\n").await;
        if is_reset {
            write(&mut client, frame(3, 0, 1, &[0; 4])).await;
            assert_eq!(read_to_end(&mut server).await, "");
        } else {
            write(&mut client, frame(0, 1, 1, b"")).await;
            assert_eq!(read_head(&mut server).await, "0\r\n\r\n");
        }
    }
}
