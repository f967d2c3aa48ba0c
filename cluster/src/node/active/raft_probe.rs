//! Makes a hang of Raft visible to the watchdog. openraft spawns its own tasks, so they cannot be registered as loops.

use std::sync::Arc;
use std::time::Duration;

use skep_cluster_model::liveness;
use skep_cluster_store::raft::RaftNode;

use super::ActiveNode;

const PROBE_INTERVAL: Duration = Duration::from_secs(5);

impl ActiveNode {
    pub(super) async fn run_raft_probe(self: Arc<Self>) {
        let mut manager = self.manager.subscribe();
        loop {
            let raft = manager.borrow_and_update().as_ref().map(|manager| manager.raft().clone());
            let liveness = self.config.env.liveness();
            liveness.set_storage_error(raft.as_ref().is_some_and(|raft| raft.storage_error().is_some()));
            let probe_future = async {
                let Some(raft) = raft else { return std::future::pending().await };
                self.clock().sleep(PROBE_INTERVAL).await;
                liveness::step("Raft to apply its committed entries", self.probe_raft(&raft)).await;
            };
            // Cancel safe: all arms only wait.
            tokio::select! {
                () = self.stop.cancelled() => return liveness.set_storage_error(false),
                _ = manager.changed() => {}
                () = probe_future => {}
            }
        }
    }

    async fn probe_raft(&self, raft: &RaftNode) {
        let mut apply_future = std::pin::pin!(raft.wait_until_committed_is_applied());
        // Stop waiting after a storage error. A full or hung disk is reported separately, and a watchdog restart would not fix it.
        while raft.storage_error().is_none() && self.clock().timeout(PROBE_INTERVAL, &mut apply_future).await.is_err() {
        }
    }
}
