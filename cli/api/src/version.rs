//! The client's API version, parsed from the path prefix (`/v1.41/…`). Without a prefix it is the newest.

use std::fmt;
use std::str::FromStr;

use axum::extract::{FromRequestParts, Request};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::http::uri::{PathAndQuery, Uri};

use crate::failure::{Failure, Result};

/// A Docker API version: 1.41 is `Version(41)`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Version(pub(crate) u16);

impl Version {
    /// The oldest supported API version, the same as in Docker 25. Older clients request exactly this version.
    pub(crate) const OLDEST: Self = Self(24);

    /// The newest supported API version, the same as in Docker 29.
    pub(crate) const NEWEST: Self = Self(55);
}

impl fmt::Display for Version {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "1.{}", self.0)
    }
}

impl FromStr for Version {
    type Err = Failure;

    fn from_str(text: &str) -> Result<Self> {
        let minor_version = text.strip_prefix("1.").and_then(|minor_version| minor_version.parse().ok());
        minor_version.map(Self).ok_or_else(|| Failure::bad_request(format!("invalid API version {text:?}")))
    }
}

impl<S: Send + Sync> FromRequestParts<S> for Version {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self> {
        Ok(parts.extensions.get().copied().unwrap_or(Self::NEWEST))
    }
}

/// Strips the version from the request path and stores it for the handlers.
///
/// # Errors
/// The version is too old or too new; the messages are Docker's.
pub(crate) fn strip_version_prefix(mut request: Request) -> Result<Request> {
    let path = request.uri().path();
    let Some((version_text, unversioned_path)) = path.strip_prefix("/v").and_then(|path| path.split_once('/')) else {
        return Ok(request);
    };
    if !version_text.starts_with(|first_char: char| first_char.is_ascii_digit()) {
        return Ok(request);
    }
    let version: Version = version_text.parse()?;
    let (oldest_version, newest_version) = (Version::OLDEST, Version::NEWEST);
    let bad_request = |message: String| Err(Failure::new(StatusCode::BAD_REQUEST, message));
    if version < oldest_version {
        return bad_request(format!(
            "client version {version} is too old. Minimum supported API version is {oldest_version}, please upgrade your client to a newer version"
        ));
    }
    if version > newest_version {
        return bad_request(format!(
            "client version {version} is too new. Maximum supported API version is {newest_version}"
        ));
    }
    let query = request.uri().query().map(|query| format!("?{query}")).unwrap_or_default();
    let address: PathAndQuery =
        format!("/{unversioned_path}{query}").parse().map_err(|_| Failure::bad_request("invalid address"))?;
    *request.uri_mut() = Uri::from(address);
    request.extensions_mut().insert(version);
    Ok(request)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use axum::body::Body;

    use super::*;

    fn taken(address: &str) -> Result<(String, Option<Version>), String> {
        let request = Request::builder().uri(address).body(Body::empty()).unwrap();
        let request = strip_version_prefix(request).map_err(|failure| failure.message().to_owned())?;
        Ok((request.uri().to_string(), request.extensions().get().copied()))
    }

    #[test]
    fn api_version_prefix_is_stripped_from_path_and_validated() {
        assert_eq!(taken("/v1.41/info?a=b%20c"), Ok(("/info?a=b%20c".to_owned(), Some(Version(41)))));
        assert_eq!(taken("/volumes"), Ok(("/volumes".to_owned(), None)));
        assert_eq!(taken("/_ping"), Ok(("/_ping".to_owned(), None)));
        assert!(taken("/v1.12/info").unwrap_err().contains("too old"));
        assert!(taken("/v1.99/info").unwrap_err().contains("too new"));
        assert!(taken("/v2.0/info").unwrap_err().contains("invalid API version"));
    }
}
