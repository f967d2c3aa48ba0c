//! `registry-mirrors` and `insecure-registries` of Docker's `daemon.json`.

use std::net::IpAddr;

use ipnet::IpNet;
use reqwest::Url;
use serde::Deserialize;
use serde_json::{Map, Value};
use skep_common::daemon_json;
use skep_http::resolve_blocking;

use super::{Endpoint, RegistriesError, Scheme};
use crate::reference::{DEFAULT_DOMAIN, Reference};

/// The registry settings of `daemon.json`.
#[derive(Debug, Clone, Default)]
pub(super) struct DockerSettings {
    /// Mirrors of Docker Hub.
    mirrors: Vec<Url>,
    /// Registries that may be used without verified TLS, as `HOST` or `HOST:PORT`.
    insecure_hosts: Vec<String>,
    insecure_subnets: Vec<IpNet>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct DaemonJsonRegistries {
    registry_mirrors: Option<Vec<String>>,
    insecure_registries: Option<Vec<String>>,
}

impl DockerSettings {
    pub(super) fn read_daemon_json() -> Result<Self, RegistriesError> {
        let settings = daemon_json::read().map_err(|error| error.reason).and_then(Self::parse);
        settings.map_err(|reason| RegistriesError::BadEntry { path: daemon_json::PATH.into(), reason })
    }

    fn parse(settings: Map<String, Value>) -> Result<Self, String> {
        let daemon_json: DaemonJsonRegistries = serde_json::from_value(settings.into())
            .map_err(|error| format!("registry-mirrors and insecure-registries must be lists of strings: {error}"))?;
        let mut docker_settings = Self::default();
        for text in daemon_json.registry_mirrors.unwrap_or_default() {
            let is_plain_url =
                |url: &Url| url.username().is_empty() && url.query().is_none() && url.fragment().is_none();
            let url =
                Url::parse(&text).ok().filter(|url| matches!(url.scheme(), "http" | "https") && is_plain_url(url));
            docker_settings
                .mirrors
                .push(url.ok_or_else(|| format!("mirror {text:?} is not a URL like https://HOST[:PORT]"))?);
        }
        for text in daemon_json.insecure_registries.unwrap_or_default() {
            let host = text.trim_start_matches("http://").trim_start_matches("https://").trim_end_matches('/');
            match host.parse() {
                Ok(subnet) => docker_settings.insecure_subnets.push(subnet),
                Err(_) if host.is_empty() || host.contains(['/', ' ']) => {
                    return Err(format!("insecure registry {text:?} is neither HOST[:PORT] nor a subnet"));
                }
                Err(_) => docker_settings.insecure_hosts.push(host.to_owned()),
            }
        }
        Ok(docker_settings)
    }

    /// Whether `HOST[:PORT]` may be used without verified TLS. Loopback addresses always may. Resolves the name if subnets are listed.
    pub(super) fn is_insecure(&self, registry: &str) -> bool {
        let host = match registry.strip_prefix('[') {
            Some(rest) => rest.split(']').next().unwrap_or_default(),
            None => registry.split(':').next().unwrap_or_default(),
        };
        let in_insecure_subnet = |address: &IpAddr| self.insecure_subnets.iter().any(|subnet| subnet.contains(address));
        if host == "localhost" || self.insecure_hosts.iter().any(|insecure_host| insecure_host == registry) {
            return true;
        }
        match host.parse::<IpAddr>() {
            Ok(address) => address.is_loopback() || in_insecure_subnet(&address),
            Err(_) if self.insecure_subnets.is_empty() || host == DEFAULT_DOMAIN => false,
            // A name that does not resolve is treated as secure. Connecting to it fails later.
            Err(_) => resolve_blocking(host).is_ok_and(|addresses| addresses.iter().any(in_insecure_subnet)),
        }
    }

    pub(super) fn mirror_endpoints_for(&self, reference: &Reference) -> Vec<Endpoint> {
        let name = reference.name();
        let Some((DEFAULT_DOMAIN, repository)) = name.split_once('/') else { return Vec::new() };
        let to_endpoint = |url: &Url| Endpoint {
            host: format!("{}{}", url.authority(), url.path().trim_end_matches('/')),
            registry: url.authority().to_owned(),
            repository: repository.to_owned(),
            scheme: self.scheme_for_mirror(url),
            is_mirror: true,
        };
        self.mirrors.iter().map(to_endpoint).collect()
    }

    fn scheme_for_mirror(&self, mirror: &Url) -> Scheme {
        match mirror.scheme() {
            "http" => Scheme::Http,
            _ if self.is_insecure(mirror.authority()) => Scheme::HttpsUnverified,
            _ => Scheme::Https,
        }
    }

    /// Formats these settings as `registries.conf` entries, skipping the prefixes for which `is_configured` is true. That format cannot
    /// express subnets or the base paths of mirrors.
    pub(super) fn to_registries_conf(&self, is_configured: impl Fn(&str) -> bool) -> String {
        let mut lines = Vec::new();
        let format_location = |host: &str| format!("location = {}", Value::from(host));
        if !self.mirrors.is_empty() && !is_configured(DEFAULT_DOMAIN) {
            lines.push(format!("[[registry]]\n{}\n", format_location(DEFAULT_DOMAIN)));
            for url in self.mirrors.iter().filter(|url| url.path() == "/") {
                let is_insecure = self.scheme_for_mirror(url) != Scheme::Https;
                lines.push(format!(
                    "[[registry.mirror]]\n{}\ninsecure = {is_insecure}\n",
                    format_location(url.authority())
                ));
            }
        }
        for host in self.insecure_hosts.iter().filter(|host| !is_configured(host) && *host != DEFAULT_DOMAIN) {
            lines.push(format!("[[registry]]\n{}\ninsecure = true\n", format_location(host)));
        }
        lines.concat()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::super::Registries;
    use super::*;

    fn parse(text: &str) -> Result<DockerSettings, String> {
        DockerSettings::parse(daemon_json::parse(text.as_bytes()).unwrap())
    }

    fn endpoints(registries: &Registries, name: &str) -> Vec<String> {
        let endpoints = registries.endpoints(&name.parse().unwrap()).unwrap();
        endpoints.iter().map(|it| format!("{:?} {} {}", it.scheme, it.host, it.repository)).collect()
    }

    #[test]
    fn mirrors_and_insecure_registries_apply_where_registries_conf_has_no_entry() {
        let text = r#"{"registry-mirrors": ["https://m.io/", "http://n.io:81/cache"],
                       "insecure-registries": ["http://r.io:5000", "10.0.0.0/8"]}"#;
        let mut registries = Registries { docker: parse(text).unwrap(), ..Registries::default() };
        assert_eq!(
            endpoints(&registries, "nginx"),
            [
                "Https m.io library/nginx",
                "Http n.io:81/cache library/nginx",
                "Https registry-1.docker.io library/nginx"
            ]
        );
        assert_eq!(endpoints(&registries, "r.io:5000/a"), ["HttpsUnverified r.io:5000 a", "Http r.io:5000 a"]);
        assert_eq!(endpoints(&registries, "10.1.2.3/a").len(), 2);
        assert_eq!(endpoints(&registries, "11.1.2.3/a"), ["Https 11.1.2.3 a"]);

        let mut converted = Registries::default();
        converted.add_entries_from_text("a".as_ref(), &registries.docker_settings_as_conf()).unwrap();
        assert_eq!(endpoints(&converted, "nginx")[0], "Https m.io library/nginx");
        assert_eq!(endpoints(&converted, "r.io:5000/a").len(), 2);

        registries.add_entries_from_text("a".as_ref(), "[[registry]]\nprefix='docker.io'\nlocation='own.io'").unwrap();
        assert_eq!(endpoints(&registries, "nginx"), ["Https own.io library/nginx"]);
    }

    #[test]
    fn daemon_json_errors_describe_invalid_registry_values() {
        assert!(parse(r#"{"registry-mirrors": ["m.io"]}"#).unwrap_err().contains("\"m.io\""));
        assert!(parse(r#"{"registry-mirrors": "https://m.io"}"#).unwrap_err().contains("lists of strings"));
        assert!(parse(r#"{"insecure-registries": ["a.io/b"]}"#).unwrap_err().contains("a.io/b"));
    }
}
