//! Readiness and metrics of this node's swarm role, for components outside the agent.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use prometheus_client::registry::Registry;
use tokio::sync::watch;

use super::local::SwarmStatus;

/// The addresses on which a swarm member listens and the peers that connect to it. A host firewall has to allow these.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberAddresses {
    /// The host's local address for the overlay tunnels. Behind NAT, it differs from the advertised address.
    pub data_path: IpAddr,
    /// The host's address for the manager port, if the node is a manager.
    pub manager: Option<SocketAddr>,
    /// The TCP port on which every node listens.
    pub node_port: u16,
    /// The IP addresses of this node's peers. On a worker these are the managers; on a manager they are all other swarm nodes.
    pub peers: BTreeSet<IpAddr>,
    /// Whether the node has a session with the leader. Until it has one, `peers` may be incomplete.
    pub has_session: bool,
}

/// A handle to the status of an agent's node, available once the agent runs. Clones share it.
#[derive(Clone, Default)]
pub struct Vitals(pub(super) watch::Sender<Option<SwarmStatus>>);

impl Vitals {
    /// Waits until the agent serves its socket, regardless of swarm membership.
    pub async fn wait_until_started(&self) {
        let mut status_receiver = self.0.subscribe();
        // Cannot fail: `self` holds the sender.
        status_receiver.wait_for(Option::is_some).await.ok();
    }

    /// `None` unless the node is an active member of a swarm.
    pub fn member_addresses(&self) -> Option<MemberAddresses> {
        let Some(SwarmStatus::Member(active_node)) = self.0.borrow().clone() else { return None };
        active_node.member_addresses()
    }

    /// Why this node is not fully functional in a swarm; `None` if it is.
    pub fn unready_reason(&self) -> Option<String> {
        let status = self.0.borrow().clone();
        match status {
            None => Some("the agent is starting".to_owned()),
            Some(SwarmStatus::Outside) => Some("this node is in no swarm".to_owned()),
            Some(SwarmStatus::Locked) => Some(super::NodeError::Locked.to_string()),
            Some(SwarmStatus::Damaged(reason)) => Some(reason),
            Some(SwarmStatus::Member(active_node)) => {
                active_node.health_error().or_else(|| active_node.health.serving_error())
            }
        }
    }

    /// What the checks of this node's host have found and reported to `status`, each as `kind: cause`.
    pub fn host_findings(&self) -> Vec<String> {
        let Some(SwarmStatus::Member(active_node)) = self.0.borrow().clone() else { return Vec::new() };
        let findings = active_node.health.findings().into_iter().flat_map(|it| it.findings);
        findings.filter(|it| it.subject.is_empty()).map(|it| format!("{}: {}", it.kind, it.cause)).collect()
    }

    /// Registers the current metrics: Raft's on a manager, and the whole swarm's on the leader.
    pub fn register_metrics(&self, registry: &mut Registry) {
        let status = self.0.borrow().clone();
        if let Some(SwarmStatus::Member(active_node)) = status {
            active_node.register_metrics(registry);
        }
    }
}
