//! Converts the proxy's flags of `swarm init` and `swarm update` to a request.

use anyhow::{Context, Result, ensure};
use skep_engine::docker::swarm::ProxyConfig;

use crate::args::route::ProxyFlags;

/// The settings that the flags change; `None` without such a flag.
pub(super) fn proxy_config_from_flags(flags: &ProxyFlags) -> Result<Option<ProxyConfig>> {
    let list = |values: &[String]| {
        (!values.is_empty()).then(|| values.iter().filter(|value| !value.is_empty()).cloned().collect())
    };
    let config = ProxyConfig {
        enabled: flags.proxy,
        constraints: list(&flags.proxy_constraint),
        http_port: flags.proxy_http_port,
        https_port: flags.proxy_https_port,
        proxy_protocol_from: list(&flags.proxy_protocol_from),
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
    Ok((config != ProxyConfig::default()).then_some(config))
}

/// Whether a constraint tests something that a node reports about itself.
fn is_reported_by_node(constraint: &str) -> bool {
    let key = constraint.trim_start().to_ascii_lowercase();
    ["node.hostname", "node.ip", "node.platform.", "engine.labels."].iter().any(|prefix| key.starts_with(prefix))
}

fn read_acme_ca(path: &str) -> Result<String> {
    if path.is_empty() {
        return Ok(String::new());
    }
    let bytes = crate::remote::read_file(path, usize::MAX).with_context(|| format!("--acme-ca: cannot read {path}"))?;
    let text = skep_compose::decode(&bytes);
    ensure!(text.contains("-----BEGIN CERTIFICATE-----"), "--acme-ca: {path} has no certificate in PEM format");
    // The swarm's settings are shown to every client of the API.
    ensure!(!text.contains("PRIVATE KEY-----"), "--acme-ca: {path} has a private key: pass the certificate alone");
    Ok(text.trim_start_matches('\u{feff}').replace("\r\n", "\n"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn constraints_that_a_node_can_make_itself_match_are_recognized() {
        for constraint in [" Node.Hostname == edge", "engine.labels.edge==1", "node.ip!=10.0.0.0/8"] {
            assert!(is_reported_by_node(constraint), "{constraint}");
        }
        for constraint in ["", "node.labels.node.ip==1", "node.id==abc", "node.role==manager"] {
            assert!(!is_reported_by_node(constraint), "{constraint}");
        }
    }

    #[test]
    fn the_acme_ca_file_has_a_certificate_and_no_key() {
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
