//! Routing, forwarded headers, and malformed requests.

use skep_routes::config::{Entry, Settings};
use skep_routes::{Headers, Middleware, Route, Schemes};

use crate::fixture::*;

#[tokio::test]
async fn proxy_routes_by_most_specific_host_then_longest_path() {
    let named = |name: &str| {
        route(name, [Middleware::Headers(Headers { request: vec![("via".into(), name.into())], response: vec![] })])
    };
    let proxy =
        Fixture::new(["a.test", "a.test/api", "a.test/api/v2", "*.test", "*.test/long/path", "*/x"].map(named)).await;
    for (url, name) in [
        ("A.Test.:80/", "a.test"),
        ("a.test/apiary", "a.test"),
        ("a.test/api?x", "a.test/api"),
        ("a.test/api/v2/x", "a.test/api/v2"),
        ("a.test/long/path", "a.test"),
        ("b.test/x", "*.test"),
        ("[::1]:80/x", "*/x"),
    ] {
        check(&proxy.get(url, "").await, &[&format!("via={name}\n")]);
    }
    check(&proxy.get("c.b.test/needle", "").await, &["404 Not", "!needle", "!c.b.test"]);
}

#[tokio::test]
async fn path_variants_cannot_bypass_their_route() {
    let broken = Route { error: Some("unknown middleware".into()), ..route("a.test/broken", []) };
    let proxy = Fixture::new([
        route("a.test", []),
        route("a.test/admin", [Middleware::Allow(vec![])]),
        route("a.test/jobs:purge", [Middleware::Allow(vec![])]),
        broken,
    ])
    .await;
    for path in ["admin", "/admin", "./admin", "x/../admin", "%61dmin", "x/%2e%2E/admin/", "../admin"] {
        check(&proxy.get(&format!("a.test/{path}"), "").await, &["403 Forbidden"]);
    }
    for path in [
        "ADMIN",
        "Admin;x",
        "jobs%3Apurge",
        "\\x/admin",
        "admin%2fx",
        "x/..%2Fadmin",
        "admin;x",
        "x/..;/admin",
        "x\\..\\admin",
        "admin%5cx",
        "admin%2F..",
        "%2Fadmin",
    ] {
        check(&proxy.get(&format!("a.test/{path}"), "").await, &["400 Bad"]);
    }
    check(&proxy.get("a.test/group%2Fproject;v=1?q=/../%2f", "").await, &["GET /group%2Fproject;v=1?q=/../%2f "]);
    check(&proxy.get("a.test/Bucket//%7ekey", "").await, &["GET /Bucket//%7ekey "]);
    check(&proxy.get("a.test//x/admin", "").await, &["GET /x/admin "]);
    check(&proxy.get("a.test/broken", "").await, &["503 Service", "!middleware"]);
}

#[tokio::test]
async fn clients_cannot_forge_forwarded_headers() {
    let proxy = Fixture::new([route("a.test", [])]).await;
    let names = [
        "X-Forwarded-For",
        "X_Forwarded_For",
        "X-Forwarded-User",
        "X-Real-IP",
        "x.real.ip",
        "Forwarded",
        "Proxy",
        "X-Hop",
    ];
    let headers =
        names.map(|name| format!("{name}: forged\r\n")).concat() + "Connection: X-Forwarded-For, X-Hop, Host\r\n";
    let expected = [
        "x-forwarded-for=127.0.0.1\n",
        "x-real-ip=127.0.0.1\n",
        "x-forwarded-proto=http\n",
        "\nhost=a.test\n",
        "!forged",
    ];
    check(&proxy.get("a.test", &headers).await, &expected);
    check(&proxy.get("a.test", "Connection: Upgrade\r\nUpgrade: h2c\r\n").await, &["200 OK", "!h2c"]);
}

#[tokio::test]
async fn proxy_rejects_ambiguous_requests_and_closes_connection() {
    let proxy = Fixture::new([route("a.test", [])]).await;
    for headers in [
        "Content-Length: 5\r\nTransfer-Encoding: chunked",
        "Transfer-Encoding: chunked\r\nContent-Length: 5",
        "Content-Length: 5\r\nContent-Length: 6",
        "Content-Length: +5",
        "Transfer-Encoding: gzip, chunked",
        "Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked",
        "Transfer-Encoding: xchunked",
        "Transfer-Encoding : chunked",
        "Folded: a\r\n Transfer-Encoding: chunked",
        "Host: b.test",
    ] {
        let response = proxy.send(format!("POST / HTTP/1.1\r\nHost: a.test\r\n{headers}\r\n\r\n0\r\n\r\n{GET}")).await;
        assert!(response.starts_with("HTTP/1.1 400") && !response.contains("task one"), "{headers}: {response}");
    }
    for start in ["/ HTTP/1.1", "/ HTTP/1.1\r\nHost: a.test:80@b.test", "/ HTTP/1.1\r\nHost: a.test/x"] {
        check(&proxy.send(format!("GET {start}\r\n\r\n")).await, &["400 Bad"]);
    }
    let chunked = "GET / HTTP/1.1\r\nHost: a.test\r\nConnection: close\r\nTransfer-Encoding: chunked\r\n\r\n";
    check(&proxy.send(format!("{chunked}4\r\nbody\r\n0\r\n\r\n")).await, &["200 OK", "\n\nbody"]);
    check(&proxy.send(format!("{chunked}4\r\nbody\r\nzz\r\n\r\n")).await, &["400 Bad"]);
}

#[tokio::test]
async fn proxy_redirects_http_unless_a_route_serves_http() {
    let on = |name, schemes| {
        let mut route = route(name, []);
        route.matcher.schemes = schemes;
        route
    };
    let proxy =
        Fixture::new([on("a.test", Schemes::Https), on("a.test", Schemes::Http), on("a.test/secure", Schemes::Https)])
            .await;
    check(&proxy.get("a.test", "").await, &["200 OK"]);
    check(&proxy.get("a.test/secure?a=b", "").await, &["301 Moved", "Location: https://a.test/secure?a=b\r\n"]);
    check(&proxy.send("POST /secure HTTP/1.0\r\nHost: a.test\r\n\r\n").await, &["308 Permanent"]);
    proxy.put(Entry::Settings(Settings { http_port: 8080, https_port: 8443, ..settings() }));
    check(&proxy.get("a.test:8080/secure", "").await, &["https://a.test:8443/secure"]);
    check(&proxy.get("a.test/secure", "").await, &["https://a.test/secure"]);
}

#[tokio::test]
async fn proxy_protocol_is_accepted_only_from_configured_load_balancers() {
    let proxy = Fixture::new([route("a.test", [])]).await;
    let request = &b"GET / HTTP/1.0\r\nHost: a.test\r\n\r\n"[..];
    let v1 = &b"PROXY TCP4 192.0.2.7 192.0.2.1 50000 81\r\n"[..];
    let v2 = &b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c\xc0\0\x02\x07\xc0\0\x02\x01\xc3\x50\0\x51"[..];
    check(&proxy.send([v1, request].concat()).await, &["400 Bad"]);
    proxy.put(Entry::Settings(Settings { proxy_protocol_from: vec!["127.0.0.0/8".parse().unwrap()], ..settings() }));
    for (header, split) in [(v1, 0), (v1, 3), (v1, 20), (v2, 0), (v2, 3), (v2, 20)] {
        let mut stream = proxy.open(&header[..split]).await;
        // Meanwhile the proxy sees the first part.
        check(&proxy.send(request).await, &["x-forwarded-for=127.0.0.1\n"]);
        write(&mut stream, [&header[split..], request].concat()).await;
        check(&read_to_end(&mut stream).await, &["x-forwarded-for=192.0.2.7\n", "x-forwarded-port=80\n"]);
    }
    assert_eq!(proxy.send("PROXY TCP4 nonsense\r\n").await, "");
}

#[tokio::test]
async fn proxy_logs_requests_as_json_and_keeps_counts_across_route_changes() {
    let proxy = Fixture::new([route("a.test", [])]).await;
    proxy.get("a.test/\"x?token=hidden", "").await;
    proxy.set_routes([route("a.test", [Middleware::Allow(vec![])])]);
    proxy.get("a.test", "").await;
    proxy.get("other", "").await;
    proxy.proxy.retire();
    soon(proxy.serving).await.unwrap().unwrap();
    let log = String::from_utf8(proxy.log.0.lock().unwrap().clone()).unwrap();
    check(&log, &[r#""path":"/\"x","status":200"#, r#""route":"a.test","service":"web","task":"#, "!hidden"]);
    assert_eq!(log.lines().flat_map(serde_json::from_str::<serde_json::Value>).count(), 3);
    let counts: Vec<_> = proxy.proxy.metrics().routes.into_iter().map(|it| (it.route, it.requests)).collect();
    assert_eq!(counts, [("a.test".into(), [(200, 1), (403, 1)].into()), (String::new(), [(404, 1)].into())]);
}
