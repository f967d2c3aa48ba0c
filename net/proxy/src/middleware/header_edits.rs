//! Middlewares that set headers: fixed ones, and those of CORS.

use http::header::{ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_REQUEST_METHOD, ORIGIN, VARY};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use regex::Regex;
use skep_routes::compile_regex;

use super::{Answer, CompileError};
use crate::headers::{has_token, remove_all_spellings};
use crate::refusal::respond;

/// Headers to set, or to remove if the value is empty.
pub(crate) struct HeaderEdits(Vec<(HeaderName, HeaderValue)>);

impl HeaderEdits {
    pub(super) fn new(headers: &[(String, String)]) -> Result<Self, CompileError> {
        headers.iter().map(|(name, value)| Ok((name.parse()?, value.parse()?))).collect::<Result<_, _>>().map(Self)
    }

    pub(super) fn apply(&self, headers: &mut HeaderMap) {
        self.0.iter().for_each(|(name, _)| remove_all_spellings(headers, name));
        for (name, value) in self.0.iter().filter(|(_, value)| !value.is_empty()) {
            headers.append(name, value.clone());
        }
    }
}

pub(crate) struct Cors {
    origins: Vec<HeaderValue>,
    origin_regexes: Vec<Regex>,
    preflight: HeaderEdits,
    response: HeaderEdits,
}

impl Cors {
    pub(super) fn new(cors: &skep_routes::Cors) -> Result<Self, CompileError> {
        Ok(Self {
            origins: cors.origins.iter().map(|origin| origin.parse()).collect::<Result<_, _>>()?,
            origin_regexes: cors.origin_regexes.iter().map(|text| compile_regex(text)).collect::<Result<_, _>>()?,
            preflight: HeaderEdits::new(&cors.preflight)?,
            response: HeaderEdits::new(&cors.response)?,
        })
    }

    pub(super) fn allowed_origin(&self, request_headers: &HeaderMap) -> Option<HeaderValue> {
        let origin = request_headers.get(ORIGIN);
        let is_match = |text: &str| self.origin_regexes.iter().any(|regex| regex.is_match(text));
        let listed_origin =
            self.origins.iter().find(|listed_origin| *listed_origin == "*" || origin == Some(listed_origin));
        listed_origin.or_else(|| origin.filter(|origin| origin.to_str().is_ok_and(is_match))).cloned()
    }

    pub(super) fn answer_preflight(&self, head: &Parts) -> Answer {
        let has_header = |name| head.headers.contains_key(name);
        (head.method == Method::OPTIONS && has_header(ORIGIN) && has_header(ACCESS_CONTROL_REQUEST_METHOD)).then(|| {
            let mut response = respond(StatusCode::OK, "");
            self.preflight.apply(response.headers_mut());
            response
        })
    }

    pub(super) fn apply(&self, origin: Option<HeaderValue>, response_headers: &mut HeaderMap) {
        self.response.apply(response_headers);
        if let Some(origin) = origin {
            response_headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        }
        if !has_token(response_headers, VARY, "origin") {
            response_headers.append(VARY, HeaderValue::from_static("Origin"));
        }
    }
}
