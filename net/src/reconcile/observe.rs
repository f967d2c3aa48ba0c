//! Reads the kernel's current network state (links, addresses, routes, firewall) into the plan's types, for diffing
//! against the desired plan.
//!
//! Runs before every change. Reads only what the scope covers, and only the sysctls that the plan sets. Invariant:
//! observing changes nothing.

use crate::kernel::host_links::as_ipv4_net;
use crate::kernel::host_links::find_host_link;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net};

use crate::error::{Error, Result};
use crate::kernel::netlink::Protocol;
use crate::kernel::netlink::route;
use crate::kernel::netlink::route::KernelLink;
use crate::kernel::nft::table;
use crate::kernel::sysctl::Settings;
use crate::kernel::{ipvs, netlink, sys, xfrm};
use crate::model::ids::MacAddress;
use crate::model::macvlan::{Parent, Vlan};
use crate::model::names;
use crate::model::{
    Family, Firewall, IpsecState, Layer, Link, LinkKind, NetnsId, NetnsScope, NetnsState, Plan, PortMode, ReturnRoute,
    Route, Scope,
};
use crate::reconcile::linux;
use crate::reconcile::linux::Linux;

/// The link of the default route in this thread's namespace.
pub(crate) fn default_route_link() -> Option<String> {
    parse_default_route_link(&std::fs::read_to_string("/proc/thread-self/net/route").ok()?).map(str::to_owned)
}

/// Its MTU, in octets.
pub(crate) fn default_route_mtu() -> Option<u32> {
    sys::link_mtu(&default_route_link()?).ok()
}

/// The link of the first default route in the table that the kernel shows: destination, metric and mask are the second, seventh
/// and eighth column.
fn parse_default_route_link(routes: &str) -> Option<&str> {
    let defaults = routes.lines().filter_map(|line| {
        let words: Vec<&str> = line.split_ascii_whitespace().collect();
        match words.as_slice() {
            [link, "00000000", _, _, _, _, metric, "00000000", ..] => Some((metric.parse::<u32>().ok()?, *link)),
            _ => None,
        }
    });
    defaults.min_by_key(|(metric, _)| *metric).map(|(_, link)| link)
}

/// Whether a link in this thread's namespace is known to be a physical device, not a tunnel, bridge or other virtual
/// link.
pub fn is_physical_link(link: &str) -> bool {
    find_host_link(link).ok().flatten().is_some_and(|link| link.kind.is_empty() && link.name != "lo")
}

/// Observes the state within the scope. For namespaces that only the node uses, `known` is trusted, since they may have
/// thousands of entries. Their links are still read, because containers come and go.
pub(crate) fn observe_kernel_state(linux: &mut Linux, scope: &Scope, desired: &Plan, mut known: Plan) -> Result<Plan> {
    let mut observed = Plan::default();
    let mut indices = BTreeMap::new();
    for (place, reach) in scope {
        if !linux.namespace_exists(place) {
            continue;
        }
        let wanted = desired.places.get(place);
        let mut space = NetnsState::default();
        observe_links(linux, place, reach, wanted, &mut space, &mut indices)?;
        if wanted.is_some_and(|wanted| wanted.sealing.is_some()) {
            space.sealing = observe_ipsec(linux, place)?;
        }
        match known.places.get_mut(place).filter(|_| *reach == NetnsScope::Whole) {
            Some(known) => {
                observe_routes(linux, place, reach, wanted, &mut space)?;
                reuse_known_state(known, &mut space);
            }
            None if wanted.is_some() || *reach == NetnsScope::Whole => {
                observe_namespace_state(linux, place, reach, wanted, &mut space)?
            }
            None => {}
        }
        // This table changes as containers come and go, so it is read even if the rest was taken from `known`.
        if wanted.is_some_and(|wanted| wanted.guard.is_some())
            || matches!(reach, NetnsScope::Links { firewall: true, .. })
        {
            space.guard = observe_firewall(linux, place, Layer::Frames, wanted)?;
        }
        observed.places.insert(place.clone(), space);
    }
    match_veth_peers(&mut observed, desired, &indices);
    linux.cache_link_indices(indices.into_iter().map(|(link, (index, _))| (link, index)));
    for (place, space) in &mut observed.places {
        keep_known_veth_peers(known.places.get(place), space);
    }
    Ok(observed)
}

fn reuse_known_state(known: &mut NetnsState, space: &mut NetnsState) {
    use std::mem::take;
    let there = |link: &String| {
        space
            .links
            .get(link)
            .is_some_and(|link| known.links.get(names::OVERLAY_VXLAN).is_some_and(|known| known.kind == link.kind))
    };
    (space.neighbours, space.forwarding) = (take(&mut known.neighbours), take(&mut known.forwarding));
    space.neighbours.retain(|(link, _), _| there(link));
    space.forwarding.retain(|(link, _), _| there(link));
    (space.firewall, space.firewall_ipv6) = (known.firewall.take(), known.firewall_ipv6.take());
    (space.services, space.balances) = (take(&mut known.services), take(&mut known.balances));
    space.sysctls = take(&mut known.sysctls);
}

/// Keeps the known pairing of veths whose other end was not observed.
pub(crate) fn keep_known_veth_peers(known: Option<&NetnsState>, space: &mut NetnsState) {
    for (name, link) in &mut space.links {
        let known = known.and_then(|known| known.links.get(name)).map(|known| &known.kind);
        if let (LinkKind::Veth { peer: None, .. }, Some(kind @ LinkKind::Veth { .. })) = (&link.kind, known) {
            link.kind = kind.clone();
        }
    }
}

/// Index and peer's index of every observed link.
type LinkIndices = BTreeMap<(NetnsId, String), (u32, Option<u32>)>;

fn observe_error<'a>(what: &'static str, place: &'a NetnsId) -> impl FnOnce(std::io::Error) -> Error + 'a {
    move |source| Error::Observe { what, place: place.to_string(), source }
}

fn observe_links(
    linux: &mut Linux,
    place: &NetnsId,
    reach: &NetnsScope,
    wanted: Option<&NetnsState>,
    space: &mut NetnsState,
    indices: &mut LinkIndices,
) -> Result<()> {
    let socket = linux.route_socket(place)?;
    let found = match reach {
        NetnsScope::Whole => route::list_links(socket).map_err(observe_error("links", place))?,
        NetnsScope::Links { names, .. } | NetnsScope::Sandbox { names, .. } => {
            let mut found = Vec::new();
            for name in names {
                found.extend(route::get_link_by_name(socket, name).map_err(observe_error("links", place))?);
            }
            found
        }
    };
    let parents = parent_link_names(linux, &found).map_err(observe_error("links", place))?;
    let socket = linux.route_socket(place)?;
    let mut by_index: BTreeMap<u32, String> = found.iter().map(|link| (link.index, link.name.clone())).collect();
    for link in &found {
        let kind = link_kind(link, &parents);
        // Fallback devices of tunnel modules appear in every namespace and cannot be removed.
        if kind == LinkKind::Other && *reach == NetnsScope::Whole {
            by_index.remove(&link.index);
            continue;
        }
        indices.insert((place.clone(), link.name.clone()), (link.index, link.peer));
        space.links.insert(link.name.clone(), observed_link(link, kind, &by_index));
    }
    let mut addresses = Vec::new();
    for family in address_families_to_observe(
        wanted.into_iter().flat_map(|wanted| &wanted.addresses).map(|(_, address)| address.addr()),
    ) {
        addresses.extend(route::list_link_addresses(socket, family).map_err(observe_error("addresses", place))?);
    }
    for (index, address) in addresses {
        let Some(link) = by_index.get(&index).filter(|link| *link != "lo") else { continue };
        let entry = (link.clone(), address);
        let ours = match reach {
            NetnsScope::Sandbox { addresses, .. } => {
                addresses.contains(&entry) || wanted.is_some_and(|wanted| wanted.addresses.contains(&entry))
            }
            NetnsScope::Whole => true,
            // A bridge on which the host is to have no address has those that its owner gives it.
            NetnsScope::Links { .. } => {
                let is_alike = |planned: IpAddr| planned.is_ipv4() == entry.1.addr().is_ipv4();
                wanted.into_iter().flat_map(|it| &it.addresses).any(|(on, own)| *on == entry.0 && is_alike(own.addr()))
            }
        };
        if ours {
            space.addresses.insert(entry);
        }
    }
    Ok(())
}

/// The address families to observe for these desired addresses. If none is IPv6, IPv6 is disabled on the links and is
/// skipped.
fn address_families_to_observe(mut wanted: impl Iterator<Item = IpAddr>) -> impl Iterator<Item = Family> {
    let ipv6 = wanted.any(|address| address.is_ipv6()).then_some(Family::Ipv6);
    std::iter::once(Family::Ipv4).chain(ipv6)
}

/// The names of these links' parent links on the host, by index.
fn parent_link_names(linux: &mut Linux, links: &[KernelLink]) -> io::Result<BTreeMap<u32, String>> {
    let mut names = BTreeMap::new();
    for index in links.iter().filter(|link| link.sharing.is_some() || link.vlan.is_some()).filter_map(|link| link.peer)
    {
        let socket = linux.route_socket(&NetnsId::Host).map_err(io::Error::other)?;
        names.extend(route::link_by_index(socket, index)?.map(|parent| (index, parent.name)));
    }
    Ok(names)
}

fn link_kind(link: &KernelLink, parents: &BTreeMap<u32, String>) -> LinkKind {
    let parent = || link.peer.and_then(|index| parents.get(&index)).cloned().unwrap_or_default();
    if let Some(sharing) = link.sharing {
        return LinkKind::Shared(Parent { link: parent(), sharing });
    }
    if let Some(id) = link.vlan {
        return LinkKind::Vlan(Vlan { link: parent(), id });
    }
    match link.kind.as_str() {
        "bridge" => LinkKind::Bridge,
        "veth" => LinkKind::Veth { peer: None, outer: link.name.starts_with(names::VETH_PREFIX) },
        "vxlan" => LinkKind::Vxlan {
            vni: link.vni.unwrap_or(0),
            port: link.port.unwrap_or(0),
            local: link.local.unwrap_or(Ipv4Addr::UNSPECIFIED),
            sealed: !link.checksums,
        },
        _ if link.name == "lo" => LinkKind::Loopback,
        _ => LinkKind::Other,
    }
}

fn observed_link(link: &KernelLink, kind: LinkKind, names: &BTreeMap<u32, String>) -> Link {
    // A master outside of what was looked at has no name here: it is not the planned one then.
    let master = link.master.map(|master| names.get(&master).cloned().unwrap_or_else(|| format!("#{master}")));
    Link {
        kind,
        mac: link.mac.map(MacAddress),
        mtu: Some(link.mtu),
        port: PortMode { isolated: link.isolated, hairpin: link.hairpin },
        shut: link.shut,
        master,
        up: link.up,
    }
}

fn observe_namespace_state(
    linux: &mut Linux,
    place: &NetnsId,
    reach: &NetnsScope,
    wanted: Option<&NetnsState>,
    space: &mut NetnsState,
) -> Result<()> {
    if !matches!(reach, NetnsScope::Links { .. }) || wanted.is_some_and(|wanted| !wanted.routes.is_empty()) {
        observe_routes(linux, place, reach, wanted, space)?;
    }
    if let Some(wanted) = wanted.filter(|wanted| !wanted.ways_back.is_empty()) {
        observe_return_routes(linux, place, wanted, space)?;
    }
    if *reach == NetnsScope::Whole && space.links.contains_key(names::OVERLAY_VXLAN) {
        observe_vxlan_entries(linux, place, wanted, space)?;
    }
    if !matches!(reach, NetnsScope::Links { firewall: false, .. }) {
        space.firewall = observe_firewall(linux, place, Family::Ipv4.into(), wanted)?;
    }
    // Others have one for as long as they are there, but for the host.
    let has_ipv6_rules = wanted.is_some_and(|wanted| wanted.firewall_ipv6.is_some());
    if has_ipv6_rules || matches!(reach, NetnsScope::Links { firewall: true, .. }) {
        space.firewall_ipv6 = observe_firewall(linux, place, Family::Ipv6.into(), wanted)?;
    }
    if should_observe_ipvs(place, reach)
        && let Some(family) = linux.ipvs_family()?
    {
        let socket = linux.netlink_socket(place, Protocol::Generic)?;
        (space.services, space.balances) =
            ipvs::list_virtual_services(socket, family).map_err(observe_error("virtual services", place))?;
    }
    if let Some(wanted) = wanted.filter(|wanted| !wanted.sysctls.is_empty()) {
        space.sysctls = observe_sysctls(linux, place, &wanted.sysctls)?;
    }
    Ok(())
}

/// Whether to read IPVS services. Attaching a container to the mesh observes only links: that plan has no virtual
/// services, so it would remove any that were observed.
fn should_observe_ipvs(place: &NetnsId, reach: &NetnsScope) -> bool {
    let is_balancer = |name: &str| name == names::INGRESS_SANDBOX || name.starts_with(names::BALANCER_PREFIX);
    *reach == NetnsScope::Whole && matches!(place, NetnsId::Named(name) if is_balancer(name))
}

fn observe_routes(
    linux: &mut Linux,
    place: &NetnsId,
    reach: &NetnsScope,
    wanted: Option<&NetnsState>,
    space: &mut NetnsState,
) -> Result<()> {
    let socket = linux.route_socket(place)?;
    let planned = || wanted.into_iter().flat_map(|wanted| &wanted.routes);
    let mut found = Vec::new();
    for family in address_families_to_observe(planned().map(|route| route.destination.addr())) {
        found.extend(route::list_main_table_routes(socket, family).map_err(observe_error("routes", place))?);
    }
    found.retain(|found| !found.by_kernel && found.link != 0);
    // There may be a port for each container, and routes lead over none of those.
    let mut links = Vec::new();
    for index in found.iter().map(|found| found.link).collect::<BTreeSet<u32>>() {
        links.extend(route::link_by_index(socket, index).map_err(observe_error("links", place))?);
    }
    for found in found {
        let Some(link) = links.iter().find(|link| link.index == found.link) else { continue };
        let route = Route { destination: found.destination, gateway: found.gateway, link: link.name.clone() };
        let ours = match reach {
            NetnsScope::Whole => true,
            NetnsScope::Sandbox { .. } if found.destination.prefix_len() == 0 => space.links.contains_key(&link.name),
            NetnsScope::Sandbox { .. } | NetnsScope::Links { .. } => planned().any(|planned| *planned == route),
        };
        if ours {
            space.routes.insert(route);
        }
    }
    Ok(())
}

/// The IPv4 addresses in `space` whose link is up but whose subnet has no route.
pub(crate) fn addresses_without_route(
    linux: &mut Linux,
    place: &NetnsId,
    space: &NetnsState,
) -> Result<Vec<(String, Ipv4Net)>> {
    let is_up = |link: &String| space.links.get(link).is_some_and(|link| link.up);
    let addresses = space.addresses.iter().filter(|(link, address)| is_up(link) && address.prefix_len() < 32);
    let mut addresses: Vec<_> =
        addresses.filter_map(|(link, address)| Some((link.clone(), as_ipv4_net(*address)?))).collect();
    if !addresses.is_empty() {
        let routes = route::list_main_table_routes(linux.route_socket(place)?, Family::Ipv4)
            .map_err(observe_error("routes", place))?;
        let reached: BTreeSet<IpNet> = routes.into_iter().map(|route| route.destination).collect();
        addresses.retain(|(_, address)| !reached.contains(&address.trunc().into()));
    }
    Ok(addresses)
}

/// Reads the policy routing entries of the links for which the plan has any.
fn observe_return_routes(
    linux: &mut Linux,
    place: &NetnsId,
    wanted: &NetnsState,
    space: &mut NetnsState,
) -> Result<()> {
    let socket = linux.route_socket(place)?;
    let links: BTreeSet<&String> = wanted.ways_back.iter().map(|way| &way.link).collect();
    for name in links {
        let Some(link) = route::get_link_by_name(socket, name).map_err(observe_error("links", place))? else {
            continue;
        };
        for family in address_families_to_observe(wanted.ways_back.iter().map(|way| way.entry)) {
            let entries = netlink::policy_routing::list_return_routes(socket, family, link.index);
            let entries = entries.map_err(observe_error("policy routing rules", place))?.into_iter();
            space.ways_back.extend(entries.map(|entry| ReturnRoute { link: name.clone(), entry }));
        }
    }
    Ok(())
}

fn observe_vxlan_entries(
    linux: &mut Linux,
    place: &NetnsId,
    wanted: Option<&NetnsState>,
    space: &mut NetnsState,
) -> Result<()> {
    let name = names::OVERLAY_VXLAN;
    let socket = linux.route_socket(place)?;
    let Some(link) = route::get_link_by_name(socket, name).map_err(observe_error("links", place))? else {
        return Ok(());
    };
    for family in address_families_to_observe(
        wanted.into_iter().flat_map(|wanted| wanted.neighbours.keys()).map(|(_, address)| *address),
    ) {
        for (address, mac) in
            route::list_permanent_neighbours(socket, family, link.index).map_err(observe_error("neighbours", place))?
        {
            space.neighbours.insert((name.to_owned(), address), MacAddress(mac));
        }
    }
    for (mac, node) in
        route::vxlan_fdb_entries(socket, link.index).map_err(observe_error("forwarding entries", place))?
    {
        space.forwarding.insert((name.to_owned(), MacAddress(mac)), node);
    }
    Ok(())
}

fn observe_firewall(
    linux: &mut Linux,
    place: &NetnsId,
    layer: Layer,
    wanted: Option<&NetnsState>,
) -> Result<Option<Firewall>> {
    let wanted = wanted.and_then(|wanted| wanted.table(layer));
    let needed = wanted.is_some();
    let socket = match linux.netlink_socket(place, Protocol::Netfilter) {
        Ok(socket) => socket,
        // A kernel without netfilter has no rules of ours; only wanting some makes that an error.
        Err(failure) if needed => return Err(failure),
        Err(_) => return Ok(None),
    };
    let ruleset = wanted.and_then(|firewall| firewall.ruleset.as_deref());
    match table::read_table_fingerprint(socket, layer, ruleset) {
        Ok(found) => Ok(found.map(|fingerprint| Firewall { fingerprint, ruleset: None })),
        Err(source) if needed => {
            Err(Error::Firewall { place: place.to_string(), detail: "reading the rules".to_owned(), source })
        }
        Err(_) => Ok(None),
    }
}

/// A kernel without IPsec has nothing of ours.
fn observe_ipsec(linux: &mut Linux, place: &NetnsId) -> Result<Option<IpsecState>> {
    match linux.netlink_socket(place, Protocol::Xfrm) {
        Ok(socket) => {
            xfrm::read_ipsec_state(socket).map(Some).map_err(observe_error("keys of encrypted networks", place))
        }
        Err(Error::Socket { .. }) => Ok(None),
        Err(failure) => Err(failure),
    }
}

fn observe_sysctls(
    linux: &Linux,
    place: &NetnsId,
    wanted: &BTreeMap<String, String>,
) -> Result<BTreeMap<String, String>> {
    linux.run_in_namespace(place, || {
        let (settings, mut values) = (Settings::default(), BTreeMap::new());
        for (name, value) in wanted {
            match settings.read(name) {
                Ok(text) => {
                    let words: Vec<&str> = text.split_whitespace().collect();
                    values.insert(name.clone(), words.join(" "));
                }
                // What this kernel does not have is as good as set.
                Err(_) if linux::is_optional_sysctl(name) => {
                    values.insert(name.clone(), value.clone());
                }
                Err(_) => {}
            }
        }
        values
    })
}

/// Records the peer of each veth that is paired as planned: both ends name each other's index.
fn match_veth_peers(observed: &mut Plan, desired: &Plan, indices: &LinkIndices) {
    let mut paired = BTreeSet::new();
    for (place, space) in &desired.places {
        for (name, link) in &space.links {
            let LinkKind::Veth { peer: Some((other, peer)), .. } = &link.kind else { continue };
            let here = indices.get(&(place.clone(), name.clone()));
            let there = indices.get(&(other.clone(), peer.clone()));
            if let (Some((index, Some(link))), Some((other_index, Some(other_link)))) = (here, there)
                && link == other_index
                && other_link == index
            {
                paired.insert((place.clone(), name.clone(), other.clone(), peer.clone()));
            }
        }
    }
    for (place, name, other, peer) in paired {
        if let Some(link) = observed.places.get_mut(&place).and_then(|space| space.links.get_mut(&name))
            && let LinkKind::Veth { peer: known, .. } = &mut link.kind
        {
            *known = Some((other, peer));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn virtual_services_are_seen_only_where_they_are_planned() {
        let mesh = NetnsId::Named(names::INGRESS_SANDBOX.to_owned());
        let port = NetnsScope::Links { names: BTreeSet::from(["skv0".to_owned()]), firewall: false };
        assert!(should_observe_ipvs(&mesh, &NetnsScope::Whole) && !should_observe_ipvs(&mesh, &port));
        assert!(!should_observe_ipvs(&NetnsId::Host, &NetnsScope::Whole));
    }

    #[test]
    fn the_way_out_is_the_default_route_that_is_preferred() {
        let routes = "Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT\n\
                      wlan0\t00000000\t0100A8C0\t0003\t0\t0\t600\t00000000\t0\t0\t0\n\
                      eth0\t00000000\t0100A8C0\t0003\t0\t0\t100\t00000000\t0\t0\t0\n\
                      tun0\t00000000\t00000000\t0001\t0\t0\t0\t00000080\t0\t0\t0\n";
        assert_eq!(parse_default_route_link(routes), Some("eth0"));
        assert_eq!(parse_default_route_link(""), None);
    }
}
