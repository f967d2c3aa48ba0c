//! The settings for serving behind a front: a CDN or an HTTP load balancer.

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::{normalize_path, values};

/// The maximum number of trusted networks. Each request's peer address is compared with all of them.
const NETWORKS_MAX: usize = 512;
const HEALTH_PATH_BYTES_MAX: usize = 256;
/// Headers that cannot supply the client's IP address. The proxy reads these itself, and none holds a bare address.
const UNSUITABLE_HEADERS: [&str; 7] =
    ["host", "forwarded", "cookie", "authorization", "x-forwarded-host", "x-forwarded-port", "x-forwarded-proto"];

/// Which peers are trusted to report the client's address, and the health check path that a load balancer polls.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FrontSettings {
    /// The peers whose forwarding headers are trusted.
    pub trusted_from: Vec<IpNet>,
    /// The header with the client's address, in lower case. `None` stands for `X-Forwarded-For`.
    pub client_ip_header: Option<String>,
    /// The path that the proxy answers itself, for every host.
    pub health_path: Option<String>,
}

impl FrontSettings {
    /// Parses the flags for running behind a CDN or load balancer. An empty string disables a setting.
    ///
    /// # Errors
    /// The invalid flag, and the remedy.
    pub fn parse(trusted_from: &[String], client_ip_header: &str, health_path: &str) -> Result<Self, String> {
        if trusted_from.len() > NETWORKS_MAX {
            return Err(format!("--proxy-trusted-from takes at most {NETWORKS_MAX} networks: merge adjacent ones"));
        }
        if trusted_from.is_empty() && !client_ip_header.is_empty() {
            return Err(
                "--proxy-client-ip-header has no effect without --proxy-trusted-from: set or reset both".to_owned()
            );
        }
        let networks: Result<_, _> = trusted_from.iter().map(|text| values::network(text)).collect();
        Ok(Self {
            trusted_from: networks.map_err(|error| format!("invalid --proxy-trusted-from: {error}"))?,
            client_ip_header: parse_header(client_ip_header)?,
            health_path: parse_health_path(health_path)?,
        })
    }

    pub(crate) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

fn parse_header(text: &str) -> Result<Option<String>, String> {
    let name = text.to_ascii_lowercase();
    if matches!(&*name, "" | "x-forwarded-for") {
        return Ok(None);
    }
    if values::header_name(&name).is_err() || UNSUITABLE_HEADERS.contains(&&*name) {
        return Err(format!(
            "invalid --proxy-client-ip-header {text:?}: name a header with only an address, such as CF-Connecting-IP"
        ));
    }
    Ok(Some(name))
}

fn parse_health_path(text: &str) -> Result<Option<String>, String> {
    if text.is_empty() {
        return Ok(None);
    }
    let is_valid = text.starts_with('/')
        && (2..=HEALTH_PATH_BYTES_MAX).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/-._~".contains(&byte))
        && normalize_path(text) == text;
    if !is_valid {
        return Err(format!(
            "invalid --proxy-health-path {text:?}: give a path that no application uses, such as /_health, of at most \
             {HEALTH_PATH_BYTES_MAX} letters, digits and the characters / - . _ ~"
        ));
    }
    Ok(Some(text.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn front_proxy_settings_are_canonicalized_and_errors_name_the_flag() {
        let networks = ["::ffff:10.1.2.3/104".to_owned()];
        let parsed = FrontSettings::parse(&networks, "X-Forwarded-For", "/ping").unwrap();
        assert_eq!((parsed.trusted_from, parsed.client_ip_header), (vec!["10.0.0.0/8".parse().unwrap()], None));
        for header in ["Host", "Forwarded", "Connection", "a b"] {
            assert!(FrontSettings::parse(&networks, header, "").unwrap_err().contains("--proxy-client-ip-header"));
        }
        for path in ["/", "ping", "/a?b", "/a/../b", "//a", "/%61"] {
            assert!(FrontSettings::parse(&[], "", path).unwrap_err().contains("--proxy-health-path"), "{path}");
        }
        for networks in [vec![], vec!["cloudflare".to_owned()], vec!["::1".to_owned(); NETWORKS_MAX + 1]] {
            assert!(FrontSettings::parse(&networks, "X-Real-IP", "").unwrap_err().contains("--proxy-trusted-from"));
        }
    }
}
