//! Converts a Docker network to a request that creates an equivalent one. No I/O.

use std::collections::BTreeMap;

use ipnet::IpNet;

use super::inventory::{BRIDGE_OPTION, bridge_name};
use super::local::LocalInventory;
use crate::docker::network::{CreateRequest, Ipam, IpamConfig, Network};
use crate::host::compose::drift::protective_options;

/// Networks that are predefined in both Docker and skep.
const BUILTIN: [&str; 5] = ["bridge", "host", "none", "docker_gwbridge", skep_net::GATEWAY_BRIDGE];

/// Options that Docker adds by itself.
const IMPLICIT_OPTIONS: [&str; 3] = [
    "com.docker.network.driver.overlay.vxlanid_list",
    "com.docker.network.enable_ipv4",
    "com.docker.network.enable_ipv6",
];

/// Whether the network is predefined, not created by a user.
pub(super) fn is_builtin(network: &Network) -> bool {
    BUILTIN.contains(&network.name.as_str()) || network.ingress
}

/// Whether the network is swarm-scoped.
pub(super) fn is_swarm_scoped(network: &Network) -> bool {
    network.scope == "swarm"
}

/// Whether skep supports the network's driver.
pub(super) fn is_driver_supported(network: &Network) -> bool {
    network.config_only || matches!(network.driver.as_str(), "bridge" | "macvlan" | "ipvlan" | "overlay")
}

/// The settings that decide who can reach and read a network. The subnet is not among them, because it may have to differ.
pub(super) fn isolation(network: &Network) -> (&str, bool, bool) {
    let is_encrypted = network.options.as_ref().is_some_and(|options| options.contains_key("encrypted"));
    (&network.driver, network.internal, is_encrypted)
}

/// Whether a local network has the name, the isolation and the subnets of Docker's.
pub(super) fn is_copy(local: &Network, original: &Network) -> bool {
    local.name == original.name
        && isolation(local) == isolation(original)
        && parse_network_subnets(local).eq(parse_network_subnets(original))
}

/// The options of a default bridge that restrict its containers, or set their MTU.
fn default_bridge_options(network: &Network) -> BTreeMap<String, String> {
    let request = CreateRequest { options: network.options.clone(), ..CreateRequest::default() };
    let mtu = request.options.iter().flatten().filter(|(name, value)| name.ends_with(".mtu") && *value != "1500");
    protective_options(&request).into_iter().chain(mtu).map(|(name, value)| (name.clone(), value.clone())).collect()
}

/// Whether skep's default bridge restricts its containers less than Docker's.
pub(super) fn is_default_bridge_weaker(local: &Network, original: &Network) -> bool {
    let own = default_bridge_options(local);
    default_bridge_options(original)
        .iter()
        .any(|(name, value)| name.ends_with(".enable_icc") && own.get(name) != Some(value))
}

/// The request that gives skep's default bridge the addresses and options of Docker's; `None` if it has them, or another network does.
pub(super) fn default_bridge_request(original: &Network, local: &LocalInventory) -> Option<CreateRequest> {
    let (own, options) = (local.networks.iter().find(|it| it.name == original.name)?, default_bridge_options(original));
    let is_same = is_copy(own, original) && default_bridge_options(own) == options;
    let is_free =
        find_overlapping_subnet(original, local).is_none() && parse_network_subnets(original).next().is_some();
    (!is_same && is_free).then(|| CreateRequest { options: Some(options), ..to_create_request(original, local) })
}

/// The Docker bridge that holds the same addresses on this host while Docker's network exists.
pub(super) fn find_conflicting_bridge(network: &Network, local_inventory: &LocalInventory) -> Option<String> {
    Some(bridge_name(network)).filter(|bridge| network.driver == "bridge" && local_inventory.bridges.contains(bridge))
}

/// A local network that overlaps this one, and the overlapping subnet. An idle default bridge does not count: it moves at the switch.
pub(super) fn find_overlapping_subnet<'a>(
    network: &Network,
    local_inventory: &'a LocalInventory,
) -> Option<(&'a str, IpNet)> {
    let moves = |other: &Network| other.name == "bridge" && local_inventory.is_bridge_idle;
    let local_candidates =
        local_inventory.networks.iter().filter(|other| !other.config_only && !is_swarm_scoped(other) && !moves(other));
    let mut local_candidates = local_candidates
        .flat_map(|other| parse_network_subnets(other).map(move |subnet| (other.name.as_str(), subnet)));
    let overlaps_network = |other: &IpNet| {
        parse_network_subnets(network).any(|candidate| candidate.contains(other) || other.contains(&candidate))
    };
    local_candidates.find(|(_, subnet)| !network.config_only && overlaps_network(subnet))
}

/// Whether skep's default bridge has a subnet of this network.
pub(super) fn overlaps_default_bridge(network: &Network, local: &LocalInventory) -> bool {
    let mut own = local.networks.iter().filter(|it| it.name == "bridge").flat_map(parse_network_subnets);
    own.any(|own| parse_network_subnets(network).any(|it| it.contains(&own) || own.contains(&it)))
}

fn parse_network_subnets(network: &Network) -> impl Iterator<Item = IpNet> {
    let pools = network.ipam.config.iter().flatten();
    pools.filter_map(|pool| pool.subnet.as_ref()?.parse().ok())
}

/// The request that creates the network in skep.
pub(super) fn to_create_request(network: &Network, local_inventory: &LocalInventory) -> CreateRequest {
    let base_request = CreateRequest {
        name: network.name.clone(),
        driver: if network.config_only { String::new() } else { network.driver.clone() },
        scope: is_swarm_scoped(network).then(|| network.scope.clone()),
        attachable: network.attachable,
        config_only: network.config_only.then_some(true),
        labels: network.labels.clone(),
        ..CreateRequest::default()
    };
    if !network.config_from.network.is_empty() {
        // Docker reports the settings inherited from the config network as the network's own.
        return CreateRequest { config_from: Some(Some(network.config_from.clone())), ..base_request };
    }
    let mut options = network.options.clone().unwrap_or_default();
    let has_bridge_conflict = find_conflicting_bridge(network, local_inventory).is_some();
    options
        .retain(|name, _| !(IMPLICIT_OPTIONS.contains(&name.as_str()) || has_bridge_conflict && name == BRIDGE_OPTION));
    let pools = network.ipam.config.iter().flatten().map(|pool| to_ipam_config(network, pool));
    CreateRequest {
        enable_ipv4: network.enable_ipv4,
        enable_ipv6: Some(Some(network.enable_ipv6)),
        ipam: Some(Ipam { config: Some(pools.collect()), ..network.ipam.clone() }),
        internal: network.internal,
        options: Some(options),
        ..base_request
    }
}

/// Converts a Docker network's address pool. For an overlay's IPv6 pool only the subnet is kept, because skep derives the IPv6 addresses
/// from the IPv4 ones.
fn to_ipam_config(network: &Network, pool: &IpamConfig) -> IpamConfig {
    let is_ipv6 = pool.subnet.as_ref().is_some_and(|subnet| subnet.contains(':'));
    match is_ipv6 && network.driver == "overlay" {
        true => IpamConfig { subnet: pool.subnet.clone(), ..IpamConfig::default() },
        false => pool.clone(),
    }
}
