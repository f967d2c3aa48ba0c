//! Parses `--listen` and `--mode` of `api`, and `--metrics` of `agent`.

use std::net::SocketAddr;
use std::path::PathBuf;

use skep_engine::swarm::membership::metrics::MetricsAddress;

/// A listen address of the API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Address {
    /// The path of a socket.
    Unix(PathBuf),
    /// A local IP address and port.
    Tcp(SocketAddr),
}

/// `unix://PATH` or `tcp://ADDRESS:PORT`
pub(crate) fn parse_listen_address(text: &str) -> Result<Address, String> {
    match text.split_once("://") {
        Some(("unix", path)) if !path.is_empty() => Ok(Address::Unix(path.into())),
        Some(("tcp", address)) => {
            let tcp_address = address.parse().map(Address::Tcp);
            tcp_address.map_err(|_| format!("{address:?} is not an IP address with a port"))
        }
        Some(("fd", _)) => Err("fd:// is not needed: sockets passed by systemd are served automatically".to_owned()),
        _ => Err("expected unix://PATH or tcp://ADDRESS:PORT".to_owned()),
    }
}

/// Parses `ADDRESS:PORT` as Docker does, or any form that [`parse_listen_address`] accepts.
pub(crate) fn parse_metrics_address(text: &str) -> Result<MetricsAddress, String> {
    if let Ok(socket_addr) = text.parse() {
        return Ok(MetricsAddress::Tcp(socket_addr));
    }
    match parse_listen_address(text) {
        Ok(Address::Unix(path)) => Ok(MetricsAddress::Unix(path)),
        Ok(Address::Tcp(socket_addr)) => Ok(MetricsAddress::Tcp(socket_addr)),
        Err(_) => Err("expected an IP address with a port, or unix://PATH".to_owned()),
    }
}

/// The mode of a file, as chmod(1) takes it.
pub(crate) fn parse_socket_mode(text: &str) -> Result<u32, String> {
    let valid_mode = u32::from_str_radix(text, 8).ok().filter(|mode| *mode <= 0o777);
    valid_mode.ok_or_else(|| "expected an octal mode, such as 0660".to_owned())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn listen_flag_accepts_only_unix_and_tcp_addresses() {
        assert_eq!(parse_listen_address("unix:///run/docker.sock").unwrap(), Address::Unix("/run/docker.sock".into()));
        assert_eq!(parse_listen_address("tcp://0.0.0.0:2376").unwrap(), Address::Tcp("0.0.0.0:2376".parse().unwrap()));
        assert_eq!(parse_listen_address("tcp://[::1]:2376").unwrap(), Address::Tcp("[::1]:2376".parse().unwrap()));
        for wrong in ["/run/docker.sock", "unix://", "tcp://localhost:2376", "tcp://127.0.0.1", "fd://", "npipe://x"] {
            parse_listen_address(wrong).unwrap_err();
        }
    }

    #[test]
    fn metrics_flag_accepts_tcp_address_or_unix_socket() {
        let tcp = MetricsAddress::Tcp("127.0.0.1:9323".parse().unwrap());
        assert_eq!(
            [parse_metrics_address("127.0.0.1:9323").unwrap(), parse_metrics_address("tcp://127.0.0.1:9323").unwrap()],
            [tcp.clone(), tcp]
        );
        assert_eq!(parse_metrics_address("unix:///run/m.sock").unwrap(), MetricsAddress::Unix("/run/m.sock".into()));
        for wrong in ["9323", ":9323", "localhost:9323", "/run/m.sock", "unix://"] {
            parse_metrics_address(wrong).unwrap_err();
        }
    }

    #[test]
    fn socket_mode_flag_is_parsed_as_octal() {
        assert_eq!((parse_socket_mode("0660").unwrap(), parse_socket_mode("666").unwrap()), (0o660, 0o666));
        for wrong in ["", "rw", "0888", "4755"] {
            parse_socket_mode(wrong).unwrap_err();
        }
    }
}
