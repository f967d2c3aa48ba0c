//! Parses the `NetworkMode` and `EndpointsConfig` of a container create request.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use skep_net::interface_options::{INTERFACE_OPTION, SYSCTLS_OPTION, parse_interface_options};
use skep_runtime::config::{EndpointConfig, Link, NetworkMode};

use crate::docker::create::{CreateRequest, EndpointSettings};
use crate::docker::{Named, reject_unknown_fields};
use crate::error::{Error, Result};

/// Docker's default network.
const DEFAULT_BRIDGE: &str = "bridge";

/// Parses the network mode and endpoints. `leases` determines later which are on swarm networks.
///
/// # Errors
/// [`crate::ErrorKind::BadArgument`] for invalid network settings, [`crate::ErrorKind::NotSupported`] for unsupported ones.
pub(crate) fn parse_network_mode_and_endpoints(request: &CreateRequest) -> Result<(NetworkMode, Vec<EndpointConfig>)> {
    let mode = request.host_config.as_ref().map_or("", |host| host.network_mode.as_str());
    let no_endpoints = Named::default();
    let requested_endpoints =
        request.networking_config.as_ref().and_then(|config| config.endpoints_config.as_ref()).unwrap_or(&no_endpoints);
    if request.config.network_disabled == Some(true) {
        return Ok((NetworkMode::None, Vec::new()));
    }
    let links = request.host_config.as_ref().and_then(|host| host.links.clone().flatten()).unwrap_or_default();
    let links = links.iter().map(|text| parse_link(text)).collect::<Result<Vec<Link>>>()?;
    if let Some(exclusive_mode) = exclusive_network_mode(mode) {
        reject_links_with_shared_network(&exclusive_mode, &links)?;
        // Docker ignores the endpoints of a container that shares another's network.
        if !matches!(exclusive_mode, NetworkMode::Container(_)) && requested_endpoints.names().any(|name| name != mode)
        {
            return Err(Error::bad_argument(
                "conflicting options: cannot attach both user-defined and non-user-defined network-modes",
            ));
        }
        if requested_endpoints
            .iter()
            .any(|(_, settings)| settings.aliases.as_ref().is_some_and(|aliases| !aliases.is_empty()))
        {
            return Err(aliases_unsupported_error());
        }
        return Ok((exclusive_mode, Vec::new()));
    }
    // `inspect` shows `none` as the only endpoint after the container was disconnected from its last network.
    if requested_endpoints.names().eq(["none"]) {
        return Ok((NetworkMode::None, Vec::new()));
    }
    let mut endpoints = Vec::new();
    let is_default_network = matches!(mode, "" | "default" | DEFAULT_BRIDGE);
    // As in Docker, `NetworkMode` selects the network to join only if the request lists no endpoints.
    if requested_endpoints.is_empty() && !is_default_network {
        endpoints.push(to_endpoint_config(mode, &EndpointSettings::default())?);
    }
    for (name, settings) in requested_endpoints.iter() {
        if exclusive_network_mode(name).is_some() {
            return Err(Error::bad_argument(
                "conflicting options: cannot attach both user-defined and non-user-defined network-modes",
            ));
        }
        endpoints.push(to_endpoint_config(name, settings)?);
    }
    // The network named by `NetworkMode` gets eth0.
    endpoints.sort_by_key(|endpoint| endpoint.network != mode);
    let mac = request.config.mac_address.as_ref().filter(|mac| !mac.is_empty());
    if endpoints.is_empty() && (mac.is_some() || !links.is_empty()) {
        endpoints.push(EndpointConfig { network: DEFAULT_BRIDGE.to_owned(), ..EndpointConfig::default() });
    }
    if let Some(first_endpoint) = endpoints.first_mut() {
        first_endpoint.mac = first_endpoint.mac.take().or(mac.cloned());
        // Docker's client sends links both in `HostConfig` and in the endpoint settings.
        first_endpoint
            .links
            .extend(links.into_iter().filter(|link| !first_endpoint.links.contains(link)).collect::<Vec<_>>());
    }
    Ok((NetworkMode::Endpoints, endpoints))
}

/// Parses a network mode that rules out attaching to networks, such as `container:NAME`; `None` for any other mode.
fn exclusive_network_mode(mode: &str) -> Option<NetworkMode> {
    match mode {
        "host" => Some(NetworkMode::Host),
        "none" => Some(NetworkMode::None),
        name => name.strip_prefix("container:").map(|container_name| NetworkMode::Container(container_name.to_owned())),
    }
}

/// Parses a link written as `CONTAINER[:ALIAS]`, or as `/CONTAINER:/OWN/ALIAS`, the form that `inspect` shows.
fn parse_link(text: &str) -> Result<Link> {
    let format_error = || Error::bad_argument(format!("bad format for links: {text}"));
    let (container, alias) = match text.split(':').collect::<Vec<_>>().as_slice() {
        [name] if !name.is_empty() => (*name, *name),
        [name, alias] if !name.is_empty() && !alias.is_empty() => (*name, *alias),
        _ => return Err(format_error()),
    };
    let alias = if alias.starts_with('/') { alias.rsplit('/').next().unwrap_or_default() } else { alias };
    Ok(Link { container: container.trim_start_matches('/').to_owned(), alias: alias.to_owned() })
}

fn reject_links_with_shared_network(mode: &NetworkMode, links: &[Link]) -> Result<()> {
    let name = match mode {
        NetworkMode::Host => "host type networking",
        NetworkMode::Container(_) => "container type network",
        NetworkMode::None | NetworkMode::Endpoints => return Ok(()),
    };
    match links {
        [] => Ok(()),
        _ => Err(Error::bad_argument(format!(
            "conflicting options: {name} can't be used with links. This would result in undefined behavior"
        ))),
    }
}

fn aliases_unsupported_error() -> Error {
    Error::bad_argument("network-scoped alias is supported only for containers in user defined networks")
}

/// Converts Docker's endpoint settings for a network to the runtime's.
///
/// # Errors
/// [`crate::ErrorKind::BadArgument`] for an invalid endpoint setting, [`crate::ErrorKind::NotSupported`] for an unsupported one.
pub(crate) fn to_endpoint_config(name: &str, settings: &EndpointSettings) -> Result<EndpointConfig> {
    let network = if matches!(name, "" | "default") { DEFAULT_BRIDGE } else { name };
    reject_unknown_fields(&settings.other)?;
    let (interface, sysctls) = parse_interface_options(settings.driver_opts.clone().unwrap_or_default())?;
    let addresses = settings.ipam_config.clone().unwrap_or_default();
    let aliases = settings.aliases.clone().unwrap_or_default();
    if network == DEFAULT_BRIDGE && !aliases.is_empty() {
        return Err(aliases_unsupported_error());
    }
    let none_if_empty = |text: &Option<String>| text.clone().filter(|text| !text.is_empty());
    let (ipv4, ipv6) = (none_if_empty(&addresses.ipv4_address), none_if_empty(&addresses.ipv6_address));
    if network == DEFAULT_BRIDGE && (ipv4.is_some() || ipv6.is_some()) {
        return Err(Error::bad_argument(
            "invalid config for network bridge: user specified IP address is supported on user defined networks only",
        ));
    }
    let invalid_address_error =
        |family: &str, text: &str| Error::bad_argument(format!("invalid {family} address: {text}"));
    Ok(EndpointConfig {
        network: network.to_owned(),
        address: ipv4.map(|text| text.parse().map_err(|_| invalid_address_error("IPv4", &text))).transpose()?,
        ipv6_address: ipv6.map(|text| text.parse().map_err(|_| invalid_address_error("IPv6", &text))).transpose()?,
        link_local: addresses
            .link_local_ips
            .iter()
            .flatten()
            .map(|text| parse_link_local_address(text))
            .collect::<Result<_>>()?,
        interface,
        sysctls,
        mac: Some(settings.mac_address.clone()).filter(|mac| !mac.is_empty() && !is_generated_mac(settings)),
        driver_options: settings.driver_opts.clone().unwrap_or_default(),
        aliases,
        links: settings.links.iter().flatten().map(|text| parse_link(text)).collect::<Result<_>>()?,
        gateway_priority: settings.gw_priority.unwrap_or(0),
        ..EndpointConfig::default()
    })
}

/// Whether the settings were copied from `inspect`, with a MAC address that was derived from the IP address. Reusing that MAC address would
/// collide with the next container that gets the IP address.
fn is_generated_mac(settings: &EndpointSettings) -> bool {
    settings.ip_address.parse::<Ipv4Addr>().is_ok_and(|address| {
        let [a, b, c, d] = address.octets();
        settings.mac_address.eq_ignore_ascii_case(&format!("02:42:{a:02x}:{b:02x}:{c:02x}:{d:02x}"))
    })
}

/// Accepts only link-local addresses: any other could be another container's.
fn parse_link_local_address(text: &str) -> Result<IpAddr> {
    match text.parse() {
        Ok(IpAddr::V4(address)) if address.is_link_local() => Ok(address.into()),
        Ok(IpAddr::V6(address)) if address.is_unicast_link_local() => Ok(address.into()),
        _ => Err(Error::bad_argument(format!("invalid link-local IP address: {text}"))),
    }
}

/// The driver options requested for an endpoint, as `inspect` shows them.
pub(crate) fn to_docker_driver_options(endpoint: &EndpointConfig) -> Option<BTreeMap<String, String>> {
    if !endpoint.driver_options.is_empty() {
        return Some(endpoint.driver_options.clone());
    }
    let sysctls: Vec<String> = endpoint.sysctls.iter().map(|(name, value)| format!("{name}={value}")).collect();
    let options =
        [(INTERFACE_OPTION, endpoint.interface.clone().unwrap_or_default()), (SYSCTLS_OPTION, sysctls.join(","))];
    let non_empty = options.into_iter().filter(|(_, value)| !value.is_empty());
    let non_empty: BTreeMap<String, String> = non_empty.map(|(name, value)| (name.to_owned(), value)).collect();
    (!non_empty.is_empty()).then_some(non_empty)
}

/// The mode's name, for the warning about discarded ports.
pub(crate) fn network_mode_name(mode: &NetworkMode) -> &'static str {
    match mode {
        NetworkMode::Host => "host",
        NetworkMode::None => "none",
        NetworkMode::Container(_) => "container",
        NetworkMode::Endpoints => DEFAULT_BRIDGE,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn read(mode: &str, endpoints: &str) -> Result<(NetworkMode, Vec<String>)> {
        let body = format!(
            r#"{{"HostConfig":{{"NetworkMode":"{mode}"}},"NetworkingConfig":{{"EndpointsConfig":{endpoints}}}}}"#
        );
        let (mode, endpoints) = parse_network_mode_and_endpoints(&serde_json::from_str(&body).unwrap())?;
        Ok((mode, endpoints.into_iter().map(|endpoint| endpoint.network).collect()))
    }

    #[test]
    fn network_mode_selects_first_container_endpoint() {
        assert_eq!(read("default", "{}").unwrap(), (NetworkMode::Endpoints, vec![]));
        assert_eq!(read("default", r#"{"default":{}}"#).unwrap().1, ["bridge"]);
        assert_eq!(read("app", "{}").unwrap().1, ["app"]);
        assert_eq!(read("app", r#"{"db":{},"app":{}}"#).unwrap().1, ["app", "db"]);
        assert_eq!(read("default", r#"{"app":{}}"#).unwrap().1, ["app"]);
        assert_eq!(read("container:x", "{}").unwrap().0, NetworkMode::Container("x".to_owned()));
    }

    #[test]
    fn legacy_links_apply_to_first_network_and_fail_with_host_mode() {
        let read = |mode: &str| {
            let endpoints = r#"{"EndpointsConfig":{"app":{"Links":["db"]}}}"#;
            let networks = if mode == "app" { endpoints } else { "{}" };
            let links = r#"["db","/redis:/web/cache"]"#;
            let body =
                format!(r#"{{"HostConfig":{{"NetworkMode":"{mode}","Links":{links}}},"NetworkingConfig":{networks}}}"#);
            parse_network_mode_and_endpoints(&serde_json::from_str(&body).unwrap())
        };
        let link = |container: &str, alias: &str| Link { container: container.to_owned(), alias: alias.to_owned() };
        for (mode, network) in [("default", "bridge"), ("app", "app")] {
            let (_, endpoints) = read(mode).unwrap();
            assert_eq!(endpoints[0].network, network);
            assert_eq!(endpoints[0].links, [link("db", "db"), link("redis", "cache")]);
        }
        let error = read("host").unwrap_err().to_string();
        assert!(error.contains("host type networking can't be used with links"), "{error}");
    }

    #[test]
    fn endpoint_settings_parse_ifname_sysctls_and_link_local_addresses() {
        let settings = r#"{
            "IPAMConfig": {"LinkLocalIPs": ["169.254.34.68", "fe80::3468"]},
            "DriverOpts": {
                "com.docker.network.endpoint.ifname": "lan0",
                "com.docker.network.endpoint.sysctls": "net.ipv4.conf.IFNAME.forwarding=1,net.ipv6.conf.IFNAME.accept_ra=2"
            }
        }"#;
        let settings: EndpointSettings = serde_json::from_str(settings).unwrap();
        let read = to_endpoint_config("app", &settings).unwrap();
        assert_eq!((read.interface.as_deref(), read.link_local.len()), (Some("lan0"), 2));
        assert_eq!(read.sysctls["net.ipv4.conf.IFNAME.forwarding"], "1");
        assert_eq!(to_docker_driver_options(&read), settings.driver_opts);
        assert_eq!(to_docker_driver_options(&EndpointConfig::default()), None);
    }

    #[test]
    fn invalid_endpoint_config_is_rejected_with_docker_message() {
        for (mode, endpoints, expected) in [
            ("host", r#"{"app":{}}"#, "cannot attach both user-defined and non-user-defined network-modes"),
            ("app", r#"{"app":{},"host":{}}"#, "cannot attach both user-defined and non-user-defined network-modes"),
            ("default", r#"{"default":{"Aliases":["x"]}}"#, "only for containers in user defined networks"),
            ("host", r#"{"host":{"Aliases":["x"]}}"#, "only for containers in user defined networks"),
            ("bridge", r#"{"bridge":{"IPAMConfig":{"IPv4Address":"1.2.3.4"}}}"#, "on user defined networks only"),
            ("app", r#"{"app":{"IPAMConfig":{"IPv6Address":"10.0.0.1"}}}"#, "invalid IPv6 address: 10.0.0.1"),
            ("app", r#"{"app":{"Links":["x:y:z"]}}"#, "bad format for links: x:y:z"),
            (
                "app",
                r#"{"app":{"DriverOpts":{"com.docker.network.endpoint.sysctls":"net.ipv4.conf.eth0.forwarding=1"}}}"#,
                "unrecognised network interface sysctl 'net.ipv4.conf.eth0.forwarding=1'",
            ),
            (
                "app",
                r#"{"app":{"IPAMConfig":{"LinkLocalIPs":["10.0.0.1"]}}}"#,
                "invalid link-local IP address: 10.0.0.1",
            ),
            ("app", r#"{"app":{"Bandwidth":5}}"#, "Bandwidth is not supported: 5"),
        ] {
            let error = read(mode, endpoints).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
