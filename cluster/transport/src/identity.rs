//! Node identity from its TLS certificate: CN = node ID, OU = role, O = cluster ID.

use std::net::SocketAddr;

use rustls_pki_types::CertificateDer;
use skep_cluster_model::{NodeId, NodeRole};
use x509_parser::prelude::{FromDer, X509Certificate};

/// Organisational unit in a manager's certificate.
pub(super) const MANAGER_UNIT: &str = "swarm-manager";
/// Organisational unit in a worker's certificate.
pub(super) const WORKER_UNIT: &str = "swarm-worker";

/// The node that made a request, even if a manager forwarded it. Every authenticated request carries a `Caller` in its extensions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Caller {
    /// The node ID, from the certificate's CN.
    pub node_id: NodeId,
    /// The role which the certificate grants.
    pub role: NodeRole,
    /// The cluster ID, from the certificate's O.
    pub cluster_id: String,
    /// Where the connection came from; absent for the node's own unix socket.
    pub addr: Option<SocketAddr>,
}

impl Caller {
    /// Whether the caller is a manager.
    pub fn is_manager(&self) -> bool {
        self.role == NodeRole::Manager
    }
}

/// Why a certificate does not name a node.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The certificate is not valid X.509.
    #[error("not an X.509 certificate: {0}")]
    Malformed(String),
    /// A part of the subject is missing or unrecognized.
    #[error("the certificate's subject has no valid {0}")]
    Subject(&'static str),
}

/// Parses the node identity from a certificate that the TLS layer has verified. `addr` is left unset.
///
/// # Errors
/// If the certificate does not name a node.
pub fn parse_certificate_identity(certificate: &CertificateDer<'_>) -> Result<Caller, IdentityError> {
    let (_, certificate) =
        X509Certificate::from_der(certificate).map_err(|error| IdentityError::Malformed(error.to_string()))?;
    let subject = certificate.subject();
    let node_id = single_attribute_value(subject.iter_common_name()).ok_or(IdentityError::Subject("node id (CN)"))?;
    let org_unit =
        single_attribute_value(subject.iter_organizational_unit()).ok_or(IdentityError::Subject("role (OU)"))?;
    let cluster_id =
        single_attribute_value(subject.iter_organization()).ok_or(IdentityError::Subject("cluster id (O)"))?;
    let role = match org_unit {
        MANAGER_UNIT => NodeRole::Manager,
        WORKER_UNIT => NodeRole::Worker,
        _ => return Err(IdentityError::Subject("role (OU)")),
    };
    Ok(Caller { node_id: node_id.into(), role, cluster_id: cluster_id.to_owned(), addr: None })
}

/// The organisational unit of a role.
pub fn organizational_unit(role: NodeRole) -> &'static str {
    match role {
        NodeRole::Manager => MANAGER_UNIT,
        NodeRole::Worker => WORKER_UNIT,
    }
}

fn single_attribute_value<'a>(
    mut values: impl Iterator<Item = &'a x509_parser::prelude::AttributeTypeAndValue<'a>>,
) -> Option<&'a str> {
    let value = values.next()?.as_str().ok()?;
    (values.next().is_none() && !value.is_empty()).then_some(value)
}
