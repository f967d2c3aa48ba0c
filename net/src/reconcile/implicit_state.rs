//! Restores implicit kernel state that is in no plan but that other programs can remove: subnet routes, the forwarding
//! state of bridge ports, and MAC learning.
//!
//! These repairs run whenever the kernel's whole network state is compared with the desired state. They do not modify containers' network
//! namespaces.

use std::collections::BTreeSet;

use crate::error::{Error, Result};
use crate::kernel::netlink::{neighbour, route};
use crate::model::ids::MacAddress;
use crate::model::op::Op;
use crate::model::{LinkKind, NetnsId, NetnsState, Plan};
use crate::reconcile::linux::Linux;
use crate::reconcile::observe;

/// Returns the operations that restore state in `netns` that the kernel normally creates by itself, such as subnet routes and the
/// forwarding state of bridge ports. That state is derived from `observed_state` and `desired`.
pub(crate) fn plan_implicit_state_repairs(
    linux: &mut Linux,
    netns: &NetnsId,
    observed_state: &NetnsState,
    desired: &Plan,
) -> Result<Vec<Op>> {
    let Some(planned_state) = desired.namespaces.get(netns) else { return Ok(Vec::new()) };
    let mut ops = Vec::new();
    for (link, address) in observe::addresses_without_route(linux, netns, observed_state)? {
        if planned_state.addresses.contains(&(link.clone(), address.into())) {
            ops.push(Op::RestoreSubnet { netns: netns.clone(), link, address });
        }
    }
    for (name, port) in observed_state.links.iter().filter(|(_, link)| link.shut) {
        // A bridge that is down blocks all its ports, and a newly attached port is unblocked anyway.
        let bridge = port.master.as_ref().and_then(|bridge| observed_state.links.get(bridge));
        if bridge.is_some_and(|link_state| link_state.up)
            && planned_state.links.get(name).is_some_and(|link_state| link_state.master == port.master)
        {
            ops.push(Op::OpenPort { netns: netns.clone(), link: name.clone() });
        }
    }
    ops.extend(remove_static_fdb_entries(linux, netns, planned_state, desired)?);
    Ok(ops)
}

/// Removes static FDB entries that stop skep's bridges from learning the port of one of its MAC addresses. Entries for
/// other addresses are left alone.
fn remove_static_fdb_entries(
    linux: &mut Linux,
    netns: &NetnsId,
    planned_state: &NetnsState,
    desired: &Plan,
) -> Result<Vec<Op>> {
    let veth_peer_macs =
        planned_state.links.values().filter(|link| link.master.is_some()).filter_map(|link| match &link.kind {
            LinkKind::Veth { peer: Some((peer_netns, peer)), .. } => {
                desired.namespaces.get(peer_netns)?.links.get(peer)?.mac
            }
            _ => None,
        });
    let managed_macs: BTreeSet<MacAddress> =
        veth_peer_macs.chain(planned_state.forwarding.keys().map(|(_, mac)| *mac)).collect();
    if managed_macs.is_empty() {
        return Ok(Vec::new());
    }
    let to_observe_error = |source| Error::Observe { what: "bridge FDB entries", place: netns.to_string(), source };
    let (socket, mut ops) = (linux.route_socket(netns)?, Vec::new());
    for entry in neighbour::static_fdb_entries(socket).map_err(to_observe_error)? {
        let mac = MacAddress(entry.mac);
        if managed_macs.contains(&mac)
            && let Some(bridge) = route::link_by_index(socket, entry.bridge).map_err(to_observe_error)?
            && let Some(link) = route::link_by_index(socket, entry.link).map_err(to_observe_error)?
            && planned_state.links.contains_key(&bridge.name)
            && link.mac != Some(entry.mac)
        {
            ops.push(Op::Unpin { netns: netns.clone(), link: link.name, is_bridge: entry.link == entry.bridge, mac });
        }
    }
    Ok(ops)
}
