//! Validates requested subnets. The control API checks at request time and the allocator again at allocation, since
//! other subnets may have been allocated in between.

use std::net::Ipv4Addr;

use ipnet::Ipv4Net;

use super::IpamConfig;

/// Maximum prefix length of an overlay: a smaller subnet cannot hold the gateway, load balancers and tasks.
const PREFIX_MAX: u8 = 29;

/// Why a subnet cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SubnetError {
    /// Not an IPv4 network.
    #[error("invalid subnet {0:?}: give an IPv4 network as ADDRESS/LENGTH")]
    Malformed(String),
    /// The subnet contains special-purpose addresses.
    #[error("subnet {0} is for loopback or multicast: choose another one")]
    Special(Ipv4Net),
    /// The subnet has too few addresses.
    #[error("subnet {0} is too small: at most /29")]
    TooSmall(Ipv4Net),
    /// A gateway or IP range is malformed or has no subnet.
    #[error("invalid {what} {text:?}")]
    Part {
        /// Which setting: gateway or range.
        what: &'static str,
        /// The gateway or IP range as the user wrote it.
        text: String,
    },
    /// A gateway or IP range is outside the subnet.
    #[error("{what} {text} is not in subnet {subnet}")]
    Outside {
        /// Which setting: gateway or range.
        what: &'static str,
        /// The gateway or IP range as the user wrote it.
        text: String,
        /// The subnet that must contain the gateway or range.
        subnet: Ipv4Net,
    },
    /// A gateway or a range needs a subnet.
    #[error("no matching subnet for {what} {text}")]
    NoSubnet {
        /// Which setting: gateway or range.
        what: &'static str,
        /// The gateway or IP range as the user wrote it.
        text: String,
    },
    /// The subnet overlaps another network's.
    #[error("subnet {subnet} overlaps with {other} of network {network}")]
    Taken {
        /// The requested subnet.
        subnet: Ipv4Net,
        /// The existing subnet.
        other: Ipv4Net,
        /// The other network's name.
        network: String,
    },
}

/// Whether two networks have an address in common.
pub fn subnets_overlap(a: &Ipv4Net, b: &Ipv4Net) -> bool {
    a.contains(b) || b.contains(a)
}

/// The prefix length of `0.0.0.0/N`, which requests any free subnet of that size.
pub fn requested_size(ipam: &IpamConfig) -> Option<u8> {
    ipam.subnet.parse::<Ipv4Net>().ok().filter(|subnet| subnet.addr().is_unspecified()).map(|it| it.prefix_len())
}

/// The subnets of networks, each with the network's name.
pub fn subnets_with_network_names<'a>(
    networks: impl Iterator<Item = (&'a [IpamConfig], &'a str)>,
) -> Vec<(Ipv4Net, &'a str)> {
    let parse_subnet = |ipam: &IpamConfig| ipam.subnet.parse().ok().filter(|_| requested_size(ipam).is_none());
    networks.flat_map(|(ipam, name)| ipam.iter().filter_map(parse_subnet).map(move |subnet| (subnet, name))).collect()
}

/// Returns `requested_ipam` with a normalized subnet and a gateway. The subnet may be empty only if no other setting depends on
/// it.
///
/// # Errors
/// If the subnet is malformed, unusable, or overlaps one in use.
pub fn validate_subnet(
    requested_ipam: &IpamConfig,
    used_subnets: &[(Ipv4Net, &str)],
) -> Result<IpamConfig, SubnetError> {
    if requested_ipam.subnet.is_empty() {
        let settings = [("gateway", &requested_ipam.gateway), ("range", &requested_ipam.range)];
        let aux_addresses = requested_ipam.reserved.values().map(|address| ("aux-address", address));
        return match settings.into_iter().chain(aux_addresses).find(|(_, text)| !text.is_empty()) {
            Some((field, text)) => Err(SubnetError::NoSubnet { what: field, text: text.clone() }),
            None => Ok(IpamConfig::default()),
        };
    }
    let subnet: Ipv4Net =
        requested_ipam.subnet.parse().map_err(|_| SubnetError::Malformed(requested_ipam.subnet.clone()))?;
    let subnet = subnet.trunc();
    if subnet.prefix_len() > PREFIX_MAX {
        return Err(SubnetError::TooSmall(subnet));
    }
    if subnet.network().is_loopback() || subnet.network().is_multicast() {
        return Err(SubnetError::Special(subnet));
    }
    let outside_error = |field, text: &str| SubnetError::Outside { what: field, text: text.to_owned(), subnet };
    let malformed_error = |field, text: &str| SubnetError::Part { what: field, text: text.to_owned() };
    let gateway = if requested_ipam.gateway.is_empty() {
        Ipv4Addr::from(u32::from(subnet.network()).saturating_add(1))
    } else {
        requested_ipam.gateway.parse().map_err(|_| malformed_error("gateway", &requested_ipam.gateway))?
    };
    if !subnet.contains(&gateway) {
        return Err(outside_error("gateway", &requested_ipam.gateway));
    }
    if gateway == subnet.network() || gateway == subnet.broadcast() {
        return Err(malformed_error("gateway", &requested_ipam.gateway));
    }
    if !requested_ipam.range.is_empty() {
        let range: Ipv4Net =
            requested_ipam.range.parse().map_err(|_| malformed_error("address range", &requested_ipam.range))?;
        if !subnet.contains(&range) {
            return Err(outside_error("address range", &requested_ipam.range));
        }
    }
    for text in requested_ipam.reserved.values() {
        let address: Ipv4Addr = text.parse().map_err(|_| malformed_error("aux-address", text))?;
        if !subnet.contains(&address) {
            return Err(outside_error("aux-address", text));
        }
        if address == gateway {
            return Err(malformed_error("aux-address", text));
        }
    }
    if let Some((other_subnet, network)) =
        used_subnets.iter().find(|(other_subnet, _)| subnets_overlap(other_subnet, &subnet))
    {
        return Err(SubnetError::Taken { subnet, other: *other_subnet, network: (*network).to_owned() });
    }
    Ok(IpamConfig { subnet: subnet.to_string(), gateway: gateway.to_string(), ..requested_ipam.clone() })
}

/// Like `validate_subnet`, for all subnets of the network `name`. They may not overlap with each other either.
///
/// # Errors
/// Same errors as [`validate_subnet`].
pub fn validate_network_subnets<'a>(
    requested_ipam: &[IpamConfig],
    name: &'a str,
    mut used_subnets: Vec<(Ipv4Net, &'a str)>,
) -> Result<Vec<IpamConfig>, SubnetError> {
    let mut validated_configs = Vec::new();
    for ipam_config in requested_ipam {
        let ipam_config = validate_subnet(ipam_config, &used_subnets)?;
        used_subnets.extend(ipam_config.subnet.parse::<Ipv4Net>().map(|subnet| (subnet, name)));
        validated_configs.push(ipam_config);
    }
    Ok(validated_configs)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ipam_config(subnet: &str, gateway: &str, range: &str) -> IpamConfig {
        IpamConfig { subnet: subnet.into(), gateway: gateway.into(), range: range.into(), ..IpamConfig::default() }
    }

    #[test]
    fn subnet_validation_fills_in_gateway_or_rejects_with_the_reason() {
        let net = |text: &str| text.parse::<Ipv4Net>().unwrap();
        let in_use = [(net("10.1.0.0/16"), "app")];
        let good = validate_subnet(&ipam_config("10.0.0.7/24", "", "10.0.0.128/25"), &in_use).unwrap();
        assert_eq!(good, ipam_config("10.0.0.0/24", "10.0.0.1", "10.0.0.128/25"));
        assert_eq!(validate_subnet(&IpamConfig::default(), &in_use), Ok(IpamConfig::default()));
        let reserved = |address: &str| {
            let reserved = [("router".to_owned(), address.to_owned())].into();
            IpamConfig { reserved, ..ipam_config("10.0.0.0/24", "", "") }
        };
        assert!(validate_subnet(&reserved("10.0.0.2"), &in_use).unwrap().reserved.contains_key("router"));
        for (bad, message) in [
            (reserved("10.0.1.2"), "aux-address 10.0.1.2 is not in subnet 10.0.0.0/24"),
            (reserved("10.0.0.1"), "invalid aux-address \"10.0.0.1\""),
            (ipam_config("10.0.0.0", "", ""), "invalid subnet \"10.0.0.0\": give an IPv4 network as ADDRESS/LENGTH"),
            (ipam_config("fd00::/64", "", ""), "invalid subnet \"fd00::/64\": give an IPv4 network as ADDRESS/LENGTH"),
            (
                ipam_config("127.0.0.0/24", "", ""),
                "subnet 127.0.0.0/24 is for loopback or multicast: choose another one",
            ),
            (ipam_config("10.0.0.0/30", "", ""), "subnet 10.0.0.0/30 is too small: at most /29"),
            (ipam_config("10.0.0.0/24", "10.0.1.1", ""), "gateway 10.0.1.1 is not in subnet 10.0.0.0/24"),
            (ipam_config("10.0.0.0/24", "10.0.0.255", ""), "invalid gateway \"10.0.0.255\""),
            (ipam_config("10.0.0.0/24", "x", ""), "invalid gateway \"x\""),
            (ipam_config("10.0.0.0/24", "", "10.0.1.0/25"), "address range 10.0.1.0/25 is not in subnet 10.0.0.0/24"),
            (ipam_config("", "10.0.0.1", ""), "no matching subnet for gateway 10.0.0.1"),
            (ipam_config("10.1.2.0/24", "", ""), "subnet 10.1.2.0/24 overlaps with 10.1.0.0/16 of network app"),
            (ipam_config("10.0.0.0/8", "", ""), "subnet 10.0.0.0/8 overlaps with 10.1.0.0/16 of network app"),
        ] {
            assert_eq!(validate_subnet(&bad, &in_use).unwrap_err().to_string(), message);
        }
        let several = [
            ipam_config("10.0.0.0/24", "", ""),
            ipam_config("10.0.1.0/24", "", ""),
            ipam_config("10.0.0.128/25", "", ""),
        ];
        assert_eq!(validate_network_subnets(&several[..2], "new", in_use.to_vec()).unwrap()[1].gateway, "10.0.1.1");
        let refused = validate_network_subnets(&several, "new", in_use.to_vec()).unwrap_err().to_string();
        assert_eq!(refused, "subnet 10.0.0.128/25 overlaps with 10.0.0.0/24 of network new");
    }
}
