//! Sets up a container's networks: converts its configuration to a request for [`skep_net::Net`] and holds the result.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;

use skep_common::id_map::IdMap;
use skep_net::{
    BoundPort, Endpoint, EndpointIntent, GATEWAY_BRIDGE, HostPort, Net, NetworkDefinition, NetworkId, NetworkRef,
    PublishedPort, Sandbox, SandboxId, SandboxIntent,
};

use super::port_ranges::PortRanges;
use crate::error::{Error, Result};
use crate::error_chain::DisplayChain;
use crate::files;
use crate::kernel::{FileBind, Namespace};
use crate::launch::{DnsSettings, Launch};
use crate::records::config::{ContainerConfig, ContainerRecord, EndpointConfig, NetworkMode};
use crate::runtime::Runtime;

/// Files shared by containers that share a network namespace.
const SHARED_FILES: [&str; 3] = ["/etc/resolv.conf", "/etc/hostname", "/etc/hosts"];

/// The networks that a container has joined.
#[derive(Debug)]
pub(crate) struct JoinedNetworks {
    pub(crate) namespace: Namespace,
    pub(crate) sandbox: Option<Sandbox>,
    /// The address of `host-gateway` in `/etc/hosts`.
    pub(crate) host_gateway: Option<Ipv4Addr>,
    /// Networks with DNS.
    dns_networks: Vec<NetworkId>,
    /// No network has external access: all are internal, or the container has left its last one.
    internal: bool,
    /// Settings inherited from the container whose network is shared.
    pub(crate) shared: Option<SharedNetwork>,
}

/// What a container inherits from the one whose network it shares.
#[derive(Debug)]
pub(crate) struct SharedNetwork {
    pub(crate) hostname: Option<String>,
    /// The container's host name and resolver files.
    pub(crate) files: Vec<FileBind>,
}

impl JoinedNetworks {
    pub(crate) fn has_dns_network(&self) -> bool {
        !self.dns_networks.is_empty()
    }

    /// The addresses at which other containers on its networks reach this container, in order. A task that is only on the ingress network
    /// gets those at which the routing mesh reaches it.
    pub(crate) fn addresses(&self, config: &ContainerConfig) -> Vec<IpAddr> {
        self.sandbox.as_ref().map_or_else(Vec::new, |sandbox| reachable_addresses(sandbox, config))
    }

    /// The host side of the published ports that match the predicate.
    pub(crate) fn host_ports(&self, predicate: impl Fn(&BoundPort) -> bool) -> Vec<HostPort> {
        let ports = self.sandbox.iter().flat_map(|sandbox| &sandbox.ports).filter(|port| predicate(port));
        ports.map(|port| (port.host_ip, port.host_port, port.protocol)).collect()
    }

    /// The settings of the container's name server.
    pub(crate) fn dns_settings(&self, net: &Net, config: &ContainerConfig) -> DnsSettings {
        let overlay_endpoints =
            self.sandbox.iter().flat_map(|sandbox| &sandbox.endpoints).filter(|attachment| attachment.overlay);
        let local_files = overlay_endpoints.map(|attachment| net.paths().local_dns_records_file(&attachment.network));
        let servers = config.dns.iter().filter(|server| !self.internal || self.is_on_link(**server));
        DnsSettings {
            record_files: self
                .dns_networks
                .iter()
                .map(|network| net.paths().dns_records(network))
                .chain(local_files)
                .collect(),
            servers: servers.map(|address| SocketAddr::new(*address, 53)).collect(),
            host_servers: !self.internal && config.dns.is_empty(),
            links: config
                .endpoints
                .iter()
                .flat_map(|endpoint| &endpoint.links)
                .map(|link| (link.alias.to_ascii_lowercase(), link.container.clone()))
                .collect(),
        }
    }

    /// Whether an address is the container's own, or on one of its networks.
    fn is_on_link(&self, address: IpAddr) -> bool {
        let mut endpoints = self.sandbox.iter().flat_map(|sandbox| &sandbox.endpoints);
        address.is_loopback()
            || endpoints.any(|endpoint| match address {
                IpAddr::V4(address) => {
                    endpoint.ipv4().is_some_and(|assigned_address| assigned_address.contains(&address))
                }
                IpAddr::V6(address) => {
                    endpoint.ipv6.as_ref().is_some_and(|assigned_address| assigned_address.address.contains(&address))
                }
            })
    }

    /// Kernel parameters that are not set together with the network.
    pub(crate) fn remaining_sysctls(&self, config: &ContainerConfig) -> BTreeMap<String, String> {
        let mut sysctls = config.sysctls.clone();
        if self.sandbox.is_some() {
            sysctls.retain(|name, _| !name.starts_with("net."));
        }
        sysctls
    }
}

/// Converts the network names `bridge`, `host`, `none` and `container:ID` to network modes.
pub(crate) fn normalise_network_mode(config: &mut ContainerConfig) {
    if config.network != NetworkMode::Endpoints || config.endpoints.len() != 1 || config.endpoints[0].overlay {
        return;
    }
    let mode = match config.endpoints[0].network.as_str() {
        "host" => NetworkMode::Host,
        "none" => NetworkMode::None,
        name => match name.strip_prefix("container:") {
            Some(container_name) => NetworkMode::Container(container_name.to_owned()),
            None => {
                if name == "default" {
                    "bridge".clone_into(&mut config.endpoints[0].network);
                }
                return;
            }
        },
    };
    config.network = mode;
    config.endpoints.clear();
}

impl Runtime {
    /// Connects the container to its networks.
    pub(crate) fn join_networks(&self, record: &ContainerRecord) -> Result<JoinedNetworks> {
        self.rejoin_networks(record, false)
    }

    /// Fails if the agent could not set up one of the container's overlays. Such an overlay can exist on this host without its tunnel. The
    /// agent checks a task's networks itself.
    pub(crate) fn check_overlays(&self, record: &ContainerRecord) -> Result<()> {
        for endpoint in record.config.endpoints.iter().filter(|endpoint| endpoint.overlay && !record.is_task()) {
            let outcome =
                self.net().load_network_outcomes().and_then(|mut outcomes| outcomes.remove(&endpoint.network));
            if let Some(Some(reason)) = outcome {
                let message = format!("network {} could not be set up on this node: {reason}", endpoint.display_name());
                return Err(Error::Start { name: record.name.clone(), message, exit_code: 125 });
            }
        }
        Ok(())
    }

    /// Connects a sandbox with a free port from each range. It picks again if another container has taken that port in the meantime.
    fn connect_with_free_ports(
        &self,
        record: &ContainerRecord,
        intent: &SandboxIntent,
        route_ports: &[(u16, u16)],
    ) -> skep_net::Result<Sandbox> {
        let ranges = PortRanges::new(&intent.ports, record.config.request.as_ref());
        if ranges.is_empty() {
            return self.net().connect(intent, route_ports);
        }
        let pick = || self.net().sandboxes().map(|sandboxes| ranges.pick(&record.id, &sandboxes));
        let mut attempt = intent.clone();
        loop {
            attempt.ports = pick()?;
            match self.net().connect(&attempt, route_ports) {
                Err(skep_net::Error::PortAllocated { .. }) if pick()? != attempt.ports => {}
                result => return result,
            }
        }
    }

    /// Connects the container to its configured networks, even if it is already running. If `has_ports` is true, the container keeps its
    /// published host ports even when it has no network left.
    pub(crate) fn rejoin_networks(&self, record: &ContainerRecord, has_ports: bool) -> Result<JoinedNetworks> {
        let without_sandbox = |namespace, shared_network| JoinedNetworks {
            namespace,
            sandbox: None,
            host_gateway: None,
            dns_networks: Vec::new(),
            internal: false,
            shared: shared_network,
        };
        match &record.config.network {
            NetworkMode::Host => {
                // In the host's network, `host-gateway` resolves to localhost, because there may be no bridge.
                return Ok(JoinedNetworks {
                    host_gateway: Some(Ipv4Addr::LOCALHOST),
                    ..without_sandbox(Namespace::Host, None)
                });
            }
            NetworkMode::Container(other) => {
                let (namespace, shared_network) = self.other_container_network(other)?;
                return Ok(without_sandbox(namespace, Some(shared_network)));
            }
            NetworkMode::None | NetworkMode::Endpoints => {}
        }
        let mut intent = SandboxIntent::new(SandboxId::new(&record.id)?, &record.name);
        intent.ports.clone_from(&record.resolved.ports);
        intent.sysctls = network_sysctls(&record.config);
        let mut dns_networks = Vec::new();
        if record.config.network == NetworkMode::Endpoints {
            for endpoint in effective_endpoints(&record.config) {
                let local_network =
                    if endpoint.overlay { None } else { Some(self.find_joinable_local_network(&endpoint)?) };
                let request = build_endpoint_request(record, &endpoint, local_network.as_ref())?;
                if local_network.as_ref().is_none_or(NetworkDefinition::resolves_container_names) {
                    dns_networks.push(request.network.id().clone());
                }
                intent.endpoints.push(request);
            }
        } else if !has_ports {
            intent.ports.clear();
        }
        self.create_remapped_network_namespace(record, &intent.id)?;
        let route_ports: Vec<_> = record.config.endpoints.iter().flat_map(|it| &it.route_ports).copied().collect();
        let sandbox = match self.connect_with_free_ports(record, &intent, &route_ports) {
            Err(
                skep_net::Error::PortAllocated { .. }
                | skep_net::Error::SubnetExhausted { .. }
                | skep_net::Error::AddressUnavailable { .. }
                | skep_net::Error::MacTaken { .. },
            ) => {
                // A killed container may still hold the resource: remove stale sandboxes and retry.
                self.remove_stale_sandboxes()?;
                self.create_remapped_network_namespace(record, &intent.id)?;
                self.connect_with_free_ports(record, &intent, &route_ports)?
            }
            other => other?,
        };
        let is_internal = !sandbox.endpoints.iter().any(Endpoint::has_default_route);
        let uses_host_gateway = record.config.extra_hosts.iter().any(|host| host.ends_with("host-gateway"));
        let bridge_gateway =
            || if uses_host_gateway { self.net().networks().get("bridge").ok()?.gateway } else { None };
        let gateway = host_gateway(&sandbox).or_else(bridge_gateway);
        Ok(JoinedNetworks {
            namespace: Namespace::Path(sandbox.namespace.clone()),
            sandbox: Some(sandbox),
            host_gateway: gateway,
            dns_networks,
            internal: is_internal,
            shared: None,
        })
    }

    /// Replaces the routing mesh ports that are forwarded to a container's endpoint on `network`. Established
    /// connections are kept.
    ///
    /// # Errors
    /// The container does not exist, or the kernel rejects the change.
    pub fn set_ingress_ports(&self, name_or_id: &str, network: &str, ports: &[PublishedPort]) -> Result<()> {
        let id = self.resolve(name_or_id)?;
        self.modify_repaired_container(&id, || {
            let (mut record, container_state) =
                self.load_record_and_state(&id)?.ok_or_else(|| Error::NoSuchContainer(id.clone()))?;
            if container_state.status.is_active() {
                self.net().update_mesh_ports(&SandboxId::new(&id)?, &NetworkId::new(network)?, ports)?;
            }
            for endpoint in record.config.endpoints.iter_mut().filter(|endpoint| endpoint.network == network) {
                endpoint.published = ports.to_vec();
            }
            files::store_json(&self.container_paths(&id).config_file(), &record)
        })
    }

    /// Replaces the ports that HTTP proxies may connect to at a container's endpoint on `network`. Established
    /// connections are kept.
    ///
    /// # Errors
    /// The container does not exist, or the kernel rejects the change.
    pub fn set_route_ports(&self, name_or_id: &str, network: &str, ports: &[(u16, u16)]) -> Result<()> {
        let id = self.resolve(name_or_id)?;
        self.modify_repaired_container(&id, || {
            let (mut record, container_state) =
                self.load_record_and_state(&id)?.ok_or_else(|| Error::NoSuchContainer(id.clone()))?;
            if container_state.status.is_active() {
                self.net().update_route_ports(&SandboxId::new(&id)?, ports)?;
            }
            for endpoint in record.config.endpoints.iter_mut().filter(|endpoint| endpoint.network == network) {
                endpoint.route_ports = ports.to_vec();
            }
            files::store_json(&self.container_paths(&id).config_file(), &record)
        })
    }

    /// Lists the problems of this host's network; with `should_repair`, fixes them where possible.
    ///
    /// # Errors
    /// The state or the kernel cannot be read.
    pub fn examine_network(&self, should_repair: bool) -> Result<Vec<skep_net::Finding>> {
        let unmounted_findings = self.find_unmounted_namespaces().into_iter().map(|(id, namespace)| {
            let is_repaired = should_repair && self.net().provide_namespace(&id, || Ok(namespace)).is_ok();
            skep_net::Finding {
                problem: format!(
                    "the namespace of container {} is not mounted",
                    skep_common::names::short_id(id.as_str())
                ),
                remedy: if is_repaired { String::new() } else { "use `--repair`, or restart the container".to_owned() },
                repaired: is_repaired,
                silent_node: None,
            }
        });
        let mut findings: Vec<_> = unmounted_findings.collect();
        findings.extend(self.net().diagnose_and_repair(should_repair)?);
        Ok(findings)
    }

    /// Remounts the network namespaces of running containers whose mounts were removed from outside: a repair would
    /// otherwise treat their links as stale. Failures are logged.
    pub fn restore_namespaces(&self) {
        for (id, namespace) in self.find_unmounted_namespaces() {
            if let Err(error) = self.net().provide_namespace(&id, || Ok(namespace)) {
                tracing::warn!(container.id = %id, error = %DisplayChain(&error), "cannot restore the container's network namespace");
            }
        }
    }

    /// The namespaces that are kept alive only by their containers' processes.
    fn find_unmounted_namespaces(&self) -> Vec<(SandboxId, OwnedFd)> {
        let open_netns = |id: SandboxId| {
            let init_process =
                self.load_container_state(id.as_str()).ok()?.filter(|state| state.status.is_active())?.init?;
            // Open before checking liveness: the PID may have been reused.
            let namespace = std::fs::File::open(format!("/proc/{}/ns/net", init_process.pid)).ok()?;
            init_process.is_alive().then(|| (id, namespace.into()))
        };
        self.net().list_sandboxes_missing_netns().unwrap_or_default().into_iter().filter_map(open_netns).collect()
    }

    fn find_joinable_local_network(&self, endpoint: &EndpointConfig) -> Result<NetworkDefinition> {
        let network = self.find_local_network(endpoint)?;
        match network.driver {
            driver if driver.assigns_container_addresses() => Ok(network),
            _ if network.config_only => Err(Error::InvalidConfig(format!(
                "network {name} is config-only: connect to a network created from it (network create --config-from \
                 {name})",
                name = network.name
            ))),
            _ => Err(Error::InvalidConfig(format!(
                "conflicting options: network {} cannot be combined with other networks",
                network.name
            ))),
        }
    }

    /// Another container's network namespace, by its mounted path: its PID may have been reused by the time the restart
    /// policy starts the next run.
    fn other_container_network(&self, container_name: &str) -> Result<(Namespace, SharedNetwork)> {
        let (record, state) = self.record(container_name)?;
        let launch_config = Launch::load_if_exists(&self.container_paths(&record.id))?;
        let launch_config = launch_config.filter(|_| state.init.is_some()).ok_or_else(|| {
            Error::InvalidConfig(format!("cannot join network namespace of a non running container: {}", record.id))
        })?;
        let mut files = launch_config.container.files;
        files.retain(|file| SHARED_FILES.contains(&file.target.as_str()));
        Ok((
            launch_config.container.namespaces.network,
            SharedNetwork { hostname: launch_config.container.hostname, files },
        ))
    }
}

fn reachable_addresses(sandbox: &Sandbox, config: &ContainerConfig) -> Vec<IpAddr> {
    let is_mesh = |attachment: &Endpoint| {
        let endpoint_config = config.endpoints.iter().find(|endpoint| endpoint.network == attachment.network.as_str());
        attachment.overlay
            && endpoint_config
                .is_some_and(|endpoint| !endpoint.published.is_empty() || !endpoint.route_ports.is_empty())
    };
    let attachments: Vec<&Endpoint> =
        sandbox.endpoints.iter().filter(|attachment| attachment.network_name != GATEWAY_BRIDGE).collect();
    let (mesh_endpoints, regular_endpoints): (Vec<&Endpoint>, Vec<&Endpoint>) =
        attachments.into_iter().partition(|attachment| is_mesh(attachment));
    // Servers that bind to their host name must listen on the address at which mesh clients arrive.
    let egress_endpoint =
        sandbox.endpoints.iter().find(|attachment| attachment.default_route).filter(|_| !mesh_endpoints.is_empty());
    let selected_endpoints = if regular_endpoints.is_empty() {
        egress_endpoint.map_or(mesh_endpoints, |attachment| vec![attachment])
    } else {
        regular_endpoints
    };
    selected_endpoints.into_iter().flat_map(Endpoint::addresses).collect()
}

/// The address at which the container reaches the host: its default gateway, or else that of its bridge.
fn host_gateway(sandbox: &Sandbox) -> Option<Ipv4Addr> {
    let candidate_endpoints = || sandbox.endpoints.iter().filter(|endpoint| endpoint.parent.is_none());
    let default_endpoint = candidate_endpoints().find(|endpoint| endpoint.default_route);
    let local_endpoint = || candidate_endpoints().find(|endpoint| !endpoint.overlay);
    default_endpoint.or_else(local_endpoint).and_then(|endpoint| endpoint.gateway)
}

/// The networks to join: Docker's default network if none is specified.
pub(crate) fn effective_endpoints(config: &ContainerConfig) -> Vec<EndpointConfig> {
    match config.endpoints.is_empty() {
        true => vec![EndpointConfig { network: "bridge".to_owned(), ..EndpointConfig::default() }],
        false => config.endpoints.clone(),
    }
}

fn build_endpoint_request(
    record: &ContainerRecord,
    endpoint: &EndpointConfig,
    local_network: Option<&NetworkDefinition>,
) -> Result<EndpointIntent> {
    let network = match local_network {
        Some(definition) => NetworkRef::Local(definition.id.clone()),
        None => NetworkRef::Overlay(NetworkId::new(&endpoint.network)?),
    };
    let mut names = vec![record.name.clone(), skep_common::names::short_id(&record.id).to_owned()];
    names.extend(endpoint.aliases.iter().cloned());
    names.extend(record.config.hostname.clone());
    names.sort();
    names.dedup();
    let mac = endpoint.mac.as_deref().map(str::parse).transpose()?;
    Ok(EndpointIntent {
        address: endpoint.address,
        ipv6_address: endpoint.ipv6_address,
        link_local: endpoint.link_local.clone(),
        interface: endpoint.interface.clone(),
        sysctls: endpoint.sysctls.clone(),
        mac,
        aliases: names,
        gateway_priority: endpoint.gateway_priority,
        published: endpoint.published.clone(),
        ..EndpointIntent::new(network)
    })
}

/// The requested sysctls plus Docker's defaults, which allow unprivileged low ports and ping.
fn network_sysctls(config: &ContainerConfig) -> BTreeMap<String, String> {
    // The kernel rejects groups that are not mapped in the user namespace.
    let last_group = IdMap::of_groups().last().min(i32::MAX.cast_unsigned());
    let mut sysctls = BTreeMap::from([
        ("net.ipv4.ip_unprivileged_port_start".to_owned(), "0".to_owned()),
        ("net.ipv4.ping_group_range".to_owned(), format!("0 {last_group}")),
    ]);
    let net_sysctls = config.sysctls.iter().filter(|(name, _)| name.starts_with("net."));
    sysctls.extend(net_sysctls.map(|(name, value)| (name.clone(), value.clone())));
    sysctls
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn with_network(name: &str) -> ContainerConfig {
        let endpoint = EndpointConfig { network: name.to_owned(), ..EndpointConfig::default() };
        let mut config = ContainerConfig { endpoints: vec![endpoint], ..ContainerConfig::default() };
        normalise_network_mode(&mut config);
        config
    }

    #[test]
    fn special_network_names_become_network_modes() {
        assert_eq!(with_network("host").network, NetworkMode::Host);
        assert_eq!(with_network("none").network, NetworkMode::None);
        assert_eq!(with_network("container:x").network, NetworkMode::Container("x".to_owned()));
        assert!(with_network("host").endpoints.is_empty());
        assert_eq!(with_network("default").endpoints[0].network, "bridge");
        assert_eq!(with_network("app").endpoints[0].network, "app");
    }

    fn endpoint(network: &str, name: &str, overlay: bool, last: u8) -> Endpoint {
        Endpoint {
            network: NetworkId::new(network).unwrap(),
            network_name: name.to_owned(),
            overlay,
            interface: "eth0".to_owned(),
            mac: skep_net::mac_of(Ipv4Addr::LOCALHOST),
            address: format!("10.0.{last}.5/24").parse().unwrap(),
            gateway: Some(Ipv4Addr::new(10, 0, last, 1)),
            default_route: name == GATEWAY_BRIDGE || name == "home",
            ipv6: None,
            mtu: 1500,
            parent: None,
            aliases: Vec::new(),
        }
    }

    fn sandbox(endpoints: Vec<Endpoint>) -> Sandbox {
        Sandbox {
            id: SandboxId::new("c").unwrap(),
            name: "c".to_owned(),
            namespace: "/nowhere".into(),
            endpoints,
            ports: Vec::new(),
            dns: None,
        }
    }

    #[test]
    fn etc_hosts_prefers_user_network_addresses_and_host_gateway_follows_the_default_route() {
        let published = skep_net::PublishedPort {
            host_ip: None,
            published: 8080,
            target: 80,
            protocol: skep_net::PortProtocol::Tcp,
            masquerade: false,
        };
        let mesh = EndpointConfig {
            network: "ing".to_owned(),
            overlay: true,
            published: vec![published],
            ..EndpointConfig::default()
        };
        let config = ContainerConfig { endpoints: vec![mesh], ..ContainerConfig::default() };
        let (app, ingress) = (endpoint("app", "app", true, 1), endpoint("ing", "ingress", true, 2));
        let out = endpoint("gw", GATEWAY_BRIDGE, false, 3);
        let task = sandbox(vec![app, ingress.clone(), out.clone()]);
        assert_eq!(reachable_addresses(&task, &config), [IpAddr::from([10, 0, 1, 5])]);
        assert_eq!(host_gateway(&task), Some(Ipv4Addr::new(10, 0, 3, 1)));
        let only_published = sandbox(vec![ingress, out]);
        assert_eq!(reachable_addresses(&only_published, &config), [IpAddr::from([10, 0, 3, 5])]);
        let two = sandbox(vec![endpoint("n", "near", false, 4), endpoint("h", "home", false, 5)]);
        assert_eq!(host_gateway(&two), Some(Ipv4Addr::new(10, 0, 5, 1)));
        assert_eq!(host_gateway(&sandbox(vec![endpoint("n", "near", false, 4)])), Some(Ipv4Addr::new(10, 0, 4, 1)));
        assert_eq!(host_gateway(&sandbox(Vec::new())), None);
    }

    #[test]
    fn user_network_sysctls_override_defaults() {
        let name = "net.ipv4.ip_unprivileged_port_start".to_owned();
        let mut config = ContainerConfig::default();
        config.sysctls.insert(name.clone(), "1024".to_owned());
        config.sysctls.insert("kernel.shmmax".to_owned(), "1".to_owned());
        let sysctls = network_sysctls(&config);
        assert_eq!(sysctls[&name], "1024");
        assert!(!sysctls.contains_key("kernel.shmmax"));
    }
}
