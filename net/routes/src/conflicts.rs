//! Which service holds each host and path, and each host's certificate source.

use std::collections::HashMap;

use crate::{Declaration, HostMatch, Matcher, PathMatch, Route, Schemes, Tls};

type Claim<'a> = (&'a Declaration, &'a Matcher);

/// The routes that were accepted so far.
#[derive(Default)]
pub(crate) struct Claims<'a> {
    /// Maps each route matching rule to the service that owns it. HTTP and HTTPS have separate entries.
    matchers: HashMap<Matcher, &'a Declaration>,
    /// The owning service and matching rule of each accepted route, grouped by host. The `bool` in the key is true for routes defined by
    /// Traefik labels.
    hosts: HashMap<(&'a HostMatch, bool), Vec<Claim<'a>>>,
    /// The certificate sources that routes name explicitly, by host.
    sources: HashMap<&'a HostMatch, (&'a Declaration, &'a Tls)>,
}

impl<'a> Claims<'a> {
    /// Claims the requests that a route matches. On a conflict, returns the service that has already claimed them and an error message.
    pub(crate) fn claim_requests(
        &mut self,
        service: &'a Declaration,
        matcher: &'a Matcher,
    ) -> Result<(), (&'a Declaration, String)> {
        let from_labels = matcher.priority.is_some();
        let schemes = [Schemes::Http, Schemes::Https]
            .into_iter()
            .filter(|scheme| !from_labels || overlap(*scheme, matcher.schemes));
        let scheme_matchers: Vec<Matcher> = schemes.map(|schemes| Matcher { schemes, ..matcher.clone() }).collect();
        let duplicate_error = |owning_service: &'a Declaration| {
            let remedy = "remove one, or change its host or path";
            (
                owning_service,
                format!(
                    "the route {matcher} of service {} conflicts with the same route of service {}: {remedy}",
                    service.name, owning_service.name
                ),
            )
        };
        if let Some(owning_service) = scheme_matchers.iter().find_map(|key| self.matchers.get(key)) {
            return Err(duplicate_error(owning_service));
        }
        for &(owning_service, held_matcher) in self.hosts.get(&(&matcher.host, !from_labels)).into_iter().flatten() {
            if !overlap(held_matcher.schemes, matcher.schemes) {
                continue;
            }
            if prefix(held_matcher) == prefix(matcher)
                && held_matcher.clients == matcher.clients
                && held_matcher.conditions == matcher.conditions
            {
                return Err(duplicate_error(owning_service));
            }
            if shadows(held_matcher, matcher) || shadows(matcher, held_matcher) {
                let message = format!(
                    "the route {matcher} of service {} conflicts with {held_matcher} of service {}, because the Traefik router's \
                     priority leaves one of them no requests: change that priority, or declare both with --route",
                    service.name, owning_service.name
                );
                return Err((owning_service, message));
            }
        }
        self.matchers.extend(scheme_matchers.into_iter().map(|key| (key, service)));
        self.hosts.entry((&matcher.host, from_labels)).or_default().push((service, matcher));
        Ok(())
    }

    /// Claims the certificate source that a route names, or returns the service that names another and a message.
    pub(crate) fn claim_source(
        &mut self,
        service: &'a Declaration,
        route: &'a Route,
    ) -> Result<(), (&'a Declaration, String)> {
        let (host, tls) = (&route.matcher.host, &route.tls);
        if *tls == Tls::Off {
            return Ok(());
        }
        let (owning_service, claimed_source) = *self.sources.entry(host).or_insert((service, tls));
        if claimed_source == tls {
            return Ok(());
        }
        let message = format!(
            "tls={tls} of service {} conflicts with tls={claimed_source} of service {}, because {host} has one certificate: \
             remove one of the two options",
            service.name, owning_service.name
        );
        Err((owning_service, message))
    }

    /// The certificate source that a route names for the host.
    pub(crate) fn named_source(&self, host: &HostMatch) -> Option<&Tls> {
        self.sources.get(host).map(|(_, tls)| *tls)
    }

    /// Whether an accepted route has the same matcher, but for HTTP only.
    pub(crate) fn has_http_twin(&self, matcher: &Matcher) -> bool {
        self.matchers.contains_key(&Matcher { schemes: Schemes::Http, ..matcher.clone() })
    }
}

fn overlap(first_schemes: Schemes, second_schemes: Schemes) -> bool {
    first_schemes == second_schemes || first_schemes == Schemes::Both || second_schemes == Schemes::Both
}

fn prefix(matcher: &Matcher) -> Option<&str> {
    match &matcher.path {
        PathMatch::Any => Some(""),
        PathMatch::Segments(prefix) | PathMatch::Prefix(prefix) => Some(prefix),
        PathMatch::Exact(_) | PathMatch::Regex(_) => None,
    }
}

/// Whether `wide_matcher` matches every request of `narrow_matcher`, which has the same host, and takes precedence over it.
fn shadows(wide_matcher: &Matcher, narrow_matcher: &Matcher) -> bool {
    let path_start = match &narrow_matcher.path {
        PathMatch::Exact(path) => path,
        _ => prefix(narrow_matcher).unwrap_or_default(),
    };
    let covers_path =
        match (&wide_matcher.path, prefix(wide_matcher).and_then(|prefix| path_start.strip_prefix(prefix))) {
            (PathMatch::Segments(_), Some(rest)) => rest.is_empty() || rest.starts_with('/'),
            (_, rest) => rest.is_some(),
        };
    covers_path
        && wide_matcher.clients.is_empty()
        && wide_matcher.conditions.is_empty()
        && wide_matcher.precedence() > narrow_matcher.precedence()
}
