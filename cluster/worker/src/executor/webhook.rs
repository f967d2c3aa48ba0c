//! Sends alerts with skep's HTTP client, with its proxies, trusted certificates and resolver.

use async_trait::async_trait;
use reqwest::Url;
use skep_cluster_model::executor::{WebhookRequest, WebhookResponse, WebhookSender};
use skep_common::human::ellipsis;
use skep_http::ClientSettings;

use super::acme::{connection_error, retry_after};

const ERROR_CHARS_MAX: usize = 300;

/// Sends webhook requests. It keeps no connection open between requests, because they are rare.
pub(super) struct Sender(ClientSettings);

impl Sender {
    pub(super) fn new(settings: ClientSettings) -> Self {
        Self(settings)
    }
}

#[async_trait]
impl WebhookSender for Sender {
    async fn send(&self, request: WebhookRequest) -> Result<WebhookResponse, String> {
        let url = Url::parse(&request.url).map_err(|error| format!("the URL is invalid: {error}"))?;
        let host = url.host_str().ok_or("the URL has no host")?.to_owned();
        let authority = url.port().map_or_else(|| host.clone(), |port| format!("{host}:{port}"));
        // Some webhook providers put the secret token into the host name, so remove the host from error messages.
        let redact = |error: String| ellipsis(&error.replace(host.trim_matches(['[', ']']), "HOST"), ERROR_CHARS_MAX);
        let client = skep_http::http_client(&authority, &self.0).map_err(redact)?;
        let builder = match request.body {
            Some(body) => client.post(url).body(body),
            None => client.get(url),
        };
        let builder = request.headers.into_iter().fold(builder, |builder, (name, value)| builder.header(name, value));
        let response = builder.send().await;
        let response = response.map_err(|error| redact(connection_error(&error.without_url()).to_string()))?;
        Ok(WebhookResponse::new(response.status().as_u16(), retry_after(response.headers())))
    }
}
