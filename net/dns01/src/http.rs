//! HTTP requests to providers. Errors name no part of a URL, which may hold a credential.

use std::error::Error as StdError;
use std::time::Duration;

use reqwest::header::{CONTENT_TYPE, RETRY_AFTER};
use reqwest::{Client, Method, RequestBuilder, StatusCode, Url};
use serde_json::Value;
use skep_http::ClientSettings;

use crate::{Error, Result};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Less than the time limit of a step.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);
const RESPONSE_BYTES_MAX: usize = 1 << 20;

pub(crate) struct Endpoint<'a> {
    /// The endpoint's name in error messages.
    title: &'static str,
    base: &'a Url,
    client: Client,
}

impl<'a> Endpoint<'a> {
    pub(crate) fn new(settings: &ClientSettings, provider_name: &'static str, base_url: &'a Url) -> Result<Self> {
        // The client follows no redirect, which matters because requests carry credentials.
        let client = skep_http::http_client(base_url.authority(), settings)
            .map_err(|cause| connection_error(provider_name, base_url, &cause))?;
        Ok(Self { title: provider_name, base: base_url, client })
    }

    /// Builds a request whose URL is the base URL with `path` appended.
    pub(crate) fn request(&self, method: Method, path: &[&str], query: &[(&str, &str)]) -> RequestBuilder {
        let mut url = self.base.clone();
        if let Ok(mut segments) = url.path_segments_mut() {
            segments.pop_if_empty().extend(path);
        }
        if !query.is_empty() {
            url.query_pairs_mut().extend_pairs(query);
        }
        self.client.request(method, url).timeout(REQUEST_TIMEOUT)
    }

    pub(crate) fn post(&self, path: &[&str], body: &Value) -> RequestBuilder {
        self.request(Method::POST, path, &[]).header(CONTENT_TYPE, "application/json").body(body.to_string())
    }

    pub(crate) async fn send(&self, request: RequestBuilder) -> Result<(StatusCode, Vec<u8>)> {
        let to_error =
            |error: reqwest::Error| connection_error(self.title, self.base, &root_cause(&error.without_url()));
        let mut response = request.send().await.map_err(to_error)?;
        let (provider_name, status, mut body) = (self.title, response.status(), Vec::new());
        let retry_after = response.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
        if status.is_redirection() {
            return Err(Error::new(format!(
                "{provider_name} answers {status}, and skep follows no redirect: correct the secret's url"
            )));
        }
        while let Some(chunk) = response.chunk().await.map_err(to_error)? {
            if body.len() + chunk.len() > RESPONSE_BYTES_MAX {
                let limit = RESPONSE_BYTES_MAX >> 20;
                return Err(Error::new(format!("{provider_name} sends over {limit} MiB: check the secret's url")));
            }
            body.extend_from_slice(&chunk);
        }
        if let Some(seconds) = retry_after.filter(|_| status == StatusCode::TOO_MANY_REQUESTS) {
            // The failure is reported late, so that the next attempt comes after the provider's delay.
            tokio::time::sleep(Duration::from_secs(seconds).min(RETRY_AFTER_MAX)).await;
        }
        Ok((status, body))
    }
}

pub(crate) fn parse_url(text: &str) -> Option<Url> {
    let url = Url::parse(text).ok().filter(|_| !text.contains(char::is_whitespace))?;
    let is_bare_url = url.username().is_empty() && url.password().is_none() && url.fragment().is_none();
    (matches!(url.scheme(), "http" | "https") && is_bare_url).then_some(url)
}

pub(crate) fn parse_token(text: &str) -> Option<String> {
    text.bytes().all(|byte| byte.is_ascii_graphic()).then(|| text.to_owned())
}

/// The host without the brackets of an IPv6 address.
pub(crate) fn bare_host(url: &Url) -> &str {
    url.host_str().unwrap_or_default().trim_matches(['[', ']'])
}

fn root_cause(error: &dyn StdError) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}

fn connection_error(provider_name: &str, url: &Url, cause: &str) -> Error {
    let cause = cause.replace(bare_host(url), "HOST");
    Error::new(format!("cannot reach {provider_name}: {cause}; every manager must be able to connect to it"))
}
