//! Queries about the proxy's options.

use std::sync::LazyLock;

use super::View;
use crate::api::ProxyOptions;
use crate::model::Node;

impl View {
    /// The proxy's stored options, or the defaults.
    pub(crate) fn proxy_options(&self) -> &ProxyOptions {
        static DEFAULT: LazyLock<ProxyOptions> = LazyLock::new(ProxyOptions::default);
        self.record("").unwrap_or(&*DEFAULT)
    }
}

impl Node {}
