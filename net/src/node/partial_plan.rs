//! Partial planning: plans only the backends and services that a change affects, so that the cost depends on the
//! change. Does no I/O.
//!
//! Each service's kernel configuration is independent of other services. Diffing the old and new configuration of only the changed services
//! therefore gives the same operations as a full diff, which a property test verifies. For broader changes this module returns `None`, and
//! the caller must compute a full diff.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;

use skep_common::PortProtocol;
use skep_common::keyed_map::{Difference, Keyed};

use super::record::RecordChanges;
use super::udp_conntrack;
use crate::model::endpoints::Endpoints;
use crate::model::ids::NetworkId;
use crate::model::intent::{NodeIntent, OverlayEndpoint, ServiceIntent, ServiceKey};
use crate::model::op::Op;
use crate::model::{NetnsId, Plan};
use crate::plan;
use crate::reconcile::diff;
use crate::state::{NodeRecord, State};

/// The old and the new network state, each reduced to the services and endpoints that the change between them affects.
#[derive(Debug)]
pub(crate) struct PartialPlan {
    pub(crate) before: State,
    pub(crate) after: State,
    /// The overlay networks on which an endpoint or a service was added, removed or changed.
    pub(crate) networks: BTreeSet<NetworkId>,
    /// The overlay endpoints and services that were added, changed or removed, with their new values.
    pub(super) changes: RecordChanges,
}

impl PartialPlan {
    /// Computes the part of the network state that a change affects. Returns `None` unless only containers, endpoints and services differ.
    /// Neither state may have endpoints or services on networks that it does not list.
    pub(crate) fn from_state_change(before: &State, after: &State) -> Option<Self> {
        let (old, new) = before.node.as_deref().zip(after.node.as_deref())?;
        if before.kernel != after.kernel
            || before.gate != after.gate
            || before.gateway_bridge() != after.gateway_bridge()
            || !old.eq_ignoring_members(new)
        {
            return None;
        }
        let endpoint_diffs: Vec<_> = new.intent.endpoints.diff_against(&old.intent.endpoints).collect();
        let changed_endpoints =
            || endpoint_diffs.iter().flat_map(|(old, new)| old.iter().chain(new)).map(|endpoint| &***endpoint);
        let service_diffs: Vec<_> = new.intent.services.diff_against(&old.intent.services).collect();
        let services: BTreeSet<ServiceKey> = changed_endpoints()
            .chain(changed_container_endpoints(before, after, &new.intent))
            .filter_map(|endpoint| Some((endpoint.network.clone(), endpoint.service.clone()?)))
            .chain(service_diffs.iter().filter_map(|(old, new)| Some(old.or(*new)?.key())))
            .collect();
        let unchanged_endpoints = unchanged_context_endpoints(&new.intent, &services, changed_endpoints());
        let restrict_state = |state: &State, record: &NodeRecord, side_endpoints: Vec<&Arc<OverlayEndpoint>>| {
            let mut endpoints = unchanged_endpoints.clone();
            endpoints.extend(side_endpoints.into_iter().cloned());
            State { node: Some(Arc::new(restrict_record_to_services(record, &services, endpoints))), ..state.clone() }
        };
        let networks =
            changed_endpoints().map(|endpoint| &endpoint.network).chain(services.iter().map(|(network, _)| network));
        let endpoint_delta =
            |(old, new): &Difference<'_, OverlayEndpoint>| old.or(*new).map(|endpoint| (endpoint.key(), new.cloned()));
        let find_service_and_fwmark = |(before, updated_service): &Difference<'_, ServiceIntent>| {
            let service_with_fwmark =
                updated_service.and_then(|service| Some((Arc::clone(service), new.service_firewall_mark(service)?)));
            before.or(*updated_service).map(|service| (service.key(), service_with_fwmark))
        };
        Some(Self {
            before: restrict_state(before, old, endpoint_diffs.iter().filter_map(|(old, _)| *old).collect()),
            after: restrict_state(after, new, endpoint_diffs.iter().filter_map(|(_, new)| *new).collect()),
            networks: networks.cloned().collect(),
            changes: RecordChanges {
                entries: endpoint_diffs.iter().filter_map(endpoint_delta).collect(),
                others: service_diffs.iter().filter_map(find_service_and_fwmark).collect(),
            },
        })
    }

    /// Returns the kernel operations for this incremental update. Returns `None` if they would change a kernel object that several services
    /// share. A partial plan omits unchanged services, so it cannot tell whether they still need that object.
    pub(crate) fn operations(&self) -> Option<Vec<Op>> {
        // Connecting or disconnecting a container updates the host's rules, but not the balancers.
        let host_state = State { node: self.before.node.clone(), ..self.after.clone() };
        let ops = diff::diff(
            &self.plan_affected_namespaces(&self.before, &host_state),
            &self.plan_affected_namespaces(&self.after, &self.after),
        );
        ops.into_iter().map(to_partial_op).collect()
    }

    fn plan_affected_namespaces(&self, overlay_state: &State, host_state: &State) -> Plan {
        let mut plan = plan::plan_overlays(overlay_state, &self.networks);
        let host = plan.namespace_mut(&NetnsId::Host);
        (host.firewall, host.firewall_ipv6) = (plan::host_firewall(host_state), plan::host_firewall_ipv6(host_state));
        plan
    }

    /// The removed or draining backends that may have connections.
    pub(crate) fn lost_endpoints(&self) -> Vec<OverlayEndpoint> {
        let record_pair = self.before.node.iter().zip(&self.after.node);
        let lost_endpoints = record_pair
            .flat_map(|(old_record, new_record)| old_record.intent.endpoints_that_stop_serving(&new_record.intent));
        lost_endpoints.filter(|endpoint| endpoint.service.is_some()).cloned().collect()
    }

    /// Whether one of the affected services publishes a UDP port on the mesh. Only such flows are pinned by the host's conntrack.
    pub(super) fn publishes_udp_port(&self) -> bool {
        self.after.node.iter().any(|node| !node.intent.services.published_ports(PortProtocol::Udp).is_empty())
    }

    /// The namespaces in which UDP flows may be misrouted afterwards.
    pub(super) fn misrouted_udp_namespaces(&self) -> BTreeSet<NetnsId> {
        let record_pair = self.before.node.iter().zip(&self.after.node);
        record_pair
            .flat_map(|(old_record, new_record)| {
                udp_conntrack::misrouted_namespaces(&old_record.intent, &new_record.intent)
            })
            .collect()
    }
}

/// Returns the overlay endpoints of the local containers that were added, removed or changed. Their rules must be recomputed, because a
/// container's configuration determines whether the host forwards traffic to it directly.
fn changed_container_endpoints<'a>(
    old_state: &'a State,
    new_state: &'a State,
    intent: &'a NodeIntent,
) -> impl Iterator<Item = &'a OverlayEndpoint> {
    let records_only_in = |network_state: &'a State, other: &'a State| {
        network_state
            .sandboxes
            .iter()
            .filter(|(id, record)| other.sandboxes.get(*id) != Some(*record))
            .map(|(_, record)| &**record)
    };
    let changed_endpoints = records_only_in(old_state, new_state)
        .chain(records_only_in(new_state, old_state))
        .flat_map(|record| &record.sandbox.endpoints);
    changed_endpoints
        .filter_map(|attached_endpoint| intent.endpoint(&attached_endpoint.network, attached_endpoint.address.addr()))
}

/// Returns the unchanged overlay endpoints that an incremental update must still take into account. These are the other tasks of
/// `services`, plus one endpoint of each affected remote node. The latter is needed because VXLAN traffic from a node is accepted only
/// while it has an endpoint.
fn unchanged_context_endpoints<'a>(
    intent: &NodeIntent,
    services: &BTreeSet<ServiceKey>,
    changed_endpoints: impl Iterator<Item = &'a OverlayEndpoint>,
) -> Endpoints {
    let (keys, mut nodes): (BTreeSet<_>, BTreeSet<Ipv4Addr>) =
        changed_endpoints.map(|endpoint| (endpoint.key(), endpoint.node_address)).unzip();
    nodes.remove(&intent.data_path_address);
    let is_unchanged = |endpoint: &&Arc<OverlayEndpoint>| !keys.contains(&endpoint.key());
    let tasks = services.iter().flat_map(|(network, service)| intent.endpoints.for_service(network, Some(service)));
    let mut unchanged_endpoints: Endpoints = tasks.filter(is_unchanged).cloned().collect();
    for task in unchanged_endpoints.iter() {
        nodes.remove(&task.node_address);
    }
    // To find an unchanged endpoint for each remote node, search the load balancer endpoints first. Nearly every node has one, and that
    // list is much shorter than the list of all endpoints.
    let balancer_endpoints = intent.networks.iter().flat_map(|network| intent.endpoints.for_service(&network.id, None));
    for endpoint in balancer_endpoints.chain(intent.endpoints.iter()) {
        if nodes.is_empty() {
            break;
        }
        if nodes.contains(&endpoint.node_address) && is_unchanged(&endpoint) {
            nodes.remove(&endpoint.node_address);
            unchanged_endpoints.insert(Arc::clone(endpoint));
        }
    }
    unchanged_endpoints
}

/// The `NodeRecord` reduced to these services and endpoints.
fn restrict_record_to_services(
    record: &NodeRecord,
    services: &BTreeSet<ServiceKey>,
    endpoints: Endpoints,
) -> NodeRecord {
    let services = services.iter().filter_map(|key| record.intent.services.get(key));
    let intent = NodeIntent {
        services: services.cloned().collect(),
        endpoints,
        ..record.intent.without_endpoints_and_services()
    };
    let firewall_marks = intent.services.iter().filter_map(|service| record.service_mark_entry(service)).collect();
    NodeRecord { intent, marks: firewall_marks, mesh_entries: record.mesh_entries.clone(), ..*record }
}

/// Converts an operation planned for a subset of the services into one that leaves all other services intact; `None` if that is impossible.
fn to_partial_op(op: Op) -> Option<Op> {
    match op {
        Op::SetFirewall { netns, ruleset, before: old_ruleset } => {
            let old_ruleset = old_ruleset.filter(|old_ruleset| old_ruleset.has_same_structure(&ruleset))?;
            Some(Op::AmendFirewall { netns, before: old_ruleset, ruleset, digest: None })
        }
        Op::AddAddress { .. }
        | Op::RemoveAddress { .. }
        | Op::SetNeighbour { .. }
        | Op::RemoveNeighbour { .. }
        | Op::SetForwarding { .. }
        | Op::RemoveForwarding { .. }
        | Op::AddService { .. }
        | Op::RemoveService { .. }
        | Op::SetBalance { .. }
        | Op::SetBackend { .. }
        | Op::RemoveBackend { .. } => Some(op),
        _ => None,
    }
}
