//! The swarm's ACME settings, gathered from its spec, its options and their secrets.

use std::net::IpAddr;

use skep_cluster_api::{AcmeChallenge, ProxyOptions, ProxySpec, RouteCertificate};
use skep_cluster_model::executor::{AcmeServer, is_staging_directory};
use skep_cluster_store::View;

use super::sha256_base64url;
use super::spares::is_valid_acme;
use super::x509::unbracketed;
use crate::routes::secrets::find_any_secret;

const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";

/// The swarm's ACME settings.
#[derive(Debug, Clone)]
pub(super) struct AcmeSettings {
    /// A hash of the ACME settings that affect certificate orders. When it changes, failed orders are retried without waiting for their
    /// backoff delay.
    pub id: String,
    pub server: AcmeServer,
    pub email: String,
    pub challenge: AcmeChallenge,
    pub is_staging: bool,
    options: ProxyOptions,
}

impl AcmeSettings {
    /// Reads the ACME settings from the store; `None` if the proxy or ACME is off.
    pub(super) fn from_view(view: &View) -> Option<Self> {
        let spec = view.enabled_proxy().filter(|spec| !spec.acme_email.is_empty())?;
        let options = view.proxy_options();
        let server = acme_server(spec);
        // Include the proxies' ports and constraints in the digest, because changing them can also repair a failing validation.
        let proxy_settings = format!("{} {} {}", spec.http_port, spec.https_port, spec.constraints.join("\n"));
        let digest_inputs = [
            server.directory.as_str(),
            &spec.acme_email,
            &spec.acme_ca_pem,
            spec.acme_challenge().as_str_name(),
            &proxy_settings,
        ];
        let solvers = options.dns_solvers.iter().map(|solver| (solver.domain.as_str(), &solver.secret));
        let secrets = solvers.chain([("", &options.eab_secret)]).filter(|(_, name)| !name.is_empty());
        let secrets = secrets.map(|(domain, name)| match find_any_secret(view, name) {
            Ok(secret) => format!("\0{domain} {} {}", secret.id, secret.version),
            Err(_) => format!("\0{domain}"),
        });
        Some(Self {
            id: sha256_base64url(&String::from_iter([digest_inputs.join("\0")].into_iter().chain(secrets))),
            is_staging: is_staging_directory(&server.directory),
            server,
            email: spec.acme_email.clone(),
            challenge: spec.acme_challenge(),
            options: options.clone(),
        })
    }

    /// The name of the provider's secret, if DNS-01 validates this host.
    pub(super) fn dns_secret(&self, host: &str) -> Option<&str> {
        let is_dns_name = host != "*" && unbracketed(host).parse::<IpAddr>().is_err();
        self.options.dns_solver_for(host).filter(|_| is_dns_name).map(|solver| solver.secret.as_str())
    }

    pub(super) fn can_validate(&self, host: &str) -> bool {
        !host.starts_with('*') || self.dns_secret(host).is_some()
    }

    /// Returns true if `certificate` is an unexpired production certificate and the swarm is configured for an ACME staging server. Such a
    /// certificate stays in use, because clients do not trust staging certificates.
    pub(super) fn preserves(&self, certificate: &RouteCertificate, now_ns: i64) -> bool {
        self.is_staging && is_valid_acme(certificate, now_ns) && !is_staging_directory(&certificate.issuer)
    }
}

pub(super) fn acme_server(spec: &ProxySpec) -> AcmeServer {
    let directory = if spec.acme_directory.is_empty() { LETS_ENCRYPT } else { &spec.acme_directory };
    AcmeServer { directory: directory.to_owned(), ca_pem: spec.acme_ca_pem.clone() }
}
