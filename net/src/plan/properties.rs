//! Property tests that generate random valid network configurations for a node, and check invariants of the kernel state planned for them.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use proptest::prelude::*;
use skep_common::PortProtocol;

use super::tests::{LOCAL_ADDRESS, REMOTE_ADDRESS, local, network_id, overlay};
use super::*;
use crate::files::NetPaths;
use crate::kernel::nft::Data;
use crate::model::ids::{SandboxId, ServiceId};
use crate::model::intent::{
    Balance, EndpointIntent, NetworkRef, NodeIntent, OverlayEndpoint, PortMapping, PublishedPort, SandboxIntent,
    ServiceIntent,
};
use crate::model::ipv6::Ipv6Pool;
use crate::model::names;
use crate::model::results::Backend;
use crate::model::{Family, Route};
use crate::node::PartialPlan;
use crate::plan::resolve;
use crate::reconcile::apply;
use crate::reconcile::diff::diff;
use crate::reconcile::diff::tests::{Model, extras};
use crate::state::{self, FamilySettings, Kernel, NodeRecord, SandboxRecord, State};

const OVERLAYS: [&str; 3] = ["ingress", "app", "back"];
const SERVICES: [&str; 3] = ["web", "db", "cache"];

/// A source of random decisions for generating test cases. Each decision consumes one input byte, or uses zero once the input is exhausted.
struct Choices<'a>(std::slice::Iter<'a, u8>);

impl Choices<'_> {
    fn next(&mut self) -> u8 {
        self.0.next().copied().unwrap_or(0)
    }

    /// Returns a random boolean that is false with a probability of about `1 / false_one_in`.
    fn mostly(&mut self, false_one_in: u8) -> bool {
        !self.next().is_multiple_of(false_one_in)
    }

    fn some<T>(&mut self, candidate: T) -> Option<T> {
        self.mostly(3).then_some(candidate)
    }
}

fn intent_of(rng: &mut Choices<'_>) -> NodeIntent {
    let mut intent = NodeIntent::new("node", LOCAL_ADDRESS);
    intent.data_path_port = 4789 + u16::from(rng.next() % 2);
    intent.untranslated = rng.mostly(3);
    for (third_octet, name) in (0..).zip(OVERLAYS) {
        if !rng.mostly(4) {
            continue;
        }
        let mut network = overlay(name, third_octet, name == "ingress");
        network.internal = name != "ingress" && !rng.mostly(3);
        network.mtu = rng.some(1400);
        network.lb_address = rng.some(Ipv4Addr::new(10, 0, third_octet, 2));
        if !network.ingress && rng.mostly(2) {
            network.more_subnets = vec![format!("10.1.{third_octet}.1/24").parse().unwrap()];
        }
        for last_octet in 4..10 {
            let node_address =
                [LOCAL_ADDRESS, REMOTE_ADDRESS, Ipv4Addr::new(192, 0, 2, 3)][usize::from(rng.next() % 3)];
            let service = SERVICES.get(usize::from(rng.next() % 4)).map(|name| ServiceId::new(*name).unwrap());
            if rng.mostly(3) {
                intent.endpoints.insert(OverlayEndpoint {
                    network: network.id.clone(),
                    address: Ipv4Addr::new(10, 0, third_octet, last_octet),
                    node_address,
                    service,
                    serving: rng.mostly(3),
                    draining: rng.mostly(2),
                    names: vec![format!("task.{last_octet}"), ["shared", "db"][usize::from(last_octet % 2)].to_owned()],
                });
            }
        }
        for (index, name) in (0..).zip(SERVICES) {
            if rng.mostly(3) {
                let protocol = if rng.mostly(2) { PortProtocol::Tcp } else { PortProtocol::Udp };
                let (published_port, masquerade) = (8080 + index, !rng.mostly(8));
                let port = PublishedPort { host_ip: None, published: published_port, target: 80, protocol, masquerade };
                intent.services.insert(ServiceIntent {
                    id: ServiceId::new(name).unwrap(),
                    name: name.to_owned(),
                    aliases: rng.some("shared".to_owned()).into_iter().collect(),
                    network: network.id.clone(),
                    vip: rng.some(Ipv4Addr::new(10, 0, third_octet, 20 + index as u8)),
                    balance: Balance::default(),
                    idle_seconds: (!rng.mostly(4)).then_some(600),
                    ports: if network.ingress && rng.mostly(2) { vec![port] } else { Vec::new() },
                });
            }
        }
        intent.networks.push(network);
    }
    intent
}

fn treatment(rng: &mut Choices<'_>) -> FamilySettings {
    FamilySettings { filters_bridged: rng.mostly(2), forwards_for_us: rng.mostly(2) }
}

/// Generates a valid node state; `previous_state` is the preceding state.
fn state_of(seed_bytes: &[u8], previous_state: Option<&State>) -> State {
    let mut rng = Choices(seed_bytes.iter());
    let mut networks = [local("one", "172.17.0.0/16"), local(names::GATEWAY_BRIDGE, "172.18.0.0/16")];
    networks[0].ipv6 = Some(Ipv6Pool::default().with_defaults("0123456789", &[]).unwrap());
    let mut network_state = State {
        networks: networks.into_iter().map(|network| (network.id.clone(), network)).collect(),
        kernel: Kernel {
            ipv4: treatment(&mut rng),
            ipv6: treatment(&mut rng),
            has_ipv6: rng.mostly(3),
            times_services: rng.mostly(3),
            ..Kernel::default()
        },
        ..State::default()
    };
    let node_intent = intent_of(&mut rng);
    node_intent.validate().unwrap();
    let has_ingress = node_intent.networks.iter().any(|network| network.ingress && network.lb_address.is_some());
    network_state.node = Some(Arc::new(NodeRecord {
        version: state::VERSION,
        marks: state::assign_service_marks(
            previous_state.and_then(|network_state| network_state.node.as_deref()),
            &node_intent.services,
        ),
        intent: node_intent,
        inner_address: None,
        tunnel_address: if rng.mostly(4) { LOCAL_ADDRESS } else { Ipv4Addr::UNSPECIFIED },
        underlay_mtu: 1500,
        ingress_gateway_address: has_ingress.then_some(Ipv4Addr::new(172, 18, 0, 2)),
        backend: if rng.mostly(2) { Backend::Ipvs } else { Backend::Nftables },
        mesh_entries: vec![Ipv4Addr::new(10, 0, 0, 2)],
    }));
    for container_index in 0..3_u8 {
        let mut sandbox = SandboxIntent::new(
            SandboxId::new(format!("{container_index:012}")).unwrap(),
            format!("c{container_index}"),
        );
        for (third_octet, name) in (0..).zip(OVERLAYS) {
            if rng.mostly(2) && network_state.overlay_network(&network_id(name)).is_ok() {
                let mut endpoint = EndpointIntent::new(NetworkRef::Overlay(network_id(name)));
                let has_extra_subnets = network_state
                    .overlay_network(&network_id(name))
                    .is_ok_and(|network| !network.more_subnets.is_empty());
                endpoint.address = Some(Ipv4Addr::new(
                    10,
                    u8::from(has_extra_subnets && container_index == 2),
                    third_octet,
                    4 + container_index,
                ));
                let (target, protocol) = (80, PortProtocol::Tcp);
                let to_published_port = |published_port| PublishedPort {
                    host_ip: None,
                    published: published_port,
                    target,
                    protocol,
                    masquerade: false,
                };
                endpoint.published = (8080..8083).map(to_published_port).collect();
                sandbox.endpoints.push(endpoint);
            }
        }
        if rng.mostly(2) {
            sandbox.endpoints.push(EndpointIntent::new(NetworkRef::Local(network_id("one"))));
            let host_port = Some(20_000 + u16::from(container_index));
            let port = PortMapping { host_ip: None, host_port, container_port: 80, protocol: PortProtocol::Sctp };
            sandbox.ports.extend(rng.some(port));
        }
        sandbox.validate().unwrap();
        let previous_record =
            previous_state.and_then(|network_state| network_state.sandboxes.get(&sandbox.id)).map(AsRef::as_ref);
        let resolved_sandbox =
            resolve::resolve_sandbox(&network_state, &NetPaths::new("/nowhere", "/nowhere"), &sandbox, previous_record)
                .unwrap();
        let record = SandboxRecord {
            version: state::VERSION,
            intent: sandbox,
            sandbox: Arc::new(resolved_sandbox),
            closed: false,
            alone: false,
            first: true,
            dns_redirect: crate::state::DnsRedirect::Stateless,
            route_ports: Vec::new(),
        };
        network_state.sandboxes.insert(record.intent.id.clone(), record.into());
    }
    network_state
}

/// Computes the complete desired kernel network configuration for `state`, including all containers and the host firewall.
fn plan_of(state: &State) -> Plan {
    let (mut plan, mut observe_scope) = (Plan::default(), Scope::new());
    let sandbox_ids = state.sandboxes.keys().cloned().collect();
    plan_node(state, &sandbox_ids, &mut plan, &mut observe_scope).unwrap();
    add_host_firewall_to_scope(&mut observe_scope);
    plan.namespace_mut(&NetnsId::Host).firewall = host_firewall(state);
    plan.namespace_mut(&NetnsId::Host).firewall_ipv6 = host_firewall_ipv6(state);
    for netns in plan.namespaces.keys() {
        assert!(observe_scope.contains_key(netns), "{netns} is planned and not looked at");
    }
    plan
}

/// Checks `plan` for internal consistency. Returns a message for each reference to a network interface that it does not define, and for
/// each duplicate entry.
fn contradictions(plan: &Plan) -> Vec<String> {
    let mut problems = Vec::new();
    let mut seen_vnis = BTreeMap::new();
    for (netns, netns_state) in &plan.namespaces {
        let mut check = |condition: bool, message: String| {
            if !condition {
                problems.push(format!("{netns}: {message}"));
            }
        };
        let link_exists = |link: &String| netns_state.links.contains_key(link);
        for (name, link) in &netns_state.links {
            check(link.master.as_ref().is_none_or(link_exists), format!("{name} is a port of nothing"));
            match &link.kind {
                LinkKind::Veth { peer: Some((peer_netns, peer)), outer: is_outer } => {
                    let peer_link = plan.namespaces.get(peer_netns).and_then(|netns_state| netns_state.links.get(peer));
                    let expected_peer = Some((netns.clone(), name.clone()));
                    let is_matching_peer = peer_link.is_some_and(|peer_link| {
                        peer_link.kind == LinkKind::Veth { peer: expected_peer, outer: !is_outer }
                    });
                    check(is_matching_peer, format!("{name} has no other end"));
                    check(peer_link.is_none_or(|peer_link| peer_link.mtu == link.mtu), format!("{name} has two MTUs"));
                }
                LinkKind::Vxlan { vni, .. } => {
                    check(seen_vnis.insert(*vni, ()).is_none(), format!("{vni} is the identifier of two networks"));
                }
                _ => {}
            }
        }
        let used_links = netns_state
            .addresses
            .iter()
            .map(|(link, _)| link)
            .chain(netns_state.routes.iter().map(|route| &route.link));
        let used_links = used_links.chain(netns_state.neighbours.keys().map(|(link, _)| link));
        for link in used_links.chain(netns_state.forwarding.keys().map(|(link, _)| link)) {
            check(link_exists(link), format!("something is on {link}"));
        }
        let mut assigned_addresses: Vec<IpAddr> =
            netns_state.addresses.iter().map(|(_, address)| address.addr()).collect();
        assigned_addresses.sort();
        assigned_addresses.dedup();
        check(assigned_addresses.len() == netns_state.addresses.len(), "an address is there twice".to_owned());
        for map in netns_state.firewall_ipv6.iter().flat_map(|table| &table.ruleset).flat_map(|ruleset| &ruleset.maps) {
            check(map.data != Data::Ipv6AddressAndPort, format!("the values of {} are too long for RHEL 8", map.name));
        }
        for family in Family::ALL {
            let is_default_route = |route: &&Route| {
                route.destination.prefix_len() == 0 && Family::from_address(route.destination.addr()) == family
            };
            check(netns_state.routes.iter().filter(is_default_route).count() <= 1, "there are two ways out".to_owned());
        }
    }
    problems
}

/// Generates two similar network states of one node, for testing incremental updates. Both are based on `seed_bytes`, with additional
/// endpoints and services generated from `other`. `retention_choices` decides which endpoints, services and containers each state keeps.
fn neighbouring(seed_bytes: &[u8], other: &[u8], retention_choices: &[u8]) -> (State, State) {
    let (full_state, mut retention_choices) = (state_of(seed_bytes, None), Choices(retention_choices.iter()));
    let (stored_record, other) = (full_state.node.clone().unwrap(), intent_of(&mut Choices(other.iter())));
    let mut intent = NodeIntent::clone(&stored_record.intent);
    intent.endpoints.retain(|_| retention_choices.mostly(6));
    intent.endpoints.extend(other.endpoints.iter().filter(|_| !retention_choices.mostly(6)).cloned());
    intent.services.retain(|_| retention_choices.mostly(6));
    let is_new = |service: &&Arc<ServiceIntent>| intent.service(&service.network, &service.id).is_none();
    let new_services: Vec<_> = other.services.iter().filter(is_new).cloned().collect();
    intent.services.extend(new_services);
    let intent = intent.without_orphaned_members(Some(&stored_record.intent));
    assert_eq!(intent, intent.without_orphaned_members(None));
    assert_eq!(intent.validate_changes_since(Some(&stored_record.intent)).is_ok(), intent.validate().is_ok());
    let marks = state::assign_service_marks(Some(&stored_record), &intent.services);
    let node = Some(Arc::new(NodeRecord { intent, marks, ..NodeRecord::clone(&stored_record) }));
    let mut states = (full_state.clone(), State { node, ..full_state });
    // Keep the containers of network `one` in both states. Adding or removing a network's only container adds or removes the whole network,
    // and this test covers only changes to service backends.
    let must_keep =
        |record: &SandboxRecord| record.sandbox.endpoints.iter().any(|endpoint| endpoint.network == network_id("one"));
    for generated_state in [&mut states.0, &mut states.1] {
        generated_state.sandboxes.retain(|_, record| must_keep(record) || retention_choices.mostly(4));
    }
    states
}

/// Asserts that updating incrementally from `old_state` to `new_state` yields the same kernel state and DNS records as a full
/// recomputation. Returns whether the incremental update produced kernel operations to check.
fn follows_its_excerpt(old_state: &State, new_state: &State) -> bool {
    let partial_plan = PartialPlan::from_state_change(old_state, new_state).unwrap();
    for network in &new_state.node.as_ref().unwrap().intent.networks {
        let dns_records_of = |network_state: &State| {
            let endpoint_index = EndpointIndex::new(&network_state.node.as_ref().unwrap().intent);
            dns_records::overlay_records(&endpoint_index, network, network_state.usable_ipv6_subnet(network))
        };
        let services = &new_state.node.as_ref().unwrap().intent.services;
        let should_keep = |name: &str| dns_records::is_service_name(services, &network.id, name);
        let mut updated_records = dns_records_of(old_state);
        updated_records.replace_records(
            &dns_records_of(&partial_plan.before),
            &dns_records_of(&partial_plan.after),
            should_keep,
        );
        assert_eq!(updated_records, dns_records_of(new_state));
    }
    let Some(ops) = partial_plan.operations() else { return false };
    // Start from the old node configuration but the new set of containers. Connecting and disconnecting containers is not part of the
    // incremental update under test.
    let mut kernel_model = Model(plan_of(&State { node: old_state.node.clone(), ..new_state.clone() }));
    let mesh = NetnsId::Named(names::INGRESS_SANDBOX.to_owned());
    if let Some((model_mesh_netns, old_mesh_netns)) =
        kernel_model.0.namespaces.get_mut(&mesh).zip(plan_of(old_state).namespaces.remove(&mesh))
    {
        (model_mesh_netns.firewall, model_mesh_netns.firewall_ipv6, model_mesh_netns.services) =
            (old_mesh_netns.firewall, old_mesh_netns.firewall_ipv6, old_mesh_netns.services);
    }
    apply::execute_until_error(&mut kernel_model, &ops).unwrap();
    assert_eq!(diff(&kernel_model.0, &plan_of(new_state)), vec![]);
    !ops.is_empty()
}

#[test]
fn incremental_network_update_gives_same_kernel_state_as_full_recomputation() {
    let checked_count = std::cell::Cell::new(0);
    let random_bytes = || proptest::collection::vec(any::<u8>(), 320);
    proptest!(ProptestConfig::with_cases(512), |(octets in random_bytes(), other in random_bytes(), kept in random_bytes())| {
        let (before, after) = neighbouring(&octets, &other, &kept);
        checked_count.set(checked_count.get() + usize::from(follows_its_excerpt(&before, &after)));
    });
    assert!(checked_count.get() > 64, "only {} changes were little enough", checked_count.get());
}

/// Asserts that incrementally adding and removing the firewall rules of the container `record` gives the same result as recomputing all
/// rules. Returns false if its rules cannot be updated incrementally.
fn comes_and_goes_by_its_share(connected_state: &State, record: &Arc<SandboxRecord>) -> bool {
    let shared_plan = |network_state: &State| {
        let mut plan = Plan::default();
        for network in &network_state.node.as_ref().unwrap().intent.networks {
            plan.namespace_mut(&network_state.overlay_namespace(&network.id));
        }
        let host = plan.namespace_mut(&NetnsId::Host);
        (host.firewall, host.firewall_ipv6) = (host_firewall(network_state), host_firewall_ipv6(network_state));
        add_antispoof_rules(network_state, &mut plan);
        plan
    };
    let Some(container_rules) =
        ContainerRules::for_container(connected_state, record, connected_state.sandboxes.values().cloned())
    else {
        return false;
    };
    let mut disconnected_state = connected_state.clone();
    disconnected_state.sandboxes.remove(&record.intent.id);
    let mut kernel_model = Model(shared_plan(&disconnected_state));
    for (ops, expected_state) in [
        (container_rules.ops_to_add_container(), connected_state),
        (container_rules.ops_to_remove_container(), &disconnected_state),
    ] {
        apply::execute_until_error(&mut kernel_model, &ops).unwrap();
        assert_eq!(diff(&kernel_model.0, &shared_plan(expected_state)), vec![]);
    }
    !container_rules.ops_to_add_container().is_empty()
}

#[test]
fn incremental_firewall_update_for_one_container_equals_full_recomputation() {
    let checked_count = std::cell::Cell::new(0);
    proptest!(ProptestConfig::with_cases(256), |(octets in proptest::collection::vec(any::<u8>(), 320))| {
        let mut state = state_of(&octets, None);
        state.kernel.guards_bridges = true;
        let checked_sandboxes = state.sandboxes.values().filter(|sandbox_record| comes_and_goes_by_its_share(&state, sandbox_record));
        checked_count.set(checked_count.get() + checked_sandboxes.count());
    });
    assert!(checked_count.get() > 64, "only {} containers had a share of their own", checked_count.get());
}

fn octets() -> impl Strategy<Value = Vec<u8>> {
    proptest::collection::vec(any::<u8>(), 0..320)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn network_plan_is_deterministic_and_consistent(octets in octets()) {
        let state = state_of(&octets, None);
        let plan = plan_of(&state);
        prop_assert_eq!(contradictions(&plan), Vec::<String>::new());
        prop_assert_eq!(diff(&plan, &plan_of(&state)), vec![]);
        prop_assert_eq!(diff(&plan, &plan), vec![]);
    }

    #[test]
    fn applying_diffs_converges_to_each_successive_network_plan(from in octets(), to in octets()) {
        let before = state_of(&from, None);
        let after = state_of(&to, Some(&before));
        let (from, to) = (plan_of(&before), plan_of(&after));
        let mut model = Model(Plan::default());
        model.0.namespace_mut(&NetnsId::Host);
        let ops = diff(&model.0, &from);
        apply::execute_until_error(&mut model, &ops).unwrap();
        prop_assert_eq!(diff(&model.0, &from), vec![]);
        let ops = diff(&model.0, &to);
        apply::execute_until_error(&mut model, &ops).unwrap();
        prop_assert_eq!(diff(&model.0, &to), vec![]);
        prop_assert_eq!(extras(&model.0, &to), Vec::<String>::new());
    }

    #[test]
    fn container_without_network_does_not_affect_other_namespaces(octets in octets()) {
        let state = state_of(&octets, None);
        let mut others = state.clone();
        others.sandboxes.retain(|_, record| !record.sandbox.endpoints.is_empty());
        let (mut plan, others) = (plan_of(&state), plan_of(&others));
        plan.namespaces.retain(|place, _| others.namespaces.contains_key(place));
        prop_assert_eq!(plan, others);
    }

    #[test]
    fn resolving_the_same_container_network_configs_again_changes_nothing(octets in octets()) {
        let state = state_of(&octets, None);
        let again = state_of(&octets, Some(&state));
        prop_assert_eq!(&again.sandboxes, &state.sandboxes);
        prop_assert_eq!(diff(&plan_of(&state), &plan_of(&again)), vec![]);
    }
}
