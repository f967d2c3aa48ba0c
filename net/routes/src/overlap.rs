//! Set operations on matchers: whether one contains another, and which requests two have in common. Schemes are not considered.

use std::cell::RefCell;
use std::collections::HashMap;

use regex::Regex;

use crate::{Condition, HostMatch, Matcher, PathMatch, RequestTest, compile_regex};

/// Compares matchers, and compiles each regular expression once.
#[derive(Default)]
pub(crate) struct Overlaps(RefCell<HashMap<String, Option<Regex>>>);

impl Overlaps {
    fn is_match(&self, regex: &str, text: &str) -> bool {
        let mut regexes = self.0.borrow_mut();
        let compiled = regexes.entry(regex.to_owned()).or_insert_with(|| compile_regex(regex).ok());
        compiled.as_ref().is_some_and(|regex| regex.is_match(text))
    }

    fn contains_host(&self, outer: &HostMatch, inner: &HostMatch) -> bool {
        match (outer, inner) {
            (HostMatch::Any, _) => true,
            (HostMatch::Wildcard(domain), HostMatch::Exact(name)) => {
                name.split_once('.').is_some_and(|(_, parent)| parent == domain)
            }
            (HostMatch::Regex(regex), HostMatch::Exact(name)) => self.is_match(regex, name),
            _ => outer == inner,
        }
    }

    fn contains_path(&self, outer: &PathMatch, inner: &PathMatch) -> bool {
        use PathMatch::{Any, Exact, Prefix, Regex, Segments};
        match (outer, inner) {
            (Any, _) => true,
            (Prefix(prefix), Any | Regex(_)) => prefix == "/",
            (Prefix(prefix), Prefix(path) | Segments(path) | Exact(path)) => path.starts_with(prefix),
            (Segments(prefix), Prefix(path) | Segments(path) | Exact(path)) => path
                .strip_prefix(prefix)
                .is_some_and(|rest| rest.starts_with('/') || rest.is_empty() && !matches!(inner, Prefix(_))),
            (Regex(regex), Exact(path)) => self.is_match(regex, path),
            _ => outer == inner,
        }
    }

    /// Whether every request of `inner` provably passes the test.
    fn passes(&self, test: &RequestTest, inner: &Matcher) -> bool {
        let mut known = inner.conditions.iter().filter(|it| !it.negated).map(|it| &it.test);
        let implies = |known: &RequestTest| match (test, known) {
            (RequestTest::Host(outer), RequestTest::Host(host)) => self.contains_host(outer, host),
            (RequestTest::Path(outer), RequestTest::Path(path)) => self.contains_path(outer, path),
            _ => test == known,
        };
        known.any(implies)
            || matches!(test, RequestTest::Host(outer) if self.contains_host(outer, &inner.host))
            || matches!(test, RequestTest::Path(outer) if self.contains_path(outer, &inner.path))
    }

    /// Whether `outer` provably matches every request of `inner`.
    pub(crate) fn contains(&self, outer: &Matcher, inner: &Matcher) -> bool {
        let is_met = |it: &Condition| inner.conditions.contains(it) || !it.negated && self.passes(&it.test, inner);
        let has_clients = !inner.clients.is_empty()
            && inner.clients.iter().all(|network| outer.clients.iter().any(|it| it.contains(network)));
        self.passes(&RequestTest::Host(outer.host.clone()), inner)
            && self.passes(&RequestTest::Path(outer.path.clone()), inner)
            && (outer.clients.is_empty() || has_clients)
            && outer.conditions.iter().all(is_met)
    }

    /// `base`, narrowed to the requests that `other` matches too. `None` if there are provably none.
    pub(crate) fn narrow(&self, base: &Matcher, other: &Matcher) -> Option<Matcher> {
        let mut tests = Vec::new();
        let host = match (&base.host, &other.host) {
            (narrower, wider) | (wider, narrower) if self.contains_host(wider, narrower) => narrower,
            (HostMatch::Exact(_), _) | (_, HostMatch::Exact(_)) | (HostMatch::Wildcard(_), HostMatch::Wildcard(_)) => {
                return None;
            }
            (host, other_host) => {
                tests.push(RequestTest::Host(other_host.clone()));
                host
            }
        };
        let path = match (&base.path, &other.path) {
            (narrower, wider) | (wider, narrower) if self.contains_path(wider, narrower) => narrower,
            (PathMatch::Exact(_), _) | (_, PathMatch::Exact(_)) => return None,
            (path, other_path) if may_overlap(path, other_path) => {
                tests.push(RequestTest::Path(other_path.clone()));
                path
            }
            _ => return None,
        };
        let mut region = Matcher { host: host.clone(), path: path.clone(), ..base.clone() };
        let tests = tests.into_iter().map(|test| Condition { test, negated: false });
        let conditions = tests.chain(other.conditions.iter().cloned());
        region.conditions.extend(conditions.filter(|it| !base.conditions.contains(it)));
        if base.clients.is_empty() {
            region.clients.clone_from(&other.clients);
        }
        let is_empty = region.conditions.iter().any(|it| it.negated && self.passes(&it.test, &region));
        (!is_empty).then_some(region)
    }
}

/// For two paths of which neither contains the other.
fn may_overlap(one: &PathMatch, other: &PathMatch) -> bool {
    matches!((one, other), (PathMatch::Regex(_), _) | (_, PathMatch::Regex(_)))
}

/// Whether two matchers differ at most in their schemes.
pub(crate) fn has_same_requests(one: &Matcher, other: &Matcher) -> bool {
    (&one.host, &one.path, &one.clients, &one.conditions)
        == (&other.host, &other.path, &other.clients, &other.conditions)
}
