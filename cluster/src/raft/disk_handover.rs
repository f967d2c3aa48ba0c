//! A leader whose disk is full transfers its leadership, since it could not even replace a failed task.

use super::node::{Member, RaftNode};
use crate::store::Store;

/// This and the retry interval are in milliseconds, before scaling.
const CHECK_INTERVAL_MS: u64 = 3000;
const RETRY_INTERVAL_MS: u64 = 30_000;

impl RaftNode {
    /// Transfers the leadership if the disk is full. Runs during one term, for as long as it is polled.
    ///
    /// `has_handed_over` outlives the term, so that leadership does not pass around in circles if all disks fill at once.
    pub(super) async fn hand_over_when_disk_is_full(&self, has_handed_over: &mut bool) {
        let sleep = |ms| self.settings.env.clock.sleep(self.settings.timing.scaled_millis(ms));
        loop {
            sleep(CHECK_INTERVAL_MS).await;
            let is_disk_full = self.disk_space.disk_full_error().is_some();
            *has_handed_over &= is_disk_full;
            if !is_disk_full || *has_handed_over || !self.is_leader() {
                continue;
            }
            let Some(successor) = self.successor_with_disk_space() else { continue };
            tracing::warn!(successor = successor.addr, "this leader's disk is full: transferring the leadership");
            // Set the flag before the transfer, because success ends the term and drops this future.
            *has_handed_over = true;
            if let Err(error) = self.transfer_leadership_to(&successor).await {
                tracing::warn!(%error, "cannot transfer raft leadership to another manager");
                sleep(RETRY_INTERVAL_MS).await;
                *has_handed_over = false;
            }
        }
    }

    /// The member to transfer the leadership to. `None` unless the other voters can commit without this one.
    fn successor_with_disk_space(&self) -> Option<Member> {
        let view = self.view();
        let voters = Vec::from_iter(self.members().into_iter().filter(|member| member.voter));
        let can_write = |member: &Member| {
            view.node(&member.node_id).is_some_and(|node| {
                !node.is_unready() && node.manager_status.as_ref().is_some_and(|status| status.trouble.is_empty())
            })
        };
        let writable_voters = Vec::from_iter(
            voters.iter().filter(|it| it.raft_id != self.id && self.is_member_reachable(it.raft_id) && can_write(it)),
        );
        self.most_up_to_date_member(writable_voters.iter().copied())
            .filter(|_| writable_voters.len() > voters.len() / 2)
            .cloned()
    }
}
