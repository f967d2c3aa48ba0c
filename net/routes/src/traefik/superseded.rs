//! Keeps the restrictions in Traefik 1's labels from being lost when newer routers supersede those labels.

use super::router::Router;
use crate::error::Error;
use crate::{HostMatch, Matcher, PathMatch};

/// The Traefik 1 frontends of a service that also has Traefik 2 or 3 routers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SupersededFrontends {
    restricted: Vec<Matcher>,
    open: Vec<Matcher>,
    /// The error to report for each Traefik 2 or 3 router that would bypass the access restrictions in the service's Traefik 1 `frontend`
    /// labels.
    pub(crate) error: Error,
}

impl SupersededFrontends {
    pub(super) fn new(frontends: Vec<Router>, error: Error) -> Self {
        let (mut restricted_matchers, mut unrestricted_matchers) = (Vec::new(), Vec::new());
        for frontend in frontends {
            let target_group =
                if frontend.may_restrict() { &mut restricted_matchers } else { &mut unrestricted_matchers };
            target_group.extend(frontend.matchers);
        }
        // Without a frontend rule, the access restriction applies to the whole service.
        if restricted_matchers.is_empty() {
            restricted_matchers.push(Matcher::default());
        }
        Self { restricted: restricted_matchers, open: unrestricted_matchers, error }
    }

    /// Whether the unrestricted `router` would serve requests that the service's Traefik 1 `frontend` labels restrict. A frontend is not
    /// counted if one of `restricted_routers` covers all of its requests.
    pub(crate) fn are_exposed_by(&self, router: &Matcher, restricted_routers: &[Matcher]) -> bool {
        self.restricted.iter().any(|frontend| {
            let replaces_frontend = |other: &Matcher| {
                (frontend.host == HostMatch::Any || [&frontend.host, &router.host, &HostMatch::Any].contains(&&other.host))
                    && contains(&other.path, &frontend.path)
            };
            let is_public_host = matches!((&frontend.host, &router.host), (HostMatch::Exact(frontend_host), HostMatch::Exact(router_host)) if frontend_host != router_host)
                && self.open.iter().any(|unrestricted_matcher| unrestricted_matcher.host == router.host);
            let (frontend_prefix, router_prefix) = (prefix(&frontend.path), prefix(&router.path));
            (frontend_prefix.starts_with(router_prefix) || router_prefix.starts_with(frontend_prefix)) && !is_public_host && !restricted_routers.iter().any(replaces_frontend)
        })
    }
}

fn prefix(path: &PathMatch) -> &str {
    match path {
        PathMatch::Segments(text) | PathMatch::Prefix(text) | PathMatch::Exact(text) => text.trim_end_matches('/'),
        PathMatch::Any | PathMatch::Regex(_) => "",
    }
}

fn contains(outer_path: &PathMatch, inner_path: &PathMatch) -> bool {
    outer_path == inner_path
        || (matches!(outer_path, PathMatch::Any | PathMatch::Prefix(_))
            && prefix(inner_path).starts_with(prefix(outer_path)))
}
