//! Detects a local network whose subnet another interface of the host has taken.
//!
//! A network has no route until its first container starts, so Docker or libvirt may choose the same subnet meanwhile.

use crate::error::{Error, Result};
use crate::kernel::host_links::{self, HostRoute};
use crate::model::Family;
use crate::model::network::NetworkDefinition;
use crate::model::results::{Finding, Sandbox};
use crate::plan::bridge_name;
use crate::state::State;

/// Fails if `sandbox` needs a new bridge whose subnet is taken. `network_state` does not have the sandbox yet.
pub(super) fn check_new_bridges(network_state: &State, sandbox: &Sandbox) -> Result<()> {
    for network in sandbox.endpoints.iter().filter_map(|endpoint| network_state.networks.get(&endpoint.network)) {
        if needs_host_route(network)
            && !network_state.is_network_in_use(network)
            && host_links::find_host_link(&bridge_name(network))?.is_none()
            && let Some(Finding { problem, remedy, .. }) = find_conflict(network, &host_links::read_host_routes()?)
        {
            return Err(Error::InvalidSubnet { network: network.name.clone(), reason: format!("{problem}: {remedy}") });
        }
    }
    Ok(())
}

/// Reports each network whose subnet is taken.
pub(super) fn diagnose(network_state: &State) -> Result<Vec<Finding>> {
    let routes = host_links::read_host_routes()?;
    let networks = network_state.networks.values().filter(|network| needs_host_route(network));
    Ok(networks.filter_map(|network| find_conflict(network, &routes)).collect())
}

fn needs_host_route(network: &NetworkDefinition) -> bool {
    network.is_bridged() && !network.internal && network.host_has_gateway_address(Family::Ipv4)
}

/// Finds a host route that conflicts with the network's subnet. A less specific route is no conflict, because the bridge's route wins. Nor
/// is a route to a few other addresses, which leaves the network usable.
fn find_conflict(network: &NetworkDefinition, routes: &[HostRoute]) -> Option<Finding> {
    let (subnet, gateway, bridge, name) = (network.subnet?, network.gateway?, bridge_name(network), &network.name);
    let HostRoute { destination, device, .. } = routes.iter().find(|route| {
        // A route without a device, such as a blackhole, is not a conflict, because it only serves to announce the subnet.
        !["", "lo", &bridge].contains(&route.device.as_str())
            && subnet.contains(&route.destination)
            && route.destination.contains(&gateway)
    })?;
    let remove_command = if name == "bridge" { String::new() } else { format!("skep network rm {name} && ") };
    Some(Finding::new(
        format!("subnet {subnet} of network {name} overlaps with {destination} on {device}"),
        format!(
            "remove the network that owns {device}, or choose a free subnet with `{remove_command}skep network create --subnet \
             SUBNET {name}`"
        ),
    ))
}
