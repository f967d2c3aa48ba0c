//! Converts the managers' network assignments to a `net` node intent, and applies it.

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::Ipv4Net;
use skep_cluster_model::executor::{ExecutorError, NetworkConfigResult, NodeNetwork};
use skep_cluster_model::{self as model, AssignedNetwork, NetworkEndpoint, NetworkKey, NetworkReport, NetworkService};
use skep_common::error::chain_of;
use skep_common::keyed_map::{Keyed, KeyedSet};
use skep_net::{
    Balance, EncryptedPeer, Endpoints, Error, HostPort, Net, NetworkDriver, NetworkId, NetworkSpec, NodeIntent,
    NumberedEspKey, OverlayEndpoint, OverlayIntent, PublishedPort, Seal, ServiceId, ServiceIntent, Services,
};

use super::{ExecutorState, Networks, from_net_error, listeners};
use crate::convert::task_to_container::AssignedNetworkInfo;
use crate::ports::to_net_protocol;

const MTU_OPTION: &str = "com.docker.network.driver.mtu";
/// Nanoseconds per second.
const NANOSECONDS: i64 = 1_000_000_000;
/// The minimum interval between checks of all containers' namespaces, so that a small change does not pay for a full scan.
const NAMESPACE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Configures the data plane to match the assignment.
pub(super) fn configure_data_plane(
    executor: &ExecutorState,
    network: &NodeNetwork,
) -> Result<NetworkConfigResult, ExecutorError> {
    let network_tables = &network.tables;
    if network_tables.networks.is_empty() && network_tables.endpoints.is_empty() && network.data_path_addr.is_empty() {
        *executor.lock_networks() = Networks::default();
        *executor.lock_endpoint_cache() = EndpointCache::default();
        executor.lock_mesh_ports().retain(&[]);
        reconcile_node_local_networks(executor.runtime.net(), &[]);
        return executor.runtime.net().teardown_node().map(|()| NetworkConfigResult::default()).map_err(from_net_error);
    }
    let (mut node_intent, mut rejected_networks) = build_node_intent(network, &mut executor.lock_endpoint_cache())?;
    rejected_networks.extend(reconcile_node_local_networks(executor.runtime.net(), &network_tables.networks));
    listeners::reserve_mesh_ports(executor, &mut node_intent);
    if executor.lock_networks().last_checked.is_none_or(|checked_at| checked_at.elapsed() > NAMESPACE_CHECK_INTERVAL) {
        executor.runtime.restore_namespaces();
        executor.lock_networks().last_checked = Some(Instant::now());
    }
    let report = executor.runtime.net().apply_node(&node_intent).map_err(from_net_error)?;
    let (mut failed_networks, mut errors, mut conflicting_vnis) = (HashMap::new(), Vec::new(), BTreeSet::new());
    for failure in report.failures {
        if let Error::VxlanIdentifierTaken { vni, .. } = failure.error {
            conflicting_vnis.insert(vni);
        }
        let reason = chain_of(&failure.error);
        let name = failure.network.as_ref().map_or("", NetworkId::as_str);
        tracing::error!(
            network.id = name,
            error = reason,
            "part of this node's swarm networking could not be made; \
                         the affected tasks may be unreachable"
        );
        match failure.network {
            Some(id) if !failure.error.is_retryable() => _ = rejected_networks.insert(id.as_str().into(), reason),
            Some(id) => {
                errors.push(format!("network {id}: {reason}"));
                failed_networks.insert(id.as_str().into(), reason);
            }
            None => errors.push(reason),
        }
    }
    let missing_networks = {
        let mut network_state = executor.lock_networks();
        // Mark networks as available to tasks only now, after they have been created. A network that was configured earlier stays available
        // even if this update of it partly failed.
        failed_networks.retain(|id, _| !network_state.configured.contains_key(id));
        let is_network_ready =
            |id: &model::NetworkId| !rejected_networks.contains_key(id) && !failed_networks.contains_key(id);
        let configured_networks = network_tables.networks.iter().filter(|network| is_network_ready(&network.id));
        let to_network_info = |assignment: &AssignedNetwork| AssignedNetworkInfo {
            name: assignment.name.clone(),
            ingress: assignment.ingress,
            is_local: !assignment.driver.is_empty(),
        };
        let configured_networks =
            configured_networks.map(|assignment| (assignment.id.clone(), to_network_info(assignment))).collect();
        let previous_state = std::mem::take(&mut *network_state);
        let incomplete_networks = collect_incomplete_network_reasons(&report.left_out, &previous_state.incomplete);
        let displaced_ports = report.displaced.iter().map(|conflict| (conflict.protocol, conflict.port)).collect();
        *network_state = Networks {
            configured: configured_networks,
            refused: rejected_networks,
            failed: failed_networks.clone(),
            incomplete: incomplete_networks,
            error: None,
            clashing: conflicting_vnis,
            displaced: displaced_ports,
            probe_address: network_tables.probes_esp.then_some(node_intent.data_path_address),
            ..previous_state
        };
        failed_networks.into_iter().collect()
    };
    // Log port conflicts between services and containers only if the network configuration changed. Otherwise every update to an unrelated
    // task would repeat the warnings.
    for conflict in report.displaced.iter().filter(|_| report.operations > 0) {
        tracing::warn!(
            port = conflict.port,
            protocol = %conflict.protocol,
            service.name = conflict.service,
            container.name = conflict.container,
            "a published port of the service is forwarded to a container on this node, which was using it first"
        );
    }
    if report.operations > 0 {
        tracing::debug!(operations = report.operations, "data plane changed");
    } else {
        executor.spawn_checksum_probe();
    }
    // Include every error, because the summary is compared to detect whether the errors have changed.
    let error_summary = (!errors.is_empty()).then(|| errors.join("; "));
    Ok(NetworkConfigResult { missing: missing_networks, trouble: error_summary, changes: report.operations })
}

/// One reason for each incomplete network. Logs the reasons that are not in `previous_reasons`.
fn collect_incomplete_network_reasons(
    left_out: &[(NetworkId, Error)],
    previous_reasons: &HashMap<model::NetworkId, String>,
) -> HashMap<model::NetworkId, String> {
    let reasons: HashMap<_, _> = left_out.iter().map(|(id, error)| (id.as_str().into(), chain_of(error))).collect();
    for (id, reason) in
        reasons.iter().filter(|(id, reason)| previous_reasons.get::<model::NetworkId>(id) != Some(reason))
    {
        tracing::error!(network.id = %id, error = reason, "cannot set up a service or endpoint on this network; it is skipped");
    }
    reasons
}

/// Reports the port conflicts and network failures on this host.
pub(super) fn build_network_report(executor: &ExecutorState) -> NetworkReport {
    let listening_ports = listeners::listening_ports_to_report(executor);
    let failures =
        executor.lock_networks().lacked.iter().map(|(id, reason)| (id.to_string(), reason.clone())).collect();
    let esp_probe = probe_esp(executor);
    executor.lock_networks().esp_result.clone_from(&esp_probe);
    NetworkReport { listened: listening_ports, failures, proxy_error: executor.proxy.error(), esp_probe }
}

/// A join waits for the probe, so it must not depend on the heartbeat period.
pub(super) const ESP_PROBE_INTERVAL: std::time::Duration = std::time::Duration::from_secs(2);

/// Runs a round of the probe, if there is one, and says whether its result has yet to be reported.
pub(super) fn esp_result_changed(executor: &ExecutorState) -> bool {
    let result = probe_esp(executor);
    result != executor.lock_networks().esp_result
}

/// Runs a round of the probe if the managers ask for one. Returns why this node cannot encrypt, which is empty if it can.
fn probe_esp(executor: &ExecutorState) -> Option<String> {
    let earlier_probe = executor.lock_networks().esp_probe.take();
    let own_address = executor.lock_networks().probe_address?;
    let peers = Vec::from_iter(executor.lock_endpoint_cache().tunnel_peers()?.into_iter().map(|(_, address)| address));
    let mut probe = match earlier_probe.map_or_else(skep_net::EspProbe::open, Ok) {
        Ok(probe) => probe,
        Err(error) => return Some(format!("it cannot open a socket for ESP: {error}")),
    };
    let silent_peers = probe.exchange(own_address, &peers);
    executor.lock_networks().esp_probe = Some(probe);
    match executor.runtime.net().check_encryption_support("ingress") {
        Err(_) => Some("its kernel lacks IPsec support".to_owned()),
        Ok(()) => {
            Some(silent_peers?.first().map(|peer| format!("no ESP packet arrives from {peer}")).unwrap_or_default())
        }
    }
}

/// Creates and removes this host's part of the swarm's non-overlay networks. Returns the reasons for those that failed.
pub(super) fn reconcile_node_local_networks(
    net: &Net,
    assigned_networks: &[AssignedNetwork],
) -> HashMap<model::NetworkId, String> {
    let node_local: Vec<&AssignedNetwork> =
        assigned_networks.iter().filter(|network| !network.driver.is_empty()).collect();
    let local_networks = net.networks().list().unwrap_or_default();
    for existing_network in local_networks.iter().filter(|network| network.is_swarms) {
        // A network that still has a container is removed on the next pass.
        if !node_local.iter().any(|network| network.id.as_str() == existing_network.id.as_str())
            && let Err(error) = net.remove_network(existing_network.id.as_str())
        {
            tracing::debug!(network.id = %existing_network.id, %error, "cannot remove an unassigned swarm network yet");
        }
    }
    let missing_networks = node_local.into_iter().filter(|assigned_network| {
        !local_networks.iter().any(|network| network.id.as_str() == assigned_network.id.as_str())
    });
    let create_local_network = |network: &AssignedNetwork| -> Result<(), String> {
        let driver = [NetworkDriver::Macvlan, NetworkDriver::Ipvlan, NetworkDriver::Bridge]
            .into_iter()
            .find(|driver| driver.name() == network.driver)
            .ok_or_else(|| format!("network driver {} is not supported on this node", network.driver))?;
        let spec = NetworkSpec {
            name: network.name.clone(),
            driver,
            config_from: Some(network.config_from.clone()),
            swarm_id: Some(parse_network_id(&network.id).map_err(|error| error.to_string())?),
            ..NetworkSpec::default()
        };
        net.networks().create(&spec).map(drop).map_err(|error| chain_of(&error))
    };
    missing_networks.filter_map(|network| Some((network.id.clone(), create_local_network(network).err()?))).collect()
}

/// The host addresses and ports on which the routing mesh accepts traffic for these services.
pub(super) fn ingress_host_ports<'a>(
    intent: &NodeIntent,
    services: impl IntoIterator<Item = &'a Arc<ServiceIntent>>,
) -> Vec<HostPort> {
    let has_ipv6 = intent.networks.iter().any(|network| network.ingress && network.ipv6_subnet.is_some());
    let wildcard_addresses = || {
        let ipv6 = has_ipv6.then_some(IpAddr::V6(Ipv6Addr::UNSPECIFIED));
        std::iter::once(IpAddr::V4(Ipv4Addr::UNSPECIFIED)).chain(ipv6).collect()
    };
    let ports = services.into_iter().flat_map(|service| &service.ports);
    let host_ports = ports.flat_map(|port| {
        let host_ips: Vec<IpAddr> = port.host_ip.map_or_else(wildcard_addresses, |address| vec![address]);
        host_ips.into_iter().map(|host| (host, port.published, port.protocol))
    });
    host_ports.collect()
}

fn invalid_assignment_error(field: &str, value: &str) -> ExecutorError {
    ExecutorError::Fatal(format!("the managers assigned {field} {value:?}, which is invalid"))
}

fn parse_address(text: &str) -> Result<Ipv4Addr, ExecutorError> {
    text.split('/').next().unwrap_or_default().parse().map_err(|_| invalid_assignment_error("the address", text))
}

fn parse_network_id(text: &str) -> Result<NetworkId, ExecutorError> {
    NetworkId::new(text).map_err(from_net_error)
}

/// Builds this node's desired network state. Also returns the networks that were left out, with the reason, because an invalid network must
/// not block the others. Local containers are not included, because they connect by themselves.
fn build_node_intent(
    network: &NodeNetwork,
    cache: &mut EndpointCache,
) -> Result<(NodeIntent, HashMap<model::NetworkId, String>), ExecutorError> {
    let mut rejected_networks = HashMap::new();
    let mut desired_network_state =
        NodeIntent::new(network.node_id.to_string(), parse_address(&network.data_path_addr)?);
    let network_tables = &network.tables;
    let port = network_tables.data_path_port;
    desired_network_state.data_path_port =
        u16::try_from(port).map_err(|_| invalid_assignment_error("the data path port", &port.to_string()))?;
    desired_network_state.underlay_mtu = Some(network_tables.underlay_mtu).filter(|mtu| *mtu > 0);
    desired_network_state.untranslated = network_tables.untranslated;
    for assigned_network in network_tables.networks.iter().filter(|network| network.driver.is_empty()) {
        match to_overlay_intent(assigned_network, network_tables.keeps_source) {
            Ok(overlay) => desired_network_state.networks.push(overlay),
            Err(error) => {
                tracing::error!(network.id = %assigned_network.id, network.name = assigned_network.name, %error, "skipping a network: its assignment from the managers is invalid");
                rejected_networks.insert(assigned_network.id.clone(), error.to_string());
            }
        }
    }
    (desired_network_state.endpoints, desired_network_state.services) =
        (cache.refresh_endpoints(network), cache.refresh_services(network));
    desired_network_state.sealed = encrypted_peers(&desired_network_state, &network.keys);
    Ok((desired_network_state, rejected_networks))
}

/// The last assigned endpoints and services with their parsed form, so that only the few changed ones among thousands
/// are parsed again.
#[derive(Default)]
pub(super) struct EndpointCache {
    endpoints: (KeyedSet<NetworkEndpoint>, Endpoints),
    services: (KeyedSet<NetworkService>, Services),
    /// This node, once it has been assigned its networks.
    node_id: Option<model::NodeId>,
}

impl EndpointCache {
    /// The nodes that share an overlay with this one, and their data path addresses. The list starts after this node, so
    /// that the nodes do not all ping the same one first.
    pub(super) fn tunnel_peers(&self) -> Option<Vec<(model::NodeId, Ipv4Addr)>> {
        let local_id = self.node_id.as_ref()?;
        let balancer_endpoints =
            self.endpoints.0.iter().filter(|endpoint| endpoint.task_id.is_empty() && endpoint.names.is_empty());
        let remote_balancers = balancer_endpoints.filter(|endpoint| endpoint.node_id != *local_id);
        let peers: BTreeSet<_> = remote_balancers
            .map(|endpoint| (endpoint.node_id < *local_id, &endpoint.node_id, &endpoint.node_addr))
            .collect();
        Some(peers.into_iter().filter_map(|(_, id, address)| Some((id.clone(), address.parse().ok()?))).collect())
    }

    fn refresh_endpoints(&mut self, network: &NodeNetwork) -> Endpoints {
        self.node_id = Some(network.node_id.clone());
        let ((cached_endpoints, parsed_endpoints), assigned_endpoints) =
            (&mut self.endpoints, &network.tables.endpoints);
        // Exclude this node's load balancer endpoints from the overlay endpoint list, because each is configured when its network is set
        // up.
        let is_local_balancer = |endpoint: &NetworkEndpoint| {
            endpoint.node_id == network.node_id && endpoint.task_id.is_empty() && endpoint.names.is_empty()
        };
        for (old_endpoint, new_endpoint) in assigned_endpoints.diff_against(cached_endpoints) {
            if let Some(old_endpoint) = old_endpoint.and_then(|old_endpoint| to_overlay_endpoint(old_endpoint).ok()) {
                parsed_endpoints.remove(&old_endpoint.key());
            }
            match new_endpoint
                .filter(|new_endpoint| !is_local_balancer(new_endpoint))
                .map(|new_endpoint| (to_overlay_endpoint(new_endpoint), &new_endpoint.address))
            {
                Some((Ok(new_endpoint), _)) => parsed_endpoints.insert(new_endpoint),
                Some((Err(error), address)) => {
                    tracing::error!(address, %error, "skipping an endpoint: its assignment from the managers is invalid")
                }
                None => {}
            }
        }
        cached_endpoints.clone_from(assigned_endpoints);
        parsed_endpoints.clone()
    }

    fn refresh_services(&mut self, network: &NodeNetwork) -> Services {
        let ((cached_services, parsed_services), assigned_services) = (&mut self.services, &network.tables.services);
        for (old_service, new_service) in assigned_services.diff_against(cached_services) {
            if let Some(old_service) = old_service.and_then(|old_service| to_service_intent(old_service).ok()) {
                parsed_services.remove(&old_service.key());
            }
            match new_service.map(|new_service| (to_service_intent(new_service), &new_service.service_id)) {
                Some((Ok(new_service), _)) => _ = parsed_services.insert(new_service),
                Some((Err(error), service_id)) => {
                    tracing::error!(service.id = %service_id, %error, "skipping a service: its assignment from the managers is invalid")
                }
                None => {}
            }
        }
        cached_services.clone_from(assigned_services);
        parsed_services.clone()
    }
}

/// The peers on encrypted overlays, with the keys between each and this node. `None` if the keys are currently unknown.
fn encrypted_peers(intent: &NodeIntent, keys: &[NetworkKey]) -> Option<Vec<EncryptedPeer>> {
    let local_address = intent.data_path_address;
    let outbound_key = keys.get(keys.len().saturating_sub(2))?;
    let esp_key = |key: &NetworkKey, source_address, destination_address| NumberedEspKey {
        number: key.number,
        seal: Seal(key.derive_esp_key(source_address, destination_address)),
    };
    let encrypted_networks = intent.networks.iter().filter(|network| network.encrypted);
    let encrypted_endpoints = encrypted_networks.flat_map(|network| intent.endpoints.on_network(&network.id));
    let nodes: BTreeSet<Ipv4Addr> =
        encrypted_endpoints.map(|endpoint| endpoint.node_address).filter(|node| *node != local_address).collect();
    let to_peer = |node| EncryptedPeer {
        node,
        outgoing: esp_key(outbound_key, local_address, node),
        incoming: keys.iter().map(|key| esp_key(key, node, local_address)).collect(),
    };
    Some(nodes.into_iter().map(to_peer).collect())
}

fn to_overlay_intent(
    assigned_network: &AssignedNetwork,
    preserves_source_ip: bool,
) -> Result<OverlayIntent, ExecutorError> {
    let parse_subnet =
        |text: &String| text.parse::<Ipv4Net>().map_err(|_| invalid_assignment_error("the subnet", text));
    let subnet = parse_subnet(&assigned_network.subnet)?;
    let extra_subnets = assigned_network.more_subnets.iter().map(parse_subnet);
    let mtu = match assigned_network.driver_options.get(MTU_OPTION) {
        Some(text) => Some(text.parse().map_err(|_| invalid_assignment_error("the MTU", text))?),
        None => None,
    };
    Ok(OverlayIntent {
        id: parse_network_id(&assigned_network.id)?,
        name: assigned_network.name.clone(),
        subnet,
        ipv6_subnet: match assigned_network.ipv6_subnet.as_str() {
            "" => None,
            text => Some(text.parse().map_err(|_| invalid_assignment_error("the IPv6 subnet", text))?),
        },
        gateway: parse_address(&assigned_network.gateway)?,
        more_subnets: extra_subnets.collect::<Result<_, _>>()?,
        vni: assigned_network.vni,
        ingress: assigned_network.ingress,
        keeps_source: assigned_network.ingress && preserves_source_ip,
        mtu,
        internal: assigned_network.internal,
        encrypted: model::is_encrypted(&assigned_network.driver_options).map_err(ExecutorError::Fatal)?,
        lb_address: match assigned_network.lb_address.as_str() {
            "" => None,
            text => Some(parse_address(text)?),
        },
    })
}

fn to_overlay_endpoint(endpoint: &NetworkEndpoint) -> Result<OverlayEndpoint, ExecutorError> {
    Ok(OverlayEndpoint {
        network: parse_network_id(&endpoint.network_id)?,
        address: parse_address(&endpoint.address)?,
        node_address: parse_address(&endpoint.node_addr)?,
        service: parse_service_id(&endpoint.service_id)?,
        serving: endpoint.serving && !endpoint.draining,
        draining: endpoint.draining,
        names: endpoint.names.clone(),
    })
}

fn parse_service_id(text: &str) -> Result<Option<ServiceId>, ExecutorError> {
    match text {
        "" => Ok(None),
        text => ServiceId::new(text).map(Some).map_err(from_net_error),
    }
}

fn to_service_intent(service: &NetworkService) -> Result<ServiceIntent, ExecutorError> {
    let to_port_number =
        |value: u32| u16::try_from(value).map_err(|_| invalid_assignment_error("the port", &value.to_string()));
    let mut ports = Vec::new();
    for published_port in &service.ports {
        ports.push(PublishedPort {
            host_ip: match published_port.host_ip.as_str() {
                "" => None,
                text => Some(text.parse().map_err(|_| invalid_assignment_error("the host address", text))?),
            },
            published: to_port_number(published_port.published_port)?,
            target: to_port_number(published_port.target_port)?,
            protocol: to_net_protocol(published_port.protocol),
            masquerade: published_port.masquerade,
        });
    }
    Ok(ServiceIntent {
        id: ServiceId::new(service.service_id.as_str()).map_err(from_net_error)?,
        name: service.name.clone(),
        aliases: service.aliases.clone(),
        network: parse_network_id(&service.network_id)?,
        vip: match service.vip.as_str() {
            "" => None,
            text => Some(parse_address(text)?),
        },
        balance: match service.balance {
            model::Balance::RoundRobin => Balance::RoundRobin,
            model::Balance::LeastConnections => Balance::LeastConnections,
            model::Balance::Source => Balance::Source,
        },
        idle_seconds: u32::try_from(service.idle_timeout_ns / NANOSECONDS).ok().filter(|seconds| *seconds > 0),
        ports,
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use skep_cluster_model::NetworkTables;

    use super::super::MAX_REMEMBERED_FAILURES;
    use super::*;

    #[test]
    fn build_node_intent_converts_assigned_overlay_networks_and_endpoints() {
        let endpoint = |node: &str, task: &str, address: &str| {
            Arc::new(NetworkEndpoint {
                network_id: "net1".into(),
                address: address.to_owned(),
                node_id: node.into(),
                node_addr: "192.168.0.9".to_owned(),
                task_id: task.into(),
                service_id: if task.is_empty() { "".into() } else { "svc1".into() },
                serving: true,
                draining: task == "t2",
                ..NetworkEndpoint::default()
            })
        };
        let network = NodeNetwork {
            node_id: "n1".into(),
            data_path_addr: "192.168.0.1".to_owned(),
            keys: (1..4).map(key).collect(),
            proxy: None,
            tables: NetworkTables {
                data_path_port: 4790,
                underlay_mtu: 1400,
                untranslated: true,
                probes_esp: false,
                keeps_source: false,
                networks: vec![AssignedNetwork {
                    id: "net1".into(),
                    name: "app".to_owned(),
                    subnet: "10.0.1.0/24".to_owned(),
                    gateway: "10.0.1.1".to_owned(),
                    more_subnets: vec!["10.0.2.1/24".to_owned()],
                    vni: 4097,
                    lb_address: "10.0.1.2".to_owned(),
                    driver_options: [
                        (MTU_OPTION.to_owned(), "1400".to_owned()),
                        ("encrypted".to_owned(), String::new()),
                    ]
                    .into(),
                    ..AssignedNetwork::default()
                }],
                endpoints: KeyedSet::from_iter([
                    endpoint("n1", "t1", "10.0.1.5/24"),
                    endpoint("n2", "t2", "10.0.1.6"),
                    endpoint("n1", "", "10.0.1.2"),
                    endpoint("n2", "", "10.0.1.4"),
                ]),
                services: KeyedSet::from_iter([NetworkService {
                    network_id: "net1".into(),
                    service_id: "svc1".into(),
                    name: "web".to_owned(),
                    vip: "10.0.1.3/24".to_owned(),
                    idle_timeout_ns: 90 * NANOSECONDS,
                    ..NetworkService::default()
                }]),
            },
        };
        let (intent, refused) = build_node_intent(&network, &mut EndpointCache::default()).unwrap();
        assert!(refused.is_empty());
        let peers = intent.sealed.unwrap();
        assert_eq!(peers.len(), 1, "one other node is on the encrypted network");
        let peer = &peers[0];
        assert_eq!((peer.node, peer.outgoing.number), ([192, 168, 0, 9].into(), 2));
        assert_eq!(peer.incoming.iter().map(|key| key.number).collect::<Vec<_>>(), [1, 2, 3]);
        assert_ne!(peer.outgoing, peer.incoming[1], "each direction has its own key");
        assert_eq!((intent.data_path_port, intent.untranslated), (4790, true));
        assert_eq!(intent.networks[0].mtu, Some(1400));
        assert_eq!(intent.endpoints.len(), 3, "the node's own balancer comes with the network");
        assert!(!intent.endpoints.iter().next_back().unwrap().serving, "what is draining takes nothing new");
        let service = intent.services.iter().next().unwrap();
        assert_eq!((service.vip, service.idle_seconds), (Some(Ipv4Addr::new(10, 0, 1, 3)), Some(90)));
        assert_eq!(intent.networks[0].more_subnets, ["10.0.2.1/24".parse().unwrap()]);
    }

    #[test]
    fn endpoint_cache_reuses_unchanged_endpoints() {
        let endpoint = |last: u8, serving| {
            let (address, node_addr) = (format!("10.0.1.{last}"), "192.168.0.9".to_owned());
            let (network_id, task_id) = ("net1".into(), "t".into());
            Arc::new(NetworkEndpoint { network_id, address, node_addr, task_id, serving, ..NetworkEndpoint::default() })
        };
        let (mut network, mut cache) = (NodeNetwork::default(), EndpointCache::default());
        network.tables.endpoints = [2, 4, 5, 6].into_iter().map(|last| endpoint(last, false)).collect();
        let before = cache.refresh_endpoints(&network);
        network.tables.endpoints.retain(|endpoint| endpoint.address.ends_with(['5', '6']));
        network.tables.endpoints.extend([endpoint(3, false), endpoint(5, true)]);
        let after = cache.refresh_endpoints(&network);
        assert_eq!(after, EndpointCache::default().refresh_endpoints(&network));
        assert!(Arc::ptr_eq(before.iter().next_back().unwrap(), after.iter().next_back().unwrap()));
    }

    fn key(number: u32) -> NetworkKey {
        NetworkKey { number, secret: format!("secret {number}"), ..NetworkKey::default() }
    }

    #[test]
    fn node_network_config_is_rejected_if_data_path_address_is_not_an_ip() {
        let network = NodeNetwork { data_path_addr: "nowhere".to_owned(), ..NodeNetwork::default() };
        assert!(build_node_intent(&network, &mut EndpointCache::default()).is_err());
    }

    #[test]
    fn node_network_config_skips_malformed_networks_and_endpoints_and_keeps_the_rest() {
        let overlay = |id: &str, options: &[(&str, &str)]| AssignedNetwork {
            id: id.into(),
            subnet: "10.0.1.0/24".to_owned(),
            gateway: "10.0.1.1".to_owned(),
            vni: 4097,
            driver_options: options.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect(),
            ..AssignedNetwork::default()
        };
        let endpoint = |address: &str, node_addr: &str| {
            Arc::new(NetworkEndpoint {
                network_id: "good".into(),
                address: address.to_owned(),
                node_addr: node_addr.to_owned(),
                task_id: "t".into(),
                ..NetworkEndpoint::default()
            })
        };
        let network = NodeNetwork {
            data_path_addr: "192.168.0.1".to_owned(),
            tables: NetworkTables {
                data_path_port: 4789,
                networks: vec![
                    overlay("good", &[]),
                    overlay("odd", &[(MTU_OPTION, "x")]),
                    overlay("secret", &[("encrypted", "perhaps")]),
                ],
                endpoints: KeyedSet::from_iter([endpoint("10.0.1.5", "192.168.0.2"), endpoint("10.0.1.6", "fd00::2")]),
                ..NetworkTables::default()
            },
            ..NodeNetwork::default()
        };
        let (intent, refused) = build_node_intent(&network, &mut EndpointCache::default()).unwrap();
        assert_eq!((intent.networks.len(), intent.endpoints.len()), (1, 1));
        assert!(refused["odd"].contains("the MTU \"x\""), "{refused:?}");
        assert!(refused["secret"].contains("encrypt"), "{refused:?}");
    }

    #[test]
    fn network_failure_is_reported_until_network_is_configured() {
        let assigned = |id: &str| [AssignedNetwork { id: id.into(), ..AssignedNetwork::default() }];
        let lacked = |networks: &Networks| networks.lacked.iter().map(|(id, _)| id.to_string()).collect::<Vec<_>>();
        let refused = [("lost".into(), "no such settings".to_owned())].into();
        let mut networks = Networks { refused, ..Networks::default() };
        networks.record_network_failures(&assigned("lost"), None);
        assert!(networks.diagnose_failed_networks()[0].problem.ends_with("as the swarm specifies: no such settings"));
        networks.refused.clear();
        assert_eq!(networks.diagnose_failed_networks(), []);
        networks.record_network_failures(&[], None);
        assert_eq!(lacked(&networks), ["lost"], "its task ended by that");
        networks.record_network_failures(&assigned("lost"), None);
        assert!(networks.lacked.is_empty());

        for number in 0..=MAX_REMEMBERED_FAILURES {
            networks.refused = [(number.to_string().as_str().into(), "no VXLAN".to_owned())].into();
            networks.record_network_failures(&[], None);
        }
        networks.refused.clear();
        networks.record_network_failures(&[], None);
        assert_eq!(
            (lacked(&networks).len(), lacked(&networks)[0].as_str()),
            (MAX_REMEMBERED_FAILURES, "1"),
            "the oldest are forgotten"
        );
    }
}
