//! Extractors that parse query parameters and JSON bodies the way dockerd does.

use std::time::Duration;

use axum::extract::{FromRequest, FromRequestParts, Request};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::http::uri::Uri;
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};
use skep_engine::docker::json::Lenient;
use skep_engine::filters::Filters;

use crate::failure::{Failure, Result};

/// Time limit for receiving a body that is buffered in full.
const BODY_READ_TIMEOUT: Duration = Duration::from_secs(60);

/// dockerode's own connection and credential options, which it also sends in the body.
const DOCKERODE_OPTIONS: [&str; 4] = ["abortSignal", "authconfig", "hijack", "stdin"];

/// A boolean parameter: true unless it is one of Docker's five false values.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Flag(pub(crate) bool);

impl<'de> Deserialize<'de> for Flag {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> std::result::Result<Self, D::Error> {
        String::deserialize(deserializer).map(|text| Self::of(&text))
    }
}

impl Flag {
    pub(crate) fn of(text: &str) -> Self {
        Self(!matches!(text.trim().to_ascii_lowercase().as_str(), "" | "0" | "no" | "false" | "none"))
    }
}

/// The query parameters of a request. Use [`QueryPairs`] for a parameter that may be repeated.
pub(crate) struct Query<T>(pub(crate) T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequestParts<S> for Query<T> {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self> {
        let axum::extract::Query(params) = axum::extract::Query::from_request_parts(parts, state).await?;
        Ok(Self(params))
    }
}

/// All query parameters, in order.
pub(crate) struct QueryPairs(Vec<(String, String)>);

impl QueryPairs {
    /// All values of the query parameter `name`.
    pub(crate) fn of(&self, name: &str) -> Vec<String> {
        self.0.iter().filter(|(param_name, _)| param_name == name).map(|(_, value)| value.clone()).collect()
    }
}

impl<S: Send + Sync> FromRequestParts<S> for QueryPairs {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self> {
        Query::from_request_parts(parts, state).await.map(|Query(pairs)| Self(pairs))
    }
}

/// Parses the `filters` query parameter, whose value is JSON.
///
/// # Errors
/// The filters cannot be parsed.
pub(crate) fn parse_filters(text: Option<&str>) -> Result<Filters> {
    match text {
        None | Some("") => Ok(Filters::default()),
        Some(text) => {
            serde_json::from_str(text).map_err(|error| Failure::bad_request(format!("invalid filters: {error}")))
        }
    }
}

/// The `filters` parameter of a request that has no other parameters.
pub(crate) struct FiltersParam(pub(crate) Filters);

impl<S: Send + Sync> FromRequestParts<S> for FiltersParam {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self> {
        let query_pairs = QueryPairs::from_request_parts(parts, state).await?;
        parse_filters(query_pairs.of("filters").first().map(String::as_str)).map(Self)
    }
}

/// A JSON body.
pub(crate) struct Body<T>(pub(crate) T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for Body<T> {
    type Rejection = Failure;

    async fn from_request(request: Request, state: &S) -> Result<Self> {
        let request_uri = request.uri().clone();
        parse_json_body(&read_json_body(request, state).await?, &request_uri).map(Self)
    }
}

/// An optional JSON body: an empty body or `null` yields the default.
pub(crate) struct OptionalBody<T>(pub(crate) T);

impl<S: Send + Sync, T: DeserializeOwned + Default> FromRequest<S> for OptionalBody<T> {
    type Rejection = Failure;

    async fn from_request(request: Request, state: &S) -> Result<Self> {
        let request_uri = request.uri().clone();
        match read_json_body(request, state).await?.trim_ascii() {
            b"" | b"null" => Ok(Self(T::default())),
            text => parse_json_body(text, &request_uri).map(Self),
        }
    }
}

/// A body that is read and discarded.
pub(crate) struct IgnoredBody;

impl<S: Send + Sync> FromRequest<S> for IgnoredBody {
    type Rejection = Failure;

    async fn from_request(request: Request, state: &S) -> Result<Self> {
        read_body(request, state).await.map(|_| Self)
    }
}

/// Reads a whole body, subject to the size limit and the timeout.
async fn read_body<S: Send + Sync>(request: Request, state: &S) -> Result<Bytes> {
    match tokio::time::timeout(BODY_READ_TIMEOUT, Bytes::from_request(request, state)).await {
        Ok(result) => result.map_err(|rejection| Failure::new(rejection.status(), rejection.body_text())),
        Err(_) => Err(Failure::new(StatusCode::REQUEST_TIMEOUT, "timed out reading the request body")),
    }
}

/// Reads a body that has to be JSON. Unlike Docker, this accepts a missing `Content-Type` and the default one of `curl -d`.
async fn read_json_body<S: Send + Sync>(request: Request, state: &S) -> Result<Bytes> {
    let content_type_header = request.headers().get(axum::http::header::CONTENT_TYPE);
    let declared_type =
        content_type_header.map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned()).unwrap_or_default();
    let body = read_body(request, state).await?;
    let media_type = declared_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
    if body.is_empty() || matches!(&*media_type, "" | "application/json" | "application/x-www-form-urlencoded") {
        return Ok(body);
    }
    Err(Failure::bad_request(format!("unsupported Content-Type header ({declared_type}): must be 'application/json'")))
}

/// The error for a body that is not JSON, with Docker's wording for the two mistakes that clients test for.
fn json_syntax_error(text: &[u8], error: &serde_json::Error) -> Failure {
    let reason = error.to_string();
    let line = text.split(|byte| *byte == b'\n').nth(error.line().saturating_sub(1)).unwrap_or_default();
    Failure::bad_request(match line.get(error.column().saturating_sub(1)) {
        _ if reason.starts_with("trailing characters") => "unexpected content after JSON".to_owned(),
        Some(byte) if reason.starts_with("key must be a string") => format!(
            "invalid JSON: invalid character '{}' looking for beginning of object key string",
            byte.escape_ascii()
        ),
        _ => format!("invalid JSON: {reason}"),
    })
}

fn parse_json_body<T: DeserializeOwned>(text: &[u8], uri: &Uri) -> Result<T> {
    let invalid_json_error = |error: serde_json::Error| Failure::bad_request(format!("invalid JSON: {error}"));
    let mut body: Value = serde_json::from_slice(text).map_err(|error| json_syntax_error(text, &error))?;
    if let Value::Object(fields) = &mut body {
        remove_query_fields(fields, uri);
    }
    T::deserialize(Lenient(body)).map_err(invalid_json_error)
}

/// Removes fields that are not part of the request: dockerode copies all its options, including its own, into both the
/// query and the body. Query parameters start with a lowercase letter, which body fields rarely do.
fn remove_query_fields(fields: &mut Map<String, Value>, uri: &Uri) {
    let query_params = axum::extract::Query::<Vec<(String, String)>>::try_from_uri(uri);
    let query_params = query_params.map(|query_params| query_params.0).unwrap_or_default();
    let is_query_param = |name: &str| {
        name.starts_with(|first: char| first.is_ascii_lowercase())
            && query_params.iter().any(|(param_name, _)| param_name == name)
    };
    fields.retain(|name, _| !is_query_param(name) && !DOCKERODE_OPTIONS.contains(&name.as_str()));
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn boolean_query_param_is_true_unless_empty_or_false_like() {
        let read = |text: &str| serde_json::from_value::<Flag>(text.into()).unwrap().0;
        assert_eq!(["", "0", "No", "false", " none "].map(read), [false; 5]);
        assert_eq!(["1", "true", "True", "yes", "2"].map(read), [true; 5]);
    }

    #[test]
    fn query_params_repeated_in_json_body_are_dropped() {
        let address = "/containers/create?name=a&Image=busybox".parse().unwrap();
        let body = parse_json_body::<Value>(br#"{"name":"a","Image":"busybox","other":1}"#, &address).unwrap();
        assert_eq!(body.to_string(), r#"{"Image":"busybox","other":1}"#);
        let address = "/exec/a/start".parse().unwrap();
        let body = parse_json_body::<Value>(br#"{"hijack":true,"stdin":true,"Tty":true}"#, &address).unwrap();
        assert_eq!(body.to_string(), r#"{"Tty":true}"#);
    }

    #[test]
    fn filters_param_accepts_list_and_map_forms() {
        let list = parse_filters(Some(r#"{"name":["a","b"]}"#)).unwrap();
        assert_eq!(list, parse_filters(Some(r#"{"name":{"a":true,"b":true}}"#)).unwrap());
        assert_eq!(parse_filters(None).unwrap(), parse_filters(Some("")).unwrap());
        assert!(parse_filters(Some("name=a")).is_err());
    }
}
