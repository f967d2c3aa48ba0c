//! Tests of the plans of small, complete states.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use ipnet::Ipv4Net;
use skep_common::PortProtocol;

use super::*;
use crate::error::Error;
use crate::files::NetPaths;
use crate::model::ids::{NetworkId, SandboxId, ServiceId};
use crate::model::intent::{
    Balance, EncryptedPeer, EndpointIntent, NetworkRef, NodeIntent, NumberedEspKey, OverlayEndpoint, OverlayIntent,
    PortMapping, PublishedPort, SandboxIntent, Seal, ServiceIntent,
};
use crate::model::ipv6::Ipv6Pool;
use crate::model::names;
use crate::model::network::{NetworkDefinition, NetworkDriver};
use crate::model::results::Backend;
use crate::model::ruleset::Value;
use crate::model::{Firewall, Route};
use crate::plan::resolve;
use crate::state::{self, Kernel, NodeRecord, SandboxRecord, State};

pub(super) const LOCAL_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
pub(super) const REMOTE_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 2);

pub(super) fn network_id(name: &str) -> NetworkId {
    NetworkId::new(format!("{name}0000000000000000")).unwrap()
}

pub(super) fn local(name: &str, subnet: &str) -> NetworkDefinition {
    let subnet: Ipv4Net = subnet.parse().unwrap();
    NetworkDefinition {
        version: 1,
        id: network_id(name),
        name: name.to_owned(),
        driver: NetworkDriver::Bridge,
        created_seconds: 0,
        subnet: Some(subnet),
        gateway: subnet.hosts().next(),
        ip_range: None,
        reserved: BTreeMap::new(),
        ipv6: None,
        ipv6_only: false,
        bridge: None,
        parent: None,
        vlan: None,
        config_only: false,
        config_from: None,
        is_swarms: false,
        internal: false,
        attachable: false,
        icc: name != names::GATEWAY_BRIDGE,
        masquerade: true,
        mtu: None,
        labels: BTreeMap::new(),
        options: BTreeMap::new(),
    }
}

pub(super) fn overlay(name: &str, third: u8, ingress: bool) -> OverlayIntent {
    OverlayIntent {
        id: network_id(name),
        name: name.to_owned(),
        subnet: Ipv4Net::new(Ipv4Addr::new(10, 0, third, 0), 24).unwrap(),
        ipv6_subnet: Some(format!("fd00:{third}::/64").parse().unwrap()),
        gateway: Ipv4Addr::new(10, 0, third, 1),
        more_subnets: Vec::new(),
        vni: 4096 + u32::from(third),
        ingress,
        keeps_source: ingress,
        mtu: None,
        internal: false,
        encrypted: false,
        lb_address: Some(Ipv4Addr::new(10, 0, third, 2)),
    }
}

fn task(network: &str, address: [u8; 4], node: Ipv4Addr, serving: bool) -> Arc<OverlayEndpoint> {
    Arc::new(OverlayEndpoint {
        network: network_id(network),
        address: address.into(),
        node_address: node,
        service: Some(ServiceId::new("web").unwrap()),
        serving,
        draining: !serving,
        names: vec![format!("web.{}", address[3])],
    })
}

fn node_intent() -> NodeIntent {
    let mut intent = NodeIntent::new("node", LOCAL_ADDRESS);
    intent.networks = vec![overlay("ingress", 0, true), overlay("app", 1, false)];
    intent.endpoints.extend([
        task("app", [10, 0, 1, 4], LOCAL_ADDRESS, true),
        task("app", [10, 0, 1, 5], REMOTE_ADDRESS, true),
        task("app", [10, 0, 1, 6], REMOTE_ADDRESS, false),
        task("ingress", [10, 0, 0, 4], LOCAL_ADDRESS, true),
    ]);
    let service = |network: &str, vip, ports| ServiceIntent {
        id: ServiceId::new("web").unwrap(),
        name: "web".to_owned(),
        aliases: vec!["www".to_owned()],
        network: network_id(network),
        vip,
        balance: Balance::default(),
        idle_seconds: None,
        ports,
    };
    let port =
        PublishedPort { host_ip: None, published: 8080, target: 80, protocol: PortProtocol::Tcp, masquerade: false };
    intent.services.extend([
        service("ingress", Some(Ipv4Addr::new(10, 0, 0, 9)), vec![port]),
        service("app", Some(Ipv4Addr::new(10, 0, 1, 9)), vec![]),
    ]);
    intent
}

fn state_with(backend: Backend) -> State {
    let intent = node_intent();
    intent.validate().unwrap();
    let node = NodeRecord {
        version: state::VERSION,
        marks: state::assign_service_marks(None, &intent.services),
        intent,
        inner_address: None,
        tunnel_address: LOCAL_ADDRESS,
        underlay_mtu: 1500,
        ingress_gateway_address: Some(Ipv4Addr::new(172, 18, 0, 2)),
        backend,
        mesh_entries: vec![Ipv4Addr::new(10, 0, 0, 2), Ipv4Addr::new(10, 0, 0, 3)],
    };
    let networks =
        [local("one", "172.17.0.0/16"), local("two", "172.19.0.0/16"), local(names::GATEWAY_BRIDGE, "172.18.0.0/16")];
    State {
        networks: networks.into_iter().map(|network| (network.id.clone(), network)).collect(),
        sandboxes: BTreeMap::new(),
        node: Some(Arc::new(node)),
        gate: Arc::default(),
        kernel: Kernel::default(),
        egress_mtu: None,
        ports_elsewhere: false,
        alone: false,
    }
}

fn record_of(state: &mut State) -> &mut NodeRecord {
    Arc::make_mut(state.node.as_mut().unwrap())
}

fn sandbox_on(networks: &[NetworkRef]) -> SandboxIntent {
    let mut intent = SandboxIntent::new(SandboxId::new("c0ffee00c0ffee00").unwrap(), "c");
    for network in networks {
        let mut endpoint = EndpointIntent::new(network.clone());
        if let NetworkRef::Overlay(id) = network {
            let third = u8::from(*id == network_id("app"));
            endpoint.address = Some(Ipv4Addr::new(10, 0, third, 4));
            if *id == network_id("ingress") {
                endpoint.published = vec![PublishedPort {
                    host_ip: None,
                    published: 8080,
                    target: 80,
                    protocol: PortProtocol::Tcp,
                    masquerade: false,
                }];
            }
        }
        intent.endpoints.push(endpoint);
    }
    intent
}

fn resolved(state: &State, intent: &SandboxIntent) -> SandboxRecord {
    let paths = NetPaths::new("/nowhere", "/nowhere");
    let sandbox = resolve::resolve_sandbox(state, &paths, intent, None).unwrap();
    SandboxRecord {
        version: state::VERSION,
        intent: intent.clone(),
        sandbox: Arc::new(sandbox),
        closed: false,
        alone: false,
        first: true,
        dns_redirect: crate::state::DnsRedirect::Stateless,
        route_ports: Vec::new(),
    }
}

fn planned(state: &State) -> Plan {
    let (mut plan, mut scope) = (Plan::default(), Scope::new());
    let present = state.sandboxes.keys().cloned().collect();
    plan_node(state, &present, &mut plan, &mut scope).unwrap();
    plan
}

#[test]
fn only_remote_overlay_endpoints_get_fdb_and_neighbour_entries() {
    let plan = planned(&state_with(Backend::Nftables));
    let space = &plan.namespaces[&NetnsId::Named("1-app0000000".to_owned())];
    let addresses: Vec<IpAddr> = space.neighbours.keys().map(|(_, address)| *address).collect();
    assert_eq!(addresses, [IpAddr::from([10, 0, 1, 5]), IpAddr::from([10, 0, 1, 6])]);
    assert!(space.forwarding.values().all(|node| *node == REMOTE_ADDRESS));
    assert_eq!(space.links["vxlan0"].mtu, Some(1450));
    assert_eq!(
        space.links["vxlan0"].kind,
        LinkKind::Vxlan { vni: 4097, port: 4789, local: LOCAL_ADDRESS, encrypted: false }
    );
}

#[test]
fn ipvs_gives_draining_backend_zero_weight() {
    let plan = planned(&state_with(Backend::Ipvs));
    let space = &plan.namespaces[&NetnsId::Named("lb_app000000".to_owned())];
    let weights: Vec<u32> = space.services[&0x100].values().copied().collect();
    assert_eq!(weights, [1, 1, 0]);
    assert_eq!(space.sysctls["net/ipv4/vs/conn_reuse_mode"], "1");
    assert!(space.addresses.contains(&("eth0".to_owned(), "10.0.1.9/32".parse().unwrap())));
}

#[test]
fn nftables_balances_over_serving_backends_only() {
    let plan = planned(&state_with(Backend::Nftables));
    let space = &plan.namespaces[&NetnsId::Named("lb_app000000".to_owned())];
    let ruleset = space.firewall.clone().unwrap().ruleset.unwrap();
    let numbered = ruleset.maps.iter().find(|map| map.name == "backends").unwrap();
    assert_eq!(numbered.elements.len(), 2);
    assert!(space.services.is_empty());
}

#[test]
fn ingress_namespace_attaches_to_overlay_and_gateway_bridge() {
    let plan = planned(&state_with(Backend::Nftables));
    let mesh = &plan.namespaces[&NetnsId::Named("ingress_sbox".to_owned())];
    assert!(mesh.routes.contains(&Route::default(Ipv4Addr::new(172, 18, 0, 1), "eth1")));
    let port = names::outer_veth_name("ingress", network_id(names::GATEWAY_BRIDGE).as_str());
    assert!(plan.namespaces[&NetnsId::Host].links[&port].port.isolated);
    // Tasks identify the balancer by its MAC address.
    assert_eq!(mesh.links["br0"].mac, Some(names::mac_of(Ipv4Addr::new(10, 0, 0, 2))));
    assert!(mesh.links.contains_key("vxlan0") && !mesh.links.contains_key("eth0"));
    assert!(!plan.namespaces.contains_key(&NetnsId::Named("1-ingress000".to_owned())));
}

#[test]
fn task_interfaces_are_ordered_overlay_ingress_gateway_bridge() {
    let state = state_with(Backend::Nftables);
    let intent = sandbox_on(&[NetworkRef::Overlay(network_id("ingress")), NetworkRef::Overlay(network_id("app"))]);
    let record = resolved(&state, &intent);
    let interfaces: Vec<(&str, &str, bool)> = record
        .sandbox
        .endpoints
        .iter()
        .map(|endpoint| (endpoint.interface.as_str(), endpoint.network_name.as_str(), endpoint.default_route))
        .collect();
    assert_eq!(interfaces, [("eth0", "app", false), ("eth1", "ingress", false), ("eth2", "skep_gwbridge", true)]);
    // The mesh has .2 already.
    assert_eq!(record.sandbox.endpoints[2].address.to_string(), "172.18.0.3/16");
    let rules = sandbox_firewall(&state, &record).unwrap().ruleset.unwrap();
    let count = |name: &str| rules.chains.iter().find(|chain| chain.name == name).unwrap().rules.len();
    assert_eq!((count("mesh"), count("mesh-in"), count("mesh-out")), (2, 3, 3));
}

/// The raw values of the backends that a table chooses from, in order.
fn choices(firewall: Option<Firewall>) -> Vec<Vec<u8>> {
    let ruleset = firewall.unwrap().ruleset.unwrap();
    let choices =
        ruleset.maps.iter().filter(|map| map.is_anonymous() || map.name == "backends").flat_map(|map| &map.elements);
    choices.map(|(_, value)| if let Value::Octets(octets) = value { octets.clone() } else { Vec::new() }).collect()
}

#[test]
fn routing_mesh_dnats_directly_to_local_task_and_load_balances_to_remote_task() {
    let mut state = state_with(Backend::Nftables);
    let remote_task = task("ingress", [10, 0, 0, 5], REMOTE_ADDRESS, true);
    record_of(&mut state).intent.endpoints.insert(remote_task);
    let record = resolved(&state, &sandbox_on(&[NetworkRef::Overlay(network_id("ingress"))]));
    state.sandboxes.insert(record.intent.id.clone(), record.into());
    let mesh = NetnsId::Named("ingress_sbox".to_owned());
    let balanced = |state: &State| choices(planned(state).namespaces[&mesh].firewall.clone());
    assert_eq!(choices(host_firewall(&state)), [[172, 18, 0, 3, 0, 80, 0, 0], [172, 18, 0, 2, 0x1f, 0x90, 0, 0]]);
    assert_eq!(balanced(&state), [[10, 0, 0, 5]]);
    let node = record_of(&mut state);
    node.backend = Backend::Ipvs;
    assert_eq!(planned(&state).namespaces[&mesh].services[&0x101].values().copied().collect::<Vec<u32>>(), [0, 1]);
    // Clients that are masqueraded as the balancer must pass through it.
    let node = record_of(&mut state);
    node.backend = Backend::Nftables;
    node.intent.services.change(|it| it.network == network_id("ingress"), |it| it.ports[0].masquerade = true);
    assert_eq!(choices(host_firewall(&state)), Vec::<Vec<u8>>::new());
    assert_eq!(balanced(&state), [[10, 0, 0, 4], [10, 0, 0, 5]]);
}

#[test]
fn mesh_port_on_ipv6_wildcard_is_not_published_on_ipv4() {
    for (address, is_published) in [("0.0.0.0", true), ("::", false)] {
        let mut state = state_with(Backend::Nftables);
        let unrestricted = host_firewall(&state);
        let at = address.parse().ok();
        record_of(&mut state).intent.services.change(|it| !it.ports.is_empty(), |it| it.ports[0].host_ip = at);
        assert_eq!(host_firewall(&state) == unrestricted, is_published, "{address}");
    }
}

#[test]
fn task_ingress_rules_keep_original_ports_after_service_update() {
    let mut state = state_with(Backend::Nftables);
    let record = resolved(&state, &sandbox_on(&[NetworkRef::Overlay(network_id("ingress"))]));
    let before = sandbox_firewall(&state, &record);
    let node = record_of(&mut state);
    node.intent.services.change(
        |it| it.network == network_id("ingress"),
        |it| {
            it.ports = vec![PublishedPort {
                host_ip: None,
                published: 8080,
                target: 81,
                protocol: PortProtocol::Tcp,
                masquerade: false,
            }]
        },
    );
    assert_eq!(sandbox_firewall(&state, &record), before, "its service has been updated, it has not");
    let node = record_of(&mut state);
    node.intent.services.retain(|_| false);
    assert_eq!(sandbox_firewall(&state, &record), before);
}

#[test]
fn proxy_route_gives_no_external_access_to_internal_networks() {
    let mut state = state_with(Backend::Nftables);
    record_of(&mut state).intent.networks[1].internal = true;
    let has_access =
        |intent: &SandboxIntent| resolved(&state, intent).sandbox.endpoints.iter().any(|it| it.default_route);
    let mut intent = sandbox_on(&["ingress", "app"].map(|name| NetworkRef::Overlay(network_id(name))));
    assert!(has_access(&intent), "with a published port");
    intent.endpoints[0].published.clear();
    assert!(!has_access(&intent));
    intent.endpoints.truncate(1);
    assert!(has_access(&intent), "without networks of its own");
}

#[test]
fn container_endpoints_with_overlapping_subnets_are_rejected() {
    let mut state = state_with(Backend::Nftables);
    let node = record_of(&mut state);
    node.intent.networks[1].subnet = "172.18.7.0/24".parse().unwrap();
    let mut intent = sandbox_on(&[NetworkRef::Overlay(network_id("app"))]);
    intent.endpoints[0].address = Some(Ipv4Addr::new(172, 18, 7, 4));
    let paths = NetPaths::new("/nowhere", "/nowhere");
    let refused = resolve::resolve_sandbox(&state, &paths, &intent, None).unwrap_err();
    assert_eq!(
        refused.to_string(),
        "subnet 172.18.7.0/24 overlaps with network skep_gwbridge (172.18.0.0/16): choose another with --subnet"
    );
    let node = record_of(&mut state);
    node.intent.networks[1].internal = true;
    resolve::resolve_sandbox(&state, &paths, &intent, None).unwrap();
}

#[test]
fn multi_subnet_overlay_gets_routes_between_its_subnets() {
    let mut state = state_with(Backend::Nftables);
    let node = record_of(&mut state);
    node.intent.networks[1].more_subnets = vec!["10.7.0.1/24".parse().unwrap()];
    node.intent.validate().unwrap();
    let mut intent = sandbox_on(&[NetworkRef::Overlay(network_id("app"))]);
    intent.endpoints[0].address = Some(Ipv4Addr::new(10, 7, 0, 4));
    let record = resolved(&state, &intent);
    assert_eq!(record.sandbox.endpoints[0].address.to_string(), "10.7.0.4/24");
    state.sandboxes.insert(record.intent.id.clone(), record.into());
    let plan = planned(&state);
    let space = |name: &str| &plan.namespaces[&NetnsId::Named(name.to_owned())];
    let route_to = |to: &str| Route { destination: to.parse().unwrap(), gateway: None, link: "eth0".to_owned() };
    assert!(space("c0ffee00c0ff").routes.contains(&route_to("10.0.1.0/24")));
    assert!(space("lb_app000000").routes.contains(&route_to("10.7.0.0/24")));
    assert!(space("1-app0000000").addresses.contains(&("br0".to_owned(), "10.7.0.1/24".parse().unwrap())));
}

/// Whether a balancer leaves any new connection to IPVS.
fn is_for_ipvs(firewall: &Option<Firewall>) -> bool {
    let ruleset = firewall.clone().unwrap().ruleset.unwrap();
    ruleset.maps.iter().any(|map| map.name.starts_with("marked-") && !map.elements.is_empty())
}

#[test]
fn service_with_an_idle_timeout_is_balanced_by_nftables_even_on_an_ipvs_node() {
    for backend in [Backend::Ipvs, Backend::Nftables] {
        let mut state = state_with(backend);
        record_of(&mut state)
            .intent
            .services
            .change(|it| it.network == network_id("app"), |it| it.idle_seconds = Some(600));
        let balancer = |state: &State| planned(state).namespaces[&NetnsId::Named("lb_app000000".to_owned())].clone();
        let time_outs = |firewall: &Option<Firewall>| {
            let ruleset = firewall.clone().unwrap().ruleset.unwrap();
            assert!(ruleset.without_idle_timeouts().idle_timeouts().is_empty());
            ruleset.idle_timeouts().len()
        };
        // As if the kernel had rejected an idle timeout.
        let untimed = balancer(&state);
        assert_eq!((time_outs(&untimed.firewall), is_for_ipvs(&untimed.firewall)), (0, backend == Backend::Ipvs));
        state.kernel.delays_reuse = true;
        assert!(!is_for_ipvs(&balancer(&state).firewall));
        (state.kernel.delays_reuse, state.kernel.times_services) = (false, true);
        let timed = balancer(&state);
        assert_eq!((time_outs(&timed.firewall), is_for_ipvs(&timed.firewall)), (2, false));
        assert_eq!(choices(timed.firewall), [[10, 0, 1, 4], [10, 0, 1, 5]]);
    }
}

#[test]
fn source_hash_picks_same_backend_on_ipvs_and_nftables_nodes() {
    let chosen = [Backend::Ipvs, Backend::Nftables].map(|backend| {
        let mut state = state_with(backend);
        record_of(&mut state)
            .intent
            .services
            .change(|it| it.network == network_id("app"), |it| it.balance = Balance::Source);
        let balancer = planned(&state).namespaces[&NetnsId::Named("lb_app000000".to_owned())].clone();
        assert!(!is_for_ipvs(&balancer.firewall));
        choices(balancer.firewall)
    });
    assert_eq!(chosen[0], chosen[1]);
    assert!(chosen[0].len() > 100, "{}", chosen[0].len());
}

#[test]
fn default_route_uses_endpoint_with_highest_gateway_priority() {
    let state = state_with(Backend::Nftables);
    let mut intent = sandbox_on(&[NetworkRef::Local(network_id("one")), NetworkRef::Local(network_id("two"))]);
    let default = |intent: &SandboxIntent| {
        let record = resolved(&state, intent);
        record.sandbox.endpoints.iter().find(|endpoint| endpoint.default_route).unwrap().network_name.clone()
    };
    assert_eq!(default(&intent), "one");
    intent.endpoints[1].gateway_priority = 5;
    assert_eq!(default(&intent), "two");
}

#[test]
fn custom_mac_address_on_overlay_is_rejected() {
    let (state, paths) = (state_with(Backend::Nftables), NetPaths::new("/nowhere", "/nowhere"));
    let mut intent = sandbox_on(&[NetworkRef::Overlay(network_id("app"))]);
    intent.endpoints[0].mac = Some(names::mac_of(REMOTE_ADDRESS));
    let refused = resolve::resolve_sandbox(&state, &paths, &intent, None).unwrap_err();
    assert!(refused.to_string().contains("leave out --mac-address"), "{refused}");
}

#[test]
fn container_address_is_never_allocated_twice() {
    let mut state = state_with(Backend::Nftables);
    let mut intent = sandbox_on(&[NetworkRef::Local(network_id("one"))]);
    let first = resolved(&state, &intent);
    state.sandboxes.insert(intent.id.clone(), first.clone().into());
    intent.id = SandboxId::new("decaf000decaf000").unwrap();
    assert_eq!(resolved(&state, &intent).sandbox.endpoints[0].address.to_string(), "172.17.0.3/16");
    intent.endpoints[0].address = Some(first.sandbox.endpoints[0].address.addr());
    let paths = NetPaths::new("/nowhere", "/nowhere");
    let refused = resolve::resolve_sandbox(&state, &paths, &intent, None).unwrap_err();
    assert!(matches!(refused, Error::AddressUnavailable { .. }), "{refused}");
    intent.endpoints[0].address = Some(Ipv4Addr::new(10, 9, 8, 7));
    let refused = resolve::resolve_sandbox(&state, &paths, &intent, None).unwrap_err();
    assert!(refused.to_string().contains("not a host address in 172.17.0.0/16"), "{refused}");
}

#[test]
fn removing_service_keeps_published_port_and_dns_name_used_by_another_service() {
    let (mut services, ingress) = (node_intent().services, network_id("ingress"));
    let web = Arc::clone(services.iter().find(|it| it.network == ingress).unwrap());
    let other =
        ServiceIntent { id: ServiceId::new("other").unwrap(), name: "Other".to_owned(), ..ServiceIntent::clone(&web) };
    services.extend([other.clone(), other]);
    assert_eq!(services.times_published((PortProtocol::Tcp, 8080)), 2);
    assert!(services.published_ports(PortProtocol::Udp).is_empty());
    services.change(|it| it.name == "Other", |it| it.ports[0].protocol = PortProtocol::Udp);
    services.remove(&(ingress.clone(), web.id.clone()));
    assert!(services.published_ports(PortProtocol::Tcp).is_empty());
    assert_eq!(services.published_ports(PortProtocol::Udp), [8080]);
    assert_eq!(["web", "www", "other"].map(|name| services.has_name(&ingress, name)), [false, true, true]);
    services.retain(|it| it.name != "Other");
    services.insert(web);
    let read: NodeIntent = serde_json::from_str(&serde_json::to_string(&node_intent()).unwrap()).unwrap();
    assert_eq!(services, read.services);
}

#[test]
fn service_firewall_marks_are_stable_across_updates() {
    let mut state = state_with(Backend::Nftables);
    let record = record_of(&mut state);
    assert_eq!(record.marks.values().copied().collect::<BTreeSet<u32>>(), BTreeSet::from([0x100, 0x101]));
    let mut services = record.intent.services.clone();
    services.retain(|service| service.network == network_id("ingress"));
    let second = state::assign_service_marks(Some(record), &services);
    assert_eq!(second.len(), 1);
    (record.intent.services, record.marks) = (services, second.clone());
    let third = state::assign_service_marks(Some(record), &node_intent().services);
    for (key, mark) in &second {
        assert_eq!(third[key], *mark);
    }
}

#[test]
fn overlay_dns_records_resolve_to_vips_and_serving_tasks() {
    let state = state_with(Backend::Nftables);
    let record = state.node.as_ref().unwrap();
    let endpoint_index = EndpointIndex::new(&record.intent);
    let names = dns_records::overlay_records(&endpoint_index, &record.intent.networks[1], None);
    let addresses = |name: &str| names.get(name).map(|answer| answer.addresses.clone());
    assert_eq!(addresses("web"), Some(vec![IpAddr::from([10, 0, 1, 9])]));
    assert_eq!(addresses("www"), addresses("web"));
    assert_eq!(addresses("tasks.web"), Some(vec![IpAddr::from([10, 0, 1, 4]), IpAddr::from([10, 0, 1, 5])]));
    assert_eq!(addresses("web.5"), Some(vec![IpAddr::from([10, 0, 1, 5])]));
    assert_eq!(addresses("web.6"), None);
    assert!(dns_records::overlay_records(&endpoint_index, &record.intent.networks[0], None).records.is_empty());
    let mut record = NodeRecord::clone(record);
    record.intent.services.change(|it| it.network == network_id("app"), |it| it.vip = None);
    let names = dns_records::overlay_records(&EndpointIndex::new(&record.intent), &record.intent.networks[1], None);
    let answer = names.get("web").unwrap();
    assert!(answer.shuffled && answer.addresses.len() == 2);
}

#[test]
fn host_nftables_table_is_removed_when_unused() {
    let mut state = state_with(Backend::Nftables);
    assert!(host_firewall(&state).is_some());
    state.node = None;
    assert!(host_firewall(&state).is_none());
}

#[test]
fn overlay_peer_filter_applies_only_if_no_node_is_behind_nat() {
    let mut state = state_with(Backend::Nftables);
    let keeps_out = |state: &State| {
        let ruleset = host_firewall(state).unwrap().ruleset.unwrap();
        ruleset.maps.iter().any(|map| map.name == "overlays")
    };
    assert!(!keeps_out(&state), "somebody's address may be translated");
    record_of(&mut state).intent.untranslated = true;
    assert!(keeps_out(&state));
}

#[test]
fn endpoint_mtu_follows_uplink_between_1280_and_1500() {
    let mut state = state_with(Backend::Nftables);
    let network = local("app", "172.20.0.0/16");
    let mut mtu = |uplink_mtu| {
        state.egress_mtu = Some(uplink_mtu);
        endpoint_mtu(&state, &network)
    };
    assert_eq!([mtu(576), mtu(1400), mtu(9000)], [1280, 1400, 1500]);
}

#[test]
fn without_orphaned_members_removes_endpoints_and_services_of_unknown_networks() {
    let mut intent = node_intent();
    let count = intent.endpoints.len();
    intent.endpoints.insert(task("elsewhere", [10, 0, 9, 4], REMOTE_ADDRESS, true));
    intent.services.change(|it| it.network == network_id("app"), |it| it.network = network_id("elsewhere"));
    let pruned = intent.without_orphaned_members(Some(&node_intent()));
    pruned.validate().unwrap();
    assert_eq!((pruned.endpoints.len(), pruned.services.len()), (count, 1));
    // Members of a network that has been removed are orphans too.
    intent.networks.truncate(1);
    assert_eq!(intent.without_orphaned_members(Some(&pruned)).endpoints.len(), 1);
}

#[test]
fn endpoint_lookup_by_service_reflects_replaced_and_removed_endpoints() {
    let (mut endpoints, app) = (node_intent().endpoints, network_id("app"));
    endpoints.insert(OverlayEndpoint {
        service: None,
        ..OverlayEndpoint::clone(&task("app", [10, 0, 1, 4], REMOTE_ADDRESS, true))
    });
    endpoints.remove(&(app.clone(), Ipv4Addr::new(10, 0, 1, 6)));
    let addresses_of =
        |service| endpoints.for_service(&app, service).map(|it| it.address.octets()[3]).collect::<Vec<u8>>();
    assert_eq!([addresses_of(None), addresses_of(Some(&ServiceId::new("web").unwrap()))], [[4], [5]]);
}

#[test]
fn network_validation_rejects_duplicate_vni_second_ingress_and_ip_outside_subnet() {
    let refused = |change: &dyn Fn(&mut NodeIntent)| {
        let mut intent = node_intent();
        change(&mut intent);
        let refusal = intent.validate().unwrap_err().to_string();
        assert_eq!(intent.validate_changes_since(Some(&node_intent())).unwrap_err().to_string(), refusal);
        refusal
    };
    assert!(refused(&|intent| intent.networks[0].vni = 4097).contains("used by another network"));
    assert!(refused(&|intent| intent.networks[1].ingress = true).contains("two ingress networks"));
    let outside =
        |intent: &mut NodeIntent| intent.endpoints.insert(task("app", LOCAL_ADDRESS.octets(), LOCAL_ADDRESS, true));
    assert!(refused(&outside).contains("outside of its network's subnet"));
    let published = |network: &'static str| {
        move |intent: &mut NodeIntent| {
            let web = intent.services.iter().find(|it| !it.ports.is_empty()).unwrap();
            let (id, network) = (ServiceId::new("other").unwrap(), network_id(network));
            intent.services.insert(ServiceIntent { id, network, vip: None, ..ServiceIntent::clone(web) });
        }
    };
    assert!(refused(&published("app")).contains("ingress"));
    assert!(refused(&published("ingress")).contains("published twice"));
    let extra_subnets = |subnet: &str| vec![subnet.parse().unwrap()];
    assert!(refused(&|intent| intent.networks[1].more_subnets = extra_subnets("10.0.1.129/25")).contains("overlap"));
    assert!(
        refused(&|intent| intent.networks[0].more_subnets = extra_subnets("10.9.0.1/24"))
            .contains("more than one subnet")
    );
    let mut sandbox = sandbox_on(&[NetworkRef::Overlay(network_id("app"))]);
    sandbox.sysctls.insert("kernel.hostname".to_owned(), "x".to_owned());
    assert!(sandbox.validate().unwrap_err().to_string().contains("kernel.hostname"));
}

#[test]
fn ports_are_not_published_over_ipv6_of_internal_network() {
    let published_on = |internal: bool| -> Vec<String> {
        let mut state = State { ports_elsewhere: true, ..state_with(Backend::Nftables) };
        let pool = Ipv6Pool { subnet: "fd00:9::/64".parse().ok(), ..Ipv6Pool::default() };
        let second_network = NetworkDefinition { internal, ipv6: Some(pool), ..local("two", "172.19.0.0/16") };
        state.networks.insert(second_network.id.clone(), second_network);
        let mut intent = sandbox_on(&[NetworkRef::Local(network_id("one")), NetworkRef::Local(network_id("two"))]);
        let port = PortMapping { host_ip: None, host_port: Some(81), container_port: 80, protocol: PortProtocol::Tcp };
        intent.ports = vec![port];
        resolved(&state, &intent).sandbox.ports.iter().map(|port| port.host_ip.to_string()).collect()
    };
    assert_eq!(published_on(false), ["0.0.0.0", "::"]);
    assert_eq!(published_on(true), ["0.0.0.0"]);
}

#[test]
fn ipsec_behind_nat_uses_local_address() {
    let (mut state, inner) = (state_with(Backend::Nftables), Ipv4Addr::new(172, 31, 0, 5));
    let key = NumberedEspKey { number: 1, seal: Seal::default() };
    let intent = &mut record_of(&mut state).intent;
    intent.networks.iter_mut().for_each(|network| network.encrypted = true);
    intent.sealed =
        Some(vec![EncryptedPeer { node: Ipv4Addr::new(198, 51, 100, 2), outgoing: key, incoming: vec![key] }]);
    let ipsec = |state: &State| planned(state).namespaces[&NetnsId::Host].ipsec.clone().unwrap();
    let direct = ipsec(&state);
    record_of(&mut state).inner_address = Some(inner);
    let translated = ipsec(&state);
    assert!(translated.associations.keys().all(|association| association.from == inner || association.to == inner));
    assert!(translated.policies.keys().any(|selector| selector.from == inner));
    assert!(translated.policies.values().eq(direct.policies.values()), "the others know it by the same number");
    let plan = planned(&state);
    let mut links = plan.namespaces.values().flat_map(|space| space.links.values());
    assert!(!links.any(|link| matches!(link.kind, LinkKind::Vxlan { encrypted: false, .. })));
}
