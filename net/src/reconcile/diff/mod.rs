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

/// The operations that turn `observed_plan` into `desired_plan`.
pub(crate) fn diff(observed_plan: &Plan, desired_plan: &Plan) -> Vec<Op> {
    let mut ops = Vec::new();
    let empty_state = NetnsState::default();
    for netns in desired_plan.namespaces.keys().filter(|netns| !observed_plan.namespaces.contains_key(netns)) {
        if let NetnsId::Named(name) = netns {
            ops.push(Op::AddNamespace { name: name.clone() });
        }
    }
    let mut namespaces: Vec<&NetnsId> = observed_plan.namespaces.keys().chain(desired_plan.namespaces.keys()).collect();
    namespaces.sort();
    namespaces.dedup();
    let namespace_states = namespaces.into_iter().map(|netns| {
        let (old_state, new_state) = (observed_plan.namespaces.get(netns), desired_plan.namespaces.get(netns));
        (netns, old_state.unwrap_or(&empty_state), new_state.unwrap_or(&empty_state))
    });
    let namespace_states: Vec<(&NetnsId, &NetnsState, &NetnsState)> = namespace_states.collect();
    for (netns, old_state, new_state) in &namespace_states {
        remove_links(netns, old_state, new_state, is_encrypted_tunnel, &mut ops);
    }
    for (netns, old_state, new_state) in &namespace_states {
        remove_stale_forwarding_state(netns, old_state, new_state, &mut ops);
    }
    for (netns, old_state, new_state) in &namespace_states {
        update_rules_before_links(netns, old_state, new_state, &mut ops);
    }
    for (netns, old_state, new_state) in &namespace_states {
        let is_removed = *netns != &NetnsId::Host && !desired_plan.namespaces.contains_key(netns);
        // Let a bridge be destroyed with its namespace: the kernel takes about 30 milliseconds to remove each link.
        let skips_removal =
            |link: &Link| link.kind == LinkKind::Loopback || is_removed && link.kind == LinkKind::Bridge;
        remove_links(netns, old_state, new_state, |link| !skips_removal(link) && !is_encrypted_tunnel(link), &mut ops);
    }
    for (netns, old_state, new_state) in &namespace_states {
        set_ipsec_and_early_sysctls(netns, old_state, new_state, &mut ops);
    }
    for (netns, old_state, new_state) in &namespace_states {
        add_links(netns, old_state, new_state, desired_plan, &mut ops);
    }
    for (netns, old_state, new_state) in &namespace_states {
        configure_links(netns, old_state, new_state, &mut ops);
    }
    for (netns, old_state, new_state) in &namespace_states {
        bring_up_links_and_routes(netns, old_state, new_state, &mut ops);
    }
    for netns in observed_plan.namespaces.keys().filter(|netns| !desired_plan.namespaces.contains_key(netns)) {
        if let NetnsId::Named(name) = netns {
            ops.push(Op::RemoveNamespace { name: name.clone() });
        }
    }
    ops
}

/// Whether the link has to be recreated.
fn link_needs_recreation(old_link: &Link, new_link: &Link) -> bool {
    old_link.kind != new_link.kind
}

/// Whether a kept or new link has to be updated.
fn link_needs_update(old_link: &Link, new_link: &Link) -> bool {
    (new_link.mac.is_some() && old_link.mac != new_link.mac)
        || (new_link.mtu.is_some() && old_link.mtu != new_link.mtu)
        || (new_link.master.is_some() && old_link.master != new_link.master)
        || old_link.port != new_link.port
}

/// Whether a link stays without being recreated. If it does not, the kernel removes what is attached to it.
fn link_is_kept(name: &str, old: &NetnsState, new: &NetnsState) -> bool {
    match (old.links.get(name), new.links.get(name)) {
        (Some(old), Some(new)) => !link_needs_recreation(old, new),
        _ => false,
    }
}

/// Whether one of a service's backends continues to serve, or no backend is meant to serve at all. Otherwise the old backends are removed
/// or drained only after the new ones are added, as clients keep arriving.
fn keeps_serving_backend(old_weights: &BTreeMap<Ipv4Addr, u32>, new_weights: &BTreeMap<Ipv4Addr, u32>) -> bool {
    new_weights.iter().all(|(_, weight)| *weight == 0)
        || new_weights
            .iter()
            .any(|(backend, weight)| *weight > 0 && old_weights.get(backend).is_some_and(|weight| *weight > 0))
}

fn remove_stale_forwarding_state(netns: &NetnsId, old_state: &NetnsState, new_state: &NetnsState, ops: &mut Vec<Op>) {
    let clone_netns = || netns.clone();
    for (fwmark, backends) in &old_state.services {
        let Some(desired_backends) = new_state.services.get(fwmark) else {
            ops.push(Op::RemoveService { netns: clone_netns(), mark: *fwmark });
            continue;
        };
        if keeps_serving_backend(backends, desired_backends) {
            remove_or_drain_backends(netns, *fwmark, backends, desired_backends, ops);
        }
    }
    let is_retained = |link: &String| link_is_kept(link, old_state, new_state);
    for ((link, address), mac) in &old_state.neighbours {
        if is_retained(link) && !new_state.neighbours.contains_key(&(link.clone(), *address)) {
            ops.push(Op::RemoveNeighbour { netns: clone_netns(), link: link.clone(), address: *address, mac: *mac });
        }
    }
    for ((link, mac), node) in &old_state.forwarding {
        if is_retained(link) && new_state.forwarding.get(&(link.clone(), *mac)) != Some(node) {
            ops.push(Op::RemoveForwarding { netns: clone_netns(), link: link.clone(), mac: *mac, node: *node });
        }
    }
    for route in old_state.routes.difference(&new_state.routes).filter(|route| is_retained(&route.link)) {
        ops.push(Op::RemoveRoute { netns: clone_netns(), route: route.clone() });
    }
    for return_route in old_state
        .return_routes
        .difference(&new_state.return_routes)
        .filter(|return_route| is_retained(&return_route.link))
    {
        ops.push(Op::RemoveWayBack { netns: clone_netns(), return_route: return_route.clone() });
    }
    for (link, address) in old_state.addresses.difference(&new_state.addresses).filter(|(link, _)| is_retained(link)) {
        ops.push(Op::RemoveAddress { netns: clone_netns(), link: link.clone(), address: *address });
    }
    let is_removed = |layer: &Layer| old_state.table(*layer).is_some() && new_state.table(*layer).is_none();
    ops.extend(
        Layer::ALL.into_iter().filter(is_removed).map(|layer| Op::RemoveFirewall { netns: clone_netns(), layer }),
    );
}

/// Updates the nftables rules of a namespace whose links stay. This is done early because the rules may steer traffic away from removed
/// objects, and depend on no new ones. Services handed to IPVS must exist there first, or clients that the rules served so far would be
/// refused.
fn update_rules_before_links(netns: &NetnsId, old_state: &NetnsState, new_state: &NetnsState, ops: &mut Vec<Op>) {
    sync_virtual_services(
        netns,
        old_state,
        new_state,
        |fwmark| service_precedes_link_changes(old_state, new_state, fwmark),
        ops,
    );
    set_firewalls(netns, old_state, new_state, |layer| rules_precede_link_changes(old_state, new_state, layer), ops);
}

/// Updates skep's nftables tables for the chosen layers (IPv4, IPv6 or bridged frames) where their rules differ.
fn set_firewalls(
    netns: &NetnsId,
    old_state: &NetnsState,
    new_state: &NetnsState,
    is_selected: impl Fn(Layer) -> bool,
    ops: &mut Vec<Op>,
) {
    for layer in Layer::ALL.into_iter().filter(|layer| is_selected(*layer)) {
        let old_rules = old_state.table(layer);
        if let Some(firewall) = new_state.table(layer).filter(|desired| old_rules != Some(*desired)) {
            let old_rules = old_rules.and_then(|firewall| firewall.ruleset.clone());
            let ruleset = firewall.ruleset.clone().unwrap_or_default();
            ops.push(Op::SetFirewall { netns: netns.clone(), ruleset, before: old_rules });
        }
    }
}

fn rules_precede_link_changes(old_state: &NetnsState, new_state: &NetnsState, layer: Layer) -> bool {
    old_state.table(layer).is_some() && new_state.links.keys().all(|link| link_is_kept(link, old_state, new_state))
}

fn service_precedes_link_changes(old_state: &NetnsState, new_state: &NetnsState, fwmark: u32) -> bool {
    !old_state.services.contains_key(&fwmark) && rules_precede_link_changes(old_state, new_state, Family::Ipv4.into())
}

/// Removes deleted backends and sets draining ones to weight 0.
fn remove_or_drain_backends(
    netns: &NetnsId,
    fwmark: u32,
    old_weights: &BTreeMap<Ipv4Addr, u32>,
    new_weights: &BTreeMap<Ipv4Addr, u32>,
    ops: &mut Vec<Op>,
) {
    for (backend, weight) in old_weights {
        let (netns, backend) = (netns.clone(), *backend);
        match new_weights.get(&backend) {
            None => ops.push(Op::RemoveBackend { netns, mark: fwmark, backend }),
            Some(0) if *weight != 0 => ops.push(Op::SetBackend { netns, mark: fwmark, backend, weight: 0 }),
            Some(_) => {}
        }
    }
}

/// Whether the link is the tunnel of an encrypted overlay, which must not outlive its encryption rules.
fn is_encrypted_tunnel(link: &Link) -> bool {
    matches!(link.kind, LinkKind::Vxlan { encrypted: true, .. })
}

/// Appends a removal operation for each network interface in `old_state` that matches `is_selected` and cannot be reused in `new_state`.
/// Both ends of a veth pair may be listed. That is harmless, although removing one end already removes the other.
fn remove_links(
    netns: &NetnsId,
    old_state: &NetnsState,
    new_state: &NetnsState,
    is_selected: impl Fn(&Link) -> bool,
    ops: &mut Vec<Op>,
) {
    for (name, link) in &old_state.links {
        if is_selected(link) && !link_is_kept(name, old_state, new_state) {
            ops.push(Op::RemoveLink { netns: netns.clone(), link: name.clone() });
        }
    }
}

/// Sets the namespace's sysctls, which new links inherit, and the encryption that must exist before a tunnel carries
/// traffic.
fn set_ipsec_and_early_sysctls(netns: &NetnsId, old_state: &NetnsState, new_state: &NetnsState, ops: &mut Vec<Op>) {
    let old_ipsec = old_state.ipsec.clone().unwrap_or_default();
    if let Some(ipsec) = new_state.ipsec.clone().filter(|ipsec| !ipsec.is_met_by(&old_ipsec)) {
        ops.push(Op::SetSealing { netns: netns.clone(), ipsec, before: old_ipsec });
    }
    let is_early_sysctl = |name: &str| link_of_sysctl(name, new_state).is_none() && !needs_netfilter_module(name);
    let needs_update = |name: &str, value: &String| is_early_sysctl(name) && old_state.sysctls.get(name) != Some(value);
    set_sysctls(netns, new_state, needs_update, ops);
}

fn set_sysctls(
    netns: &NetnsId,
    new_state: &NetnsState,
    needs_update: impl Fn(&str, &String) -> bool,
    ops: &mut Vec<Op>,
) {
    let values = new_state.sysctls.iter().filter(|(name, value)| needs_update(name, value));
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

fn add_links(netns: &NetnsId, old_state: &NetnsState, new_state: &NetnsState, desired_plan: &Plan, ops: &mut Vec<Op>) {
    // Bridges first, because the other links become their ports.
    let creation_order = |link: &Link| u8::from(link.kind != LinkKind::Bridge);
    let mut links: Vec<(&String, &Link)> = new_state.links.iter().collect();
    links.sort_by_key(|(name, link)| (creation_order(link), *name));
    for (name, link) in links {
        let is_new = !link_is_kept(name, old_state, new_state);
        let is_inner_end = matches!(link.kind, LinkKind::Veth { outer: false, .. });
        if is_new && !is_inner_end && link.kind != LinkKind::Loopback {
            let inner_mac = match &link.kind {
                LinkKind::Veth { peer: Some((peer_netns, peer)), .. } => desired_plan
                    .namespaces
                    .get(peer_netns)
                    .and_then(|netns_state| netns_state.links.get(peer))
                    .and_then(|peer| peer.mac),
                _ => None,
            };
            ops.push(Op::AddLink { netns: netns.clone(), name: name.clone(), link: link.clone(), inner_mac });
        }
        let needs_update = match old_state.links.get(name).filter(|_| !is_new) {
            Some(old_link) => link_needs_update(old_link, link),
            None => link.master.is_some(),
        };
        if needs_update {
            ops.push(Op::ChangeLink { netns: netns.clone(), name: name.clone(), link: link.clone() });
        }
    }
}

fn configure_links(netns: &NetnsId, old_state: &NetnsState, new_state: &NetnsState, ops: &mut Vec<Op>) {
    let clone_netns = || netns.clone();
    let is_retained = |link: &String| link_is_kept(link, old_state, new_state);
    // A recreated link has default sysctls, and they determine which addresses it may have.
    let needs_update = |name: &str, value: &String| {
        link_of_sysctl(name, new_state)
            .is_some_and(|link| !is_retained(link) || old_state.sysctls.get(name) != Some(value))
    };
    set_sysctls(netns, new_state, needs_update, ops);
    for (link, address) in &new_state.addresses {
        if !(is_retained(link) && old_state.addresses.contains(&(link.clone(), *address))) {
            ops.push(Op::AddAddress { netns: clone_netns(), link: link.clone(), address: *address });
        }
    }
    for ((link, address), mac) in &new_state.neighbours {
        if !(is_retained(link) && old_state.neighbours.get(&(link.clone(), *address)) == Some(mac)) {
            ops.push(Op::SetNeighbour { netns: clone_netns(), link: link.clone(), address: *address, mac: *mac });
        }
    }
    for ((link, mac), node) in &new_state.forwarding {
        if !(is_retained(link) && old_state.forwarding.get(&(link.clone(), *mac)) == Some(node)) {
            ops.push(Op::SetForwarding { netns: clone_netns(), link: link.clone(), mac: *mac, node: *node });
        }
    }
    set_firewalls(netns, old_state, new_state, |layer| !rules_precede_link_changes(old_state, new_state, layer), ops);
    set_sysctls(
        netns,
        new_state,
        |name, value| needs_netfilter_module(name) && old_state.sysctls.get(name) != Some(value),
        ops,
    );
}

fn bring_up_links_and_routes(netns: &NetnsId, old_state: &NetnsState, new_state: &NetnsState, ops: &mut Vec<Op>) {
    let clone_netns = || netns.clone();
    let is_retained = |link: &String| link_is_kept(link, old_state, new_state);
    for (name, link) in &new_state.links {
        let old_link = old_state.links.get(name).filter(|_| is_retained(name));
        if old_link.map_or(link.up, |old_link| old_link.up != link.up) {
            ops.push(Op::RaiseLink { netns: clone_netns(), link: name.clone(), up: link.up });
        }
    }
    for route in &new_state.routes {
        if !(is_retained(&route.link) && old_state.routes.contains(route)) {
            ops.push(Op::AddRoute { netns: clone_netns(), route: route.clone() });
        }
    }
    for return_route in &new_state.return_routes {
        if !(is_retained(&return_route.link) && old_state.return_routes.contains(return_route)) {
            ops.push(Op::AddWayBack { netns: clone_netns(), return_route: return_route.clone() });
        }
    }
    sync_virtual_services(
        netns,
        old_state,
        new_state,
        |fwmark| !service_precedes_link_changes(old_state, new_state, fwmark),
        ops,
    );
}

/// Syncs the backends of the chosen virtual services.
fn sync_virtual_services(
    netns: &NetnsId,
    old_state: &NetnsState,
    new_state: &NetnsState,
    is_selected: impl Fn(u32) -> bool,
    ops: &mut Vec<Op>,
) {
    let clone_netns = || netns.clone();
    for (fwmark, backends) in new_state.services.iter().filter(|(fwmark, _)| is_selected(**fwmark)) {
        let old_backends = old_state.services.get(fwmark);
        if old_backends.is_none() {
            ops.push(Op::AddService { netns: clone_netns(), mark: *fwmark });
        }
        let current_method =
            if old_backends.is_some() { old_state.balances.get(fwmark).copied() } else { Some(Balance::default()) };
        if let Some(balance_method) =
            new_state.balances.get(fwmark).copied().filter(|balance_method| current_method != Some(*balance_method))
        {
            ops.push(Op::SetBalance { netns: clone_netns(), mark: *fwmark, balance: balance_method });
        }
        for (backend, weight) in backends {
            let current_weight = old_backends.and_then(|old_backends| old_backends.get(backend));
            let is_draining = *weight == 0 && current_weight.is_some();
            if current_weight != Some(weight) && !is_draining {
                ops.push(Op::SetBackend { netns: clone_netns(), mark: *fwmark, backend: *backend, weight: *weight });
            }
        }
        if let Some(replaced_backends) =
            old_backends.filter(|old_backends| !keeps_serving_backend(old_backends, backends))
        {
            remove_or_drain_backends(netns, *fwmark, replaced_backends, backends, ops);
        }
    }
}

mod describe;

#[cfg(test)]
pub(crate) mod tests;
