//! The executor's interface to the webhooks that receive alerts.

use std::fmt;
use std::time::Duration;

use async_trait::async_trait;

/// Sends the HTTP requests that deliver alerts to webhooks. The caller, the swarm leader, handles timeouts and retries. Dropping a returned
/// future cancels its request.
#[async_trait]
pub trait WebhookSender: Send + Sync + 'static {
    /// Sends one request, and follows no redirect. The error says why there was no response, without any part of the URL.
    async fn send(&self, request: WebhookRequest) -> Result<WebhookResponse, String>;
}

/// A request to a webhook.
#[derive(Clone)]
pub struct WebhookRequest {
    /// The URL, which must be kept secret.
    pub url: String,
    /// HTTP header names and their ASCII values.
    pub headers: Vec<(&'static str, String)>,
    /// The body of a POST; `None` for a GET.
    pub body: Option<String>,
}

impl fmt::Debug for WebhookRequest {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("WebhookRequest").finish_non_exhaustive()
    }
}

/// A webhook's response. It has no body, since error pages often quote the URL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WebhookResponse {
    /// The HTTP status.
    pub status: u16,
    /// How long to wait before retrying, from the `Retry-After` header.
    pub retry_after: Option<Duration>,
}

impl WebhookResponse {
    /// A response with this status and `Retry-After`.
    pub fn new(status: u16, retry_after: Option<Duration>) -> Self {
        Self { status, retry_after }
    }
}
