//! Chooses the nodes to ping, and judges their tunnels by the replies. A round's size does not grow with the swarm.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use skep_cluster::api::NodeHealth;
use skep_cluster::model::NodeId;
use skep_net::TunnelState;

/// How many nodes are pinged in a round, apart from those that failed their last ping.
const ROUTINE_MAX: usize = 16;
/// How many of those are.
const FAILING_MAX: usize = 48;
/// A tunnel is reported after this many failed rounds in a row.
const FAILURES_MIN: u8 = 3;

/// The results of one round, by data path address.
pub(super) type Replies = BTreeMap<Ipv4Addr, TunnelState>;

#[derive(Default)]
pub(super) struct TunnelTracker {
    /// `None` until the node knows its networks.
    tunnels: Option<Vec<Tunnel>>,
    round: u64,
}

struct Tunnel {
    node: NodeId,
    address: Ipv4Addr,
    /// The last round that chose it.
    round: u64,
    /// The last result, and how often it came in a row.
    result: Option<(TunnelState, u8)>,
}

impl Tunnel {
    fn is_failing(&self) -> bool {
        self.result.is_some_and(|(state, _)| state != TunnelState::Working)
    }

    fn verdict(&self) -> Option<TunnelState> {
        self.result.filter(|(_, count)| !self.is_failing() || *count >= FAILURES_MIN).map(|(state, _)| state)
    }
}

impl TunnelTracker {
    /// Starts a round among `peers`. Those that have waited longest come first, and otherwise the order is kept.
    pub(super) fn next_targets(&mut self, peers: Option<Vec<(NodeId, Ipv4Addr)>>) -> Vec<Ipv4Addr> {
        let known = self.tunnels.take().into_iter().flatten();
        let known: BTreeMap<_, _> = known.map(|it| ((it.node, it.address), (it.round, it.result))).collect();
        let to_tunnel = |peer: (NodeId, Ipv4Addr)| {
            let (round, result) = known.get(&peer).copied().unwrap_or_default();
            Tunnel { node: peer.0, address: peer.1, round, result }
        };
        self.tunnels = peers.map(|peers| peers.into_iter().map(to_tunnel).collect());
        self.round += 1;
        let mut queue: Vec<&mut Tunnel> = self.tunnels.iter_mut().flatten().collect();
        queue.sort_by_key(|tunnel| tunnel.round);
        let (failing, others): (Vec<_>, Vec<_>) = queue.into_iter().partition(|tunnel| tunnel.is_failing());
        let mut targets = Vec::new();
        for tunnel in failing.into_iter().take(FAILING_MAX).chain(others.into_iter().take(ROUTINE_MAX)) {
            tunnel.round = self.round;
            targets.push(tunnel.address);
        }
        targets
    }

    pub(super) fn record(&mut self, replies: &Replies) {
        for tunnel in self.tunnels.iter_mut().flatten() {
            let Some(state) = replies.get(&tunnel.address) else { continue };
            let count = tunnel.result.filter(|(last, _)| last == state).map_or(0, |(_, count)| count);
            tunnel.result = Some((*state, count.saturating_add(1)));
        }
    }

    /// The tunnels' part of a report.
    pub(super) fn report(&self) -> NodeHealth {
        let with = |verdict| self.tunnels.iter().flatten().filter(move |tunnel| tunnel.verdict() == verdict);
        let narrow: Vec<String> = with(Some(TunnelState::SmallPacketsOnly)).map(|it| it.address.to_string()).collect();
        let error = format!("large packets are lost (see `skep network doctor`) in tunnels to {}", narrow.join(", "));
        NodeHealth {
            dead_tunnels: with(Some(TunnelState::Silent)).map(|tunnel| tunnel.node.to_string()).collect(),
            tunnels_incomplete: self.tunnels.is_none() || with(None).next().is_some(),
            failed_features: (!narrow.is_empty()).then(|| ("overlay MTU".to_owned(), error)).into_iter().collect(),
            ..NodeHealth::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use skep_net::TunnelState::{Silent, SmallPacketsOnly, Working};

    use super::*;

    fn round(tracker: &mut TunnelTracker, nodes: u32, state: impl Fn(u32) -> TunnelState) -> NodeHealth {
        let peers = (0..nodes).map(|number| (number.to_string().into(), number.into()));
        let targets = tracker.next_targets(Some(peers.collect()));
        assert!(targets.len() <= 64);
        tracker.record(&targets.into_iter().map(|address| (address, state(address.into()))).collect());
        tracker.report()
    }

    #[test]
    fn tunnel_is_dead_after_three_missed_pings_until_reply_or_node_removal() {
        let mut tracker = TunnelTracker::default();
        assert!(tracker.report().tunnels_incomplete);
        let states = [Silent, Working, Silent, Silent, Silent, Working, Silent, Silent, Silent];
        let reports = states.map(|state| round(&mut tracker, 1, |_| state));
        assert_eq!(reports.each_ref().map(|it| it.dead_tunnels.len()), [0, 0, 0, 0, 1, 0, 0, 0, 1]);
        assert_eq!(reports.map(|it| u8::from(it.tunnels_incomplete)), [1, 0, 1, 1, 0, 0, 1, 1, 0]);
        assert_eq!(round(&mut tracker, 0, |_| Silent), NodeHealth::default());
        let [.., narrow] = [SmallPacketsOnly; 3].map(|state| round(&mut tracker, 1, |_| state));
        assert!(narrow.dead_tunnels.is_empty() && narrow.failed_features["overlay MTU"].ends_with("0.0.0.0"));
    }

    #[test]
    fn tunnel_health_probes_cover_1000_nodes_in_small_batches() {
        let mut tracker = TunnelTracker::default();
        for _ in 0..70 {
            round(&mut tracker, 1000, |node| if node % 10 == 9 { Silent } else { Working });
        }
        let report = tracker.report();
        assert_eq!((report.dead_tunnels.len(), report.tunnels_incomplete), (100, false));
    }
}
