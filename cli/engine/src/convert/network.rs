//! Converts local and swarm networks to Docker's network JSON. No I/O.

use std::collections::BTreeMap;

use jiff::Timestamp;
use skep_cluster_api::{GetNetworkResponse, Network as SwarmNetwork};
use skep_cluster_model::VXLAN_OPTION;
use skep_net::{EndpointView, Ipv6Pool, NetworkDefinition, NetworkView};

use crate::docker::Named;
use crate::docker::network::{ConfigReference, Ipam, IpamConfig, Network, NetworkContainer, Peer};
use crate::time::{rfc3339, timestamp};

/// The option under which Docker reports a bridge's name.
pub(crate) const BRIDGE_OPTION: &str = "com.docker.network.bridge.name";

/// The creation time of a local network.
pub(crate) fn local_network_creation_time(definition: &NetworkDefinition) -> Option<Timestamp> {
    i64::try_from(definition.created_seconds).ok().and_then(|seconds| Timestamp::from_second(seconds).ok())
}

/// When the swarm network was created.
pub(crate) fn swarm_network_creation_time(network: &SwarmNetwork) -> Option<Timestamp> {
    timestamp(network.meta.unwrap_or_default().created_at_ns)
}

fn default_docker_network() -> Network {
    Network {
        enable_ipv4: Some(true),
        ipam: Ipam { driver: "default".to_owned(), options: None, config: Some(Vec::new()) },
        config_from: ConfigReference::default(),
        ..Network::default()
    }
}

/// Converts a locally defined network.
pub(crate) fn network_definition_to_docker(definition: &NetworkDefinition) -> Network {
    let mut options: BTreeMap<String, String> = definition.options.clone();
    // Compose rejects a network with options that the Compose file does not specify.
    if let Some(bridge) = definition.bridge.as_ref().filter(|_| !definition.resolves_container_names()) {
        options.insert(BRIDGE_OPTION.to_owned(), bridge.clone());
    }
    let mut network = default_docker_network();
    let ipam_configs = definition.subnet.iter().map(|subnet| to_ipv4_ipam_config(subnet, definition));
    network.ipam.config = Some(ipam_configs.chain(definition.ipv6.as_ref().map(to_ipv6_ipam_config)).collect());
    Network {
        enable_ipv4: Some(!definition.ipv6_only),
        enable_ipv6: definition.ipv6.is_some(),
        name: definition.name.clone(),
        id: definition.id.to_string(),
        created: rfc3339(local_network_creation_time(definition)),
        scope: if definition.is_swarms { "swarm" } else { "local" }.to_owned(),
        driver: definition.driver.name().to_owned(),
        internal: definition.internal,
        attachable: definition.attachable,
        config_only: definition.config_only,
        config_from: ConfigReference { network: definition.config_from.clone().unwrap_or_default() },
        // Clients expect the `Containers` key even in the network list, where Docker leaves it empty.
        containers: Some(Named::default()),
        options: Some(options),
        labels: Some(definition.labels.clone()),
        ..network
    }
}

fn to_ipv4_ipam_config(subnet: &ipnet::Ipv4Net, definition: &NetworkDefinition) -> IpamConfig {
    IpamConfig {
        subnet: Some(subnet.to_string()),
        gateway: definition.gateway.map(|gateway| gateway.to_string()),
        ip_range: definition.ip_range.map(|range| range.to_string()),
        auxiliary_addresses: collect_auxiliary_addresses(
            definition.reserved.iter().map(|(name, address)| (name, address.to_string())),
        ),
    }
}

fn to_ipv6_ipam_config(pool: &Ipv6Pool) -> IpamConfig {
    IpamConfig {
        subnet: pool.subnet.map(|subnet| subnet.to_string()),
        gateway: pool.gateway.map(|gateway| gateway.to_string()),
        ip_range: pool.ip_range.map(|range| range.to_string()),
        auxiliary_addresses: collect_auxiliary_addresses(
            pool.reserved.iter().map(|(name, address)| (name, address.to_string())),
        ),
    }
}

fn collect_auxiliary_addresses<'a>(
    addresses: impl Iterator<Item = (&'a String, String)>,
) -> Option<BTreeMap<String, String>> {
    let addresses: BTreeMap<String, String> = addresses.map(|(name, address)| (name.clone(), address)).collect();
    (!addresses.is_empty()).then_some(addresses)
}

/// Converts this host's view of a network. A swarm network on this host has no local definition.
pub(crate) fn local_view_to_docker(network_view: &NetworkView) -> Network {
    let network = match &network_view.definition {
        Some(definition) => network_definition_to_docker(definition),
        None => Network {
            created: rfc3339(None),
            scope: "swarm".to_owned(),
            driver: "overlay".to_owned(),
            ingress: network_view.ingress,
            options: Some(BTreeMap::new()),
            labels: Some(BTreeMap::new()),
            ..default_docker_network()
        },
    };
    Network {
        name: network_view.name.clone(),
        id: network_view.id.to_string(),
        containers: Some(list_attached_containers(network_view)),
        ..network
    }
}

fn list_attached_containers(network_view: &NetworkView) -> Named<NetworkContainer> {
    let to_entry = |endpoint: &EndpointView| {
        let container = NetworkContainer {
            name: endpoint.name.clone(),
            endpoint_id: format!("{}-{}", endpoint.sandbox, network_view.id).chars().take(64).collect(),
            mac_address: endpoint.mac.to_string(),
            ipv4_address: endpoint.address.map(|address| address.to_string()).unwrap_or_default(),
            ipv6_address: endpoint.ipv6_address.map(|address| address.to_string()).unwrap_or_default(),
        };
        (endpoint.sandbox.clone(), container)
    };
    network_view.endpoints.iter().map(to_entry).collect()
}

/// Converts a swarm network to an entry of the network list.
pub(crate) fn swarm_network_to_list_entry(network: &SwarmNetwork) -> Network {
    let spec = network.spec.clone().unwrap_or_default();
    let annotations = spec.annotations.clone().unwrap_or_default();
    let ipam_configs = if network.ipam.is_empty() { &spec.ipam } else { &network.ipam };
    let none_if_empty = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    let address_pools = ipam_configs.iter().map(|config| IpamConfig {
        subnet: Some(config.subnet.clone()),
        gateway: Some(config.gateway.clone()),
        ip_range: none_if_empty(&config.range),
        auxiliary_addresses: collect_auxiliary_addresses(
            config.reserved.iter().map(|(name, address)| (name, address.clone())),
        ),
    });
    let mut options: BTreeMap<String, String> = spec.driver_options.clone().into_iter().collect();
    if network.vni != 0 {
        options.insert(VXLAN_OPTION.to_owned(), network.vni.to_string());
    }
    let ipv6_pool =
        none_if_empty(&spec.ipv6_subnet).map(|subnet| IpamConfig { subnet: Some(subnet), ..IpamConfig::default() });
    let mut entry = default_docker_network();
    entry.ipam.config = Some(address_pools.chain(ipv6_pool).collect());
    Network {
        enable_ipv6: !spec.ipv6_subnet.is_empty(),
        name: annotations.name,
        id: network.id.clone(),
        created: rfc3339(swarm_network_creation_time(network)),
        scope: "swarm".to_owned(),
        driver: if spec.driver.is_empty() { "overlay".to_owned() } else { spec.driver },
        config_from: ConfigReference { network: spec.config_from },
        internal: spec.internal,
        attachable: spec.attachable,
        ingress: spec.ingress,
        options: Some(options),
        labels: Some(annotations.labels.into_iter().collect()),
        allocation_error: none_if_empty(&network.allocation_error),
        ..entry
    }
}

/// A swarm network: the manager's view of it, plus its containers on this host.
pub(crate) fn swarm_network_to_docker(response: &GetNetworkResponse, local_view: Option<&NetworkView>) -> Network {
    let id = response.network.as_ref().map_or("", |network| network.id.as_str());
    let peers = response.nodes.iter().map(|node| Peer {
        name: node.description.as_ref().map_or("", |description| description.hostname.as_str()).to_owned(),
        ip: node.data_path_addr.clone(),
        error: node.network_report.as_ref().and_then(|report| report.failures.get(id).cloned()),
    });
    Network {
        containers: local_view.map(list_attached_containers),
        peers: Some(peers.collect()),
        ..swarm_network_to_list_entry(&response.network.clone().unwrap_or_default())
    }
}
