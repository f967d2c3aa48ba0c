//! ARP and NDP upkeep: enlarges the kernel's neighbour table for many containers, and announces or flushes addresses
//! that change owner.

use std::net::IpAddr;
use std::thread;
use std::time::{Duration, Instant};

use crate::error::Result;
use crate::files::NetPaths;
use crate::kernel::netlink::route::LinkChange;
use crate::kernel::netlink::{neighbour, route};
use crate::kernel::sysctl;
use crate::model::NetnsId;
use crate::model::op::Op;
use crate::model::results::Endpoint;
use crate::model::{ipv6, names};
use crate::plan;
use crate::reconcile::apply;
use crate::reconcile::linux::Linux;
use crate::state::{NodeRecord, SandboxRecord, State};

/// How long to wait for a new bridge port to enter the running state. A kernel thread sets that state almost immediately.
const CARRIER_TIMEOUT: Duration = Duration::from_millis(100);

/// Neighbour table limits (arp(7)) per family, shared by all namespaces of a host. A container needs one entry for each peer that it talks
/// to.
const NEIGHBOUR_TABLE_LIMITS: [(&str, u32); 3] = [("gc_thresh3", 65_536), ("gc_thresh2", 49_152), ("gc_thresh1", 8192)];

/// Raises the neighbour table limits: with lower ones, new connections fail once there are many containers. Only the
/// initial namespace has these sysctls.
pub(crate) fn raise_table_limits() {
    for (path, minimum) in find_low_table_limits(|path| sysctl::read(path).ok()) {
        if let Err(error) = sysctl::write(&path, &minimum.to_string()) {
            tracing::warn!(%error, path, "cannot enlarge the neighbour table");
        }
    }
}

/// Announces (by gratuitous ARP or unsolicited NA) the addresses of the container's bridge endpoints that are not in `previous_record`. The
/// announcement sent at link-up was lost, because the bridge port was not forwarding yet. Overlay endpoints send no announcements, so their
/// learned bridge FDB entry is deleted instead.
pub(crate) fn announce_new_addresses(
    state: &State,
    record: &SandboxRecord,
    previous_record: Option<&SandboxRecord>,
    linux: &mut Linux,
) {
    let is_new_endpoint = |container_endpoint: &Endpoint| {
        previous_record.is_none_or(|previous_record| !previous_record.sandbox.endpoints.contains(container_endpoint))
    };
    for container_endpoint in
        record.sandbox.endpoints.iter().filter(|container_endpoint| is_new_endpoint(container_endpoint))
    {
        let announce_result = match container_endpoint.overlay {
            true => delete_learned_fdb_entry(state, container_endpoint, linux),
            false if container_endpoint.is_bridged() && plan::should_announce_addresses(state, container_endpoint) => {
                announce_endpoint(record, container_endpoint, linux)
            }
            false => Ok(()),
        };
        if let Err(failure) = announce_result {
            tracing::debug!(%failure, "cannot announce an address; neighbours will resolve it again later");
        }
    }
}

/// Deletes the overlay bridge's learned FDB entry for the endpoint's MAC address. A late frame from the address's previous owner may have
/// taught the bridge that the MAC is behind the tunnel; a server that only listens would then receive nothing for five minutes.
fn delete_learned_fdb_entry(state: &State, endpoint: &Endpoint, linux: &mut Linux) -> Result<()> {
    let (netns, operation) = (state.overlay_namespace(&endpoint.network), || format!("unlearn {}", endpoint.mac));
    linux.run_link_operation(&netns, names::OVERLAY_VXLAN, operation, |socket, tunnel_index| {
        neighbour::delete_port_fdb_entry(socket, tunnel_index, endpoint.mac.0)
    })
}

/// Makes the endpoint announce its addresses once its bridge port is running. A link announces them whenever its MAC address is set, even
/// to the same value (`arp_notify`, `ndisc_notify` in the kernel's ip-sysctl).
fn announce_endpoint(record: &SandboxRecord, endpoint: &Endpoint, linux: &mut Linux) -> Result<()> {
    let (id, operation) = (&record.intent.id, || format!("announce {}", endpoint.interface));
    linux.run_link_operation(
        &NetnsId::Host,
        &names::outer_veth_name(id.as_str(), endpoint.network.as_str()),
        operation,
        |socket, port| {
            let deadline = Instant::now() + CARRIER_TIMEOUT;
            while route::link_by_index(socket, port)?.is_some_and(|port| !port.running) && Instant::now() < deadline {
                thread::sleep(Duration::from_micros(100));
            }
            Ok(())
        },
    )?;
    let sandbox_netns = NetnsId::Named(names::sandbox_netns_name(id));
    let same_mac = LinkChange { mac: Some(endpoint.mac.0), ..LinkChange::default() };
    linux.run_link_operation(&sandbox_netns, &endpoint.interface, operation, |socket, link| {
        route::set_link(socket, link, same_mac)
    })
}

/// For each container, the operations that flush its neighbour entries for addresses that became service VIPs since
/// `old_record`. On an overlay an address determines its MAC address, but a VIP has the balancer's: a container with the
/// old entry would lose packets for most of a minute. In the opposite case the balancer forwards what it gets.
pub(crate) fn stale_vip_neighbours(state: &State, old_record: &NodeRecord, new_record: &NodeRecord) -> Vec<Vec<Op>> {
    let mut vips = Vec::new();
    for (old_service, new_service) in new_record.intent.services.diff_against(&old_record.intent.services) {
        if let Some(new_service) = new_service
            && let Some(vip) = new_service.vip
            && old_service.is_none_or(|old_service| old_service.vip != new_service.vip)
            && let Some(network) = new_record.overlay_network(&new_service.network).filter(|network| !network.ingress)
        {
            let ipv6_vip = state.usable_ipv6_subnet(network).map(|subnet| IpAddr::from(ipv6::embed_ipv4(subnet, vip)));
            for address in std::iter::once(IpAddr::from(vip)).chain(ipv6_vip) {
                vips.push((&network.id, address, names::mac_of(vip)));
            }
        }
    }
    let ops_for_container = |record: &SandboxRecord| {
        let mut ops = Vec::new();
        for &(network, address, mac) in &vips {
            if let Some(endpoint) = record.sandbox.endpoints.iter().find(|endpoint| endpoint.network == *network) {
                let netns = NetnsId::Named(names::sandbox_netns_name(&record.intent.id));
                ops.push(Op::RemoveNeighbour { netns, link: endpoint.interface.clone(), address, mac });
            }
        }
        ops
    };
    state.sandbox_records().map(ops_for_container).filter(|ops| !ops.is_empty()).collect()
}

/// Removes the entries found by [`stale_vip_neighbours`], using one container's socket at a time.
pub(crate) fn flush_stale_neighbours(paths: &NetPaths, removal_ops: &[Vec<Op>]) {
    for ops in removal_ops {
        if let Err(failure) = apply::execute_best_effort(&mut Linux::new(paths), ops) {
            tracing::debug!(%failure, "cannot flush a container's neighbour entry for a service address; it will \
                         expire");
        }
    }
}

/// The neighbour table sysctls that are too low, with their minimum values.
pub(crate) fn find_low_table_limits(read_sysctl: impl Fn(&str) -> Option<String>) -> Vec<(String, u32)> {
    let limits_per_family = ["ipv4", "ipv6"]
        .into_iter()
        .flat_map(|family| NEIGHBOUR_TABLE_LIMITS.map(|(name, minimum)| (family, name, minimum)));
    let sysctl_minimums =
        limits_per_family.map(|(family, name, minimum)| (format!("net/{family}/neigh/default/{name}"), minimum));
    let is_too_low = |(path, minimum): &(String, u32)| {
        read_sysctl(path).and_then(|text| text.trim().parse::<u32>().ok()).is_some_and(|current| current < *minimum)
    };
    sysctl_minimums.filter(is_too_low).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn low_neighbour_table_limits_are_found_for_ipv4_and_ipv6() {
        let read_sysctl = |path: &str| Some(if path.ends_with('3') { "1024\n" } else { "90000\n" }.to_owned());
        let small = ["net/ipv4/neigh/default/gc_thresh3", "net/ipv6/neigh/default/gc_thresh3"];
        assert_eq!(find_low_table_limits(read_sysctl), small.map(|path| (path.to_owned(), 65_536)));
        assert!(find_low_table_limits(|_| None).is_empty());
    }
}
