//! Validates network specs: on their own, against other networks, and against the nodes' addresses and routes.

use std::net::Ipv4Addr;
use std::sync::Arc;

use ipnet::{Ipv4Net, Ipv6Net};
use skep_cluster_model::error::Error;
use skep_cluster_model::subnet::{self, SubnetError};
use skep_cluster_model::{
    IpamConfig, Network, NetworkSpec, Node, PREDEFINED_NETWORKS, is_encrypted, parse_vxlan_id_option,
};
use skep_cluster_store::View;

use super::spec::{check_name, invalid_argument_error};

/// The minimum IPv4 MTU, and the maximum link MTU.
const MTU_MIN: u32 = 68;
const MTU_MAX: u32 = 65535;

/// Checks a network's spec.
///
/// # Errors
/// The validation error, in Docker's wording.
pub(super) fn check_network(view: &View, spec: &mut NetworkSpec) -> Result<(), Error> {
    check_name(&spec.annotations)?;
    if spec.driver.is_empty() {
        spec.driver = "overlay".into();
    }
    if !spec.config_from.is_empty() {
        check_node_local_network(spec)?;
    } else if spec.driver != "overlay" {
        return Err(invalid_argument_error(format!("network driver {:?} cannot span nodes: use overlay", spec.driver)));
    }
    let name = spec.annotations.name.as_str();
    if PREDEFINED_NETWORKS.contains(&name) || name == "skep_gwbridge" || name == "docker_gwbridge" {
        return Err(Error::forbidden(format!("operation is not permitted on predefined {name} network")));
    }
    let live_networks = || view.networks().values().filter(|network| !network.pending_delete);
    if view.networks_named(name).any(|network| !network.pending_delete) {
        return Err(Error::conflict(format!("network with name {name} already exists")));
    }
    if spec.ingress && live_networks().any(|network| network.spec.ingress) {
        return Err(Error::conflict("ingress network already exists: remove it first (\"skep network rm ingress\")"));
    }
    check_driver_options(spec)?;
    if spec.ipam.len() > 1 {
        check_multiple_subnets(spec)?;
    }
    // Only explicit subnets need checking: the allocator avoids overlaps in those it chooses.
    if !spec.ipam.is_empty() {
        // A network that the allocator has not processed yet will get the subnets in its spec.
        let ipam_configs = live_networks()
            .flat_map(|network| [&network.ipam, &network.spec.ipam].map(|ipam| (&ipam[..], network.name())));
        let used_subnets = subnet::subnets_with_network_names(ipam_configs);
        subnet::validate_network_subnets(&spec.ipam, name, used_subnets).map_err(|error| match error {
            SubnetError::Taken { .. } => Error::conflict(format!("invalid pool request: {error}")),
            _ => invalid_argument_error(error.to_string()),
        })?;
    }
    spec.ipam.iter().try_for_each(|config| check_node_address_overlap(view, config))?;
    spec.ipam.iter().try_for_each(|config| check_node_route_overlap(view, config))?;
    check_ipv6_subnet(live_networks(), spec)
}

/// Checks whether this overlay may have several subnets.
fn check_multiple_subnets(spec: &NetworkSpec) -> Result<(), Error> {
    if spec.ingress {
        return Err(invalid_argument_error(
            "the ingress network can have only one subnet: remove the others, or use a larger one",
        ));
    }
    if spec.ipam.iter().any(|config| config.subnet.is_empty()) {
        return Err(invalid_argument_error(
            "subnets are not chosen automatically when there are several: name each with --subnet",
        ));
    }
    Ok(())
}

/// An overlay's IPv6 subnet must have room for the IPv4 addresses and overlap no other.
fn check_ipv6_subnet<'a>(
    live_networks: impl Iterator<Item = &'a Arc<Network>>,
    spec: &NetworkSpec,
) -> Result<(), Error> {
    if spec.ipv6_subnet.is_empty() {
        return Ok(());
    }
    let subnet = spec.ipv6_subnet.parse::<Ipv6Net>().ok().filter(|subnet| subnet.trunc() == *subnet);
    let Some(subnet) = subnet.filter(|subnet| subnet.prefix_len() <= 96) else {
        return Err(invalid_argument_error(format!(
            "invalid IPv6 subnet {}: expected a network address with a prefix of at most 96 \
                         bits",
            spec.ipv6_subnet
        )));
    };
    for network in live_networks {
        let other_subnet: Option<Ipv6Net> = network.spec.ipv6_subnet.parse().ok();
        if other_subnet.is_some_and(|other_subnet| {
            other_subnet.contains(&subnet.network()) || subnet.contains(&other_subnet.network())
        }) {
            let (name, other_subnet) = (network.name(), &network.spec.ipv6_subnet);
            return Err(Error::conflict(format!(
                "invalid pool request: subnet {subnet} overlaps with {other_subnet} of network {name}"
            )));
        }
    }
    Ok(())
}

/// Validates a node-local network, which each node creates from its own configuration.
fn check_node_local_network(spec: &NetworkSpec) -> Result<(), Error> {
    if !["macvlan", "ipvlan", "bridge"].contains(&spec.driver.as_str()) {
        return Err(invalid_argument_error(format!(
            "a {} network cannot use per-node settings: leave out --config-from, or use macvlan or ipvlan",
            spec.driver
        )));
    }
    if spec.ingress {
        return Err(invalid_argument_error("--ingress is for overlay networks only"));
    }
    if !spec.ipam.is_empty() || !spec.driver_options.is_empty() || spec.internal {
        return Err(invalid_argument_error(format!(
            "the network takes its settings from {} on each node: remove --subnet, --opt and \
                         --internal",
            spec.config_from
        )));
    }
    Ok(())
}

/// Rejects a subnet that contains a node's address. Containers on such a network could not reach the node, and replies from published ports
/// would be misrouted.
fn check_node_address_overlap(view: &View, config: &IpamConfig) -> Result<(), Error> {
    let Ok(subnet) = config.subnet.parse::<Ipv4Net>() else { return Ok(()) };
    let is_in_subnet = |address: &str| address.parse::<Ipv4Addr>().is_ok_and(|address| subnet.contains(&address));
    for node in view.nodes().values() {
        if let Some(address) =
            [&node.data_path_addr, &node.status.addr].into_iter().find(|address| is_in_subnet(address))
        {
            return Err(Error::conflict(format!(
                "invalid pool request: node {} has the address {address} in {subnet}: choose another --subnet",
                node.hostname()
            )));
        }
    }
    Ok(())
}

/// Rejects a subnet that overlaps a node's route. Containers on such a network could not reach the routed range, and replies to that range
/// would be sent into the overlay.
fn check_node_route_overlap(view: &View, config: &IpamConfig) -> Result<(), Error> {
    let Ok(subnet) = config.subnet.parse::<Ipv4Net>() else { return Ok(()) };
    for node in view.nodes().values().filter(|node| !node.is_down()) {
        if let Some(route) = non_default_routes(node).find(|route| subnet::subnets_overlap(route, &subnet)) {
            return Err(Error::conflict(format!(
                "invalid pool request: subnet {subnet} overlaps with {route}, which node {} already has a route to: \
                 choose another --subnet",
                node.hostname()
            )));
        }
    }
    Ok(())
}

/// The node's routes, without default routes. VPNs set a pair of /1 routes as a default route.
fn non_default_routes(node: &Node) -> impl Iterator<Item = Ipv4Net> {
    let routes = node.description.iter().flat_map(|description| &description.routes);
    routes.filter_map(|route| route.parse::<Ipv4Net>().ok()).filter(|route| route.prefix_len() > 1)
}

/// Describes a route conflict of a node that joined after the networks were created; its tasks keep running. `subnets`
/// holds the networks' subnets.
pub(super) fn describe_route_conflict(node: &Node, subnets: &[(Ipv4Net, &str)]) -> Option<String> {
    non_default_routes(node).find_map(|route| {
        let (subnet, network) = subnets.iter().find(|(subnet, _)| subnet::subnets_overlap(&route, subnet))?;
        Some(format!("subnet {subnet} of network {network} overlaps with {route}, which the node reaches elsewhere"))
    })
}

/// Rejects options that no node could apply, before every node fails on them.
fn check_driver_options(spec: &NetworkSpec) -> Result<(), Error> {
    is_encrypted(&spec.driver_options).map_err(invalid_argument_error)?;
    parse_vxlan_id_option(&spec.driver_options).map_err(invalid_argument_error)?;
    if let Some(mtu) = spec.driver_options.get("com.docker.network.driver.mtu")
        && !mtu.parse::<u32>().is_ok_and(|mtu| (MTU_MIN..=MTU_MAX).contains(&mtu))
    {
        return Err(invalid_argument_error(format!("invalid MTU {mtu:?}: it must be between {MTU_MIN} and {MTU_MAX}")));
    }
    // Reject bridge driver options instead of ignoring them. Most of them restrict traffic, and a network with another driver would not
    // enforce the restriction.
    let is_bridge_option = |option: &&String| option.starts_with("com.docker.network.bridge.");
    match spec.driver_options.keys().find(is_bridge_option) {
        Some(option) => Err(invalid_argument_error(format!("option {option} is for networks with --driver bridge"))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use skep_cluster_api::StoreTransaction;
    use skep_cluster_model::{Annotations, NodeDescription};
    use skep_cluster_store::create;

    use super::*;

    #[test]
    fn node_route_overlapping_network_subnet_is_reported() {
        let routes = ["0.0.0.0/1", "10.0.0.0/16"].map(str::to_owned).to_vec();
        let description = Some(NodeDescription { routes, ..NodeDescription::default() });
        let node = Node { description, ..Node::default() };
        let subnets = ["10.1.0.0/24", "10.0.3.0/24"].map(|subnet| (subnet.parse::<Ipv4Net>().unwrap(), "app"));
        assert_eq!(describe_route_conflict(&node, &subnets[..1]), None);
        let warning = describe_route_conflict(&node, &subnets).unwrap();
        assert!(warning.starts_with("subnet 10.0.3.0/24 of network app overlaps with 10.0.0.0/16,"), "{warning}");
    }

    #[test]
    fn swarm_network_with_invalid_options_or_subnets_is_rejected() {
        let mut view = View::default();
        let ipam = |subnet: &str| vec![IpamConfig { subnet: subnet.into(), ..IpamConfig::default() }];
        let spec = |name: &str| NetworkSpec {
            annotations: Annotations { name: name.into(), ..Annotations::default() },
            ..NetworkSpec::default()
        };
        let app = Network { id: "n1".into(), spec: spec("app"), ipam: ipam("10.0.1.0/24"), ..Default::default() };
        let routes = ["0.0.0.0/1", "192.168.0.0/16"].map(str::to_owned).to_vec();
        let description = Some(NodeDescription { hostname: "host1".into(), routes, ..NodeDescription::default() });
        let actions = vec![create(app), create(Node { id: "m".into(), description, ..Node::default() })];
        view.apply_transaction(&StoreTransaction { actions, time_ns: 1, ..Default::default() }, 1).unwrap();
        let check = |change: &dyn Fn(&mut NetworkSpec)| {
            let mut spec = spec("web");
            change(&mut spec);
            check_network(&view, &mut spec).map_err(|status| status.message().to_owned())
        };
        let option = |name: &str, value: &str| {
            let (name, value) = (name.to_owned(), value.to_owned());
            check(&move |spec| drop(spec.driver_options.insert(name.clone(), value.clone())))
        };
        assert_eq!(option("encrypted", ""), Ok(()));
        assert!(option("encrypted", "perhaps").unwrap_err().contains("use true or false"));
        let identifier = "com.docker.network.driver.overlay.vxlanid_list";
        assert_eq!(option(identifier, "4200"), Ok(()));
        for bad in ["", "0", "16777216", "4200,4201"] {
            assert!(option(identifier, bad).unwrap_err().contains("give one number between 1 and 16777215"), "{bad}");
        }
        assert!(option("com.docker.network.bridge.enable_icc", "false").unwrap_err().contains("--driver bridge"));
        assert_eq!(option("com.docker.network.driver.mtu", "1400"), Ok(()));
        for bad in ["", "x", "-1", "67", "65536", "1e3"] {
            assert!(option("com.docker.network.driver.mtu", bad).unwrap_err().contains("invalid MTU"), "{bad}");
        }
        assert_eq!(check(&|spec| spec.ipam = ipam("10.0.2.0/24")), Ok(()));
        assert_eq!(
            check(&|spec| spec.ipam = ipam("10.0.1.128/25")),
            Err("invalid pool request: subnet 10.0.1.128/25 overlaps with 10.0.1.0/24 of network app".into())
        );
        let refused = check(&|spec| spec.ipam = ipam("192.168.7.0/24")).unwrap_err();
        assert!(refused.contains("overlaps with 192.168.0.0/16, which node host1 already has a route to"), "{refused}");
        for (subnet, is_fine) in
            [("fd00:1::/64", true), ("fd00::/97", false), ("fd00::1/64", false), ("10.0.0.0/24", false)]
        {
            assert_eq!(check(&|spec| spec.ipv6_subnet = subnet.into()).is_ok(), is_fine, "{subnet}");
        }
        let several = |other: &str| [ipam("10.0.2.0/24"), ipam(other)].concat();
        assert_eq!(check(&|spec| spec.ipam = several("10.0.3.0/24")), Ok(()));
        for (other, expected) in
            [("10.0.2.8/29", "overlaps with 10.0.2.0/24 of network web"), ("", "name each with --subnet")]
        {
            assert!(check(&|spec| spec.ipam = several(other)).unwrap_err().contains(expected), "{other}");
        }
        let of_the_mesh = |spec: &mut NetworkSpec| (spec.ingress, spec.ipam) = (true, several("10.0.3.0/24"));
        assert!(check(&of_the_mesh).unwrap_err().contains("can have only one subnet"));
    }
}
