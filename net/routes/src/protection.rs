//! Identifies the access-control middlewares, and compares the access restrictions of two routes.

use std::fmt::{self, Display, Formatter};
use std::mem::discriminant;

use crate::{Middleware, Redirect, Route};

/// The authentication and the allow lists of a route.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Protection(pub(crate) Vec<Middleware>);

impl Protection {
    /// Whether the route admits every client.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether clients send a password or a session cookie.
    pub fn needs_credentials(&self) -> bool {
        self.0.iter().any(|middleware| check_of(middleware) == Some(Check::Credentials))
    }

    /// Whether these access restrictions are at least as strict as `other`, meaning that they provably reject every HTTP request that
    /// `other` rejects.
    pub fn covers(&self, other: &Self) -> bool {
        other.0.iter().all(|required| self.0.iter().any(|actual_middleware| is_as_strict(actual_middleware, required)))
    }

    /// The checks for which `other` has none of the same kind.
    #[must_use]
    pub fn omitted_by(&self, other: &Self) -> Self {
        Self(self.0.iter().filter(|check| !other.has_kind_of(check)).cloned().collect())
    }

    /// Whether this has a check of credentials, or of the address, as `check` is.
    pub(crate) fn has_kind_of(&self, check: &Middleware) -> bool {
        self.0.iter().any(|own| check_of(own) == check_of(check))
    }
}

impl FromIterator<Middleware> for Protection {
    fn from_iter<I: IntoIterator<Item = Middleware>>(middlewares: I) -> Self {
        Self(middlewares.into_iter().filter(|middleware| check_of(middleware).is_some()).collect())
    }
}

/// The checks, named like the options of a route. It shows no password hash.
impl Display for Protection {
    fn fmt(&self, formatter: &mut Formatter<'_>) -> fmt::Result {
        let allow =
            |networks: &[ipnet::IpNet]| Vec::from_iter(networks.iter().map(|it| format!("allow={it}"))).join(",");
        let describe = |check: &Middleware| match check {
            Middleware::Allow(networks) => allow(networks),
            Middleware::AllowList(list) => allow(&list.networks),
            Middleware::ForwardAuth(auth) => format!("forward-auth={}", auth.url),
            Middleware::BasicAuth(crate::BasicAuth { secret: Some(name), .. }) => format!("basic-auth={name}"),
            _ => "basic-auth".to_owned(),
        };
        formatter.write_str(&Vec::from_iter(self.0.iter().map(describe)).join(","))
    }
}

/// Whether a route can only sensibly have one of the two checks, such as two passwords.
pub(crate) fn replaces(check: &Middleware, other: &Middleware) -> bool {
    discriminant(check) == discriminant(other) || is_allow_list(check) && is_allow_list(other)
}

pub(crate) fn is_allow_list(middleware: &Middleware) -> bool {
    check_of(middleware) == Some(Check::Address)
}

/// Those of the `old` checks that `new` removes or changes, with the others of their kinds.
///
/// A forward authentication is known by its URL, whose name keeps its meaning. Its service may have been created again.
pub(crate) fn uncovered_checks(old: &[Middleware], new: &[Middleware]) -> Vec<Middleware> {
    let covers = |new: &Middleware, old: &Middleware| match (new, old) {
        (Middleware::ForwardAuth(new), Middleware::ForwardAuth(old)) => new.url == old.url,
        _ => is_as_strict(new, old),
    };
    let lost = Vec::from_iter(old.iter().filter(|old| !new.iter().any(|new| covers(new, old))));
    old.iter().filter(|check| lost.iter().any(|lost| replaces(lost, check))).cloned().collect()
}

impl Route {
    /// Returns the route's access-control middlewares.
    pub fn protection(&self) -> Protection {
        Protection(self.middlewares.iter().filter(|middleware| check_of(middleware).is_some()).cloned().collect())
    }

    /// Whether a middleware redirects every HTTP request to HTTPS before another asks for credentials.
    pub fn redirects_to_https(&self) -> bool {
        let mut before_authentication =
            self.middlewares.iter().take_while(|middleware| check_of(middleware) != Some(Check::Credentials));
        before_authentication
            .any(|middleware| matches!(middleware, Middleware::Redirect { to: Redirect::Https(_), .. }))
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
        // `user_header` passes the authenticated user name to the backend, so it must match too. On a route that does not set this header,
        // a client could forge it.
        (Middleware::BasicAuth(actual_auth), Middleware::BasicAuth(required_auth)) => {
            (&actual_auth.secret, &actual_auth.users, &actual_auth.user_header)
                == (&required_auth.secret, &required_auth.users, &required_auth.user_header)
        }
        _ => actual_middleware == required_middleware,
    }
}
