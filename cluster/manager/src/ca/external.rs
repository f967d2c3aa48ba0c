//! Client for external CAs (`--external-ca`), which sign node certificates instead of the managers. It uses cfssl's
//! `sign` call as swarmkit does.
//!
//! **A response is accepted only if it matches the request:** this key, this node in this role, signed by the root that
//! the CA was configured for.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::SystemTime;

use hyper::{StatusCode, Uri};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use serde::{Deserialize, Serialize};
use skep_cluster_api::{ClusterSpec, ExternalCa, ExternalCaProtocol, RootCa};
use skep_cluster_model::env::Clock;
use skep_cluster_model::executor::Executor;
use skep_cluster_model::timing::Timing;
use skep_cluster_transport::pki::{CaError, root_certificate_digest};
use skep_cluster_transport::{self as transport, Caller, Tls, https};
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

const HTTPS_PORT: u16 = 443;
/// The cfssl profile for cross-signing another root, named as in swarmkit.
const ROOT_PROFILE: &str = "CA";
/// Basic constraints (RFC 5280, 4.2.1.9) for a CA that signs nodes but no other CAs, as hexadecimal DER.
const CA_BASIC_CONSTRAINTS: [(&str, &str); 1] = [("2.5.29.19", "30060101ff020100")];

/// A manager's client for external CAs.
#[derive(Clone)]
pub struct ExternalCaClient {
    /// The client's TLS identity; `None` before it has a certificate.
    pub tls: Option<Arc<Tls>>,
    /// Resolves the CAs' hostnames.
    pub executor: Arc<dyn Executor>,
    pub timing: Timing,
    pub clock: Arc<dyn Clock>,
}

/// The body of a cfssl `sign` request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct SignRequest {
    hosts: Vec<String>,
    certificate_request: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    subject: Option<Subject>,
    #[serde(skip_serializing_if = "str::is_empty")]
    profile: &'static str,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    extensions: Vec<Extension>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
struct Subject {
    #[serde(rename = "CN")]
    common_name: String,
    names: Vec<BTreeMap<&'static str, String>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
struct Extension {
    id: &'static str,
    critical: bool,
    value: &'static str,
}

/// The body of a cfssl `sign` response.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct SignResponse {
    success: bool,
    result: Option<SignResult>,
    errors: Vec<SignError>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct SignResult {
    certificate: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct SignError {
    message: String,
}

impl SignRequest {
    /// A request to sign a certificate for `node`.
    pub(super) fn for_node(csr: &str, node: &Caller) -> Self {
        let org_unit = transport::organizational_unit(node.role).to_owned();
        let names = BTreeMap::from([("OU", org_unit), ("O", node.cluster_id.clone())]);
        Self {
            hosts: skep_cluster_transport::pki::issue::subject_alt_names(node),
            certificate_request: csr.to_owned(),
            subject: Some(Subject { common_name: node.node_id.to_string(), names: vec![names] }),
            profile: "",
            extensions: Vec::new(),
        }
    }

    /// A request to cross-sign another root, whose name is in the CSR.
    pub(super) fn for_root(csr: &str) -> Self {
        let extensions = CA_BASIC_CONSTRAINTS.map(|(id, value)| Extension { id, critical: true, value });
        Self {
            hosts: Vec::new(),
            certificate_request: csr.to_owned(),
            subject: None,
            profile: ROOT_PROFILE,
            extensions: extensions.into(),
        }
    }
}

/// Validates an external CA that a user specified.
///
/// # Errors
/// Why the CA's protocol, URL or certificate is unusable.
pub fn validate_external_ca(external_ca: &ExternalCa) -> Result<(), String> {
    let url = &external_ca.url;
    if ExternalCaProtocol::try_from(external_ca.protocol).is_err() {
        return Err(format!("the external CA at {url} has a protocol that this release does not know"));
    }
    let uri: Option<Uri> = url.parse().ok();
    match uri {
        Some(uri) if uri.scheme_str() == Some("https") && !https::host_of(&uri).is_empty() => {}
        _ => return Err(format!("invalid URL {url:?} of an external CA: give https://HOST[:PORT]/PATH")),
    }
    match external_ca.ca_cert.is_empty() || root_certificate_digest(&external_ca.ca_cert).is_ok() {
        true => Ok(()),
        false => Err(format!("the certificate of the external CA at {url} is not PEM")),
    }
}

/// Sets the current root on CAs that have no certificate, so that they are not mistaken for CAs of a later root.
pub fn fill_in_ca_certs(spec: &mut ClusterSpec, current_root: &RootCa) {
    for external_ca in spec.external_cas.iter_mut().filter(|external_ca| external_ca.ca_cert.is_empty()) {
        external_ca.ca_cert.clone_from(&current_root.cert_pem);
    }
}

/// The URLs of the external CAs that sign with the key of `root`.
pub(crate) fn external_ca_urls<'a>(spec: &'a ClusterSpec, root: &RootCa) -> Vec<&'a str> {
    let signs_for_root = |external_ca: &&ExternalCa| {
        root_certificate_digest(&external_ca.ca_cert).is_ok_and(|digest| digest == root.cert_digest)
    };
    spec.external_cas.iter().filter(signs_for_root).map(|external_ca| external_ca.url.as_str()).collect()
}

impl ExternalCaClient {
    /// Requests a node certificate from the CAs at `urls` until one signs it. They hold the key of `root`, and their
    /// TLS certificates must chain to `trusted_pem`.
    ///
    /// # Errors
    /// No CA signed the certificate. The message lists the failure of each.
    pub(super) async fn sign_node_certificate(
        &self,
        urls: &[&str],
        trusted_pem: &[u8],
        root: &RootCa,
        csr: &str,
        node: &Caller,
    ) -> Result<String, CaError> {
        let verify_certificate =
            |signed_pem: &str| verify_signed_certificate(signed_pem, &root.cert_pem, csr, node, self.clock.now());
        self.sign_with_first_working_ca(urls, trusted_pem, &SignRequest::for_node(csr, node), verify_certificate).await
    }

    /// Requests a cross-signature for another root from one of the external CAs.
    ///
    /// # Errors
    /// The same errors as [`Self::sign_node_certificate`].
    pub(super) async fn cross_sign_root_certificate(
        &self,
        urls: &[&str],
        trusted_pem: &[u8],
        csr: &str,
    ) -> Result<String, CaError> {
        // The cross-signed certificate is verified later, together with the rest of the chain.
        self.sign_with_first_working_ca(urls, trusted_pem, &SignRequest::for_root(csr), |_| Ok(())).await
    }

    async fn sign_with_first_working_ca(
        &self,
        urls: &[&str],
        trusted_pem: &[u8],
        request: &SignRequest,
        verify_certificate: impl Fn(&str) -> Result<(), String>,
    ) -> Result<String, CaError> {
        let mut failures = Vec::new();
        for url in urls {
            let sign_attempt = self
                .clock
                .timeout(self.timing.connect_timeout(), self.post_sign_request(url, trusted_pem, request))
                .await;
            let response = sign_attempt.unwrap_or_else(|_| Err("no answer in time".to_owned()));
            match response.and_then(|signed_pem| verify_certificate(&signed_pem).map(|()| signed_pem)) {
                Ok(signed_pem) => return Ok(signed_pem),
                Err(reason) => {
                    tracing::warn!(
                        url,
                        reason,
                        "an external certificate authority failed to sign the certificate \
                         request"
                    );
                    failures.push(format!("{url}: {reason}"));
                }
            }
        }
        Err(CaError::External(failures.join("; ")))
    }

    async fn post_sign_request(&self, url: &str, trusted_pem: &[u8], request: &SignRequest) -> Result<String, String> {
        let uri: Uri = url.parse().map_err(|error| format!("not a URL: {error}"))?;
        let host = https::host_of(&uri);
        let resolved_addresses: Vec<IpAddr> = match host.parse() {
            Ok(address) => vec![address],
            Err(_) => self.executor.look_up(host).await.map_err(|error| error.to_string())?,
        };
        let address = resolved_addresses.first().ok_or_else(|| format!("{host} has no address"))?;
        let tls = transport::external_client_config(self.tls.as_deref(), trusted_pem, &self.clock);
        let tls = tls.map_err(|error| skep_cluster_model::error::format_error_chain(&error))?;
        let json = serde_json::to_vec(request).map_err(|error| error.to_string())?;
        let server_address = SocketAddr::new(*address, uri.port_u16().unwrap_or(HTTPS_PORT));
        let (status, body) = https::post_json(server_address, &uri, tls, json)
            .await
            .map_err(|error| skep_cluster_model::error::format_error_chain(&error))?;
        parse_sign_response(status, &body)
    }
}

/// Extracts the certificate from a response.
fn parse_sign_response(status: StatusCode, body: &[u8]) -> Result<String, String> {
    let response = serde_json::from_slice::<SignResponse>(body);
    let error_messages =
        |response: &SignResponse| response.errors.iter().map(|error| error.message.clone()).collect::<Vec<_>>();
    match response {
        Ok(SignResponse { success: true, result: Some(result), .. }) if status == StatusCode::OK => {
            Ok(result.certificate)
        }
        Ok(response) if !error_messages(&response).is_empty() => Err(error_messages(&response).join(", ")),
        _ => Err(format!("it answered with status {status}, and no certificate")),
    }
}

/// Checks a certificate (PEM) against the request.
///
/// # Errors
/// The certificate does not match the request. The message says how it differs.
fn verify_signed_certificate(
    signed_pem: &str,
    root_pem: &[u8],
    csr: &str,
    node: &Caller,
    now: SystemTime,
) -> Result<(), String> {
    let parse_error = || "it answered with what is not a certificate".to_owned();
    let der = CertificateDer::from_pem_slice(signed_pem.as_bytes()).map_err(|_| parse_error())?;
    let (_, certificate) = X509Certificate::from_der(&der).map_err(|_| parse_error())?;
    let identity = transport::parse_certificate_identity(&der).map_err(|error| error.to_string())?;
    if identity != (Caller { addr: None, ..node.clone() }) {
        let (id, role) = (identity.node_id, identity.role.as_str_name());
        return Err(format!("its certificate is for {id} ({role}) of swarm {}", identity.cluster_id));
    }
    let request = rustls_pki_types::CertificateSigningRequestDer::from_pem_slice(csr.as_bytes());
    let request = request.map_err(|_| "the request is not PEM".to_owned())?;
    let (_, request) = X509CertificationRequest::from_der(&request).map_err(|error| error.to_string())?;
    if certificate.public_key().raw != request.certification_request_info.subject_pki.raw {
        return Err("its certificate is for another key".to_owned());
    }
    let san_extension = certificate.subject_alternative_name().ok().flatten();
    let has_alt_name = |name: &str| {
        let alt_names = san_extension.iter().flat_map(|extension| &extension.value.general_names);
        alt_names.into_iter().any(|alt_name| matches!(alt_name, GeneralName::DNSName(alt_name) if *alt_name == name))
    };
    if let Some(missing_name) =
        skep_cluster_transport::pki::issue::subject_alt_names(node).iter().find(|name| !has_alt_name(name))
    {
        return Err(format!("its certificate lacks the name {missing_name}"));
    }
    let root = CertificateDer::from_pem_slice(root_pem).map_err(|_| "the root certificate is not PEM".to_owned())?;
    match transport::is_signed_by(&root, signed_pem.as_bytes(), now) {
        Ok(true) => Ok(()),
        Ok(false) => Err("its certificate is not signed by the swarm's root, or not valid for TLS now".to_owned()),
        Err(error) => Err(skep_cluster_model::error::format_error_chain(&error)),
    }
}

#[cfg(test)]
mod tests {
    use skep_cluster_model::NodeRole;
    use skep_cluster_transport::pki::{NODE_VALIDITY, NodeKey, new_root, sign_node};

    use super::*;

    fn node(id: &str, role: NodeRole, cluster: &str) -> Caller {
        Caller { node_id: id.into(), role, cluster_id: cluster.into(), addr: None }
    }

    #[test]
    fn cfssl_sign_request_matches_swarmkit() {
        let request = SignRequest::for_node("csr", &node("n", NodeRole::Manager, "c"));
        let expected = serde_json::json!({
            "hosts": ["n", "swarm-worker", "swarm-manager"],
            "certificate_request": "csr",
            "subject": { "CN": "n", "names": [{ "O": "c", "OU": "swarm-manager" }] },
        });
        assert_eq!(serde_json::to_value(request).unwrap(), expected);
    }

    #[test]
    fn cfssl_response_needs_success_status_and_certificate() {
        let parse = |status, text: &str| parse_sign_response(status, text.as_bytes());
        let signed = r#"{"success":true,"result":{"certificate":"pem"},"errors":[],"messages":[]}"#;
        assert_eq!(parse(StatusCode::OK, signed), Ok("pem".to_owned()));
        let refused = r#"{"success":false,"result":null,"errors":[{"code":5300,"message":"policy"}],"messages":[]}"#;
        assert_eq!(parse(StatusCode::BAD_REQUEST, refused), Err("policy".to_owned()));
        for (status, text) in [(StatusCode::FORBIDDEN, signed), (StatusCode::OK, "{}"), (StatusCode::OK, "<html>")] {
            assert!(parse(status, text).unwrap_err().starts_with("it answered with status"), "{text}");
        }
    }

    #[test]
    fn external_ca_certificate_not_matching_request_is_rejected() {
        let now = SystemTime::now();
        let (root, other) = (new_root(now).unwrap(), new_root(now).unwrap());
        let (key, other_key) = (NodeKey::generate().unwrap(), NodeKey::generate().unwrap());
        let identity = node("n", NodeRole::Worker, "c");
        let sign =
            |root, key: &NodeKey, node: &Caller| sign_node(root, &key.request_pem, node, NODE_VALIDITY, now).unwrap();
        let check = |signed: &str, now| {
            verify_signed_certificate(signed, root.cert_pem.as_bytes(), &key.request_pem, &identity, now)
        };
        assert_eq!(check(&sign(&root, &key, &identity), now), Ok(()));
        for (signed, expected) in [
            (sign(&other, &key, &identity), "is not signed by the swarm's root"),
            (sign(&root, &other_key, &identity), "is for another key"),
            (sign(&root, &key, &node("m", NodeRole::Worker, "c")), "is for m"),
            (sign(&root, &key, &node("n", NodeRole::Manager, "c")), "is for n (NODE_ROLE_MANAGER)"),
            (sign(&root, &key, &node("n", NodeRole::Worker, "d")), "of swarm d"),
            (root.cert_pem.clone(), "subject has no valid"),
            (String::new(), "what is not a certificate"),
        ] {
            let refused = check(&signed, now).unwrap_err();
            assert!(refused.contains(expected), "{refused}");
        }
        let later = now + NODE_VALIDITY * 2;
        assert!(check(&sign(&root, &key, &identity), later).unwrap_err().contains("not valid for TLS now"));
    }

    #[test]
    fn external_ca_applies_only_to_its_configured_root() {
        let now = SystemTime::now();
        let root = || super::super::generate_root_ca(now).unwrap();
        let (present, next) = (root(), root());
        let external_ca =
            |url: &str, ca_cert: &[u8]| ExternalCa { url: url.into(), ca_cert: ca_cert.to_vec(), ..Default::default() };
        let external_cas = vec![external_ca("https://a/", b""), external_ca("https://b/", &next.cert_pem)];
        let mut spec = ClusterSpec { external_cas, ..ClusterSpec::default() };
        assert!(external_ca_urls(&spec, &present).is_empty());
        fill_in_ca_certs(&mut spec, &present);
        fill_in_ca_certs(&mut spec, &next);
        assert_eq!(
            (external_ca_urls(&spec, &present), external_ca_urls(&spec, &next)),
            (vec!["https://a/"], vec!["https://b/"])
        );
        assert!(spec.external_cas.iter().all(|authority| validate_external_ca(authority).is_ok()));
        for wrong in
            [external_ca("http://a/", b""), external_ca("a", b""), external_ca("https://a", b"x"), external_ca("", b"")]
        {
            assert!(validate_external_ca(&wrong).is_err(), "{wrong:?}");
        }
    }
}
