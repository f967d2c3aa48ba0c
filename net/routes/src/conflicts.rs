//! Which service holds each host and path, and each host's certificate source.

use std::collections::HashMap;

use crate::{Declaration, HostMatch, Matcher, PathMatch, Route, Schemes, Tls};

type Claim<'a> = (&'a Declaration, &'a Matcher);

/// The routes that were accepted so far.
#[derive(Default)]
pub(crate) struct Claims<'a> {
    /// The service that holds each matcher, with one entry for each scheme.
    matchers: HashMap<Matcher, &'a Declaration>,
    /// The claims, keyed by host and by whether they come from Traefik's labels.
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
        let keys: Vec<Matcher> = schemes.map(|schemes| Matcher { schemes, ..matcher.clone() }).collect();
        let duplicate_error = |holder: &'a Declaration| {
            let remedy = "remove one, or change its host or path";
            (
                holder,
                format!(
                    "the route {matcher} of service {} conflicts with the same route of service {}: {remedy}",
                    service.name, holder.name
                ),
            )
        };
        if let Some(holder) = keys.iter().find_map(|key| self.matchers.get(key)) {
            return Err(duplicate_error(holder));
        }
        for &(holder, held_matcher) in self.hosts.get(&(&matcher.host, !from_labels)).into_iter().flatten() {
            if !overlap(held_matcher.schemes, matcher.schemes) {
                continue;
            }
            if prefix(held_matcher) == prefix(matcher)
                && held_matcher.clients == matcher.clients
                && held_matcher.conditions == matcher.conditions
            {
                return Err(duplicate_error(holder));
            }
            if shadows(held_matcher, matcher) || shadows(matcher, held_matcher) {
                let message = format!(
                    "the route {matcher} of service {} conflicts with {held_matcher} of service {}, because the Traefik router's \
                     priority leaves one of them no requests: change that priority, or declare both with --route",
                    service.name, holder.name
                );
                return Err((holder, message));
            }
        }
        self.matchers.extend(keys.into_iter().map(|key| (key, service)));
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
        let (holder, held_source) = *self.sources.entry(host).or_insert((service, tls));
        if held_source == tls {
            return Ok(());
        }
        let message = format!(
            "tls={tls} of service {} conflicts with tls={held_source} of service {}, because {host} has one certificate: \
             remove one of the two options",
            service.name, holder.name
        );
        Err((holder, message))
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

fn overlap(a: Schemes, b: Schemes) -> bool {
    a == b || a == Schemes::Both || b == Schemes::Both
}

fn prefix(matcher: &Matcher) -> Option<&str> {
    match &matcher.path {
        PathMatch::Any => Some(""),
        PathMatch::Segments(prefix) | PathMatch::Prefix(prefix) => Some(prefix),
        PathMatch::Exact(_) | PathMatch::Regex(_) => None,
    }
}

/// Whether `wide` takes every request of `narrow`, which has the same host.
fn shadows(wide: &Matcher, narrow: &Matcher) -> bool {
    let start = match &narrow.path {
        PathMatch::Exact(path) => path,
        _ => prefix(narrow).unwrap_or_default(),
    };
    let covers = match (&wide.path, prefix(wide).and_then(|prefix| start.strip_prefix(prefix))) {
        (PathMatch::Segments(_), Some(rest)) => rest.is_empty() || rest.starts_with('/'),
        (_, rest) => rest.is_some(),
    };
    covers && wide.clients.is_empty() && wide.conditions.is_empty() && wide.precedence() > narrow.precedence()
}
