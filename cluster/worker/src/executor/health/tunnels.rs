//! Chooses the nodes to ping, and judges their tunnels by the replies. A round's size does not grow with the swarm.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use skep_cluster_api::NodeHealth;
use skep_cluster_model::NodeId;
use skep_cluster_model::executor::Finding;
use skep_cluster_model::problem_kind::Kind;
use skep_net::TunnelState;

/// How many nodes are pinged in one tunnel health check, in addition to those that failed their last ping.
const ROUTINE_MAX: usize = 16;
/// How many nodes that failed their last ping are pinged in a round.
const FAILING_MAX: usize = 48;
/// A tunnel is reported as faulty after this many failed ping rounds in a row.
const FAILURES_MIN: u8 = 3;

/// The results of one round of pings, by each peer's data path address.
pub(super) type Replies = BTreeMap<Ipv4Addr, TunnelState>;

#[derive(Default)]
pub(super) struct TunnelTracker {
    /// The overlay tunnels to other nodes. `None` until this node knows its networks.
    tunnels: Option<Vec<Tunnel>>,
    round: u64,
}

struct Tunnel {
    node: NodeId,
    address: Ipv4Addr,
    /// The last round in which this tunnel was chosen for a ping.
    round: u64,
    /// The last ping result, and the number of consecutive rounds in which the tunnel has worked, or has failed in any way.
    result: Option<(TunnelState, u8)>,
}

impl Tunnel {
    fn is_failing(&self) -> bool {
        self.result.is_some_and(|(state, _)| state != TunnelState::Working)
    }

    fn verdict(&self) -> Option<TunnelState> {
        self.result
            .filter(|(_, consecutive_count)| !self.is_failing() || *consecutive_count >= FAILURES_MIN)
            .map(|(tunnel_state, _)| tunnel_state)
    }
}

impl TunnelTracker {
    /// Starts a ping round and returns its targets among `peers`. The peers that were pinged least recently come first, and ties keep their
    /// order.
    pub(super) fn next_targets(&mut self, peers: Option<Vec<(NodeId, Ipv4Addr)>>) -> Vec<Ipv4Addr> {
        let previous_state = self.tunnels.take().into_iter().flatten();
        let previous_state: BTreeMap<_, _> = previous_state
            .map(|previous_tunnel| {
                ((previous_tunnel.node, previous_tunnel.address), (previous_tunnel.round, previous_tunnel.result))
            })
            .collect();
        let to_tunnel = |peer: (NodeId, Ipv4Addr)| {
            let (last_ping_round, result) = previous_state.get(&peer).copied().unwrap_or_default();
            Tunnel { node: peer.0, address: peer.1, round: last_ping_round, result }
        };
        self.tunnels = peers.map(|peers| peers.into_iter().map(to_tunnel).collect());
        self.round += 1;
        let mut ping_queue: Vec<&mut Tunnel> = self.tunnels.iter_mut().flatten().collect();
        ping_queue.sort_by_key(|tunnel| tunnel.round);
        let (failing_tunnels, other_tunnels): (Vec<_>, Vec<_>) =
            ping_queue.into_iter().partition(|tunnel| tunnel.is_failing());
        let mut ping_targets = Vec::new();
        for tunnel in failing_tunnels.into_iter().take(FAILING_MAX).chain(other_tunnels.into_iter().take(ROUTINE_MAX)) {
            tunnel.round = self.round;
            ping_targets.push(tunnel.address);
        }
        ping_targets
    }

    pub(super) fn record(&mut self, replies: &Replies) {
        for tunnel in self.tunnels.iter_mut().flatten() {
            let Some(&state) = replies.get(&tunnel.address) else { continue };
            let continues = tunnel.is_failing() == (state != TunnelState::Working);
            let repeat_count = tunnel.result.filter(|_| continues).map_or(0, |(_, repeat_count)| repeat_count);
            tunnel.result = Some((state, repeat_count.saturating_add(1)));
        }
    }

    /// The tunnels that lose a part of their packets.
    pub(super) fn findings(&self) -> impl Iterator<Item = Finding> {
        self.tunnels.iter().flatten().filter_map(|tunnel| {
            let (cause, remedy) = match tunnel.verdict()? {
                TunnelState::Lossy => {
                    ("a tenth or more of the overlay packets are lost", "check the links with `ping` and `ip -s link`")
                }
                TunnelState::SmallPacketsOnly => (
                    "large overlay packets are lost",
                    "give the links between the nodes one MTU, or networks a smaller one: see `skep network doctor`",
                ),
                _ => return None,
            };
            let mut finding = Finding::new(Kind::Tunnel, &tunnel.node, cause.to_owned());
            remedy.clone_into(&mut finding.remedy);
            Some(finding)
        })
    }

    /// The part of the node's health report that describes its overlay tunnels.
    pub(super) fn report(&self) -> NodeHealth {
        let tunnels_with_verdict =
            |tunnel_state| self.tunnels.iter().flatten().filter(move |tunnel| tunnel.verdict() == tunnel_state);
        NodeHealth {
            dead_tunnels: tunnels_with_verdict(Some(TunnelState::Silent))
                .map(|tunnel| tunnel.node.to_string())
                .collect(),
            tunnels_incomplete: self.tunnels.is_none() || tunnels_with_verdict(None).next().is_some(),
            ..NodeHealth::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use skep_net::TunnelState::{Lossy, Silent, SmallPacketsOnly, Working};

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
        assert!(narrow.dead_tunnels.is_empty() && tracker.findings().count() == 1);
    }

    #[test]
    fn tunnel_that_fails_in_any_way_three_times_in_a_row_is_reported() {
        let mut tracker = TunnelTracker::default();
        let counts = [Lossy, Working, Lossy, Silent, Lossy, Working].map(|state| {
            round(&mut tracker, 1, |_| state);
            tracker.findings().count()
        });
        assert_eq!(counts, [0, 0, 0, 0, 1, 0]);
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
