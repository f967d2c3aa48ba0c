//! Allocates the subnet, gateway and VXLAN ID of each overlay network.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use ipnet::Ipv4Net;
use skep_cluster_model::{Cluster, IpamConfig, Network, NetworkId, subnet};
use skep_cluster_store::{View, update};

use super::identifiers::{self, VniAllocator};
use super::parts::AddressRanges;
use crate::reconciler::Decision;

const POOL_DEFAULT: &str = "10.0.0.0/8";
const SUBNET_SIZE_DEFAULT: u8 = 24;
/// The prefix length of the ingress network's subnet. The subnet is large because it cannot grow once it is used, and needs an address for
/// every node and every published task.
const INGRESS_SIZE: u8 = 16;
/// Addresses budgeted per node: one for its load balancer, the rest for its tasks on average.
const ADDRESSES_PER_NODE: usize = 4;
/// A subnet larger than the default takes at most `1 / 2^POOL_SHARE` of a pool.
const POOL_SHARE: u8 = 4;

/// All networks, except those that are being deleted and have no subnet.
pub(super) fn live_networks(view: &View) -> BTreeMap<NetworkId, Arc<Network>> {
    let networks = view.networks().values().filter(|n| !n.pending_delete || !n.ipam.is_empty());
    networks.map(|n| (n.id.clone(), n.clone())).collect()
}

/// The ingress network, if it has its subnet and is not being deleted.
pub(super) fn ingress_network(networks: &BTreeMap<NetworkId, Arc<Network>>) -> Option<NetworkId> {
    networks.values().find(|n| n.spec.ingress && !n.pending_delete && !n.ipam.is_empty()).map(|n| n.id.clone())
}

/// Returns the networks that every node must have: the ingress network and the attachable non-overlay networks. A non-overlay network must
/// be created in advance, because a container joins it without requesting an address from the managers. Creating it is cheap, as the node
/// only stores a file.
pub(super) fn networks_on_all_nodes(networks: &BTreeMap<NetworkId, Arc<Network>>) -> Vec<NetworkId> {
    let node_local = networks.values().filter(|network| network.spec.attachable && !network.is_overlay());
    node_local.map(|network| network.id.clone()).chain(ingress_network(networks)).collect()
}

/// Allocates missing subnets, and replaces VXLAN IDs that other software uses on a node. Returns all live networks.
pub(super) fn allocate_subnets_and_vnis(view: &View, decision: &mut Decision) -> BTreeMap<NetworkId, Arc<Network>> {
    let mut networks = live_networks(view);
    let mut unallocated_networks: Vec<Arc<Network>> = networks
        .values()
        .filter(|stored_network| stored_network.ipam.is_empty() && stored_network.is_overlay())
        .cloned()
        .collect();
    let foreign_ids = identifiers::foreign_vnis(view);
    let has_conflict = |network: &&Arc<Network>| identifiers::has_vni_conflict(network, &foreign_ids);
    let conflicting_networks: Vec<Arc<Network>> = networks.values().filter(has_conflict).cloned().collect();
    if unallocated_networks.is_empty() && conflicting_networks.is_empty() {
        return networks;
    }
    unallocated_networks.sort_by_key(|stored_network| {
        (!stored_network.spec.ingress, stored_network.meta.created_at_ns, stored_network.id.clone())
    });
    let all_networks: Vec<Arc<Network>> = networks.values().cloned().collect();
    let mut used_subnets = UsedSubnets::new(
        view,
        subnet::subnets_with_network_names(
            all_networks.iter().map(|stored_network| (stored_network.ipam.as_slice(), stored_network.name())),
        ),
    );
    let mut identifiers = VniAllocator::new(&all_networks, foreign_ids);
    let mut changed_networks: Vec<Network> = Vec::new();
    for network in &unallocated_networks {
        let allocation = choose_subnets(view, network, &used_subnets)
            .and_then(|ipam| Ok((ipam, identifiers.allocate_network_vni(network)?)));
        let mut updated_network = Network::clone(network);
        match allocation {
            Ok((ipam, vni)) => {
                let allocation = ipam.iter().filter_map(|ipam| ipam.subnet.parse::<Ipv4Net>().ok());
                allocation.for_each(|subnet| used_subnets.mark_subnet_used(subnet, network.name()));
                (updated_network.ipam, updated_network.vni) = (ipam, vni);
                updated_network.allocation_error.clear();
            }
            Err(reason) => updated_network.allocation_error = reason,
        }
        changed_networks.extend(Some(updated_network).filter(|updated_network| *updated_network != **network));
    }
    for network in &conflicting_networks {
        // If no other VNI is free, the network keeps its current one, which works on most nodes.
        changed_networks.extend(
            identifiers.allocate_next_free_vni(network).ok().map(|vni| Network { vni, ..Network::clone(network) }),
        );
    }
    for network in changed_networks {
        decision.push_action(update(network.clone()));
        networks.insert(network.id.clone(), Arc::new(network));
    }
    networks
}

/// The requested subnets, or else a free one.
fn choose_subnets(view: &View, network: &Network, used_subnets: &UsedSubnets<'_>) -> Result<Vec<IpamConfig>, String> {
    let requested_ipam = &network.spec.ipam;
    let validated_ipam = if requested_ipam.iter().any(|ipam| !ipam.subnet.is_empty()) {
        let resolved_ipam: Vec<_> = requested_ipam
            .iter()
            .map(|ipam| resolve_requested_size(view, ipam, used_subnets))
            .collect::<Result<_, _>>()?;
        subnet::validate_network_subnets(&resolved_ipam, network.name(), used_subnets.subnets.clone())
    } else {
        let free_subnet = find_free_subnet(view, used_subnets, network.spec.ingress)?.to_string();
        let chosen_ipam = IpamConfig { subnet: free_subnet, ..requested_ipam.first().cloned().unwrap_or_default() };
        // A subnet known to be free needs no overlap check.
        subnet::validate_subnet(&chosen_ipam, &[]).map(|chosen_ipam| vec![chosen_ipam])
    };
    validated_ipam.map_err(|error| error.to_string())
}

/// Replaces `0.0.0.0/N` with a free subnet of that size.
fn resolve_requested_size(
    view: &View,
    ipam: &IpamConfig,
    used_subnets: &UsedSubnets<'_>,
) -> Result<IpamConfig, String> {
    let Some(size) = subnet::requested_size(ipam) else { return Ok(ipam.clone()) };
    let (mut pools, _) = default_address_pools(view.cluster().map(AsRef::as_ref));
    pools.retain(|pool| pool.prefix_len() <= size);
    let find_in_pools =
        |used_ranges: &AddressRanges| pools.iter().find_map(|pool| used_ranges.find_free_subnet(pool, size, false));
    let free_subnet = find_in_pools(&used_subnets.reached).or_else(|| find_in_pools(&used_subnets.needed));
    let free_subnet =
        free_subnet.ok_or_else(|| format!("no default address pool has a free subnet of size /{size}"))?;
    Ok(IpamConfig { subnet: free_subnet.to_string(), ..ipam.clone() })
}

/// The prefix length within which hosts are likely to be behind the same router as a node: clouds allocate networks of
/// this size.
const NODE_VICINITY_PREFIX_LEN: u8 = 16;

/// Address ranges that must not be allocated.
#[derive(Default)]
struct UsedSubnets<'a> {
    /// The subnets that networks use.
    subnets: Vec<(Ipv4Net, &'a str)>,
    /// The networks' subnets plus the nodes' own addresses. Containers on an overlay that contains a node's address could not reach that
    /// node.
    needed: AddressRanges,
    /// The ranges in `needed`, plus the subnets that nodes are in or have routes to. An overlay that overlapped those subnets would make
    /// them unreachable too.
    reached: AddressRanges,
}

impl<'a> UsedSubnets<'a> {
    fn new(view: &View, subnets: Vec<(Ipv4Net, &'a str)>) -> Self {
        let mut used_subnets = Self::default();
        subnets.into_iter().for_each(|(subnet, name)| used_subnets.mark_subnet_used(subnet, name));
        let nodes = || view.nodes().values();
        let addresses = nodes().flat_map(|node| [node.data_path_addr.as_str(), node.status.addr.as_str()]);
        for address in addresses.filter_map(|address| address.parse::<Ipv4Addr>().ok()) {
            used_subnets.needed.insert_subnet(&address.into());
            Ipv4Net::new(address, NODE_VICINITY_PREFIX_LEN)
                .iter()
                .for_each(|node_subnet| used_subnets.reached.insert_subnet(node_subnet));
        }
        let routes = nodes().filter_map(|node| node.description.as_ref()).flat_map(|description| &description.routes);
        routes.filter_map(|route| route.parse().ok()).for_each(|route| used_subnets.reached.insert_subnet(&route));
        used_subnets
    }

    fn mark_subnet_used(&mut self, subnet: Ipv4Net, network: &'a str) {
        self.subnets.push((subnet, network));
        self.needed.insert_subnet(&subnet);
        self.reached.insert_subnet(&subnet);
    }
}

/// The first free subnet of the pools; for the ingress network, the last one of the first pool that has any. It never
/// contains a node's address and, if possible, overlaps no node's routes.
fn find_free_subnet(view: &View, used_ranges: &UsedSubnets<'_>, is_ingress: bool) -> Result<Ipv4Net, String> {
    let cluster = view.cluster().map(AsRef::as_ref);
    let (pools, prefix_length) = default_address_pools(cluster);
    let desired_size = match is_ingress {
        true => INGRESS_SIZE,
        // The user configured a non-default subnet size.
        false if prefix_length != SUBNET_SIZE_DEFAULT => prefix_length,
        false => prefix_len_for_nodes(view.nodes().len()),
    };
    let preferred_prefix_len =
        |pool: &Ipv4Net| prefix_length.min(desired_size.max(pool.prefix_len().saturating_add(POOL_SHARE)));
    // If no large subnet is free, fall back to the default size.
    let candidates = pools
        .iter()
        .map(|pool| (pool, preferred_prefix_len(pool)))
        .chain(pools.iter().map(|pool| (pool, prefix_length)));
    let candidates = candidates
        .clone()
        .map(|candidate| (candidate, &used_ranges.reached))
        .chain(candidates.map(|candidate| (candidate, &used_ranges.needed)));
    let free_subnet = candidates
        .into_iter()
        .find_map(|((pool, prefix_length), used_ranges)| used_ranges.find_free_subnet(pool, prefix_length, is_ingress));
    free_subnet.ok_or_else(|| "all default address pools are used up: remove networks or give a --subnet".into())
}

/// The prefix length that fits this many nodes.
fn prefix_len_for_nodes(nodes: usize) -> u8 {
    let addresses = nodes.saturating_mul(ADDRESSES_PER_NODE).next_power_of_two();
    32_u8.saturating_sub(u8::try_from(addresses.ilog2()).unwrap_or(u8::MAX))
}

fn default_address_pools(cluster: Option<&Cluster>) -> (Vec<Ipv4Net>, u8) {
    let mut pools: Vec<Ipv4Net> = cluster
        .iter()
        .flat_map(|cluster_config| &cluster_config.default_address_pool)
        .filter_map(|p| p.parse().ok())
        .collect();
    if pools.is_empty() {
        pools.extend(POOL_DEFAULT.parse::<Ipv4Net>());
    }
    let size = cluster
        .and_then(|cluster_config| u8::try_from(cluster_config.subnet_size).ok())
        .filter(|s| (1..=29).contains(s));
    (pools, size.unwrap_or(SUBNET_SIZE_DEFAULT))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use skep_cluster_api::StoreTransaction;
    use skep_cluster_model::{NetworkSpec, Node, NodeDescription};
    use skep_cluster_store::create;

    use super::*;

    #[test]
    fn allocated_subnet_is_sized_for_node_count() {
        let view = |nodes: usize, pool: &str, subnet_size: u32| {
            let pools = vec![pool.to_owned()];
            let cluster = Cluster { id: "c".into(), default_address_pool: pools, subnet_size, ..Cluster::default() };
            let nodes = (0..nodes).map(|id| create(Node { id: id.to_string().into(), ..Node::default() }));
            let actions = std::iter::once(create(cluster)).chain(nodes).collect();
            let mut view = View::default();
            view.apply_transaction(&StoreTransaction { actions, ..StoreTransaction::default() }, 1).unwrap();
            view
        };
        let check = |nodes: usize, (pool, size): (&str, u32), used: &[String], expected: [&str; 2]| {
            let view = view(nodes, pool, size);
            let used = UsedSubnets::new(&view, used.iter().map(|text| (text.parse().unwrap(), "other")).collect());
            let allocated = [true, false].map(|ingress| find_free_subnet(&view, &used, ingress).unwrap().to_string());
            assert_eq!(allocated, expected, "{nodes} nodes, {pool}, /{size}");
        };
        check(1, ("10.0.0.0/8", 24), &[], ["10.255.0.0/16", "10.0.0.0/24"]);
        check(1000, ("10.0.0.0/8", 24), &["10.0.1.0/24".into()], ["10.255.0.0/16", "10.0.16.0/20"]);
        check(1000, ("10.0.0.0/8", 26), &[], ["10.255.0.0/16", "10.0.0.0/26"]);
        check(1000, ("10.20.0.0/16", 24), &[], ["10.20.240.0/20", "10.20.0.0/20"]);
        check(1000, ("10.20.0.0/20", 24), &[], ["10.20.15.0/24", "10.20.0.0/24"]);
        check(1000, ("10.20.0.0/24", 24), &[], ["10.20.0.0/24", "10.20.0.0/24"]);
        check(1, ("10.20.0.0/24", 28), &["10.20.0.240/28".into()], ["10.20.0.224/28", "10.20.0.0/28"]);
        // Subnets that a node has routes to are avoided while any others are free.
        let neighbour = |routes: &[&str]| {
            let description = NodeDescription {
                routes: routes.iter().map(|route| (*route).to_owned()).collect(),
                ..NodeDescription::default()
            };
            let node = Node { id: "n".into(), data_path_addr: "10.0.7.5".into(), ..Node::default() };
            let node = Node { description: Some(description), ..node };
            let mut view = View::default();
            view.apply_transaction(&StoreTransaction { actions: vec![create(node)], ..StoreTransaction::default() }, 1)
                .unwrap();
            [true, false].map(|ingress| {
                find_free_subnet(&view, &UsedSubnets::new(&view, Vec::new()), ingress).unwrap().to_string()
            })
        };
        assert_eq!(neighbour(&[]), ["10.255.0.0/16", "10.1.0.0/24"]);
        assert_eq!(neighbour(&["10.255.3.0/24", "10.1.0.0/17"]), ["10.254.0.0/16", "10.1.128.0/24"]);
        assert_eq!(neighbour(&["10.0.0.0/8"]), ["10.255.0.0/16", "10.0.0.0/24"]);
        // If no large subnet is free, the default size is used.
        let scattered: Vec<String> = (0..16).map(|part| format!("10.20.{}.0/24", part * 16)).collect();
        check(1000, ("10.20.0.0/16", 24), &scattered, ["10.20.255.0/24", "10.20.1.0/24"]);
    }

    #[test]
    fn network_gets_all_requested_subnets_unless_they_overlap() {
        let subnet = |subnet: &str| IpamConfig { subnet: subnet.to_owned(), ..IpamConfig::default() };
        let spec = NetworkSpec { ipam: vec![subnet("10.5.0.0/24"), subnet("10.6.0.0/24")], ..NetworkSpec::default() };
        let network = |id: &str, spec| Network { id: id.into(), spec, ..Network::default() };
        let mut view = View::default();
        let actions = vec![create(network("a", spec.clone())), create(network("b", spec))];
        view.apply_transaction(&StoreTransaction { actions, ..StoreTransaction::default() }, 1).unwrap();
        let networks = allocate_subnets_and_vnis(&view, &mut Decision::default());
        let gateways: Vec<&str> = networks["a"].ipam.iter().map(|ipam| ipam.gateway.as_str()).collect();
        assert_eq!(gateways, ["10.5.0.1", "10.6.0.1"]);
        assert_eq!(networks["b"].allocation_error, "subnet 10.5.0.0/24 overlaps with 10.5.0.0/24 of network a");
    }

    #[test]
    fn network_moves_off_vni_used_by_other_software_on_node() {
        let network = |id: &str, chosen: Option<&str>| {
            let name = "com.docker.network.driver.overlay.vxlanid_list".to_owned();
            let driver_options = chosen.map(|vni| (name, vni.to_owned())).into_iter().collect();
            create(Network {
                id: id.into(),
                spec: NetworkSpec { driver_options, ..Default::default() },
                ..Default::default()
            })
        };
        let node = |id: &str, taken_vnis: Vec<u32>| {
            let description = Some(NodeDescription { taken_vnis, ..NodeDescription::default() });
            create(Node { id: id.into(), description, ..Node::default() })
        };
        let mut view = View::default();
        let mut after = |actions: Vec<_>| {
            let version = view.version() + 1;
            view.apply_transaction(&StoreTransaction { actions, ..StoreTransaction::default() }, version).unwrap();
            let mut decision = Decision::default();
            let networks = allocate_subnets_and_vnis(&view, &mut decision);
            let actions = decision.changes.into_iter().flatten().collect();
            view.apply_transaction(&StoreTransaction { actions, ..StoreTransaction::default() }, version + 1).unwrap();
            networks.values().map(|network| (network.vni, network.allocation_error.clone())).collect::<Vec<_>>()
        };
        let fine = |vni: u32| (vni, String::new());
        let allocated = after(vec![node("n", vec![4097]), network("a", None), network("b", None)]);
        assert_eq!(allocated, [fine(4098), fine(4100)]);
        let refused = "VXLAN identifier 70 is in use by network c: choose another, or leave it out".to_owned();
        let allocated = after(vec![network("c", Some("70")), network("d", Some("70"))]);
        assert_eq!(allocated[2..], [fine(70), (0, refused.clone())]);
        let moved = after(vec![node("m", vec![70, 4098])]);
        assert_eq!(moved, [fine(4108), fine(4100), fine(70), (0, refused)], "what was chosen stays");
        // The next VNIs would be in use too.
        assert_eq!(after(vec![node("shared", (4100..4110).collect())]), moved);
    }

    /// This test would not finish if each subnet of the pool were compared with each network.
    #[test]
    fn ten_thousand_networks_get_distinct_subnets_and_vnis() {
        let network = |number: usize| {
            let spec = NetworkSpec { driver: "overlay".into(), ..NetworkSpec::default() };
            create(Network { id: format!("n{number:05}").into(), spec, ..Network::default() })
        };
        let mut view = View::default();
        let mut commit = |actions, version| {
            view.apply_transaction(&StoreTransaction { actions, ..StoreTransaction::default() }, version).unwrap();
            let mut decision = Decision::default();
            let networks = allocate_subnets_and_vnis(&view, &mut decision);
            let actions = decision.changes.into_iter().flatten().collect();
            view.apply_transaction(&StoreTransaction { actions, ..StoreTransaction::default() }, version + 1).unwrap();
            networks
        };
        commit((0..10_000).map(network).collect(), 1);
        let networks = commit((10_000..10_010).map(network).collect(), 3);
        let subnets: BTreeSet<&str> = networks.values().map(|network| network.ipam[0].subnet.as_str()).collect();
        let vnis: BTreeSet<u32> = networks.values().map(|network| network.vni).collect();
        assert_eq!((networks.len(), subnets.len(), vnis.len()), (10_010, 10_010, 10_010));
        assert_eq!(networks["n10009"].ipam[0].subnet, "10.39.25.0/24");
    }
}
