//! Issues root and node certificates. Pure except for randomness; the caller supplies the time.

use std::time::{Duration, SystemTime};

use rand::Rng;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName, DnType, DnValue,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SerialNumber,
    SubjectPublicKeyInfo,
};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use skep_cluster_model::NodeRole;
use x509_parser::asn1_rs::Tag;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::CaError;
use crate::Caller;

const ROOT_NAME: &str = "swarm-ca";
/// How long a new root is valid.
pub const ROOT_VALIDITY: Duration = Duration::from_secs(20 * 365 * 24 * 3600);
/// Certificates are backdated by this much to allow for clock skew between nodes.
const BACKDATE: Duration = Duration::from_secs(3600);

/// A root certificate with its key, PEM.
#[derive(Clone)]
pub struct RootKey {
    /// The certificate, in PEM format.
    pub cert_pem: String,
    /// The private key, as PKCS #8 PEM.
    pub key_pem: String,
}

/// Generates a root CA certificate with an EC P-256 key, valid for 20 years.
///
/// # Errors
/// If the key or the certificate cannot be generated.
pub fn new_root(now: SystemTime) -> Result<RootKey, CaError> {
    let to_ca_error = |source| CaError::Make { what: "the root certificate", source };
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(to_ca_error)?;
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    // PrintableString is also what external CAs write when they certify this name.
    params
        .distinguished_name
        .push(DnType::CommonName, DnValue::PrintableString(ROOT_NAME.try_into().map_err(to_ca_error)?));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.serial_number = Some(random_serial_number());
    params.not_before = (now - BACKDATE).into();
    params.not_after = (now + ROOT_VALIDITY).into();
    let certificate = params.self_signed(&key).map_err(to_ca_error)?;
    Ok(RootKey { cert_pem: certificate.pem(), key_pem: key.serialize_pem() })
}

/// Cross-signs the root `next_pem` with `current_root`, so that a node that trusts only `current_root` accepts certificates signed by the
/// next root.
///
/// # Errors
/// If either root is invalid, or has a name that cannot be re-encoded exactly.
pub fn cross_sign_root(next_pem: &[u8], current_root: &RootKey, now: SystemTime) -> Result<String, CaError> {
    let to_root_error = |source: rcgen::Error| CaError::GivenRoot(source.to_string());
    let to_ca_error = |source| CaError::Make { what: "the cross-signed certificate", source };
    let (_, next_key) = name_and_key(next_pem).ok_or_else(unreadable_root_error)?;
    let next_key = SubjectPublicKeyInfo::from_der(&next_key).map_err(to_root_error)?;
    let key = KeyPair::from_pem(&current_root.key_pem).map_err(to_ca_error)?;
    let issuer = Issuer::from_ca_cert_pem(&current_root.cert_pem, key).map_err(to_ca_error)?;
    let mut params = CertificateParams::default();
    params.distinguished_name = parse_subject_name(next_pem)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.use_authority_key_identifier_extension = true;
    params.serial_number = Some(random_serial_number());
    // This certificate is part of every chain until the rotation ends, so it must stay valid even if a clock that was ahead is corrected.
    params.not_before = SystemTime::UNIX_EPOCH.into();
    params.not_after = (now + ROOT_VALIDITY).into();
    Ok(params.signed_by(&next_key, &issuer).map_err(to_ca_error)?.pem())
}

/// The signing request (PEM) with which an external CA certifies a root.
///
/// # Errors
/// The same errors as [`cross_sign_root`].
pub fn create_root_csr(root: &RootKey) -> Result<String, CaError> {
    let to_root_error = |source: rcgen::Error| CaError::GivenRoot(source.to_string());
    let mut params = CertificateParams::default();
    params.distinguished_name = parse_subject_name(root.cert_pem.as_bytes())?;
    let key = KeyPair::from_pem(&root.key_pem).map_err(to_root_error)?;
    params.serialize_request(&key).and_then(|request| request.pem()).map_err(to_root_error)
}

fn unreadable_root_error() -> CaError {
    CaError::GivenRoot("its certificate, or the name in it, cannot be read".into())
}

fn parse_subject_name(root_pem: &[u8]) -> Result<DistinguishedName, CaError> {
    let parse_error = unreadable_root_error;
    let der = CertificateDer::from_pem_slice(root_pem).map_err(|_| parse_error())?;
    let (_, certificate) = X509Certificate::from_der(&der).map_err(|_| parse_error())?;
    let mut name = DistinguishedName::new();
    for attribute in certificate.subject().iter_attributes() {
        let text = attribute.as_str().map_err(|_| parse_error())?;
        // Names are compared byte by byte, including their ASN.1 string type.
        let value = match attribute.attr_value().tag() {
            Tag::PrintableString => DnValue::PrintableString(text.try_into().map_err(|_| parse_error())?),
            Tag::Ia5String => DnValue::Ia5String(text.try_into().map_err(|_| parse_error())?),
            Tag::Utf8String => DnValue::Utf8String(text.to_owned()),
            _ => return Err(parse_error()),
        };
        let oid_arcs: Vec<u64> = attribute.attr_type().iter().ok_or_else(parse_error)?.collect();
        name.push(DnType::from_oid(&oid_arcs), value);
    }
    Ok(name)
}

/// Signs the public key of a CSR for `node`, and returns the certificate as PEM. The rest of the CSR is ignored.
///
/// # Errors
/// If the CSR or the root is invalid.
pub fn sign_node(
    root: &RootKey,
    request_pem: &str,
    node: &Caller,
    validity: Duration,
    now: SystemTime,
) -> Result<String, CaError> {
    let to_ca_error = |source| CaError::Make { what: "the node's certificate", source };
    let request = CertificateSigningRequestParams::from_pem(request_pem).map_err(to_ca_error)?;
    let key = KeyPair::from_pem(&root.key_pem).map_err(to_ca_error)?;
    let issuer = Issuer::from_ca_cert_pem(&root.cert_pem, key).map_err(to_ca_error)?;

    let mut params = CertificateParams::new(subject_alt_names(node)).map_err(to_ca_error)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, node.cluster_id.clone());
    params.distinguished_name.push(DnType::OrganizationalUnitName, crate::organizational_unit(node.role));
    params.distinguished_name.push(DnType::CommonName, node.node_id.clone());
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.use_authority_key_identifier_extension = true;
    params.serial_number = Some(random_serial_number());
    params.not_before = (now - BACKDATE).into();
    params.not_after = (now + validity.max(super::NODE_VALIDITY_MIN)).into();
    let certificate = params.signed_by(&request.public_key, &issuer).map_err(to_ca_error)?;
    Ok(certificate.pem())
}

/// The subject alternative names of a node's certificate.
pub fn subject_alt_names(node: &Caller) -> Vec<String> {
    let unit_for_role = |role| crate::organizational_unit(role).to_owned();
    let manager = (node.role == NodeRole::Manager).then(|| unit_for_role(NodeRole::Manager));
    [node.node_id.to_string(), unit_for_role(NodeRole::Worker)].into_iter().chain(manager).collect()
}

fn random_serial_number() -> SerialNumber {
    let mut bytes = [0; 16];
    rand::rng().fill_bytes(&mut bytes);
    // Make the certificate's serial number positive and without leading zeros, so that its encoding is never shortened.
    bytes[0] = bytes[0] & 0x7f | 0x40;
    SerialNumber::from_slice(&bytes)
}

/// The subject and public key (DER) of a root certificate (PEM), which Docker reports as a certificate's issuer.
pub fn name_and_key(root_pem: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
    let der = CertificateDer::from_pem_slice(root_pem).ok()?;
    let (_, root) = X509Certificate::from_der(&der).ok()?;
    Some((root.subject().as_raw().to_vec(), root.public_key().raw.to_vec()))
}

#[cfg(test)]
mod tests {
    use rustls_pki_types::CertificateDer;
    use rustls_pki_types::pem::PemObject;
    use skep_cluster_model::env::AgentEnv;

    use super::*;
    use crate::pki::{NODE_VALIDITY, NodeKey};
    use crate::{Credentials, parse_certificate_identity};

    #[test]
    fn signed_node_certificate_carries_identity_and_works_for_tls() {
        let clock = AgentEnv::system().clock;
        let now = clock.now();
        let root = new_root(now).unwrap();
        let key = NodeKey::generate().unwrap();
        let node = Caller { node_id: "n1".into(), role: NodeRole::Manager, cluster_id: "c1".into(), addr: None };
        let chain = sign_node(&root, &key.request_pem, &node, NODE_VALIDITY, now).unwrap();
        assert_eq!(
            parse_certificate_identity(&CertificateDer::from_pem_slice(chain.as_bytes()).unwrap()).unwrap(),
            node
        );
        let credentials =
            Credentials::from_pem(root.cert_pem.as_bytes(), chain.as_bytes(), key.key_pem.as_bytes(), &clock).unwrap();
        assert_eq!(credentials.identity, node);
        let other = NodeKey::generate().unwrap();
        assert!(
            Credentials::from_pem(root.cert_pem.as_bytes(), chain.as_bytes(), other.key_pem.as_bytes(), &clock)
                .is_err()
        );
    }

    #[test]
    fn malformed_certificate_signing_request_is_rejected() {
        let now = SystemTime::now();
        let root = new_root(now).unwrap();
        let node = Caller { node_id: "n1".into(), role: NodeRole::Worker, cluster_id: "c1".into(), addr: None };
        for bad in ["", "x", &root.cert_pem] {
            assert!(sign_node(&root, bad, &node, NODE_VALIDITY, now).is_err());
        }
    }

    #[test]
    fn unusable_issued_certificate_fails_verification() {
        let clock = AgentEnv::system().clock;
        let now = clock.now();
        let (root, key) = (new_root(now).unwrap(), NodeKey::generate().unwrap());
        let identity = Caller { node_id: "n1".into(), role: NodeRole::Worker, cluster_id: "c1".into(), addr: None };
        let check = |signer: &RootKey, node: &Caller, at: SystemTime| {
            let chain = sign_node(signer, &key.request_pem, node, NODE_VALIDITY, at).unwrap();
            crate::pki::verify_issued_certificate(
                root.cert_pem.as_bytes(),
                chain.as_bytes(),
                key.key_pem.as_bytes(),
                &identity,
                &clock,
            )
            .err()
        };
        assert!(check(&root, &identity, now).is_none());
        assert!(matches!(check(&root, &identity, now + NODE_VALIDITY), Some(CaError::Clock { .. })));
        let other = Caller { node_id: "n2".into(), ..identity.clone() };
        assert!(matches!(check(&root, &other, now), Some(CaError::NotOurs(_))));
        assert!(matches!(check(&new_root(now).unwrap(), &identity, now), Some(CaError::NotOurs(_))));
    }
}
