//! Dashboard access control: bearer token, `Origin` and `Host` checks, and security headers.
//!
//! Any page in a browser can send requests here on the user's behalf (CSRF), and can become same-origin by pointing its
//! own host name at this address (DNS rebinding). So:
//! - If no token is required because the socket itself restricts access, `Host` must be a name that an attacker cannot
//!   own: the loopback name of the host that tunnels to the socket.
//! - A request from a web page must come from the dashboard's own origin.
//! - The page stores the token and sends it with each request. A cookie would be sent to every port of this host, including those that
//!   swarm services publish.

use std::fmt;
use std::hint::black_box;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use crate::assets;

/// The Content Security Policy: same-origin resources only.
const CSP_HEADER: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

const MISSING_TOKEN_MESSAGE: &str = "missing or invalid access token: open the whole address that `skep dashboard` \
                         has printed, including token=TOKEN, or send the header Authorization: Bearer TOKEN. The \
                         token changes each time the dashboard starts";

/// The bearer token that a client must send with every request.
#[derive(Clone, PartialEq, Eq)]
pub struct Token(String);

impl Token {
    /// Generates a random token.
    #[must_use]
    pub fn random() -> Self {
        Self(URL_SAFE_NO_PAD.encode(rand::random::<[u8; 24]>()))
    }

    /// The token as it appears in a URL.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Compares `candidate_token` with the token in constant time.
    fn matches_constant_time(&self, candidate_token: &str) -> bool {
        let differing_bits = self
            .0
            .bytes()
            .zip(candidate_token.bytes())
            .fold(0, |diff, (expected_byte, candidate_byte)| black_box(diff | (expected_byte ^ candidate_byte)));
        self.0.len() == candidate_token.len() && differing_bits == 0
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Token")
    }
}

/// The outcome of the access check.
#[derive(Debug, Clone, PartialEq, Eq)]
enum AccessDecision {
    /// The request is allowed.
    Welcome,
    /// The token is missing or wrong.
    Unknown,
    /// Denied, with the reason: the request is cross-origin or names a foreign host.
    Strange(&'static str),
}

/// The access rules for one socket.
pub(crate) struct Guard {
    token: Option<Token>,
}

impl Guard {
    pub(crate) fn new(token: Option<Token>) -> Self {
        Self { token }
    }

    fn authorize_request(&self, uri: &Uri, headers: &HeaderMap) -> AccessDecision {
        let get_header = |name: HeaderName| headers.get(name).and_then(|value| value.to_str().ok());
        let host = get_header(header::HOST).unwrap_or_default();
        if let Some(origin) = get_header(header::ORIGIN)
            && !origin.split_once("://").is_some_and(|(_, authority)| authority.eq_ignore_ascii_case(host))
        {
            return AccessDecision::Strange("cross-origin requests are not allowed");
        }
        let Some(token) = &self.token else {
            return match is_loopback_host(host) {
                true => AccessDecision::Welcome,
                false => AccessDecision::Strange(
                    "open the dashboard as localhost: other host names are rejected to prevent DNS \
                         rebinding",
                ),
            };
        };
        let bearer_token = get_header(header::AUTHORIZATION).and_then(|value| value.strip_prefix("Bearer "));
        // Browsers cannot set headers for websockets, so the token may be in the query.
        let params = uri.query().into_iter().flat_map(|query| query.split('&'));
        let mut candidate_tokens =
            bearer_token.into_iter().chain(params.filter_map(|param| param.strip_prefix("token=")));
        // Static files need no token, because they reveal nothing about the swarm.
        match candidate_tokens.any(|value| token.matches_constant_time(value)) || assets::is_asset_path(uri.path()) {
            true => AccessDecision::Welcome,
            false => AccessDecision::Unknown,
        }
    }
}

/// Whether a `Host` header names a loopback host.
fn is_loopback_host(host: &str) -> bool {
    let port = host.rsplit_once(':').filter(|(_, port)| port.bytes().all(|byte| byte.is_ascii_digit()));
    let name = port.map_or(host, |(name, _)| name);
    ["localhost", "127.0.0.1", "[::1]"].iter().any(|loopback| name.eq_ignore_ascii_case(loopback))
}

/// Middleware that passes a request on or rejects it, and adds the security headers.
pub(crate) async fn enforce_access_control(
    State(access_guard): State<Arc<Guard>>,
    request: Request,
    next: Next,
) -> Response {
    let mut response = match access_guard.authorize_request(request.uri(), request.headers()) {
        AccessDecision::Welcome => next.run(request).await,
        AccessDecision::Unknown => (StatusCode::UNAUTHORIZED, MISSING_TOKEN_MESSAGE).into_response(),
        AccessDecision::Strange(reason) => (StatusCode::FORBIDDEN, reason).into_response(),
    };
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, CSP_HEADER),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "same-origin"),
        // The browser must not cache revealed environment variables on disk.
        (header::CACHE_CONTROL, "no-store"),
    ] {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn judged(guard: &Guard, address: &'static str, headers: &[(HeaderName, &str)]) -> AccessDecision {
        let pairs = headers.iter().map(|(name, value)| (name.clone(), HeaderValue::try_from(*value).unwrap()));
        guard.authorize_request(&Uri::from_static(address), &pairs.collect())
    }

    fn is_strange(verdict: &AccessDecision) -> bool {
        matches!(verdict, AccessDecision::Strange(_))
    }

    #[test]
    fn dashboard_requires_token_except_for_static_assets() {
        let guard = Guard::new(Some(Token("secret".to_owned())));
        let host = (header::HOST, "node1:8443");
        let decide = |address| judged(&guard, address, std::slice::from_ref(&host));
        for allowed in ["/feed?token=secret", "/tasks/a/shell?rows=24&token=secret", "/", "/main.js"] {
            assert_eq!(decide(allowed), AccessDecision::Welcome, "{allowed}");
        }
        for wrong in ["secreT", "secre", "secret1", ""] {
            let address = format!("/feed?token={wrong}").parse().unwrap();
            assert_eq!(guard.authorize_request(&address, &HeaderMap::new()), AccessDecision::Unknown, "{wrong}");
        }
        for unknown in ["/feed", "/feed?other=secret", "/nothing", "/main.js/"] {
            assert_eq!(decide(unknown), AccessDecision::Unknown, "{unknown}");
        }
        let bearer = |value| judged(&guard, "/feed", &[(header::AUTHORIZATION, value)]);
        assert_eq!(
            (bearer("Bearer secret"), bearer("Basic secret")),
            (AccessDecision::Welcome, AccessDecision::Unknown)
        );
        // Cookies are not accepted, because other ports of this host receive them too.
        assert_eq!(judged(&guard, "/feed", &[(header::COOKIE, "token=secret")]), AccessDecision::Unknown);
    }

    #[test]
    fn dashboard_rejects_cross_origin_requests() {
        let guard = Guard::new(Some(Token("secret".to_owned())));
        let decide = |origin| {
            let bearer = (header::AUTHORIZATION, "Bearer secret");
            judged(&guard, "/shell", &[(header::HOST, "node1:8443"), (header::ORIGIN, origin), bearer])
        };
        assert_eq!(decide("https://node1:8443"), AccessDecision::Welcome);
        for foreign in ["https://node1", "https://evil.example", "null", "https://node1:8443.evil.example"] {
            assert!(is_strange(&decide(foreign)), "{foreign}");
        }
    }

    #[test]
    fn dashboard_without_token_requires_loopback_host_header() {
        let guard = Guard::new(None);
        for loopback in ["localhost", "localhost:8080", "LOCALHOST:1", "127.0.0.1:8080", "[::1]", "[::1]:8080"] {
            assert_eq!(judged(&guard, "/", &[(header::HOST, loopback)]), AccessDecision::Welcome, "{loopback}");
        }
        for foreign in ["evil.example:8080", "localhost.evil.example", "", "10.0.0.1", "::1", "evil:localhost"] {
            assert!(is_strange(&judged(&guard, "/", &[(header::HOST, foreign)])), "{foreign}");
        }
    }

    #[test]
    fn dashboard_tokens_are_random_url_safe_and_redacted() {
        let (one, other) = (Token::random(), Token::random());
        assert!(one != other && one.as_str().len() == 32);
        assert!(one.as_str().bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte)));
        assert!(!format!("{one:?}").contains(one.as_str()));
    }
}
