//! Traefik's matchers for methods, headers and queries, and negation.

use skep_routes::Route;

use crate::fixture::*;
use crate::protection::{assert_statuses, routers};

/// The rule's requests get 200, and all others 401.
async fn open_for(rule: &str) -> Fixture {
    Fixture::new(routers(&["web;password;1;Host(`a.test`)", &format!("web;;;{rule}")])).await
}

#[tokio::test]
async fn traefik_method_matcher_selects_router() {
    for (rule, expected) in
        [("Method(`put`, `get`)", "/=200"), ("Method(`HEAD`)", "/=401"), ("!Method(`GET`)", "/=401")]
    {
        assert_statuses(&open_for(rule).await, expected, rule).await;
    }
}

#[tokio::test]
async fn traefik_header_matcher_sees_headers_as_forwarded_to_task() {
    for (rule, matching, other) in [
        ("Header(`x-A`, `b`)", "X-a: c\r\nX-a: b\r\n", "X-a: B\r\n"),
        ("Header(`X-A`, `b`)", "X-A: b\r\n", "X-A: b\r\nConnection: x-a\r\n"),
        ("Header(`X-A`, ``)", "X-A:\r\n", "X-A: b\r\n"),
        ("Headers(`X-A`, ``, `X-B`, `c`)", "X-A: b\r\nX-B: c\r\n", "X-B: c\r\n"),
        (r"HeaderRegexp(`X-A`, `^\d+`)", "X-A: 1a\r\n", "X-A: a1\r\n"),
        ("!HeadersRegexp(`X-A`, `b`)", "", "X-A: abc\r\n"),
        ("Header(`Upgrade`, `websocket`)", "Upgrade: websocket\r\nConnection: upgrade\r\n", ""),
        ("Header(`X-Real-Ip`, `10.0.0.1`) || Header(`X-A`, `b`)", "X-A: b\r\n", "X-Real-Ip: 10.0.0.1\r\n"),
    ] {
        let proxy = open_for(rule).await;
        for (headers, status) in [(matching, "200"), (other, "401")] {
            let mut stream = proxy.open(format!("GET / HTTP/1.1\r\nHost: a.test\r\n{headers}\r\n")).await;
            assert_eq!(read_head(&mut stream).await.split(' ').nth(1), Some(status), "{rule} with {headers}");
        }
    }
}

#[tokio::test]
async fn query_matcher_decodes_queries_like_traefik() {
    for (rule, matching, others) in [
        ("Query(`a`, `b c`)", "a=b+c %61=b%20c a=x&a=b+c x;a=b+c", "a=b A=b+c a=b%2Bc"),
        ("Query(`a`)", "a a=", "a=b b"),
        ("QueryRegexp(`a`, `^b`)", "a=bc", "a=cb a=b%zz"),
        ("Query(`a=b`, `c=`)", "a=b&c=d", "a=b a=x&a=b&c"),
        ("Query(`a={id:[0-9]+}`)", "a=12", "a=12x"),
    ] {
        let proxy = open_for(rule).await;
        for (queries, status) in [(matching, "200"), (others, "401")] {
            for query in queries.split(' ') {
                let response = proxy.get(&format!("a.test/?{query}"), "").await;
                assert_eq!(response.split(' ').nth(1), Some(status), "{rule} with {query}");
            }
        }
    }
}

#[tokio::test]
async fn path_variants_cannot_bypass_negated_or_combined_path_matcher() {
    for (rule, expected) in [
        ("!PathPrefix(`/admin`)", "/=200 /Other=200 /admin=401 /%61dmin=401 /ADMIN=400 /x/..%2Fadmin=400"),
        ("!(Path(`/Metrics`) || Host(`b.test`))", "/Metrics=401 /metrics=400 /Metrics/=400 /Metrics/x=200"),
        (r"!PathRegexp(`\.php$`)", "/a.php=401 /a.PHP=400 /a.php;x=400 /a.txt=200"),
        ("PathRegexp(`^/.{1,255}$`)", "/a=200 /=401"),
    ] {
        assert_statuses(&open_for(rule).await, expected, rule).await;
    }
    for (router, expected) in [
        ("password;;!PathPrefix(`/über`)", "/=401 /%C3%BCber/A=200 /%C3%9CBER=401 /%C3%BCber/..%2Fx=400"),
        ("password;;PathPrefix(`/a`) && PathRegexp(`edit$`)", "/a/edit=401 /a/EDIT=400 /a/edit/=401 /a/View=200"),
        ("password;;PathPrefix(`/a`) && Method(`PUT`)", "/a=200 /A=200"),
        (";;!PathPrefix(`/api`)", "/api=200 /API=200"),
    ] {
        let proxy = Fixture::new(routers(&["web;;1;Host(`a.test`)", &format!("web;{router}")])).await;
        assert_statuses(&proxy, expected, router).await;
    }
}

#[tokio::test]
async fn proxy_sets_host_header_to_backend_address_when_task_as_host_is_enabled() {
    let proxy = Fixture::new([Route { task_as_host: true, ..route("a.test", []) }]).await;
    check(&proxy.get("a.test", "").await, &["\nhost=127.0.0.1:", "x-forwarded-host=a.test"]);
}
