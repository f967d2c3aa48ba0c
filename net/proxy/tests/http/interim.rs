//! Interim responses and `Expect`, between clients and tasks of HTTP/1.

use std::time::Duration;

use skep_routes::{Middleware, Route};

use crate::fixture::*;

const UPLOAD: &str = "PUT / HTTP/1.1\r\nHost: a.test\r\nContent-Length: 4\r\nExpect: 100-Continue\r\n\r\n";
const LAST_GET: &str = "GET / HTTP/1.1\r\nHost: a.test\r\nConnection: close\r\n\r\n";
const CONTINUE: &str = "HTTP/1.1 100 Continue\r\n\r\n";
const PROCESSING: &str = "HTTP/1.1 102 Processing\r\n\r\n";
const HINTS: &str = "HTTP/1.1 103 Early Hints\r\nLink: </a.css>\r\n\r\n";

/// Stops the clock until the result is dropped, or for a minute. tokio does not skip time while a blocking task runs.
pub(crate) fn freeze_time() -> std::sync::mpsc::Sender<()> {
    let (guard, dropped) = std::sync::mpsc::channel();
    tokio::time::pause();
    tokio::task::spawn_blocking(move || dropped.recv_timeout(skep_test_support::slow(Duration::from_secs(60))));
    guard
}

#[tokio::test]
async fn proxy_lets_task_accept_or_reject_expect_100_upload() {
    let _frozen = freeze_time();
    let proxy = Fixture::new([route("a.test", [])]).await;
    let task = proxy.become_task("web").await;
    let started = tokio::time::Instant::now();
    let mut client = proxy.open(UPLOAD).await;
    let (mut server, head) = accept(&task).await;
    check(&head, &["Expect: 100-continue\r\n"]);
    write(&mut server, CONTINUE.repeat(2)).await;
    assert_eq!(read_head(&mut client).await, CONTINUE);
    assert_eq!(tokio::time::Instant::now(), started, "a timer has started the upload");
    write(&mut client, "body").await;
    read_until(&mut server, "body").await;
    write(&mut server, OK).await;
    check(&read_until(&mut client, "\nok").await, &["!Continue", "!close"]);

    let task = proxy.become_task("web").await;
    // This client does not wait. Its body must not follow the refusal.
    write(&mut client, [UPLOAD, "body"].concat()).await;
    let (mut server, _) = accept(&task).await;
    write(&mut server, OK.replace("200 OK", "401 Unauthorized")).await;
    check(&read_until(&mut client, "\nok").await, &["401 Unauthorized", "Connection: close", "!Continue"]);
    assert_eq!(read_to_end(&mut server).await, "");
}

#[tokio::test]
async fn proxy_sends_100_continue_if_task_ignores_expect_unless_route_denies() {
    let proxy = Fixture::new([route("a.test", []), route("b.test", [Middleware::Allow(vec![])])]).await;
    let _task = proxy.become_task("web").await;
    assert_eq!(read_head(&mut proxy.open(UPLOAD).await).await, CONTINUE);
    check(&proxy.send(UPLOAD.replace("a.test", "b.test")).await, &["403 Forbidden", "!Continue"]);
}

#[tokio::test]
async fn proxy_forwards_interim_responses_immediately_and_resets_idle_timeout() {
    let _frozen = freeze_time();
    let proxy = Fixture::new([Route { idle_timeout_seconds: Some(100), ..route("a.test", []) }]).await;
    let task = proxy.become_task("web").await;
    let mut client = proxy.open(GET).await;
    let (mut server, _) = accept(&task).await;
    write(&mut server, HINTS.replace("Link", "Content-Length: 9\r\nConnection: close\r\nLink")).await;
    assert_eq!(read_head(&mut client).await, HINTS);
    for _ in 0..5 {
        tokio::time::advance(Duration::from_secs(70)).await;
        write(&mut server, PROCESSING).await;
        assert_eq!(read_head(&mut client).await, PROCESSING);
    }
    write(&mut server, OK).await;
    check(&read_head(&mut client).await, &["200 OK", "!Link"]);
}

#[tokio::test]
async fn proxy_limits_interim_responses_and_hides_them_from_http_1_0() {
    let proxy = Fixture::new([route("a.test", [])]).await;
    let old_upload = UPLOAD.replace("1.1", "1.0") + "body";
    for (request, interim, count) in [
        (LAST_GET, PROCESSING.repeat(1500), 1000),
        (LAST_GET, HINTS.replace("a.css", &"x".repeat(30_000)).repeat(5), 2),
        (LAST_GET, CONTINUE.into(), 0),
        (&old_upload, [CONTINUE, HINTS].concat(), 0),
    ] {
        let task = proxy.become_task("web").await;
        let mut client = proxy.open(request).await;
        let (mut server, head) = accept(&task).await;
        check(&head, &["!Expect"]);
        write(&mut server, interim + OK).await;
        let response = read_to_end(&mut client).await;
        assert_eq!((response.matches("HTTP/1.").count(), response.ends_with("\nok")), (count + 1, true));
    }
}

#[tokio::test]
async fn the_interim_response_to_a_pipelined_request_follows_the_previous_body() {
    let proxy = Fixture::new([route("a.test", []), Route { target: target("hints"), ..route("b.test", []) }]).await;
    let (large, hints) = (proxy.become_task("web").await, proxy.become_task("hints").await);
    let mut client = proxy.open(GET.to_owned() + &LAST_GET.replace("a.test", "b.test")).await;
    let body = "x".repeat(8 << 20);
    let tasks = async {
        let response = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        write(&mut accept(&large).await.0, response).await;
        write(&mut accept(&hints).await.0, [HINTS, OK].concat()).await;
    };
    let (text, ()) = tokio::join!(read_to_end(&mut client), tasks);
    assert!(text.split_once("\r\n\r\n").unwrap().1.starts_with(&format!("{body}{HINTS}HTTP/1.1 200 OK")));
}

#[tokio::test]
async fn proxy_drops_1xx_responses_except_100_continue_if_client_is_another_proxy() {
    let proxy = Fixture::new([route("a.test", [])]).await;
    let mut front = proxy.open(UPLOAD.replace("Expect", "X-Real-IP: 192.0.2.1\r\nExpect")).await;
    assert_eq!(read_head(&mut front).await, CONTINUE);
    for header in ["X-Forwarded-For: 192.0.2.1\r\n", "X-Forwarded-Proto: https\r\n", "X-Real-IP: 192.0.2.1\r\n"] {
        let response = proxy.answered_by("web", header, &format!("102 Processing\r\n\r\n{HINTS}{OK}")).await;
        assert!(response.starts_with("HTTP/1.1 200 OK"), "{response}");
    }
}
