//! Parses the addresses of remote log drivers: `tcp://logs.example.com:514`, `unix:///run/log.sock`.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};

/// The address of a log collector.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Address {
    Udp(Host),
    Tcp(Host),
    /// TCP, with TLS over it.
    Tls(Host),
    /// A Unix stream socket.
    Unix(PathBuf),
    /// A Unix datagram socket.
    Unixgram(PathBuf),
}

/// A remote host and port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Host {
    /// The log collector's host name or IP address.
    pub(super) name: String,
    pub(super) port: u16,
}

impl Address {
    /// Parses the value of `option`. Without a default `port`, the value must include one.
    ///
    /// # Errors
    /// The address is invalid.
    pub(super) fn parse(option: &str, text: &str, port: Option<u16>) -> Result<Self> {
        let invalid_error = || {
            Error::InvalidConfig(match port {
                Some(_) => format!("{option} should be in form proto://address, got {text}"),
                None => format!("please provide {option} as proto://host:port"),
            })
        };
        let (protocol, location) = text.split_once("://").ok_or_else(invalid_error)?;
        let parse_host = || Host::parse(location, port).ok_or_else(invalid_error);
        Ok(match protocol {
            "udp" => Self::Udp(parse_host()?),
            "tcp" => Self::Tcp(parse_host()?),
            "tcp+tls" => Self::Tls(parse_host()?),
            "unix" if location.starts_with('/') => Self::Unix(location.into()),
            "unixgram" if location.starts_with('/') => Self::Unixgram(location.into()),
            _ => return Err(invalid_error()),
        })
    }
}

impl Host {
    /// Reads `NAME[:PORT]`; an IPv6 address is in brackets.
    pub(super) fn parse(text: &str, default_port: Option<u16>) -> Option<Self> {
        let text = text.split('/').next().unwrap_or_default();
        let (name, port) = match text.strip_prefix('[') {
            Some(after_bracket) => {
                let (address, port) = after_bracket.split_once(']')?;
                (address, if port.is_empty() { None } else { Some(port.strip_prefix(':')?) })
            }
            None => text.rsplit_once(':').map_or((text, None), |(name, port)| (name, Some(port))),
        };
        let port = port.map_or(default_port, |port| port.parse().ok())?;
        (!name.is_empty() && !name.contains(|c: char| c.is_whitespace())).then(|| Self { name: name.to_owned(), port })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn remote_log_addresses_are_parsed() {
        let read = |text| Address::parse("syslog-address", text, Some(514)).map_err(|error| error.to_string());
        let host = |name: &str, port| Host { name: name.to_owned(), port };
        for (text, expected) in [
            ("udp://10.0.0.1:1514", Address::Udp(host("10.0.0.1", 1514))),
            ("tcp://logs.example.com", Address::Tcp(host("logs.example.com", 514))),
            ("tcp+tls://[fd00::1]:6514/", Address::Tls(host("fd00::1", 6514))),
            ("tcp://[fd00::1]", Address::Tcp(host("fd00::1", 514))),
            ("unix:///dev/log", Address::Unix("/dev/log".into())),
            ("unixgram:///dev/log", Address::Unixgram("/dev/log".into())),
        ] {
            assert_eq!(read(text), Ok(expected), "{text}");
        }
        for bad in
            ["", "10.0.0.1:514", "http://a", "tcp://", "tcp://a:port", "tcp://a:99999", "unix://log", "tcp://[::1"]
        {
            let message = format!("syslog-address should be in form proto://address, got {bad}");
            assert_eq!(read(bad), Err(message), "{bad}");
        }
        assert!(Address::parse("gelf-address", "udp://a", None).is_err());
    }
}
