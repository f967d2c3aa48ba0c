//! Selects the route of a request whose TLS a front has ended, and which arrives at the HTTP port.
//!
//! An HTTP router keeps its requests and its protection, as in Traefik. What would be redirected goes where the redirect
//! would have led.

use http::StatusCode;

use crate::Scheme;
use crate::refusal::Refusal;
use crate::route::Lookup;
use crate::router::{Router, Selected};

const NEEDS_HTTPS_PORT: Refusal =
    Refusal(StatusCode::FORBIDDEN, "This route has other restrictions over HTTPS: use the proxy's HTTPS port.\n");

/// The result is served without a redirect. Sets the scheme of `lookup` to the one that found it.
pub(crate) fn select_after_tls(router: &Router, lookup: &mut Lookup<'_>) -> Result<Selected, Refusal> {
    let mut plain = router.select(*lookup)?;
    let route = plain.route.clone();
    if route.serves(Scheme::Https) {
        // Traefik would not have considered an HTTPS router at this port.
        let outranked = router.find_served(*lookup).filter(|_| route.matcher.priority.is_some());
        lookup.scheme = Scheme::Https;
        let secure = router.select(*lookup)?;
        let is_safe = outranked.is_none_or(|it| secure.route.steps.is_err() || secure.route.covers(it));
        return if is_safe { Ok(secure) } else { Err(NEEDS_HTTPS_PORT) };
    }
    let is_redirect = route.redirects_to_https || route.destination.is_none();
    if route.steps.is_err() || !(is_redirect || plain.needs_https) {
        return Ok(plain);
    }
    // The router has relied on this redirect, which will let the request pass.
    if route.redirects_to_https && route.destination.is_some() {
        router.apply_https_routes(*lookup, &mut plain)?;
    }
    let secure = match router.select(Lookup { scheme: Scheme::Https, ..*lookup }) {
        Err(refusal) if refusal == Refusal::NO_ROUTE => None,
        result => Some(result?).filter(|it| it.route.serves(Scheme::Https)),
    };
    let takes_over = |other: &Selected| {
        let is_twin = plain.needs_https || other.route.precedence >= route.precedence;
        (is_twin || route.destination.is_none()) && (other.route.covers(&route) || other.route.steps.is_err())
    };
    match secure {
        Some(secure) if takes_over(&secure) => {
            lookup.scheme = Scheme::Https;
            Ok(secure)
        }
        _ if plain.needs_https => Err(NEEDS_HTTPS_PORT),
        _ => Ok(plain),
    }
}
