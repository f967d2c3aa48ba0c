//! A model of the kernel, and the properties of diff against it.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use std::collections::BTreeSet;

use proptest::prelude::*;

use ipnet::Ipv4Net;

use super::*;
use crate::error::{Error, Result};
use crate::kernel::nft::Chain;
use crate::model::PortMode;
use crate::model::Route;
use crate::model::ids::MacAddress;
use crate::model::intent::Balance;
use crate::model::ruleset::Ruleset;
use crate::model::{Family, Firewall};
use crate::reconcile::apply;
use crate::reconcile::apply::Kernel;

/// Model namespaces that follow the kernel's rules: an object can only be attached to one that exists.
pub(crate) struct Model(pub(crate) Plan);

impl Model {
    fn refuse(reason: &str) -> Result<()> {
        Err(Error::InvalidIntent { subject: "model".to_owned(), reason: reason.to_owned() })
    }

    fn with_link(&mut self, netns: &NetnsId, link: &str, change: impl FnOnce(&mut NetnsState)) -> Result<()> {
        match self.0.namespaces.get_mut(netns) {
            Some(space) if space.links.contains_key(link) => {
                change(space);
                Ok(())
            }
            _ => Self::refuse(link),
        }
    }

    fn drop_link(&mut self, netns: &NetnsId, name: &str) {
        let Some(space) = self.0.namespaces.get_mut(netns) else { return };
        let Some(link) = space.links.remove(name) else { return };
        space.addresses.retain(|(device, _)| device != name);
        space.routes.retain(|route| route.link != name);
        space.return_routes.retain(|return_route| return_route.link != name);
        space.neighbours.retain(|(device, _), _| device != name);
        space.forwarding.retain(|(device, _), _| device != name);
        space.sysctls.retain(|key, _| !key.contains(&format!("/{name}/")));
        for other in space.links.values_mut().filter(|other| other.master.as_deref() == Some(name)) {
            other.master = None;
        }
        if let LinkKind::Veth { peer: Some((other, peer)), .. } = link.kind {
            self.drop_link(&other, &peer);
        }
    }

    fn add_link(&mut self, netns: &NetnsId, name: &str, link: &Link, inner_mac: Option<MacAddress>) -> Result<()> {
        let created = Link { up: false, master: None, port: PortMode::default(), ..link.clone() };
        if let LinkKind::Veth { peer: Some((other, peer)), .. } = &link.kind {
            let kind = LinkKind::Veth { peer: Some((netns.clone(), name.to_owned())), outer: false };
            let inner = Link { mac: inner_mac, mtu: link.mtu, up: false, ..Link::new(kind) };
            self.insert(other, peer, inner)?;
        }
        self.insert(netns, name, created)
    }

    fn insert(&mut self, netns: &NetnsId, name: &str, link: Link) -> Result<()> {
        let previous = self.0.namespaces.get_mut(netns).map(|space| space.links.insert(name.to_owned(), link));
        if previous == Some(None) { Ok(()) } else { Self::refuse(name) }
    }

    fn change_link(&mut self, netns: &NetnsId, name: &str, desired: &Link) -> Result<()> {
        let master = desired.master.clone();
        if let (Some(master), Some(space)) = (&master, self.0.namespaces.get(netns))
            && !space.links.contains_key(master)
        {
            return Self::refuse(master);
        }
        self.with_link(netns, name, |space| {
            let link = space.links.get_mut(name).unwrap();
            link.mac = desired.mac.or(link.mac);
            link.mtu = desired.mtu.or(link.mtu);
            link.master = master.or(link.master.take());
            link.port = desired.port;
        })
    }
}

impl Kernel for Model {
    fn execute(&mut self, op: &Op) -> Result<()> {
        match op.clone() {
            Op::AddNamespace { name } => {
                let loopback = Link { up: false, ..Link::new(LinkKind::Loopback) };
                let space = NetnsState { links: [("lo".to_owned(), loopback)].into(), ..NetnsState::default() };
                if self.0.namespaces.insert(NetnsId::Named(name.clone()), space).is_some() {
                    return Self::refuse(&name);
                }
            }
            Op::RemoveNamespace { name } => {
                let netns = NetnsId::Named(name.clone());
                let is_left = |link: &Link| !matches!(link.kind, LinkKind::Loopback | LinkKind::Bridge);
                if self.0.namespaces.get(&netns).is_none_or(|space| space.links.values().any(is_left)) {
                    return Self::refuse(&name);
                }
                self.0.namespaces.remove(&netns);
            }
            Op::RemoveLink { netns, link } => self.drop_link(&netns, &link),
            Op::AddLink { netns, name, link, inner_mac } => self.add_link(&netns, &name, &link, inner_mac)?,
            Op::ChangeLink { netns, name, link } => self.change_link(&netns, &name, &link)?,
            Op::RaiseLink { netns, link, up } => {
                self.with_link(&netns, &link, |space| space.links.get_mut(&link).unwrap().up = up)?;
            }
            Op::AddAddress { netns, link, address } => {
                self.with_link(&netns, &link, |space| assert!(space.addresses.insert((link.clone(), address))))?;
            }
            Op::RemoveAddress { netns, link, address } => {
                self.with_link(&netns, &link, |space| assert!(space.addresses.remove(&(link.clone(), address))))?;
            }
            Op::AddRoute { netns, route } => {
                let link = route.link.clone();
                self.with_link(&netns, &link, |space| {
                    assert!(space.links[&link].up, "a route needs its link up");
                    space.routes.insert(route);
                })?;
            }
            Op::RestoreSubnet { .. } | Op::OpenPort { .. } | Op::Unpin { .. } => {
                unreachable!("no plan has what the kernel does by itself")
            }
            Op::RemoveRoute { netns, route } => {
                self.with_link(&netns, &route.link, |space| assert!(space.routes.remove(&route)))?;
            }
            Op::AddWayBack { netns, return_route } => {
                let link = return_route.link.clone();
                self.with_link(&netns, &link, |space| {
                    assert!(space.links[&link].up, "a route needs its link up");
                    space.return_routes.insert(return_route);
                })?;
            }
            Op::RemoveWayBack { netns, return_route } => {
                self.with_link(&netns, &return_route.link, |space| assert!(space.return_routes.remove(&return_route)))?;
            }
            Op::SetNeighbour { netns, link, address, mac } => {
                self.with_link(&netns, &link, |space| {
                    space.neighbours.insert((link.clone(), address), mac);
                })?;
            }
            Op::RemoveNeighbour { netns, link, address, .. } => {
                self.with_link(&netns, &link, |space| {
                    assert!(space.neighbours.remove(&(link.clone(), address)).is_some());
                })?;
            }
            Op::SetForwarding { netns, link, mac, node } => {
                self.with_link(&netns, &link, |space| {
                    space.forwarding.insert((link.clone(), mac), node);
                })?;
            }
            Op::RemoveForwarding { netns, link, mac, .. } => {
                self.with_link(&netns, &link, |space| {
                    assert!(space.forwarding.remove(&(link.clone(), mac)).is_some());
                })?;
            }
            Op::SetSysctls { netns, values } => {
                self.0.namespaces.get_mut(&netns).unwrap().sysctls.extend(values);
            }
            Op::SetFirewall { netns, ruleset, .. } => {
                let space = self.0.namespaces.get_mut(&netns).unwrap();
                *table(space, ruleset.layer) = Some(Firewall::new(Ruleset::clone(&ruleset)));
            }
            Op::AmendFirewall { netns, before, ruleset, .. } => {
                let table = table(self.0.namespaces.get_mut(&netns).unwrap(), ruleset.layer).as_mut().unwrap();
                let digest = ruleset.digest_after_replacing(table.fingerprint.digest, &before);
                *table =
                    Firewall::new(with_delta_applied(table.ruleset.as_deref().unwrap().clone(), &before, &ruleset));
                assert_eq!(table.fingerprint.digest, digest);
            }
            Op::SetSealing { netns, ipsec, .. } => {
                self.0.namespaces.get_mut(&netns).unwrap().ipsec = Some(ipsec);
            }
            Op::RemoveFirewall { netns, layer } => *table(self.0.namespaces.get_mut(&netns).unwrap(), layer) = None,
            Op::AddService { netns, mark } => {
                self.0.namespaces.get_mut(&netns).unwrap().services.insert(mark, Default::default());
                self.0.namespaces.get_mut(&netns).unwrap().balances.insert(mark, Balance::default());
            }
            Op::SetBalance { netns, mark, balance } => {
                self.0.namespaces.get_mut(&netns).unwrap().balances.insert(mark, balance);
            }
            Op::RemoveService { netns, mark } => {
                self.0.namespaces.get_mut(&netns).unwrap().services.remove(&mark).unwrap();
                self.0.namespaces.get_mut(&netns).unwrap().balances.remove(&mark).unwrap();
            }
            Op::SetBackend { netns, mark, backend, weight } => {
                self.0.namespaces.get_mut(&netns).unwrap().services.get_mut(&mark).unwrap().insert(backend, weight);
            }
            Op::RemoveBackend { netns, mark, backend } => {
                self.0.namespaces.get_mut(&netns).unwrap().services.get_mut(&mark).unwrap().remove(&backend).unwrap();
            }
        }
        Ok(())
    }
}

/// The table with `before` replaced by `after`; all of `before` must be present in it.
fn with_delta_applied(mut full: Ruleset, before: &Ruleset, after: &Ruleset) -> Ruleset {
    fn exchange<T: PartialEq + Clone + std::fmt::Debug>(all: &mut Vec<T>, before: &[T], after: &[T]) {
        for removed in before.iter().filter(|part| !after.contains(part)) {
            all.remove(
                all.iter().position(|part| part == removed).unwrap_or_else(|| panic!("{removed:?} is not there")),
            );
        }
        all.extend(after.iter().filter(|part| !before.contains(part)).cloned());
    }
    let anonymous_maps =
        |rules: &Ruleset| rules.maps.iter().filter(|map| map.is_anonymous()).cloned().collect::<Vec<_>>();
    exchange(&mut full.chains, &before.chains, &after.chains);
    exchange(&mut full.maps, &anonymous_maps(before), &anonymous_maps(after));
    for map in full.maps.iter_mut().filter(|map| !map.is_anonymous()) {
        let elements = |rules: &Ruleset| rules.maps.iter().find(|it| it.name == map.name).map(|it| it.elements.clone());
        let (before, after) = (elements(before).unwrap_or_default(), elements(after).unwrap_or_default());
        exchange(&mut map.elements, &before, &after);
    }
    full
}

fn table(space: &mut NetnsState, layer: Layer) -> &mut Option<Firewall> {
    match layer {
        Layer::Packets(Family::Ipv4) => &mut space.firewall,
        Layer::Packets(Family::Ipv6) => &mut space.firewall_ipv6,
        Layer::Frames => &mut space.guard,
    }
}

/// Builds a plan from bytes. Each byte decides one thing, so two plans have much in common.
fn plan_of(octets: &[u8]) -> Plan {
    let octets = std::cell::RefCell::new(octets.iter().copied());
    let next = || octets.borrow_mut().next().unwrap_or(0);
    let mut plan = Plan::default();
    plan.namespace_mut(&NetnsId::Host);
    let inner: Vec<NetnsId> =
        ["a", "b"].into_iter().filter(|_| next() % 4 > 0).map(|name| NetnsId::Named(name.to_owned())).collect();
    for netns in inner.iter().chain([&NetnsId::Host]) {
        let space = plan.namespace_mut(netns);
        for name in ["br0", "br1"].into_iter().filter(|_| next() % 2 > 0) {
            let link =
                Link { mtu: Some(1400 + u32::from(next() % 2)), up: next() % 4 > 0, ..Link::new(LinkKind::Bridge) };
            space.links.insert(name.to_owned(), link);
            space.sysctls.insert(format!("net/ipv4/conf/{name}/route_localnet"), (next() % 2).to_string());
        }
        space.sysctls.insert("net/ipv4/ip_forward".to_owned(), (next() % 2).to_string());
        if next() % 2 > 0 {
            let kind = LinkKind::Vxlan {
                vni: 4096 + u32::from(next() % 2),
                port: 4789 + u16::from(next() % 2),
                local: Ipv4Addr::LOCALHOST,
                encrypted: next() % 2 > 0,
            };
            let master = space.links.contains_key("br0").then(|| "br0".to_owned());
            space.links.insert("vxlan0".to_owned(), Link { master, ..Link::new(kind) });
            for last in (1..4).filter(|_| next() % 2 > 0) {
                let mac = MacAddress([2, 0x42, 10, 0, 0, last]);
                let node = Ipv4Addr::new(192, 0, 2, next() % 2);
                space.neighbours.insert(("vxlan0".to_owned(), Ipv4Addr::new(10, 0, 0, last).into()), mac);
                space.forwarding.insert(("vxlan0".to_owned(), mac), node);
            }
        }
        if next() % 2 > 0 {
            let mut ruleset = Ruleset::default();
            ruleset.chains.push(Chain::regular_chain(format!("c{}", next() % 3), Vec::new()));
            space.firewall = Some(Firewall::new(ruleset.clone()));
            if next() % 2 > 0 {
                space.firewall_ipv6 = Some(Firewall::new(Ruleset { layer: Family::Ipv6.into(), ..ruleset }));
            }
        }
        for mark in (1..3).filter(|_| next() % 2 > 0) {
            let backends = (1..4).map(|last| (Ipv4Addr::new(10, 0, 0, last), u32::from(next() % 3)));
            space.services.insert(mark, backends.filter(|(_, weight)| *weight < 2).collect());
            let balance = if next() % 2 > 0 { Balance::Source } else { Balance::RoundRobin };
            space.balances.insert(mark, balance);
        }
    }
    for number in 0..3 {
        let Some(netns) = inner.get(usize::from(next() % 3)) else { continue };
        let (outer, name) = (format!("skv{number}"), format!("eth{number}"));
        let master = plan.namespaces[&NetnsId::Host].links.contains_key("br0").then(|| "br0".to_owned());
        let port = PortMode { isolated: master.is_some() && next() % 2 > 0, hairpin: false };
        let kind = LinkKind::Veth { peer: Some((netns.clone(), name.clone())), outer: true };
        plan.namespace_mut(&NetnsId::Host).links.insert(outer.clone(), Link { master, port, ..Link::new(kind) });
        let kind = LinkKind::Veth { peer: Some((NetnsId::Host, outer)), outer: false };
        let mac = Some(MacAddress([2, 0x42, 0, 0, 0, next() % 2]));
        let space = plan.namespace_mut(netns);
        space.links.insert(name.clone(), Link { mac, ..Link::new(kind) });
        let address = Ipv4Net::new(Ipv4Addr::new(10, number, 0, 2 + next() % 2), 24).unwrap();
        space.addresses.insert((name.clone(), address.into()));
        if next() % 2 > 0 {
            space.routes.insert(Route::default(Ipv4Addr::new(10, number, 0, 1), &name));
        }
    }
    plan
}

/// The objects in the model that are not in the plan.
pub(crate) fn extras(model: &Plan, plan: &Plan) -> Vec<String> {
    let mut extras = Vec::new();
    for (netns, space) in &model.namespaces {
        let Some(desired) = plan.namespaces.get(netns) else {
            extras.push(netns.to_string());
            continue;
        };
        // The loopback link is created with its namespace.
        let names = |space: &NetnsState| -> BTreeSet<String> {
            space.links.keys().filter(|name| *name != "lo").cloned().collect()
        };
        if names(space) != names(desired) || space.addresses != desired.addresses || space.routes != desired.routes {
            extras.push(format!("{netns}: {space:?}"));
        }
    }
    extras
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn diff_of_equal_network_plans_is_empty(octets in proptest::collection::vec(any::<u8>(), 0..120)) {
        let plan = plan_of(&octets);
        prop_assert_eq!(diff(&plan, &plan), vec![]);
    }

    #[test]
    fn applying_network_diff_reaches_the_desired_plan(
        from in proptest::collection::vec(any::<u8>(), 0..120),
        to in proptest::collection::vec(any::<u8>(), 0..120),
    ) {
        let (from, to) = (plan_of(&from), plan_of(&to));
        let mut model = Model(from.clone());
        apply::execute_until_error(&mut model, &diff(&from, &to)).unwrap();
        prop_assert_eq!(diff(&model.0, &to), vec![]);
        prop_assert_eq!(extras(&model.0, &to), Vec::<String>::new());
    }

    #[test]
    fn network_teardown_leaves_only_an_empty_host_namespace(octets in proptest::collection::vec(any::<u8>(), 0..120)) {
        let from = plan_of(&octets);
        let mut to = Plan::default();
        to.namespace_mut(&NetnsId::Host);
        let mut model = Model(from.clone());
        apply::execute_best_effort(&mut model, &diff(&from, &to)).unwrap();
        model.0.namespace_mut(&NetnsId::Host).sysctls.clear();
        prop_assert_eq!(model.0, to);
    }
}

#[test]
fn network_diff_sets_firewall_before_link_up_and_removes_ipvs_services_before_links() {
    let mut plan = Plan::default();
    let netns = NetnsId::Named("a".to_owned());
    let space = plan.namespace_mut(&netns);
    let tunnel = LinkKind::Vxlan { vni: 4096, port: 4789, local: Ipv4Addr::LOCALHOST, encrypted: false };
    space.links.insert("br0".to_owned(), Link::new(LinkKind::Bridge));
    space.links.insert("vxlan0".to_owned(), Link::new(tunnel));
    space.firewall = Some(Firewall::new(Ruleset::default()));
    space.services.insert(1, [(Ipv4Addr::LOCALHOST, 1)].into());
    let position = |ops: &[Op], predicate: &dyn Fn(&Op) -> bool| ops.iter().position(predicate).unwrap();
    let up = diff(&Plan::default(), &plan);
    let rules = position(&up, &|op| matches!(op, Op::SetFirewall { .. }));
    assert!(rules < position(&up, &|op| matches!(op, Op::RaiseLink { .. })));
    assert_eq!(position(&up, &|op| matches!(op, Op::AddNamespace { .. })), 0);
    let down = diff(&plan, &Plan::default());
    let services = position(&down, &|op| matches!(op, Op::RemoveService { .. }));
    assert!(services < position(&down, &|op| matches!(op, Op::RemoveLink { .. })));
    assert!(!down.iter().any(|op| op.link() == Some("br0")), "it goes with its namespace");
    assert_eq!(position(&down, &|op| matches!(op, Op::RemoveNamespace { .. })), down.len() - 1);
}

#[test]
fn encrypted_overlay_tunnel_is_removed_before_firewall_rules() {
    let mut plan = Plan::default();
    let tunnel = LinkKind::Vxlan { vni: 4096, port: 4789, local: Ipv4Addr::LOCALHOST, encrypted: true };
    plan.namespace_mut(&NetnsId::Named("a".to_owned())).links.insert("vxlan0".to_owned(), Link::new(tunnel));
    plan.namespace_mut(&NetnsId::Host).firewall = Some(Firewall::new(Ruleset::default()));
    let ops = diff(&plan, &Plan::default());
    assert!(
        matches!(ops[..], [Op::RemoveLink { .. }, Op::RemoveFirewall { .. }, Op::RemoveNamespace { .. }]),
        "{ops:?}"
    );
}

#[test]
fn new_ipvs_backend_is_added_before_last_serving_one_is_removed() {
    let netns = NetnsId::Named("a".to_owned());
    let plan = |backends: &[(u8, u32)]| {
        let mut plan = Plan::default();
        let backends = backends.iter().map(|(last, weight)| (Ipv4Addr::new(10, 0, 0, *last), *weight));
        plan.namespace_mut(&netns).services.insert(1, backends.collect());
        plan
    };
    for (from, to) in [([(1, 0), (2, 1)], vec![(1, 1), (2, 0)]), ([(1, 1), (2, 0)], vec![(2, 1)])] {
        let (from, to) = (plan(&from), plan(&to));
        let mut model = Model(from.clone());
        for op in diff(&from, &to) {
            model.execute(&op).unwrap();
            assert!(
                model.0.namespaces[&netns].services[&1].values().any(|weight| *weight > 0),
                "nobody serves after {op:?}"
            );
        }
        assert_eq!(model.0, to);
    }
}

#[test]
fn ipvs_service_is_added_before_its_firewall_rules() {
    let netns = NetnsId::Named("a".to_owned());
    let mut before = Plan::default();
    before.namespace_mut(&netns).firewall = Some(Firewall::new(Ruleset::default()));
    let mut after = before.clone();
    let chains = vec![Chain::regular_chain("mark".to_owned(), Vec::new())];
    after.namespace_mut(&netns).firewall = Some(Firewall::new(Ruleset { chains, ..Ruleset::default() }));
    after.namespace_mut(&netns).services.insert(1, [(Ipv4Addr::LOCALHOST, 1)].into());
    let ops = diff(&before, &after);
    assert!(matches!(ops[..], [Op::AddService { .. }, Op::SetBackend { .. }, Op::SetFirewall { .. }]), "{ops:?}");
}

/// A kernel that counts operations and fails at the positions in `at`.
struct Failing {
    at: Vec<usize>,
    done: usize,
}

impl Kernel for Failing {
    fn execute(&mut self, _: &Op) -> Result<()> {
        self.done += 1;
        if self.at.contains(&self.done) { Model::refuse(&self.done.to_string()) } else { Ok(()) }
    }
}

#[test]
fn network_setup_stops_at_first_failure_but_teardown_continues() {
    let ops = vec![Op::RemoveFirewall { netns: NetnsId::Host, layer: Family::Ipv4.into() }; 5];
    let mut kernel = Failing { at: vec![2, 4], done: 0 };
    assert!(apply::execute_until_error(&mut kernel, &ops).is_err());
    assert_eq!(kernel.done, 2);
    let mut kernel = Failing { at: vec![2, 4], done: 0 };
    let failure = apply::execute_best_effort(&mut kernel, &ops).unwrap_err();
    assert_eq!(kernel.done, 5);
    assert!(matches!(failure, Error::Teardown { count: 2, .. }), "{failure}");
}
