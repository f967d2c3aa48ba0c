//! Traefik's static configuration and files, the certificates of its routers, and the report of differences.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{USER, assert_mentions};
use crate::{Context, Declaration, FILE_PROVIDER, Middleware, Resolved, Route, ServiceInput, Severity, TraefikConfig};

const PORTS: &str = "E.plain.address=:80; E.safe.address=:443; E.vpn.address=:8443; certificatesResolvers.le.acme=true";
const ROUTER: &str = "R.r.rule=Host(`a.com`)";

/// `KEY=VALUE; …`, where `E.`, `R.`, `M.` and `S.` stand for entrypoints and the HTTP routers, middlewares and services.
fn options(prefix: &str, text: &str) -> BTreeMap<String, String> {
    let option = |(key, value): (&str, &str)| {
        let sections =
            [("E.", "entrypoints."), ("R.", "http.routers."), ("M.", "http.middlewares."), ("S.", "http.services.")];
        let key = sections.iter().fold(key.to_owned(), |key, (short, long)| key.replace(short, long));
        (if key.starts_with("skep.") || key.contains("fik") { key } else { format!("{prefix}{key}") }, value.to_owned())
    };
    text.split(';').filter_map(|line| line.trim().split_once('=')).map(option).collect()
}

/// The services are `shop_web` and `other`.
fn resolve_in(context: Context, fixed: &str, files: &str, labels: &[&str]) -> Resolved {
    let config = TraefikConfig::parse(&options("", fixed), &options("", files));
    let services = Vec::from_iter(["shop_web", "other"].into_iter().zip(labels).map(|(name, labels)| {
        let labels = &options("traefik.", labels);
        let input = ServiceInput { id: name, name, aliases: vec![], labels, routes: &[], published_targets: vec![80] };
        Declaration::parse(&input, Some(&config))
    }));
    crate::resolve(
        &Vec::from_iter(&services),
        &Context { traefik: Some(Arc::new(config)), ..context },
        &Default::default(),
    )
    .0
}

fn resolve(fixed: &str, files: &str, labels: &str) -> Resolved {
    resolve_in(Context::default(), fixed, files, &[labels])
}

fn routes(resolved: &Resolved) -> Vec<&Route> {
    resolved.services.iter().flat_map(|service| &service.routes).collect()
}

/// A `!` marks a refused route, and a `>` one that only redirects.
fn summary(resolved: &Resolved) -> String {
    let describe = |route: &Route| {
        let redirects = route.redirects_to_https() && route.target.is_none();
        let mark = if route.error.is_some() {
            "!"
        } else if redirects {
            ">"
        } else {
            ""
        };
        format!("{mark}{:?}:{}", route.matcher.schemes, route.matcher)
    };
    Vec::from_iter(routes(resolved).into_iter().map(describe)).join(" ")
}

fn report(resolved: &Resolved, severity: Severity) -> String {
    let differences = resolved.differences.iter().filter(|it| it.severity == severity);
    Vec::from_iter(differences.map(|it| format!("{}: {}", it.subject, it.message))).join("\n")
}

#[test]
fn traefik_router_is_served_only_on_the_public_http_and_https_entrypoints() {
    let redirect = "E.plain.http.redirections.entryPoint";
    for (fixed, labels, expected) in [
        ("", "", "Http:a.com"),
        ("", "R.r.tls=true", "Https:a.com"),
        ("", "R.r.entrypoints=safe", ""),
        ("", "R.r.entrypoints=plain; R.r.tls=true", ""),
        ("", "R.r.entrypoints=vpn", ""),
        ("", "R.r.entrypoints=vpn,plain,typo", "Http:a.com"),
        ("", "R.r.entrypoints=web", "!Both:a.com"),
        ("E.web.address=:8080", "R.r.entrypoints=web", ""),
        ("E.web.address=:8080; E.plain.address=:81", "R.r.entrypoints=web", "Http:a.com"),
        ("E.vpn.publishedPort=80", "R.r.entrypoints=vpn", "Http:a.com"),
        ("E.plain.address=10.0.0.1:80", "", ""),
        ("E.plain.publishedPort=0", "", ""),
        ("E.safe.http.tls=true", "", "Http:a.com Https:a.com"),
        ("E.safe.http.tls=true; E.safe.asDefault=true", "", "Https:a.com"),
        ("E.vpn.asDefault=true", "", ""),
        (&format!("{redirect}.to=safe"), "", ">Http:a.com"),
        (&format!("{redirect}.to=:443; E.safe.http.tls=true"), "", "Https:a.com"),
        (&format!("{redirect}.to=safe; {redirect}.priority=5"), "", "Http:a.com"),
        (&format!("{redirect}.to=vpn"), "", "!Http:a.com"),
        ("E.plain.whitelist.sourcerange=::1", "", "!Http:a.com"),
        ("E.plain.http.encodedCharacters.allowEncodedSlash=false", "", "!Http:a.com"),
        ("E.plain.http.encodedCharacters.allowEncodedSlash=true", "", "Http:a.com"),
        ("providers.swarm=true", "R.r.rule=Host(`a`, `b`)", "!Http:a !Http:b"),
        ("providers.swarm=true", "R.r.rule=HostRegexp(`a`)", "Http:~a"),
        ("providers.swarm=true", "R.r.rule=HostRegexp(`{any:.+}`)", ""),
        ("providers.swarm=true; core.defaultRuleSyntax=v2", "R.r.rule=HostRegexp(`a`)", "Http:a"),
    ] {
        let resolved = resolve(&format!("{PORTS}; {fixed}"), "", &format!("{ROUTER}; {labels}"));
        assert_eq!(summary(&resolved), expected, "{fixed} with {labels}");
        let is_refused = expected.is_empty() || expected.contains('!');
        assert_eq!(report(&resolved, Severity::Refused).contains("router r"), is_refused, "{fixed} with {labels}");
    }
}

#[test]
fn traefik_provider_options_select_exposed_services_and_rules() {
    let port = "S.s.loadbalancer.server.port=1; zone=public";
    for (option, labels, expected) in [
        ("exposedByDefault=false", ROUTER, ""),
        ("exposedByDefault=false", &format!("{ROUTER}; enable=true"), "Http:a.com"),
        ("exposedByDefault=no", ROUTER, "!Http:a.com"),
        ("constraints=Label(`traefik.zone`, `public`) && !LabelRegex(`x`, `.`)", ROUTER, "Http:a.com"),
        ("constraints=Label(`traefik.zone`, `private`)", ROUTER, ""),
        ("constraints=Tag(`public`)", ROUTER, "!Http:a.com"),
        ("watch=true", "", ""),
        ("watch=true", "R.r.priority=1", "Http:shop-web"),
        ("defaultRule=Host(`{{ normalize .Name }}.com`)", "", "Http:shop-web.com"),
        (
            r#"defaultRule=Host(`{{.Name | trimPrefix "shop-"}}.{{lower (index .Labels "traefik.zone")}}`)"#,
            "",
            "Http:web.public",
        ),
        ("defaultRule=Host(`{{ env `A` }}`)", "", ""),
    ] {
        let resolved = resolve(&format!("{PORTS}; providers.swarm.{option}"), "", &format!("{port}; {labels}"));
        assert_eq!(summary(&resolved), expected, "{option} with {labels}");
        assert!(!expected.is_empty() || resolved.differences.iter().any(|it| it.service_id == "shop_web"), "{option}");
    }
}

#[test]
fn traefik_labels_cannot_override_file_or_entrypoint_middlewares() {
    let files = format!("M.all.chain.middlewares=auth; M.auth.basicAuth.users={USER}");
    let labels = |names: &str| format!("{ROUTER}; R.r.middlewares={names}; M.auth.addprefix.prefix=/a");
    let resolved = resolve(&format!("{PORTS}; E.plain.http.middlewares=all@file"), &files, &labels("auth"));
    assert!(matches!(routes(&resolved)[0].middlewares[..], [Middleware::BasicAuth(_), Middleware::AddPrefix(_)]));
    assert_eq!(summary(&resolve(PORTS, "", &labels("auth@file"))), "!Http:a.com");
    assert_eq!(summary(&resolve(PORTS, &files, &labels("all"))), "!Http:a.com");
    let fixed = format!("{PORTS}; E.plain.http.middlewares=auth@swarm");
    let resolved = resolve_in(Context::default(), &fixed, "", &[&labels(""), &files]);
    assert_mentions(&report(&resolved, Severity::Refused), "ambiguous");
}

#[test]
fn traefik_file_router_serves_only_swarm_services() {
    let files = |url: &str| {
        format!("{ROUTER}; R.r.service=s; S.s.loadBalancer.servers[0].url={url}; S.s.loadBalancer.passHostHeader=false")
    };
    let resolved = resolve(PORTS, &files("http://tasks.shop_web:81/"), "");
    assert_eq!((&*resolved.services[0].service_id, &*summary(&resolved)), (FILE_PROVIDER, "Http:a.com"));
    assert_eq!(resolved.ports["shop_web"].first().unwrap().port, 81);
    assert_mentions(&format!("{:?}", routes(&resolved)[0].middlewares), r#"("host", "tasks.shop_web:81")"#);
    let resolved = resolve(PORTS, &files("http://192.0.2.1"), "");
    assert_eq!((&*summary(&resolved), resolved.ports.len()), ("!Http:a.com", 0));
}

#[test]
fn traefik_tls_options_requiring_client_certificates_block_whole_host() {
    let strict = "clientAuth.clientAuthType=RequireAndVerifyClientCert";
    for (files, name, expected) in [
        ("", "default", "Https:a/b"),
        ("", "modern@file", "!Https:a/b"),
        ("tls.options.modern.minVersion=VersionTLS13", "modern@file", "Https:a/b"),
        (&format!("tls.options.staff.{strict}"), "default", "Https:a/b"),
        (&format!("tls.options.staff.{strict}"), "staff@file", "!Https:a"),
        (&format!("tls.options.default.{strict}"), "default", "!Https:a"),
    ] {
        let labels = format!("R.r.rule=Host(`a`) && Path(`/b`); R.r.tls.options={name}");
        assert_eq!(summary(&resolve(PORTS, files, &labels)), expected, "{files} with {name}");
    }
}

#[test]
fn traefik_task_tls_is_verified_unless_insecure_skip_verify_is_set() {
    let files = "http.serversTransports.lax.insecureSkipVerify=true; http.serversTransports.strict.serverName=a";
    let global = "serversTransport.insecureSkipVerify=true";
    for (fixed, labels, skips) in [
        ("", "", None),
        (global, "", Some(true)),
        (global, "S.s.loadbalancer.serverstransport=strict@file", None),
        ("", "S.s.loadbalancer.serverstransport=lax@file", Some(true)),
        (global, "skep.services.s.ca=roots; skep.services.s.server-name=a", Some(false)),
    ] {
        let resolved = resolve(fixed, files, &format!("{ROUTER}; S.s.loadbalancer.server.scheme=https; {labels}"));
        let target = routes(&resolved)[0].target.clone();
        assert_eq!(target.map(|it| it.tls.unwrap().skip_verify), skips, "{fixed} with {labels}");
    }
}

#[test]
fn certificate_is_ordered_only_if_traefik_router_names_a_resolver() {
    let plain = Context::default();
    let held = Context { acme_hosts: ["a.com".into()].into(), ..Context::default() };
    let fallback = Context { has_fallback_certificate: true, ..Context::default() };
    let dns = |domain: &str| Context { dns_domains: vec![domain.into()], ..Context::default() };
    let wildcard = "R.r.tls.certresolver=le; R.r.tls.domains[0].main=ba.com; R.r.tls.domains[0].sans=*.ba.com";
    let below = format!("{wildcard}; R.r.service=api@internal; R.s.rule=Host(`x.ba.com`); R.s.tls=true");
    let kept = |context| Context { acme_hosts: ["*.ba.com".into()].into(), ..context };
    let without_wildcard = "R.s.rule=Host(`x.ba.com`); R.s.tls=true";
    for (context, labels, expected) in [
        (&kept(dns("ba.com")), without_wildcard, "*.ba.com=acme a.com=acme x.ba.com=acme"),
        (&kept(plain.clone()), without_wildcard, "a.com=acme x.ba.com=internal"),
        (&plain, "", "a.com=acme"),
        (&plain, "R.r.tls=true", "a.com=internal"),
        (&plain, "R.r.tls.certresolver=undefined", "a.com=internal"),
        (&held, "R.r.tls=true", "a.com=acme"),
        (&fallback, "R.r.tls=true", ""),
        (&plain, "skep.routers.r.tls=secret:own", "a.com=secret:own"),
        (&dns("ba.com"), &below, "*.ba.com=acme a.com=acme x.ba.com=acme"),
        (&dns("a.com"), &below, "a.com=acme x.ba.com=internal"),
        (&dns(""), &format!("{wildcard}; R.r.rule=HostRegexp(`.+`)"), "*.ba.com=acme ba.com=acme"),
    ] {
        let fixed = format!("{PORTS}; E.safe.http.tls.certResolver=le");
        let resolved = resolve_in(context.clone(), &fixed, "", &[&format!("{ROUTER}; {labels}")]);
        let all = Vec::from_iter(resolved.certificates.iter().map(|(host, tls)| format!("{host}={tls}")));
        assert_eq!(all.join(" "), expected, "{labels}");
    }
}

#[test]
fn traefik_router_without_host_or_tls_serves_http_unless_it_has_auth() {
    for (labels, expected) in [("", "Both:*/a"), ("R.r.tls=true", "Https:*/a"), ("R.r.middlewares=m", "Https:*/a")] {
        let labels = format!("R.r.rule=PathPrefix(`/a`); M.m.basicauth.users={USER}; {labels}");
        assert_eq!(summary(&resolve("", "", &labels)), expected);
    }
}

#[test]
fn only_invalid_traefik_routers_are_rejected_with_all_their_errors() {
    let labels = "M.geo.plugin.geo.allow=CH; M.zip.compress=true; S.s.loadbalancer.passhostheader=false;
        R.bad.rule=Host(`a`); R.bad.middlewares=geo,zip,lost@file; R.bad.one=1; R.bad.two=2;
        R.dashboard.rule=Host(`b`); R.dashboard.service=api@internal;
        R.good.rule=Host(`c`); R.good.middlewares=zip; skep.routers.good.idle-timeout=1h";
    let resolved = resolve("", "", labels);
    assert_eq!(summary(&resolved), "!Https:a !Https:b Https:c");
    let (all, refused) = (routes(&resolved), report(&resolved, Severity::Refused));
    for part in ["plugin", "lost@file", "bad.one", "bad.two"] {
        assert_mentions(&refused, part);
        assert_mentions(all[0].error.as_ref().unwrap(), part);
    }
    assert!(refused.lines().all(|line| line.starts_with("router bad")), "{refused}");
    assert_mentions(&report(&resolved, Severity::Warning), "router dashboard");
    assert_eq!((all[2].idle_timeout_seconds, all[2].task_as_host), (Some(3600), true));
}

#[test]
fn ignored_traefik_config_options_are_reported() {
    let fixed = format!("{PORTS}; E.safe.http3=true; providers.redis.password=hunter2; hostResolver.resolvDepth=1");
    let labels = format!("{ROUTER}; S.s.loadbalancer.healthcheck.path=/; skep.routers.typo.tls=acme");
    let resolved = resolve(&fixed, "tls.options.default.sniStrict=true; htp.routers.a.rule=b", &labels);
    for part in ["http3", "redis", "hostresolver", "entrypoints.vpn", "snistrict", "healthcheck", "routers.typo"] {
        assert_mentions(&report(&resolved, Severity::Warning), part);
    }
    assert_mentions(&report(&resolved, Severity::Refused), "htp.routers");
    assert!(!format!("{resolved:?}").contains("hunter2"));
}

const GUARDED: &str = "enable=true; R.r.rule=Host(`a.com`); R.admin.rule=Host(`a.com`) && Path(`/a`); R.admin.middlewares=g; \
                       M.g.ipallowlist.sourcerange=10.0.0.0/8; S.s.loadbalancer.server.port=80";

#[test]
fn route_breakage_check_flags_label_typo_but_not_deliberate_change() {
    for fixed in [String::new(), format!("{PORTS}; providers.swarm.exposedbydefault=false")] {
        let before = resolve(&fixed, "", GUARDED);
        for (old, new, is_broken) in [
            ("admin.rule", "admin.rul", true),
            ("admin.rule", "amdin.rule", true),
            ("admin.middlewares", "amdin.middlewares", true),
            ("R.admin.middlewares", "routers.admin.middlewares", true),
            ("R.admin.middlewares", "treafik.R.admin.middlewares", true),
            ("R.admin.middlewares", "traefik-R.admin.middlewares", true),
            ("R.admin.middlewares", "frontend.middlewares", true),
            ("=g;", "=h;", true),
            ("Path(", "Pth(", true),
            ("/8", "/80", true),
            ("port=", "prot=", true),
            ("enable=true", "enable=true; R.r.entrypoints=wbe", true),
            ("enable", "enabel", !fixed.is_empty()),
            ("=true", "=false", false),
            ("a.com", "b.com", false),
            ("R.admin.middlewares=g;", "", false),
            ("=80", "=80; R.new.rule=Host(`b.com`); R.new.middlewares=later", false),
        ] {
            let after = resolve(&fixed, "", &GUARDED.replace(old, new));
            assert_eq!(before.breakage_in(&after).is_some(), is_broken, "{fixed}: {new}");
            assert_eq!(after.breakage_in(&before).or(after.breakage_in(&after)), None, "{fixed}: {new}");
        }
    }
}

#[test]
fn label_change_that_breaks_route_of_another_service_is_detected() {
    let user = "R.r.rule=Host(`a.com`); R.r.middlewares=zip";
    let resolve = |labels: [&str; 2]| resolve_in(Context::default(), "", "", &labels);
    let overriding = "M.zip.compress=true; R.x.rule=Host(`a.com`); R.x.priority=99; R.x.tsl=true";
    for after in [[user, ""], [user, "M.zip.compres=true"], ["", user], [user, overriding]] {
        let breakage = resolve([user, "M.zip.compress=true"]).breakage_in(&resolve(after));
        assert!(breakage.is_some_and(|it| it.contains("a.com of service shop_web")), "{after:?}");
    }
}

#[test]
fn misspelt_traefik_label_key_blocks_all_routers_of_the_service() {
    for fixed in ["", PORTS] {
        for (old, new) in [
            ("admin.rule", "admin.rul"),
            ("R.admin.middlewares", "https.routers.admin.middlewares"),
            ("R.admin.middlewares", "routers.admin.middlewares"),
        ] {
            let resolved = resolve(fixed, "", &GUARDED.replace(old, new));
            assert!(summary(&resolved).split(' ').all(|route| route.starts_with('!')), "{fixed}: {new}");
        }
    }
}

#[test]
fn traefik_label_typo_is_detected_when_router_moves_to_another_service() {
    for fixed in [String::new(), format!("{PORTS}; providers.swarm.exposedbydefault=false")] {
        let before = resolve(&fixed, "", GUARDED);
        for (old, new, is_broken) in [
            ("r.rule", "r.rul", true),
            ("admin.middlewares", "amdin.middlewares", true),
            ("R.admin.middlewares", "routers.admin.middlewares", true),
            ("enable", "enabel", !fixed.is_empty()),
            ("a.com", "b.com", false),
            ("=80", "=80; R.new.rule=Host(`b.com`); R.new.middlewares=later", false),
        ] {
            let after = resolve_in(Context::default(), &fixed, "", &["", &GUARDED.replace(old, new)]);
            assert_eq!(before.breakage_in(&after).is_some(), is_broken, "{fixed}: {new}");
        }
    }
}

#[test]
fn invalid_value_of_formerly_ignored_middleware_option_warns_but_route_is_served() {
    let auth = "; M.m.forwardauth.address=https://b.com";
    for (option, more) in [
        ("compress.minresponsebodybytes=-1", ""),
        ("headers.sslproxyheaders=X-Forwarded-Proto:https", ""),
        ("headers.hostsproxyheaders=[X-Forwarded-Host]", ""),
        ("headers.addvaryheader=yes", ""),
        ("headers.forcestsheader=yes", ""),
        ("forwardauth.trustforwardheader=yes", auth),
        ("forwardauth.preservelocationheader=yes", auth),
        ("forwardauth.maxresponsebodysize=1MB", auth),
        ("ipallowlist.rejectstatuscode=x", "; M.m.ipallowlist.sourcerange=::1"),
    ] {
        let resolved = resolve("", "", &format!("{ROUTER}; R.r.middlewares=m; M.m.{option}{more}"));
        assert_eq!(summary(&resolved), "Https:a.com", "{option}");
        assert_eq!(routes(&resolved)[0].protection().is_empty(), more.is_empty(), "{option}");
        assert_mentions(&report(&resolved, Severity::Warning), "its default applies");
    }
}

#[test]
fn traefik_v1_ssl_proxy_headers_are_parsed_from_single_label() {
    let labels =
        "frontend.rule=Host:a.com; frontend.headers.stsSeconds=9; frontend.headers.sslProxyHeaders=A:https||B:on";
    let resolved = resolve("", "", labels);
    let steps = &routes(&resolved)[0].middlewares[..];
    assert!(matches!(steps, [Middleware::HttpsHeaders { indicators, .. }] if indicators.len() == 2), "{steps:?}");
}
