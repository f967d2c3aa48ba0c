//! Property tests of the parsers.

use std::borrow::Cow;

use proptest::prelude::*;
use proptest::sample::select;

use super::{routes, service};
use crate::htpasswd::Users;
use crate::{HostMatch, Matcher, PathMatch, RequestTest, RouteSpec, contains_address, normalize_path};

const HOSTS: &[&str] = &["a", "b", "c"];
const PATHS: &[&str] = &["/", "/x", "/x/y", "/xy", "/z"];
const CLIENTS: &[&str] = &["10.0.0.1", "10.1.0.1", "255.255.255.255", "::1"];
const NETWORKS: &[&str] = &["10.0.0.0/8", "10.0.0.0/16", "10.0.0.1/32", "0.0.0.0/0", "::/2"];

/// One bit for each combination of host, path and client.
fn truth_table(matches: impl Fn(&str, &str, std::net::IpAddr) -> bool) -> u64 {
    (0..60)
        .map(|bit| u64::from(matches(HOSTS[bit % 3], PATHS[bit % 5], CLIENTS[bit % 4].parse().unwrap())) << bit)
        .sum()
}

fn requests_of(matcher: &Matcher) -> u64 {
    truth_table(|host, path, client| {
        let has_path = |expected: &PathMatch| match expected {
            PathMatch::Prefix(prefix) => path.starts_with(prefix),
            PathMatch::Exact(exact) => path == exact,
            other => *other == PathMatch::Any,
        };
        let has_host = |expected: &HostMatch| [HostMatch::Any, HostMatch::Exact(host.into())].contains(expected);
        has_path(&matcher.path)
            && has_host(&matcher.host)
            && matcher.conditions.iter().all(|condition| match &condition.test {
                RequestTest::Host(expected) => has_host(expected) != condition.negated,
                RequestTest::Path(expected) => has_path(expected) != condition.negated,
                other => panic!("{other:?}"),
            })
            && (matcher.clients.is_empty() || contains_address(&matcher.clients, client))
    })
}

/// A rule and its truth table.
fn rules() -> impl Strategy<Value = (String, u64)> {
    let condition = prop_oneof![
        select(HOSTS).prop_map(|text| (format!("Host(`{text}`)"), truth_table(|host, _, _| host == text))),
        select(PATHS).prop_map(|text| (format!("Path(`{text}`)"), truth_table(|_, path, _| path == text))),
        select(PATHS)
            .prop_map(|text| (format!("PathPrefix(`{text}`)"), truth_table(|_, path, _| path.starts_with(text)))),
        (select(NETWORKS), "!?").prop_map(|(text, not)| {
            let table =
                truth_table(|_, _, client| contains_address(&[text.parse().unwrap()], client) == not.is_empty());
            (format!("{not}ClientIP(`{text}`)"), table)
        }),
    ];
    // At a greater depth, a rule can have more alternatives than are allowed.
    condition.prop_recursive(3, 8, 2, |inner| {
        (inner.clone(), inner, 0..3).prop_map(|(a, b, operator)| match operator {
            0 => (format!("{} && {}", a.0, b.0), a.1 & b.1),
            1 => (format!("({} || {})", a.0, b.0), a.1 | b.1),
            _ => (format!("!({})", a.0), !a.1 & truth_table(|_, _, _| true)),
        })
    })
}

proptest! {
    #[test]
    fn route_matchers_match_exactly_the_requests_of_their_traefik_rule((rule, expected) in rules()) {
        let all = routes(&[&service("web", &[], &format!("R.r.rule={rule}"))]);
        prop_assert!(all.iter().all(|route| route.error.is_none()));
        prop_assert_eq!(all.iter().fold(0, |table, route| table | requests_of(&route.matcher)), expected);
    }

    #[test]
    fn url_path_normalization_is_idempotent(path in r"/([/.%2eEaü ]|%2[eEf5]|%32){0,16}") {
        let normal = normalize_path(&path);
        prop_assert!(matches!(normalize_path(&normal), Cow::Borrowed(_)));
        prop_assert!(normal.is_ascii() && normal.starts_with('/') && !normal.contains("//"));
        prop_assert!(normal.split('/').all(|segment| segment != "." && segment != ".."));
    }

    #[test]
    fn route_spec_round_trips_through_text_and_options(
        host in r"[a-cAü]{1,3}(\.com\.?)?|::1|\*\.local|compress",
        path in "/[a1/.:=,%ü ]{0,8}",
        header in r#"A:[a,"=: ]{0,8}"#,
        action in select(&[("target", "80"), ("redirect", "https://b.com/?a=b,c")][..]),
    ) {
        let options = [("header", &*header), action, ("path", &path), ("host", &host), ("compress", "")];
        let spec = RouteSpec::from_options(&options.map(|(name, value)| (name.into(), value.into()))).unwrap();
        prop_assert_eq!(RouteSpec::from_options(&spec.options()), Ok(spec.clone()));
        prop_assert_eq!(spec.to_string().parse(), Ok(spec));
    }

    #[test]
    fn route_label_and_htpasswd_parsers_never_panic(text in r#"([ -/:-@\[-`{-~]|[aü1"=,.{}]|a:1,|Host\(`|`\)|&&|\$apr1\$|http://){0,12}"#) {
        let _ = Users::parse(text.as_bytes());
        for labels in ["R.r.rule=X", "R.r.rule=HostRegexp(`X`)||Path(`/X`)", "frontend.rule=Host:X", "X=X", "M.X=X"] {
            routes(&[&service("web", &[&text, &format!("a,redirect={text}")], &labels.replace('X', &text))]);
        }
    }
}
