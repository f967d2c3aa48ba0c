//! Swarm-wide options of the HTTP proxy: trusted proxies in front of it, ACME DNS-01 challenges, and ACME external account binding.

use serde_json::{Value, json};
use skep_cluster_api::GetProxyOptionsRequest;
pub use skep_cluster_api::{ProxyOptionList, ProxyOptions, ProxyOptionsChange};
pub use skep_cluster_model::executor::is_staging_directory;

use crate::client::Swarm;
use crate::error::Result;

impl Swarm {
    /// The proxy's options. [`Swarm::change`] sets them.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotAManager`] if this node is not a manager.
    pub async fn proxy_options(&self) -> Result<ProxyOptions> {
        Ok(self.client().get_proxy_options(GetProxyOptionsRequest {}).await?)
    }
}

/// The options as `info` reports them; `None` for the defaults.
pub(super) fn to_info_json(options: &ProxyOptions) -> Option<Value> {
    (*options != ProxyOptions::default()).then(|| {
        json!({
            "TrustedFrom": options.trusted_from,
            "ClientIPHeader": options.client_ip_header,
            "HealthPath": options.health_path,
            "FallbackCert": options.fallback_cert_secret,
            "ACMEDNS": Vec::from_iter(options.dns_solvers.iter().map(ToString::to_string)),
            "ACMEEAB": options.eab_secret,
        })
    })
}
