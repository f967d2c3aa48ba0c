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
        Op::SetFirewall { netns: changed, ruleset, .. } | Op::AmendFirewall { netns: changed, ruleset, .. } => {
            changed == netns && ruleset.layer != Layer::Frames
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
    /// Selects the conntrack entries to check: those in the host and load balancer namespaces for which `is_changed` is true.
    pub(super) fn new(
        state: &State,
        lost: Option<Vec<OverlayEndpoint>>,
        is_changed: impl Fn(&NetnsId) -> bool,
    ) -> Self {
        let balancers = state.node.iter().flat_map(|node| &node.intent.networks).map(plan::balancer_namespace);
        let changed = balancers.chain([NetnsId::Host]).filter(is_changed).collect();
        Self { state: state.clone(), lost, changed, misleading: BTreeSet::new() }
    }

    /// Also checks the conntrack entries of UDP flows in these namespaces.
    pub(super) fn with_udp_flows(self, misleading: BTreeSet<NetnsId>) -> Self {
        Self { misleading, ..self }
    }

    /// Also checks the conntrack entries of UDP flows in all changed namespaces, for when the exact change is unknown.
    pub(super) fn with_all_udp_flows(self) -> Self {
        Self { misleading: self.changed.clone(), ..self }
    }

    /// Splits off the work for removed backends and misrouted UDP flows, which can run in the background: no task's
    /// stop waits for it.
    fn take_background_work(&mut self) -> Option<Self> {
        let intent = &self.state.node.as_ref()?.intent;
        let removed =
            self.lost.as_mut().map(|lost| lost.extract_if(.., |lost| !is_endpoint_reachable(intent, lost)).collect());
        let (removed, misrouted): (Vec<_>, _) = (removed.unwrap_or_default(), std::mem::take(&mut self.misleading));
        let changed = self.changed.iter().filter(|netns| **netns != NetnsId::Host).cloned().collect();
        let has_work = !removed.is_empty() || !misrouted.is_empty();
        has_work.then(|| Self { state: self.state.clone(), lost: Some(removed), changed, misleading: misrouted })
    }

    /// Deletes the stale entries.
    pub(super) fn flush(self, linux: &mut Linux) {
        let Some(node) = &self.state.node else { return };
        let at_host = node.ingress_gateway_address.is_some() && self.changed.contains(&NetnsId::Host);
        let udp_ports = if at_host { node.intent.services.published_ports(PortProtocol::Udp) } else { Vec::new() };
        let run_pass = |is_last, linux: &mut Linux| {
            let drain_pass = DrainPass { is_last, has_spared: Cell::new(false) };
            flush_lost_backend_connections(node, linux, self.lost.as_deref(), &self.changed, &drain_pass);
            flush_local_udp_flows(&self.state, node, &udp_ports, &drain_pass, linux);
            drain_pass.has_spared.get()
        };
        let has_spared = run_pass(false, linux);
        udp_conntrack::flush_misrouted_udp_flows(&self.state, node, &self.misleading, linux);
        // Make conntrack treat existing senders to the mesh's UDP ports as new flows.
        flush_untranslated_udp(&udp_ports, linux);
        if has_spared {
            thread::sleep(FIRST_REPLY_GRACE);
            run_pass(true, linux);
        }
    }
}

/// One pass over the connections of draining backends.
struct DrainPass {
    /// [`FIRST_REPLY_GRACE`] is over.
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
    /// Deletes stale entries. Those that a caller depends on are gone when this returns; the rest go in the background.
    pub(super) fn flush(&self, mut stale: StaleConnections, paths: &NetPaths, linux: &mut Linux) {
        let work = stale.take_background_work();
        stale.flush(linux);
        if work.is_some_and(|work| self.0.lock().enqueue_flush(work)) {
            let (queue, paths) = (Arc::clone(&self.0), paths.clone());
            let run_queue = move || queue.run_until_empty(|work| work.flush(&mut Linux::new(&paths)));
            if thread::Builder::new().name("skep-cut".to_owned()).spawn(run_queue).is_err() {
                self.0.run_until_empty(|work| work.flush(linux));
            }
        }
    }

    /// Waits until no pending conntrack deletion can hit a new connection to a backend in `intent`.
    pub(super) fn wait_for_conflicting_flush(&self, intent: &NodeIntent) {
        drop(self.0.done.wait_while(self.0.lock(), |work| {
            work.removed_backends().any(|backend| is_endpoint_reachable(intent, backend))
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
            let next = self.lock().take_next_flush();
            self.done.notify_all();
            let Some(stale) = next else { return };
            flush(stale);
        }
    }
}

impl FlushState {
    /// Queues work, and returns whether a thread has to be started.
    fn enqueue_flush(&mut self, mut stale: StaleConnections) -> bool {
        if let Some(earlier) = self.next.take() {
            stale.lost.get_or_insert_default().extend(earlier.lost.into_iter().flatten());
            stale.changed.extend(earlier.changed);
            stale.misleading.extend(earlier.misleading);
        }
        self.next = Some(stale);
        let is_idle = self.present.is_none();
        self.present.get_or_insert_default();
        is_idle
    }

    /// Takes the next flush, after the current one has ended.
    fn take_next_flush(&mut self) -> Option<StaleConnections> {
        let next = self.next.take();
        self.present = next.as_ref().map(|next| next.lost.clone().unwrap_or_default());
        next
    }

    fn removed_backends(&self) -> impl Iterator<Item = &OverlayEndpoint> {
        self.present.iter().chain(self.next.iter().flat_map(|next| &next.lost)).flatten()
    }
}

/// Deletes the connections of a removed routing mesh. As long as the host does any NAT, it would keep sending them to
/// the balancer's address, where nothing rejects them.
pub(super) fn flush_mesh_connections(before: &State, linux: &mut Linux) {
    let Some(ipv4) = before.node.as_ref().and_then(|node| node.ingress_gateway_address) else { return };
    let ipv6 = before.mesh_ipv6_address().map(IpAddr::from);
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
fn may_have_stale_connections(intent: &NodeIntent, network: &OverlayIntent, lost: &OverlayEndpoint) -> bool {
    let service = lost.service.as_ref().and_then(|id| intent.service(&network.id, id));
    let has_udp = service.is_none_or(|service| service.ports.iter().any(|port| port.protocol == PortProtocol::Udp));
    lost.network == network.id && (!network.ingress || has_udp || !is_endpoint_reachable(intent, lost))
}

/// Deletes the UDP flows that the host forwards directly, on these ports, to a draining local task, so that they move
/// to another backend like those through the balancer.
fn flush_local_udp_flows(
    state: &State,
    node: &NodeRecord,
    published: &[u16],
    drain_pass: &DrainPass,
    linux: &mut Linux,
) {
    let Some(ingress) = node.ingress_network().filter(|_| !published.is_empty()) else { return };
    let is_not_serving = |endpoint: &Endpoint| endpoint.network == ingress.id && !node.is_endpoint_serving(endpoint);
    let sandboxes = state.sandbox_records().map(|record| &record.sandbox);
    let draining_sandboxes = sandboxes.filter(|sandbox| sandbox.endpoints.iter().any(is_not_serving));
    let dnat_targets = draining_sandboxes.flat_map(|sandbox| {
        let ipv6 = ports::published_ipv6_address(&sandbox.endpoints).map(IpAddr::from);
        ports::published_ipv4_address(sandbox).map(IpAddr::from).into_iter().chain(ipv6)
    });
    let dnat_targets: BTreeSet<IpAddr> = dnat_targets.collect();
    if !dnat_targets.is_empty() {
        linux.flush_conntrack(&NetnsId::Host, |connection| {
            connection.is_dnat()
                && published.contains(&connection.destination_port)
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
    lost: Option<&[OverlayEndpoint]>,
    changed: &BTreeSet<NetnsId>,
    drain_pass: &DrainPass,
) {
    if lost.is_some_and(<[_]>::is_empty) {
        return;
    }
    let has_changed_balancer =
        |network: &&OverlayIntent| network.lb_address.is_some() && changed.contains(&plan::balancer_namespace(network));
    for network in node.intent.networks.iter().filter(has_changed_balancer) {
        let addresses_on_network = |lost: &[OverlayEndpoint]| -> BTreeSet<Ipv4Addr> {
            lost.iter()
                .filter(|lost| may_have_stale_connections(&node.intent, network, lost))
                .map(|lost| lost.address)
                .collect()
        };
        let lost = lost.map(addresses_on_network);
        let source_filter = match &lost {
            Some(lost) if lost.is_empty() => continue,
            Some(lost) if lost.len() == 1 && network.ipv6_subnet.is_none() => lost.first().copied(),
            _ => None,
        };
        let is_serving = |backend| {
            let reachable = node.intent.endpoint(&network.id, backend).filter(|endpoint| endpoint.is_reachable());
            reachable.map(|endpoint| endpoint.service.is_none() || endpoint.serving)
        };
        linux.flush_conntrack_by_reply_source(&plan::balancer_namespace(network), source_filter, |connection| {
            let Some(backend) = network.canonical_ipv4(connection.reply_source) else { return false };
            connection.is_dnat()
                && network.subnet_containing(backend).is_some()
                && lost.as_ref().is_none_or(|lost| lost.contains(&backend))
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
    fn backends_removed_during_conntrack_flush_share_next_flush() {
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
