//! The network state stored on disk: networks, connected sandboxes and the node's intent.
//!
//! Each [`crate::Net`] method loads this state while holding the network lock, except methods that only affect or remove a single
//! container. The state is the only input for planning the kernel's network configuration. Only the holder of the lock writes the records.

pub(crate) mod delta_file;
pub(crate) mod options;
pub(crate) mod store;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use imbl::OrdMap;
use ipnet::Ipv6Net;
use serde::{Deserialize, Serialize};
use skep_common::keyed_map::KeyedSet;

use crate::error::{Error, Result};
use crate::files::NetPaths;
use crate::host::ip_forward;
use crate::kernel::sysctl;
use crate::model::gate::Gate;
use crate::model::ids::{NetworkId, SandboxId};
use crate::model::intent::FIRST_MARK;
use crate::model::intent::{NodeIntent, OverlayIntent, SandboxIntent, ServiceIntent};
use crate::model::network::NetworkDefinition;
use crate::model::results::{Backend, Endpoint, Sandbox};
use crate::model::{Family, NetnsId};
use crate::model::{ipv6, names};

/// Version of the record formats.
pub(crate) const VERSION: u32 = 1;

/// The stored record of a container's network sandbox: its requested settings and the resolved result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SandboxRecord {
    pub(crate) version: u32,
    pub(crate) intent: SandboxIntent,
    pub(crate) sandbox: Arc<Sandbox>,
    /// Whether the sandbox is closed: it still holds its published ports, but new connections are not forwarded to it.
    #[serde(default)]
    pub(crate) closed: bool,
    /// True if the container has never had a network or a published port. It then has no kernel state to clean up outside its own network
    /// namespace, even if a skep process was killed midway.
    #[serde(default)]
    pub(crate) alone: bool,
    /// True if `Net::connect` has been called only once for this container. No earlier configuration can then be left in the kernel, even
    /// if a skep process was killed midway, so this record describes everything to clean up.
    #[serde(default)]
    pub(crate) first: bool,
    #[serde(default)]
    pub(crate) dns_redirect: DnsRedirect,
    /// The TCP ports that HTTP proxies may connect to on the ingress network, each with its container port.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) route_ports: Vec<(u16, u16)>,
}

/// How a container's DNS queries are redirected to the resolver's port.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum DnsRedirect {
    /// DNS queries are redirected by NAT, for which the kernel tracks all of the container's connections.
    #[default]
    Translated,
    /// DNS queries are redirected by stateless packet rewriting, which newer kernels reject in a user namespace.
    Stateless,
}

/// Firewall marks, by [`mark_key`].
pub(crate) type Marks = OrdMap<String, u32>;

/// The node's desired swarm network state, and the values that were chosen locally to implement it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeRecord {
    pub(crate) version: u32,
    pub(crate) intent: NodeIntent,
    /// Firewall marks by service and network, from 0x100 up. A service keeps its mark for its lifetime.
    pub(crate) marks: Marks,
    /// Local address of VXLAN packets; unspecified when the data-path address is not this host's.
    pub(crate) tunnel_address: Ipv4Addr,
    /// The local address of IPsec packets when the data-path address is behind NAT. It is not serialized, because it is useless without the
    /// IPsec keys.
    #[serde(skip)]
    pub(crate) inner_address: Option<Ipv4Addr>,
    /// MTU of the link that holds the data-path address, in octets.
    pub(crate) underlay_mtu: u32,
    /// The ingress sandbox's address on the gateway bridge.
    pub(crate) ingress_gateway_address: Option<Ipv4Addr>,
    pub(crate) backend: Backend,
    /// The addresses of the routing mesh's load balancers, including this node's: clients may arrive through any of them.
    #[serde(default)]
    pub(crate) mesh_entries: Vec<Ipv4Addr>,
}

impl NodeRecord {
    /// The firewall mark of a service on a network.
    pub(crate) fn service_firewall_mark(&self, service: &ServiceIntent) -> Option<u32> {
        self.marks.get(&mark_key(service)).copied()
    }

    /// A service's firewall mark, together with the map key under which it is stored.
    pub(crate) fn service_mark_entry(&self, service: &ServiceIntent) -> Option<(String, u32)> {
        Some((mark_key(service), self.service_firewall_mark(service)?))
    }

    /// Whether two node records are equal apart from their endpoints and services.
    pub(crate) fn eq_ignoring_members(&self, other: &Self) -> bool {
        self.without_members() == other.without_members()
    }

    /// Returns a copy of this node's swarm network configuration without the overlay endpoints, the services and their firewall marks.
    pub(crate) fn without_members(&self) -> Self {
        Self {
            intent: self.intent.without_endpoints_and_services(),
            marks: Marks::new(),
            mesh_entries: self.mesh_entries.clone(),
            ..*self
        }
    }

    /// A container's endpoint on the ingress network.
    pub(crate) fn ingress_endpoint<'a>(&self, record: &'a SandboxRecord) -> Option<&'a Endpoint> {
        let ingress = self.ingress_network()?;
        record.sandbox.endpoints.iter().find(|endpoint| endpoint.overlay && endpoint.network == ingress.id)
    }

    /// Whether new clients are forwarded to an overlay endpoint.
    pub(crate) fn is_endpoint_serving(&self, local_endpoint: &Endpoint) -> bool {
        self.intent
            .endpoint(&local_endpoint.network, local_endpoint.address.addr())
            .is_some_and(|endpoint| endpoint.serving)
    }

    pub(crate) fn overlay_network(&self, id: &NetworkId) -> Option<&OverlayIntent> {
        self.intent.networks.iter().find(|network| network.id == *id)
    }

    pub(crate) fn ingress_network(&self) -> Option<&OverlayIntent> {
        self.intent.networks.iter().find(|network| network.ingress)
    }

    /// The link MTU of an overlay, in octets.
    pub(crate) fn overlay_mtu(&self, network: &OverlayIntent) -> u32 {
        let underlay_mtu =
            self.intent.underlay_mtu.map_or(self.underlay_mtu, |swarm_min| swarm_min.min(self.underlay_mtu));
        network.mtu.unwrap_or_else(|| underlay_mtu.saturating_sub(encapsulation_overhead(network)))
    }

    /// The size of an overlay's largest packet after encapsulation, in bytes.
    pub(crate) fn encapsulated_packet_size(&self, network: &OverlayIntent) -> u32 {
        self.overlay_mtu(network).saturating_add(encapsulation_overhead(network))
    }
}

/// An overlay's encapsulation overhead per packet, in bytes.
fn encapsulation_overhead(network: &OverlayIntent) -> u32 {
    VXLAN_OVERHEAD + if network.encrypted { ESP_OVERHEAD } else { 0 }
}

/// Outer Ethernet, IPv4, UDP and VXLAN headers, in octets.
const VXLAN_OVERHEAD: u32 = 50;
/// The overhead of ESP with AES-GCM (RFC 4106) in octets: header (8), initialization vector (8), padding and its length (up to 6), and tag
/// (16).
const ESP_OVERHEAD: u32 = 38;

/// The map key under which a service's firewall mark is stored.
pub(crate) fn mark_key(service: &ServiceIntent) -> String {
    format!("{}/{}", service.id, service.network)
}

/// Assigns firewall marks to an intent's services. Services that were already in `previous_record` keep their marks, and new ones get the
/// lowest free mark.
pub(crate) fn assign_service_marks(previous_record: Option<&NodeRecord>, services: &KeyedSet<ServiceIntent>) -> Marks {
    let (mut firewall_marks, previous_services) = previous_record
        .map(|old_record| (old_record.marks.clone(), old_record.intent.services.clone()))
        .unwrap_or_default();
    let mut new_keys = BTreeSet::new();
    for difference in services.diff_against(&previous_services) {
        match difference {
            (Some(removed_service), None) => _ = firewall_marks.remove(&mark_key(removed_service)),
            (None, Some(added_service)) => _ = new_keys.insert(mark_key(added_service)),
            _ => {}
        }
    }
    if !new_keys.is_empty() {
        // A range with as many marks as there are existing and new services together always contains enough free marks.
        let mut is_mark_free = vec![true; firewall_marks.len() + new_keys.len()];
        for mark in firewall_marks.values() {
            if let Some(is_free) = is_mark_free.get_mut(mark.wrapping_sub(FIRST_MARK) as usize) {
                *is_free = false;
            }
        }
        let free_marks = (FIRST_MARK..).zip(is_mark_free).filter_map(|(mark, is_free)| is_free.then_some(mark));
        firewall_marks.extend(new_keys.into_iter().zip(free_marks));
    }
    firewall_marks
}

/// The host kernel's per-family settings that affect planning.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct FamilySettings {
    /// Whether bridged frames pass the rules for routed packets (br_netfilter).
    pub(crate) filters_bridged: bool,
    /// Whether skep enabled forwarding on this host; if so, only skep's traffic is forwarded.
    pub(crate) forwards_for_us: bool,
}

/// The host kernel's features that affect planning.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Kernel {
    pub(crate) ipv4: FamilySettings,
    pub(crate) ipv6: FamilySettings,
    /// Whether the kernel supports IPv6.
    pub(crate) has_ipv6: bool,
    /// Whether IPVS drops the first packet of a client that reuses a port, which delays it by a second.
    pub(crate) delays_reuse: bool,
    /// Whether the kernel can filter frames arriving at bridge ports.
    pub(crate) guards_bridges: bool,
    /// Whether the kernel supports per-service connection timeouts.
    pub(crate) times_services: bool,
    /// Whether a rule can match packets that IPsec will encrypt (`NFT_RT_XFRM`).
    pub(crate) foresees_sealing: bool,
}

impl Kernel {
    fn detect(paths: &NetPaths, networks: &[NetworkDefinition]) -> Self {
        let family_settings = |family, sysctl_name| FamilySettings {
            filters_bridged: sysctl::read(&format!("net/bridge/{sysctl_name}")).is_ok_and(|value| value.trim() == "1"),
            forwards_for_us: ip_forward::is_enabled_by_skep(paths, family),
        };
        let kernel_release = nix::sys::utsname::uname().map(|uname| uname.release().to_string_lossy().into_owned());
        Self {
            ipv4: family_settings(Family::Ipv4, "bridge-nf-call-iptables"),
            // Read the IPv6 sysctls only if a network uses IPv6, because the kernel looks up a sysctl linearly among those of all
            // namespaces.
            ipv6: match networks.iter().any(|network| network.ipv6.is_some()) {
                true => family_settings(Family::Ipv6, "bridge-nf-call-ip6tables"),
                false => FamilySettings::default(),
            },
            has_ipv6: sysctl::has_ipv6(),
            delays_reuse: kernel_release.as_deref().is_ok_and(ipvs_delays_port_reuse),
            guards_bridges: !paths.no_bridge_rules_marker().exists(),
            times_services: !paths.no_service_timeouts_marker().exists(),
            foresees_sealing: kernel_release
                .is_ok_and(|kernel_release| !is_kernel_older_than(&kernel_release, &[4, 20])),
        }
    }
}

/// Whether IPVS delays port reuse. Fixed in Linux 5.9 ("ipvs: allow connection reuse for unconfirmed conntrack") and
/// RHEL 8.5.
fn ipvs_delays_port_reuse(kernel_release: &str) -> bool {
    let first_fixed_version: &[u32] = if kernel_release.starts_with("4.18.0-") && kernel_release.contains(".el8") {
        &[4, 18, 0, 348]
    } else {
        &[5, 9]
    };
    is_kernel_older_than(kernel_release, first_fixed_version)
}

fn is_kernel_older_than(kernel_release: &str, version: &[u32]) -> bool {
    let version_numbers: Vec<u32> = kernel_release.split(['.', '-']).map_while(|number| number.parse().ok()).collect();
    version_numbers.as_slice() < version
}

/// All stored records of the network state.
#[derive(Debug, Clone, Default)]
pub(crate) struct State {
    pub(crate) networks: BTreeMap<NetworkId, NetworkDefinition>,
    pub(crate) sandboxes: BTreeMap<SandboxId, Arc<SandboxRecord>>,
    pub(crate) node: Option<Arc<NodeRecord>>,
    pub(crate) kernel: Kernel,
    pub(crate) gate: Arc<Gate>,
    /// For new containers: the MTU of this host's outgoing link, in octets.
    pub(crate) egress_mtu: Option<u32>,
    /// Ports are published on the real host, not in this network namespace, and were already checked there.
    pub(crate) ports_elsewhere: bool,
    /// True if this is a partial state, built for one container that has no networks or published ports. The records of networks and other
    /// containers were not loaded.
    pub(crate) alone: bool,
}

impl State {
    /// Builds the network state from the given local networks and container sandboxes. The swarm node's configuration (`node`) is left
    /// unset.
    pub(crate) fn new(paths: &NetPaths, networks: Vec<NetworkDefinition>, sandboxes: &[Arc<SandboxRecord>]) -> Self {
        Self {
            kernel: Kernel::detect(paths, &networks),
            networks: networks.into_iter().map(|network| (network.id.clone(), network)).collect(),
            sandboxes: sandboxes.iter().map(|record| (record.intent.id.clone(), Arc::clone(record))).collect(),
            gate: Arc::default(),
            node: None,
            egress_mtu: None,
            ports_elsewhere: false,
            alone: false,
        }
    }

    /// A copy of the network state without the containers' records.
    pub(crate) fn without_containers(&self) -> Self {
        let (networks, node, gate) = (self.networks.clone(), self.node.clone(), Arc::clone(&self.gate));
        Self { networks, sandboxes: BTreeMap::new(), node, gate, ..*self }
    }

    /// The records of all sandboxes, by id.
    pub(crate) fn sandbox_records(&self) -> impl Iterator<Item = &SandboxRecord> + Clone {
        self.sandboxes.values().map(Arc::as_ref)
    }

    pub(crate) fn gateway_bridge(&self) -> Option<&NetworkDefinition> {
        self.networks.values().find(|network| network.name == names::GATEWAY_BRIDGE)
    }

    pub(crate) fn local_network(&self, id: &NetworkId) -> Result<&NetworkDefinition> {
        self.networks.get(id).ok_or_else(|| Error::NetworkNotFound { name: id.to_string() })
    }

    pub(crate) fn overlay_network(&self, id: &NetworkId) -> Result<&OverlayIntent> {
        let overlay = self.node.as_ref().and_then(|node| node.overlay_network(id));
        overlay.ok_or_else(|| Error::OverlayNotHere { network: id.to_string() })
    }

    /// The namespace of an overlay's bridge. The ingress bridge is in its balancer's namespace: an extra namespace hop
    /// costs a tenth of the speed.
    pub(crate) fn overlay_namespace(&self, id: &NetworkId) -> NetnsId {
        let is_ingress =
            self.node.as_deref().and_then(NodeRecord::ingress_network).is_some_and(|ingress| ingress.id == *id);
        NetnsId::Named(if is_ingress { names::INGRESS_SANDBOX.to_owned() } else { names::overlay_netns_name(id) })
    }

    /// An overlay's IPv6 subnet, if this host can carry it: IPv6 has a larger minimum MTU than IPv4 (RFC 8200, section
    /// 5).
    pub(crate) fn usable_ipv6_subnet(&self, network: &OverlayIntent) -> Option<Ipv6Net> {
        let mtu = self.node.as_ref().map_or(0, |node| node.overlay_mtu(network));
        network.ipv6_subnet.filter(|_| self.kernel.has_ipv6 && mtu >= ipv6::MIN_MTU)
    }

    /// The routing mesh's IPv6 address on the gateway bridge, if it has one.
    pub(crate) fn mesh_ipv6_address(&self) -> Option<Ipv6Addr> {
        let node = self.node.as_ref()?;
        self.usable_ipv6_subnet(node.ingress_network()?)?;
        let subnet = self.gateway_bridge()?.ipv6.as_ref()?.subnet.filter(|subnet| subnet.prefix_len() <= 96)?;
        Some(ipv6::embed_ipv4(subnet, node.ingress_gateway_address?))
    }

    /// Addresses of a local network that are in use, the gateway's among them.
    pub(crate) fn used_addresses(&self, network: &NetworkDefinition) -> BTreeSet<Ipv4Addr> {
        let attached = self.sandbox_records().flat_map(|record| &record.sandbox.endpoints);
        let attached =
            attached.filter(|endpoint| endpoint.network == network.id).map(|endpoint| endpoint.address.addr());
        let ingress_address = self.node.as_ref().and_then(|node| node.ingress_gateway_address);
        let ingress_address = ingress_address.filter(|_| network.name == names::GATEWAY_BRIDGE);
        attached.chain(network.gateway).chain(ingress_address).collect()
    }

    /// IPv6 addresses of a local network that are in use, the gateway's among them.
    pub(crate) fn used_ipv6_addresses(&self, network: &NetworkDefinition) -> BTreeSet<Ipv6Addr> {
        let attached = self.sandbox_records().flat_map(|record| &record.sandbox.endpoints);
        let attached =
            attached.filter(|endpoint| endpoint.network == network.id).filter_map(|endpoint| endpoint.ipv6.as_ref());
        let mesh_address = self.mesh_ipv6_address().filter(|_| network.name == names::GATEWAY_BRIDGE);
        let gateway = network.ipv6.as_ref().and_then(|pool| pool.gateway);
        attached.map(|endpoint| endpoint.address.addr()).chain(gateway).chain(mesh_address).collect()
    }

    /// The host's bridge networks that are in use.
    pub(crate) fn bridge_networks_in_use(&self) -> impl Iterator<Item = &NetworkDefinition> {
        self.networks.values().filter(|network| network.is_bridged() && self.is_network_in_use(network))
    }

    /// Whether anything is on a local network.
    pub(crate) fn is_network_in_use(&self, network: &NetworkDefinition) -> bool {
        let has_mesh = self.node.as_ref().is_some_and(|node| node.ingress_gateway_address.is_some());
        let mut attached_endpoints = self.sandbox_records().flat_map(|record| &record.sandbox.endpoints);
        has_mesh && network.name == names::GATEWAY_BRIDGE
            || attached_endpoints.any(|endpoint| endpoint.network == network.id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_test_support::formats;

    #[test]
    fn network_records_from_earlier_release_are_read_without_loss() {
        formats::read::<NetworkDefinition>(include_str!("../../tests/formats/network.json"));
        formats::read::<SandboxRecord>(include_str!("../../tests/formats/sandbox.json"));
        formats::read::<NodeRecord>(include_str!("../../tests/formats/node.json"));
    }

    #[test]
    fn ipvs_port_reuse_delay_is_detected_from_kernel_release() {
        let old = ["4.18.0-305.25.1.el8_4.x86_64", "4.19.0-5-amd64", "5.4.17-2011.el8uek.x86_64", ""];
        assert_eq!(old.map(super::ipvs_delays_port_reuse), [true; 4]);
        let new = ["4.18.0-348.el8.x86_64", "4.18.0-553.66.1.el8_10.x86_64", "5.10.0-30-cloud-amd64", "6.1.0+"];
        assert_eq!(new.map(super::ipvs_delays_port_reuse), [false; 4]);
    }
}
