//! Converts the swarm's CA settings to Docker's JSON.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use skep_cluster_api::{self as api, ExternalCaProtocol, NodeAuthority, RootCa};
use skep_cluster_transport::pki::name_and_key;

use crate::docker::node::TlsInfo;
use crate::docker::swarm::ExternalCa;

/// Converts an external CA to Docker's form.
pub(crate) fn to_docker_external_ca(external_ca: &api::ExternalCa) -> ExternalCa {
    ExternalCa {
        protocol: match external_ca.protocol() {
            ExternalCaProtocol::Cfssl => CFSSL.to_owned(),
        },
        url: external_ca.url.clone(),
        options: external_ca.options.clone(),
        ca_cert: String::from_utf8_lossy(&external_ca.ca_cert).into_owned(),
    }
}

/// Converts a node's trust state to Docker's `TLSInfo`. A root certificate that the swarm no longer uses is shown by its digest.
pub(crate) fn to_docker_tls_info(root_ca: &RootCa, node_authority: &NodeAuthority) -> TlsInfo {
    let find_root = |digest: &str| {
        [Some(root_ca), root_ca.next()].into_iter().flatten().find(|root_ca| root_ca.cert_digest == digest)
    };
    let trusted_roots = node_authority.trusted.iter().map(|digest| match find_root(digest) {
        Some(root_ca) => String::from_utf8_lossy(&root_ca.cert_pem).into_owned(),
        None => format!("# {digest}\n"),
    });
    let signing_ca = find_root(&node_authority.signer).and_then(|signing_ca| name_and_key(&signing_ca.cert_pem));
    let (subject, key) = signing_ca.unzip();
    let to_base64 = |der: Option<Vec<u8>>| der.map(|der| STANDARD.encode(der));
    TlsInfo {
        trust_root: Some(trusted_roots.collect()),
        cert_issuer_subject: to_base64(subject),
        cert_issuer_public_key: to_base64(key),
    }
}

/// The name of the external CA protocol.
pub(crate) const CFSSL: &str = "cfssl";
