//! Balancing, retries, draining, streams and tunnels.

use std::time::Duration;

use skep_proxy::{Limits, Update};
use skep_routes::{Protocol, Route, StickyCookie};
use tokio::io::AsyncReadExt;
use tokio::net::TcpSocket;

use crate::fixture::*;

const POST: &str = "POST / HTTP/1.0\r\nHost: a.test\r\nContent-Length: 4\r\n\r\nbody";

#[tokio::test]
async fn proxy_balances_round_robin_unless_sticky_cookie_selects_task() {
    let sticky = Some(StickyCookie { name: "s".into(), attributes: "Path=/".into() });
    let proxy = Fixture::new([Route { sticky, ..route("a.test", []) }]).await;
    let tasks = [echo("one").await, echo("two").await];
    proxy.set_tasks("web", &tasks);
    check(&proxy.get("a.test", "").await, &["task one"]);
    let response = proxy.get("a.test", "").await;
    let cookie =
        format!("Cookie: a=b; {}\r\n", response.split("Set-Cookie: ").nth(1).unwrap().split(';').next().unwrap());
    for _ in 0..3 {
        check(&proxy.get("a.test", &cookie).await, &["task two", "!Set-Cookie"]);
    }
    proxy.set_tasks("web", &tasks[..1]);
    check(&proxy.get("a.test", &cookie).await, &["task one", "Set-Cookie"]);
}

#[tokio::test]
async fn proxy_retries_only_unsent_or_idempotent_requests() {
    let proxy = Fixture::new([route("a.test", [])]).await;
    let refusing = TcpSocket::new_v4().unwrap();
    refusing.bind(([127, 0, 0, 1], 0).into()).unwrap();
    proxy.set_tasks("web", &[refusing.local_addr().unwrap(), echo("two").await]);
    check(&proxy.send(POST).await, &["task two", "\n\nbody"]);

    let (put, bodiless) = (POST.replace("POST", "PUT"), GET.replace("GET", "POST"));
    for (request, status) in [(POST, "502 Bad"), (&put, "502 Bad"), (&bodiless, "502 Bad"), (GET, "200 OK")] {
        let failing = proxy.become_task("web").await;
        let mut client = proxy.open(request).await;
        let connection = accept(&failing).await;
        proxy.set_tasks("web", &[failing.local_addr().unwrap(), echo("two").await]);
        drop(connection);
        check(&read_head(&mut client).await, &[status]);
    }
}

#[tokio::test]
async fn proxy_does_not_reuse_backend_connection_after_negotiate_authorization() {
    let proxy = Fixture::new([route("a.test", [])]).await;
    let task = proxy.become_task("web").await;
    let mut client = proxy.open("GET / HTTP/1.1\r\nHost: a.test\r\nAuthorization: Negotiate eA==\r\n\r\n").await;
    let (mut server, _) = accept(&task).await;
    write(&mut server, OK).await;
    read_until(&mut client, "\nok").await;
    write(&mut client, GET).await;
    assert_eq!(read_to_end(&mut server).await, "");
}

#[tokio::test]
async fn proxy_delays_a_request_while_the_only_task_of_a_service_is_being_replaced() {
    let limits = Limits { task_wait: Duration::from_secs(600), ..Limits::default() };
    let proxy =
        Fixture::with_limits([route("a.test", []), Route { target: target("none"), ..route("b.test", []) }], limits)
            .await;
    proxy.set_tasks("web", &[]);
    let mut client = proxy.open(POST).await;
    check(&proxy.get("b.test", "").await, &["503 Service", "no running task"]);
    proxy.set_tasks("web", &[echo("two").await]);
    check(&read_to_end(&mut client).await, &["task two", "\n\nbody"]);
}

#[tokio::test]
async fn delayed_request_does_not_pass_a_protection_that_was_added_meanwhile() {
    let limits = Limits { task_wait: Duration::from_secs(600), ..Limits::default() };
    let open = || [route("a.test", []), Route { target: target("none"), ..route("b.test", []) }];
    let proxy = Fixture::with_limits(open(), limits).await;
    proxy.set_tasks("web", &[]);
    let mut client = proxy.open(POST).await;
    check(&proxy.get("b.test", "").await, &["503 Service"]);
    proxy.set_routes([route("a.test", [skep_routes::Middleware::Allow(vec!["192.0.2.0/24".parse().unwrap()])])]);
    proxy.set_tasks("web", &[echo("two").await]);
    let response = read_to_end(&mut client).await;
    assert!(response.contains("503 Service") || response.contains("403 Forbidden"), "{response}");
}

#[tokio::test]
async fn proxy_drains_and_closes_http1_connections_of_removed_task() {
    let proxy = Fixture::new([route("a.test", [])]).await;
    let task = proxy.become_task("web").await;
    let mut slow_client = proxy.open(GET).await;
    let (mut busy, _) = accept(&task).await;
    let mut client = proxy.open(GET.repeat(2)).await;
    let (mut idle, _) = accept(&task).await;
    write(&mut idle, OK).await;
    // The second request reuses the connection.
    read_head(&mut idle).await;
    write(&mut idle, OK.replace("ok", "2.")).await;
    read_until(&mut client, "\n2.").await;

    proxy.set_tasks("web", &[echo("two").await]);
    assert_eq!(read_to_end(&mut idle).await, "");
    check(&proxy.get("a.test", "").await, &["task two"]);
    write(&mut busy, OK).await;
    read_until(&mut slow_client, "\nok").await;
    assert_eq!(read_to_end(&mut busy).await, "");
}

#[tokio::test]
async fn proxy_streams_bodies_and_truncated_response_stays_incomplete() {
    let proxy = Fixture::new([route("a.test", [])]).await;
    let task = proxy.become_task("web").await;
    let mut client =
        proxy.open("PUT / HTTP/1.1\r\nHost: a.test\r\nContent-Length: 6\r\nExpect: 100-continue\r\n\r\n").await;
    check(&read_head(&mut client).await, &["100 Continue"]);
    let (mut server, _) = accept(&task).await;
    write(&mut server, "HTTP/1.1 200 OK\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n").await;
    check(&read_head(&mut client).await, &["200 OK", "!Content-Length"]);
    for word in ["one", "two"] {
        write(&mut client, word).await;
        read_until(&mut server, word).await;
        write(&mut server, format!("3\r\n{word}\r\n")).await;
        read_until(&mut client, word).await;
    }
    drop(server);
    assert_eq!(read_to_end(&mut client).await, "\r\n");
    proxy.proxy.metrics().routes.iter().find(|it| it.requests == [(502, 1)].into()).expect("counted as a failure");
}

#[tokio::test]
async fn an_http_1_0_client_is_reset_only_if_its_response_is_cut() {
    let proxy = Fixture::new([route("a.test", [])]).await;
    let rest = "x".repeat(4 << 20);
    let complete = format!("{:x}\r\n{rest}\r\n0\r\n\r\n", rest.len());
    for (end, expected) in [("", Err(std::io::ErrorKind::ConnectionReset)), (&complete, Ok(rest.len() as u64))] {
        let task = proxy.become_task("web").await;
        let mut client = proxy.open("GET / HTTP/1.0\r\nHost: a.test\r\n\r\n").await;
        let (mut server, _) = accept(&task).await;
        write(&mut server, "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nhalf\r\n").await;
        read_until(&mut client, "half").await;
        let finish = async move { write(&mut server, end).await };
        let mut sink = tokio::io::sink();
        let (received, ()) = tokio::join!(soon(tokio::io::copy(&mut client, &mut sink)), finish);
        assert_eq!(received.map_err(|error| error.kind()), expected);
    }
}

#[tokio::test]
async fn http2_response_reset_with_no_error_is_complete_only_after_end_stream() {
    let (data, headers, reset, settings, end_stream, end_headers) = (0, 1, 3, 4, 1, 4);
    let frame = |kind, flags, stream, payload: &[u8]| {
        [&[0, 0, payload.len() as u8, kind, flags, 0, 0, 0, stream], payload].concat()
    };
    let mut h2c = route("a.test", []);
    h2c.target.as_mut().unwrap().protocol = Protocol::H2c;
    let proxy = Fixture::new([h2c]).await;
    for (flags, rest) in [(0, "\r\n"), (end_stream, "\r\n0\r\n\r\n")] {
        let task = proxy.become_task("web").await;
        let mut client = proxy.open("GET / HTTP/1.1\r\nHost: a.test\r\nConnection: close\r\n\r\n").await;
        let (mut server, _) = accept(&task).await;
        read_until(&mut server, "SM\r\n\r\n").await;
        write(&mut server, frame(settings, 0, 0, b"")).await;
        let mut head = [0; 9];
        while head[3] != headers {
            soon(server.read_exact(&mut head)).await.unwrap();
            soon(server.read_exact(&mut vec![0; u16::from_be_bytes([head[1], head[2]]).into()])).await.unwrap();
        }
        // HPACK's static entry 8 is `:status: 200`.
        write(&mut server, [frame(headers, end_headers, 1, &[0x88]), frame(data, 0, 1, b"part")].concat()).await;
        read_until(&mut client, "part").await;
        write(&mut server, [frame(data, flags, 1, b""), frame(reset, 0, 1, &[0; 4])].concat()).await;
        assert_eq!(read_to_end(&mut client).await, rest);
    }
}

#[tokio::test]
async fn client_disconnect_cancels_proxied_request() {
    let proxy = Fixture::new([route("a.test", [])]).await;
    let task = proxy.become_task("web").await;
    let client = proxy.open(GET).await;
    let (mut server, _) = accept(&task).await;
    drop(client);
    assert_eq!(read_to_end(&mut server).await, "");
}

#[tokio::test]
async fn proxy_connections_survive_config_changes_and_graceful_shutdown() {
    let proxy = Fixture::new([route("a.test", [])]).await;
    let mut persistent = proxy.open(GET).await;
    read_until(&mut persistent, "\n\n").await;
    let task = proxy.become_task("web").await;
    let mut client = proxy.open(UPGRADE).await;
    let (mut server, head) = accept(&task).await;
    check(&head, &["Upgrade: websocket", "Connection: Upgrade"]);
    write(&mut server, format!("{SWITCHING}early")).await;
    check(&read_until(&mut client, "early").await, &["101 Switching", "Upgrade: websocket"]);

    proxy.proxy.apply(Update { complete: true, ..Update::default() });
    proxy.proxy.retire();
    write(&mut persistent, GET).await;
    check(&read_to_end(&mut persistent).await, &["404 Not", "Connection: close"]);
    write(&mut client, "ping").await;
    read_until(&mut server, "ping").await;
    assert!(!proxy.serving.is_finished());
    drop((client, server));
    soon(proxy.serving).await.unwrap().unwrap();
}

#[tokio::test]
async fn proxy_upgrades_a_connection_only_if_both_client_and_task_agree() {
    let proxy = Fixture::new([route("a.test", [])]).await;
    check(&proxy.send(format!("{UPGRADE}GET / HTTP/1.0\r\nHost: b.test\r\n\r\n")).await, &["200 OK", "404 Not"]);
    let task = proxy.become_task("web").await;
    let mut client = proxy.open(GET).await;
    write(&mut accept(&task).await.0, SWITCHING).await;
    check(&read_head(&mut client).await, &["502 Bad"]);
}

#[tokio::test]
async fn request_fails_only_if_all_tasks_of_its_route_refuse() {
    let routes = [route("a.test", []), Route { target: target("half"), ..route("b.test", []) }];
    let proxy = Fixture::new(routes).await;
    let refusing = TcpSocket::new_v4().unwrap();
    refusing.bind(([127, 0, 0, 1], 0).into()).unwrap();
    proxy.set_tasks("web", &[refusing.local_addr().unwrap()]);
    proxy.set_tasks("half", &[refusing.local_addr().unwrap(), echo("two").await]);
    check(&proxy.get("b.test", "").await, &["task two"]);
    check(&proxy.get("a.test", "").await, &["502 Bad"]);
    let failures = |route: &str| proxy.proxy.outcomes().iter().find(|it| it.subject == route).unwrap().failed;
    soon(async {
        while failures("a.test") == 0 {
            tokio::task::yield_now().await;
        }
    })
    .await;
    assert_eq!((failures("a.test"), failures("b.test")), (1, 0));
}
