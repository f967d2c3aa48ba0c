//! Converts the proxy's flags of `swarm init` and `swarm update` to a request.

use anyhow::{Context, Result, ensure};
use skep_common::input::{self, FILE_BYTES_MAX};
use skep_engine::docker::swarm::ProxyConfig;
use skep_engine::swarm::proxy_options::{ProxyOptionList, ProxyOptions, ProxyOptionsChange, is_staging_directory};

use crate::args::route::ProxyFlags;

/// The proxy settings that the flags change; `None` if no such flag was given.
pub(super) fn proxy_config_from_flags(flags: &ProxyFlags) -> Result<Option<ProxyConfig>> {
    let non_empty_values = |values: &[String]| {
        (!values.is_empty()).then(|| values.iter().filter(|value| !value.is_empty()).cloned().collect())
    };
    let config = ProxyConfig {
        enabled: flags.proxy,
        constraints: non_empty_values(&flags.proxy_constraint),
        http_port: flags.proxy_http_port,
        https_port: flags.proxy_https_port,
        proxy_protocol_from: non_empty_values(&flags.proxy_protocol_from),
        traefik_labels: flags.proxy_labels,
        access_log: flags.proxy_access_log,
        acme_email: flags.acme_email.clone(),
        acme_directory: flags.acme_directory.clone(),
        acme_ca_cert: flags.acme_ca.as_deref().map(read_acme_ca).transpose()?,
        acme_challenge: flags.acme_challenge.clone(),
    };
    for constraint in flags.proxy_constraint.iter().filter(|constraint| is_reported_by_node(constraint)) {
        eprintln!(
            "WARNING: a node can make itself match {constraint:?}, and then gets the routes' private keys. Only \
             node.labels, node.id and node.role are set by the managers."
        );
    }
    if flags.acme_directory.as_deref().is_some_and(is_staging_directory) {
        eprintln!(
            "WARNING: clients do not trust the certificates of a staging directory. Valid certificates stay in use, but \
             are not renewed until you switch back."
        );
    }
    Ok((config != ProxyConfig::default()).then_some(config))
}

/// The proxy options that the flags change; `None` if no such flag was given.
pub(super) fn proxy_options_from_flags(flags: &ProxyFlags) -> Option<ProxyOptionsChange> {
    // CDNs publish their networks one per line, and Traefik separates them with commas.
    let to_option_list = |values: &[String]| {
        let mut list = ProxyOptionList::default();
        for value in values {
            // A value is often a file's content, as in `"$(cat networks.txt)"`.
            let (text, _) = input::decode_lossy(value.as_bytes());
            list.values.extend(text.split(',').flat_map(str::split_whitespace).map(str::to_owned));
        }
        (!values.is_empty()).then_some(list)
    };
    let options_change = ProxyOptionsChange {
        trusted_from: to_option_list(&flags.proxy_trusted_from),
        client_ip_header: flags.proxy_client_ip_header.clone(),
        health_path: flags.proxy_health_path.clone(),
        fallback_cert_secret: flags.proxy_fallback_cert.clone(),
        dns_solvers: to_option_list(&flags.acme_dns),
        eab_secret: flags.acme_eab.clone(),
    };
    for (flag, values) in
        [("--proxy-trusted-from", &flags.proxy_trusted_from), ("--proxy-protocol-from", &flags.proxy_protocol_from)]
    {
        if to_option_list(values).is_some_and(|list| list.values.iter().any(|network| network.ends_with("/0"))) {
            eprintln!(
                "WARNING: with a /0 in {flag}, every client can choose its address, and so pass allow lists and rate limits. \
                 Name only the networks of your CDN or load balancer."
            );
        }
    }
    (options_change != ProxyOptionsChange::default()).then_some(options_change)
}

/// Converts the proxy flags of `swarm init`, and validates them before the swarm exists.
pub(super) fn initial_proxy_options(flags: &ProxyFlags) -> Result<Option<ProxyOptionsChange>> {
    let Some(options_change) = proxy_options_from_flags(flags) else { return Ok(None) };
    let options = options_change.apply_to(&ProxyOptions::default()).map_err(anyhow::Error::msg)?;
    ensure!(
        options.fallback_cert_secret.is_empty() && options.dns_solvers.is_empty() && options.eab_secret.is_empty(),
        "--proxy-fallback-cert, --acme-dns and --acme-eab name secrets, which need a running swarm: create the swarm and \
         the secret, then pass the flag to `skep swarm update`"
    );
    Ok(Some(options_change))
}

/// Whether a constraint tests something that a node reports about itself.
fn is_reported_by_node(constraint: &str) -> bool {
    let normalized_constraint = constraint.trim_start().to_ascii_lowercase();
    ["node.hostname", "node.ip", "node.platform.", "engine.labels."]
        .iter()
        .any(|prefix| normalized_constraint.starts_with(prefix))
}

fn read_acme_ca(path: &str) -> Result<String> {
    if path.is_empty() {
        return Ok(String::new());
    }
    let bytes =
        crate::remote::read_file(path, FILE_BYTES_MAX).with_context(|| format!("--acme-ca: cannot read {path}"))?;
    let (text, _) = input::decode_lossy(&bytes);
    ensure!(text.contains("-----BEGIN CERTIFICATE-----"), "--acme-ca: {path} has no certificate in PEM format");
    // Refuse a private key, because the swarm's settings are shown to every client of the API.
    ensure!(!text.contains("PRIVATE KEY-----"), "--acme-ca: {path} has a private key: pass the certificate alone");
    Ok(text.replace("\r\n", "\n"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn is_reported_by_node_matches_hostname_ip_and_engine_label_constraints() {
        for constraint in [" Node.Hostname == edge", "engine.labels.edge==1", "node.ip!=10.0.0.0/8"] {
            assert!(is_reported_by_node(constraint), "{constraint}");
        }
        for constraint in ["", "node.labels.node.ip==1", "node.id==abc", "node.role==manager"] {
            assert!(!is_reported_by_node(constraint), "{constraint}");
        }
    }

    #[test]
    fn swarm_init_accepts_multiline_trusted_networks_and_rejects_acme_eab() {
        let proxy_trusted_from = vec!["10.0.0.0/8\r\n::1, ::2\n".to_owned()];
        let flags = ProxyFlags { proxy_trusted_from, ..ProxyFlags::default() };
        let change = initial_proxy_options(&flags).unwrap().unwrap();
        assert_eq!(change.trusted_from.unwrap().values, ["10.0.0.0/8", "::1", "::2"]);
        assert!(initial_proxy_options(&ProxyFlags { acme_eab: Some("eab".to_owned()), ..flags }).is_err());
    }

    #[test]
    fn acme_ca_file_must_contain_certificate_and_no_private_key() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |text: &str| {
            std::fs::write(file.path(), text).unwrap();
            read_acme_ca(file.path().to_str().unwrap())
        };
        assert_eq!(read("\u{feff}-----BEGIN CERTIFICATE-----\r\n").unwrap(), "-----BEGIN CERTIFICATE-----\n");
        assert!(read("").is_err(), "an empty file must not reset the setting");
        assert!(read("-----BEGIN CERTIFICATE-----\n-----BEGIN EC PRIVATE KEY-----\n").is_err());
    }
}
