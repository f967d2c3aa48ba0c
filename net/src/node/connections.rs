//! Deletes the conntrack entries that are stale after a rule change. Staleness follows from the current state alone;
//! the change only says where to look.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use skep_common::PortProtocol;

use super::udp_conntrack;
use crate::files::NetPaths;
use crate::kernel::nft::conntrack::Connection;
use crate::model::intent::{NodeIntent, OverlayEndpoint, OverlayIntent};
use crate::model::op::Op;
use crate::model::results::Endpoint;
use crate::model::{Layer, NetnsId};
use crate::net::flush_untranslated_udp;
use crate::reconcile::linux::Linux;
use crate::state::{NodeRecord, State};
use crate::{plan, ports};

/// How long a draining backend has for its first reply to a UDP client, which would be lost once the client is moved. A
/// client without a reply by then is assumed to expect none, like a sender of logs or metrics.
const FIRST_REPLY_GRACE: Duration = Duration::from_millis(250);

/// Whether the operations change the rules for routed packets in a namespace.
pub(super) fn ops_change_packet_rules(ops: &[Op], netns: &NetnsId) -> bool {
    ops.iter().any(|op| match op {
        Op::SetFirewall { netns: op_netns, ruleset, .. } | Op::AmendFirewall { netns: op_netns, ruleset, .. } => {
            op_netns == netns && ruleset.layer != Layer::Frames
        }
        _ => false,
    })
}

/// Conntrack entries that may be stale after a change. A busy host tracks half a million, and a scan takes the kernel a
/// tenth of a second, so deletion is deferred until no starting or stopping container waits for it.
#[derive(Debug)]
pub(super) struct StaleConnections {
    state: State,
    /// All backends that were removed or started draining since the last flush, if known.
    lost: Option<Vec<OverlayEndpoint>>,
    changed: BTreeSet<NetnsId>,
    /// The namespaces in which UDP flows may be misrouted, see [`udp_conntrack`].
    misleading: BTreeSet<NetnsId>,
}

impl StaleConnections {
    /// Prepares the cleanup of stale conntrack entries. It covers the host's network namespace and each load balancer's, if `is_changed`
    /// returns true for that namespace.
    pub(super) fn new(
        state: &State,
        lost_backends: Option<Vec<OverlayEndpoint>>,
        is_changed: impl Fn(&NetnsId) -> bool,
    ) -> Self {
        let balancer_namespaces =
            state.node.iter().flat_map(|node| &node.intent.networks).map(plan::balancer_namespace);
        let changed_namespaces = balancer_namespaces.chain([NetnsId::Host]).filter(is_changed).collect();
        Self { state: state.clone(), lost: lost_backends, changed: changed_namespaces, misleading: BTreeSet::new() }
    }

    /// Extends the conntrack cleanup to UDP flows in `misrouted_namespaces`, the network namespaces in which a flow may still be translated
    /// to an outdated destination.
    pub(super) fn with_udp_flows(self, misrouted_namespaces: BTreeSet<NetnsId>) -> Self {
        Self { misleading: misrouted_namespaces, ..self }
    }

    /// Also checks the conntrack entries of UDP flows in all changed namespaces, for when the exact change is unknown.
    pub(super) fn with_all_udp_flows(self) -> Self {
        Self { misleading: self.changed.clone(), ..self }
    }

    /// Moves the conntrack cleanup for removed load balancer backends and misrouted UDP flows out of `self` and returns it. That cleanup
    /// can run in the background, because stopping a task does not depend on it.
    fn take_background_work(&mut self) -> Option<Self> {
        let intent = &self.state.node.as_ref()?.intent;
        let removed_backends = self
            .lost
            .as_mut()
            .map(|endpoints| endpoints.extract_if(.., |endpoint| !is_endpoint_reachable(intent, endpoint)).collect());
        let (removed_backends, misrouted_namespaces): (Vec<_>, _) =
            (removed_backends.unwrap_or_default(), std::mem::take(&mut self.misleading));
        let changed_namespaces = self.changed.iter().filter(|netns| **netns != NetnsId::Host).cloned().collect();
        let has_work = !removed_backends.is_empty() || !misrouted_namespaces.is_empty();
        has_work.then(|| Self {
            state: self.state.clone(),
            lost: Some(removed_backends),
            changed: changed_namespaces,
            misleading: misrouted_namespaces,
        })
    }

    /// Deletes the stale conntrack entries.
    pub(super) fn flush(self, kernel_handle: &mut Linux) {
        let Some(node) = &self.state.node else { return };
        let at_host = node.ingress_gateway_address.is_some() && self.changed.contains(&NetnsId::Host);
        let udp_ports = if at_host { node.intent.services.published_ports(PortProtocol::Udp) } else { Vec::new() };
        let run_pass = |is_final_pass, kernel_handle: &mut Linux| {
            let drain_pass = DrainPass { is_last: is_final_pass, has_spared: Cell::new(false) };
            flush_lost_backend_connections(node, kernel_handle, self.lost.as_deref(), &self.changed, &drain_pass);
            flush_local_udp_flows(&self.state, node, &udp_ports, &drain_pass, kernel_handle);
            drain_pass.has_spared.get()
        };
        let has_deferred_flows = run_pass(false, kernel_handle);
        udp_conntrack::flush_misrouted_udp_flows(&self.state, node, &self.misleading, kernel_handle);
        // Make conntrack treat existing senders to the mesh's UDP ports as new flows.
        flush_untranslated_udp(&udp_ports, kernel_handle);
        if has_deferred_flows {
            thread::sleep(FIRST_REPLY_GRACE);
            run_pass(true, kernel_handle);
        }
    }
}

/// One pass over the connections of draining backends.
struct DrainPass {
    /// Whether this is the final scan of the conntrack entries of draining backends. It runs after the backends have had
    /// [`FIRST_REPLY_GRACE`] to answer new UDP clients.
    is_last: bool,
    has_spared: Cell<bool>,
}

impl DrainPass {
    /// Whether this connection should move to another backend now.
    fn should_move_connection(&self, connection: &Connection) -> bool {
        let awaits_first_reply = connection.is_udp() && !connection.has_reply && !self.is_last;
        self.has_spared.set(self.has_spared.get() || awaits_first_reply);
        connection.is_udp() && !awaits_first_reply
    }
}

/// Deletes the connections of removed backends on one background thread, while further changes are applied. Backends
/// removed meanwhile are batched into its next scan.
#[derive(Debug, Default)]
pub(crate) struct ConntrackFlusher(Arc<FlushQueue>);

#[derive(Debug, Default)]
struct FlushQueue {
    work: Mutex<FlushState>,
    done: Condvar,
}

#[derive(Debug, Default)]
struct FlushState {
    /// The backends whose connections are being deleted; `None` while no thread runs.
    present: Option<Vec<OverlayEndpoint>>,
    next: Option<StaleConnections>,
}

impl ConntrackFlusher {
    /// Deletes stale conntrack entries. Those that a caller depends on are gone when this returns; the rest are deleted in the background.
    pub(super) fn flush(&self, mut stale_connections: StaleConnections, paths: &NetPaths, linux: &mut Linux) {
        let background_flush = stale_connections.take_background_work();
        stale_connections.flush(linux);
        if background_flush.is_some_and(|background_flush| self.0.lock().enqueue_flush(background_flush)) {
            let (queue, paths) = (Arc::clone(&self.0), paths.clone());
            let run_queue =
                move || queue.run_until_empty(|background_flush| background_flush.flush(&mut Linux::new(&paths)));
            if thread::Builder::new().name("skep-cut".to_owned()).spawn(run_queue).is_err() {
                self.0.run_until_empty(|background_flush| background_flush.flush(linux));
            }
        }
    }

    /// Waits until no pending conntrack deletion can hit a new connection to a backend in `intent`.
    pub(super) fn wait_for_conflicting_flush(&self, intent: &NodeIntent) {
        drop(self.0.done.wait_while(self.0.lock(), |flush_state| {
            flush_state.removed_backends().any(|backend| is_endpoint_reachable(intent, backend))
        }));
    }
}

impl FlushQueue {
    fn lock(&self) -> MutexGuard<'_, FlushState> {
        self.work.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Processes the queue until it is empty.
    fn run_until_empty(&self, mut flush: impl FnMut(StaleConnections)) {
        loop {
            let next_flush = self.lock().take_next_flush();
            self.done.notify_all();
            let Some(stale_connections) = next_flush else { return };
            flush(stale_connections);
        }
    }
}

impl FlushState {
    /// Queues a conntrack flush, and returns whether a worker thread has to be started.
    fn enqueue_flush(&mut self, mut stale_connections: StaleConnections) -> bool {
        if let Some(queued_flush) = self.next.take() {
            stale_connections.lost.get_or_insert_default().extend(queued_flush.lost.into_iter().flatten());
            stale_connections.changed.extend(queued_flush.changed);
            stale_connections.misleading.extend(queued_flush.misleading);
        }
        self.next = Some(stale_connections);
        let no_flush_running = self.present.is_none();
        self.present.get_or_insert_default();
        no_flush_running
    }

    /// Takes the next queued conntrack flush, after the current one has ended.
    fn take_next_flush(&mut self) -> Option<StaleConnections> {
        let next_flush = self.next.take();
        self.present = next_flush.as_ref().map(|next_flush| next_flush.lost.clone().unwrap_or_default());
        next_flush
    }

    fn removed_backends(&self) -> impl Iterator<Item = &OverlayEndpoint> {
        self.present.iter().chain(self.next.iter().flat_map(|queued_flush| &queued_flush.lost)).flatten()
    }
}

/// Deletes the connections of a removed routing mesh. As long as the host does any NAT, it would keep sending them to
/// the balancer's address, where nothing rejects them.
pub(super) fn flush_mesh_connections(previous_state: &State, linux: &mut Linux) {
    let Some(ipv4) = previous_state.node.as_ref().and_then(|node| node.ingress_gateway_address) else { return };
    let ipv6 = previous_state.mesh_ipv6_address().map(IpAddr::from);
    let mesh_addresses = [Some(IpAddr::from(ipv4)), ipv6];
    linux.flush_conntrack_by_reply_source(&NetnsId::Host, ipv6.is_none().then_some(ipv4), |connection| {
        connection.is_dnat() && mesh_addresses.contains(&Some(connection.reply_source))
    });
}

/// Whether an endpoint's address is still reachable.
fn is_endpoint_reachable(intent: &NodeIntent, endpoint: &OverlayEndpoint) -> bool {
    intent.endpoint(&endpoint.network, endpoint.address).is_some_and(OverlayEndpoint::is_reachable)
}

/// Whether a removed or draining backend may have connections that must be deleted. For a draining one these are its
/// UDP flows, which the mesh accepts only on published ports.
fn may_have_stale_connections(intent: &NodeIntent, network: &OverlayIntent, lost_endpoint: &OverlayEndpoint) -> bool {
    let service = lost_endpoint.service.as_ref().and_then(|id| intent.service(&network.id, id));
    let has_udp = service.is_none_or(|service| service.ports.iter().any(|port| port.protocol == PortProtocol::Udp));
    lost_endpoint.network == network.id
        && (!network.ingress || has_udp || !is_endpoint_reachable(intent, lost_endpoint))
}

/// Deletes the UDP flows that the host forwards directly, on these ports, to a draining local task, so that they move
/// to another backend like those through the balancer.
fn flush_local_udp_flows(
    state: &State,
    node: &NodeRecord,
    udp_ports: &[u16],
    drain_pass: &DrainPass,
    linux: &mut Linux,
) {
    let Some(ingress_network) = node.ingress_network().filter(|_| !udp_ports.is_empty()) else { return };
    let is_inactive_backend =
        |endpoint: &Endpoint| endpoint.network == ingress_network.id && !node.is_endpoint_serving(endpoint);
    let sandboxes = state.sandbox_records().map(|record| &record.sandbox);
    let draining_sandboxes = sandboxes.filter(|sandbox| sandbox.endpoints.iter().any(is_inactive_backend));
    let dnat_targets = draining_sandboxes.flat_map(|sandbox| {
        let ipv6 = ports::published_ipv6_address(&sandbox.endpoints).map(IpAddr::from);
        ports::published_ipv4_address(sandbox).map(IpAddr::from).into_iter().chain(ipv6)
    });
    let dnat_targets: BTreeSet<IpAddr> = dnat_targets.collect();
    if !dnat_targets.is_empty() {
        linux.flush_conntrack(&NetnsId::Host, |connection| {
            connection.is_dnat()
                && udp_ports.contains(&connection.destination_port)
                && dnat_targets.contains(&connection.reply_source)
                && drain_pass.should_move_connection(connection)
        });
    }
}

/// Deletes the connections to removed backends, so that they are refused instead of hanging. Also deletes the UDP flows of draining
/// backends, which never close by themselves and must be moved.
fn flush_lost_backend_connections(
    node: &NodeRecord,
    linux: &mut Linux,
    lost_endpoints: Option<&[OverlayEndpoint]>,
    changed_namespaces: &BTreeSet<NetnsId>,
    drain_pass: &DrainPass,
) {
    if lost_endpoints.is_some_and(<[_]>::is_empty) {
        return;
    }
    let has_changed_balancer = |network: &&OverlayIntent| {
        network.lb_address.is_some() && changed_namespaces.contains(&plan::balancer_namespace(network))
    };
    for network in node.intent.networks.iter().filter(has_changed_balancer) {
        let addresses_on_network = |endpoints: &[OverlayEndpoint]| -> BTreeSet<Ipv4Addr> {
            endpoints
                .iter()
                .filter(|endpoint| may_have_stale_connections(&node.intent, network, endpoint))
                .map(|endpoint| endpoint.address)
                .collect()
        };
        let lost_addresses = lost_endpoints.map(addresses_on_network);
        let source_filter = match &lost_addresses {
            Some(addresses) if addresses.is_empty() => continue,
            Some(addresses) if addresses.len() == 1 && network.ipv6_subnet.is_none() => addresses.first().copied(),
            _ => None,
        };
        let is_serving = |backend| {
            let reachable_endpoint =
                node.intent.endpoint(&network.id, backend).filter(|endpoint| endpoint.is_reachable());
            reachable_endpoint.map(|endpoint| endpoint.service.is_none() || endpoint.serving)
        };
        linux.flush_conntrack_by_reply_source(&plan::balancer_namespace(network), source_filter, |connection| {
            let Some(backend) = network.canonical_ipv4(connection.reply_source) else { return false };
            connection.is_dnat()
                && network.subnet_containing(backend).is_some()
                && lost_addresses.as_ref().is_none_or(|addresses| addresses.contains(&backend))
                && is_serving(backend)
                    .is_none_or(|is_serving| !is_serving && drain_pass.should_move_connection(connection))
        });
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::model::ids::NetworkId;

    fn gone(last: u8) -> StaleConnections {
        let endpoint = OverlayEndpoint {
            network: NetworkId::new("app").unwrap(),
            address: Ipv4Addr::new(10, 0, 0, last),
            node_address: Ipv4Addr::LOCALHOST,
            service: None,
            serving: true,
            draining: false,
            names: Vec::new(),
        };
        let changed = [NetnsId::Named(last.to_string())].into();
        StaleConnections { state: State::default(), lost: Some(vec![endpoint]), changed, misleading: BTreeSet::new() }
    }

    #[test]
    fn backends_removed_during_a_conntrack_flush_are_batched_into_the_next_flush() {
        let queue = FlushQueue::default();
        assert!(queue.lock().enqueue_flush(gone(1)));
        let mut flushes = Vec::new();
        queue.run_until_empty(|stale| {
            if flushes.is_empty() {
                assert!(![2, 3].into_iter().any(|last| queue.lock().enqueue_flush(gone(last))), "one thread is enough");
            }
            flushes.push((stale.lost.unwrap().len(), stale.changed.len(), queue.lock().removed_backends().count()));
        });
        assert_eq!(flushes, [(1, 1, 3), (2, 2, 2)]);
        assert_eq!(queue.lock().removed_backends().count(), 0);
        assert!(queue.lock().enqueue_flush(gone(4)));
    }
}
