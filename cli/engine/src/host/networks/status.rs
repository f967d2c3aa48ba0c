//! IPAM usage of a network, as Docker reports it since API version 1.52. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use serde::Serialize;

use crate::docker::Named;
use crate::docker::network::{IpamConfig, Network};

/// The status of a network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Status {
    /// The network's address usage.
    #[serde(rename = "IPAM")]
    pub ipam: Addresses,
}

/// The addresses of a network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Addresses {
    /// Address counts by subnet.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub subnets: BTreeMap<String, Subnet>,
}

/// Address counts of a subnet, saturating at the type's maximum.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct Subnet {
    /// The number of addresses in use or reserved.
    #[serde(rename = "IPsInUse")]
    pub taken: u64,
    /// The number of addresses still available to containers.
    #[serde(rename = "DynamicIPsAvailable")]
    pub free: u64,
}

/// The status of a network whose containers are all on this host.
pub fn status(network: &Network) -> Status {
    let subnets = network.ipam.config.iter().flatten().filter_map(|config| {
        let subnet: IpNet = config.subnet.as_deref()?.parse().ok()?;
        Some((subnet.to_string(), subnet_usage(subnet, config, network)))
    });
    Status { ipam: Addresses { subnets: subnets.collect() } }
}

fn subnet_usage(subnet: IpNet, config: &IpamConfig, network: &Network) -> Subnet {
    let ip_range = config.ip_range.as_deref().and_then(|ip_range| ip_range.parse().ok()).unwrap_or(subnet);
    let addresses_in_use = used_addresses(subnet, config, network);
    let used_in_range = addresses_in_use.iter().filter(|address| ip_range.contains(*address)).count() as u128;
    let range_size =
        1_u128.checked_shl(u32::from(ip_range.max_prefix_len() - ip_range.prefix_len())).unwrap_or(u128::MAX);
    Subnet {
        taken: addresses_in_use.len() as u64,
        free: u64::try_from(range_size.saturating_sub(used_in_range)).unwrap_or(u64::MAX),
    }
}

fn used_addresses(subnet: IpNet, config: &IpamConfig, network: &Network) -> BTreeSet<IpAddr> {
    // IPv6 has no broadcast address.
    let broadcast = subnet.addr().is_ipv4().then(|| subnet.broadcast());
    let auxiliary_addresses = config.auxiliary_addresses.iter().flat_map(BTreeMap::values);
    let containers = network.containers.iter().flat_map(Named::iter);
    let containers = containers.flat_map(|(_, container)| [&container.ipv4_address, &container.ipv6_address]);
    let assigned_addresses = config.gateway.iter().chain(auxiliary_addresses).chain(containers);
    let addresses = assigned_addresses.filter_map(|text| text.split('/').next()?.parse().ok());
    addresses.chain([subnet.network()]).chain(broadcast).filter(|address| subnet.contains(address)).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn network_ipam_status_counts_reserved_addresses_as_used() {
        let network: Network = serde_json::from_value(json!({
            "IPAM": {"Config": [
                {"Subnet": "10.9.0.0/24", "Gateway": "10.9.0.1", "IPRange": "10.9.0.128/25", "AuxiliaryAddresses": {"a": "10.9.0.9"}},
                {"Subnet": "fd00::/64", "Gateway": "fd00::1"},
            ]},
            "Containers": {
                "c1": {"IPv4Address": "10.9.0.128/24", "IPv6Address": "fd00::2/64"},
                "c2": {"IPv4Address": "10.9.0.129/24", "IPv6Address": ""},
            },
        }))
        .unwrap();
        let response = json!(status(&network));
        assert_eq!(
            response["IPAM"]["Subnets"],
            json!({
                "10.9.0.0/24": {"IPsInUse": 6, "DynamicIPsAvailable": 125},
                "fd00::/64": {"IPsInUse": 3, "DynamicIPsAvailable": u64::MAX - 2},
            })
        );
        assert_eq!(json!(status(&Network::default())), json!({"IPAM": {}}));
    }
}
