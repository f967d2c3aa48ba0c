//! `swarm init --encrypt` and `swarm update --encrypt`.

use std::time::Duration;

use skep_cluster_api::ProbeCallerRequest;
use skep_common::blocking::try_blocking;
use tokio::time::{Instant, sleep};

use crate::client::Swarm;
use crate::engine::Engine;
use crate::error::{Error, Result};

/// How long the nodes get for their probe, which takes them three heartbeats.
const PROBE_TIMEOUT: Duration = Duration::from_secs(45);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
pub(super) const ENCRYPTION_REMEDY: &str = "every node needs IPsec in its kernel, and firewalls between them must pass ESP (IP \
    protocol 50); to send plain text instead, run `skep swarm update --encrypt=false` on a manager";

impl Engine {
    /// Checks that this host's kernel can encrypt overlays.
    pub(super) async fn check_encryption_support(&self) -> Result<()> {
        let engine = self.clone();
        try_blocking(move || Ok(engine.runtime()?.net().check_encryption_support("ingress")?)).await
    }
}

impl Swarm {
    /// Turns the encryption of the overlays on or off, and waits until the swarm has switched.
    ///
    /// # Errors
    /// A node cannot encrypt or receives no ESP, or [`crate::ErrorKind::NotAManager`].
    pub async fn set_encryption(&self, is_on: bool) -> Result<()> {
        if is_on {
            self.engine().check_encryption_support().await?;
        }
        self.client().set_encryption(is_on).await?;
        let deadline = Instant::now() + PROBE_TIMEOUT;
        let probe = || self.client().probe_connectivity(ProbeCallerRequest::default());
        while let Some(obstacle) = probe().await?.encryption_obstacle {
            if Instant::now() > deadline {
                return Err(Error::conflict(format!(
                    "the swarm still sends plain text, and switches once this is resolved: {obstacle} ({ENCRYPTION_REMEDY})"
                )));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}
