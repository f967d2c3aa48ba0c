//! Messages of HTTP/1 that are unusual, but not ambiguous.

use skep_routes::Middleware;

use crate::fixture::*;

#[tokio::test]
async fn proxy_forwards_unusual_request_targets_and_leaves_bodies_unchanged() {
    let proxy = Fixture::new([route("a.test", [])]).await;
    for (target, received) in [
        (&br#"/q?query={job="x"}<>`|\^%zz"#[..], r"/q?query={job=%22x%22}%3C%3E`|\^%zz"),
        (b"/`a`<\"b\">", "/%60a%60%3C\"b\"%3E"),
        (b"/caf\xe9?caf\xe9", "/caf%E9?caf%E9"),
        ("/café?café".as_bytes(), "/café?café"),
    ] {
        let request = [b"PUT ", target, b" HTTP/1.1\r\nHost: a.test\r\nContent-Length: 7\r\n\r\nGET /<>"].concat();
        let text = proxy.send([&request, &request, &b"GET / HTTP/1.0\r\n\r\n"[..]].concat()).await;
        let counts = [&format!("PUT {received} HTTP/1.1\n"), "\n\nGET /<>"].map(|part| text.matches(part).count());
        assert_eq!(counts, [2, 2], "{text}");
    }
    for target in ["a b", "a\0", "a\x7f", "?a\tb"] {
        check(&proxy.get(&format!("a.test/{target}"), "").await, &["400 Bad"]);
    }
}

#[tokio::test]
async fn path_escaping_does_not_bypass_protected_route() {
    let closed = |name| route(name, [Middleware::Allow(vec![])]);
    let proxy = Fixture::new([route("a.test", []), closed("a.test/a`"), closed("a.test/b%3C")]).await;
    check(&proxy.get("a.test/a`", "").await, &["400 Bad"]);
    check(&proxy.get("a.test/b<", "").await, &["403 Forbidden"]);
}

#[tokio::test]
async fn proxy_escapes_request_targets_after_rejected_upgrade_but_not_in_tunnel() {
    let proxy = Fixture::new([route("a.test", [])]).await;
    let mut client = proxy.open(UPGRADE).await;
    read_until(&mut client, "\n\n").await;
    let task = proxy.become_task("web").await;
    write(&mut client, UPGRADE.replace("GET /", "GET /<") + "GET /< early").await;
    let (mut server, head) = accept(&task).await;
    check(&head, &["GET /%3C "]);
    write(&mut server, SWITCHING).await;
    assert_eq!(read_until(&mut server, "early").await, "GET /< early");
}

#[tokio::test]
async fn proxy_prefers_absolute_request_target_over_host_header() {
    let proxy = Fixture::new([route("a.test", []), route("b.test", [Middleware::Allow(vec![])])]).await;
    let get = async |target, host| proxy.send(format!("GET {target} HTTP/1.0\r\nHost: {host}\r\n\r\n")).await;
    check(&get("http://a.test?x", "b.test").await, &["GET /?x ", "\nhost=a.test\n", "!b.test"]);
    check(&get("http://b.test/", "a.test").await, &["403 Forbidden"]);
    check(&get("http://a.test/", "a.test\r\nHost: b.test").await, &["400 Bad"]);
    check(&get("http://b.test@a.test/", "a.test").await, &["400 Bad"]);
}

#[tokio::test]
async fn proxy_handles_options_asterisk_itself() {
    let proxy = Fixture::new([route("a.test", [])]).await;
    check(&proxy.send("OPTIONS * HTTP/1.0\r\n\r\n").await, &["200 OK", "Content-Length: 0"]);
    check(&proxy.send("OPTIONS * HTTP/1.0\r\nHost: a.test\r\n\r\n").await, &["200 OK", "!task one"]);
    check(&proxy.send("GET * HTTP/1.0\r\nHost: a.test\r\n\r\n").await, &["400 Bad"]);
}

#[tokio::test]
async fn proxy_repairs_response_headers_unless_framing_is_ambiguous() {
    let proxy = Fixture::new([route("a.test", [])]).await;
    for (headers, expected) in [
        ("X-Foo : bar\r\n", "\r\nX-Foo: bar\r\n"),
        ("X-Foo: a\r\n\tContent-Length: 1\r\n", "\r\nX-Foo: a Content-Length: 1\r\n"),
        (&"Set-Cookie: a\r\n".repeat(255), &"Set-Cookie: a\r\n".repeat(255)),
        (&"Set-Cookie: a\r\n".repeat(256), "502 Bad"),
        ("Content-Length : 1\r\n", "502 Bad"),
        ("Transfer-Encoding: gzip, chunked\r\n", "502 Bad"),
    ] {
        let task = proxy.become_task("web").await;
        let mut client = proxy.open(GET.replace("Host", &("Many: x\r\n".repeat(255) + "Host"))).await;
        write(&mut accept(&task).await.0, OK.replace("Content", &format!("{headers}Content"))).await;
        check(&read_head(&mut client).await, &[expected]);
    }
}
