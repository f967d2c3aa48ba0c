//! Keeps the restrictions in Traefik 1's labels from being lost when newer routers supersede those labels.

use super::router::Router;
use crate::error::Error;
use crate::{HostMatch, Matcher, PathMatch};

/// The frontends of a service that also has newer routers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SupersededFrontends {
    restricted: Vec<Matcher>,
    open: Vec<Matcher>,
    /// The error to report for each router that exposes a restricted frontend.
    pub(crate) error: Error,
}

impl SupersededFrontends {
    pub(super) fn new(frontends: Vec<Router>, error: Error) -> Self {
        let (mut restricted, mut unrestricted) = (Vec::new(), Vec::new());
        for frontend in frontends {
            let target_group = if frontend.may_restrict() { &mut restricted } else { &mut unrestricted };
            target_group.extend(frontend.matchers);
        }
        // Without a rule, the restriction is for the whole service.
        if restricted.is_empty() {
            restricted.push(Matcher::default());
        }
        Self { restricted, open: unrestricted, error }
    }

    /// Whether `router`, which has no access restriction, exposes a restricted Traefik 1 frontend that none of `restricted_routers`
    /// replaces in full.
    pub(crate) fn are_exposed_by(&self, router: &Matcher, restricted_routers: &[Matcher]) -> bool {
        self.restricted.iter().any(|frontend| {
            let replaces = |other: &Matcher| {
                (frontend.host == HostMatch::Any || [&frontend.host, &router.host, &HostMatch::Any].contains(&&other.host))
                    && contains(&other.path, &frontend.path)
            };
            let is_public_host = matches!((&frontend.host, &router.host), (HostMatch::Exact(a), HostMatch::Exact(b)) if a != b)
                && self.open.iter().any(|open| open.host == router.host);
            let (a, b) = (prefix(&frontend.path), prefix(&router.path));
            (a.starts_with(b) || b.starts_with(a)) && !is_public_host && !restricted_routers.iter().any(replaces)
        })
    }
}

fn prefix(path: &PathMatch) -> &str {
    match path {
        PathMatch::Segments(text) | PathMatch::Prefix(text) | PathMatch::Exact(text) => text.trim_end_matches('/'),
        PathMatch::Any | PathMatch::Regex(_) => "",
    }
}

fn contains(outer: &PathMatch, inner: &PathMatch) -> bool {
    outer == inner
        || (matches!(outer, PathMatch::Any | PathMatch::Prefix(_)) && prefix(inner).starts_with(prefix(outer)))
}
