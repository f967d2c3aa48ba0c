//! Methods for the stored TLS certificates of proxy routes and for their certificate authorities. The generated protobuf types are used
//! directly, without separate model types, as is done for volumes.

use std::fmt;

use crate::{RouteAuthority, RouteCertificate};

impl RouteCertificate {
    /// The record of a host that has no certificate yet.
    pub fn for_host(host: &str) -> Self {
        Self { id: host.to_owned(), ..Self::default() }
    }

    /// Forgets the ACME order and its challenge. The current certificate stays.
    pub fn clear_order(&mut self) {
        self.order_url.clear();
        self.order_account_url.clear();
        self.order_key_pem.clear();
        self.ordered_at_ns = 0;
        self.challenge_token.clear();
        self.challenge_key_authorization.clear();
        self.challenge_cert_pem.clear();
        self.challenge_key_pem.clear();
    }
}

impl RouteAuthority {
    /// The ID of the internal CA.
    pub const INTERNAL: &'static str = "internal";
}

/// Leaves the certificate's private keys out of the debug output.
impl fmt::Debug for RouteCertificate {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("RouteCertificate")
            .field("id", &self.id)
            .field("issuer", &self.issuer)
            .field("expires_at_ns", &self.expires_at_ns)
            .field("order_url", &self.order_url)
            .field("backoff", &self.backoff)
            .finish_non_exhaustive()
    }
}

/// Leaves the issuer's private key out of the debug output.
impl fmt::Debug for RouteAuthority {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("RouteAuthority")
            .field("id", &self.id)
            .field("account_url", &self.account_url)
            .finish_non_exhaustive()
    }
}
