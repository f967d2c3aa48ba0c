//! Inbound reachability check: a leader that the others cannot connect to transfers its leadership. Raft never notices
//! this case, since the leader opens the connections, but sessions and commands go the other way. So the leader asks
//! the others to connect back, on a new connection because firewalls let established ones through.
//!
//! **It transfers leadership only to a voter with two-way connectivity to a majority**, which therefore has no reason
//! to transfer it again. A voter that does not respond, or does not support the request, counts neither against the
//! leader nor for a successor.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use futures::future::join_all;
use skep_cluster_api::ReachRequest;
use skep_cluster_api::raft_membership_client::RaftMembershipClient;
use skep_cluster_transport::{ConnectionKind, manager_responds};
use tokio::sync::Mutex;

use super::node::{Member, RaftNode};
use super::types::RaftId;

/// Interval between checks. This and the following constants are in milliseconds, before scaling.
const CHECK_INTERVAL_MS: u64 = 3000;
/// Delay between one Raft member's failure to connect to the leader and the follow-up probe by all members.
const RECHECK_DELAY_MS: u64 = 500;
/// For this long after the leader's port was found blocked, missed node heartbeats are attributed to the blocked port.
const HEARTBEAT_GRACE_MS: u64 = 5000;
/// The pause after an attempt to transfer leadership, or after finding no successor.
const HANDOVER_COOLDOWN_MS: u64 = 30_000;

/// For each voter that responded, the members it can connect to.
type ReachabilityMap = BTreeMap<RaftId, Vec<RaftId>>;

/// Monitors whether other managers can reach this manager's port while it is leader.
pub struct ReachabilityMonitor {
    raft: Arc<RaftNode>,
    /// When the nodes' heartbeat grace period and the cooldown between leadership transfers end. This mutex stays locked during a whole
    /// reachability check.
    until: Mutex<Deadlines>,
    has_handed_over_for_space: Mutex<bool>,
}

#[derive(Default)]
struct Deadlines {
    heartbeat_grace: Option<Instant>,
    rest: Option<Instant>,
}

impl ReachabilityMonitor {
    /// Creates the monitor, which is shared across all of this member's terms.
    pub fn new(raft: Arc<RaftNode>) -> Self {
        Self { raft, until: Mutex::default(), has_handed_over_for_space: Mutex::default() }
    }

    /// Periodically checks the leader's inbound port and its disk, for as long as this future is polled.
    pub async fn run_periodic_checks(&self) {
        let port_checks = async {
            loop {
                self.sleep_scaled(CHECK_INTERVAL_MS).await;
                self.check_leader_reachability().await;
            }
        };
        let mut has_handed_over = self.has_handed_over_for_space.lock().await;
        tokio::join!(port_checks, self.raft.hand_over_when_disk_is_full(&mut has_handed_over));
    }

    /// Transfers Raft leadership if most managers cannot connect to this leader. Returns true if the nodes' heartbeat timeouts should be
    /// restarted, because the nodes could not reach this manager and can now reach it or its successor.
    pub async fn check_leader_reachability(&self) -> bool {
        let mut monitor_deadlines = self.until.lock().await;
        if self.raft.is_leader()
            && monitor_deadlines.rest <= Some(self.now())
            && self.hand_over_if_unreachable(&mut monitor_deadlines).await
        {
            monitor_deadlines.heartbeat_grace = Some(self.deadline_after(HEARTBEAT_GRACE_MS));
        }
        !self.raft.is_leader() || monitor_deadlines.heartbeat_grace > Some(self.now())
    }

    /// Transfers Raft leadership if most voters cannot connect to this leader. Returns true if a transfer was attempted, or if this
    /// leader's port was unreachable at first and has become reachable.
    async fn hand_over_if_unreachable(&self, deadlines: &mut Deadlines) -> bool {
        let (raft, local_id) = (&self.raft, self.raft.id);
        let voters: Vec<Member> = raft.members().into_iter().filter(|member| member.voter).collect();
        let Some(reporting_voter) = self.find_voter_unable_to_connect(&voters).await else { return false };
        self.sleep_scaled(RECHECK_DELAY_MS).await;
        let voter_ids: Vec<RaftId> = voters.iter().map(|voter| voter.raft_id).collect();
        let reachability_queries: Vec<_> =
            voters.iter().map(|voter| self.query_reachability(voter, &voter_ids)).collect();
        let responses = join_all(reachability_queries).await;
        let reachability: ReachabilityMap =
            voter_ids.iter().zip(responses).filter_map(|(id, response)| Some((*id, response?))).collect();
        if !raft.is_leader() || !is_unreachable_by_majority(local_id, voter_ids.len(), &reachability) {
            return can_reach(&reachability, reporting_voter, local_id);
        }
        deadlines.rest = Some(self.deadline_after(HANDOVER_COOLDOWN_MS));
        let successor = raft.most_up_to_date_member(
            voters
                .iter()
                .filter(|voter| is_eligible_successor(voter.raft_id, local_id, voter_ids.len(), &reachability)),
        );
        tracing::warn!(
            addr = raft.settings.addr.as_str(),
            successor = successor.map_or("none", |successor| successor.addr.as_str()),
            "most managers cannot connect to this leader: open its port in the firewall"
        );
        let Some(successor) = successor else { return false };
        if let Err(error) = raft.transfer_leadership_to(successor).await {
            tracing::warn!(%error, "cannot transfer raft leadership to another manager");
        }
        true
    }

    /// The first voter to respond, if it reports that it cannot connect to this member.
    async fn find_voter_unable_to_connect(&self, voters: &[Member]) -> Option<RaftId> {
        // Skip the check with fewer than three voters: the other voter could not lead without connecting to this one.
        if voters.len() < 3 {
            return None;
        }
        let local_id = self.raft.id;
        for voter in voters {
            // Rescheduling a dead node's tasks waits for this check, so skip voters that may be dead.
            if voter.raft_id != local_id
                && self
                    .raft
                    .has_member_responded_within(voter.raft_id, self.raft.settings.timing.follower_response_timeout())
                && let Some(reachable_ids) = self.query_reachability(voter, &[local_id]).await
            {
                return reachable_ids.is_empty().then_some(voter.raft_id);
            }
        }
        None
    }

    /// Asks a voter which of `ids` it can connect to; `None` if it does not respond.
    async fn query_reachability(&self, voter: &Member, ids: &[RaftId]) -> Option<Vec<RaftId>> {
        if voter.raft_id == self.raft.id {
            return Some(self.raft.probe_members(ids).await);
        }
        let settings = &self.raft.settings;
        let channel = settings.peers.channel(&voter.addr).ok()?;
        let mut client = RaftMembershipClient::new(channel);
        let reach_request = client.reach(ReachRequest { raft_ids: ids.to_vec() });
        let reachability_response = self
            .raft
            .with_timeout(
                settings.timing.reachability_timeout() + settings.timing.follower_response_timeout(),
                reach_request,
            )
            .await;
        Some(reachability_response.ok()?.ok()?.into_inner().raft_ids)
    }

    fn now(&self) -> Instant {
        self.raft.settings.env.clock.instant()
    }

    fn deadline_after(&self, ms: u64) -> Instant {
        self.now() + self.raft.settings.timing.scaled_millis(ms)
    }

    async fn sleep_scaled(&self, ms: u64) {
        self.raft.settings.env.clock.sleep(self.raft.settings.timing.scaled_millis(ms)).await;
    }
}

impl RaftNode {
    /// Which of these members respond on a new connection. This member itself always counts as reachable.
    pub(super) async fn probe_members(&self, ids: &[RaftId]) -> Vec<RaftId> {
        let mut members = self.members();
        members.retain(|member| ids.contains(&member.raft_id));
        let member_probes: Vec<_> = members.iter().map(|member| self.probe_on_new_connection(member)).collect();
        join_all(member_probes).await.into_iter().flatten().collect()
    }

    async fn probe_on_new_connection(&self, member: &Member) -> Option<RaftId> {
        if member.raft_id == self.id {
            return Some(self.id);
        }
        let channel = self.settings.peers.channel_of_kind(&member.addr, ConnectionKind::Alone).ok()?;
        self.with_timeout(self.settings.timing.reachability_timeout(), manager_responds(channel))
            .await
            .ok()?
            .then_some(member.raft_id)
    }
}

fn can_reach(reachability: &ReachabilityMap, from: RaftId, to: RaftId) -> bool {
    reachability.get(&from).is_some_and(|ids| ids.contains(&to))
}

/// Whether a majority of the voters report that they cannot connect to the leader.
fn is_unreachable_by_majority(leader: RaftId, voter_count: usize, reachability: &ReachabilityMap) -> bool {
    reachability.values().filter(|reachable_ids| !reachable_ids.contains(&leader)).count() * 2 > voter_count
}

/// Whether voter `id` can replace an unreachable leader: it must have two-way connectivity with a majority, and the leader must be able to
/// connect to it. The second condition avoids replacing a leader that is merely overloaded, because such a leader cannot open connections
/// in time either.
fn is_eligible_successor(id: RaftId, leader: RaftId, voter_count: usize, reachability: &ReachabilityMap) -> bool {
    let connected_voters = reachability
        .keys()
        .filter(|other| can_reach(reachability, id, **other) && can_reach(reachability, **other, id));
    can_reach(reachability, leader, id) && connected_voters.count() * 2 > voter_count
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The possible successors of the first of three members; each string lists the IDs that one member can reach.
    fn successors(reachable: &[&str]) -> Vec<RaftId> {
        let ids =
            reachable.iter().map(|digits| digits.bytes().map(|digit| u64::from(digit - b'0')).collect::<Vec<_>>());
        let reached: ReachabilityMap = (1..).zip(ids).collect();
        (1..=3)
            .filter(|id| is_unreachable_by_majority(1, 3, &reached) && is_eligible_successor(*id, 1, 3, &reached))
            .collect()
    }

    #[test]
    fn raft_leader_with_blocked_port_picks_only_successors_connected_to_a_majority() {
        assert_eq!(successors(&["123", "23", "23"]), [2, 3]);
        assert!(successors(&["123", "23", "123"]).is_empty(), "one can call it");
        assert!(successors(&["123", "23"]).is_empty(), "one is gone");
        assert!(successors(&["1", "23", "23"]).is_empty(), "it is busy");
        assert!(successors(&["1", "2", "3"]).is_empty(), "all ports are closed");
        assert!(successors(&["13", "23", "3"]).is_empty(), "two are");
        assert!(successors(&["123", "2", "3"]).is_empty(), "the others cannot call out");
    }
}
