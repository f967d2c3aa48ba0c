//! The options of middlewares that are refused or warned about, and what release 0.2.0 receives of the others.

use serde_json::json;

use super::{assert_mentions, routes, service};
use crate::{Declaration, resolve};

/// `options` are separated by spaces.
fn with_middleware(kind: &str, options: &str) -> Declaration {
    let labels: Vec<_> = options.split(' ').map(|option| format!("M.m.{kind}.{option}")).collect();
    service("web", &[], &format!("R.r.rule=Host(`a`)\nR.r.middlewares=m\n{}", labels.join("\n")))
}

#[test]
fn unusable_traefik_middleware_option_rejects_the_router() {
    for (kind, options, reason) in [
        ("errors", "status=599-500 service=s", "lower status"),
        ("errors", "status=500 service=missing", "missing"),
        ("forwardauth", "address=https://b.com tls.ca=/ca.pem", "no files"),
        ("forwardauth", "address=https://b.com tls.cert=x", "tls.cert"),
        ("inflightreq", "amount=1 sourcecriterion.requesthost=true sourcecriterion.requestheadername=a", "only one"),
        ("ipallowlist", "sourcerange=::1 ipstrategy.dept=1", "dept"),
        ("ratelimit", "average=1 redis.endpoints=a", "redis"),
        ("stripprefixregex", "regex=(", "regular expression"),
    ] {
        assert_mentions(routes(&[&with_middleware(kind, options)])[0].error.as_ref().expect(options), reason);
    }
}

#[test]
fn harmless_ignored_traefik_middleware_option_is_reported() {
    for (kind, options, warning) in [
        ("buffering", "maxrequestbodybytes=1 memrequestbodybytes=1", "in memory"),
        ("buffering", "maxrequestbodybytes=2000000000", "64 MiB"),
        ("compress", "encodings=br,gzip", "only with gzip"),
        ("forwardauth", "address=https://b.com headerfield=a", "access log"),
        ("retry", "attempts=4", "safe to repeat"),
        ("stripprefix", "prefixes=/a forceslash=false", "starts with a slash"),
    ] {
        let resolved = resolve(&[&with_middleware(kind, options)]);
        assert_eq!(resolved.services[0].routes[0].error, None);
        assert_mentions(&format!("{:?}", resolved.differences), warning);
    }
}

#[test]
fn middleware_json_for_v0_2_proxy_drops_ignored_options_and_keeps_the_rest() {
    let auth = json!({"url": "https://b.com", "target": null, "request_headers": [], "response_headers": []});
    let sts = json!({"request": [], "response": [["strict-transport-security", "max-age=1"]]});
    let strategy = json!({"depth": 1, "excluded": [], "ipv6_subnet": null});
    for (declaration, expected) in [
        (with_middleware("buffering", "maxrequestbodybytes=1"), json!({"MaxBody": 1})),
        (with_middleware("compress", "minresponsebodybytes=1"), json!("Compress")),
        (with_middleware("forwardauth", "address=https://b.com trustforwardheader=true"), json!({"ForwardAuth": auth})),
        (with_middleware("headers", "stsseconds=1"), json!({"Headers": sts})),
        (with_middleware("ipallowlist", "sourcerange=::1 rejectstatuscode=404"), json!({"Allow": ["::1/128"]})),
        (
            with_middleware("ipallowlist", "sourcerange=::1 ipstrategy.depth=1"),
            json!({"AllowList": {"networks": ["::1/128"], "strategy": strategy, "status": 403}}),
        ),
        (service("web", &["a:80,buffer"], ""), json!({"Buffer": {"max_response_bytes": null}})),
    ] {
        let service = resolve(&[&declaration]).services.remove(0);
        let is_unknown = expected.get("AllowList").or(expected.get("Buffer")).is_some();
        assert_eq!(service.routes[0].is_refused_by_release_0_2(), is_unknown, "{expected}");
        let sent = json!(service);
        assert_eq!(sent["routes"][0]["middlewares"], json!([expected]));
        assert_eq!(service, serde_json::from_value(sent).unwrap());
    }
}
