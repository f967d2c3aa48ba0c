//! Dashboard errors: an HTTP status and a JSON message.

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde_json::json;
use skep_engine::Error;
use skep_engine::error::chain_of;

/// Result of a handler.
pub(crate) type Result<T> = std::result::Result<T, Failure>;

/// Why a request failed.
pub(crate) struct Failure(Error);

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self(error)
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let status = StatusCode::from_u16(self.0.http_status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        (status, Json(json!({ "message": chain_of(&self.0) }))).into_response()
    }
}
