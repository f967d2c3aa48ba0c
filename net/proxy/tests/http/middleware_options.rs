//! The options of Traefik's middlewares, from the label to the response.

use skep_routes::config::{Entry, ExternalServer};

use crate::fixture::*;
use crate::labels::with_middlewares;

async fn proxy_with(middleware: &str) -> Fixture {
    Fixture::new(with_middlewares(&[middleware])).await
}

fn trust_the_client(proxy: &Fixture) {
    let mut settings = settings();
    settings.front.trusted_from = vec!["127.0.0.1/32".parse().unwrap()];
    proxy.put(Entry::Settings(settings));
}

#[tokio::test]
async fn ip_strategy_reads_forwarded_header_only_from_trusted_proxy() {
    for (strategy, chain, status) in [
        ("", "10.0.0.1", " 404 "),
        ("ipStrategy.depth=1", "10.0.0.1", " 200 "),
        ("ipStrategy.depth=1", "[::ffff:10.0.0.1]", " 200 "),
        ("ipStrategy.depth=1", "10.0.0.1, 192.0.2.1", " 404 "),
        ("ipStrategy.depth=2", "10.0.0.1:80, 192.0.2.1", " 200 "),
        ("ipStrategy.depth=2", "10.0.0.1", " 404 "),
        ("ipStrategy.depth=2", "10.0.0.1,, 192.0.2.1", " 404 "),
        ("ipStrategy.excludedIPs=192.0.2.0/24", "10.0.0.1, 192.0.2.1, 192.0.2.2", " 200 "),
        ("ipStrategy.excludedIPs=192.0.2.0/24", "10.0.0.1, unknown, 192.0.2.2", " 404 "),
        ("ipStrategy.excludedIPs=10.0.0.1", "10.0.0.1", " 404 "),
    ] {
        let proxy = proxy_with(&format!("ipallowlist sourceRange=10.0.0.1 rejectStatusCode=404 {strategy}")).await;
        let header = format!("X-Forwarded-For: {chain}\r\n");
        check(&proxy.get("a.test", &header).await, &[" 404 "]);
        trust_the_client(&proxy);
        check(&proxy.get("a.test", &header).await, &[status]);
    }
}

#[tokio::test]
async fn allow_list_that_contains_the_load_balancer_does_not_admit_everybody() {
    let proxy = proxy_with("ipallowlist sourceRange=127.0.0.1,10.0.0.1").await;
    trust_the_client(&proxy);
    check(&proxy.get("a.test", "X-Forwarded-For: 192.0.2.1\r\n").await, &[" 403 "]);
    check(&proxy.get("a.test", "X-Forwarded-For: 10.0.0.1\r\n").await, &[" 200 "]);
}

#[tokio::test]
async fn rate_limit_has_separate_bucket_per_source_criterion() {
    for (criterion, name, values) in [
        ("", "X-Forwarded-For", ["fd00::1", "fd00::2", "fd00:0:0:1::1"]),
        ("sourceCriterion.ipStrategy.ipv6Subnet=32", "X-Forwarded-For", ["fd00::1", "fd00:0:1::1", "fd00:1::1"]),
        ("sourceCriterion.requestHeaderName=Key", "Key", ["a", "a", "b"]),
    ] {
        let proxy = proxy_with(&format!("ratelimit average=1 period=1h {criterion}")).await;
        trust_the_client(&proxy);
        for (value, status) in values.into_iter().zip([" 200 ", " 429 ", " 200 "]) {
            check(&proxy.get("a.test", &format!("{name}: {value}\r\n")).await, &[status]);
        }
    }
}

#[tokio::test]
async fn inflightreq_middleware_counts_request_until_response_ends() {
    let proxy = proxy_with("inflightreq amount=1").await;
    let task = proxy.become_task("web").await;
    let mut client = proxy.open(GET).await;
    let (mut server, _) = accept(&task).await;
    write(&mut server, OK.strip_suffix('k').unwrap()).await;
    read_head(&mut client).await;
    check(&proxy.get("A.test:80", "").await, &[" 429 "]);
    write(&mut server, "k").await;
    read_until(&mut client, "ok").await;
    check(&proxy.answered_by("web", "", "200 OK\r\n\r\n").await, &[" 200 "]);
}

#[tokio::test]
async fn traefik_middlewares_apply_path_host_and_origin_options() {
    let strip = "stripprefixregex regex=/v[0-9]+";
    let origins = r"headers accessControlAllowOriginListRegex=^https://\w+\.test$";
    for (middleware, url, header, expected) in [
        (strip, "a.test/v12/x", "", &["GET /x ", "prefix=/v12\n"][..]),
        (strip, "a.test/x/v1", "", &["GET /x/v1 "]),
        (strip, "a.test/v1admin", "", &[" 404 "]),
        ("redirectscheme scheme=http port=81", "a.test/x?q", "", &["Location: http://a.test:81/x?q\r"]),
        ("redirectscheme scheme=http", "a.test/x", "", &[" 200 "]),
        ("headers allowedHosts=A.test", "a.test", "", &[" 200 "]),
        ("headers allowedHosts=a.test", "a.test:81", "", &[" 500 "]),
        ("headers allowedHosts=a.test hostsProxyHeaders=Site", "a.test", "Site: b\r\n", &[" 500 "]),
        ("headers allowedHosts=b hostsProxyHeaders=X-Forwarded-Host", "a.test", "X-Forwarded-Host: b\r\n", &[" 500 "]),
        ("headers allowedHosts=b isDevelopment=true", "a.test", "", &[" 200 "]),
        (origins, "a.test", "Origin: https://b.test\r\n", &["Allow-Origin: https://b.test"]),
        (origins, "a.test", "Origin: https://b.test.c\r\n", &["!Allow-Origin"]),
    ] {
        check(&proxy_with(middleware).await.get(url, header).await, expected);
    }
}

#[tokio::test]
async fn strict_transport_security_needs_https_unless_it_is_forced() {
    let proxy = proxy_with("headers stsSeconds=9 sslProxyHeaders.Secure=yes").await;
    check(&proxy.get("a.test", "X-Forwarded-Proto: https\r\n").await, &["!max-age"]);
    check(&proxy.get("a.test", "Secure: yes\r\n").await, &["max-age=9"]);
    trust_the_client(&proxy);
    check(&proxy.get("a.test", "X-Forwarded-For: 192.0.2.1\r\nX-Forwarded-Proto: https\r\n").await, &["max-age=9"]);
    check(&proxy_with("headers stsSeconds=9 forceSTSHeader=true").await.get("a.test", "").await, &["max-age=9"]);
}

#[tokio::test]
async fn compress_middleware_honors_content_type_and_size_options() {
    let any = "Accept-Encoding: *\r\n";
    for (option, header, is_compressed) in [
        ("", any, true),
        ("", "", false),
        ("defaultEncoding=gzip", "", true),
        ("defaultEncoding=gzip", "Accept-Encoding: identity\r\n", false),
        ("excludedContentTypes=text/plain", any, false),
        ("includedContentTypes=text/html", any, false),
        ("includedContentTypes=Text/Plain", any, true),
        ("encodings=br", any, false),
    ] {
        let response =
            proxy_with(&format!("compress minResponseBodyBytes=1 {option}")).await.get("a.test", header).await;
        assert_eq!(response.contains("Content-Encoding: gzip"), is_compressed, "{option} {header}");
    }
}

#[tokio::test]
async fn contenttype_middleware_detects_type_only_if_missing() {
    let proxy = proxy_with("contenttype autoDetect=true").await;
    for (header, body, expected) in [
        ("Content-Length: 7\r\n", " <HTML>", "Type: text/html"),
        ("", "<bold>", "Type: text/plain"),
        ("", "%PDF-1", "Type: application/pdf"),
        ("", "\x01", "Type: application/octet-stream"),
        ("", "", "!Type"),
        ("Content-Type: a/b\r\n", "<p>", "Type: a/b"),
    ] {
        check(&proxy.answered_by("web", "", &format!("200 OK\r\n{header}\r\n{body}")).await, &[expected, body]);
    }
}

#[tokio::test]
async fn forward_auth_options_control_use_of_auth_response() {
    let success = "200 OK\r\nX-Auth-User: ann\r\nSet-Cookie: id=1\r\nSet-Cookie: other=2\r\n\r\nbody";
    for (option, auth_response, expected) in [
        ("authResponseHeadersRegex=^X-Auth-", success, &["x-auth-user=ann", "!forged", "!id=1"][..]),
        ("addAuthCookiesToResponse=id", success, &["Set-Cookie: id=1", "!other"]),
        ("maxResponseBodySize=3", success, &[" 401 ", "!task"]),
        ("maxResponseBodySize=4", success, &["task one"]),
        ("authSigninURL=https://b.test/", "401 No\r\n\r\n", &[" 302 ", "Location: https://b.test/"]),
        ("authSigninURL=https://b.test/", "403 No\r\n\r\n", &[" 403 "]),
    ] {
        let proxy = proxy_with(&format!("forwardauth address=http://helper {option}")).await;
        check(
            &proxy.answered_by("helper", "X-Auth-Role: forged\r\nX_Auth_Group: forged\r\n", auth_response).await,
            expected,
        );
    }
}

#[tokio::test]
async fn forward_auth_relative_redirect_resolves_against_auth_server() {
    for (preserves, expected) in [(false, "Location: http://auth.test/a/login\r"), (true, "Location: login\r")] {
        let url = "http://auth.test/a/verify".to_owned();
        let proxy = proxy_with(&format!("forwardauth address={url} preserveLocationHeader={preserves}")).await;
        let server = proxy.become_task("helper").await;
        let addresses = vec![server.local_addr().unwrap()];
        proxy.put(Entry::ExternalServer(ExternalServer { url, addresses, roots_pem: String::new() }));
        let mut client = proxy.open(GET).await;
        write(&mut accept(&server).await.0, "HTTP/1.1 302 Found\r\nLocation: login\r\n\r\n").await;
        check(&read_head(&mut client).await, &[expected]);
    }
}

#[tokio::test]
async fn forward_auth_sends_same_body_to_auth_server_and_task() {
    let proxy =
        proxy_with("forwardauth address=http://helper forwardBody=true maxBodySize=4 preserveRequestMethod=true").await;
    let helper = proxy.become_task("helper").await;
    let put = "PUT / HTTP/1.1\r\nHost: a.test\r\nConnection: close\r\nTransfer-Encoding: chunked\r\n\r\n";
    check(&proxy.send(format!("{put}5\r\nlarge\r\n0\r\n\r\n")).await, &[" 401 "]);
    let mut client = proxy.open(format!("{put}4\r\nbody\r\n0\r\n\r\n")).await;
    let (mut server, head) = accept(&helper).await;
    check(&head, &["PUT / ", "Content-Length: 4"]);
    read_until(&mut server, "body").await;
    write(&mut server, OK).await;
    check(&read_to_end(&mut client).await, &["task one", "\n\nbody"]);
}

#[tokio::test]
async fn forward_auth_passes_forwarded_headers_only_with_trust_forward_header() {
    for (trusts, expected) in [
        (false, ["-For: 192.0.2.1\r", "-Host: a.test", "-Prefix: /api", "!front"]),
        (true, ["-For: 10.0.0.1, 192.0.2.1, 127.0.0.1", "-Host: front", "-Prefix: /front", "-Uri: /x\r"]),
    ] {
        let auth = format!("forwardauth address=http://helper trustForwardHeader={trusts}");
        let proxy = Fixture::new(with_middlewares(&["stripprefix prefixes=/api", &auth])).await;
        trust_the_client(&proxy);
        let helper = proxy.become_task("helper").await;
        let headers = ["For: 10.0.0.1, 192.0.2.1", "Host: front", "Prefix: /front", "Uri: /front"];
        let headers = headers.map(|header| format!("X-Forwarded-{header}\r\n")).concat();
        let _client = proxy.open(format!("GET /api/x HTTP/1.1\r\nHost: a.test\r\n{headers}\r\n")).await;
        check(&accept(&helper).await.1, &expected);
    }
}
