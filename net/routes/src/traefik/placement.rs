//! Decides on which listeners a router is served, and what its entrypoints add there.

use super::TraefikConfig;
use super::entrypoints::{Entrypoint, Redirection, by_name};
use super::router::Router;
use super::tls::RouterTls;
use crate::declaration::CertificateNeed;
use crate::error::{Error, error};
use crate::{HostMatch, Matcher, RequestTest, Schemes};

/// How a router is served on the HTTP listener, the HTTPS listener, or both.
#[derive(Default)]
pub(super) struct Placement<'a> {
    pub(super) schemes: Schemes,
    pub(super) tls: Option<&'a RouterTls>,
    pub(super) certificate: CertificateNeed,
    pub(super) middlewares: &'a [String],
    /// The entrypoint's redirect, which responds instead of the router.
    pub(super) redirect: Option<Redirection>,
    /// Whether HTTPS is only assumed, because nothing in the configuration shows that Traefik served the router over HTTPS.
    pub(super) assumes_https: bool,
    pub(super) errors: Vec<Error>,
}

/// The listeners on which one alternative of the router's rule is served, and the reason for each entrypoint that is skipped.
///
/// `has_matching_tls_router` means that another router of the same service has the same matcher and sets `tls`. A router without `tls` is
/// then the HTTP half of that pair.
pub(super) fn placements<'a>(
    router: &'a Router,
    matcher: &Matcher,
    has_matching_tls_router: bool,
    config: &'a TraefikConfig,
) -> (Vec<Placement<'a>>, Vec<Error>) {
    let names = &router.entrypoints;
    if config.entrypoints.is_empty() {
        return match names.iter().map(|name| by_name(name)).collect::<Result<Vec<_>, _>>() {
            Ok(listeners) => (vec![guess(router, &listeners, has_matching_tls_router, config)], Vec::new()),
            Err(error) => block(matcher, vec![error]),
        };
    }
    let undefined_names = names.iter().filter(|name| !config.entrypoints.contains_key(*name));
    let mut skip_reasons =
        Vec::from_iter(undefined_names.map(|name| {
            error!("the imported configuration has no entrypoint {name:?}: correct the name, or import it")
        }));
    if !names.is_empty() && skip_reasons.len() == names.len() {
        return block(matcher, skip_reasons);
    }
    let (mut http_placement, mut https_placement, mut tls_mismatch_error) = (None, None, None);
    for (name, entrypoint) in &config.entrypoints {
        if !(names.contains(name) || (names.is_empty() && entrypoint.is_default)) {
            continue;
        }
        let listener_placement = on_entrypoint(router, matcher, entrypoint, config);
        match (entrypoint.listener, listener_placement.schemes) {
            (None, _) => skip_reasons.push(error!(
                "the entrypoint {name:?} is not port 80 or 443 of all addresses: publish the service's port, or import \
                 the entrypoint with publishedPort if it is public"
            )),
            (Some(Schemes::Http), Schemes::Http) => http_placement = Some(listener_placement),
            (Some(Schemes::Https), Schemes::Https) => https_placement = Some(listener_placement),
            (_, Schemes::Http) => {
                tls_mismatch_error = Some(error!("the router has no TLS on the HTTPS port: set tls=true"))
            }
            _ => {
                tls_mismatch_error =
                    Some(error!("the router has TLS on the HTTP port: give it the entrypoint on port 443"))
            }
        }
    }
    let router_placements = match (http_placement, https_placement) {
        // An HTTPS route already redirects HTTP permanently to the default port, so no separate HTTP route is needed.
        (
            Some(Placement { redirect: Some(Redirection { port: None, permanent: true, .. }), .. }),
            Some(https_placement),
        ) => {
            vec![https_placement]
        }
        (http_placement, https_placement) => Vec::from_iter(http_placement.into_iter().chain(https_placement)),
    };
    skip_reasons.extend(tls_mismatch_error.filter(|_| router_placements.is_empty()));
    if router_placements.is_empty() && skip_reasons.is_empty() {
        skip_reasons
            .push(error!("no entrypoint is port 80 or 443 of all addresses: import the public one with publishedPort"));
    }
    (router_placements, skip_reasons)
}

/// Blocks the requests of a router on unknown entrypoints. The router gets no certificate, because an ACME order would publish a name that
/// may be private.
fn block<'a>(matcher: &Matcher, errors: Vec<Error>) -> (Vec<Placement<'a>>, Vec<Error>) {
    match matcher.host {
        // A catch-all router for a private port must not block other hosts on the public ports.
        HostMatch::Any | HostMatch::Regex(_) => (Vec::new(), errors),
        _ => (vec![Placement { schemes: Schemes::Both, errors, ..Placement::default() }], Vec::new()),
    }
}

fn on_entrypoint<'a>(
    router: &'a Router,
    matcher: &Matcher,
    entrypoint: &'a Entrypoint,
    config: &TraefikConfig,
) -> Placement<'a> {
    let tls = router.tls.as_ref().or(entrypoint.tls.as_ref());
    let mut errors = entrypoint.errors.clone();
    let mut request_tests = matcher.conditions.iter().map(|it| &it.test);
    if entrypoint.encodes_semicolons
        && request_tests.any(|it| matches!(it, RequestTest::Query(..) | RequestTest::FirstQuery(..)))
    {
        errors.push(error!("Query cannot be combined with the entrypoint's encodeQuerySemicolons: remove one"));
    }
    // If the Traefik entrypoint on the HTTPS port has configuration errors, assume that it uses TLS. Its `tls` section may be missing only
    // because it could not be parsed.
    let is_https = tls.is_some() || (entrypoint.listener == Some(Schemes::Https) && !entrypoint.errors.is_empty());
    Placement {
        schemes: if is_https { Schemes::Https } else { Schemes::Http },
        tls,
        certificate: tls.map_or(CertificateNeed::None, |tls| certificate(router, tls, config)),
        middlewares: &entrypoint.middlewares,
        redirect: entrypoint.redirect.filter(|redirect| router.priority <= redirect.priority),
        assumes_https: false,
        errors,
    }
}

/// Guesses a router's listeners when Traefik's static configuration is missing. An HTTPS entrypoint is assumed to have TLS and a
/// certificate resolver.
fn guess<'a>(
    router: &'a Router,
    listeners: &[Schemes],
    has_matching_tls_router: bool,
    config: &TraefikConfig,
) -> Placement<'a> {
    let tls = router.tls.as_ref();
    let schemes = match (listeners.contains(&Schemes::Http), listeners.contains(&Schemes::Https)) {
        _ if tls.is_some() => Schemes::Https,
        (false, true) => Schemes::Https,
        (true, false) => Schemes::Http,
        _ if has_matching_tls_router => Schemes::Http,
        (true, true) => Schemes::Both,
        (false, false) => Schemes::Https,
    };
    let certificate = match tls {
        Some(tls) => certificate(router, tls, config),
        None if schemes == Schemes::Http => CertificateNeed::None,
        None => CertificateNeed::Public,
    };
    let assumes_https = schemes == Schemes::Https && tls.is_none() && listeners.is_empty();
    Placement { schemes, tls, certificate, assumes_https, ..Placement::default() }
}

fn certificate(router: &Router, tls: &RouterTls, config: &TraefikConfig) -> CertificateNeed {
    let resolver_exists =
        |name: &String| config.resolvers.as_ref().is_none_or(|resolver_names| resolver_names.contains(name));
    if router.is_v1 || tls.resolver.as_ref().is_some_and(resolver_exists) {
        CertificateNeed::Public
    } else {
        CertificateNeed::Private
    }
}
