//! Validation of the swarm's proxy settings.

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use skep_cluster_model::{AcmeChallenge, NODE_PORT, ProxySpec, constraints};
use skep_common::input;

/// Validates the proxy settings that do not depend on the swarm's state.
///
/// # Errors
/// A setting is invalid. The message names the setting and the remedy.
pub fn check_proxy_spec(spec: &ProxySpec) -> Result<(), String> {
    let settings = spec.settings()?;
    if settings.http_port == settings.https_port {
        return Err(format!(
            "the proxy cannot serve both HTTP and HTTPS at port {}: choose two ports",
            settings.http_port
        ));
    }
    if spec.ports().contains(&NODE_PORT.into()) {
        return Err(format!("port '{NODE_PORT}' is reserved by the swarm: choose another one for the proxy"));
    }
    let rules =
        constraints::parse(&spec.constraints).map_err(|error| format!("invalid --proxy-constraint: {error}"))?;
    if let Some(rule) = rules.iter().find(|rule| rule.is_service_constraint()) {
        return Err(format!("invalid --proxy-constraint {:?}: use a node's attribute, such as a label", rule.text()));
    }
    let ProxySpec { acme_email: email, acme_directory: directory, .. } = spec;
    if !email.is_empty() && !is_email_address(email) {
        return Err(format!("invalid --acme-email {email:?}: give one address, such as ops@example.com"));
    }
    if !directory.is_empty() && !is_https_url(directory) {
        return Err(format!("invalid --acme-directory {directory:?}: give the https:// URL of the server's directory"));
    }
    if !spec.acme_ca_pem.is_empty() && !has_only_root_certificates(&spec.acme_ca_pem) {
        return Err("invalid --acme-ca: give certificates in PEM, without a private key".to_owned());
    }
    AcmeChallenge::try_from(spec.acme_challenge)
        .map(drop)
        .map_err(|_| "invalid --acme-challenge: use auto, http-01 or tls-alpn-01".to_owned())
}

/// RFC 8555, section 7.3, allows one address without header fields in a `mailto:` URL.
fn is_email_address(text: &str) -> bool {
    let is_valid_part =
        |part: &str| !part.is_empty() && part.chars().all(|c| c.is_ascii_graphic() && !"@,:?<>".contains(c));
    text.split_once('@').is_some_and(|(user, domain)| is_valid_part(user) && is_valid_part(domain))
}

fn is_https_url(text: &str) -> bool {
    let url = text.parse::<hyper::Uri>();
    url.is_ok_and(|url| url.scheme_str() == Some("https") && url.host().is_some_and(|host| !host.is_empty()))
}

/// Whether the PEM contains only root certificates. A private key is rejected, because the swarm's settings are not secret.
fn has_only_root_certificates(pem: &str) -> bool {
    let (pem, _) = input::decode_lossy(pem.as_bytes());
    let mut roots = rustls::RootCertStore::empty();
    let all_certs_valid =
        CertificateDer::pem_slice_iter(pem.as_bytes()).all(|der| der.is_ok_and(|der| roots.add(der).is_ok()));
    all_certs_valid && !roots.is_empty() && !pem.contains("PRIVATE KEY")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_proxy_settings_are_refused_by_name() {
        let valid = || ProxySpec { acme_email: "ops@example.com".into(), ..ProxySpec::default() };
        assert_eq!(check_proxy_spec(&valid()), Ok(()));
        for (spec, expected) in [
            (ProxySpec { http_port: 443, ..valid() }, "two ports"),
            (ProxySpec { https_port: 65_536, ..valid() }, "1 to 65535"),
            (ProxySpec { https_port: 7946, ..valid() }, "reserved"),
            (ProxySpec { constraints: vec!["edge".into()], ..valid() }, "--proxy-constraint"),
            (ProxySpec { proxy_protocol_from: vec!["10.0.0.0/33".into()], ..valid() }, "--proxy-protocol-from"),
            (ProxySpec { acme_email: "a@example.com,b@example.com".into(), ..valid() }, "--acme-email"),
            (ProxySpec { acme_directory: "http://localhost/dir".into(), ..valid() }, "--acme-directory"),
            (ProxySpec { acme_ca_pem: "text".into(), ..valid() }, "--acme-ca"),
            (ProxySpec { acme_challenge: 9, ..valid() }, "--acme-challenge"),
        ] {
            let error = check_proxy_spec(&spec).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
