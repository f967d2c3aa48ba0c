//! `--network` of containers and services.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr};

use super::csv;

/// One network to join.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct NetworkSpec {
    /// Name or ID; `host`, `none`, `bridge` and `container:ID` have special meanings.
    pub name: String,
    /// Additional DNS names of the container on this network.
    pub aliases: Vec<String>,
    /// The static IPv4 address.
    pub address: Option<Ipv4Addr>,
    /// The static IPv6 address.
    pub ipv6_address: Option<Ipv6Addr>,
    /// Additional link-local addresses.
    pub link_local: Vec<String>,
    /// The static MAC address.
    pub mac_address: Option<String>,
    /// Driver options of the endpoint.
    pub driver_options: BTreeMap<String, String>,
    /// The endpoint with the highest priority provides the default route.
    pub gateway_priority: i32,
}

/// One `--network`, short (`NAME`) or long (`name=NAME,alias=…`).
pub(crate) fn parse_network_spec(text: &str) -> Result<NetworkSpec, String> {
    let mut network = NetworkSpec::default();
    if !text.contains('=') {
        network.name = text.to_owned();
        return match text {
            "" => Err("network name cannot be empty".to_owned()),
            _ => Ok(network),
        };
    }
    for field in csv::split_csv_fields(text)? {
        let (key, value) = field.split_once('=').ok_or_else(|| format!("invalid field {field}"))?;
        let (key, value) = (key.trim().to_ascii_lowercase(), value.trim());
        match key.as_str() {
            "name" => network.name = value.to_owned(),
            "alias" => network.aliases.push(value.to_owned()),
            "ip" => network.address = Some(parse_ipv4_address(value)?),
            "ip6" => network.ipv6_address = Some(parse_ipv6_address(value)?),
            "mac-address" => network.mac_address = Some(value.to_owned()),
            "driver-opt" => {
                let (key, value) = value.split_once('=').ok_or("invalid key value pair format in driver options")?;
                network.driver_options.insert(key.to_owned(), value.to_owned());
            }
            "gw-priority" => {
                network.gateway_priority = value.parse().map_err(|_| format!("invalid gw-priority ({value})"))?;
            }
            "link-local-ip" => network.link_local.push(value.to_owned()),
            _ => return Err(format!("invalid field key {key}")),
        }
    }
    if network.name.is_empty() {
        return Err("network name/id is not specified".to_owned());
    }
    Ok(network)
}

/// Parses a flag's value as an IPv4 address.
pub(crate) fn parse_ipv4_address(text: &str) -> Result<Ipv4Addr, String> {
    text.parse().map_err(|_| format!("invalid IPv4 address: {text}"))
}

/// Parses a flag's value as an IPv6 address.
pub(crate) fn parse_ipv6_address(text: &str) -> Result<Ipv6Addr, String> {
    text.parse().map_err(|_| format!("invalid IPv6 address: {text}"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn network_flag_parses_short_and_long_forms() {
        assert_eq!(parse_network_spec("app").unwrap().name, "app");
        let long = parse_network_spec(
            "name=app,alias=db,alias=db2,ip=10.0.0.7,driver-opt=a=b,gw-priority=3,link-local-ip=fe80::7",
        )
        .unwrap();
        assert_eq!(long.aliases, ["db", "db2"]);
        assert_eq!(long.address, Some(Ipv4Addr::new(10, 0, 0, 7)));
        assert_eq!((long.gateway_priority, long.link_local), (3, vec!["fe80::7".to_owned()]));
        assert_eq!(parse_network_spec("name=foo,bar").unwrap_err(), "invalid field bar");
        assert_eq!(parse_network_spec("name=foo,x=y").unwrap_err(), "invalid field key x");
        assert_eq!(parse_network_spec("alias=foo").unwrap_err(), "network name/id is not specified");
        assert!(parse_network_spec("").is_err());
    }
}
