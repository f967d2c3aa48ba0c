//! A leader whose disk is full transfers its leadership, since it could not even replace a failed task.

use super::node::{Member, RaftNode};
use crate::Store;

/// How often the Raft leader checks whether its disk is full. Like `RETRY_INTERVAL_MS`, it is in milliseconds, before `scaled_millis` is
/// applied.
const CHECK_INTERVAL_MS: u64 = 3000;
const RETRY_INTERVAL_MS: u64 = 30_000;

impl RaftNode {
    /// Transfers the leadership if the disk is full. Runs during one term, for as long as it is polled.
    ///
    /// The caller keeps `has_handed_over` across Raft terms, so that this manager gives up leadership only once while its disk stays full.
    /// Otherwise leadership would rotate endlessly if the disks of all managers were full.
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
            // Set `has_handed_over` before transferring leadership. A successful transfer ends this Raft term and drops this future, so
            // code after the transfer may never run.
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
        let writable_voters =
            Vec::from_iter(voters.iter().filter(|voter| {
                voter.raft_id != self.id && self.is_member_reachable(voter.raft_id) && can_write(voter)
            }));
        self.most_up_to_date_member(writable_voters.iter().copied())
            .filter(|_| writable_voters.len() > voters.len() / 2)
            .cloned()
    }
}
