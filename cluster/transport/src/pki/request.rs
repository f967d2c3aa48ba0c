//! The node's side of certificate issuance: its key, its signing request, and bootstrapping trust in an unknown
//! manager.

use std::sync::Arc;

use rcgen::{CertificateParams, DistinguishedName, KeyPair, PKCS_ECDSA_P256_SHA256};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use skep_cluster_api::ca_client::CaClient;
use skep_cluster_api::{GetRootCaRequest, IssueCertificateRequest};
use skep_cluster_model::env::Clock;
use skep_cluster_model::error::{Error, error_kind_of_status};
use skep_cluster_model::timing::Timing;
use skep_cluster_model::{NodeAvailability, NodeRole};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::{CaError, JoinToken, root_certificate_digest};
use crate::{bootstrap_client_config, channel_with_tls_config};

/// A node's key and its CSR, in PEM.
pub struct NodeKey {
    /// The private key, as PKCS #8 PEM.
    pub key_pem: String,
    /// The certificate signing request, as PKCS #10 PEM. Only its public key is used.
    pub request_pem: String,
}

impl NodeKey {
    /// A new EC P-256 key.
    ///
    /// # Errors
    /// If the key or its CSR cannot be generated.
    pub fn generate() -> Result<Self, CaError> {
        let generation_error = |source| CaError::Make { what: "the node's key", source };
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(generation_error)?;
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        let request = params.serialize_request(&key).map_err(generation_error)?;
        Ok(Self { key_pem: key.serialize_pem(), request_pem: request.pem().map_err(generation_error)? })
    }
}

/// A manager's response to a certificate request.
#[derive(Debug, Clone)]
pub struct IssuedCertificate {
    /// The id of this node.
    pub node_id: String,
    /// The node role that the join token grants.
    pub role: NodeRole,
    /// The certificate chain, PEM.
    pub chain_pem: Vec<u8>,
    /// The swarm's ID.
    pub cluster_id: String,
}

/// Fetches the root certificate (PEM) of the swarm at `addr` and compares it with the token.
///
/// # Errors
/// If the manager is unreachable or too old, or the certificate does not match the token.
pub async fn fetch_root_certificate(
    addr: &str,
    token: &JoinToken,
    timing: Timing,
    clock: &Arc<dyn Clock>,
) -> Result<Vec<u8>, CaError> {
    let channel = channel_with_tls_config(addr, timing, clock, bootstrap_client_config(clock)?)?;
    let result = CaClient::new(channel.clone()).get_root_ca(GetRootCaRequest {}).await;
    let response = result.map_err(|status| to_ca_error(addr, &status))?.into_inner();
    skep_cluster_model::version::check_managers(&response, channel)
        .await
        .map_err(|error| to_ca_error(addr, &error.into()))?;
    let root = response.cert_pem;
    // Any additional certificate would be trusted too, although the token does not cover it.
    let is_single_certificate = CertificateDer::pem_slice_iter(&root).count() == 1;
    if !is_single_certificate || root_certificate_digest(&root)? != token.digest {
        return Err(CaError::Fingerprint { expected: token.digest.clone() });
    }
    Ok(root)
}

/// The parameters that a node sends to get its first certificate.
#[derive(Debug, Clone, Default)]
pub struct JoinParams {
    /// The join token.
    pub token: String,
    /// The availability that the node requests.
    pub availability: NodeAvailability,
    /// Why the node cannot be a manager, if it cannot.
    pub unable_to_manage: String,
}

/// Requests a certificate over `channel`: the first with join parameters, later ones with the current certificate.
///
/// # Errors
/// If no manager could be reached, or one refused.
pub async fn request_certificate(
    channel: Channel,
    addr: &str,
    key: &NodeKey,
    join_params: JoinParams,
    timing: Timing,
) -> Result<IssuedCertificate, CaError> {
    let mut request = tonic::Request::new(IssueCertificateRequest {
        csr_pem: key.request_pem.clone().into_bytes(),
        token: join_params.token,
        availability: join_params.availability.into(),
        unable_to_manage: join_params.unable_to_manage,
    });
    request.set_timeout(timing.request_timeout() + timing.leader_wait_timeout());
    let result = CaClient::new(channel).issue_certificate(request).await;
    let response = result.map_err(|status| to_ca_error(addr, &status))?.into_inner();
    let role = response.role();
    Ok(IssuedCertificate {
        node_id: response.node_id,
        role,
        chain_pem: response.cert_chain_pem,
        cluster_id: response.cluster_id,
    })
}

fn to_ca_error(addr: &str, status: &Status) -> CaError {
    let reason = crate::describe_status(status);
    match status.code() {
        Code::Unavailable | Code::Unknown | Code::DeadlineExceeded | Code::Cancelled => {
            CaError::Unreachable { addr: addr.to_owned(), reason }
        }
        _ => CaError::Refused(Error::new(error_kind_of_status(status), reason)),
    }
}
