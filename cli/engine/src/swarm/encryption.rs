//! `swarm init --encrypt` and `swarm update --encrypt`.

use std::time::Duration;

use skep_cluster::api::{GetNetworkRequest, ListNetworksRequest};
use skep_cluster::model::{has_public_address, is_encrypted};

use crate::blocking::run_blocking;
use crate::client::Swarm;
use crate::engine::Engine;
use crate::error::{Error, Result};

/// How long the other nodes get to report that they cannot encrypt.
const REPORT_POLLS: u32 = 10;
const POLL_INTERVAL: Duration = Duration::from_millis(500);

impl Engine {
    /// Checks that this host's kernel can encrypt overlays.
    ///
    /// # Errors
    /// The error names the missing modules.
    pub fn check_encryption_support(&self) -> Result<()> {
        Ok(self.runtime()?.net().check_encryption_support("ingress")?)
    }

    /// A warning if this node's address is public, and none of its overlays is encrypted.
    pub async fn plain_text_warning(&self) -> Option<String> {
        let address = self.swarm().await.ok()?.info().await.ok()?.node_addr?;
        let overlays = self.runtime().ok()?.net().overlays().ok()?;
        (has_public_address(&address) && !overlays.iter().any(|network| network.encrypted)).then(|| {
            format!(
                "{address} is a public address. Unless the swarm has `skep swarm update --encrypt`, requests to routes and published \
                 ports go from node to node in plain text"
            )
        })
    }
}

impl Swarm {
    /// Turns the encryption of the ingress network, and of overlays that are created later, on or off. Returns a warning for each existing
    /// overlay that stays unencrypted.
    ///
    /// # Errors
    /// This node or another cannot encrypt, or [`crate::ErrorKind::NotAManager`].
    pub async fn set_encryption(&self, is_on: bool) -> Result<Vec<String>> {
        if !is_on {
            return Ok(self.client().set_encryption(false).await.map(|()| Vec::new())?);
        }
        let engine = self.engine().clone();
        run_blocking(move || engine.check_encryption_support()).await?;
        self.client().set_encryption(true).await?;
        let mut warnings = Vec::new();
        for network in self.client().list_networks(ListNetworksRequest {}).await?.networks {
            let spec = network.spec.unwrap_or_default();
            if spec.ingress {
                self.check_nodes_can_encrypt(&network.id).await?;
            } else if network.vni != 0 && is_encrypted(&spec.driver_options) != Ok(true) {
                let name = spec.annotations.unwrap_or_default().name;
                warnings.push(format!("network {name} stays unencrypted until it is removed and created again"));
            }
        }
        Ok(warnings)
    }

    async fn check_nodes_can_encrypt(&self, ingress_id: &str) -> Result<()> {
        for _ in 0..REPORT_POLLS {
            let nodes = self.client().get_network(GetNetworkRequest { r#ref: ingress_id.to_owned() }).await?.nodes;
            if nodes.len() <= 1 {
                break;
            }
            for node in nodes {
                if let Some(failure) = node.network_report.unwrap_or_default().failures.get(ingress_id) {
                    let name = node.description.unwrap_or_default().hostname;
                    return Err(Error::conflict(format!(
                        "node {name} is cut off from the routing mesh: {failure}. Repair it, or run `skep swarm update --encrypt=false`"
                    )));
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}
