//! Outgoing connections: the HTTP client, its trusted certificates and proxies, and a DNS resolver for a static binary.
//!
//! The proxy variables and `SSL_CERT_DIR` apply to the whole process, so this crate reads them from the environment.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests are programs"))]

mod client;
pub mod dns;
mod proxy;
mod resolver;
mod retry_after;
mod settings;
mod tls;

pub use client::{build_client, http_client};
pub use proxy::Proxies;
pub use resolver::{
    AddressScope, Resolver, host_as_ip_address, is_cloud_metadata, is_internal_address, resolve_blocking,
    resolve_host_name,
};
pub use retry_after::{record_retry_after, with_retry_after};
pub use settings::ClientSettings;
pub use tls::{HostTls, install_crypto_provider, tls_client, tls_config_for_host};
