//! Published ports: `[[IP:][HOST[-RANGE]]:]CONTAINER[-RANGE][/PROTOCOL]`, and the long form of services.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use skep_common::port::{PortProtocolError, parse_exposed, parse_range, split_protocol};
use skep_engine::docker::service::PortConfig;
use skep_net::PortProtocol;

use super::csv;

fn parse_host_ip(text: &str) -> Result<IpAddr, String> {
    text.parse().map_err(|_| format!("invalid IP address: {text}"))
}

/// One published port, before a range of host ports is narrowed to one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PortSpec {
    /// Address to publish on.
    pub host_ip: Option<IpAddr>,
    /// First and last possible host port; `None` for any.
    pub host: Option<(u16, u16)>,
    /// Port in the container.
    pub container: u16,
    /// The port's transport protocol.
    pub protocol: PortProtocol,
}

/// A port or port range, such as `80` or `8000-8010`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Range(u16, u16);

impl fmt::Display for Range {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0 == self.1 { write!(formatter, "{}", self.0) } else { write!(formatter, "{}-{}", self.0, self.1) }
    }
}

fn parse_port_range(text: &str) -> Option<Range> {
    parse_range(text).map(|(first, last)| Range(first, last))
}

/// Splits a port specification into its IP address, host port and container port.
fn split_port_spec(spec: &str) -> Result<(Option<&str>, &str, &str), String> {
    if let Some(rest) = spec.strip_prefix('[') {
        let (address, ports) = rest.split_once("]:").ok_or_else(|| format!("invalid IP address: {spec}"))?;
        return match ports.split_once(':') {
            Some((host, container)) => Ok((Some(address), host, container)),
            None => Err(format!("invalid port specification: {spec:?}")),
        };
    }
    match *spec.split(':').collect::<Vec<_>>().as_slice() {
        [container] => Ok((None, "", container)),
        [host, container] => Ok((None, host, container)),
        [address, host, container] => Ok((Some(address), host, container)),
        _ => Err(format!("invalid port specification: {spec:?}")),
    }
}

/// One `-p` of `run`: a single port, or several for a range.
pub(crate) fn parse_published_ports(spec: &str) -> Result<Vec<PortSpec>, String> {
    let (address, host_text, container) = split_port_spec(spec)?;
    let (container, protocol_text) = split_protocol(container);
    if container.is_empty() {
        return Err(format!("no port specified: {spec}<empty>"));
    }
    let Range(first_port, last_port) = parse_port_range(container)
        .filter(|range| range.0 > 0)
        .ok_or_else(|| format!("invalid containerPort: {container}"))?;
    let protocol: PortProtocol = protocol_text.parse().map_err(|error: PortProtocolError| error.to_string())?;
    let host_ip = match address {
        None | Some("") => None,
        Some(text) => Some(parse_host_ip(text)?),
    };
    let host = match host_text {
        "" => None,
        text => Some(parse_port_range(text).ok_or_else(|| format!("invalid hostPort: {text}"))?),
    };
    let port_pairs = pair_port_ranges(host, Range(first_port, last_port))?.into_iter();
    Ok(port_pairs
        .map(|(host, container)| PortSpec {
            host_ip,
            host: host.map(|Range(first_host_port, last_host_port)| (first_host_port, last_host_port)),
            container,
            protocol,
        })
        .collect())
}

/// Pairs each container port with the host ports that it may use.
fn pair_port_ranges(
    host_range: Option<Range>,
    Range(first_port, last_port): Range,
) -> Result<Vec<(Option<Range>, u16)>, String> {
    let host_range = host_range.filter(|range| *range != Range(0, 0));
    if let Some(host_range) = host_range
        && last_port - first_port != host_range.1 - host_range.0
        && first_port != last_port
    {
        return Err(format!(
            "invalid ranges specified for container and host Ports: {} and {host_range}",
            Range(first_port, last_port)
        ));
    }
    let port_pairs = (first_port..=last_port).map(|port| {
        let host_range = host_range.map(|Range(first_host_port, last_host_port)| match first_port == last_port {
            true => Range(first_host_port, last_host_port),
            false => Range(first_host_port + (port - first_port), first_host_port + (port - first_port)),
        });
        (host_range, port)
    });
    Ok(port_pairs.collect())
}

/// A local port forwarded to a task's port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Forward {
    /// The address to listen on; port 0 picks any free port.
    pub listen: SocketAddr,
    /// The port in the container.
    pub port: u16,
}

/// One port of `service port-forward`: `[ADDRESS:][LOCAL:]PORT`. The address defaults to 127.0.0.1.
pub(crate) fn parse_port_forward(spec: &str) -> Result<Forward, String> {
    let mut parts = spec.rsplitn(3, ':');
    let parse_port = |text: &str| text.parse::<u16>().map_err(|_| format!("invalid port: {text:?}"));
    let port = parts.next().map(parse_port).transpose()?.filter(|port| *port > 0);
    let port = port.ok_or_else(|| format!("invalid port: {spec:?}"))?;
    let local_port = match parts.next() {
        Some("") => 0,
        Some(text) => parse_port(text)?,
        None => port,
    };
    let address = match parts.next() {
        Some(text) => {
            let address_text = text.strip_prefix('[').and_then(|text| text.strip_suffix(']')).unwrap_or(text);
            address_text.parse().map_err(|_| format!("invalid IP address: {text}"))?
        }
        None => IpAddr::from(Ipv4Addr::LOCALHOST),
    };
    Ok(Forward { listen: SocketAddr::new(address, local_port), port })
}

/// `80`, `80/udp` or `8000-8010/tcp` of `--expose` and of an image.
pub(crate) fn parse_exposed_port_range(spec: &str) -> Result<Vec<(u16, PortProtocol)>, String> {
    let ports = parse_exposed(spec).ok_or_else(|| format!("invalid range format for --expose: {spec}"))?;
    let (first_port, last_port, protocol) = ports;
    Ok((first_port..=last_port).map(|port| (port, protocol)).collect())
}

/// One `--publish` of a service, short or long.
pub(crate) fn parse_service_ports(spec: &str) -> Result<Vec<PortConfig>, String> {
    if !spec.contains('=') {
        return parse_short_service_ports(spec);
    }
    let mut port = PortConfig::default();
    let (mut host_ports, mut target_ports) = (None, None);
    for field in csv::split_csv_fields(spec)? {
        let lowercase_field = field.to_ascii_lowercase();
        let (key, value) = lowercase_field
            .split_once('=')
            .filter(|(key, _)| !key.is_empty())
            .ok_or_else(|| format!("invalid field {field}"))?;
        match key {
            "protocol" => {
                let protocol = match value {
                    "" => PortProtocol::Tcp,
                    text => text.parse().map_err(|_| format!("invalid protocol value {value}"))?,
                };
                port.protocol = Some(protocol.to_string());
            }
            "mode" => {
                if !matches!(value, "ingress" | "host") {
                    return Err(format!("invalid publish mode value {value}"));
                }
                port.publish_mode = Some(value.to_owned());
            }
            "source" => {
                if !matches!(value, "client" | "masquerade") {
                    return Err(format!("invalid source value {value}: must be client or masquerade"));
                }
                port.source = Some(value.to_owned());
            }
            "host_ip" => port.host_ip = Some(parse_host_ip(value)?.to_string()),
            "target" => target_ports = Some(parse_port_field("target", value)?),
            "published" => host_ports = Some(parse_port_field("published", value)?),
            _ => return Err(format!("invalid field key {key}")),
        }
    }
    let target_ports = target_ports.filter(|range| range.0 > 0).ok_or("missing mandatory field 'target'")?;
    let mut ports = Vec::new();
    for (host_range, container) in pair_port_ranges(host_ports, target_ports)? {
        for host_port in expand_host_port_range(host_range) {
            let published_port = host_ports.is_some().then_some(u32::from(host_port));
            ports.push(PortConfig { target_port: Some(container.into()), published_port, ..port.clone() });
        }
    }
    Ok(ports)
}

fn parse_port_field(field: &str, value: &str) -> Result<Range, String> {
    if value.contains('-') && !value.starts_with('-') {
        let ports = parse_port_range(value).filter(|range| range.0 > 0);
        return ports.ok_or_else(|| format!("invalid {field} port ({value}): a range is LOW-HIGH, within 1-65535"));
    }
    let invalid_port_error = |reason| format!("invalid {field} port ({value}): value must be an integer: {reason}");
    match value.parse::<u64>() {
        Ok(port) if port <= 65535 => Ok(Range(port as u16, port as u16)),
        Ok(_) => Err(invalid_port_error("value out of range")),
        Err(_) => Err(invalid_port_error("invalid syntax")),
    }
}

/// The host ports to publish. A service publishes every port of a range, and port 0 means any port.
fn expand_host_port_range(host_range: Option<Range>) -> std::ops::RangeInclusive<u16> {
    host_range.map_or(0..=0, |Range(low, high)| low..=high)
}

fn parse_short_service_ports(spec: &str) -> Result<Vec<PortConfig>, String> {
    let ports = parse_published_ports(spec)?.into_iter().flat_map(|port| {
        expand_host_port_range(port.host.map(|(low, high)| Range(low, high))).map(move |host_port| PortConfig {
            protocol: Some(port.protocol.to_string()),
            target_port: Some(port.container.into()),
            published_port: Some(host_port.into()),
            host_ip: port.host_ip.map(|address| address.to_string()),
            ..PortConfig::default()
        })
    });
    Ok(ports.collect())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    type Expected<'a> = (Option<&'a str>, Option<(u16, u16)>, u16, PortProtocol);

    fn check(spec: &str, expected: &[Expected<'_>]) {
        let expected: Vec<PortSpec> = expected
            .iter()
            .map(|(ip, host, container, protocol)| PortSpec {
                host_ip: ip.map(|ip| ip.parse().unwrap()),
                host: *host,
                container: *container,
                protocol: *protocol,
            })
            .collect();
        assert_eq!(parse_published_ports(spec).unwrap(), expected, "{spec}");
    }

    #[test]
    fn port_forward_listens_on_loopback_by_default() {
        let check = |spec: &str, listen: &str| {
            assert_eq!(parse_port_forward(spec).unwrap().listen, listen.parse().unwrap(), "{spec}")
        };
        check("80", "127.0.0.1:80");
        check("8080:80", "127.0.0.1:8080");
        check(":80", "127.0.0.1:0");
        check("0.0.0.0:8080:80", "0.0.0.0:8080");
        check("[::1]:8080:80", "[::1]:8080");
        assert_eq!(parse_port_forward("8080:80").unwrap().port, 80);
        for (spec, expected) in
            [("", "invalid port"), ("0", "invalid port"), ("x:80", "invalid port"), ("h:1:2", "invalid IP address")]
        {
            assert!(parse_port_forward(spec).unwrap_err().contains(expected), "{spec}");
        }
    }

    #[test]
    fn publish_flag_parses_short_form() {
        use PortProtocol::{Tcp, Udp};
        check("80", &[(None, None, 80, Tcp)]);
        check("8080:80", &[(None, Some((8080, 8080)), 80, Tcp)]);
        check("127.0.0.1:8080:80/udp", &[(Some("127.0.0.1"), Some((8080, 8080)), 80, Udp)]);
        check("[::1]:8080:80", &[(Some("::1"), Some((8080, 8080)), 80, Tcp)]);
        check("127.0.0.1::80", &[(Some("127.0.0.1"), None, 80, Tcp)]);
        check("0:80", &[(None, None, 80, Tcp)]);
        check("8000-8001:80-81", &[(None, Some((8000, 8000)), 80, Tcp), (None, Some((8001, 8001)), 81, Tcp)]);
        check("8000-8010:80", &[(None, Some((8000, 8010)), 80, Tcp)]);
    }

    #[test]
    fn invalid_publish_flag_is_rejected_with_docker_message() {
        for (spec, expected) in [
            ("foo", "invalid containerPort: foo"),
            ("99999:80", "invalid hostPort: 99999"),
            ("x:80:80", "invalid IP address: x"),
            ("80/foo", "invalid proto: foo"),
            ("", "no port specified: <empty>"),
            ("1-3:80-81", "invalid ranges specified for container and host Ports: 80-81 and 1-3"),
            ("90-80", "invalid containerPort: 90-80"),
            ("0", "invalid containerPort: 0"),
        ] {
            assert_eq!(parse_published_ports(spec).unwrap_err(), expected, "{spec}");
        }
        for spec in ["[::1]:80", "[::1", "[::g]:80:80"] {
            assert!(parse_published_ports(spec).is_err(), "{spec}");
        }
    }

    #[test]
    fn service_publish_flag_parses_short_and_long_forms() {
        let port = parse_service_ports("target=80,published=8080,mode=host,protocol=udp").unwrap();
        assert_eq!(
            port,
            [PortConfig {
                target_port: Some(80),
                published_port: Some(8080),
                publish_mode: Some("host".to_owned()),
                protocol: Some("udp".to_owned()),
                ..PortConfig::default()
            }]
        );
        assert_eq!(parse_service_ports("8080:80").unwrap()[0].published_port, Some(8080));
        assert_eq!(parse_service_ports("8080-8081:80-81").unwrap().len(), 2);
        for spec in ["127.0.0.1:8080:80", "target=80,published=8080,host_ip=127.0.0.1"] {
            assert_eq!(parse_service_ports(spec).unwrap()[0].host_ip.as_deref(), Some("127.0.0.1"), "{spec}");
        }
        assert_eq!(parse_service_ports("0.0.0.0:8080:80").unwrap()[0].host_ip.as_deref(), Some("0.0.0.0"));
        for (spec, expected) in [
            ("published=80", "missing mandatory field 'target'"),
            ("target=80,mode=x", "invalid publish mode value x"),
            ("target=80,protocol=x", "invalid protocol value x"),
            ("target=x", "invalid target port (x): value must be an integer: invalid syntax"),
            ("target=70000", "invalid target port (70000): value must be an integer: value out of range"),
            ("target=80,host_ip=1", "invalid IP address: 1"),
            ("1:80:80", "invalid IP address: 1"),
            ("target=80,foo", "invalid field foo"),
        ] {
            assert_eq!(parse_service_ports(spec).unwrap_err(), expected, "{spec}");
        }
    }

    #[test]
    fn publish_long_form_accepts_same_port_ranges_as_short_form() {
        for (host, target) in [("8000-8010", "80-90"), ("0", "80-81"), ("1-3", "80-81"), ("1-3", "80"), ("1", "80-81")]
        {
            let long = parse_service_ports(&format!("published={host},target={target},protocol=udp"));
            assert_eq!(long, parse_service_ports(&format!("{host}:{target}/udp")));
        }
        assert_eq!(
            parse_service_ports("target=80-81,mode=host").unwrap()[1..],
            parse_service_ports("target=81,mode=host").unwrap()[..]
        );
        for spec in ["target=81-80", "target=0-1", "target=1-65536"] {
            assert!(parse_service_ports(spec).unwrap_err().contains("LOW-HIGH"), "{spec}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn port_flag_parsers_never_panic(spec in "[0-9a-z:./=,-]{0,20}") {
            parse_published_ports(&spec).ok();
            parse_service_ports(&spec).ok();
            parse_exposed_port_range(&spec).ok();
        }
    }
}
