//! The executor's interface to an ACME server (RFC 8555). The leader keeps all state, and does all waiting and polling.

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use async_trait::async_trait;

/// Requests to an ACME server. Dropping a future cancels its request.
#[async_trait]
pub trait AcmeClient: Send + Sync + 'static {
    /// Registers an ACME account with a new key, and accepts the terms of service.
    async fn create_account(&self, server: &AcmeServer, email: &str) -> Result<AcmeAccount, AcmeError>;

    /// Creates an account like [`Self::create_account`], bound to a customer of the certificate authority.
    async fn create_bound_account(
        &self,
        _server: &AcmeServer,
        _email: &str,
        _binding: &AccountBinding,
    ) -> Result<AcmeAccount, AcmeError> {
        Err(AcmeError::Unreachable("the leader's ACME client has no external account binding".to_owned()))
    }

    /// Replaces the ACME account's contact email address.
    async fn update_email(&self, account: &AcmeAccount, email: &str) -> Result<(), AcmeError>;

    /// Creates an order for one name or IP address, and returns its URL. `replaced_chain_pem` is the PEM chain that it renews.
    async fn new_order(
        &self,
        account: &AcmeAccount,
        host: &str,
        replaced_chain_pem: Option<&str>,
    ) -> Result<String, AcmeError>;

    /// Fetches the current state of an ACME order.
    async fn order_state(&self, account: &AcmeAccount, order_url: &str) -> Result<OrderState, AcmeError>;

    /// Asks the server to validate a challenge, unless validation has already started.
    async fn start_validation(
        &self,
        account: &AcmeAccount,
        order_url: &str,
        kind: ChallengeKind,
    ) -> Result<(), AcmeError>;

    /// Submits the certificate signing request, if the order is still ready for one.
    async fn finalize(&self, account: &AcmeAccount, order_url: &str, csr_der: &[u8]) -> Result<(), AcmeError>;

    /// Returns and clears the `Retry-After` delay from the ACME server's last successful response about the certificate order at this URL.
    fn take_retry_after(&self, _order_url: &str) -> Option<Duration> {
        None
    }

    /// When the server wants a certificate renewed; `None` if it does not support RFC 9773.
    async fn renewal_info(&self, account: &AcmeAccount, chain_pem: &str) -> Result<Option<RenewalInfo>, AcmeError>;

    /// Revokes the first certificate of a chain, because its key is compromised.
    async fn revoke(&self, _account: &AcmeAccount, _chain_pem: &str) -> Result<(), AcmeError> {
        Err(AcmeError::Unreachable("the leader's ACME client cannot revoke certificates".to_owned()))
    }

    /// Permanently deactivates the account and the authorizations that it holds.
    async fn deactivate_account(&self, _account: &AcmeAccount) -> Result<(), AcmeError> {
        Err(AcmeError::Unreachable("the leader's ACME client cannot deactivate accounts".to_owned()))
    }
}

/// An ACME server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AcmeServer {
    /// The URL of the server's ACME directory.
    pub directory: String,
    /// The root certificates that verify the server's API. If empty, the host's root certificates are used.
    pub ca_pem: String,
}

/// Whether a directory is for tests, so that clients do not trust its certificates. ACME has no field for this, so the URL decides:
/// it has the word `staging`, or is that of Google's test server.
pub fn is_staging_directory(url: &str) -> bool {
    let url = url.to_ascii_lowercase();
    url.split(|c: char| !c.is_ascii_alphabetic()).any(|word| word == "staging") || url.contains(".test-api.pki.goog/")
}

/// The credentials of an external account binding (RFC 8555, section 7.3.4).
#[derive(Clone, PartialEq, Eq)]
pub struct AccountBinding {
    /// The ID of the external account binding's key.
    pub key_id: String,
    /// The decoded HMAC key of the external account binding.
    pub hmac_key: Vec<u8>,
}

impl fmt::Debug for AccountBinding {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("AccountBinding").field("key_id", &self.key_id).finish_non_exhaustive()
    }
}

/// A registered ACME account.
#[derive(Clone, PartialEq, Eq)]
pub struct AcmeAccount {
    /// The server at which the account is registered.
    pub server: AcmeServer,
    /// The account's URL.
    pub url: String,
    /// The account's private key, in PKCS #8.
    pub key_der: Vec<u8>,
}

impl fmt::Debug for AcmeAccount {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("AcmeAccount").field("url", &self.url).finish_non_exhaustive()
    }
}

/// The state of an ACME certificate order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OrderState {
    /// One of these challenges has to be answered.
    Pending(Vec<OfferedChallenge>),
    /// The ACME server is validating a challenge or issuing the certificate.
    Processing,
    /// The ACME order can be finalised with a certificate signing request.
    Ready,
    /// The issued chain, in PEM.
    Valid(String),
    /// The order has failed for this reason, or has expired.
    Invalid(Option<AcmeProblem>),
}

/// How a server validates a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChallengeKind {
    /// HTTP-01, on port 80.
    Http,
    /// TLS-ALPN-01, on port 443.
    TlsAlpn,
    /// DNS-01, by a TXT record.
    Dns,
}

/// A challenge of a pending order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OfferedChallenge {
    /// The challenge type.
    pub kind: ChallengeKind,
    /// The challenge token that the ACME server issued.
    pub token: String,
    /// The ACME key authorization: the challenge token and the thumbprint of the account's key.
    pub key_authorization: String,
}

/// A server's advice on renewing a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RenewalInfo {
    /// When to renew, in nanoseconds since the Unix epoch.
    pub window_ns: Range<i64>,
    /// How long to wait before requesting the renewal information again.
    pub retry_after: Duration,
}

/// Why a request failed. The texts may come from the server, and are not yet safe to print.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AcmeError {
    /// The server responded with an error.
    #[error("{}", .0.detail)]
    Problem(AcmeProblem),
    /// The ACME server did not respond.
    #[error("{0}")]
    Unreachable(String),
    /// The server's TLS certificate could not be verified.
    #[error("{0}")]
    Untrusted(String),
    /// The URL or the response is not that of an ACME server.
    #[error("{0}")]
    Protocol(String),
}

/// An error response (RFC 8555, section 6.7).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AcmeProblem {
    /// The problem type without `urn:ietf:params:acme:error:`; empty if it has none.
    pub kind: String,
    /// The ACME server's description of the error.
    pub detail: String,
    /// The HTTP status; 0 if unknown.
    pub status: u16,
    /// How long to wait before retrying, from the `Retry-After` header.
    pub retry_after: Option<Duration>,
}
