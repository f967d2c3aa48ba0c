//! The executor's interface to DNS providers, for ACME's DNS-01 challenge. The leader keeps all state, and does all waiting.

use std::time::Duration;

use async_trait::async_trait;

/// Publishes TXT records. `secret` is the content of the secret that describes the provider.
///
/// Each call limits its own time, and dropping its future cancels it. Errors are printable, and hold no credentials.
#[async_trait]
pub trait DnsClient: Send + Sync + 'static {
    /// Validates a DNS provider's secret without using the network, and returns how long to wait for that provider's TXT records.
    fn validate(&self, secret: &[u8]) -> Result<DnsTiming, String>;

    /// The name of the record that validates `host` or `*.host`, after following CNAMEs. It changes nothing.
    async fn record_name(&self, secret: &[u8], host: &str) -> Result<String, String>;

    /// Adds a TXT value to `name` and keeps its other values. Idempotent.
    async fn add(&self, secret: &[u8], name: &str, value: &str) -> Result<(), String>;

    /// Queries all authoritative servers once. The error says which of them does not serve the value yet.
    async fn check(&self, secret: &[u8], name: &str, value: &str) -> Result<(), String>;

    /// Removes this value from the TXT record `name`, and leaves its other values. It succeeds if the value is not there.
    async fn remove(&self, secret: &[u8], name: &str, value: &str) -> Result<(), String>;
}

/// How long the leader waits for a TXT record to be served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DnsTiming {
    /// How long [`DnsClient::check`] may keep failing.
    pub timeout: Duration,
    /// The delay between a successful DNS check and the ACME validation.
    pub delay: Duration,
}

impl DnsTiming {
    /// Creates DNS propagation settings with this timeout and delay.
    pub fn new(timeout: Duration, delay: Duration) -> Self {
        Self { timeout, delay }
    }
}
