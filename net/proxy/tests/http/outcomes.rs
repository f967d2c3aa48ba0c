//! What the proxy counts as a served or failed request of a route.

use std::time::Duration;

use crate::fixture::{Fixture, GET, OK, accept, read_head, read_to_end, route, write};

/// The route's served and failed requests after the task has sent `response`, and the client has left `wait` later.
async fn count(response: &str, wait: Duration) -> (u64, u64) {
    let proxy = Fixture::new([route("a.test", [])]).await;
    let task = proxy.become_task("web").await;
    let mut client = proxy.open(GET).await;
    let (mut server, _) = accept(&task).await;
    write(&mut server, response.replacen("\r\n", "\r\nConnection: close\r\n", 1)).await;
    read_head(&mut client).await;
    tokio::time::sleep(wait).await;
    drop(client);
    read_to_end(&mut server).await;
    crate::fixture::soon(async {
        while proxy.proxy.metrics().routes.iter().all(|it| it.requests.is_empty()) {
            tokio::task::yield_now().await;
        }
    })
    .await;
    let outcomes = proxy.proxy.outcomes().into_iter().find(|it| it.subject == "a.test").unwrap_or_default();
    (outcomes.served, outcomes.failed)
}

#[tokio::test]
async fn only_a_server_error_is_a_failure() {
    assert_eq!(count(OK, Duration::ZERO).await, (1, 0));
    for (head, expected) in [("500 X", (0, 1)), ("401 X", (1, 0)), ("410 X", (1, 0)), ("302 X\r\nLocation: /", (1, 0))]
    {
        let response = format!("HTTP/1.1 {head}\r\nContent-Length: 0\r\n\r\n");
        assert_eq!(count(&response, Duration::ZERO).await, expected, "{head}");
    }
}

#[tokio::test]
async fn stalled_body_is_a_failure_but_a_quiet_stream_is_not() {
    let wait = Duration::from_secs(2);
    let stalled = count("HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nhalf", wait);
    let stream = count("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n", wait);
    assert_eq!(tokio::join!(stalled, stream), ((0, 1), (1, 0)));
}
