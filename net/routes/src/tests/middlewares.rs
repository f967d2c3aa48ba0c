//! The options of middlewares that are refused or warned about, and what release 0.2.0 receives of the others.

use serde_json::json;

use super::resolve;
use super::{assert_mentions, routes, service};
use crate::Declaration;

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
fn routes_are_sent_whole_and_read_also_as_a_leader_of_0_3_0_sends_them() {
    let service =
        resolve(&[&with_middleware("ipallowlist", "sourcerange=::1 rejectstatuscode=404")]).services.remove(0);
    let mut sent = json!(service);
    assert_eq!(sent["routes"], json!(service.routes));
    assert_eq!(service, serde_json::from_value(sent.clone()).unwrap());
    sent["full_routes"] = sent["routes"].clone();
    sent["routes"][0]["middlewares"] = json!([{"Allow": ["::1/128"]}]);
    assert_eq!(service, serde_json::from_value(sent).unwrap());
}
