//! Which service holds each host and path, and each host's certificate source.

use std::collections::HashMap;

use crate::{Declaration, HostMatch, Matcher, PathMatch, Route, Schemes, Tls, values};

type Claim<'a> = (&'a Declaration, &'a Matcher);

/// The routes that were accepted so far.
#[derive(Default)]
pub(crate) struct Claims<'a> {
    /// With one entry for each scheme.
    matchers: HashMap<Matcher, &'a Declaration>,
    /// By host, and by whether they come from labels.
    hosts: HashMap<(&'a HostMatch, bool), Vec<Claim<'a>>>,
    /// The sources that routes name explicitly.
    sources: HashMap<&'a HostMatch, (&'a Declaration, &'a Tls)>,
}

impl<'a> Claims<'a> {
    /// Claims the requests of a route, or returns the service that has them and a message.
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
        let duplicate = |holder: &'a Declaration| {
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
            return Err(duplicate(holder));
        }
        for &(holder, held) in self.hosts.get(&(&matcher.host, !from_labels)).into_iter().flatten() {
            if !overlap(held.schemes, matcher.schemes) {
                continue;
            }
            if prefix(held) == prefix(matcher) && held.clients == matcher.clients {
                return Err(duplicate(holder));
            }
            if shadows(held, matcher) || shadows(matcher, held) {
                let message = format!(
                    "the route {matcher} of service {} conflicts with {held} of service {}, because the Traefik router's \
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
        let (holder, held) = *self.sources.entry(host).or_insert((service, tls));
        if held == tls {
            return Ok(());
        }
        let message = format!(
            "tls={tls} of service {} conflicts with tls={held} of service {}, because {host} has one certificate: \
             remove one of the two options",
            service.name, holder.name
        );
        Err((holder, message))
    }

    /// A host's certificate source: the one that a route names, else the secret of the wildcard above it, else the default.
    pub(crate) fn source(&self, host: &HostMatch) -> Tls {
        let explicit = |host: &HostMatch| self.sources.get(host).map(|(_, tls)| (*tls).clone());
        let of_wildcard = || {
            let HostMatch::Exact(name) = host else { return None };
            explicit(&HostMatch::Wildcard(name.split_once('.')?.1.to_owned()))
                .filter(|tls| matches!(tls, Tls::Secret(_)))
        };
        explicit(host).or_else(of_wildcard).unwrap_or_else(|| values::default_tls(host))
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
    covers && wide.clients.is_empty() && wide.precedence() > narrow.precedence()
}
