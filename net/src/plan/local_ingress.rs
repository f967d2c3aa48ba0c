//! Fast path of the routing mesh: if a service has a task on the node that a client connects to, the host DNATs to it
//! directly over the gateway bridge.
//!
//! Direct DNAT works like a standalone container's published port, and is a third faster than going through the load balancer. The share of
//! connections meant for other nodes' tasks still goes through the load balancer. A service uses direct DNAT for all its ports or for none,
//! because the load balancer has a single backend list per service.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;

use super::{EndpointIndex, mesh};
use crate::kernel::nft::{Chain, Data, E, Key, Map};
use crate::model::Family;
use crate::model::intent::{Balance, PublishedPort, ServiceIntent};
use crate::model::ruleset;
use crate::model::ruleset::{Value, Verdict};
use crate::ports;
use crate::state::{NodeRecord, SandboxRecord, State};

/// The name of the nftables map from each published port with tasks on this node to its DNAT chain.
pub(super) const LOCAL_PORTS_MAP: &str = "near-ports";

/// A service with tasks on this node.
pub(super) struct LocalService<'a> {
    pub(super) service: &'a ServiceIntent,
    /// The service's tasks on this node that accept traffic, keyed by their IP address on the ingress network.
    pub(super) tasks: BTreeMap<Ipv4Addr, &'a SandboxRecord>,
    /// The number of serving tasks on other nodes.
    pub(super) remote_tasks: usize,
}

/// The services whose clients can bypass this node's balancer, for this address family.
pub(super) fn services_with_local_tasks<'a>(
    network_state: &'a State,
    endpoint_index: &EndpointIndex<'a>,
    family: Family,
) -> Vec<LocalService<'a>> {
    let Some((node, ingress_overlay)) =
        network_state.node.as_ref().and_then(|node| Some((node, node.ingress_network()?)))
    else {
        return Vec::new();
    };
    let with_ingress_address =
        |record: &'a SandboxRecord| Some((mesh::ingress_endpoint(network_state, record)?.address.addr(), record));
    let local_records: BTreeMap<Ipv4Addr, &SandboxRecord> =
        network_state.sandbox_records().filter_map(with_ingress_address).collect();
    if local_records.is_empty() || !ingress_overlay.keeps_source {
        return Vec::new();
    }
    let services =
        endpoint_index.services(&ingress_overlay.id).iter().filter(|service| can_bypass_balancer(service, family));
    services
        .filter_map(|service| collect_local_service_tasks(node, endpoint_index, service, &local_records, family))
        .collect()
}

/// The tasks that the host forwards to directly and the balancer skips, by ingress network address.
pub(super) fn tasks_served_by_host(
    state: &State,
    endpoint_index: &EndpointIndex<'_>,
    family: Family,
) -> BTreeSet<Ipv4Addr> {
    let local = services_with_local_tasks(state, endpoint_index, family).into_iter();
    // If a service has no tasks on other nodes, leave its local tasks in the load balancer. The load balancer then only receives
    // connections that the host sent to it before the last rule change, and those still need a backend.
    local.filter(|local| local.remote_tasks > 0).flat_map(|local| local.tasks.into_keys()).collect()
}

/// Whether a service can use the fast path. Masquerading, client affinity, idle timeouts and least-connection balancing
/// need the load balancer.
fn can_bypass_balancer(service: &ServiceIntent, family: Family) -> bool {
    let is_wildcard = |address: IpAddr| address.is_unspecified() && Family::from_address(address) == family;
    let is_bypassable_port = |port: &PublishedPort| port.host_ip.is_none_or(is_wildcard) && !port.masquerade;
    let is_plain_round_robin = service.balance == Balance::RoundRobin && service.idle_seconds.is_none();
    is_plain_round_robin && !service.ports.is_empty() && service.ports.iter().all(is_bypassable_port)
}

fn collect_local_service_tasks<'a>(
    node: &'a NodeRecord,
    endpoint_index: &EndpointIndex<'a>,
    service: &'a ServiceIntent,
    local_records: &BTreeMap<Ipv4Addr, &'a SandboxRecord>,
    family: Family,
) -> Option<LocalService<'a>> {
    let mut local_service = LocalService { service, tasks: BTreeMap::new(), remote_tasks: 0 };
    for task in endpoint_index.tasks(service).iter().filter(|task| task.serving) {
        if task.node_address != node.intent.data_path_address {
            local_service.remote_tasks += 1;
            continue;
        }
        let record = *local_records.get(&task.address)?;
        // Do not bypass the load balancer if a local task was created with different published ports than the service has now. That task is
        // reachable only at its old ports, and only the rules inside its network namespace can translate them.
        let has_dnat_target = |port| dnat_target(record, port, family).is_some();
        if !service.ports.iter().all(has_dnat_target) {
            return None;
        }
        local_service.tasks.insert(task.address, record);
    }
    (!local_service.tasks.is_empty()).then_some(local_service)
}

/// The DNAT target at which the host reaches a task for a published port.
fn dnat_target(record: &SandboxRecord, port: &PublishedPort, family: Family) -> Option<(IpAddr, u16)> {
    let is_same_port =
        |task_port: &&PublishedPort| (task_port.protocol, task_port.published) == (port.protocol, port.published);
    let target = record.intent.endpoints.iter().flat_map(|endpoint| &endpoint.published).find(is_same_port)?.target;
    let address = match family {
        Family::Ipv4 => ports::published_ipv4_address(&record.sandbox)?.into(),
        Family::Ipv6 => ports::published_ipv6_address(&record.sandbox.endpoints)?.into(),
    };
    Some((address, target))
}

/// The subnets of the tasks' own overlays. Replies to an external client with such an address would be routed into the
/// overlay, so that client goes through the load balancer, whose return route works for any source.
fn task_overlay_subnets(local_service: &LocalService<'_>, family: Family) -> BTreeSet<IpNet> {
    let endpoints = local_service.tasks.iter().flat_map(|(ingress_address, record)| {
        record
            .sandbox
            .endpoints
            .iter()
            .filter(move |endpoint| endpoint.overlay && endpoint.address.addr() != *ingress_address)
    });
    endpoints
        .flat_map(mesh::endpoint_subnets)
        .filter(|subnet| Family::from_address(subnet.addr()) == family)
        .map(|subnet| subnet.trunc())
        .collect()
}

/// The host's DNAT chains for these services' ports, and the maps that select a chain and a target; `mesh_address` is the balancer. Ports
/// in `container_ports` are skipped.
pub(super) fn build_local_dnat_chains(
    local: &[LocalService<'_>],
    family: Family,
    mesh_address: IpAddr,
    container_ports: &Map,
) -> (Vec<Map>, Vec<Chain>) {
    let map_value_type = if family == Family::Ipv4 { Data::AddressAndPort } else { Data::Ipv6AddressAndPort };
    let (mut maps, mut chains) =
        (vec![Map::new(LOCAL_PORTS_MAP, &[Key::Protocol, Key::Port], Data::Verdict)], Vec::new());
    let used_keys: BTreeSet<&Vec<u8>> = container_ports.elements.iter().map(|(key, _)| key).collect();
    for (local, port) in local.iter().flat_map(|local| local.service.ports.iter().map(move |port| (local, port))) {
        let key = ruleset::port_key(port.protocol, port.published);
        if used_keys.contains(&key) {
            continue;
        }
        let name = format!("{}-{}", port.protocol, port.published);
        let task_targets = local.tasks.values().filter_map(|record| dnat_target(record, port, family));
        let balancer_targets = std::iter::repeat_n((mesh_address, port.published), local.remote_tasks);
        let mut target_map = Map::new(format!("__{name}"), &[Key::Number], map_value_type);
        for (number, (address, port)) in (0_u32..).zip(task_targets.chain(balancer_targets)) {
            target_map.elements.push((number.to_ne_bytes().to_vec(), ruleset::address_and_port(address, port)));
        }
        let modulus = u32::try_from(target_map.elements.len()).unwrap_or(u32::MAX);
        let map_name = target_map.name.clone();
        let choose_backend =
            vec![E::NumberGenerator { modulus, offset: 0 }, E::InMap { map: map_name }, E::Dnat { family, port: true }];
        maps[0].elements.push((key, Value::Verdict(Verdict::Jump(name.clone()))));
        maps.push(target_map);
        let via_mesh = |subnet| {
            ruleset::concat_rule([ruleset::match_source_subnet(subnet), ruleset::dnat(mesh_address, port.published)])
        };
        chains.push(Chain::regular_chain(
            name,
            task_overlay_subnets(local, family).into_iter().map(via_mesh).chain([choose_backend]).collect(),
        ));
    }
    (maps, chains)
}
