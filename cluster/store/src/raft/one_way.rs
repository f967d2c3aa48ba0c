//! Explains a missing leader when managers are not lost: only one can connect to the other (as behind a firewall), one
//! refuses the other, or their addresses have changed.

use std::time::Duration;

use super::election::PreVoteSignal;
use super::node::{Member, RaftNode};
use super::types::RaftId;

const FIREWALL_ADVICE: &str = "Open that TCP port to all nodes, in the firewalls of the machines and between them.";

impl RaftNode {
    /// Whether a member has sent a pre-vote request here within `limit`.
    pub fn has_sent_pre_vote(&self, member: RaftId, limit: Duration) -> bool {
        self.elections.contact.has_recent_signal(PreVoteSignal::Asks, member, limit)
    }

    /// Whether connectivity with the Raft peer `member` is one-way: it recently sent this manager a pre-vote request, but does not respond
    /// to this manager's requests.
    pub fn has_inbound_only_connectivity(&self, member: RaftId) -> bool {
        self.has_sent_pre_vote(member, self.settings.timing.leader_silence_timeout())
            && !self.is_member_reachable(member)
    }

    /// Explains why the first attempt to reach the leader at `attempted_addr` failed, if there was recent leader contact.
    pub fn leader_unreachable_message(&self, attempted_addr: &str) -> Option<String> {
        let local_addr = &self.settings.addr;
        (self.elections.contact.time_since_contact() <= self.settings.timing.leader_silence_timeout()).then(|| {
            format!("The manager at {local_addr} cannot connect to the leader at {attempted_addr}. If this goes on: {FIREWALL_ADVICE}")
        })
    }

    /// Returns an error message for the case where there is no leader because a connection to another running manager was recently rejected
    /// by either side. Either of the two managers may be the one with outdated state.
    pub fn refusal_message(&self) -> Option<String> {
        self.members().iter().find_map(|Member { raft_id, addr, .. }| {
            let (reason, local_addr) = (self.liveness.recent_refusal(*raft_id)?, &self.settings.addr);
            Some(format!(
                "The manager at {local_addr} finds no leader. The manager at {addr} is running, but the connection is not \
                 accepted: {reason}. Run \"skep node ls\" there. If that shows this swarm and both clocks are right, the \
                 node at {local_addr} is outdated, as after a restore of its disk: it must leave the swarm and join it again."
            ))
        })
    }

    /// Explains a missing leader if this manager has an address that the others do not know yet.
    pub fn moved_address_message(&self) -> Option<String> {
        let (members, new_addr) = (self.members(), &self.settings.addr);
        let old_addr = &members.iter().find(|member| member.raft_id == self.id())?.addr;
        (old_addr != new_addr && members.len() > 1).then(|| {
            format!(
                "This manager has moved from {old_addr} to {new_addr}. If the others have moved too, they are not lost: give {} of \
                 the {} managers the old address back until \"skep node ls\" shows all as reachable.",
                members.len() / 2,
                members.len()
            )
        })
    }

    /// Explains a missing leader if the cause is a blocked port rather than lost managers. `attempted_addr` is the address to
    /// which forwarding failed.
    pub fn blocked_port_message(&self, attempted_addr: Option<&str>) -> Option<String> {
        let (peer_contact, timing, local_addr) = (&self.elections.contact, self.settings.timing, &self.settings.addr);
        if peer_contact.time_since_contact() <= timing.leader_silence_timeout() {
            let addr = self.leadership().borrow().leader.clone()?.addr;
            let has_recent_contact = attempted_addr == Some(addr.as_str())
                && peer_contact.time_since_contact() <= timing.leader_lease_duration();
            return has_recent_contact.then(|| {
                format!(
                    "The swarm has a leader, but the manager at {local_addr} cannot connect to it at {addr}. {FIREWALL_ADVICE}"
                )
            });
        }
        let members = self.members();
        let claims_leadership = |member: &&Member| {
            peer_contact.has_recent_signal(PreVoteSignal::Leads, member.raft_id, timing.leader_lease_duration())
        };
        if let Some(Member { addr, .. }) = members.iter().find(claims_leadership) {
            return Some(format!(
                "The swarm has a leader ({addr}), but it cannot connect to the manager at {local_addr}. {FIREWALL_ADVICE} Until then, use \
                 another manager."
            ));
        }
        let addr = &members.iter().find(|member| self.has_inbound_only_connectivity(member.raft_id))?.addr;
        Some(format!(
            "The swarm does not have a leader. A manager is online, but does not answer at {addr}. {FIREWALL_ADVICE}"
        ))
    }
}
