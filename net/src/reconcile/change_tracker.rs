//! Change tracker that lets a scan skip containers' namespaces: those that matched the plan in the last scan, whose
//! plan is unchanged, and for which the kernel has sent no notification since. Scanning one takes a millisecond, and a
//! node may have a thousand.
//!
//! Invariant: a scan skips a network namespace only if an earlier scan found it correctly configured **after** its last netlink change
//! notification was read. The namespace must already have had its ID (NSID) by then, because notifications are matched by that ID.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use crate::files::NetPaths;
use crate::kernel::netlink::monitor;
use crate::kernel::netlink::monitor::NetlinkMonitor;
use crate::kernel::netlink::{NetlinkSocket, Protocol};
use crate::model::op::Op;
use crate::model::{LinkKind, NetnsId, NetnsScope, Plan, Scope};
use crate::plan;
use crate::reconcile::failure_domains::is_container_namespace;
use crate::reconcile::failure_domains::{FailureDomain, FailureDomains};

/// All namespaces are still scanned at this interval: some settings, such as `fwmark_reflect`, change without
/// notification.
const RESCAN_ALL_INTERVAL: Duration = Duration::from_secs(600);

/// Containers' namespaces with their NSIDs and plans.
type TrackedNamespaces = BTreeMap<NetnsId, (i32, Plan)>;

/// The state kept between scans of the kernel's network state. With the default value, a scan skips no namespace.
#[derive(Debug, Default)]
pub(crate) struct ChangeTracker {
    /// The netlink monitor that receives the kernel's network change notifications, and the time at which it was subscribed.
    notices: Option<(NetlinkMonitor, Instant)>,
    /// The network namespaces that matched the desired state in the last scan.
    in_sync: TrackedNamespaces,
    /// Whether the host's namespace matched the plan in the last scan.
    is_host_whole: bool,
}

/// The state of one scan, which compares the kernel's network state with the desired plan.
#[derive(Debug, Default)]
pub(crate) struct Scan {
    shares: TrackedNamespaces,
    skipped: BTreeSet<NetnsId>,
    /// Whether the scan, when it skips a container's network namespace, also skips that container's veth interfaces on the host.
    with_ports: bool,
}

impl ChangeTracker {
    /// Subscribes to netlink notifications in the calling thread's namespace, if possible.
    pub(crate) fn subscribe_to_netlink(&mut self) -> &mut Self {
        if self.notices.as_ref().is_none_or(|(_, started_at)| started_at.elapsed() > RESCAN_ALL_INTERVAL) {
            let open_result = NetlinkMonitor::open()
                .inspect_err(|failure| tracing::debug!(%failure, "cannot subscribe to netlink notifications"));
            *self = Self { notices: open_result.ok().map(|monitor| (monitor, Instant::now())), ..Self::default() };
        }
        self
    }

    /// Starts comparing the kernel's network state with `desired_plan`, and determines which unchanged namespaces can be skipped. If the
    /// caller does not [finish](Self::finish_scan) this scan, the next one checks every namespace.
    pub(crate) fn start_scan(&mut self, paths: &NetPaths, desired_plan: &Plan) -> Scan {
        let synced_namespaces = std::mem::take(&mut self.in_sync);
        let Some((monitor, _)) = &self.notices else { return Scan::default() };
        let all_namespaces = tracked_namespaces(paths, desired_plan).unwrap_or_default();
        let Ok(changes) = monitor.drain_changed_namespaces() else {
            // Netlink notifications were lost, so any namespace may have changed. Resubscribe and scan them all. Still record this scan's
            // results, because so many changes lead to a second scan that runs under the network state lock.
            self.notices = None;
            self.subscribe_to_netlink();
            return Scan { shares: all_namespaces, ..Scan::default() };
        };
        let is_netns_unchanged = |nsid| !changes.routing.contains(&Some(nsid)) && !changes.rules.contains(&Some(nsid));
        let skipped_namespaces = all_namespaces.iter().filter(|(netns, tracked_entry)| {
            is_netns_unchanged(tracked_entry.0) && synced_namespaces.get(netns) == Some(tracked_entry)
        });
        let skipped_namespaces = skipped_namespaces.map(|(netns, _)| netns.clone()).collect();
        // The host's namespace may have an nsid too.
        let nsids: BTreeSet<Option<i32>> = all_namespaces.values().map(|(nsid, _)| Some(*nsid)).collect();
        Scan {
            with_ports: self.is_host_whole && changes.routing.is_subset(&nsids),
            shares: all_namespaces,
            skipped: skipped_namespaces,
        }
    }

    /// Records the result of a scan, which found `ops` to be necessary.
    pub(crate) fn finish_scan(&mut self, scan: Scan, desired_plan: &Plan, ops: &[Op]) {
        (self.in_sync, self.is_host_whole) = (scan.shares, true);
        let failure_domains = FailureDomains::new(None, desired_plan);
        for op in ops {
            match failure_domains.failure_domain_of_op(op) {
                FailureDomain::Leg(name, _) | FailureDomain::Other(name) => {
                    _ = self.in_sync.remove(&NetnsId::Named(name))
                }
                FailureDomain::Host => self.is_host_whole = false,
                FailureDomain::Network(_) => {}
            }
        }
    }
}

impl Scan {
    /// Returns `desired` without the network namespaces that this scan skips as unchanged. Also removes those namespaces from
    /// `observe_scope`, so that they are not read from the kernel.
    pub(crate) fn plan_left_to_observe(&self, desired: &Plan, observe_scope: &mut Scope) -> Plan {
        observe_scope.retain(|netns, _| !self.skipped.contains(netns));
        let remaining_namespaces = desired.namespaces.iter().filter(|(netns, _)| !self.skipped.contains(netns));
        let mut remaining_plan = Plan {
            namespaces: remaining_namespaces.map(|(netns, netns_state)| (netns.clone(), netns_state.clone())).collect(),
        };
        let skipped_plans = self.skipped.iter().filter(|_| self.with_ports).filter_map(|netns| self.shares.get(netns));
        for host_side_state in skipped_plans.filter_map(|(_, netns_plan)| netns_plan.namespaces.get(&NetnsId::Host)) {
            for port in host_side_state.links.keys() {
                let host = remaining_plan.namespace_mut(&NetnsId::Host);
                host.links.remove(port);
                host.sysctls.remove(&plan::disable_ipv6_sysctl(port));
                if let Some(NetnsScope::Links { names, .. }) = observe_scope.get_mut(&NetnsId::Host) {
                    names.remove(port);
                }
            }
        }
        remaining_plan
    }

    /// Fills in the peer of each observed veth interface whose container end is in a skipped namespace, using `desired_plan`. This is safe
    /// because one end of a veth pair cannot be replaced without the other.
    pub(crate) fn fill_in_veth_peers(&self, observed_plan: &mut Plan, desired_plan: &Plan) {
        for (netns, netns_state) in &mut observed_plan.namespaces {
            for (name, link) in &mut netns_state.links {
                let planned_kind = desired_plan
                    .namespaces
                    .get(netns)
                    .and_then(|netns_state| netns_state.links.get(name))
                    .map(|link| &link.kind);
                if let Some(kind @ LinkKind::Veth { peer: Some((inner_netns, _)), .. }) = planned_kind
                    && self.skipped.contains(inner_netns)
                    && matches!(link.kind, LinkKind::Veth { .. })
                {
                    link.kind = kind.clone();
                }
            }
        }
    }
}

/// The desired state of each container namespace that has an NSID. The other namespaces are assigned one and are included in the next scan.
fn tracked_namespaces(paths: &NetPaths, desired_plan: &Plan) -> io::Result<TrackedNamespaces> {
    let (socket, mut namespaces) = (NetlinkSocket::open(Protocol::Route)?, TrackedNamespaces::new());
    for (netns, netns_state) in desired_plan.namespaces.iter().filter(|(netns, _)| is_container_namespace(netns)) {
        let NetnsId::Named(name) = netns else { continue };
        // The namespace may be removed concurrently.
        let Ok(netns_file) = File::open(paths.namespace_file(name)) else { continue };
        let Ok(Some(nsid)) = monitor::get_nsid(&socket, netns_file.as_fd()) else {
            monitor::assign_nsid(&socket, netns_file.as_fd()).ok();
            continue;
        };
        let mut netns_plan = Plan { namespaces: [(netns.clone(), netns_state.clone())].into() };
        for link in netns_state.links.values() {
            if let LinkKind::Veth { peer: Some((peer_netns, port)), .. } = &link.kind {
                let planned_link =
                    desired_plan.namespaces.get(peer_netns).and_then(|netns_state| netns_state.links.get(port));
                netns_plan
                    .namespace_mut(peer_netns)
                    .links
                    .extend(planned_link.map(|link| (port.clone(), link.clone())));
            }
        }
        namespaces.insert(netns.clone(), (nsid, netns_plan));
    }
    Ok(namespaces)
}
