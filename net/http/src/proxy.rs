//! Chooses an HTTP or SOCKS5 proxy from `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY`, by Go's rules, as Docker and Podman do.

use std::net::IpAddr;

use ipnet::IpNet;
use reqwest::Url;

use crate::resolver::host_as_ip_address;

/// The proxy settings of this process.
#[derive(Debug, Clone)]
pub struct Proxies {
    http: Option<Url>,
    https: Option<Url>,
    /// The entries of `NO_PROXY`, in lower case.
    exceptions: Vec<String>,
}

impl Proxies {
    /// Reads the proxy environment variables. The error names the invalid one.
    #[allow(clippy::disallowed_methods, reason = "proxies belong to the process, not to the user of a request")]
    pub fn from_env() -> Result<Self, String> {
        Self::parse(|name| std::env::var(name).ok())
    }

    fn parse(read_env: impl Fn(&str) -> Option<String>) -> Result<Self, String> {
        let read_variable = |name: &str| {
            [name.to_owned(), name.to_lowercase()].iter().find_map(|name| read_env(name).filter(|it| !it.is_empty()))
        };
        let parse_proxy = |name: &str| {
            let Some(text) = read_variable(name) else { return Ok(None) };
            // In Go, `socks5://` lets the proxy resolve host names. In reqwest, that is `socks5h://`.
            let text = text.trim().replacen("socks5://", "socks5h://", 1);
            let url = Url::parse(&if text.contains("://") { text } else { format!("http://{text}") });
            // The proxy URL may contain a password, so the error does not show it.
            let url = url.ok().filter(|url| matches!(url.scheme(), "http" | "https" | "socks5h") && url.has_host());
            url.map(Some).ok_or_else(|| format!("{name} is not an http://, https:// or socks5:// URL"))
        };
        let no_proxy_entries = read_variable("NO_PROXY").unwrap_or_default().to_lowercase();
        let no_proxy_entries =
            no_proxy_entries.split(',').map(str::trim).filter(|it| !it.is_empty()).map(str::to_owned).collect();
        Ok(Self { http: parse_proxy("HTTP_PROXY")?, https: parse_proxy("HTTPS_PROXY")?, exceptions: no_proxy_entries })
    }

    /// The proxy for a request; `None` for a direct connection.
    pub(crate) fn proxy_for_url(&self, url: &Url) -> Option<Url> {
        let is_loopback =
            url.host_str() == Some("localhost") || host_as_ip_address(url).is_some_and(|it| it.is_loopback());
        if is_loopback || self.exceptions.iter().any(|no_proxy_entry| no_proxy_matches(no_proxy_entry, url)) {
            return None;
        }
        if url.scheme() == "https" { self.https.clone() } else { self.http.clone() }
    }
}

/// Whether an entry of `NO_PROXY` applies to a request.
fn no_proxy_matches(no_proxy_entry: &str, url: &Url) -> bool {
    if no_proxy_entry == "*" {
        return true;
    }
    if let Ok(subnet) = no_proxy_entry.parse::<IpNet>() {
        return host_as_ip_address(url).is_some_and(|address| subnet.contains(&address));
    }
    let (host, port) = match no_proxy_entry.rsplit_once(':') {
        Some((host, port)) if no_proxy_entry.parse::<IpAddr>().is_err() && !port.ends_with(']') => (host, Some(port)),
        _ => (no_proxy_entry, None),
    };
    if port.is_some_and(|port| port.parse().ok() != url.port_or_known_default()) {
        return false;
    }
    if let Ok(address) = host.trim_matches(['[', ']']).parse::<IpAddr>() {
        return host_as_ip_address(url) == Some(address);
    }
    // `a.io` covers itself and its subdomains, `.a.io` and `*.a.io` only the subdomains.
    let domain = host.strip_prefix('*').filter(|rest| rest.starts_with('.')).unwrap_or(host);
    let subdomain_prefix = url.domain().and_then(|name| name.strip_suffix(domain));
    subdomain_prefix.is_some_and(|subdomain_prefix| {
        domain.starts_with('.') || subdomain_prefix.is_empty() || subdomain_prefix.ends_with('.')
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn chosen(variables: &[(&str, &str)], url: &str) -> Result<Option<String>, String> {
        let variable = |name: &str| variables.iter().find(|it| it.0 == name).map(|it| it.1.to_owned());
        Ok(Proxies::parse(variable)?.proxy_for_url(&url.parse().unwrap()).map(String::from))
    }

    #[test]
    fn no_proxy_follows_the_rules_of_go() {
        for (exceptions, host, is_direct) in [
            ("", "localhost:5000", true),
            ("", "[::1]", true),
            ("", "a.io", false),
            ("*", "10.0.0.1", true),
            ("x, A.io", "a.io", true),
            ("a.io", "b.a.io", true),
            ("a.io", "ba.io", false),
            ("*.a.io", "b.a.io", true),
            (".a.io", "a.io", false),
            ("a.io:5000", "a.io:5000", true),
            ("a.io:5000", "a.io", false),
            ("a.io:443", "a.io", true),
            ("10.0.0.0/8", "10.1.1.1:5000", true),
            ("10.0.0.1:5000", "10.0.0.1:5000", true),
            ("fd00::1", "[fd00::1]", true),
            ("[fd00::1]:80", "[fd00::1]", false),
        ] {
            let proxy = chosen(&[("https_proxy", "p:3128"), ("no_proxy", exceptions)], &format!("https://{host}"));
            assert_eq!(proxy.unwrap().is_none(), is_direct, "{host} with {exceptions:?}");
        }
    }

    #[test]
    fn outbound_proxy_variable_is_chosen_by_url_scheme() {
        assert_eq!(chosen(&[("ALL_PROXY", "p:1"), ("HTTP_PROXY", "p:1")], "https://a.io"), Ok(None));
        assert_eq!(
            chosen(&[("HTTP_PROXY", "p:1"), ("http_proxy", "q")], "http://a.io"),
            Ok(Some("http://p:1/".into()))
        );
        assert_eq!(chosen(&[("HTTPS_PROXY", "socks5://p:1")], "https://a.io"), Ok(Some("socks5h://p:1".into())));
        assert!(
            chosen(&[("HTTPS_PROXY", "ftp://u:secret@p")], "https://a.io")
                .unwrap_err()
                .starts_with("HTTPS_PROXY is not")
        );
    }
}
