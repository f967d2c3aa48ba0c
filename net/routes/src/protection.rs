//! Which middlewares keep clients out, and whether one route keeps out all the clients that another does.

use crate::{Middleware, Redirect, Route};

/// The authentication and the allow lists of a route.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Protection(Vec<Middleware>);

impl Protection {
    /// Whether the route admits every client.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether clients send a password or a session cookie.
    pub fn needs_credentials(&self) -> bool {
        self.0.iter().any(|middleware| check_of(middleware) == Some(Check::Credentials))
    }

    /// Whether this protection is known to refuse every request that `other` refuses.
    pub fn covers(&self, other: &Self) -> bool {
        other.0.iter().all(|required| self.0.iter().any(|actual| is_as_strict(actual, required)))
    }
}

impl Route {
    /// Returns the route's access-control middlewares.
    pub fn protection(&self) -> Protection {
        Protection(self.middlewares.iter().filter(|middleware| check_of(middleware).is_some()).cloned().collect())
    }

    /// Whether a middleware redirects every HTTP request to HTTPS before another asks for credentials.
    pub fn redirects_to_https(&self) -> bool {
        let mut before_authentication =
            self.middlewares.iter().take_while(|it| check_of(it) != Some(Check::Credentials));
        before_authentication.any(|it| matches!(it, Middleware::Redirect { to: Redirect::Https(_), .. }))
    }
}

#[derive(PartialEq)]
enum Check {
    Address,
    Credentials,
}

/// The kind of access check that a middleware performs, if any. This is the only such list. The `match` has no wildcard arm, so that a new
/// middleware must be classified.
fn check_of(middleware: &Middleware) -> Option<Check> {
    match middleware {
        Middleware::Allow(_) | Middleware::AllowList(_) => Some(Check::Address),
        Middleware::BasicAuth(_) | Middleware::ForwardAuth(_) => Some(Check::Credentials),
        Middleware::RateLimit(_)
        | Middleware::MaxBody(_)
        | Middleware::Redirect { .. }
        | Middleware::StripPrefix(_)
        | Middleware::AddPrefix(_)
        | Middleware::ReplacePath(_)
        | Middleware::Headers(_)
        | Middleware::Cors(_)
        | Middleware::RateLimitBy { .. }
        | Middleware::InFlight { .. }
        | Middleware::Buffer { .. }
        | Middleware::ErrorPages(_)
        | Middleware::StripPrefixRegex(_)
        | Middleware::AllowedHosts { .. }
        | Middleware::HttpsHeaders { .. }
        | Middleware::CompressWith(_)
        | Middleware::DetectContentType
        | Middleware::Compress => None,
    }
}

fn is_as_strict(actual_middleware: &Middleware, required_middleware: &Middleware) -> bool {
    match (actual_middleware, required_middleware) {
        (Middleware::Allow(actual_networks), Middleware::Allow(required_networks)) => {
            actual_networks.iter().all(|network| required_networks.iter().any(|other| other.contains(network)))
        }
        // Compare `user_header` too, because on a route without it a client could send that header itself.
        (Middleware::BasicAuth(a), Middleware::BasicAuth(b)) => {
            (&a.secret, &a.users, &a.user_header) == (&b.secret, &b.users, &b.user_header)
        }
        _ => actual_middleware == required_middleware,
    }
}
