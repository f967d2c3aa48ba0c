//! The desired state that callers request: containers' sandboxes, and a node's whole overlay data plane.
//!
//! `runtime` writes the desired state of sandboxes, and the swarm agent that of the node. The rest of this crate uses only these types.
//! Invariant: IDs are checked on construction and everything else by `validate`, so no kernel change is planned from a contradictory
//! desired state.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use ipnet::{Ipv4Net, Ipv6Net};
use serde::{Deserialize, Serialize};
use skep_common::PortProtocol;
use skep_common::keyed_map::Keyed;

use crate::error::{Error, Result};
use crate::model::endpoints::Endpoints;
use crate::model::ids::{MacAddress, NetworkId, SandboxId, ServiceId};
use crate::model::ipam;
use crate::model::names::{LINK_NAME_MAX, is_link_name};
use crate::model::services::Services;

/// A port of a container, published on the host.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PortMapping {
    /// Host address to publish on; `None` for all of them, of each family that the container has.
    pub host_ip: Option<IpAddr>,
    /// Host port; `None` for a free one between 32768 and 60999, if possible the same at each start.
    pub host_port: Option<u16>,
    /// Port in the container.
    pub container_port: u16,
    /// The port's transport protocol.
    pub protocol: PortProtocol,
}

/// A network to join.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", tag = "kind", content = "id")]
pub enum NetworkRef {
    /// A bridge network of this host, as stored in its [`crate::NetworkStore`].
    Local(NetworkId),
    /// An overlay of the swarm, as in the [`NodeIntent`] applied last.
    Overlay(NetworkId),
}

impl NetworkRef {
    /// The network's id.
    pub fn id(&self) -> &NetworkId {
        match self {
            Self::Local(id) | Self::Overlay(id) => id,
        }
    }
}

/// One endpoint of a sandbox: its attachment to one network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointIntent {
    /// The network to join.
    pub network: NetworkRef,
    /// The requested address. On local networks, `None` picks any free one; on overlays, the cluster assigns it.
    #[serde(default)]
    pub address: Option<Ipv4Addr>,
    /// The requested IPv6 address on an IPv6-enabled local network; `None` picks any free one.
    #[serde(default)]
    pub ipv6_address: Option<Ipv6Addr>,
    /// Additional link-local addresses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub link_local: Vec<IpAddr>,
    /// The interface name in the container; `None` for the next free name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interface: Option<String>,
    /// Sysctls of the interface, in dotted form with `IFNAME` for its name (`net.ipv4.conf.IFNAME.forwarding`).
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub sysctls: BTreeMap<String, String>,
    /// The MAC address. If `None`, it is 02:42 followed by the four octets of the IPv4 address.
    #[serde(default)]
    pub mac: Option<MacAddress>,
    /// The container's DNS names on this network (container name, short ID, aliases). Ignored on the default bridge
    /// network, which has no DNS names, and on overlays, where they come from the [`NodeIntent`].
    #[serde(default)]
    pub aliases: Vec<String>,
    /// The endpoint with the highest gateway priority has the default route; on a tie, the first.
    #[serde(default)]
    pub gateway_priority: i32,
    /// On the ingress network: the ports forwarded to this container. They are those its task was created with, as the
    /// service's may have changed since.
    #[serde(default)]
    pub published: Vec<PublishedPort>,
}

impl EndpointIntent {
    /// An endpoint on `network` with defaults for everything else.
    pub fn new(network: NetworkRef) -> Self {
        Self {
            network,
            address: None,
            ipv6_address: None,
            link_local: Vec::new(),
            interface: None,
            sysctls: BTreeMap::new(),
            mac: None,
            aliases: Vec::new(),
            gateway_priority: 0,
            published: Vec::new(),
        }
    }
}

/// The ports of the embedded DNS server in the container's namespace: 127.0.0.11:53 is DNATed to them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DnsPorts {
    /// UDP port on 127.0.0.11.
    pub udp: u16,
    /// TCP port on 127.0.0.11.
    pub tcp: u16,
}

/// A container's desired network configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SandboxIntent {
    /// The container's id.
    pub id: SandboxId,
    /// The container's name, for messages and `network inspect`.
    pub name: String,
    /// The container's endpoints, in order: the first is eth0. No endpoints means Docker's network `none`. An endpoint on the gateway
    /// bridge is added for containers on overlays that are not internal.
    pub endpoints: Vec<EndpointIntent>,
    /// The container's published ports.
    #[serde(default)]
    pub ports: Vec<PortMapping>,
    /// Sysctls of the namespace, in the dotted form of `--sysctl` (`net.…` only).
    #[serde(default)]
    pub sysctls: BTreeMap<String, String>,
    /// The ports of the container's embedded DNS server, if already known.
    #[serde(default)]
    pub dns: Option<DnsPorts>,
}

impl SandboxIntent {
    /// A sandbox with nothing but a loopback.
    pub fn new(id: SandboxId, name: impl Into<String>) -> Self {
        Self { id, name: name.into(), endpoints: Vec::new(), ports: Vec::new(), sysctls: BTreeMap::new(), dns: None }
    }

    /// Validates this configuration, as far as that is possible without other network state.
    ///
    /// # Errors
    /// [`Error::InvalidIntent`] if the configuration is invalid.
    pub fn validate(&self) -> Result<()> {
        let invalid_intent =
            |reason: String| Err(Error::InvalidIntent { subject: format!("container {}", self.name), reason });
        let mut seen_networks = BTreeSet::new();
        for endpoint in &self.endpoints {
            if !seen_networks.insert(&endpoint.network) {
                return invalid_intent(format!("network {} is listed twice", endpoint.network.id()));
            }
            if matches!(endpoint.network, NetworkRef::Overlay(_)) && endpoint.address.is_none() {
                return invalid_intent(format!("the endpoint on overlay {} has no IP address", endpoint.network.id()));
            }
        }
        let mut interfaces = self.endpoints.iter().filter_map(|endpoint| endpoint.interface.as_deref());
        if let Some(name) = interfaces.find(|name| *name == "lo" || !is_link_name(name, LINK_NAME_MAX)) {
            return invalid_intent(format!("invalid interface name {name:?}"));
        }
        let link_sysctls = self.endpoints.iter().flat_map(|endpoint| endpoint.sysctls.keys());
        if let Some(name) = self
            .sysctls
            .keys()
            .chain(link_sysctls)
            .find(|name| crate::model::sysctl_name::sysctl_name_to_path(name).is_none())
        {
            return invalid_intent(format!("sysctl {name:?} is not a network namespace sysctl (net.…)"));
        }
        if self.ports.iter().any(|port| port.container_port == 0 || port.host_port == Some(0)) {
            return invalid_intent("port 0 cannot be published".to_owned());
        }
        Ok(())
    }
}

/// The desired state of an overlay network on this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OverlayIntent {
    /// The network's id.
    pub id: NetworkId,
    /// The network's name.
    pub name: String,
    /// The IPv4 subnet.
    pub subnet: Ipv4Net,
    /// The IPv6 subnet, with a prefix of at most 96 bits: each address ends with the IPv4 address.
    #[serde(default)]
    pub ipv6_subnet: Option<Ipv6Net>,
    /// The overlay's gateway: the address of the bridge, the same on every node.
    pub gateway: Ipv4Addr,
    /// Additional subnets, each as its gateway address with prefix length. All share one L2 segment.
    #[serde(default)]
    pub more_subnets: Vec<Ipv4Net>,
    /// VXLAN network identifier, 24 bits.
    pub vni: u32,
    /// Whether this is the ingress network, which carries the routing mesh.
    #[serde(default)]
    pub ingress: bool,
    /// On the ingress network: preserve client source addresses. Every node's tasks then need a return route to the
    /// clients.
    #[serde(default)]
    pub keeps_source: bool,
    /// Link MTU in bytes; `None` for the underlay's MTU minus 50.
    #[serde(default)]
    pub mtu: Option<u32>,
    /// Whether containers on this overlay have no external connectivity.
    #[serde(default)]
    pub internal: bool,
    /// Whether this overlay's packets are encrypted between the nodes, with the keys in [`NodeIntent::sealed`].
    #[serde(default)]
    pub encrypted: bool,
    /// This node's load-balancer address on the overlay; `None` when this node does no load balancing there.
    #[serde(default)]
    pub lb_address: Option<Ipv4Addr>,
}

/// An endpoint on an overlay: a task's, or another node's load balancer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OverlayEndpoint {
    /// The overlay's id.
    pub network: NetworkId,
    /// The endpoint's address on the overlay.
    pub address: Ipv4Addr,
    /// Data-path address of the endpoint's node.
    pub node_address: Ipv4Addr,
    /// The service that the endpoint belongs to. `None` for attached containers and load balancers.
    #[serde(default)]
    pub service: Option<ServiceId>,
    /// Whether the endpoint accepts new connections and is listed in DNS.
    pub serving: bool,
    /// Whether the endpoint keeps its existing connections while taking no new ones. An endpoint that is neither serving nor draining has
    /// no connections.
    #[serde(default)]
    pub draining: bool,
    /// The endpoint's DNS names (a task's container name, hostname, an attached container's aliases).
    #[serde(default)]
    pub names: Vec<String>,
}

/// An endpoint's unique key: its network and address.
pub(crate) type EndpointKey = (NetworkId, Ipv4Addr);

impl Keyed for OverlayEndpoint {
    type Key = EndpointKey;

    fn key(&self) -> EndpointKey {
        (self.network.clone(), self.address)
    }
}

impl OverlayEndpoint {
    /// Whether the endpoint still answers existing connections. A task that is neither serving nor draining is on a node that is down.
    pub(crate) fn is_reachable(&self) -> bool {
        self.service.is_none() || self.serving || self.draining
    }

    /// Validates the endpoint against its network.
    pub(crate) fn validate(&self, network: Option<&OverlayIntent>) -> Result<()> {
        let endpoint_error = |reason| invalid_intent_error(&format!("endpoint {}", self.address), reason);
        match network.map(|network| network.subnet_containing(self.address)) {
            None => endpoint_error("its network is not listed"),
            Some(None) => endpoint_error("it is outside of its network's subnet"),
            Some(Some(_)) => Ok(()),
        }
    }
}

/// A port published on every node through the routing mesh.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PublishedPort {
    /// The host address on which the port is published; `None`: all.
    #[serde(default)]
    pub host_ip: Option<IpAddr>,
    /// Port on the nodes.
    pub published: u16,
    /// Port in the tasks.
    pub target: u16,
    /// The port's transport protocol.
    pub protocol: PortProtocol,
    /// Whether clients are SNATed to the node on which they arrived.
    #[serde(default)]
    pub masquerade: bool,
}

/// The unique key of a routing mesh port.
pub(crate) type PortNumber = (PortProtocol, u16);

impl PublishedPort {
    pub(crate) fn protocol_and_port(&self) -> PortNumber {
        (self.protocol, self.published)
    }
}

/// Which backend a new connection to a service gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Balance {
    /// Round robin.
    #[default]
    RoundRobin,
    /// The backend with the fewest connections. Falls back to round robin without IPVS.
    LeastConnections,
    /// Source hashing: a client address gets the same backend on every node, as long as that backend is serving.
    Source,
}

/// A service's desired state on one overlay. A service has one entry per overlay.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceIntent {
    /// The service's id.
    pub id: ServiceId,
    /// The service's name.
    pub name: String,
    /// The service's aliases on this overlay.
    #[serde(default)]
    pub aliases: Vec<String>,
    /// The overlay's id.
    pub network: NetworkId,
    /// The service's virtual IP on the overlay; `None` with `--endpoint-mode dnsrr`.
    #[serde(default)]
    pub vip: Option<Ipv4Addr>,
    /// The load balancing method.
    #[serde(default)]
    pub balance: Balance,
    /// How long an idle connection stays bound to its backend, in seconds; `None`: as long as the kernel tracks it.
    #[serde(default)]
    pub idle_seconds: Option<u32>,
    /// Ports published through the mesh: on the ingress network only.
    #[serde(default)]
    pub ports: Vec<PublishedPort>,
}

/// A service entry's unique key: its network and service ID.
pub(crate) type ServiceKey = (NetworkId, ServiceId);

impl Keyed for ServiceIntent {
    type Key = ServiceKey;

    fn key(&self) -> ServiceKey {
        (self.network.clone(), self.id.clone())
    }
}

/// A key for AES-GCM in ESP: 16 octets for AES, and 4 of salt (RFC 4106, section 8.1).
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub struct Seal(pub [u8; 20]);

impl fmt::Debug for Seal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Seal(hidden)")
    }
}

/// An encryption key with its sequence number in the rotation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NumberedEspKey {
    /// The sequence number, incremented for each new key.
    pub number: u32,
    /// The ESP key material.
    pub seal: Seal,
}

/// A node with which packets of encrypted overlays are exchanged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EncryptedPeer {
    /// The peer's data-path address.
    pub node: Ipv4Addr,
    /// The key for packets sent to this peer.
    pub outgoing: NumberedEspKey,
    /// The keys accepted for packets from this peer, at most the last eight.
    pub incoming: Vec<NumberedEspKey>,
}

/// Default VXLAN UDP port (RFC 7348, section 5).
pub(crate) const VXLAN_PORT: u16 = 4789;

fn default_data_path_port() -> u16 {
    VXLAN_PORT
}

/// The whole desired overlay data plane of this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeIntent {
    /// This node's id.
    pub node_id: String,
    /// Local address for VXLAN traffic.
    pub data_path_address: Ipv4Addr,
    /// UDP port of VXLAN traffic, the same on every node.
    #[serde(default = "default_data_path_port")]
    pub data_path_port: u16,
    /// The MTU between all nodes; `None` to use that of this node's link.
    #[serde(default)]
    pub underlay_mtu: Option<u32>,
    /// There is no NAT between the nodes, so overlay frames are accepted only from their known addresses.
    #[serde(default)]
    pub untranslated: bool,
    /// The published ports on which a process of the host listens at a loopback address. It keeps those connections.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub loopback_ports: Vec<(PortProtocol, u16)>,
    /// The overlays that should exist on this node.
    #[serde(default)]
    pub networks: Vec<OverlayIntent>,
    /// All endpoints on these overlays, local and remote. If derived from a clone of the previous set, only the changes
    /// are processed.
    #[serde(default)]
    pub endpoints: Endpoints,
    /// The services on this node's overlays; processed incrementally like `endpoints`.
    #[serde(default)]
    pub services: Services,
    /// The other nodes on encrypted overlays. `None` while the keys are unknown: those in the kernel are kept. **Never
    /// written to disk.**
    #[serde(skip)]
    pub sealed: Option<Vec<EncryptedPeer>>,
}

impl NodeIntent {
    /// A node with no overlays.
    pub fn new(node_id: impl Into<String>, data_path_address: Ipv4Addr) -> Self {
        Self {
            node_id: node_id.into(),
            data_path_address,
            data_path_port: VXLAN_PORT,
            underlay_mtu: None,
            untranslated: false,
            loopback_ports: Vec::new(),
            networks: Vec::new(),
            endpoints: Endpoints::default(),
            services: Services::default(),
            sealed: None,
        }
    }

    /// Drops the endpoints and services of networks that are not listed. `baseline` is assumed to have no such orphans.
    pub(crate) fn without_orphaned_members(&self, baseline: Option<&Self>) -> Self {
        let network_ids: BTreeSet<&NetworkId> = self.networks.iter().map(|network| &network.id).collect();
        let (baseline, mut pruned_intent) = (self.validated_baseline(baseline), self.clone());
        for entry_without_network in
            self.endpoints.new_since(&baseline.endpoints).filter(|member| !network_ids.contains(&member.network))
        {
            pruned_intent.endpoints.remove(&entry_without_network.key());
        }
        for entry_without_network in
            self.services.new_since(&baseline.services).filter(|member| !network_ids.contains(&member.network))
        {
            pruned_intent.services.remove(&entry_without_network.key());
        }
        pruned_intent
    }

    /// Returns the state to diff against, so that only new endpoints and services are validated. The previously validated state is used if
    /// it has the same networks. Otherwise the result has no endpoints or services, so all of them are validated again.
    fn validated_baseline(&self, validated_intent: Option<&Self>) -> Self {
        validated_intent
            .filter(|validated_intent| validated_intent.networks == self.networks)
            .map_or_else(|| self.without_endpoints_and_services(), Self::clone)
    }

    /// A copy without endpoints and services.
    pub(crate) fn without_endpoints_and_services(&self) -> Self {
        Self {
            node_id: self.node_id.clone(),
            networks: self.networks.clone(),
            endpoints: Endpoints::default(),
            services: Services::default(),
            sealed: self.sealed.clone(),
            loopback_ports: self.loopback_ports.clone(),
            ..*self
        }
    }

    /// The endpoint with this address.
    pub(crate) fn endpoint(&self, network: &NetworkId, address: Ipv4Addr) -> Option<&OverlayEndpoint> {
        self.endpoints.get(&(network.clone(), address)).map(Arc::as_ref)
    }

    /// A service on a network.
    pub(crate) fn service(&self, network: &NetworkId, id: &ServiceId) -> Option<&Arc<ServiceIntent>> {
        self.services.get(&(network.clone(), id.clone()))
    }

    /// The endpoints that may have connections and that, in `new_intent`, are gone, are unreachable or stop taking new connections.
    pub(crate) fn endpoints_that_stop_serving<'a>(
        &'a self,
        new_intent: &'a Self,
    ) -> impl Iterator<Item = &'a OverlayEndpoint> {
        new_intent.endpoints.diff_against(&self.endpoints).filter_map(|(old_endpoint, new_endpoint)| {
            let old_endpoint = old_endpoint.filter(|old_endpoint| old_endpoint.is_reachable())?;
            new_endpoint
                .is_none_or(|new_endpoint| {
                    !new_endpoint.is_reachable() || old_endpoint.serving && !new_endpoint.serving
                })
                .then_some(old_endpoint.as_ref())
        })
    }

    /// Checks that networks, endpoints and services fit together.
    ///
    /// # Errors
    /// [`Error::InvalidIntent`] if the networks, endpoints and services are invalid or contradict each other.
    pub fn validate(&self) -> Result<()> {
        self.validate_changes_since(None)
    }

    /// Like `validate`, but skips the endpoints and services that are unchanged from `baseline`, which is known to be valid.
    pub(crate) fn validate_changes_since(&self, baseline: Option<&Self>) -> Result<()> {
        let (mut networks, mut seen_vnis) = (BTreeMap::new(), BTreeSet::new());
        for network in &self.networks {
            network.validate()?;
            if networks.insert(&network.id, network).is_some() {
                return invalid_intent_error(&network.name, "the network is listed twice");
            }
            if !seen_vnis.insert(network.vni) {
                return invalid_intent_error(&network.name, "its VXLAN identifier is used by another network");
            }
        }
        if self.data_path_port == 0 {
            return invalid_intent_error("node", "0 is not a valid VXLAN port");
        }
        if self.networks.iter().filter(|network| network.ingress).count() > 1 {
            return invalid_intent_error("node", "there are two ingress networks");
        }
        if self.services.len() > SERVICES_MAX {
            return invalid_intent_error("node", &format!("its networks have more than {SERVICES_MAX} services"));
        }
        let baseline = self.validated_baseline(baseline);
        for endpoint in self.endpoints.new_since(&baseline.endpoints) {
            endpoint.validate(networks.get(&endpoint.network).copied())?;
        }
        let is_published_twice = |number| self.services.times_published(number) > 1;
        for service in self.services.new_since(&baseline.services) {
            service.validate(networks.get(&service.network).copied(), is_published_twice)?;
        }
        Ok(())
    }
}

impl ServiceIntent {
    /// Validates the service against its network; `is_port_taken` returns whether another service publishes a port.
    pub(crate) fn validate(
        &self,
        network: Option<&OverlayIntent>,
        mut is_port_taken: impl FnMut(PortNumber) -> bool,
    ) -> Result<()> {
        let Some(network) = network else { return self.validation_error("its network is not listed") };
        if !self.ports.is_empty() && !network.ingress {
            return self.validation_error("ports are published on a network that is not the ingress network");
        }
        if self.vip.is_some_and(|vip| network.subnet_containing(vip).is_none()) {
            return self.validation_error("its virtual address is outside of its network's subnet");
        }
        match self.ports.iter().find(|port| is_port_taken(port.protocol_and_port())) {
            Some(port) => {
                self.validation_error(&format!("port {}/{} is published twice", port.published, port.protocol))
            }
            None => Ok(()),
        }
    }

    fn validation_error(&self, reason: &str) -> Result<()> {
        invalid_intent_error(&format!("service {}", self.name), reason)
    }
}

impl OverlayIntent {
    /// The overlay's subnets, each with its gateway.
    pub(crate) fn subnets(&self) -> impl Iterator<Item = (Ipv4Net, Ipv4Addr)> {
        let extra_subnets = self.more_subnets.iter().map(|gateway| (gateway.trunc(), gateway.addr()));
        std::iter::once((self.subnet, self.gateway)).chain(extra_subnets)
    }

    /// The subnet that contains an address, with its gateway.
    pub(crate) fn subnet_containing(&self, address: Ipv4Addr) -> Option<(Ipv4Net, Ipv4Addr)> {
        self.subnets().find(|(subnet, _)| subnet.contains(&address))
    }

    /// Maps an IPv4 or IPv6 address on this overlay to the IPv4 address that identifies it in the desired network state.
    pub(crate) fn canonical_ipv4(&self, address: IpAddr) -> Option<Ipv4Addr> {
        match address {
            IpAddr::V4(address) => Some(address),
            IpAddr::V6(address) => crate::model::ipv6::extract_ipv4(self.ipv6_subnet?, address),
        }
    }

    fn validate(&self) -> Result<()> {
        let error_subject = format!("network {}", self.name);
        if self.vni == 0 || self.vni >= 1 << 24 {
            return invalid_intent_error(&error_subject, "its VXLAN identifier is not between 1 and 16777215");
        }
        if self.ipv6_subnet.is_some_and(|subnet| subnet.prefix_len() > 96) {
            return invalid_intent_error(
                &error_subject,
                "its IPv6 subnet has no room for the IPv4 addresses: it may have 96 bits at most",
            );
        }
        if !self.subnet.contains(&self.gateway) {
            return invalid_intent_error(&error_subject, "its gateway is outside of its subnet");
        }
        if self.lb_address.is_some_and(|address| self.subnet_containing(address).is_none()) {
            return invalid_intent_error(&error_subject, "the load balancer's address is outside of its subnet");
        }
        if self.ingress && !self.more_subnets.is_empty() {
            // The ingress network must have only one subnet. The routing mesh uses the low bits of an ingress IP address to identify the
            // load balancer that received a client's connection.
            return invalid_intent_error(&error_subject, "the routing mesh's network has more than one subnet");
        }
        let subnets: Vec<Ipv4Net> = self.subnets().map(|(subnet, _)| subnet).collect();
        let overlaps_earlier = |(index, subnet): (usize, &Ipv4Net)| {
            subnets[..index].iter().any(|earlier_subnet| ipam::subnets_overlap(earlier_subnet, subnet))
        };
        if subnets.iter().enumerate().any(overlaps_earlier) {
            return invalid_intent_error(&error_subject, "two of its subnets overlap");
        }
        Ok(())
    }
}

fn invalid_intent_error<T>(subject: &str, reason: &str) -> Result<T> {
    Err(Error::InvalidIntent { subject: subject.to_owned(), reason: reason.to_owned() })
}

/// The maximum number of backends of a service: the lower half of a connection's mark selects the backend, the upper
/// half the service.
pub(crate) const SLOTS: u32 = 1 << 16;

/// The first firewall mark assigned to services.
pub(crate) const FIRST_MARK: u32 = 0x100;

/// The maximum number of load-balanced services on a node, limited by the range of firewall marks (fwmark). A service needs a mark for each
/// network that it is attached to.
pub(crate) const SERVICES_MAX: usize = (u32::MAX / SLOTS - FIRST_MARK) as usize;
