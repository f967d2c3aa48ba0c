//! Queries about the proxy's options.

use std::sync::LazyLock;

use super::{RECORDS_SINCE, View};
use crate::api::ProxyOptions;
use crate::model::Node;

impl View {
    /// The proxy's stored options, or the defaults.
    pub(crate) fn proxy_options(&self) -> &ProxyOptions {
        static DEFAULT: LazyLock<ProxyOptions> = LazyLock::new(ProxyOptions::default);
        self.record("").unwrap_or(&*DEFAULT)
    }
}

impl Node {
    /// Whether the node runs an older skep version whose HTTP proxy would ignore some of `options`. Such a node must not run a proxy,
    /// because it would treat a load balancer in front of it as the client. A route that allows the load balancer's network would then be
    /// open to everyone.
    pub(crate) fn ignores_proxy_options(&self, options: &ProxyOptions) -> bool {
        let is_older_release = self.description.as_ref().is_some_and(|description| description.level < RECORDS_SINCE);
        is_older_release && self.supports_routes() && options.affect_proxies()
    }
}
