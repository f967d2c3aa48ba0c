//! Precedence, conflicts, certificates and links between services.

use super::resolve;
use super::{assert_mentions, routes, service};
use crate::{Declaration, Middleware, Schemes};

#[test]
fn route_precedence_is_exact_host_then_longest_path() {
    let texts =
        ["*:1,tls=off", "*/long/path:1,tls=off", "*.local:1", "*.local/long/path:1", "a.local:1", "a.local/b:1"];
    let all = routes(&[&service("web", &texts, "R.r.rule=Host(`a.local`) && PathPrefix(`/b/c`)")]);
    assert_eq!(all.len(), 7);
    assert!(all.is_sorted_by(|a, b| a.matcher.precedence() < b.matcher.precedence()));
}

#[test]
fn older_service_wins_route_conflict() {
    let declare =
        |name, text: &str| if text.starts_with("R.") { service(name, &[], text) } else { service(name, &[text], "") };
    for (a, b) in [
        ("a.com:80", "A.com/:81,tls=off"),
        ("a.com:80", "R.r.rule=Host(`a.com`) && PathPrefix(`/`)"),
        ("R.r.rule=Host(`a.com`)", "R.s.rule=Host(`a.com`)"),
        ("a.com/admin:80", "R.r.rule=Host(`a.com`)\nR.r.priority=100"),
    ] {
        for (old, new) in [(a, b), (b, a)] {
            let resolved = resolve(&[&declare("old", old), &declare("new", new)]);
            assert_eq!(resolved.conflicts[0].service_ids, ["old", "new"]);
            assert_mentions(&resolved.problems[0].message, "service old");
            assert_eq!(Vec::from_iter(resolved.services.iter().map(|service| &service.service_id)), ["old"]);
        }
    }
    assert_mentions(&service("web", &["a:1", "a:2"], "").errors()[0], "twice");
}

#[test]
fn route_host_has_a_single_certificate_source() {
    let old = service("old", &["a.com:1", "x.b.com:1", "y.x.b.com:1", "[::1]:1", "c.com:1,tls=off"], "");
    let new = service("new", &["a.com/b:1,tls=internal", "*.b.com:1,tls=secret:s"], "");
    let resolved = resolve(&[&old, &new, &service("late", &["a.com/c:1,tls=acme"], "")]);
    assert_eq!(
        Vec::from_iter(resolved.certificates.iter().map(|(host, tls)| format!("{host} {tls}"))),
        ["*.b.com secret:s", "::1 internal", "a.com internal", "x.b.com secret:s", "y.x.b.com acme"]
    );
    assert_eq!(resolved.services[0].routes[4].matcher.schemes, Schemes::Http);
    assert_eq!(Vec::from_iter(resolved.conflicts.iter().map(|conflict| &conflict.service_ids)), [&["new", "late"]]);
    assert!(resolved.services[2].routes[0].error.is_some());
}

#[test]
fn default_sticky_cookie_names_differ_between_services() {
    let all = routes(&[&service("a", &["h/a:1,sticky"], ""), &service("b", &["h/b:1,sticky"], "")]);
    assert_ne!(all[0].sticky, all[1].sticky);
}

#[test]
fn a_stored_route_with_an_unknown_option_blocks_its_path() {
    let web = service("web", &["a.com/admin:80,client-ca=staff"], "");
    let route = &routes(&[&web])[0];
    assert_eq!(route.matcher.to_string(), "a.com/admin");
    assert_mentions(&web.errors()[0], route.error.as_ref().unwrap());
}

#[test]
fn forward_auth_host_resolves_in_same_stack_then_by_exact_service_name_then_in_any_stack() {
    let find = |url: &str, others: &[&str]| {
        let mut all = vec![service("shop_web", &[&format!("a:80,forward-auth={url}")], "")];
        assert!(all[0].errors().is_empty());
        all.extend(others.iter().map(|name| service(name, &[], "")));
        let resolved = resolve(&Vec::from_iter(&all));
        let route = &resolved.services[0].routes[0];
        let [Middleware::ForwardAuth(auth)] = &route.middlewares[..] else { return route.error.clone().unwrap() };
        auth.target.as_ref().map_or("external".into(), |target| {
            format!("{} {:?}", target.service_id, ports(&resolved, &target.service_id))
        })
    };
    assert_eq!(find("http://auth:9/check", &["x_auth", "shop_auth", "Auth"]), "shop_auth {9}");
    assert_eq!(find("http://auth:9/check", &["x_auth", "Auth"]), "Auth {9}");
    assert_eq!(find("http://auth", &["x_auth", "shop_auth"]), "shop_auth {80}");
    assert_eq!(find("http://tasks.auth", &["x_auth"]), "x_auth {80}");
    assert_eq!(find("http://auth.example.com", &["auth"]), "external");
    assert_eq!(find("http://[::1]:9", &[]), "external");
    assert_mentions(&find("http://auth", &["x_auth", "y_auth"]), "ambiguous");
    assert_mentions(&find("http://auth", &[]), "does not exist");
    assert_mentions(&find("https://auth", &["auth"]), "TLS");
}

#[test]
fn a_route_is_blocked_until_its_middleware_is_defined() {
    let web = service("shop_web", &[], "R.r.rule=Host(`a`)\nR.r.middlewares=Limit@swarm");
    let limit = |name, bytes| service(name, &[], &format!("M.limit.buffering.maxRequestBodyBytes={bytes}"));
    let error = |services: &[&Declaration]| routes(services).remove(0).error.unwrap();
    assert!(web.errors().is_empty());
    assert_mentions(&error(&[&web]), "no service defines");
    assert_eq!(ports(&resolve(&[&web]), "shop_web"), [80].into());
    assert_eq!(routes(&[&web, &limit("a", 1), &limit("b", 1)])[0].middlewares[0], Middleware::MaxBody(1));
    assert_eq!(routes(&[&web, &limit("a", 1), &limit("shop_b", 2)])[0].middlewares[0], Middleware::MaxBody(2));
    assert_mentions(&error(&[&web, &limit("a", 1), &limit("b", 2)]), "ambiguous");
    assert_mentions(&error(&[&web, &limit("a", -1)]), "service a");
    assert_mentions(&error(&[&web, &service("a", &[], "M.limit.chain.middlewares=limit,limit")]), "itself");
}

fn ports(resolved: &crate::Resolved, service: &str) -> std::collections::BTreeSet<u16> {
    resolved.ports[service].iter().map(|usage| usage.port).collect()
}
