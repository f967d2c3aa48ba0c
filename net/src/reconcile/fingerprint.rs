//! A fingerprint of the host side of local container networks, with which a command cheaply detects external changes
//! outside of a swarm.
//!
//! The fingerprint file is written after the host's firewall rules have been verified, and `repair` reads it to decide whether to verify
//! them again. Invariant: repairs are computed from the stored network records, never from the fingerprint. A stale fingerprint therefore
//! only causes one extra verification.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, UdpSocket};

use serde::{Deserialize, Serialize};
use skep_common::files::remove_replaced;

use crate::files::{self, NetPaths};
use crate::kernel::netlink::Protocol;
use crate::kernel::nft::table;
use crate::kernel::sys;
use crate::model::names;
use crate::model::{Family, NetnsId};
use crate::plan;
use crate::reconcile::linux::Linux;
use crate::state::State;

/// A summary of the host's nftables generation, interfaces and addresses, taken when container networking was known to be correct. A later
/// mismatch suggests an external change.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct HostFingerprint {
    /// The nftables generation of the host when skep's rules last matched the plan.
    pub(crate) generation: Option<u32>,
    /// The names of the bridges and bridge ports that should be up.
    links: Vec<String>,
    /// The host's IP addresses on the bridges of the container networks.
    addresses: Vec<Ipv4Addr>,
}

impl HostFingerprint {
    /// Records the interfaces and addresses that the host should have according to `state`, and the kernel's current nftables generation
    /// number.
    pub(crate) fn capture(state: &State, linux: &mut Linux) -> Self {
        let socket = linux.netlink_socket(&NetnsId::Host, Protocol::Netfilter).ok();
        let routed_networks =
            state.bridge_networks_in_use().filter(|network| network.host_has_gateway_address(Family::Ipv4));
        Self {
            generation: socket.and_then(table::read_ruleset_generation),
            links: [plan::bridges_in_use(state), bridge_port_names(state)].concat(),
            addresses: routed_networks.filter_map(|network| network.gateway).collect(),
        }
    }

    /// Whether the links are up and the addresses exist.
    pub(crate) fn links_and_addresses_exist(&self) -> bool {
        are_links_up(&self.links) && self.addresses.iter().all(is_local_address)
    }

    /// Removes from the fingerprint the interfaces that are not up and the addresses that the host does not have. Otherwise a fault that
    /// cannot be repaired would trigger a slow repair attempt on every command.
    pub(crate) fn retain_existing_entries(mut self) -> Self {
        self.links.retain(|link| are_links_up(std::slice::from_ref(link)));
        self.addresses.retain(is_local_address);
        self
    }

    /// Saves the host fingerprint for the next command. The caller holds the network state lock.
    pub(crate) fn save(&self, paths: &NetPaths) {
        let path = paths.fingerprint_file();
        if self.links.is_empty() || files::store_volatile(&path, self).is_err() {
            remove_replaced(&path).ok();
        }
    }
}

/// The host ends of containers' veth pairs on the host's bridges.
pub(crate) fn bridge_port_names(network_state: &State) -> Vec<String> {
    let mut ports = Vec::new();
    for record in network_state.sandbox_records() {
        let bridged_endpoints = record.sandbox.endpoints.iter().filter(|endpoint| endpoint.is_bridged());
        ports.extend(
            bridged_endpoints
                .map(|endpoint| names::outer_veth_name(record.intent.id.as_str(), endpoint.network.as_str())),
        );
    }
    ports
}

/// Whether none of these links in this thread's namespace is known to be missing or down. Dumping all links would be
/// slower.
pub(crate) fn are_links_up(links: &[String]) -> bool {
    let Ok(socket) = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)) else { return true };
    links.iter().all(|link| sys::is_link_up(&socket, link))
}

fn is_local_address(address: &Ipv4Addr) -> bool {
    !UdpSocket::bind((*address, 0)).is_err_and(|failure| failure.kind() == ErrorKind::AddrNotAvailable)
}
