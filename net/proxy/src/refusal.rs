//! The proxy's own error responses. Their text is constant: nothing from a request or a route is ever in a page.

use http::header::{CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderValue, Response, StatusCode};

use crate::body::ResponseBody;

/// A status and its explanation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Refusal(pub StatusCode, pub &'static str);

impl Refusal {
    pub(crate) const BAD_PATH: Self = Self(StatusCode::BAD_REQUEST, "The request's path is invalid or ambiguous.\n");
    pub(crate) const NO_ROUTE: Self = Self(StatusCode::NOT_FOUND, "No route matches this host and path.\n");
    pub(crate) const TOO_LARGE: Self = Self(StatusCode::PAYLOAD_TOO_LARGE, "The request's body is too large.\n");
    pub(crate) const NO_RESPONSE: Self =
        Self(StatusCode::BAD_GATEWAY, "The service did not return a valid response.\n");
}

impl From<Refusal> for Response<ResponseBody> {
    fn from(Refusal(status, text): Refusal) -> Self {
        let mut response = respond(status, text);
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
        response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        response
    }
}

/// A response without headers.
pub(crate) fn respond(status: StatusCode, body: impl Into<bytes::Bytes>) -> Response<ResponseBody> {
    let mut response = Response::new(ResponseBody::Own(http_body_util::Full::new(body.into())));
    *response.status_mut() = status;
    response
}
