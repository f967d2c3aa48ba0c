//! Parses the exposed and published ports of a container create request, and picks one host port from each requested
//! range.

use std::net::IpAddr;
use std::sync::Arc;

use skep_common::port::{parse_exposed, parse_range};
use skep_net::{Net, PortMapping, PortProtocol, Sandbox};

use crate::docker::create::PortBinding;
use crate::docker::{Empty, Named};
use crate::error::{Error, Result};

/// The exposed ports, with ranges expanded.
///
/// # Errors
/// [`crate::ErrorKind::BadArgument`] if a port or port range cannot be parsed.
pub(crate) fn expand_exposed_ports(exposed_ports: &Named<Empty>) -> Result<Vec<String>> {
    let mut ports = Vec::new();
    for text in exposed_ports.names() {
        let (first_port, last_port, protocol) = parse_exposed(text)
            .ok_or_else(|| Error::bad_argument(format!("invalid range format for --expose: {text}")))?;
        ports.extend((first_port..=last_port).map(|port| format!("{port}/{protocol}")));
    }
    Ok(ports)
}

/// A port to be published.
#[derive(Debug, Clone, PartialEq, Eq)]
struct PortRequest {
    address: Option<IpAddr>,
    /// The first and last acceptable host port; `None` means any.
    host: Option<(u16, u16)>,
    container: u16,
    protocol: PortProtocol,
}

/// The published ports, each with a host port from its requested range.
///
/// # Errors
/// [`crate::ErrorKind::BadArgument`] for an invalid port binding. Also fails if the ports of existing containers cannot be read.
pub(crate) fn resolve_port_bindings(net: &Net, bindings: &Named<Option<Vec<PortBinding>>>) -> Result<Vec<PortMapping>> {
    let ports = parse_port_requests(bindings)?;
    let sandboxes = match ports.iter().any(|port| port.host.is_some_and(|(first, last)| first != last)) {
        true => net.sandboxes()?,
        false => Vec::new(),
    };
    Ok(ports.iter().map(|port| pick_host_port(port, &sandboxes)).collect())
}

/// Parses `PortBindings`. A port without bindings is published on any address and port.
fn parse_port_requests(port_bindings: &Named<Option<Vec<PortBinding>>>) -> Result<Vec<PortRequest>> {
    let default_binding = [PortBinding::default()];
    let mut ports = Vec::new();
    for (port_spec, bindings) in port_bindings.iter() {
        let bindings = bindings.as_deref().filter(|bindings| !bindings.is_empty()).unwrap_or(&default_binding);
        for binding in bindings {
            ports.push(parse_port_request(port_spec, binding)?);
        }
    }
    Ok(ports)
}

fn parse_port_request(port_spec: &str, binding: &PortBinding) -> Result<PortRequest> {
    let (container, _, protocol) = parse_exposed(port_spec)
        .filter(|(first, last_port, _)| first == last_port)
        .ok_or_else(|| Error::bad_argument(format!("invalid containerPort: {port_spec}")))?;
    let address = match binding.host_ip.as_str() {
        "" => None,
        text => {
            let invalid_ip_error = || Error::bad_argument(format!("invalid IP address: {text}"));
            Some(text.parse().map_err(|_| invalid_ip_error())?)
        }
    };
    let host = match binding.host_port.as_str() {
        "" | "0" => None,
        text => Some(parse_range(text).ok_or_else(|| Error::bad_argument(format!("invalid hostPort: {text}")))?),
    };
    Ok(PortRequest { address, host, container, protocol })
}

fn pick_host_port(port: &PortRequest, sandboxes: &[Arc<Sandbox>]) -> PortMapping {
    let is_port_free = |port_number: u16| {
        !sandboxes.iter().flat_map(|sandbox| &sandbox.ports).any(|bound_port| {
            bound_port.host_port == port_number
                && bound_port.protocol == port.protocol
                && port
                    .address
                    .is_none_or(|address| bound_port.host_ip.is_unspecified() || bound_port.host_ip == address)
        })
    };
    let host_port = port.host.map(|(first, last)| {
        (first..=last).find(|port_number| first == last || is_port_free(*port_number)).unwrap_or(first)
    });
    PortMapping { host_ip: port.address, host_port, container_port: port.container, protocol: port.protocol }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::net::Ipv4Addr;
    use std::path::PathBuf;

    use skep_net::{BoundPort, SandboxId};

    use super::*;

    #[test]
    fn exposed_port_range_expands_to_single_ports() {
        let exposed = [("80/tcp".to_owned(), Empty {}), ("90-91/udp".to_owned(), Empty {})].into_iter().collect();
        assert_eq!(expand_exposed_ports(&exposed).unwrap(), ["80/tcp", "90/udp", "91/udp"]);
    }

    #[test]
    fn empty_port_binding_requests_any_host_port() {
        let bindings = serde_json::from_str(r#"{"80/tcp":[],"81/tcp":null,"82/tcp":[{"HostPort":"8082"}]}"#).unwrap();
        let ports = parse_port_requests(&bindings).unwrap();
        assert_eq!(ports.iter().map(|port| port.host).collect::<Vec<_>>(), [None, None, Some((8082, 8082))]);
    }

    #[test]
    fn host_port_range_picks_first_free_port() {
        let bound = |host_port| BoundPort {
            host_ip: Ipv4Addr::UNSPECIFIED.into(),
            host_port,
            container_port: 80,
            protocol: PortProtocol::Tcp,
        };
        let other = Arc::new(Sandbox {
            id: SandboxId::new("0".repeat(64)).unwrap(),
            name: "other".to_owned(),
            namespace: PathBuf::new(),
            endpoints: Vec::new(),
            ports: vec![bound(8000), bound(8001)],
            dns: None,
        });
        let choose = |host_port: &str| {
            let binding = PortBinding { host_ip: String::new(), host_port: host_port.to_owned() };
            pick_host_port(&parse_port_request("80/tcp", &binding).unwrap(), std::slice::from_ref(&other)).host_port
        };
        assert_eq!(choose("8000-8010"), Some(8002));
        assert_eq!(choose("8000"), Some(8000));
        assert_eq!(choose(""), None);
        assert_eq!(choose("8000-8001"), Some(8000));
    }

    #[test]
    fn port_binding_with_invalid_address_or_port_is_rejected() {
        let refused = |key: &str, host_ip: &str, host_port: &str| {
            let binding = PortBinding { host_ip: host_ip.to_owned(), host_port: host_port.to_owned() };
            parse_port_request(key, &binding).unwrap_err().to_string()
        };
        assert_eq!(refused("80/tcp", "::g", ""), "invalid IP address: ::g");
        assert_eq!(refused("80/tcp", "", "x"), "invalid hostPort: x");
        assert_eq!(refused("x/tcp", "", ""), "invalid containerPort: x/tcp");
    }
}
