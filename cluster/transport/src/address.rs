//! Parses the addresses that users give. Host names are resolved from the hosts file only: a static binary has no
//! resolver.

use std::net::{IpAddr, SocketAddr, UdpSocket};

use super::WireError;

const HOSTS: &str = "/etc/hosts";

/// Parses `IP`, `IP:PORT`, `[IP6]:PORT`, or the same with a name from the hosts file. The port defaults to `default_port`.
///
/// # Errors
/// If `text` is neither an IP address nor a name in the hosts file.
pub fn parse(text: &str, default_port: u16) -> Result<SocketAddr, WireError> {
    let hosts_file = std::fs::read_to_string(HOSTS).unwrap_or_default();
    parse_with_hosts_file(text, default_port, &hosts_file)
}

/// Joins a host and a port, with brackets around IPv6.
pub fn join_host_port(host: IpAddr, port: u16) -> String {
    SocketAddr::new(host, port).to_string()
}

/// The source address that this host uses to reach `target`. Connecting a datagram socket sends no packets and does not block.
///
/// # Errors
/// If there is no route to `target`.
pub fn address_towards(target: SocketAddr) -> std::io::Result<IpAddr> {
    let wildcard_addr: SocketAddr = if target.is_ipv4() { ([0, 0, 0, 0], 0).into() } else { ([0u16; 8], 0).into() };
    let socket = UdpSocket::bind(wildcard_addr)?;
    socket.connect(target)?;
    Ok(socket.local_addr()?.ip())
}

fn parse_with_hosts_file(text: &str, default_port: u16, hosts_file: &str) -> Result<SocketAddr, WireError> {
    if let Ok(address) = text.parse::<SocketAddr>() {
        return Ok(address);
    }
    if let Ok(ip) = text.parse::<IpAddr>() {
        return Ok(SocketAddr::new(ip, default_port));
    }
    let invalid_address = || WireError::Address(text.to_owned());
    let (name, port) = match text.rsplit_once(':') {
        Some((name, port)) => (name, port.parse().map_err(|_| invalid_address())?),
        None => (text, default_port),
    };
    let ip = resolve_from_hosts(name, hosts_file).ok_or_else(invalid_address)?;
    Ok(SocketAddr::new(ip, port))
}

fn resolve_from_hosts(name: &str, hosts_file: &str) -> Option<IpAddr> {
    hosts_file.lines().find_map(|line| {
        let mut fields = line.split('#').next()?.split_whitespace();
        let ip = fields.next()?.parse().ok()?;
        fields.any(|alias| alias.eq_ignore_ascii_case(name)).then_some(ip)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manager_address_accepts_ips_and_hosts_file_names_only() {
        let hosts = "127.0.0.1 localhost\n10.0.0.7 manager1 m1 # first\n";
        let check = |text: &str| parse_with_hosts_file(text, 2377, hosts).map(|a| a.to_string()).ok();
        assert_eq!(check("10.1.2.3").as_deref(), Some("10.1.2.3:2377"));
        assert_eq!(check("10.1.2.3:99").as_deref(), Some("10.1.2.3:99"));
        assert_eq!(check("[fd00::1]:99").as_deref(), Some("[fd00::1]:99"));
        assert_eq!(check("m1:99").as_deref(), Some("10.0.0.7:99"));
        assert_eq!(check("first"), None);
        assert_eq!(check("example.com:2377"), None);
        assert_eq!(check("m1:x"), None);
    }
}
