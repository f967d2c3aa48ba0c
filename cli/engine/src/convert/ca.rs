//! Converts the swarm's CA settings to Docker's JSON.

use crate::docker::node::TlsInfo;
use crate::docker::swarm::ExternalCa;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use skep_cluster::api;
use skep_cluster::api::{ExternalCaProtocol, NodeAuthority, RootCa};
use skep_cluster::ca::name_and_key;

/// Converts an external CA to Docker's form.
pub(crate) fn to_docker_external_ca(authority: &api::ExternalCa) -> ExternalCa {
    ExternalCa {
        protocol: match authority.protocol() {
            ExternalCaProtocol::Cfssl => CFSSL.to_owned(),
        },
        url: authority.url.clone(),
        options: authority.options.clone(),
        ca_cert: String::from_utf8_lossy(&authority.ca_cert).into_owned(),
    }
}

/// Converts a node's trust state to Docker's `TLSInfo`. A root certificate that the swarm no longer uses is shown by its digest.
pub(crate) fn to_docker_tls_info(root: &RootCa, authority: &NodeAuthority) -> TlsInfo {
    let find_root =
        |digest: &str| [Some(root), root.next()].into_iter().flatten().find(|root| root.cert_digest == digest);
    let trusted_roots = authority.trusted.iter().map(|digest| match find_root(digest) {
        Some(root) => String::from_utf8_lossy(&root.cert_pem).into_owned(),
        None => format!("# {digest}\n"),
    });
    let signer = find_root(&authority.signer).and_then(|signer| name_and_key(&signer.cert_pem));
    let (subject, key) = signer.unzip();
    let to_base64 = |der: Option<Vec<u8>>| der.map(|der| STANDARD.encode(der));
    TlsInfo {
        trust_root: Some(trusted_roots.collect()),
        cert_issuer_subject: to_base64(subject),
        cert_issuer_public_key: to_base64(key),
    }
}

/// The name of the external CA protocol.
pub(crate) const CFSSL: &str = "cfssl";
