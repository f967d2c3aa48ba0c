//! Converts a service's routes and the swarm's proxy settings between Docker's JSON and their stored form.

use std::collections::{BTreeMap, BTreeSet};

use skep_cluster_api::{AcmeChallenge, ProxySpec};
use skep_routes::{Declaration, Resolved, RouteSpec, ServiceInput};

use crate::docker::service::ServiceSpec;
use crate::docker::swarm::ProxyConfig;
use crate::error::{Error, Result};

const CHALLENGES: [(AcmeChallenge, &str); 3] =
    [(AcmeChallenge::Auto, "auto"), (AcmeChallenge::Http, "http-01"), (AcmeChallenge::TlsAlpn, "tls-alpn-01")];

/// Validates routes and spells them canonically, so that another spelling is not a change.
///
/// # Errors
/// [`crate::ErrorKind::BadArgument`] for an invalid route, or for two routes with the same host and path.
pub(crate) fn to_canonical_routes(routes: &[String]) -> Result<Vec<String>> {
    let mut seen_route_names = BTreeSet::new();
    let canonicalize = |text: &String| {
        let route = text.parse::<RouteSpec>().map_err(|error| {
            // The error shows only the route's name, because a route option may hold a password.
            let name = skep_routes::route_name(text).map(|name| format!(" {name}")).unwrap_or_default();
            Error::bad_argument(format!("invalid route{name}: {error}"))
        })?;
        match seen_route_names.replace(route.name()) {
            Some(name) => Err(Error::bad_argument(format!("duplicate route {name}: remove one"))),
            None => Ok(route.to_string()),
        }
    };
    routes.iter().map(canonicalize).collect()
}

/// The `HOST[/PATH]` of a route, or its whole text if it cannot be parsed.
pub(crate) fn route_name(route: &str) -> String {
    skep_routes::route_name(route).unwrap_or_else(|_| route.to_owned())
}

/// The proxy routes that a service would have if the swarm had no other services.
pub(crate) fn resolve_own_routes(spec: &ServiceSpec, traefik_labels: bool) -> Resolved {
    let (name, no_labels) = (spec.name.as_deref().unwrap_or_default(), BTreeMap::new());
    let ports = spec.endpoint_spec.iter().flat_map(|endpoint| &endpoint.ports).flatten();
    let tcp_ports = ports.filter(|port| port.protocol.as_deref().is_none_or(|protocol| protocol == "tcp"));
    let input = ServiceInput {
        id: name,
        name,
        aliases: Vec::new(),
        labels: spec.labels.as_ref().unwrap_or(&no_labels),
        routes: spec.routes.as_deref().unwrap_or_default(),
        published_targets: tcp_ports.filter_map(|port| port.target_port?.try_into().ok()).collect(),
    };
    skep_routes::resolve(
        &[&Declaration::parse(&input, traefik_labels.then(Default::default).as_ref())],
        &Default::default(),
        &Default::default(),
    )
    .0
}

/// Applies the settings that `proxy_update` has; the managers validate them. The defaults are stored as `None`, which older
/// managers can read.
///
/// # Errors
/// [`crate::ErrorKind::BadArgument`] for an unknown challenge type.
pub(crate) fn merge_proxy_spec(
    current_spec: Option<ProxySpec>,
    proxy_update: Option<&ProxyConfig>,
) -> Result<Option<ProxySpec>> {
    let Some(proxy_update) = proxy_update.cloned() else { return Ok(current_spec) };
    let current_spec = current_spec.unwrap_or_default();
    let acme_challenge = proxy_update.acme_challenge.as_deref().map(parse_challenge).transpose()?;
    let merged_spec = ProxySpec {
        enabled: proxy_update.enabled.unwrap_or(current_spec.enabled),
        constraints: proxy_update.constraints.unwrap_or(current_spec.constraints),
        http_port: proxy_update.http_port.unwrap_or(current_spec.http_port),
        https_port: proxy_update.https_port.unwrap_or(current_spec.https_port),
        proxy_protocol_from: proxy_update.proxy_protocol_from.unwrap_or(current_spec.proxy_protocol_from),
        traefik_labels: proxy_update.traefik_labels.unwrap_or(current_spec.traefik_labels),
        no_access_log: proxy_update.access_log.map_or(current_spec.no_access_log, |is_on| !is_on),
        acme_email: proxy_update.acme_email.unwrap_or(current_spec.acme_email),
        acme_directory: proxy_update.acme_directory.unwrap_or(current_spec.acme_directory),
        acme_ca_pem: proxy_update.acme_ca_cert.unwrap_or(current_spec.acme_ca_pem),
        acme_challenge: acme_challenge.map_or(current_spec.acme_challenge, i32::from),
    };
    Ok(non_default(merged_spec))
}

fn parse_challenge(text: &str) -> Result<AcmeChallenge> {
    match CHALLENGES.into_iter().find(|(_, name)| *name == text) {
        Some((challenge, _)) => Ok(challenge),
        None if text.is_empty() => Ok(AcmeChallenge::Auto),
        None => Err(Error::bad_argument(format!("invalid ACME challenge {text:?}: use auto, http-01 or tls-alpn-01"))),
    }
}

/// Converts the proxy spec. The on/off settings are always included, the others only if they differ from their defaults.
pub(crate) fn to_docker_proxy_config(spec: ProxySpec) -> ProxyConfig {
    let challenge =
        CHALLENGES.into_iter().find(|(challenge, _)| Some(*challenge) == non_default(spec.acme_challenge()));
    ProxyConfig {
        enabled: Some(spec.enabled),
        constraints: non_default(spec.constraints),
        http_port: non_default(spec.http_port),
        https_port: non_default(spec.https_port),
        proxy_protocol_from: non_default(spec.proxy_protocol_from),
        traefik_labels: Some(spec.traefik_labels),
        access_log: Some(!spec.no_access_log),
        acme_email: non_default(spec.acme_email),
        acme_directory: non_default(spec.acme_directory),
        acme_ca_cert: non_default(spec.acme_ca_pem),
        acme_challenge: challenge.map(|(_, name)| name.to_owned()),
    }
}

fn non_default<T: Default + PartialEq>(value: T) -> Option<T> {
    (value != T::default()).then_some(value)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn proxy_settings_round_trip_and_persist_until_reset() {
        let merge =
            |current, change: &Value| merge_proxy_spec(current, Some(&serde_json::from_value(change.clone()).unwrap()));
        let all = json!({
            "Enabled": true, "Constraints": ["node.role==manager"], "HTTPPort": 81, "HTTPSPort": 444,
            "ProxyProtocolFrom": ["10.0.0.0/8"], "TraefikLabels": true, "AccessLog": false, "ACMEEmail": "a@example.com",
            "ACMEDirectory": "https://localhost/dir", "ACMECACert": "pem", "ACMEChallenge": "tls-alpn-01",
        });
        let stored = merge(None, &all).unwrap();
        assert_eq!(json!(stored.clone().map(to_docker_proxy_config)), all);
        assert_eq!(merge_proxy_spec(stored.clone(), None).unwrap(), stored);
        assert_eq!(merge(stored.clone(), &json!({})).unwrap(), stored);
        let reset = json!({
            "Enabled": false, "Constraints": [], "HTTPPort": 0, "HTTPSPort": 0, "ProxyProtocolFrom": [], "TraefikLabels": false,
            "AccessLog": true, "ACMEEmail": "", "ACMEDirectory": "", "ACMECACert": "", "ACMEChallenge": "",
        });
        assert_eq!(merge(stored, &reset).unwrap(), None);
        assert!(merge(None, &json!({"ACMEChallenge": "dns-01"})).is_err());
    }
}
