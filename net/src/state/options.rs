//! Parses and validates Docker's `com.docker.network.…` driver options for local bridge networks.
//!
//! `NetworkDefinition` stores the driver options verbatim, and they are parsed wherever they are used. Unsupported options are rejected
//! when the network is created. An option is never silently ignored, because the user may rely on it to block traffic.

use crate::model::names::LINK_NAME_MAX;
use crate::model::names::MTU;
use crate::model::names::is_link_name;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::error::{Error, Result};
use crate::host::rootless::lacks_network_admin_rights;
use crate::model::Family;
use crate::model::network::NetworkDefinition;
use crate::state::store::NetworkSpec;

/// The common prefix of Docker's network options.
const DOCKER_OPTION_PREFIX: &str = "com.docker.network.";

pub(crate) const ICC: &str = "com.docker.network.bridge.enable_icc";
pub(crate) const MASQUERADE: &str = "com.docker.network.bridge.enable_ip_masquerade";
pub(crate) const BRIDGE_NAME: &str = "com.docker.network.bridge.name";
/// The default host address for published ports.
pub(crate) const BINDING: &str = "com.docker.network.bridge.host_binding_ipv4";
/// The bridge gets no IPv4 address, unless the user assigns one.
const INHIBIT: &str = "com.docker.network.bridge.inhibit_ipv4";
/// Colon-separated interfaces from which published ports are reachable at the containers' own addresses.
const TRUSTED: &str = "com.docker.network.bridge.trusted_host_interfaces";
const MODE_IPV4: &str = "com.docker.network.bridge.gateway_mode_ipv4";
const MODE_IPV6: &str = "com.docker.network.bridge.gateway_mode_ipv6";
/// The SNAT source address for containers' outbound traffic.
const SOURCE_IPV4: &str = "com.docker.network.host_ipv4";
const SOURCE_IPV6: &str = "com.docker.network.host_ipv6";
/// The prefix of containers' interface names.
const PREFIX: &str = "com.docker.network.container_iface_prefix";
const PREFIX_DEFAULT: &str = "eth";
/// The maximum length of an interface prefix, which leaves space for a number in the link's name.
const PREFIX_MAX: usize = 12;

/// How traffic passes between a network and the outside.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum GatewayMode {
    /// Traffic is NATed to and from the host's addresses.
    #[default]
    Nat,
    /// Like `Nat`, but any peer with a route to the containers' own addresses reaches all of their ports.
    Unprotected,
    /// Traffic is routed to the containers' own addresses, and reaches only their published ports.
    Routed,
    /// No external connectivity, and the host has no address on the network.
    Isolated,
}

impl GatewayMode {
    /// Parses Docker's name for a gateway mode.
    fn parse(value: &str) -> Option<Self> {
        match value {
            "nat" => Some(Self::Nat),
            "nat-unprotected" => Some(Self::Unprotected),
            "routed" => Some(Self::Routed),
            "isolated" => Some(Self::Isolated),
            _ => None,
        }
    }
}

impl NetworkDefinition {
    fn parse_driver_option<T>(&self, name: &str, parse_value: impl FnOnce(&str) -> Option<T>) -> Option<T> {
        self.options.get(name).and_then(|value| parse_value(value))
    }

    pub(crate) fn gateway_mode(&self, family: Family) -> GatewayMode {
        let option = if family == Family::Ipv4 { MODE_IPV4 } else { MODE_IPV6 };
        self.parse_driver_option(option, GatewayMode::parse).unwrap_or_default()
    }

    /// Whether the host has the gateway's address.
    pub(crate) fn host_has_gateway_address(&self, family: Family) -> bool {
        let is_inhibited = family == Family::Ipv4 && self.parse_driver_option(INHIBIT, parse_bool) == Some(true);
        !is_inhibited && self.gateway_mode(family) != GatewayMode::Isolated
    }

    /// The SNAT source address for outbound traffic; `None` uses the outgoing interface's address.
    pub(crate) fn snat_source_address(&self, family: Family) -> Option<IpAddr> {
        let option = if family == Family::Ipv4 { SOURCE_IPV4 } else { SOURCE_IPV6 };
        self.parse_driver_option(option, |value| value.parse().ok())
    }

    /// Returns the host interfaces from which clients may connect to published ports directly at the containers' IP addresses.
    pub(crate) fn trusted_links(&self) -> impl Iterator<Item = &str> {
        self.options.get(TRUSTED).into_iter().flat_map(|links| links.split(':'))
    }

    /// The default host address for published ports.
    pub(crate) fn default_host_binding(&self) -> Option<IpAddr> {
        self.parse_driver_option(BINDING, |value| value.parse().ok())
    }
}

/// Gives the default bridge the restrictions `icc` and `ip` of Docker's `daemon.json`, unless it has options of its own for them. No
/// container is created while that file is unreadable.
pub(crate) fn apply_daemon_settings(bridge: &mut NetworkDefinition) {
    let settings = skep_common::daemon_json::read().unwrap_or_default();
    if settings.get("icc").is_some_and(|icc| icc == false) && !bridge.options.contains_key(ICC) {
        bridge.icc = false;
        bridge.options.insert(ICC.to_owned(), "false".to_owned());
    }
    let address = settings.get("ip").and_then(|ip| ip.as_str()?.parse::<IpAddr>().ok());
    if let Some(address) = address.filter(|address| !address.is_unspecified()) {
        bridge.options.entry(BINDING.to_owned()).or_insert(address.to_string());
    }
}

/// The prefix of containers' interface names on a network; overlays do not set one.
pub(crate) fn interface_prefix(network: Option<&NetworkDefinition>) -> &str {
    network.and_then(|network| network.options.get(PREFIX)).map_or(PREFIX_DEFAULT, String::as_str)
}

/// Rejects options that are invalid or unsupported.
pub(crate) fn validate_options(spec: &NetworkSpec) -> Result<()> {
    let docker_options = spec.options.iter().filter(|(option, _)| option.starts_with(DOCKER_OPTION_PREFIX));
    for (option, value) in docker_options {
        if let Some(reason) = option_rejection_reason(spec, option, value) {
            return Err(invalid_option(spec, format!("option {option}={value} {reason}")));
        }
    }
    Ok(())
}

fn invalid_option(spec: &NetworkSpec, reason: String) -> Error {
    Error::InvalidOption { network: spec.name.clone(), reason }
}

/// Why a Docker driver option is invalid, if it is.
fn option_rejection_reason(spec: &NetworkSpec, option: &str, value: &str) -> Option<&'static str> {
    let (is_value_valid, reason) = match option {
        // The MTU and bridge name options are validated where they are used.
        MTU | BRIDGE_NAME => return None,
        ICC | MASQUERADE | INHIBIT => (parse_bool(value).is_some(), "is neither true nor false"),
        BINDING | SOURCE_IPV4 => (value.parse::<Ipv4Addr>().is_ok(), "is not an IPv4 address"),
        SOURCE_IPV6 => (value.parse::<Ipv6Addr>().is_ok(), "is not an IPv6 address"),
        TRUSTED => (
            value.split(':').all(|link| is_link_name(link, LINK_NAME_MAX)),
            "is not a colon-separated list of interface names",
        ),
        PREFIX => (
            is_link_name(value, PREFIX_MAX),
            "is not a valid interface name prefix: at most 12 characters, \
                         without spaces",
        ),
        MODE_IPV4 | MODE_IPV6 => match GatewayMode::parse(value) {
            Some(GatewayMode::Isolated) => (spec.internal, "requires a network created with --internal"),
            mode => (mode.is_some(), "must be nat, nat-unprotected, routed or isolated"),
        },
        // Options that Docker sets by itself.
        "com.docker.network.bridge.default_bridge" => (parse_bool(value) == Some(false), "is not supported"),
        "com.docker.network.enable_ipv4" => {
            (parse_bool(value) == Some(!spec.ipv6_only), "is not supported: use --ipv4")
        }
        "com.docker.network.enable_ipv6" => {
            (parse_bool(value) == Some(spec.ipv6.is_some()), "is not supported: use --ipv6")
        }
        _ => (false, "is not supported"),
    };
    let needs_host_interfaces = match option {
        SOURCE_IPV4 | SOURCE_IPV6 | TRUSTED => true,
        MODE_IPV4 | MODE_IPV6 => {
            matches!(GatewayMode::parse(value), Some(GatewayMode::Unprotected | GatewayMode::Routed))
        }
        _ => false,
    };
    match is_value_valid {
        false => Some(reason),
        true => (needs_host_interfaces && lacks_network_admin_rights())
            .then_some("needs access to the host's interfaces: run skep as root"),
    }
}

/// Validates a bridge name chosen by the user. An existing link is rejected: skep does not own it, and would delete it
/// with the network.
pub(crate) fn validate_bridge_name(name: &str, network: &str) -> Result<String> {
    let reason = match is_link_name(name, LINK_NAME_MAX) {
        false => "is not a valid interface name: at most 15 characters, without spaces and any of / : %",
        true if crate::kernel::host_links::find_host_link(name)?.is_some() => "already exists",
        true => return Ok(name.to_owned()),
    };
    Err(Error::InvalidOption { network: network.to_owned(), reason: format!("bridge {name} {reason}") })
}

fn parse_bool(value: &str) -> Option<bool> {
    match value.to_ascii_lowercase().as_str() {
        "true" | "1" => Some(true),
        "false" | "0" => Some(false),
        _ => None,
    }
}

/// The value of a boolean option that defaults to true.
pub(crate) fn is_option_enabled(spec: &NetworkSpec, option: &str) -> bool {
    spec.options.get(option).and_then(|value| parse_bool(value)).unwrap_or(true)
}

/// The requested MTU, in octets.
pub(crate) fn parse_mtu_option(spec: &NetworkSpec) -> Result<Option<u32>> {
    let Some(text) = spec.options.get(MTU) else { return Ok(None) };
    match text.parse() {
        Ok(mtu) if spec.ipv6.is_some() && mtu < crate::model::ipv6::MIN_MTU => Err(invalid_option(
            spec,
            format!("MTU {mtu} is too small for IPv6: at least {}", crate::model::ipv6::MIN_MTU),
        )),
        Ok(mtu @ 68..=65535) => Ok(Some(mtu)),
        _ => Err(invalid_option(spec, format!("MTU {text} is not between 68 and 65535"))),
    }
}
