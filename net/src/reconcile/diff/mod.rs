//! Computes the ordered operations that reconcile the observed network state with the desired plan. Does no I/O.
//!
//! Used by every change. Order: whatever directs traffic to an object is removed before the object; removals (and
//! drains) precede additions; namespaces are created first and removed last; rules are in place before a link comes up.
//! Properties (tested): equal plans yield no operations; executing the operations reaches the plan.

use crate::model::op::Op;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use crate::model::intent::Balance;
use crate::model::{Family, Layer, Link, LinkKind, NetnsId, NetnsState, Plan};

/// The operations that turn `observed` into `desired`.
pub(crate) fn diff(observed: &Plan, desired: &Plan) -> Vec<Op> {
    let mut ops = Vec::new();
    let empty_state = NetnsState::default();
    for netns in desired.namespaces.keys().filter(|netns| !observed.namespaces.contains_key(netns)) {
        if let NetnsId::Named(name) = netns {
            ops.push(Op::AddNamespace { name: name.clone() });
        }
    }
    let mut namespaces: Vec<&NetnsId> = observed.namespaces.keys().chain(desired.namespaces.keys()).collect();
    namespaces.sort();
    namespaces.dedup();
    let pairs = namespaces.into_iter().map(|netns| {
        let (old, new) = (observed.namespaces.get(netns), desired.namespaces.get(netns));
        (netns, old.unwrap_or(&empty_state), new.unwrap_or(&empty_state))
    });
    let pairs: Vec<(&NetnsId, &NetnsState, &NetnsState)> = pairs.collect();
    for (netns, old, new) in &pairs {
        remove_links(netns, old, new, is_encrypted_tunnel, &mut ops);
    }
    for (netns, old, new) in &pairs {
        remove_stale_forwarding_state(netns, old, new, &mut ops);
    }
    for (netns, old, new) in &pairs {
        update_rules_before_links(netns, old, new, &mut ops);
    }
    for (netns, old, new) in &pairs {
        let is_removed = *netns != &NetnsId::Host && !desired.namespaces.contains_key(netns);
        // Let a bridge be destroyed with its namespace: the kernel takes about 30 milliseconds to remove each link.
        let is_spared = |link: &Link| link.kind == LinkKind::Loopback || is_removed && link.kind == LinkKind::Bridge;
        remove_links(netns, old, new, |link| !is_spared(link) && !is_encrypted_tunnel(link), &mut ops);
    }
    for (netns, old, new) in &pairs {
        set_ipsec_and_early_sysctls(netns, old, new, &mut ops);
    }
    for (netns, old, new) in &pairs {
        add_links(netns, old, new, desired, &mut ops);
    }
    for (netns, old, new) in &pairs {
        configure_links(netns, old, new, &mut ops);
    }
    for (netns, old, new) in &pairs {
        bring_up_links_and_routes(netns, old, new, &mut ops);
    }
    for netns in observed.namespaces.keys().filter(|netns| !desired.namespaces.contains_key(netns)) {
        if let NetnsId::Named(name) = netns {
            ops.push(Op::RemoveNamespace { name: name.clone() });
        }
    }
    ops
}

/// Whether the link has to be recreated.
fn link_needs_recreation(old: &Link, new: &Link) -> bool {
    old.kind != new.kind
}

/// Whether a kept or new link has to be updated.
fn link_needs_update(old: &Link, new: &Link) -> bool {
    (new.mac.is_some() && old.mac != new.mac)
        || (new.mtu.is_some() && old.mtu != new.mtu)
        || (new.master.is_some() && old.master != new.master)
        || old.port != new.port
}

/// Whether a link stays without being recreated. If it does not, the kernel removes what is attached to it.
fn link_is_kept(name: &str, old: &NetnsState, new: &NetnsState) -> bool {
    match (old.links.get(name), new.links.get(name)) {
        (Some(old), Some(new)) => !link_needs_recreation(old, new),
        _ => false,
    }
}

/// Whether one of a service's backends continues to serve. If none does, the old ones are removed or drained only after
/// the new ones are added, as clients keep arriving.
fn keeps_serving_backend(old: &BTreeMap<Ipv4Addr, u32>, new: &BTreeMap<Ipv4Addr, u32>) -> bool {
    new.iter().all(|(_, weight)| *weight == 0)
        || new.iter().any(|(backend, weight)| *weight > 0 && old.get(backend).is_some_and(|weight| *weight > 0))
}

fn remove_stale_forwarding_state(netns: &NetnsId, old: &NetnsState, new: &NetnsState, ops: &mut Vec<Op>) {
    let clone_netns = || netns.clone();
    for (mark, backends) in &old.services {
        let Some(desired) = new.services.get(mark) else {
            ops.push(Op::RemoveService { netns: clone_netns(), mark: *mark });
            continue;
        };
        if keeps_serving_backend(backends, desired) {
            remove_or_drain_backends(netns, *mark, backends, desired, ops);
        }
    }
    let is_retained = |link: &String| link_is_kept(link, old, new);
    for ((link, address), mac) in &old.neighbours {
        if is_retained(link) && !new.neighbours.contains_key(&(link.clone(), *address)) {
            ops.push(Op::RemoveNeighbour { netns: clone_netns(), link: link.clone(), address: *address, mac: *mac });
        }
    }
    for ((link, mac), node) in &old.forwarding {
        if is_retained(link) && new.forwarding.get(&(link.clone(), *mac)) != Some(node) {
            ops.push(Op::RemoveForwarding { netns: clone_netns(), link: link.clone(), mac: *mac, node: *node });
        }
    }
    for route in old.routes.difference(&new.routes).filter(|route| is_retained(&route.link)) {
        ops.push(Op::RemoveRoute { netns: clone_netns(), route: route.clone() });
    }
    for return_route in
        old.return_routes.difference(&new.return_routes).filter(|return_route| is_retained(&return_route.link))
    {
        ops.push(Op::RemoveWayBack { netns: clone_netns(), return_route: return_route.clone() });
    }
    for (link, address) in old.addresses.difference(&new.addresses).filter(|(link, _)| is_retained(link)) {
        ops.push(Op::RemoveAddress { netns: clone_netns(), link: link.clone(), address: *address });
    }
    let is_removed = |layer: &Layer| old.table(*layer).is_some() && new.table(*layer).is_none();
    ops.extend(
        Layer::ALL.into_iter().filter(is_removed).map(|layer| Op::RemoveFirewall { netns: clone_netns(), layer }),
    );
}

/// Updates the nftables rules of a namespace whose links stay. This is done early because the rules may steer traffic away from removed
/// objects, and depend on no new ones. Services handed to IPVS must exist there first, or clients that the rules served so far would be
/// refused.
fn update_rules_before_links(netns: &NetnsId, old: &NetnsState, new: &NetnsState, ops: &mut Vec<Op>) {
    sync_virtual_services(netns, old, new, |mark| service_precedes_link_changes(old, new, mark), ops);
    set_firewalls(netns, old, new, |layer| rules_precede_link_changes(old, new, layer), ops);
}

/// Updates skep's nftables tables for the chosen layers (IPv4, IPv6 or bridged frames) where their rules differ.
fn set_firewalls(
    netns: &NetnsId,
    old: &NetnsState,
    new: &NetnsState,
    chosen: impl Fn(Layer) -> bool,
    ops: &mut Vec<Op>,
) {
    for layer in Layer::ALL.into_iter().filter(|layer| chosen(*layer)) {
        let old_rules = old.table(layer);
        if let Some(firewall) = new.table(layer).filter(|desired| old_rules != Some(*desired)) {
            let old_rules = old_rules.and_then(|firewall| firewall.ruleset.clone());
            let ruleset = firewall.ruleset.clone().unwrap_or_default();
            ops.push(Op::SetFirewall { netns: netns.clone(), ruleset, before: old_rules });
        }
    }
}

fn rules_precede_link_changes(old: &NetnsState, new: &NetnsState, layer: Layer) -> bool {
    old.table(layer).is_some() && new.links.keys().all(|link| link_is_kept(link, old, new))
}

fn service_precedes_link_changes(old: &NetnsState, new: &NetnsState, mark: u32) -> bool {
    !old.services.contains_key(&mark) && rules_precede_link_changes(old, new, Family::Ipv4.into())
}

/// Removes deleted backends and sets draining ones to weight 0.
fn remove_or_drain_backends(
    netns: &NetnsId,
    mark: u32,
    old: &BTreeMap<Ipv4Addr, u32>,
    new: &BTreeMap<Ipv4Addr, u32>,
    ops: &mut Vec<Op>,
) {
    for (backend, weight) in old {
        let (netns, backend) = (netns.clone(), *backend);
        match new.get(&backend) {
            None => ops.push(Op::RemoveBackend { netns, mark, backend }),
            Some(0) if *weight != 0 => ops.push(Op::SetBackend { netns, mark, backend, weight: 0 }),
            Some(_) => {}
        }
    }
}

/// Whether the link is the tunnel of an encrypted overlay, which must not outlive its encryption rules.
fn is_encrypted_tunnel(link: &Link) -> bool {
    matches!(link.kind, LinkKind::Vxlan { encrypted: true, .. })
}

/// Removes the chosen links that do not survive. Removing one end of a veth pair removes the other; listing both is
/// harmless.
fn remove_links(
    netns: &NetnsId,
    old: &NetnsState,
    new: &NetnsState,
    chosen: impl Fn(&Link) -> bool,
    ops: &mut Vec<Op>,
) {
    for (name, link) in &old.links {
        if chosen(link) && !link_is_kept(name, old, new) {
            ops.push(Op::RemoveLink { netns: netns.clone(), link: name.clone() });
        }
    }
}

/// Sets the namespace's sysctls, which new links inherit, and the encryption that must exist before a tunnel carries
/// traffic.
fn set_ipsec_and_early_sysctls(netns: &NetnsId, old: &NetnsState, new: &NetnsState, ops: &mut Vec<Op>) {
    let old_ipsec = old.ipsec.clone().unwrap_or_default();
    if let Some(ipsec) = new.ipsec.clone().filter(|ipsec| !ipsec.is_met_by(&old_ipsec)) {
        ops.push(Op::SetSealing { netns: netns.clone(), ipsec, before: old_ipsec });
    }
    let is_early = |name: &str| link_of_sysctl(name, new).is_none() && !needs_netfilter_module(name);
    let differs = |name: &str, value: &String| is_early(name) && old.sysctls.get(name) != Some(value);
    set_sysctls(netns, new, differs, ops);
}

fn set_sysctls(netns: &NetnsId, new: &NetnsState, differs: impl Fn(&str, &String) -> bool, ops: &mut Vec<Op>) {
    let values = new.sysctls.iter().filter(|(name, value)| differs(name, value));
    let values: BTreeMap<String, String> = values.map(|(name, value)| (name.clone(), value.clone())).collect();
    if !values.is_empty() {
        ops.push(Op::SetSysctls { netns: netns.clone(), values });
    }
}

/// Whether a sysctl may be missing until the first rules make the kernel load its module.
fn needs_netfilter_module(sysctl: &str) -> bool {
    sysctl.starts_with("net/netfilter/")
}

/// The link that a sysctl belongs to.
fn link_of_sysctl<'a>(sysctl: &str, netns_state: &'a NetnsState) -> Option<&'a String> {
    sysctl.split('/').find_map(|part| netns_state.links.get_key_value(part)).map(|(link, _)| link)
}

fn add_links(netns: &NetnsId, old: &NetnsState, new: &NetnsState, desired: &Plan, ops: &mut Vec<Op>) {
    // Bridges first, because the other links become their ports.
    let rank = |link: &Link| u8::from(link.kind != LinkKind::Bridge);
    let mut links: Vec<(&String, &Link)> = new.links.iter().collect();
    links.sort_by_key(|(name, link)| (rank(link), *name));
    for (name, link) in links {
        let is_new = !link_is_kept(name, old, new);
        let is_inner_end = matches!(link.kind, LinkKind::Veth { outer: false, .. });
        if is_new && !is_inner_end && link.kind != LinkKind::Loopback {
            let inner_mac = match &link.kind {
                LinkKind::Veth { peer: Some((other, peer)), .. } => desired
                    .namespaces
                    .get(other)
                    .and_then(|netns_state| netns_state.links.get(peer))
                    .and_then(|peer| peer.mac),
                _ => None,
            };
            ops.push(Op::AddLink { netns: netns.clone(), name: name.clone(), link: link.clone(), inner_mac });
        }
        let change = match old.links.get(name).filter(|_| !is_new) {
            Some(old_link) => link_needs_update(old_link, link),
            None => link.master.is_some(),
        };
        if change {
            ops.push(Op::ChangeLink { netns: netns.clone(), name: name.clone(), link: link.clone() });
        }
    }
}

fn configure_links(netns: &NetnsId, old: &NetnsState, new: &NetnsState, ops: &mut Vec<Op>) {
    let clone_netns = || netns.clone();
    let is_retained = |link: &String| link_is_kept(link, old, new);
    // A recreated link has default sysctls, and they determine which addresses it may have.
    let differs = |name: &str, value: &String| {
        link_of_sysctl(name, new).is_some_and(|link| !is_retained(link) || old.sysctls.get(name) != Some(value))
    };
    set_sysctls(netns, new, differs, ops);
    for (link, address) in &new.addresses {
        if !(is_retained(link) && old.addresses.contains(&(link.clone(), *address))) {
            ops.push(Op::AddAddress { netns: clone_netns(), link: link.clone(), address: *address });
        }
    }
    for ((link, address), mac) in &new.neighbours {
        if !(is_retained(link) && old.neighbours.get(&(link.clone(), *address)) == Some(mac)) {
            ops.push(Op::SetNeighbour { netns: clone_netns(), link: link.clone(), address: *address, mac: *mac });
        }
    }
    for ((link, mac), node) in &new.forwarding {
        if !(is_retained(link) && old.forwarding.get(&(link.clone(), *mac)) == Some(node)) {
            ops.push(Op::SetForwarding { netns: clone_netns(), link: link.clone(), mac: *mac, node: *node });
        }
    }
    set_firewalls(netns, old, new, |layer| !rules_precede_link_changes(old, new, layer), ops);
    set_sysctls(netns, new, |name, value| needs_netfilter_module(name) && old.sysctls.get(name) != Some(value), ops);
}

fn bring_up_links_and_routes(netns: &NetnsId, old: &NetnsState, new: &NetnsState, ops: &mut Vec<Op>) {
    let clone_netns = || netns.clone();
    let is_retained = |link: &String| link_is_kept(link, old, new);
    for (name, link) in &new.links {
        let old_link = old.links.get(name).filter(|_| is_retained(name));
        if old_link.map_or(link.up, |old_link| old_link.up != link.up) {
            ops.push(Op::RaiseLink { netns: clone_netns(), link: name.clone(), up: link.up });
        }
    }
    for route in &new.routes {
        if !(is_retained(&route.link) && old.routes.contains(route)) {
            ops.push(Op::AddRoute { netns: clone_netns(), route: route.clone() });
        }
    }
    for return_route in &new.return_routes {
        if !(is_retained(&return_route.link) && old.return_routes.contains(return_route)) {
            ops.push(Op::AddWayBack { netns: clone_netns(), return_route: return_route.clone() });
        }
    }
    sync_virtual_services(netns, old, new, |mark| !service_precedes_link_changes(old, new, mark), ops);
}

/// Syncs the backends of the chosen virtual services.
fn sync_virtual_services(
    netns: &NetnsId,
    old: &NetnsState,
    new: &NetnsState,
    is_selected: impl Fn(u32) -> bool,
    ops: &mut Vec<Op>,
) {
    let clone_netns = || netns.clone();
    for (mark, backends) in new.services.iter().filter(|(mark, _)| is_selected(**mark)) {
        let old_backends = old.services.get(mark);
        if old_backends.is_none() {
            ops.push(Op::AddService { netns: clone_netns(), mark: *mark });
        }
        let current = if old_backends.is_some() { old.balances.get(mark).copied() } else { Some(Balance::default()) };
        if let Some(balance) = new.balances.get(mark).copied().filter(|balance| current != Some(*balance)) {
            ops.push(Op::SetBalance { netns: clone_netns(), mark: *mark, balance });
        }
        for (backend, weight) in backends {
            let current = old_backends.and_then(|old_backends| old_backends.get(backend));
            let is_draining = *weight == 0 && current.is_some();
            if current != Some(weight) && !is_draining {
                ops.push(Op::SetBackend { netns: clone_netns(), mark: *mark, backend: *backend, weight: *weight });
            }
        }
        if let Some(replaced_backends) =
            old_backends.filter(|old_backends| !keeps_serving_backend(old_backends, backends))
        {
            remove_or_drain_backends(netns, *mark, replaced_backends, backends, ops);
        }
    }
}

mod describe;

#[cfg(test)]
pub(crate) mod tests;
