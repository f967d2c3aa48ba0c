//! The Raft election timer, with pre-vote. openraft's own timer is off: it only detects silence, so it would have to be
//! long for busy hosts and short for dead leaders.
//!
//! A member becomes a candidate only after a pre-vote (Ongaro, Consensus: Bridging Theory and Practice, 9.6): a
//! majority must also have lost the leader, and have nothing newer in its log. So a busy host starts no election, and a
//! member that returns from a partition does not depose the leader. **A leader whose port refuses connections is
//! dead**, and is replaced as soon as its lease expires; one that is only silent is given [`Timing::leader_silence_timeout`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use futures::future::join_all;
use openraft::error::Fatal;
use openraft::network::RaftNetworkFactory;
use openraft::{LogId, Membership, Raft, RaftMetrics, ServerState};
use serde::{Deserialize, Serialize};
use skep_cluster_model::env::{AgentEnv, Clock};
use skep_cluster_model::timing::Timing;
use tokio::sync::watch;

use super::log::Log;
use super::network::{Network, PreVoteResponse};
use super::node::Leadership;
use super::types::{Node, RaftId, TypeConfig};

/// What a [`PreVote`] reveals about another member, even with one-way connectivity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PreVoteSignal {
    /// The member requested a pre-vote, so it is running and has no leader contact.
    Asks,
    /// The member responded that it is the leader.
    Leads,
}

/// When this member last had contact with a leader, or voted for a candidate.
#[derive(Debug, Clone)]
pub(super) struct LeaderContact {
    at: Arc<Mutex<Instant>>,
    signs: Arc<Mutex<BTreeMap<(PreVoteSignal, RaftId), Instant>>>,
    clock: Arc<dyn Clock>,
}

impl LeaderContact {
    /// Sets the last contact to now, so that the leader has time to reach a starting member.
    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        Self { at: Arc::new(Mutex::new(clock.instant())), signs: Arc::default(), clock }
    }

    pub(super) fn record_contact(&self) {
        *self.at.lock().unwrap_or_else(PoisonError::into_inner) = self.clock.instant();
    }

    fn record_pre_vote_signal(&self, signal: PreVoteSignal, member: RaftId) {
        self.signs.lock().unwrap_or_else(PoisonError::into_inner).insert((signal, member), self.clock.instant());
    }

    /// Whether `member` has sent the given pre-vote `signal` within the duration `max_age`.
    pub(super) fn has_recent_signal(&self, signal: PreVoteSignal, member: RaftId, max_age: Duration) -> bool {
        let received_at = self.signs.lock().unwrap_or_else(PoisonError::into_inner).get(&(signal, member)).copied();
        received_at.is_some_and(|received_at| self.clock.instant().saturating_duration_since(received_at) < max_age)
    }

    pub(super) fn time_since_contact(&self) -> Duration {
        self.clock.instant().saturating_duration_since(*self.at.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// The pre-vote request that a member sends before it starts an election.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct PreVote {
    /// The newest entry in the candidate's log.
    pub last_log_id: Option<LogId<RaftId>>,
}

/// A member's election state. Clones share it.
#[derive(Clone)]
pub(super) struct Elections {
    pub raft: Raft<TypeConfig>,
    pub log: Log,
    pub contact: LeaderContact,
    pub network: Network,
    pub leadership: watch::Receiver<Leadership>,
    /// Whether a leadership transfer is in progress, during which this member sends no heartbeats.
    pub handing_over: watch::Receiver<bool>,
    pub timing: Timing,
    pub env: AgentEnv,
}

impl Elections {
    /// Whether this member would vote for the candidate: it has no contact with a leader, and nothing newer in its log.
    pub(super) fn handle_pre_vote(&self, candidate: PreVote) -> PreVoteResponse {
        if self.leadership.borrow().leading {
            return PreVoteResponse::Leads;
        }
        let has_lost_leader = self.contact.time_since_contact() > self.timing.leader_lease_duration();
        if has_lost_leader && candidate.last_log_id >= self.log.last_log_id() {
            PreVoteResponse::Yes
        } else {
            PreVoteResponse::No
        }
    }

    /// Records that a [`PreVote`] request was received from the Raft member whose swarm node ID is `node_id`.
    pub(super) fn record_pre_vote_from(&self, node_id: &str) {
        let config = self.raft.metrics().borrow().membership_config.clone();
        for (id, _) in config.membership().nodes().filter(|(_, node)| node.node_id == node_id) {
            self.contact.record_pre_vote_signal(PreVoteSignal::Asks, *id);
        }
    }

    /// Whether exactly this member responds at the address in `node`. The probe has no side effects.
    pub(super) async fn is_member_reachable_at(&self, member: RaftId, node: &Node) -> bool {
        let connection = self.network.clone().new_client(member, node).await;
        let pre_vote_response =
            connection.request_pre_vote(PreVote { last_log_id: None }, self.timing.follower_response_timeout()).await;
        !matches!(pre_vote_response, PreVoteResponse::Gone | PreVoteResponse::Silent)
    }

    /// Whether another member reports being the leader.
    pub(super) async fn other_member_is_leader(&self) -> bool {
        let raft_metrics = self.raft.metrics().borrow().clone();
        let mut requests = Vec::new();
        for (id, node) in raft_metrics.membership_config.membership().nodes().filter(|(id, _)| **id != raft_metrics.id)
        {
            let mut network = self.network.clone();
            requests.push(async move {
                let connection = network.new_client(*id, node).await;
                connection.request_pre_vote(PreVote { last_log_id: None }, self.timing.heartbeat_interval()).await
            });
        }
        join_all(requests).await.contains(&PreVoteResponse::Leads)
    }

    /// Drives heartbeats and elections until openraft stops.
    pub(super) async fn run_election_timer(self) {
        while let Ok(delay) = self.heartbeat_or_start_election().await {
            self.env.clock.sleep(delay).await;
        }
    }

    /// Sends a heartbeat or starts an election if due. Returns the time until the next check.
    async fn heartbeat_or_start_election(&self) -> Result<Duration, Fatal<RaftId>> {
        let raft_metrics = self.raft.metrics().borrow().clone();
        let membership = raft_metrics.membership_config.membership();
        let other_voters: BTreeSet<RaftId> = membership.voter_ids().filter(|id| *id != raft_metrics.id).collect();
        if raft_metrics.state == ServerState::Leader {
            if !*self.handing_over.borrow() {
                self.raft.trigger().heartbeat().await?;
            }
            return Ok(self.timing.heartbeat_interval());
        }
        if !membership.voter_ids().any(|id| id == raft_metrics.id) {
            return Ok(self.timing.heartbeat_interval());
        }
        if other_voters.is_empty() {
            self.raft.trigger().elect().await?;
            return Ok(self.timing.heartbeat_interval());
        }
        let (time_without_leader, leader_lease) =
            (self.contact.time_since_contact(), self.timing.leader_lease_duration());
        if time_without_leader <= leader_lease {
            // Add jitter, so that the members do not all act at the same moment.
            return Ok(leader_lease.saturating_sub(time_without_leader) + self.random_jitter());
        }
        if self.should_start_election(&raft_metrics, other_voters).await {
            tracing::info!(term = raft_metrics.current_term + 1, "there is no leader: standing for election");
            self.raft.trigger().elect().await?;
            return Ok(self.timing.heartbeat_interval() + self.random_jitter());
        }
        Ok(self.random_jitter())
    }

    /// Whether the leader is gone or silent for long enough, and a majority would vote for this member.
    async fn should_start_election(&self, metrics: &RaftMetrics<RaftId, Node>, other_voters: BTreeSet<RaftId>) -> bool {
        let membership = metrics.membership_config.membership();
        let request = PreVote { last_log_id: self.log.last_log_id() };
        let peers = other_voters.into_iter().filter_map(|id| Some((id, membership.get_node(&id)?.clone())));
        let responses = join_all(peers.map(|(id, node)| {
            let mut network = self.network.clone();
            async move {
                (
                    id,
                    network
                        .new_client(id, &node)
                        .await
                        .request_pre_vote(request, self.timing.heartbeat_interval())
                        .await,
                )
            }
        }));
        let responses = responses.await;
        if self.contact.time_since_contact() <= self.timing.leader_lease_duration() {
            // Do not start an election. While the pre-vote requests were in flight, another Raft member became leader or received this
            // member's vote.
            return false;
        }
        let members_with_response = |expected_response: PreVoteResponse| {
            responses.iter().filter(move |(_, response)| *response == expected_response).map(|(id, _)| *id)
        };
        if let Some(leader) = members_with_response(PreVoteResponse::Leads).next() {
            self.contact.record_pre_vote_signal(PreVoteSignal::Leads, leader);
            // Do not start an election, because a member responded that it is still the leader. Its heartbeats are missing only because
            // this host is overloaded or the network path is broken.
            return false;
        }
        // With no leader at all, an election has failed, so there is no reason to wait.
        let is_leader_gone = metrics
            .current_leader
            .is_none_or(|leader| members_with_response(PreVoteResponse::Gone).any(|id| id == leader));
        let jitter_factor = self.env.random.within(1.0..1.3);
        let still_waits_for_leader = !is_leader_gone
            && self.contact.time_since_contact() < self.timing.leader_silence_timeout().mul_f64(jitter_factor);
        !still_waits_for_leader
            && is_majority(membership, &members_with_response(PreVoteResponse::Yes).chain([metrics.id]).collect())
    }

    fn random_jitter(&self) -> Duration {
        self.timing.heartbeat_interval().mul_f64(self.env.random.within(0.05..0.4))
    }
}

/// Whether `granted_votes` is a majority of every configuration, including both during joint consensus.
fn is_majority(membership: &Membership<RaftId, Node>, granted_votes: &BTreeSet<RaftId>) -> bool {
    membership.get_joint_config().iter().all(|voters| voters.intersection(granted_votes).count() * 2 > voters.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joint_consensus_needs_majority_of_both_configurations() {
        let nodes = |ids: &[u64]| ids.iter().map(|id| (*id, Node::default())).collect::<BTreeMap<_, _>>();
        let old = Membership::new(vec![BTreeSet::from([1, 2, 3])], nodes(&[1, 2, 3]));
        assert!(is_majority(&old, &BTreeSet::from([1, 3])));
        assert!(!is_majority(&old, &BTreeSet::from([1, 4, 5])));
        let both = vec![BTreeSet::from([1, 2, 3]), BTreeSet::from([3, 4, 5])];
        let joint = Membership::new(both, nodes(&[1, 2, 3, 4, 5]));
        assert!(!is_majority(&joint, &BTreeSet::from([1, 2, 3])));
        assert!(is_majority(&joint, &BTreeSet::from([1, 3, 4])));
    }
}
