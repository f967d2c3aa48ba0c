//! Buffered bodies and their limits.

use std::time::Duration;

use skep_proxy::Limits;

use crate::fixture::*;
use crate::labels::{with_middlewares, with_options};

const POST: &str = "POST / HTTP/1.1\r\nHost: a.test\r\nConnection: close\r\n";

fn chunked(bytes: usize) -> String {
    format!("{POST}Transfer-Encoding: chunked\r\n\r\n{bytes:x}\r\n{}\r\n0\r\n\r\n", "x".repeat(bytes))
}

#[tokio::test]
async fn buffered_chunked_upload_reaches_task_with_content_length() {
    let proxy = Fixture::new(with_middlewares(&["buffering maxRequestBodyBytes=3000000"])).await;
    let mut client = proxy.open(format!("{POST}Transfer-Encoding: chunked\r\nExpect: 100-continue\r\n\r\n")).await;
    check(&read_head(&mut client).await, &["100 Continue"]);
    write(&mut client, "2\r\nab\r\n1\r\nc\r\n0\r\n\r\n").await;
    check(&read_to_end(&mut client).await, &["content-length=3\n", "\n\nabc", "!chunked", "!expect", "!Continue"]);
    check(&proxy.send(chunked(3_000_000)).await, &["content-length=3000000\n"]);
    check(&proxy.send(chunked(3_000_001)).await, &[" 413 "]);
    check(&proxy.send(format!("{POST}Transfer-Encoding: chunked\r\n\r\n0\r\n\r\n")).await, &["content-length=0\n"]);
    check(&proxy.send(format!("{POST}Transfer-Encoding: chunked\r\n\r\n1\r\na\r\nz\r\n")).await, &[" 400 "]);
}

#[tokio::test]
async fn proxy_buffer_returns_413_over_body_limit_and_503_over_total_memory_limit() {
    let limits = Limits { buffered_body: 80, buffered_total: 100, ..Limits::default() };
    let proxy = Fixture::with_limits(with_options("buffer"), limits).await;
    check(&proxy.send(chunked(81)).await, &[" 413 "]);
    let mut holder = proxy.open(format!("{POST}Content-Length: 50\r\nExpect: 100-continue\r\n\r\n")).await;
    check(&read_head(&mut holder).await, &["100 Continue"]);
    check(&proxy.send(chunked(51)).await, &[" 503 ", "buffers are full"]);
    for streamed in [51, 500] {
        let request = format!("{POST}Content-Length: {streamed}\r\n\r\n{}", "x".repeat(streamed));
        check(&proxy.send(request).await, &["200 OK"]);
    }
    write(&mut holder, "x".repeat(50)).await;
    check(&read_to_end(&mut holder).await, &["200 OK"]);
    for _ in 0..3 {
        check(&proxy.send(chunked(80)).await, &["200 OK"]);
    }
}

#[tokio::test]
async fn slow_buffered_upload_gets_408_without_reaching_task() {
    let limits = Limits { buffer_progress: Duration::from_millis(50), ..Limits::default() };
    let proxy = Fixture::with_limits(with_options("buffer"), limits).await;
    let task = proxy.become_task("web").await;
    check(&proxy.send(format!("{POST}Content-Length: 9\r\n\r\nx")).await, &[" 408 "]);
    let _client = proxy.open(GET).await;
    check(&accept(&task).await.1, &["GET / "]);
}

#[tokio::test]
async fn buffered_response_above_limit_is_withheld_from_client() {
    let proxy = Fixture::new(with_middlewares(&["buffering maxResponseBodyBytes=3"])).await;
    for (rest, expected) in [
        ("Content-Length: 3\r\n\r\nabc", ["200 OK", "abc"]),
        ("Content-Length: 4\r\n\r\nabcd", [" 500 ", "!abc"]),
        ("\r\nabc", ["Content-Length: 3", "abc"]),
        ("\r\nabcd", [" 500 ", "!abc"]),
        ("Transfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n", [" 502 ", "!abc"]),
    ] {
        check(&proxy.answered_by("web", "", &format!("200 OK\r\n{rest}")).await, &expected);
    }
}

#[tokio::test]
async fn single_service_cannot_exhaust_proxy_buffers() {
    let buffered = |host, service| skep_routes::Route {
        target: target(service),
        ..route(host, [skep_routes::Middleware::Buffer { max_response_bytes: None }])
    };
    let routes = [buffered("a.test", "web"), buffered("b.test", "web"), buffered("c.test", "other")];
    let limits = Limits { buffered_per_service: 100, buffered_total: 200, ..Limits::default() };
    let proxy = Fixture::with_limits(routes, limits).await;
    proxy.set_tasks("other", &[echo("other").await]);
    let mut holder = proxy.open(format!("{POST}Content-Length: 50\r\nExpect: 100-continue\r\n\r\n")).await;
    check(&read_head(&mut holder).await, &["100 Continue"]);
    for (host, status) in [("a.test", " 503 "), ("b.test", " 503 "), ("c.test", "200 OK")] {
        check(&proxy.send(chunked(100).replace("a.test", host)).await, &[status]);
    }
    write(&mut holder, "x".repeat(50)).await;
    check(&read_to_end(&mut holder).await, &["200 OK"]);
    check(&proxy.send(chunked(100)).await, &["200 OK"]);
}
