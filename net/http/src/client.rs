//! Builds HTTP clients with this crate's DNS resolver, proxies and trusted certificates.

use crate::proxy::Proxies;
use crate::resolver::{AddressScope, Resolver};
use crate::settings::ClientSettings;
use crate::tls;

/// Builds a client for the server `authority` (`HOST[:PORT]`). It follows no redirects, and limits only the time to connect.
///
/// # Errors
/// Fails if a proxy variable or a certificate file is invalid; the error names it.
pub fn http_client(authority: &str, settings: &ClientSettings) -> Result<reqwest::Client, String> {
    let tls = tls::tls_config_for_host(authority, settings, true)?;
    let client = build_client(tls.for_host, Proxies::from_env()?, AddressScope::Anywhere, settings);
    client.map_err(|error| error.to_string())
}

/// Builds a client whose host names may resolve only to addresses in `scope`.
pub fn build_client(
    tls: rustls::ClientConfig,
    proxies: Proxies,
    scope: AddressScope,
    settings: &ClientSettings,
) -> Result<reqwest::Client, reqwest::Error> {
    reqwest::Client::builder()
        .proxy(reqwest::Proxy::custom(move |url| proxies.proxy_for_url(url)))
        .tls_backend_preconfigured(tls)
        .dns_resolver(Resolver::with_scope(scope))
        .connect_timeout(settings.connect_timeout)
        .redirect(reqwest::redirect::Policy::none())
        .referer(false)
        .user_agent(concat!("skep/", env!("CARGO_PKG_VERSION")))
        .build()
}
