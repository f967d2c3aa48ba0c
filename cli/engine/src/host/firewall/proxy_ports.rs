//! The ports of this node's HTTP proxy, which the agent publishes for the firewall's monitor and for commands.

use std::path::PathBuf;

use skep_cluster_model::executor::NodeNetwork;
use skep_common::files::{self, Durability};
use skep_routes::config::{Entry, Settings};

use crate::engine::Engine;

impl Engine {
    fn proxy_ports_path(&self) -> PathBuf {
        self.roots().run_root.join("swarm/proxy-ports.json")
    }

    /// Returns the ports, if they are known. `network` is `None` when the node leaves the swarm. Blocks.
    pub(super) fn publish_proxy_ports(&self, network: Option<&NodeNetwork>) -> Option<Vec<u16>> {
        let ports = match network.map(|network| network.proxy.as_ref()) {
            // The leader has not sent the configuration yet.
            Some(None) => return None,
            entries => match entries
                .flatten()
                .and_then(|it| it.get(&Entry::Settings(Settings::default()).key()))
                .map(AsRef::as_ref)
            {
                Some(Entry::Settings(settings)) => vec![settings.http_port, settings.https_port],
                _ => Vec::new(),
            },
        };
        if let Err(error) = files::store_if_changed(&self.proxy_ports_path(), &ports, Durability::Volatile) {
            tracing::debug!(%error, "cannot write the proxy's ports");
        }
        Some(ports)
    }

    /// Empty if this node runs no proxy. Blocks.
    pub(crate) fn proxy_ports(&self) -> Vec<u16> {
        files::load(&self.proxy_ports_path()).ok().flatten().unwrap_or_default()
    }
}
