//! Protects the Raft snapshots saved by `swarm upgrade`: removes them on a worker, and encrypts their keys if autolock is enabled. The
//! agent polls for snapshots because the CLI writes them.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use skep_cluster_model::NodeRole;
use skep_cluster_model::error::format_error_chain;

use super::{ActiveNode, get_locked_string, set_locked_string};
use crate::node::NodeError;

/// The poll interval, in milliseconds before scaling.
const POLL_MS: u64 = 1000;

impl ActiveNode {
    /// Calls [`Self::protect_upgrade_snapshots`] until the node stops.
    pub(super) async fn watch_upgrade_snapshots(self: Arc<Self>) {
        let interval = self.config.timing.scaled_millis(POLL_MS);
        while self.stop.run_until_cancelled(self.clock().sleep(interval)).await.is_some() {
            self.protect_upgrade_snapshots().await;
        }
    }

    /// Removes the upgrade snapshots on a worker, and encrypts their keys on an autolocked manager. A failure is reported by `info`.
    pub(super) async fn protect_upgrade_snapshots(self: &Arc<Self>) {
        let (node, snapshots, role) = (self.clone(), self.files.upgrade_snapshots(), self.role());
        let needs_protection = role == NodeRole::Worker || self.files.keys().is_autolock_enabled();
        if !needs_protection || !snapshots.directory().exists() {
            return set_locked_string(&self.snapshot_error, String::new());
        }
        let protect_snapshots = move || match role {
            NodeRole::Worker => node.remove_upgrade_snapshots(),
            NodeRole::Manager => node.files.keys().encrypt_snapshot_keys(&snapshots),
        };
        let cause = match self.config.env.run_blocking(protect_snapshots).await {
            Ok(Ok(())) => return set_locked_string(&self.snapshot_error, String::new()),
            Ok(Err(error)) => format_error_chain(&error),
            Err(error) => error.to_string(),
        };
        let error = format!("an upgrade snapshot may expose the swarm's secrets ({cause}): fix that, or delete it");
        if error != get_locked_string(&self.snapshot_error) {
            tracing::error!("{error}");
        }
        set_locked_string(&self.snapshot_error, error);
    }

    /// Removes the upgrade snapshots, except during a forced leave. A forced leave also demotes the node, but may be the first step of
    /// restoring one of the snapshots.
    pub(super) fn remove_upgrade_snapshots(&self) -> Result<(), NodeError> {
        if self.is_leaving.load(Ordering::SeqCst) {
            return Ok(());
        }
        self.files.upgrade_snapshots().remove_all().map_err(NodeError::from_cluster_error)
    }
}
