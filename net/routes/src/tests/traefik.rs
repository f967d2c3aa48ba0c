//! Traefik's labels.

use serde_json::{Value, json};

use super::resolve;
use super::{USER, assert_mentions, routes, service};
use crate::{Declaration, HostMatch, Protocol, Route, Schemes, Severity, Target, compile_regex};

fn refusals(service: &Declaration) -> Vec<String> {
    assert_eq!(service.errors(), [""; 0]);
    let differences = resolve(&[service]).differences.into_iter();
    differences.filter(|it| it.severity == Severity::Refused).map(|it| it.message).collect()
}

#[track_caller]
fn served(labels: &str) -> Vec<Route> {
    let web = service("web", &[], labels);
    assert_eq!(refusals(&web), [""; 0]);
    assert_eq!(resolve(&[&web]).problems, []);
    routes(&[&web]).into_iter().inspect(|route| assert_eq!(route.error, None)).collect()
}

#[track_caller]
fn assert_steps(route: &Route, expected: Value) {
    assert_eq!(route.middlewares, serde_json::from_value::<Vec<_>>(expected).unwrap());
}

#[test]
fn traefik_rules_expand_to_route_matchers() {
    for (rule, expected) in [
        ("Host(`A`, \"b\",) && (Path(`/x`) || pathprefix(`/.`))", "a/x a/. b/x b/."),
        ("Host(`a`) || Host(`b`) && Path(`/x`) || Host(`a`)", "a b/x"),
        (r"Path(`/a.b/{id:\d{2}}/{rest}`)", r"*/~^/a\.b/(?:[0-9]{2})/(?:[^/]+)$"),
    ] {
        let all = served(&format!("R.r.rule={rule}\nR.r.priority=0"));
        assert_eq!(Vec::from_iter(all.iter().map(|route| route.matcher.to_string())).join(" "), expected);
        assert_eq!(all[0].matcher.priority, Some(rule.len() as i64));
    }
    for pattern in ["{sub}.A.com", "{sub:[a-z-]{1,9}}.a.com", r"^[\w-]{1,63}\.a\.com$"] {
        let HostMatch::Regex(text) = served(&format!("R.r.rule=HostRegexp(`{pattern}`)")).remove(0).matcher.host else {
            panic!()
        };
        let regex = compile_regex(&text).unwrap();
        assert_eq!(
            ["x-y.a.com", "x.y.a.com", "x.a.com.b", "x.a-com"].map(|host| regex.is_match(host)),
            [true, false, false, false]
        );
    }
}

#[test]
fn traefik_entrypoints_and_tls_select_route_schemes() {
    for (labels, expected) in [
        ("", &[Schemes::Https][..]),
        ("R.r.entryPoints=web", &[Schemes::Http]),
        ("R.r.entrypoints=http, https", &[Schemes::Both]),
        ("R.r.entrypoints=web,websecure\nR.r.tls.certResolver=le\nR.r.tls.domains[0].main=a", &[Schemes::Https]),
        ("R.s.rule=Host(`a`)\nR.s.tls=true", &[Schemes::Http, Schemes::Https]),
        ("enable=False", &[]),
    ] {
        let all = served(&format!("R.r.rule=Host(`a`)\n{labels}"));
        assert_eq!(Vec::from_iter(all.iter().map(|route| route.matcher.schemes)), expected, "{labels}");
    }
}

#[test]
fn a_router_can_use_the_traefik_service_of_another_service() {
    let web =
        service("web", &[], "R.r.rule=Host(`a`)\nR.r.service=s@docker\nR.s.rule=Host(`b`)\nR.s.service=noop@internal");
    let labels = "S.s.loadBalancer.server.port=9
        S.s.loadbalancer.server.scheme=h2c
        S.s.loadbalancer.sticky.cookie.sameSite=lax";
    let all = routes(&[&web, &service("api", &[], labels)]);
    assert_eq!(all[0].target, Some(Target { service_id: "api".into(), port: 9, protocol: Protocol::H2c, tls: None }));
    assert_eq!(all[0].sticky.as_ref().unwrap().attributes, "Path=/; SameSite=Lax");
    assert_eq!((&all[1].target, &all[1].error), (&None, &None));
}

#[test]
fn traefik_middlewares_are_translated_in_order() {
    let all = served(&format!(
        "R.r.rule=Host(`a`)
        R.r.middlewares=z, chain,c,d,e,f,g
        M.z.redirectscheme.scheme=https
        M.chain.chain.middlewares=b,a@docker
        M.a.basicAuth.users={USER}
        M.b.ipAllowList.sourceRange=10.0.0.1, ::/0
        M.c.ratelimit.average=6
        M.c.ratelimit.period=60
        M.d.headers.frameDeny=true
        M.d.headers.customFrameOptionsValue=SAMEORIGIN
        M.d.headers.stsSeconds=9
        M.d.headers.stsPreload=true
        M.d.headers.customRequestHeaders.X-A=
        M.d.headers.accessControlAllowOriginList=*
        M.d.headers.accessControlAllowMethods=GET, PUT
        M.e.stripprefix.prefixes=/a,/b/
        M.f.replacepath.path=/$a
        M.g.compress=true"
    ));
    let expected = json!([
        {"Redirect": {"to": {"Https": null}, "permanent": false}},
        {"Allow": ["10.0.0.1/32", "::/0"]},
        {"BasicAuth": {"users": USER, "realm": "traefik"}},
        {"RateLimit": {"requests": 6, "period_ms": 60000, "burst": 1}},
        {"Cors": {"origins": ["*"], "preflight": [["access-control-allow-methods", "GET,PUT"]]}},
        {"Headers": {
            "request": [["x-a", ""]],
            "response": [["x-frame-options", "SAMEORIGIN"]],
        }},
        {"HttpsHeaders": {"response": [["strict-transport-security", "max-age=9; preload"]], "indicators": []}},
        {"StripPrefix": ["/a", "/b/"]},
        {"ReplacePath": {"regex": "^.*$", "replacement": "/$$a"}},
        "Compress",
    ]);
    assert_steps(&all[0], expected);
}

#[test]
fn traefik_route_with_unsupported_restriction_is_blocked() {
    let rule = "R.r.rule=Host(`a`) && PathPrefix(`/admin`)";
    let v2 = [
        (" && Country(`CH`)", "Country"),
        (" && !Header(`Host`, `b`)", "another value"),
        (" && ClientIP(`office`)", "office"),
        (" && QueryRegexp(`x`, `(`)", "invalid regular"),
        (")", "expected"),
        ("\nR.r.tls.options=mtls", "tls.options"),
        ("\nR.r.entrypoints=web,vpn", "private port"),
        ("\nR.r.middleware=m", "not supported"),
        ("\nhttp.router.r.middlewares=m", "not supported"),
        ("\nR.r.middlewares=m@file", "route import"),
        ("\nR.r.middlewares=m@consul", "only labels"),
        ("\nR.r.middlewares=\nR.r.Middlewares=m", "spellings"),
        ("\nenable=", "neither"),
        ("\nfrontend.auth.basic=x", "Traefik 1"),
        ("\nS.s.loadbalancer.server.scheme=https", "cannot verify"),
    ];
    let middlewares = [
        ("digestauth.users=x", "digestauth"),
        ("plugin.geoblock.allow=CH", "plugin"),
        ("basicauth.usersfile=/users", "basic-auth=SECRET"),
        ("basicauth.users=", "empty"),
        ("ipallowlist.sourcerange=,", "empty"),
        ("compress=true\nM.m.basicauth.users=x", "several types"),
    ];
    let v1 =
        [(";Country:CH", "Country"), ("\nfrontend.auth.digest.users=x", "digest"), ("\nfrontend.auth.basic=", "empty")];
    let mut cases = Vec::from(v2.map(|(more, reason)| (format!("{rule}{more}"), reason)));
    cases.extend(middlewares.map(|(more, reason)| (format!("{rule}\nR.r.middlewares=m\nM.m.{more}"), reason)));
    cases.extend(v1.map(|(more, reason)| (format!("frontend.rule=Host:a;PathPrefix:/admin{more}"), reason)));
    for (labels, reason) in cases {
        let web = service("web", &[], &labels);
        assert_mentions(&refusals(&web).concat(), reason);
        let [route] = &routes(&[&web])[..] else { panic!("{labels}") };
        assert_eq!(route.matcher.to_string(), "a/admin");
        assert_mentions(route.error.as_ref().expect(&labels), reason);
    }
}

#[test]
fn traefik_router_without_usable_host_blocks_no_other_hosts() {
    for rule in [
        "",
        "Host('a')",
        "Host(``) && Path(`/`)",
        "Country(`CH`)",
        "Host(`a`) && Host(`b`)",
        "Path(`/a`)\nR.r.entrypoints=vpn",
        &"(".repeat(8000),
    ] {
        let web = service("web", &[], &format!("R.r.rule={rule}"));
        let resolved = resolve(&[&web]);
        assert_eq!((refusals(&web).len(), resolved.problems.len(), resolved.services.len()), (1, 1, 0), "{rule}");
    }
}

#[test]
fn traefik_rule_expansion_is_bounded() {
    let list = |start| Vec::from_iter((0..50).map(|number| format!("`{start}{number}`"))).join(",");
    let web = service("web", &[], &format!("R.r.rule=Path({}) && Host({})", list('/'), list('h')));
    assert_mentions(&refusals(&web)[0], "alternatives");
    assert_eq!(routes(&[&web]).len(), 50);
}

#[test]
fn traefik_tcp_router_is_reported_without_rejecting_service() {
    let web = service("web", &[], "tcp.routers.ssh.rule=HostSNI(`*`)");
    assert!(web.errors().is_empty() && !web.is_empty());
    assert_mentions(&resolve(&[&web]).problems[0].message, "publish the port");
}

#[test]
fn traefik_v1_segments_inherit_service_level_labels() {
    let all = served(
        "docker.network=proxy
        frontend.whiteList.sourceRange=::1
        port=1
        api.frontend.rule=Host: a; AddPrefix:/v1; PathPrefixStrip:/api
        api.frontend.auth.forward.address=https://b.com
        http.port=2
        http.frontend.rule=Host:a,b
        http.frontend.redirect.entryPoint=https
        http.frontend.headers.customResponseHeaders=A:b||C:",
    );
    let targets = all.iter().map(|route| format!("{}:{}", route.matcher, route.target.as_ref().unwrap().port));
    assert_eq!(Vec::from_iter(targets), ["a/api:1", "a:2", "b:2"]);
    let allow = json!({"Allow": ["::1/128"]});
    let redirect = json!({"Redirect": {"to": {"Https": null}, "permanent": false}});
    assert_steps(
        &all[0],
        json!([allow, {"ForwardAuth": {"url": "https://b.com", "resolve_location": true}}, {"StripPrefix": ["/api"]}, {"AddPrefix": "/v1"}]),
    );
    assert_steps(&all[1], json!([allow, redirect, {"Headers": {"response": [["a", "b"], ["c", ""]]}}]));
}

#[test]
fn traefik_v2_routers_replace_v1_labels() {
    let v2 = format!("R.r.rule=Host(`a`)\nR.r.middlewares=m\nM.m.basicauth.users={USER}");
    assert_eq!(served(&format!("{v2}\nport=1\nfrontend.rule=Host:a\nfrontend.auth.basic={USER}")), served(&v2));
}

/// The names of the routes, with a `!` before those that are blocked.
fn outcome(labels: &str) -> String {
    let name = |route: &Route| format!("{}{}", if route.error.is_some() { "!" } else { "" }, route.matcher);
    Vec::from_iter(routes(&[&service("web", &[], labels)]).iter().map(name)).join(" ")
}

#[test]
fn traefik_rule_parses_as_v2_or_v3_and_blocks_hosts_if_version_is_ambiguous() {
    for (rule, syntax, expected) in [
        ("HostRegexp(`a.b`, `{s:www}.a.b`)", "", r"a.b ~(?i)^(?:www)\.a\.b$"),
        ("HostRegexp(`A.b`) || HostRegexp(`{1:www}.b.`)", "", r"a.b ~(?i)^(?:www)\.b$"),
        ("HostRegexp(`a.b`) && Path(`/x`, `/y`)", "default", "a.b/x a.b/y"),
        ("HostRegexp(`a.b`)", "v2", "a.b"),
        ("HostRegexp(`a.b`)", "v3", "~a.b"),
        ("HostRegexp(`a.b`)", "V3", "~a.b"),
        ("HostRegexp(`a.b`)", "3", "~a.b"),
        ("HostRegexp(`a.b`) || Host(`c`)", "", "!~a.b a.b c"),
        ("Host(`c`) && !HostRegexp(`a.b`)", "", "!c !c"),
        ("HostRegexp(`.+`)", "", "~.+"),
        ("HostRegexp(`.+`)", "v2", "!~.+"),
        ("HostRegexp(`{s:a}:8080`)", "", "!~(?i)^(?:a)$"),
        ("Path(`/{0:a}`)", "", "*/~^/(?:a)$"),
        ("Path(`/{id:a}`)", "v3", "!*/~^/(?:a)$"),
        ("Host(`a`)", "v4", "!a"),
    ] {
        let labels = format!("R.r.rule={rule}\nR.r.ruleSyntax={syntax}");
        assert_eq!(outcome(&labels), expected, "{labels}");
        assert_eq!(refusals(&service("web", &[], &labels)).is_empty(), !expected.contains('!'), "{labels}");
    }
    assert_eq!(outcome("frontend.rule=HostRegexp:a.b"), "a.b");
    assert_eq!(outcome("frontend.rule=HostRegexp:*.a.b"), "");
}

#[test]
fn traefik_router_on_both_entrypoints_prompts_for_auth_over_https_only() {
    for (middlewares, expected) in [
        ("basic", Schemes::Https),
        ("sso", Schemes::Https),
        ("basic,redirect", Schemes::Https),
        ("redirect,basic", Schemes::Both),
        ("office", Schemes::Both),
    ] {
        let all = served(&format!(
            "R.r.rule=Host(`a`)
            R.r.entrypoints=web,websecure
            R.r.middlewares={middlewares}
            M.basic.basicauth.users={USER}
            M.sso.forwardauth.address=https://b.com
            M.redirect.redirectscheme.scheme=https
            M.office.ipallowlist.sourcerange=::1"
        ));
        assert_eq!(all[0].matcher.schemes, expected, "{middlewares}");
    }
    let v1 = served(&format!("frontend.rule=Host:a\nfrontend.entryPoints=http,https\nfrontend.auth.basic={USER}"));
    assert_eq!(v1[0].matcher.schemes, Schemes::Https);
}

#[test]
fn traefik_basic_auth_stays_enforced_when_second_router_has_same_rule_without_auth() {
    for entrypoints in ["web", "web,websecure"] {
        let labels = format!(
            "R.a.rule=Host(`a`)\nR.a.entrypoints={entrypoints}
            R.b.rule=Host(`a`)\nR.b.entrypoints=websecure\nR.b.middlewares=m\nM.m.basicauth.users={USER}"
        );
        let resolved = resolve(&[&service("web", &[], &labels)]);
        assert!(resolved.services[0].routes.iter().any(|route| !route.protection().is_empty()), "{entrypoints}");
        assert!(resolved.ports["web"].iter().all(|usage| !usage.public), "{entrypoints}");
    }
}

#[test]
fn unrelated_middleware_does_not_replace_traefik_v1_basic_auth() {
    let labels = format!("R.r.rule=Host(`a`)\nR.r.middlewares=m\nM.m.compress=true\nfrontend.auth.basic={USER}");
    assert_eq!(outcome(&labels), "!a");
}

#[test]
fn client_ip_rule_treats_ipv4_mapped_network_as_ipv4() {
    let clients = |network: &str| served(&format!("R.r.rule=!ClientIP(`{network}`)")).remove(0).matcher.clients;
    assert_eq!(clients("::ffff:10.0.0.0/104"), clients("10.0.0.0/8"));
}

#[test]
fn traefik_v2_router_is_blocked_if_it_would_bypass_v1_basic_auth_labels() {
    for (frontend, open, restricted, expected) in [
        ("Host:a", "Host(`a`)", "Host(`a`) && Path(`/metrics`)", "!a a/metrics"),
        ("Host:a", "Host(`a`)", "Host(`b`)", "!a b"),
        ("Host:a", "Host(`b`)", "Host(`a`)", "b a"),
        ("Host:a", "Host(`a`) && Path(`/health`)", "Host(`a`)", "a/health a"),
        ("Host:a;PathPrefix:/admin", "Host(`a`)", "Host(`a`) && PathPrefix(`/admin`)", "a a/admin"),
    ] {
        let labels = format!(
            "frontend.rule={frontend}\nfrontend.auth.basic.users={USER}
            R.a.rule={open}\nR.b.rule={restricted}\nR.b.middlewares=m\nM.m.ipallowlist.sourcerange=::1"
        );
        assert_eq!(outcome(&labels), expected, "{labels}");
    }
}
