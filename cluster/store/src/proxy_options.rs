//! Queries about the proxy's options.

use std::sync::LazyLock;

use skep_cluster_api::ProxyOptions;

use super::View;

impl View {
    /// The proxy's stored options, or the defaults.
    pub fn proxy_options(&self) -> &ProxyOptions {
        static DEFAULT: LazyLock<ProxyOptions> = LazyLock::new(ProxyOptions::default);
        self.record("").unwrap_or(&*DEFAULT)
    }
}
