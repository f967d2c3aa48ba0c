//! Selects the route of a request whose TLS a front has ended, and which arrives at the HTTP port.
//!
//! An HTTP router keeps its requests and its protection, as in Traefik. A request that would be redirected to HTTPS is served directly by
//! the route that the redirect would have reached.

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
        // Traefik would not have considered an HTTPS router at this port.
        let outranked_http_route = router.find_served(*lookup).filter(|_| route.matcher.priority.is_some());
        lookup.scheme = Scheme::Https;
        let https_selection = router.select(*lookup)?;
        let is_safe = outranked_http_route
            .is_none_or(|it| https_selection.route.steps.is_err() || https_selection.route.covers(it));
        return if is_safe { Ok(https_selection) } else { Err(NEEDS_HTTPS_PORT) };
    }
    let is_redirect = route.redirects_to_https || route.destination.is_none();
    if route.steps.is_err() || !(is_redirect || http_selection.needs_https) {
        return Ok(http_selection);
    }
    // The router relied on its HTTPS redirect for protection. That redirect will let this request pass, so apply the HTTPS routes'
    // restrictions here.
    if route.redirects_to_https && route.destination.is_some() {
        router.apply_https_routes(*lookup, &mut http_selection)?;
    }
    let https_selection = match router.select(Lookup { scheme: Scheme::Https, ..*lookup }) {
        Err(rejection) if rejection == Refusal::NO_ROUTE => None,
        result => Some(result?).filter(|it| it.route.serves(Scheme::Https)),
    };
    let overrides_http_route = |other_selection: &Selected| {
        let is_twin = http_selection.needs_https || other_selection.route.precedence >= route.precedence;
        (is_twin || route.destination.is_none())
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
