//! Probes the tunnels to chosen nodes, and finds the direction in which one is blocked.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::time::{Duration, Instant};

use socket2::{Domain, Protocol, Socket, Type};

use super::remote_balancer_addresses;
use crate::error::{Error, Result};
use crate::kernel::ping::{measure_loss, ping_targets_within};
use crate::model::intent::OverlayIntent;
use crate::net::Net;
use crate::plan;
use crate::reconcile::linux::Linux;
use crate::state::NodeRecord;

const UDP_HEADER: usize = 8;
const LOSS_PERCENT_MIN: u16 = 10;

/// The result of pinging a node through the tunnel. A reply proves both directions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TunnelState {
    /// The ping through the tunnel got no reply.
    Silent,
    /// Packets of the network's MTU are lost.
    SmallPacketsOnly,
    /// Packets of every size pass.
    Working,
    /// Packets of every size pass, but a tenth or more are lost. Only [`Net::mark_lossy_tunnels`] finds that.
    Lossy,
}

impl Net {
    /// Pings the nodes with these data path addresses through the ingress network. Omits the nodes that are not on the ingress network yet.
    /// Blocks.
    ///
    /// # Errors
    /// The node's stored network state cannot be read, or the network's namespace is missing.
    pub fn probe_tunnels(&self, nodes: &[Ipv4Addr], timeout: Duration) -> Result<BTreeMap<Ipv4Addr, TunnelState>> {
        self.in_host_netns(|| {
            let mut tunnel_states = BTreeMap::new();
            let node_record = {
                // A ping into a half-configured tunnel would wait a second for the next ARP request.
                let _lock = self.paths.acquire_lock()?;
                self.load_node_record()?
            };
            let Some(node_record) = node_record else { return Ok(tunnel_states) };
            let Some(ingress_network) = node_record.intent.networks.iter().find(|network| network.ingress) else {
                return Ok(tunnel_states);
            };
            self.ping_balancers(&node_record, ingress_network, nodes, timeout, &mut tunnel_states)?;
            Ok(tunnel_states)
        })
    }

    /// As [`Net::probe_tunnels`], for callers that probe repeatedly. It does not wait for a network change in progress, and uses any shared
    /// overlay for a node that is not on the ingress network.
    ///
    /// # Errors
    /// The node's stored network state cannot be read, or a network's namespace is missing.
    pub fn ping_nodes(&self, nodes: &[Ipv4Addr], timeout: Duration) -> Result<BTreeMap<Ipv4Addr, TunnelState>> {
        let mut tunnel_states = BTreeMap::new();
        if nodes.is_empty() {
            return Ok(tunnel_states);
        }
        let Some(record) = self.load_node_record()? else { return Ok(tunnel_states) };
        let mut networks: Vec<_> = record.intent.networks.iter().filter(|it| it.lb_address.is_some()).collect();
        networks.sort_by_key(|network| !network.ingress);
        // A firewall can block encrypted and plain tunnels independently, so each kind is pinged, and the worse result counts.
        for is_encrypted in [false, true] {
            let mut states = BTreeMap::new();
            for network in networks.iter().filter(|network| network.encrypted == is_encrypted) {
                self.ping_balancers(&record, network, nodes, timeout, &mut states)?;
            }
            for (node, state) in states {
                tunnel_states.entry(node).and_modify(|worst| *worst = state.min(*worst)).or_insert(state);
            }
        }
        Ok(tunnel_states)
    }

    /// Sends a series of pings through each working tunnel of the ingress network, and marks those that lose some. Blocks for up to two
    /// seconds.
    ///
    /// # Errors
    /// As [`Net::ping_nodes`].
    pub fn mark_lossy_tunnels(
        &self,
        mut states: BTreeMap<Ipv4Addr, TunnelState>,
    ) -> Result<BTreeMap<Ipv4Addr, TunnelState>> {
        if !states.values().any(|state| *state == TunnelState::Working) {
            return Ok(states);
        }
        let Some(record) = self.load_node_record()? else { return Ok(states) };
        let Some(network) = record.intent.networks.iter().find(|it| it.ingress && it.lb_address.is_some()) else {
            return Ok(states);
        };
        let mut balancers = remote_balancer_addresses(&record, network);
        balancers.retain(|(node, _)| states.get(node) == Some(&TunnelState::Working));
        let (namespace, targets) = (plan::balancer_namespace(network), Vec::from_iter(balancers.iter().map(|it| it.1)));
        let losses = Linux::new(&self.paths)
            .run_in_namespace(&namespace, || measure_loss(&targets))?
            .map_err(|source| Error::Observe { what: "ping replies", place: namespace.to_string(), source })?;
        // A host that has rejoined also has the balancer of its former node, which never answers.
        let is_lossy = |balancer| losses.get(balancer).is_some_and(|percent| (LOSS_PERCENT_MIN..100).contains(percent));
        states.extend(balancers.iter().filter(|it| is_lossy(&it.1)).map(|it| (it.0, TunnelState::Lossy)));
        Ok(states)
    }

    /// Pings each of `nodes` that is on the network and not yet in `states`, and adds the results to `states`.
    fn ping_balancers(
        &self,
        record: &NodeRecord,
        network: &OverlayIntent,
        nodes: &[Ipv4Addr],
        timeout: Duration,
        states: &mut BTreeMap<Ipv4Addr, TunnelState>,
    ) -> Result<()> {
        let mut balancers = remote_balancer_addresses(record, network);
        balancers.retain(|(node, _)| nodes.contains(node) && !states.contains_key(node));
        if balancers.is_empty() {
            return Ok(());
        }
        let balancer_addresses: Vec<Ipv4Addr> = balancers.iter().map(|(_, balancer)| *balancer).collect();
        let (namespace, mtu) = (plan::balancer_namespace(network), record.overlay_mtu(network));
        let replies = Linux::new(&self.paths)
            .run_in_namespace(&namespace, || ping_targets_within(&balancer_addresses, mtu, timeout))?
            .map_err(|source| Error::Observe { what: "ping replies", place: namespace.to_string(), source })?;
        for (node, balancer) in balancers {
            let tunnel_state = match replies.get(&balancer) {
                None => TunnelState::Silent,
                Some(reply) if reply.large => TunnelState::Working,
                Some(_) => TunnelState::SmallPacketsOnly,
            };
            // If a node address has several ping results, keep the most successful one. A host that rejoined the swarm is also listed with
            // the load balancer address of its old node ID, which no longer responds.
            let best_state = states.entry(node).or_insert(tunnel_state);
            *best_state = tunnel_state.max(*best_state);
        }
        Ok(())
    }
}

/// Watches for a datagram from one host. The kernel's VXLAN socket holds the port, so this uses a raw socket, which gets
/// a copy of each datagram that has passed the firewall.
#[derive(Debug)]
pub struct MarkerListener(UdpSocket);

impl MarkerListener {
    /// Starts collecting the datagrams from `sender`.
    ///
    /// # Errors
    /// The socket cannot be opened, or there is no route to the sender.
    pub fn open(sender: Ipv4Addr) -> io::Result<Self> {
        let socket = UdpSocket::from(Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::UDP))?);
        socket.connect((sender, 0))?;
        Ok(Self(socket))
    }

    /// Blocks for up to `timeout` until a UDP probe packet arrives whose entire payload is the number `marker`. Returns true if one was
    /// received, including before this call.
    pub fn receives(&self, marker: u64, timeout: Duration) -> bool {
        let (deadline, mut packet) = (Instant::now() + timeout, [0; 128]);
        // A timeout of zero is an error, which ends the loop.
        while self.0.set_read_timeout(Some(deadline.saturating_duration_since(Instant::now()))).is_ok() {
            let Ok(length) = self.0.recv(&mut packet) else { continue };
            let payload_offset = usize::from(packet[0] & 0xf) * 4 + UDP_HEADER;
            if packet.get(payload_offset..length) == Some(&marker.to_be_bytes()[..]) {
                return true;
            }
        }
        false
    }
}
