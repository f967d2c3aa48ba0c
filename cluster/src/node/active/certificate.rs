//! Renews a swarm node's certificate before it expires and after a root rotation, and validates each new one before
//! use.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{SystemTime, UNIX_EPOCH};

use skep_cluster_api::SessionMessage;
use skep_cluster_manager::ca;
use skep_cluster_model::error::format_error_chain;
use skep_cluster_model::{NodeAuthority, NodeRole};
use skep_cluster_transport::ConnectionKind;
use skep_cluster_transport::pki::{self, JoinParams, NodeKey};

use super::ActiveNode;
use crate::node::NodeError;

/// How often to check that the certificate in use is still the right one, in milliseconds before scaling.
const RECHECK_MS: u64 = 5000;

impl ActiveNode {
    pub(super) async fn run_certificate_renewal(self: Arc<Self>) {
        let mut credentials = self.tls.watch_credentials();
        // Set if a renewal was requested while no manager could respond.
        let mut renew_now = false;
        loop {
            credentials.borrow_and_update();
            let (valid_from, renew_at) = match self
                .files
                .read_node_certificate_pem()
                .map_err(|cert_error| cert_error.to_string())
                .and_then(|pem| pki::certificate_validity_period(&pem).map_err(|cert_error| cert_error.to_string()))
            {
                Ok(validity) => {
                    let expiry = validity.end.duration_since(UNIX_EPOCH).unwrap_or_default();
                    self.health.set_certificate_expiry(skep_common::duration::nanoseconds(expiry));
                    (validity.start, pki::choose_renewal_time(&validity, self.config.env.random.as_ref()))
                }
                Err(reason) => {
                    tracing::error!(reason, "the node's certificate cannot be read");
                    (self.clock().now(), self.clock().now() + self.config.timing.scaled_millis(60_000))
                }
            };
            let renew_at = if renew_now { UNIX_EPOCH } else { renew_at };
            // Cancel safe: all arms only wait.
            tokio::select! {
                () = self.stop.cancelled() => return,
                changed = credentials.changed() => if changed.is_err() { return } else { continue },
                () = self.fresh_certificate.notified() => renew_now = true,
                () = self.clock().sleep_until(renew_at) => {}
                () = self.wait_until_clock_is_before(valid_from) => {}
            }
            let renewal_result = match self.self_issue_certificate_if_invalid().await {
                Ok(true) => {
                    self.publish_trust_status();
                    continue;
                }
                Ok(false) => self.renew_certificate().await,
                Err(error) => Err(error),
            };
            renew_now &= renewal_result.is_err();
            self.publish_trust_status();
            if let Err(error) = renewal_result {
                tracing::warn!(error = %format_error_chain(&error), "cannot renew the node's certificate yet");
                // Cancel safe: both arms only wait.
                tokio::select! {
                    () = self.stop.cancelled() => return,
                    () = self.clock().sleep(self.config.timing.scaled_millis(10_000)) => {}
                }
            }
        }
    }

    /// Waits until the clock is set back to before `time`. A certificate that was signed while the clock was ahead becomes invalid when the
    /// clock is corrected.
    async fn wait_until_clock_is_before(&self, time: SystemTime) {
        loop {
            self.clock().sleep(self.config.timing.scaled_millis(RECHECK_MS)).await;
            if self.clock().now() < time {
                return;
            }
        }
    }

    /// Obtains and installs a new certificate with the role recorded by the leader.
    pub(super) async fn renew_certificate(&self) -> Result<(), NodeError> {
        let result = self.request_and_install_certificate().await;
        let error = result.as_ref().err().map(|error| format_error_chain(error));
        self.health.set_renewal_error(error, self.clock().instant());
        result
    }

    async fn request_and_install_certificate(&self) -> Result<(), NodeError> {
        let key = NodeKey::generate()?;
        let channel = self.managers.current_manager_channel(ConnectionKind::Calls).await?;
        let (addr, timing) = (self.managers.current_addr().unwrap_or_default(), self.config.timing);
        let response = pki::request_certificate(channel, &addr, &key, JoinParams::default(), timing).await;
        let issued_certificate = response.inspect_err(|_| self.managers.fail_over())?;
        let (root, clock) = (self.files.read_root_ca_pem()?, &self.config.env.clock);
        pki::verify_issued_certificate(
            &root,
            &issued_certificate.chain_pem,
            key.key_pem.as_bytes(),
            &self.identity(),
            clock,
        )?;
        self.install_certificate(&key, &issued_certificate.chain_pem)?;
        tracing::info!(role = issued_certificate.role.as_str_name(), "renewed the certificate");
        Ok(())
    }

    /// Issues a new certificate locally if the current one is invalid and this node is a manager: it cannot call other
    /// managers, but has the root key in its state. Returns false if there was nothing to do. Other nodes with an
    /// expired certificate must rejoin, and authenticate with a token.
    pub(super) async fn self_issue_certificate_if_invalid(&self) -> Result<bool, NodeError> {
        let now = self.clock().now();
        if self.role() != NodeRole::Manager
            || pki::certificate_validity_period(&self.files.read_node_certificate_pem()?)?.contains(&now)
        {
            return Ok(false);
        }
        let manager = self.manager.borrow().clone();
        let view = match manager {
            // A manager that has had no quorum since its start has applied nothing after its snapshot.
            Some(manager) => manager.raft().uncommitted_view(),
            None => self.load_state_from_raft_files()?,
        };
        let (key, chain) =
            ca::self_issue_certificate(&view, &self.identity().node_id, &self.external_ca_client(), now).await?;
        self.install_certificate(&key, &chain)?;
        tracing::warn!("the certificate was not valid: this manager has signed a new one for itself");
        Ok(true)
    }

    /// Saves the root CA certificates sent by the leader as trusted, and renews this node's certificate if the signing CA has changed. The
    /// node reports its new roots and signing CA to the leader in its next session.
    pub(super) async fn apply_root_rotation(&self, message: &SessionMessage) -> Result<(), NodeError> {
        let roots = &message.root_ca_pem;
        let roots_changed = !roots.is_empty() && *roots != self.files.read_root_ca_pem()?;
        if roots_changed {
            // Reject new roots that do not validate this node's certificate, because nodes that trust them would reject this node.
            skep_cluster_transport::verify_pem_chain(
                roots,
                &self.files.read_node_certificate_pem()?,
                self.clock().now(),
            )?;
            self.files.save_root_ca_pem(roots)?;
            self.reload_credentials()?;
            tracing::info!("updated the trusted root certificates to those of the swarm");
        }
        let signer =
            if roots_changed { self.read_trust_status().signer } else { self.authority.borrow().signer.clone() };
        let needs_renewal = !message.signer.is_empty() && message.signer != signer;
        if needs_renewal {
            self.renew_certificate().await?;
        }
        if roots_changed || needs_renewal {
            self.publish_trust_status();
        }
        Ok(())
    }

    /// Publishes this node's signer and trusted roots to the leader, if they have changed.
    pub(super) fn publish_trust_status(&self) {
        let status = self.read_trust_status();
        self.authority.send_if_modified(|published_status| {
            let status_changed = *published_status != status;
            *published_status = status;
            status_changed
        });
    }

    fn read_trust_status(&self) -> NodeAuthority {
        let read_status = || {
            Ok::<_, NodeError>(ca::node_trust_status(
                &self.files.read_root_ca_pem()?,
                &self.files.read_node_certificate_pem()?,
            )?)
        };
        read_status().unwrap_or_else(|error| {
            tracing::error!(error = format_error_chain(&error), "the node's certificates cannot be read");
            NodeAuthority::default()
        })
    }

    fn install_certificate(&self, key: &NodeKey, chain_pem: &[u8]) -> Result<(), NodeError> {
        self.files.save_certificate(key, chain_pem)?;
        self.reload_credentials()
    }

    fn reload_credentials(&self) -> Result<(), NodeError> {
        let load_result = self.files.load_tls_credentials(&self.config.env.clock);
        self.tls.replace_credentials(
            load_result.inspect_err(|_| self.has_stale_credentials.store(true, Ordering::SeqCst))?,
        );
        self.peers.drop_all_connections();
        Ok(())
    }

    /// Loads certificates that were saved but could not be read back. Their files look current, so nothing else would reload them.
    pub(super) fn reload_stale_credentials(&self) -> Result<(), NodeError> {
        if self.has_stale_credentials.swap(false, Ordering::SeqCst) {
            self.reload_credentials()?;
            self.publish_trust_status();
        }
        Ok(())
    }

    pub(super) fn certificate_error(&self) -> Option<String> {
        let now = self.clock().now();
        match self.files.read_node_certificate_pem().map_err(|error| format_error_chain(&error)) {
            Ok(pem) => match pki::certificate_validity_period(&pem) {
                Ok(validity) => pki::validity_error(&validity, now),
                Err(error) => Some(format_error_chain(&error)),
            },
            Err(error) => Some(error),
        }
    }
}
