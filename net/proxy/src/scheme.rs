//! Selects the route for an HTTPS request that arrives on the plain HTTP port, because a load balancer or CDN in front of the proxy has
//! terminated TLS.
//!
//! As in Traefik, a route for plain HTTP still serves such a request and applies its access restrictions. If the request would only be
//! redirected to HTTPS, the HTTPS route that the redirect leads to serves it directly instead.

use http::StatusCode;

use crate::Scheme;
use crate::refusal::Refusal;
use crate::route::Lookup;
use crate::router::{Router, Selected};

const NEEDS_HTTPS_PORT: Refusal =
    Refusal(StatusCode::FORBIDDEN, "This route has other restrictions over HTTPS: use the proxy's HTTPS port.\n");

/// Selects a route that serves the request without a redirect. Sets the scheme of `lookup` to the one with which the route was found.
pub(crate) fn select_after_tls(router: &Router, lookup: &mut Lookup<'_>) -> Result<Selected, Refusal> {
    let mut http_selection = router.select(*lookup)?;
    let route = http_selection.route.clone();
    if route.serves(Scheme::Https) {
        // On the HTTP port, Traefik would have ignored HTTPS-only routes. Find the HTTP route that it would have used, so that the HTTPS
        // route cannot bypass that route's access restrictions.
        let outranked_http_route = router.find_served(*lookup).filter(|_| route.matcher.priority.is_some());
        lookup.scheme = Scheme::Https;
        let https_selection = router.select(*lookup)?;
        let keeps_http_restrictions = outranked_http_route
            .is_none_or(|it| https_selection.route.steps.is_err() || https_selection.route.covers(it));
        return if keeps_http_restrictions { Ok(https_selection) } else { Err(NEEDS_HTTPS_PORT) };
    }
    let is_redirect = route.redirects_to_https || route.destination.is_none();
    if route.steps.is_err() || !(is_redirect || http_selection.needs_https) {
        return Ok(http_selection);
    }
    // This HTTP route normally protects its backend by redirecting to HTTPS, but it does not redirect a request whose TLS was already
    // terminated. Apply the HTTPS routes' access restrictions here instead.
    if route.redirects_to_https && route.destination.is_some() {
        router.apply_https_routes(*lookup, &mut http_selection)?;
    }
    let https_selection = match router.select(Lookup { scheme: Scheme::Https, ..*lookup }) {
        Err(rejection) if rejection == Refusal::NO_ROUTE => None,
        selection_result => Some(selection_result?).filter(|it| it.route.serves(Scheme::Https)),
    };
    let overrides_http_route = |other_selection: &Selected| {
        let is_https_counterpart = http_selection.needs_https || other_selection.route.precedence >= route.precedence;
        (is_https_counterpart || route.destination.is_none())
            && (other_selection.route.covers(&route) || other_selection.route.steps.is_err())
    };
    match https_selection {
        Some(https_selection) if overrides_http_route(&https_selection) => {
            lookup.scheme = Scheme::Https;
            Ok(https_selection)
        }
        _ if http_selection.needs_https => Err(NEEDS_HTTPS_PORT),
        _ => Ok(http_selection),
    }
}
