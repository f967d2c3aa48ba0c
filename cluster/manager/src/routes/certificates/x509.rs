//! Creates keys, signing requests and certificates. Pure except for randomness.

use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, DistinguishedName, DnType, Error, ExtendedKeyUsagePurpose,
    IsCa, Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
};
use ring::digest::{SHA256, digest};
use skep_cluster_api::RouteAuthority;
use skep_routes::Redacted;
use skep_routes::config::Certificate;
use time::OffsetDateTime;

use super::bundle::{Bundle, seconds_to_ns};

const ROOT_VALIDITY: Duration = Duration::from_hours(20 * 365 * 24);
/// The start of 2026. A clock that shows an earlier time is wrong.
const EARLIEST_PLAUSIBLE_NS: i64 = 1_767_225_600 * skep_common::duration::SECOND_NS;
const LEAF_VALIDITY: Duration = Duration::from_hours(90 * 24);
/// How far a certificate's start date is moved back, for clients whose clocks are behind.
const BACKDATE: Duration = Duration::from_hours(1);
/// The maximum length of a common name (RFC 5280, appendix A.1).
const COMMON_NAME_MAX: usize = 64;

/// Generates an EC P-256 key. Every certificate has a key of its own, from which rcgen derives a unique serial number.
pub(super) fn new_key() -> Result<KeyPair, Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
}

/// A host without the brackets of an IPv6 address.
pub(super) fn unbracketed(host: &str) -> &str {
    host.trim_matches(['[', ']'])
}

/// A new internal CA.
pub(super) fn new_root(now_ns: i64) -> Result<RouteAuthority, Error> {
    let key = new_key()?;
    let mut params = CertificateParams::default();
    // Give the root a random name, because a client may trust several swarms, and some clients look a root up by its name alone.
    params.distinguished_name = common_name(&format!("skep routes CA {:08x}", rand::random::<u32>()));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    // Give the root CA certificate a fixed start date and a minimum expiry date, so that it is valid even if this host's clock is wrong.
    // Clients check both dates, and skep cannot replace the certificate in their trust stores.
    set_validity(&mut params, now_ns.max(EARLIEST_PLAUSIBLE_NS), ROOT_VALIDITY);
    params.not_before = rcgen::date_time_ymd(2020, 1, 1);
    Ok(RouteAuthority {
        id: RouteAuthority::INTERNAL.to_owned(),
        cert_pem: params.self_signed(&key)?.pem(),
        key_der: key.serialize_der(),
        ..RouteAuthority::default()
    })
}

pub(super) fn load_issuer(ca: &RouteAuthority) -> Result<Issuer<'static, KeyPair>, Error> {
    Issuer::from_ca_cert_pem(&ca.cert_pem, KeyPair::try_from(ca.key_der.as_slice())?)
}

/// Issues a server certificate with a new key. No certificate can cover all hosts, so the certificate for `*` names the local host.
pub(super) fn issue_leaf(issuer: &Issuer<'_, KeyPair>, host: &str, now_ns: i64) -> Result<Bundle, Error> {
    let names = if host == "*" { vec!["localhost", "127.0.0.1", "::1"] } else { vec![unbracketed(host)] };
    let key = new_key()?;
    let mut params = CertificateParams::new(names.into_iter().map(String::from).collect::<Vec<_>>())?;
    params.distinguished_name = common_name(if host.len() <= COMMON_NAME_MAX { host } else { "skep route" });
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    params.use_authority_key_identifier_extension = true;
    set_validity(&mut params, now_ns, LEAF_VALIDITY);
    let chain_pem = params.signed_by(&key, issuer)?.pem();
    Ok(Bundle {
        certificate: Certificate { host: host.to_owned(), chain_pem, key_pem: Redacted(key.serialize_pem()) },
        valid_from_ns: seconds_to_ns(params.not_before.unix_timestamp()),
        expires_at_ns: seconds_to_ns(params.not_after.unix_timestamp()),
    })
}

/// A certificate signing request in DER.
pub(super) fn signing_request(host: &str, key_pem: &str) -> Result<Vec<u8>, Error> {
    let mut params = CertificateParams::new([unbracketed(host).to_owned()])?;
    params.distinguished_name = DistinguishedName::new();
    Ok(params.serialize_request(&KeyPair::from_pem(key_pem)?)?.der().to_vec())
}

/// The certificate and key, in PEM, that answer a TLS-ALPN-01 challenge (RFC 8737, section 3).
pub(super) fn challenge_certificate(host: &str, key_authorization: &str) -> Result<(String, String), Error> {
    let key = new_key()?;
    let mut params = CertificateParams::new([unbracketed(host).to_owned()])?;
    params.distinguished_name = common_name("ACME challenge");
    params.custom_extensions =
        vec![CustomExtension::new_acme_identifier(digest(&SHA256, key_authorization.as_bytes()).as_ref())];
    Ok((params.self_signed(&key)?.pem(), key.serialize_pem()))
}

fn common_name(text: &str) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, text);
    name
}

fn set_validity(params: &mut CertificateParams, now_ns: i64, validity: Duration) {
    let now = OffsetDateTime::UNIX_EPOCH + time::Duration::nanoseconds(now_ns);
    (params.not_before, params.not_after) = (now - BACKDATE, now + validity);
}
