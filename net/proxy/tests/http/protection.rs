//! No spelling, scheme or weaker route avoids a route's protection.

use std::collections::BTreeMap;

use skep_routes::{Declaration, Middleware, Route, ServiceInput, resolve};

use crate::fixture::*;

/// The routes of Traefik routers, each as `ENTRYPOINTS;MIDDLEWARES;PRIORITY;RULE`.
pub(crate) fn routers(routers: &[&str]) -> Vec<Route> {
    let middlewares = [
        ("password.basicauth.users", "ann:$apr1$Zx3.k9/Q$M90Z3Nn7jTYtqatdZ4Rfk0"),
        ("local.ipallowlist.sourcerange", "127.0.0.0/8"),
        ("rate.ratelimit.average", "1"),
        ("rate.ratelimit.period", "1h"),
        ("rate.ratelimit.burst", "1"),
        ("body.buffering.maxrequestbodybytes", "1"),
        ("redirect.redirectscheme.scheme", "https"),
    ];
    let mut labels =
        BTreeMap::from(middlewares.map(|(key, value)| (format!("traefik.http.middlewares.{key}"), value.to_owned())));
    for (index, router) in routers.iter().enumerate() {
        for (key, value) in ["entrypoints", "middlewares", "priority", "rule"].iter().zip(router.split(';')) {
            labels.insert(format!("traefik.http.routers.r{index}.{key}"), value.to_owned());
        }
    }
    let input = ServiceInput {
        id: "web",
        name: "web",
        aliases: vec![],
        labels: &labels,
        routes: &[],
        published_targets: vec![80],
    };
    let declaration = Declaration::parse(&input, Some(&Default::default()));
    assert_eq!(declaration.errors(), [""; 0]);
    resolve(&[&declaration], &Default::default(), &Default::default()).0.services.remove(0).routes
}

/// `expected` is a list of `PATH=STATUS` for the host `a.test`.
pub(crate) async fn assert_statuses(proxy: &Fixture, expected: &str, case: &str) {
    for (path, status) in expected.split(' ').map(|pair| pair.split_once('=').unwrap()) {
        assert_eq!(proxy.get(&format!("a.test{path}"), "").await.split(' ').nth(1), Some(status), "{path} with {case}");
    }
}

#[tokio::test]
async fn trailing_dot_cannot_bypass_protected_traefik_router() {
    for (open, expected) in [
        ("PathPrefix(`/open/`)", "/open/=200 /open=401 /open/.=400 /open/a/%2e%2e=400 /open/a/.=200 ./open/=200"),
        (r"HostRegexp(`^a\.test$`)", "/=200 ./=400 .:80/=400"),
        (r"HostRegexp(`^a\.test\.?$`)", "/=200 ./=200"),
        ("Host(`a.test`)", "/=200 /.=200 ./=200 ../=400"),
    ] {
        let routes = routers(&["web;password;1;PathPrefix(`/`)", &format!("web;;2;{open}")]);
        assert_statuses(&Fixture::new(routes).await, expected, open).await;
    }
}

#[tokio::test]
async fn path_case_and_encoding_cannot_bypass_protected_route() {
    for (rule, expected) in [
        ("PathPrefix(`/Admin`)", "/Admin=401 /admin=400 /ADMIN/x=400 /x/..;/admin=400 /Other=200"),
        ("PathPrefix(`/a%3Ab`)", "/a%3ab=401 /a:b=400"),
        ("PathPrefix(`/Über`)", "/%C3%9Cber=401 /%C3%BCber=400 /uber=200"),
        ("PathPrefix(`/ski`)", "/%C5%BFki=400 /s%E2%84%AAi=400 /sk%C4%B1=400 /sk%C4%B0=400 /%2553ki=400"),
        ("PathPrefix(`/A/.`)", "/a/.git=400 /a/b=200"),
        ("PathPrefix(`/admin/`)", "/admin=401 /ADMIN=401 /admin;x=401 /admins=200"),
        ("Path(`/Metrics`)", "/metrics=400 /Metrics/=401 /Metrics/x=200"),
        ("Path(`/{id}/Édit`)", "/1/%C3%89dit=401 /1/%C3%A9dit=400 /1/view=200"),
        ("PathRegexp(`^/Admin$`)", "/Admin=401 /admin=400 /Admin/=401 /admins=200"),
        (r"PathRegexp(`^/a\sb`)", "/a%20b=400 /ab=200"),
        ("PathPrefix(`/@me`)", "/%40me/x/%252e%252e/%252e%252e=400 /@ME/x;%252f..%252f..=400 /%2540me=400"),
        (
            "PathPrefix(`/b`)",
            "/x/%252e%252e/B/%25252e%25252e=400 /%252Fb/%252e%252e=400 /x/http%253A%252F%252Fb;c%2F=200",
        ),
        ("PathRegexp(`/$`)", "/a/=401 /a.txt=200"),
        ("PathRegexp(`^/a/.*/$`)", "/a/b/=401 /a/b.txt=200"),
        ("Path(`/a/{id}/`)", "/a/1=401 /a/1/b=200"),
        ("HostRegexp(`^A[.]test$`)", "/=400"),
    ] {
        for weaker in ["", "local"] {
            let routes = routers(&[&format!("web;{weaker};1;Host(`a.test`)"), &format!("web;password;;{rule}")]);
            let proxy = Fixture::new(routes).await;
            // The protected route lacks the allow list, so it cannot take the other's requests.
            let refusals = Vec::from_iter(expected.split(' ').filter(|it| weaker.is_empty() || !it.ends_with("401")));
            assert_statuses(&proxy, &refusals.join(" "), rule).await;
        }
    }
}

#[tokio::test]
async fn unprotected_route_does_not_expose_the_paths_of_a_protected_route() {
    let closed = |name| route(name, [Middleware::Allow(vec![])]);
    let routes = [
        closed("a.test/Admin"),
        route("a.test/admin", []),
        route("a.test/Admin/public", []),
        closed("a.test/B"),
        closed("a.test/b"),
    ];
    assert_statuses(&Fixture::new(routes).await, "/Admin=403 /admin=400 /Admin/public=200 /B=403 /b=403", "segments")
        .await;
    let routes = routers(&["web;password;1;Host(`a.test`)", "web;;;PathRegexp(`^/[^:]+$`)"]);
    assert_statuses(&Fixture::new(routes).await, "/a%20b=200 /a:b=401 /a%3Ab=400", "a pattern").await;
    let routes = routers(&["web;password;1;Host(`a.test`)", "web;local;;Path(`/a`)"]);
    assert_statuses(&Fixture::new(routes).await, "/a=200 /a/=400", "a final slash").await;
    let routes = routers(&["web;password;1;Host(`a.test`)", "web;;;PathPrefix(`/é`)"]);
    assert_statuses(&Fixture::new(routes).await, "/%C3%A9/a%2520b=200 /%C3%A9/%252e%252e/a=400", "two decodings").await;
}

#[tokio::test]
async fn proxy_redirects_http_if_https_route_is_protected() {
    let (open, protected) = ("web;;99;Host(`a.test`)", "websecure;password;;Host(`a.test`)");
    for (all, expected) in [
        (&["web;;;Host(`a.test`)", protected][..], "/=301"),
        (&["web;;;Host(`a.test`) || Host(`b.test`)", protected], "/=301"),
        (&["web;local;;Host(`a.test`)", protected], "/=301"),
        (&["web;password;;Host(`a.test`)", protected], "/=301"),
        (&["web;redirect;;Host(`a.test`)", protected], "/=302"),
        (&["web,websecure;password;;Host(`a.test`)"], "/=301"),
        (&[open, "websecure;undefined;;Host(`a.test`)"], "/=301"),
        (&[open, "websecure;;;Host(`a.test`) && ClientIP(`192.0.2.0/24`)"], "/=301"),
        (&[open, "websecure;password;;PathPrefix(`/admin`)"], "/=200 /admin=301 /ADMIN=301 /x/..;/admin=301"),
        (&[open, protected, "websecure;;;PathPrefix(`/public`)"], "/=301 /public=200 /public/..%2F=301"),
        (&[open, "websecure;;;Host(`a.test`)"], "/=200"),
        (&["web;local;;Host(`a.test`)", "websecure;local;;Host(`a.test`)"], "/=200"),
        (&["web;password;;Host(`a.test`)"], "/=401"),
        (
            &["web;password;;Host(`a.test`)", "web;;;Host(`a.test`) && PathRegexp(`[.]css$`)"],
            "/a%20b.css=200 /a%3B.css=400",
        ),
        (&["web;password;;Host(`a.test`)", "websecure;;;Host(`a.test`) && ClientIP(`192.0.2.0/24`)"], "/=401"),
    ] {
        assert_statuses(&Fixture::new(routers(all)).await, expected, &format!("{all:?}")).await;
    }
    let mut routes = routers(&[open, protected]);
    routes[1].target = target("other");
    assert_statuses(&Fixture::new(routes).await, "/=200", "another service").await;
    let mut routes = routers(&[open, protected]);
    routes[1].target.as_mut().unwrap().port = 81;
    assert_statuses(&Fixture::new(routes).await, "/=200", "another port").await;
}

#[tokio::test]
async fn route_limits_apply_to_every_path_variant_and_scheme() {
    let open = "web;;1;Host(`a.test`)";
    for (limited, expected) in [
        ("web;rate;;Path(`/login`)", "/LOGIN/=200 /login=429 /login/=429 /Login=429 /other=200"),
        ("websecure;rate;99;Host(`a.test`)", "/=301"),
        ("websecure;rate;1;Host(`a.test`)", "/=200 /=429"),
        ("websecure;rate;-1;Path(`/login`)", "/login=200 /login/=429 /x/..;/login=429 /other=200"),
        ("web;rate;;PathPrefix(`/{c:[A-Z]+}/`)", "/DE/x=200 /docs/x=200 /DE/x=429"),
    ] {
        assert_statuses(&Fixture::new(routers(&[open, limited])).await, expected, limited).await;
    }
    let proxy = Fixture::new(routers(&[open, "web;body;;Path(`/@up`)"])).await;
    for path in ["/@up", "/@UP", "/%40up", "/@up/"] {
        let response = proxy.get(&format!("a.test{path}"), "Content-Length: 2\r\n").await;
        assert_eq!(response.split(' ').nth(1), Some("413"), "{path}");
    }
}
