//! The rules of the host's firewall, in the form in which they decide who reaches a published port.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use skep_common::PortProtocol;

/// Who may reach published ports from other hosts. It is stored, so that it holds from the first packet after a boot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gate {
    /// The rules of each firewall. All must admit a client. In each list the first match counts, and a client without one is admitted.
    pub firewalls: Vec<Vec<GateRule>>,
    /// The ports, such as `80/tcp`, that an upgrade has left open, each with the rule that would have closed it.
    pub exempt: BTreeMap<String, String>,
    /// The ports that have been published while a rule admitted somebody to them. skep never opens them.
    pub ruled: BTreeSet<String>,
}

/// A rule for the first packet of a connection. A condition that is `None` or empty matches everything.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GateRule {
    /// The incoming interface. A final `+` or `*` stands for any suffix.
    pub interface: String,
    /// The address family.
    pub is_ipv6: Option<bool>,
    /// The transport protocol.
    pub protocol: Option<PortProtocol>,
    /// The host's ports.
    pub ports: Option<RangeInclusive<u16>>,
    /// The client's address.
    pub source: Addresses,
    /// The host's address.
    pub destination: Addresses,
    /// What happens to a packet that matches.
    pub action: GateAction,
}

/// What a [`GateRule`] does.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum GateAction {
    /// The packet is not translated. It goes to the host, whose firewall drops, rejects and logs it like any other.
    #[default]
    Refuse,
    /// The packet goes to the container. Beyond the rate, if there is one, the rule does not match.
    Admit(Option<Rate>),
    /// These rules decide, instead of the following ones.
    Within(Vec<GateRule>),
}

/// A limit on new connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Rate {
    /// The number of connections per period.
    pub count: u32,
    /// The period.
    pub seconds: u32,
    /// Whether each client has its own count.
    pub is_per_source: bool,
}

/// A condition on a packet's source or destination.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Addresses {
    /// Every address.
    #[default]
    Any,
    /// The addresses in these subnets.
    In(Vec<IpNet>),
    /// The addresses outside these subnets.
    NotIn(Vec<IpNet>),
}

impl Addresses {
    /// Whether the condition holds for the whole subnet.
    #[must_use]
    pub fn contains(&self, subnet: IpNet) -> bool {
        match self {
            Self::Any => true,
            Self::In(subnets) => subnets.iter().any(|listed_subnet| listed_subnet.contains(&subnet)),
            Self::NotIn(subnets) => {
                !subnets.iter().any(|listed_subnet| listed_subnet.contains(&subnet) || subnet.contains(listed_subnet))
            }
        }
    }
}
