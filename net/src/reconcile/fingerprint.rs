//! By what a command tells cheaply that nobody has damaged the host's side of its containers' networks, outside of a swarm.
//!
//! Noted by whoever has compared the host's rules with the plan, and read by `mend`. Invariant: they only say whether to look. What is
//! repaired follows from the records, so that an outdated note costs one look.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, UdpSocket};

use serde::{Deserialize, Serialize};
use skep_common::files::remove_replaced;

use crate::files::{self, NetPaths};
use crate::kernel::netlink::Protocol;
use crate::kernel::nft::table;
use crate::kernel::sys;
use crate::model::names;
use crate::model::{Family, Place};
use crate::plan;
use crate::reconcile::linux::Linux;
use crate::state::State;

/// What is so while all is well.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Landmarks {
    /// Of the host's rules, when ours were as planned.
    pub(crate) generation: Option<u32>,
    /// Bridges and their ports, which are up.
    links: Vec<String>,
    /// The host's on these bridges.
    addresses: Vec<Ipv4Addr>,
}

impl Landmarks {
    /// Those of a state, with the rules that there are now.
    pub(crate) fn of(state: &State, linux: &mut Linux) -> Self {
        let socket = linux.socket(&Place::Host, Protocol::Netfilter).ok();
        let routed = state.bridged().filter(|network| network.is_hosts_gateway(Family::Ipv4));
        Self {
            generation: socket.and_then(table::generation),
            links: [plan::bridges_in_use(state), ports(state)].concat(),
            addresses: routed.filter_map(|network| network.gateway).collect(),
        }
    }

    /// Whether links and addresses are there.
    pub(crate) fn stand(&self) -> bool {
        are_up(&self.links) && self.addresses.iter().all(is_own)
    }

    /// Without what is not there: what cannot be repaired is not to hold up every command.
    pub(crate) fn standing(mut self) -> Self {
        self.links.retain(|link| are_up(std::slice::from_ref(link)));
        self.addresses.retain(is_own);
        self
    }

    /// Leaves them for the next command. The lock is held.
    pub(crate) fn note(&self, paths: &NetPaths) {
        let path = paths.landmarks();
        if self.links.is_empty() || files::store_volatile(&path, self).is_err() {
            remove_replaced(&path).ok();
        }
    }
}

/// The ends of containers' legs on the host's bridges.
pub(crate) fn ports(state: &State) -> Vec<String> {
    let mut ports = Vec::new();
    for record in state.records() {
        let legs = record.sandbox.endpoints.iter().filter(|leg| leg.is_bridged());
        ports.extend(legs.map(|leg| names::veth(record.intent.id.as_str(), leg.network.as_str())));
    }
    ports
}

/// Whether none of these links of this thread's is known to be gone or down. A list of all would take longer.
pub(crate) fn are_up(links: &[String]) -> bool {
    let Ok(socket) = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)) else { return true };
    links.iter().all(|link| sys::is_up(&socket, link))
}

fn is_own(address: &Ipv4Addr) -> bool {
    !UdpSocket::bind((*address, 0)).is_err_and(|failure| failure.kind() == ErrorKind::AddrNotAvailable)
}
