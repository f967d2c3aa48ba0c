//! The data model of desired and observed network state: namespaces with links, addresses, routes, neighbours, rules
//! and virtual servers.
//!
//! Built by `plan` (desired state) and `observe` (actual state), and compared by `diff`. No kernel access.

pub(crate) mod endpoints;
pub(crate) mod gate;
pub(crate) mod ids;
pub(crate) mod intent;
pub(crate) mod ipam;
pub(crate) mod ipv6;
pub(crate) mod macvlan;
pub(crate) mod names;
pub(crate) mod network;
pub(crate) mod op;
pub(crate) mod results;
pub(crate) mod ruleset;
pub(crate) mod services;
pub(crate) mod sysctl_name;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};

use crate::model::ids::MacAddress;
use crate::model::intent::{Balance, Seal};

use crate::model::macvlan::{Parent, Vlan};
use crate::model::ruleset::Fingerprint;
use crate::model::ruleset::Ruleset;

/// A network namespace.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum NetnsId {
    /// The namespace of this process.
    Host,
    /// The namespace whose file below RUN_ROOT/netns has this name.
    Named(String),
}

impl fmt::Display for NetnsId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Host => f.write_str("the host's namespace"),
            Self::Named(name) => write!(f, "namespace {name}"),
        }
    }
}

/// The state of a set of network namespaces.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Plan {
    pub(crate) namespaces: BTreeMap<NetnsId, NetnsState>,
}

impl Plan {
    /// A namespace's state, created if missing.
    pub(crate) fn namespace_mut(&mut self, netns: &NetnsId) -> &mut NetnsState {
        self.namespaces.entry(netns.clone()).or_default()
    }

    /// Copies the ruleset from `known` into each observed nftables table that has the same fingerprint.
    pub(crate) fn adopt_known_rulesets(&mut self, known: &Self) {
        for (netns, netns_state) in &mut self.namespaces {
            let Some(known) = known.namespaces.get(netns) else { continue };
            for (observed_firewall, known) in [
                (&mut netns_state.firewall, &known.firewall),
                (&mut netns_state.firewall_ipv6, &known.firewall_ipv6),
                (&mut netns_state.guard, &known.guard),
            ] {
                if observed_firewall == known {
                    observed_firewall.clone_from(known);
                }
            }
        }
    }
}

/// An IP address family.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub(crate) enum Family {
    #[default]
    Ipv4,
    Ipv6,
}

impl Family {
    pub(crate) const ALL: [Self; 2] = [Self::Ipv4, Self::Ipv6];

    /// The family of an address.
    pub(crate) fn from_address(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::Ipv4 } else { Self::Ipv6 }
    }
}

/// The kind of traffic that an nftables table filters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Layer {
    /// The nftables `ip` or `ip6` table, which handles routed IP packets.
    Packets(Family),
    /// Frames that arrive on bridge ports.
    Frames,
}

impl Layer {
    pub(crate) const ALL: [Self; 3] = [Self::Packets(Family::Ipv4), Self::Packets(Family::Ipv6), Self::Frames];
}

impl Default for Layer {
    fn default() -> Self {
        Self::Packets(Family::default())
    }
}

impl From<Family> for Layer {
    fn from(family: Family) -> Self {
        Self::Packets(family)
    }
}

/// The desired or observed configuration of one network namespace, such as its interfaces, addresses, routes and firewall rules.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct NetnsState {
    pub(crate) links: BTreeMap<String, Link>,
    pub(crate) addresses: BTreeSet<(String, IpNet)>,
    pub(crate) routes: BTreeSet<Route>,
    pub(crate) return_routes: BTreeSet<ReturnRoute>,
    pub(crate) neighbours: BTreeMap<(String, IpAddr), MacAddress>,
    /// VXLAN forwarding entries: link and MAC address to node.
    pub(crate) forwarding: BTreeMap<(String, MacAddress), Ipv4Addr>,
    /// Sysctl values, by path below `/proc/sys`. An observation contains only those that the plan sets.
    pub(crate) sysctls: BTreeMap<String, String>,
    pub(crate) firewall: Option<Firewall>,
    /// The nftables table for IPv6.
    pub(crate) firewall_ipv6: Option<Firewall>,
    /// The nftables table for bridged frames.
    pub(crate) guard: Option<Firewall>,
    pub(crate) services: Services,
    /// The balancing method of each virtual service.
    pub(crate) balances: BTreeMap<u32, Balance>,
    /// The IPsec state; `None` if not planned or not observed.
    pub(crate) ipsec: Option<IpsecState>,
}

/// The IPsec security associations and policies that encrypt packets between nodes.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct IpsecState {
    /// Whether applying this desired state deletes the kernel's IPsec associations and policies that it does not list. It is false while
    /// the overlay encryption keys are unknown, so that existing entries are kept.
    pub(crate) complete: bool,
    pub(crate) associations: BTreeMap<SaId, Seal>,
    /// The SPI that each policy encrypts with; a policy without one blocks its packets.
    pub(crate) policies: BTreeMap<IpsecSelector, Option<u32>>,
}

impl IpsecState {
    /// Whether the IPsec state observed in the kernel satisfies this desired state.
    pub(crate) fn is_met_by(&self, observed_state: &Self) -> bool {
        let has_associations = self.associations.iter().all(|(sa_id, key)| observed_state.has_association(*sa_id, key));
        let has_policies =
            self.policies.iter().all(|(selector, spi)| observed_state.policies.get(selector) == Some(spi));
        let entry_counts = |state: &Self| (state.associations.len(), state.policies.len());
        has_associations && has_policies && (!self.complete || entry_counts(self) == entry_counts(observed_state))
    }

    /// Whether there is an association with this key. An all-zero key also matches, because a kernel in lockdown mode hides keys.
    pub(crate) fn has_association(&self, sa_id: SaId, key: &Seal) -> bool {
        self.associations
            .get(&sa_id)
            .is_some_and(|installed_key| installed_key == key || *installed_key == Seal::default())
    }
}

/// Identifies a security association: source node, destination node and security parameter index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SaId {
    pub(crate) from: Ipv4Addr,
    pub(crate) to: Ipv4Addr,
    pub(crate) spi: u32,
}

/// An IPsec policy selector: source node, destination node and UDP port. Unspecified addresses and port 0 match any.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct IpsecSelector {
    pub(crate) from: Ipv4Addr,
    pub(crate) to: Ipv4Addr,
    pub(crate) port: u16,
}

/// skep's nftables table in a namespace. Two tables are equal if their fingerprints are.
#[derive(Debug, Clone)]
pub(crate) struct Firewall {
    pub(crate) fingerprint: Fingerprint,
    /// The nftables table's content. It is always set in the desired state, but in the observed state only if the table is known to be
    /// unchanged.
    pub(crate) ruleset: Option<Arc<Ruleset>>,
}

impl NetnsState {
    /// skep's nftables table for IPv4 packets, IPv6 packets or bridged frames, as selected by `layer`.
    pub(crate) fn table(&self, layer: Layer) -> Option<&Firewall> {
        match layer {
            Layer::Packets(Family::Ipv4) => self.firewall.as_ref(),
            Layer::Packets(Family::Ipv6) => self.firewall_ipv6.as_ref(),
            Layer::Frames => self.guard.as_ref(),
        }
    }
}

impl Firewall {
    pub(crate) fn new(ruleset: Ruleset) -> Self {
        let fingerprint =
            Fingerprint { digest: ruleset.digest(), rules: ruleset.rule_count(), elements: ruleset.elements_digest() };
        Self { fingerprint, ruleset: Some(Arc::new(ruleset)) }
    }
}

impl PartialEq for Firewall {
    fn eq(&self, other: &Self) -> bool {
        self.fingerprint == other.fingerprint
    }
}

impl Eq for Firewall {}

/// A link. `None` fields are unconstrained.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Link {
    pub(crate) kind: LinkKind,
    pub(crate) mac: Option<MacAddress>,
    /// The link's MTU in octets.
    pub(crate) mtu: Option<u32>,
    /// The bridge that this link is a port of.
    pub(crate) master: Option<String>,
    /// The link's settings as a bridge port.
    pub(crate) port: PortMode,
    /// Whether the bridge does not forward frames to this link. Observed only, never planned.
    pub(crate) shut: bool,
    pub(crate) up: bool,
}

impl Link {
    pub(crate) fn new(kind: LinkKind) -> Self {
        Self { kind, mac: None, mtu: None, master: None, port: PortMode::default(), shut: false, up: true }
    }
}

/// How a bridge treats one of its ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct PortMode {
    /// Exchanges no frames with the bridge's other isolated ports.
    pub(crate) isolated: bool,
    /// Frames may leave through the port they came in by.
    pub(crate) hairpin: bool,
}

/// A link's type, which cannot change after creation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum LinkKind {
    /// The loopback interface. Every namespace has one, so it is neither added nor removed.
    Loopback,
    Bridge,
    /// One end of a veth pair. The pair is created from the `outer` end.
    Veth {
        peer: Option<(NetnsId, String)>,
        outer: bool,
    },
    /// A macvlan or ipvlan link in another namespace, with a host link as its parent.
    Shared(Parent),
    Vlan(Vlan),
    /// A VXLAN link, whose packets leave through the host's namespace.
    Vxlan {
        vni: u32,
        port: u16,
        local: Ipv4Addr,
        /// Whether the link belongs to an encrypted overlay. It then sends no UDP checksums, because they cover the addresses and a NAT
        /// cannot correct an encrypted checksum. ESP's integrity check is stronger anyway.
        encrypted: bool,
    },
    /// Any other link type; observed only, never planned.
    Other,
}

/// A route.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Route {
    pub(crate) destination: IpNet,
    pub(crate) gateway: Option<IpAddr>,
    pub(crate) link: String,
}

impl Route {
    /// The default route.
    pub(crate) fn default(gateway: impl Into<IpAddr>, link: &str) -> Self {
        let gateway = gateway.into();
        let destination = if gateway.is_ipv4() { Ipv4Net::default().into() } else { Ipv6Net::default().into() };
        Self { destination, gateway: Some(gateway), link: link.to_owned() }
    }
}

/// A policy route that sends replies back through the routing mesh balancer on which the request arrived, whatever the
/// client's address.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ReturnRoute {
    pub(crate) link: String,
    /// The balancer's address.
    pub(crate) entry: IpAddr,
}

/// How much of a namespace is observed and reconciled.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum NetnsScope {
    /// The whole namespace. Anything that is not in the desired state is removed.
    Whole,
    /// Reconcile only the network interfaces in `names` and their IP addresses. If `firewall` is true, also reconcile skep's nftables
    /// tables in the namespace.
    Links { names: BTreeSet<String>, firewall: bool },
    /// In a container's network namespace, reconcile only the interfaces in `names`, their default routes and skep's nftables table. IP
    /// addresses that are neither desired nor in `addresses` are left alone, because the container may have added them.
    Sandbox { names: BTreeSet<String>, addresses: BTreeSet<(String, IpNet)> },
}

/// The parts of each namespace that a reconciliation observes and may change.
pub(crate) type Scope = BTreeMap<NetnsId, NetnsScope>;

/// IPVS virtual services by firewall mark, with their backends and weights.
pub(crate) type Services = BTreeMap<u32, BTreeMap<Ipv4Addr, u32>>;
