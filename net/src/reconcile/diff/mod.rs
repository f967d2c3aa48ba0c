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
    let nothing = NetnsState::default();
    for place in desired.places.keys().filter(|place| !observed.places.contains_key(place)) {
        if let NetnsId::Named(name) = place {
            ops.push(Op::AddNamespace { name: name.clone() });
        }
    }
    let mut places: Vec<&NetnsId> = observed.places.keys().chain(desired.places.keys()).collect();
    places.sort();
    places.dedup();
    let pairs = places.into_iter().map(|place| {
        let (old, new) = (observed.places.get(place), desired.places.get(place));
        (place, old.unwrap_or(&nothing), new.unwrap_or(&nothing))
    });
    let pairs: Vec<(&NetnsId, &NetnsState, &NetnsState)> = pairs.collect();
    for (place, old, new) in &pairs {
        remove_links(place, old, new, is_encrypted_tunnel, &mut ops);
    }
    for (place, old, new) in &pairs {
        remove_stale_forwarding_state(place, old, new, &mut ops);
    }
    for (place, old, new) in &pairs {
        update_rules_before_links(place, old, new, &mut ops);
    }
    for (place, old, new) in &pairs {
        let goes = *place != &NetnsId::Host && !desired.places.contains_key(place);
        // A bridge goes with its namespace: the kernel takes some 30 milliseconds for each link.
        let is_spared = |link: &Link| link.kind == LinkKind::Loopback || goes && link.kind == LinkKind::Bridge;
        remove_links(place, old, new, |link| !is_spared(link) && !is_encrypted_tunnel(link), &mut ops);
    }
    for (place, old, new) in &pairs {
        set_ipsec_and_early_sysctls(place, old, new, &mut ops);
    }
    for (place, old, new) in &pairs {
        add_links(place, old, new, desired, &mut ops);
    }
    for (place, old, new) in &pairs {
        configure_links(place, old, new, &mut ops);
    }
    for (place, old, new) in &pairs {
        bring_up_links_and_routes(place, old, new, &mut ops);
    }
    for place in observed.places.keys().filter(|place| !desired.places.contains_key(place)) {
        if let NetnsId::Named(name) = place {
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

fn remove_stale_forwarding_state(place: &NetnsId, old: &NetnsState, new: &NetnsState, ops: &mut Vec<Op>) {
    let at = || place.clone();
    for (mark, backends) in &old.services {
        let Some(wanted) = new.services.get(mark) else {
            ops.push(Op::RemoveService { place: at(), mark: *mark });
            continue;
        };
        if keeps_serving_backend(backends, wanted) {
            remove_or_drain_backends(place, *mark, backends, wanted, ops);
        }
    }
    let stays = |link: &String| link_is_kept(link, old, new);
    for ((link, address), mac) in &old.neighbours {
        if stays(link) && !new.neighbours.contains_key(&(link.clone(), *address)) {
            ops.push(Op::RemoveNeighbour { place: at(), link: link.clone(), address: *address, mac: *mac });
        }
    }
    for ((link, mac), node) in &old.forwarding {
        if stays(link) && new.forwarding.get(&(link.clone(), *mac)) != Some(node) {
            ops.push(Op::RemoveForwarding { place: at(), link: link.clone(), mac: *mac, node: *node });
        }
    }
    for route in old.routes.difference(&new.routes).filter(|route| stays(&route.link)) {
        ops.push(Op::RemoveRoute { place: at(), route: route.clone() });
    }
    for way in old.ways_back.difference(&new.ways_back).filter(|way| stays(&way.link)) {
        ops.push(Op::RemoveWayBack { place: at(), way: way.clone() });
    }
    for (link, address) in old.addresses.difference(&new.addresses).filter(|(link, _)| stays(link)) {
        ops.push(Op::RemoveAddress { place: at(), link: link.clone(), address: *address });
    }
    let gone = |layer: &Layer| old.table(*layer).is_some() && new.table(*layer).is_none();
    ops.extend(Layer::ALL.into_iter().filter(gone).map(|layer| Op::RemoveFirewall { place: at(), layer }));
}

/// Updates the rules of a namespace whose links stay: they may steer traffic away from removed objects, and depend on
/// no new ones. Services handed to IPVS must exist there first, or clients that the rules served so far would be
/// refused.
fn update_rules_before_links(place: &NetnsId, old: &NetnsState, new: &NetnsState, ops: &mut Vec<Op>) {
    sync_virtual_services(place, old, new, |mark| service_precedes_link_changes(old, new, mark), ops);
    set_firewalls(place, old, new, |layer| rules_precede_link_changes(old, new, layer), ops);
}

/// Updates the tables of the chosen layers whose rules differ.
fn set_firewalls(
    place: &NetnsId,
    old: &NetnsState,
    new: &NetnsState,
    chosen: impl Fn(Layer) -> bool,
    ops: &mut Vec<Op>,
) {
    for layer in Layer::ALL.into_iter().filter(|layer| chosen(*layer)) {
        let before = old.table(layer);
        if let Some(firewall) = new.table(layer).filter(|wanted| before != Some(*wanted)) {
            let before = before.and_then(|firewall| firewall.ruleset.clone());
            let ruleset = firewall.ruleset.clone().unwrap_or_default();
            ops.push(Op::SetFirewall { place: place.clone(), ruleset, before });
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
    place: &NetnsId,
    mark: u32,
    old: &BTreeMap<Ipv4Addr, u32>,
    new: &BTreeMap<Ipv4Addr, u32>,
    ops: &mut Vec<Op>,
) {
    for (backend, weight) in old {
        let (place, backend) = (place.clone(), *backend);
        match new.get(&backend) {
            None => ops.push(Op::RemoveBackend { place, mark, backend }),
            Some(0) if *weight != 0 => ops.push(Op::SetBackend { place, mark, backend, weight: 0 }),
            Some(_) => {}
        }
    }
}

/// Whether the link is the tunnel of an encrypted overlay, which must not outlive its encryption rules.
fn is_encrypted_tunnel(link: &Link) -> bool {
    matches!(link.kind, LinkKind::Vxlan { sealed: true, .. })
}

/// Removes the chosen links that do not survive. Removing one end of a veth pair removes the other; listing both is
/// harmless.
fn remove_links(
    place: &NetnsId,
    old: &NetnsState,
    new: &NetnsState,
    chosen: impl Fn(&Link) -> bool,
    ops: &mut Vec<Op>,
) {
    for (name, link) in &old.links {
        if chosen(link) && !link_is_kept(name, old, new) {
            ops.push(Op::RemoveLink { place: place.clone(), link: name.clone() });
        }
    }
}

/// Sets the namespace's sysctls, which new links inherit, and the encryption that must exist before a tunnel carries
/// traffic.
fn set_ipsec_and_early_sysctls(place: &NetnsId, old: &NetnsState, new: &NetnsState, ops: &mut Vec<Op>) {
    let before = old.sealing.clone().unwrap_or_default();
    if let Some(sealing) = new.sealing.clone().filter(|sealing| !sealing.is_met_by(&before)) {
        ops.push(Op::SetSealing { place: place.clone(), sealing, before });
    }
    let is_early = |name: &str| link_of_sysctl(name, new).is_none() && !needs_netfilter_module(name);
    let differs = |name: &str, value: &String| is_early(name) && old.sysctls.get(name) != Some(value);
    set_sysctls(place, new, differs, ops);
}

fn set_sysctls(place: &NetnsId, new: &NetnsState, differs: impl Fn(&str, &String) -> bool, ops: &mut Vec<Op>) {
    let values = new.sysctls.iter().filter(|(name, value)| differs(name, value));
    let values: BTreeMap<String, String> = values.map(|(name, value)| (name.clone(), value.clone())).collect();
    if !values.is_empty() {
        ops.push(Op::SetSysctls { place: place.clone(), values });
    }
}

/// Whether a setting may be missing until the first rules have had the kernel load its module.
fn needs_netfilter_module(sysctl: &str) -> bool {
    sysctl.starts_with("net/netfilter/")
}

/// The link whose setting this is.
fn link_of_sysctl<'a>(sysctl: &str, space: &'a NetnsState) -> Option<&'a String> {
    sysctl.split('/').find_map(|part| space.links.get_key_value(part)).map(|(link, _)| link)
}

fn add_links(place: &NetnsId, old: &NetnsState, new: &NetnsState, desired: &Plan, ops: &mut Vec<Op>) {
    // Bridges first: they are what the others become ports of.
    let rank = |link: &Link| u8::from(link.kind != LinkKind::Bridge);
    let mut links: Vec<(&String, &Link)> = new.links.iter().collect();
    links.sort_by_key(|(name, link)| (rank(link), *name));
    for (name, link) in links {
        let fresh = !link_is_kept(name, old, new);
        let inner = matches!(link.kind, LinkKind::Veth { outer: false, .. });
        if fresh && !inner && link.kind != LinkKind::Loopback {
            let inner_mac = match &link.kind {
                LinkKind::Veth { peer: Some((other, peer)), .. } => {
                    desired.places.get(other).and_then(|space| space.links.get(peer)).and_then(|peer| peer.mac)
                }
                _ => None,
            };
            ops.push(Op::AddLink { place: place.clone(), name: name.clone(), link: link.clone(), inner_mac });
        }
        let change = match old.links.get(name).filter(|_| !fresh) {
            Some(before) => link_needs_update(before, link),
            None => link.master.is_some(),
        };
        if change {
            ops.push(Op::ChangeLink { place: place.clone(), name: name.clone(), link: link.clone() });
        }
    }
}

fn configure_links(place: &NetnsId, old: &NetnsState, new: &NetnsState, ops: &mut Vec<Op>) {
    let at = || place.clone();
    let kept = |link: &String| link_is_kept(link, old, new);
    // A recreated link has default sysctls, and they determine which addresses it may have.
    let differs = |name: &str, value: &String| {
        link_of_sysctl(name, new).is_some_and(|link| !kept(link) || old.sysctls.get(name) != Some(value))
    };
    set_sysctls(place, new, differs, ops);
    for (link, address) in &new.addresses {
        if !(kept(link) && old.addresses.contains(&(link.clone(), *address))) {
            ops.push(Op::AddAddress { place: at(), link: link.clone(), address: *address });
        }
    }
    for ((link, address), mac) in &new.neighbours {
        if !(kept(link) && old.neighbours.get(&(link.clone(), *address)) == Some(mac)) {
            ops.push(Op::SetNeighbour { place: at(), link: link.clone(), address: *address, mac: *mac });
        }
    }
    for ((link, mac), node) in &new.forwarding {
        if !(kept(link) && old.forwarding.get(&(link.clone(), *mac)) == Some(node)) {
            ops.push(Op::SetForwarding { place: at(), link: link.clone(), mac: *mac, node: *node });
        }
    }
    set_firewalls(place, old, new, |layer| !rules_precede_link_changes(old, new, layer), ops);
    set_sysctls(place, new, |name, value| needs_netfilter_module(name) && old.sysctls.get(name) != Some(value), ops);
}

fn bring_up_links_and_routes(place: &NetnsId, old: &NetnsState, new: &NetnsState, ops: &mut Vec<Op>) {
    let at = || place.clone();
    let kept = |link: &String| link_is_kept(link, old, new);
    for (name, link) in &new.links {
        let before = old.links.get(name).filter(|_| kept(name));
        if before.map_or(link.up, |before| before.up != link.up) {
            ops.push(Op::RaiseLink { place: at(), link: name.clone(), up: link.up });
        }
    }
    for route in &new.routes {
        if !(kept(&route.link) && old.routes.contains(route)) {
            ops.push(Op::AddRoute { place: at(), route: route.clone() });
        }
    }
    for way in &new.ways_back {
        if !(kept(&way.link) && old.ways_back.contains(way)) {
            ops.push(Op::AddWayBack { place: at(), way: way.clone() });
        }
    }
    sync_virtual_services(place, old, new, |mark| !service_precedes_link_changes(old, new, mark), ops);
}

/// Syncs the backends of the chosen virtual services.
fn sync_virtual_services(
    place: &NetnsId,
    old: &NetnsState,
    new: &NetnsState,
    chosen: impl Fn(u32) -> bool,
    ops: &mut Vec<Op>,
) {
    let at = || place.clone();
    for (mark, backends) in new.services.iter().filter(|(mark, _)| chosen(**mark)) {
        let before = old.services.get(mark);
        if before.is_none() {
            ops.push(Op::AddService { place: at(), mark: *mark });
        }
        let known = if before.is_some() { old.balances.get(mark).copied() } else { Some(Balance::default()) };
        if let Some(balance) = new.balances.get(mark).copied().filter(|balance| known != Some(*balance)) {
            ops.push(Op::SetBalance { place: at(), mark: *mark, balance });
        }
        for (backend, weight) in backends {
            let known = before.and_then(|before| before.get(backend));
            let drained = *weight == 0 && known.is_some();
            if known != Some(weight) && !drained {
                ops.push(Op::SetBackend { place: at(), mark: *mark, backend: *backend, weight: *weight });
            }
        }
        if let Some(replaced) = before.filter(|before| !keeps_serving_backend(before, backends)) {
            remove_or_drain_backends(place, *mark, replaced, backends, ops);
        }
    }
}

mod describe;

#[cfg(test)]
pub(crate) mod tests;
