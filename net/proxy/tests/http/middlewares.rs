//! Each middleware, through the proxy.

use std::io::Write;

use skep_routes::{BasicAuth, Cors, ForwardAuth, Headers, Middleware, RateLimit, Redacted, Redirect, Rewrite};
use tokio::io::AsyncReadExt;

use crate::fixture::*;

fn pairs(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
    pairs.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect()
}

fn rewrite(regex: &str, replacement: &str) -> Rewrite {
    Rewrite { regex: regex.into(), replacement: replacement.into() }
}

#[tokio::test]
async fn redirect_middleware_sets_location_header() {
    for (to, expected) in [
        (Redirect::Https(Some(8443)), "Location: https://a.test:8443/x%0D%0A?q\r\n"),
        (Redirect::Origin("https://b.test".into()), "Location: https://b.test/x%0D%0A?q\r\n"),
        (Redirect::Location("/new".into()), "Location: /new\r\n"),
        (Redirect::Regex(rewrite("^http://a(.*)", "https://www.a${1}")), "Location: https://www.a.test/x%0D%0A?q\r\n"),
        (Redirect::Regex(rewrite("other", "x")), "200 OK"),
    ] {
        let proxy = Fixture::new([route("a.test", [Middleware::Redirect { to, permanent: false }])]).await;
        check(&proxy.get("a.test/x%0D%0A?q", "").await, &[expected]);
    }
}

#[tokio::test]
async fn path_rewrite_middlewares_apply_and_reject_traversal() {
    let strip = Middleware::StripPrefix(vec!["/api".into()]);
    let other = [Middleware::ReplacePath(rewrite("^/old/(.*)", "/new/$1")), Middleware::AddPrefix("/v1".into())];
    let proxy = Fixture::new([route("a.test", [strip]), route("b.test", other)]).await;
    check(&proxy.get("a.test/api?q", "").await, &["GET /?q ", "x-forwarded-prefix=/api\n"]);
    check(&proxy.get("b.test/old/x?q", "").await, &["GET /v1/new/x?q ", "x-replaced-path=/old/x\n"]);
    check(&proxy.get("a.test/apiadmin", "").await, &["404 Not"]);
    check(&proxy.get("b.test/..%2Fx", "").await, &["400 Bad"]);
}

#[tokio::test]
async fn headers_middleware_sets_and_removes_headers() {
    let headers = Headers {
        request: pairs(&[("X-Role", "guest")]),
        response: pairs(&[("Content-Type", ""), ("X-Frame-Options", "DENY")]),
    };
    let cors = Cors {
        origins: vec!["https://b.test".into()],
        preflight: pairs(&[("Access-Control-Max-Age", "9")]),
        ..Cors::default()
    };
    let proxy = Fixture::new([route("a.test", [Middleware::Headers(headers), Middleware::Cors(cors)])]).await;
    let response = proxy.get("a.test", "X_Role: admin\r\nConnection: X-Role\r\nOrigin: https://c.test\r\n").await;
    check(&response, &["x-role=guest", "!admin", "!Content-Type", "X-Frame-Options: DENY", "!Allow-Origin"]);
    let preflight =
        "OPTIONS / HTTP/1.0\r\nHost: a.test\r\nOrigin: https://b.test\r\nAccess-Control-Request-Method: PUT\r\n\r\n";
    check(&proxy.send(preflight).await, &["Allow-Origin: https://b.test", "Max-Age: 9", "!task"]);
}

#[tokio::test]
async fn proxy_enforces_rate_and_body_size_limits() {
    let rate = Middleware::RateLimit(RateLimit { requests: 1, period_ms: 3_600_000, burst: 1 });
    let proxy = Fixture::new([route("a.test", [Middleware::MaxBody(4)]), route("b.test", [rate])]).await;
    check(&proxy.get("b.test", "").await, &["200 OK"]);
    check(&proxy.get("b.test", "X-Forwarded-For: 192.0.2.1\r\n").await, &["429 Too", "Retry-After: "]);
    let post = "POST / HTTP/1.1\r\nHost: a.test\r\nConnection: close\r\n";
    check(&proxy.send(format!("{post}Content-Length: 4\r\n\r\nbody")).await, &["200 OK"]);
    check(
        &proxy.send(format!("{post}Transfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n2\r\nde\r\n0\r\n\r\n")).await,
        &[" 413 "],
    );
    // The client reads the response only after it has sent everything.
    check(&proxy.send(format!("{post}Content-Length: 8000000\r\n\r\n{}", "x".repeat(8_000_000))).await, &[" 413 "]);
}

#[tokio::test]
async fn basic_auth_admits_only_current_users() {
    let with_user = |user| {
        let users = Redacted(format!("{user}:{{SHA}}5en6G6MezRroT3XKqkdPOmY/BfQ="));
        let auth = BasicAuth {
            users,
            realm: "a\"b".into(),
            remove_header: true,
            user_header: Some("X-User".into()),
            secret: None,
        };
        [route("a.test", [Middleware::BasicAuth(auth)])]
    };
    let proxy = Fixture::new(with_user("ops")).await;
    // ops:secret
    let valid = "Authorization: Basic b3BzOnNlY3JldA==\r\nX_User: forged\r\n";
    check(&proxy.get("a.test", valid).await, &["x-user=ops\n", "!forged", "!authorization"]);
    for headers in ["", "Authorization: Basic b3BzOnNlY3Jl\r\n", "Authorization: Basic %\r\n", &valid.repeat(2)] {
        check(&proxy.get("a.test", headers).await, &["401 Unauthorized", r#"Basic realm="a\"b""#]);
    }
    check(&proxy.get("a.test", &valid.replace("Basic ", "Basic  ")).await, &["401 Unauthorized"]);
    proxy.set_routes(with_user("other"));
    check(&proxy.get("a.test", valid).await, &["401 Unauthorized"]);
}

#[tokio::test]
async fn forward_auth_admits_only_after_a_success() {
    let response_headers = vec!["Remote-User".into(), "Remote-Groups".into()];
    let auth = ForwardAuth {
        url: "http://auth/verify?rd=x".into(),
        target: target("auth"),
        response_headers,
        ..ForwardAuth::default()
    };
    let proxy = Fixture::new([route("a.test", [Middleware::ForwardAuth(auth)])]).await;
    check(&proxy.get("a.test", "").await, &["502 Bad", "authentication server"]);
    let task = proxy.become_task("auth").await;
    for (auth_response, expected) in [
        ("302 Found\r\nLocation: /login", &["302 Found", "Location: /login", "!task"][..]),
        ("200 OK\r\nRemote-User: ops\r\nOther: x", &["remote-user=ops\n", "\n\nbody", "!forged", "!other"]),
        ("nonsense", &["502 Bad"]),
    ] {
        let mut client = proxy
            .open("POST /x?q HTTP/1.0\r\nHost: a.test\r\nRemote-Groups: forged\r\nContent-Length: 4\r\n\r\nbody")
            .await;
        let (mut server, head) = accept(&task).await;
        check(
            &head,
            &["GET /verify?rd=x ", "\nHost: auth", "-Host: a.test", "-Method: POST", "-Uri: /x?q", "!Content-Length"],
        );
        write(&mut server, format!("HTTP/1.1 {auth_response}\r\nConnection: close\r\nContent-Length: 0\r\n\r\n")).await;
        check(&read_to_end(&mut client).await, expected);
    }
}

#[tokio::test]
async fn compress_middleware_streams_text_responses() {
    let proxy = Fixture::new([route("a.test", [Middleware::Compress])]).await;
    check(&proxy.get("a.test", "Accept-Encoding: gzip\r\n").await, &["!Content-Encoding"]);
    check(&proxy.get("a.test", "If-Match: W/\"1\", \"2\"\r\n").await, &["if-match=\"1\", \"2\"\n"]);
    let large = format!("a.test/{}", "x".repeat(2000));
    check(&proxy.get(&large, "Accept-Encoding: gzip;q=0\r\n").await, &["!Content-Encoding", "Vary: Accept-Encoding"]);

    let task = proxy.become_task("web").await;
    let mut client = proxy.open("GET / HTTP/1.0\r\nHost: a.test\r\nAccept-Encoding: br, gzip\r\n\r\n").await;
    let (mut server, _) = accept(&task).await;
    write(
        &mut server,
        "HTTP/1.1 200 OK\r\nContent-Type: text/html\r\nETag: \"1\"\r\nContent-Length: 300005\r\n\r\nfirst",
    )
    .await;
    check(&read_head(&mut client).await, &["Content-Encoding: gzip", "W/\"1\"", "!Content-Length"]);
    let mut decoder = flate2::write::GzDecoder::new(Vec::new());
    while decoder.get_ref() != b"first" {
        decoder.write_all(&[soon(client.read_u8()).await.unwrap()]).unwrap();
        decoder.flush().unwrap();
    }
    write(&mut server, "abc".repeat(100_000)).await;
    let mut rest = Vec::new();
    soon(client.read_to_end(&mut rest)).await.unwrap();
    decoder.write_all(&rest).unwrap();
    assert!(decoder.finish().unwrap() == format!("first{}", "abc".repeat(100_000)).as_bytes());
}
