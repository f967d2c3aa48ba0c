//! Parses and checks a certificate chain with its key, from a secret or from an ACME server.

use std::net::IpAddr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use itertools::Itertools;
use rustls::crypto::ring::sign::any_supported_type;
use rustls::server::ParsedCertificate;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use skep_cluster_api::RouteCertificate;
use skep_common::input;
use skep_routes::Redacted;
use skep_routes::config::Certificate;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

use super::failure::printable;
use super::x509::unbracketed;

/// The number of bytes that encode to one PEM line of 64 characters.
const PEM_LINE_BYTES: usize = 48;

/// When to renew a certificate that is obtained at `now_ns`.
pub(super) fn renewal_time_ns(valid_from_ns: i64, expires_at_ns: i64, now_ns: i64) -> i64 {
    let third_of_lifetime = |start_ns: i64| expires_at_ns.saturating_sub(start_ns) / 3;
    // A certificate that is backdated by most of its lifetime must not be due for renewal at once.
    (expires_at_ns - third_of_lifetime(valid_from_ns)).max(now_ns + third_of_lifetime(now_ns))
}

/// A certificate that a proxy can serve.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Bundle {
    /// The certificate, in canonical PEM.
    pub certificate: Certificate,
    pub valid_from_ns: i64,
    pub expires_at_ns: i64,
}

impl Bundle {
    /// Installs this certificate in `record`, which ends the host's ACME order and its back-off.
    pub(super) fn install(self, record: &mut RouteCertificate, issuer: &str, now_ns: i64) {
        let renew_at_ns = renewal_time_ns(self.valid_from_ns, self.expires_at_ns, now_ns);
        *record = RouteCertificate {
            meta: record.meta,
            issuer: issuer.to_owned(),
            chain_pem: self.certificate.chain_pem,
            key_pem: self.certificate.key_pem.0,
            valid_from_ns: self.valid_from_ns,
            expires_at_ns: self.expires_at_ns,
            renew_at_ns,
            ..RouteCertificate::for_host(&record.id)
        };
    }
}

/// Reads one private key and its certificates from PEM, in any order. The error says what to fix, and never quotes the key.
pub(crate) fn parse_bundle(pem: &[u8], host: &str) -> Result<Bundle, String> {
    let text = normalize(pem)?;
    let damaged_pem_error = |_| "a PEM block is damaged or incomplete".to_owned();
    let keys: Vec<_> = PrivateKeyDer::pem_slice_iter(text.as_bytes()).try_collect().map_err(damaged_pem_error)?;
    let der_certificates: Vec<_> =
        CertificateDer::pem_slice_iter(text.as_bytes()).try_collect().map_err(damaged_pem_error)?;
    let key = match keys.as_slice() {
        [key] => key,
        [] => return Err("there is no private key: put the certificate chain and the key into one file".to_owned()),
        _ => return Err("there are several private keys: keep only that of the certificate".to_owned()),
    };
    if der_certificates.is_empty() {
        return Err("there is no certificate: put the certificate chain and the key into one file".to_owned());
    }
    let signing_key = any_supported_type(key).map_err(|_| {
        "the private key is damaged or of an unsupported type: use RSA with 2048 to 4096 bits, EC P-256 or P-384, or Ed25519"
    })?;
    let parsed_x509 = der_certificates
        .iter()
        .unique_by(|der| der.to_vec())
        .map(|der| X509Certificate::from_der(der).map(|(_, parsed_x509)| (der, parsed_x509)));
    let parsed_x509: Vec<_> = parsed_x509.try_collect().map_err(|_| "a certificate is not valid X.509")?;
    let public_key = signing_key.public_key();
    let (leaf_certificates, mut intermediates): (Vec<_>, Vec<_>) =
        parsed_x509.iter().partition(|(_, certificate)| public_key.as_deref() == Some(certificate.public_key().raw));
    let (leaf_der, leaf) = leaf_certificates
        .into_iter()
        .max_by_key(|(_, leaf)| leaf.validity().not_after.timestamp())
        .ok_or("the private key does not match the certificate: use the key that the certificate was issued for")?;
    check_covers(leaf, host)?;
    ParsedCertificate::try_from(*leaf_der)
        .map_err(|error| format!("the certificate cannot be used for TLS: {error}"))?;

    let (mut chain, mut chain_end) = (vec![*leaf_der], leaf);
    while let Some(issuer_index) = intermediates
        .iter()
        .position(|(_, candidate_issuer)| candidate_issuer.subject().as_raw() == chain_end.issuer().as_raw())
    {
        let (der, issuer) = intermediates.remove(issuer_index);
        chain.push(der);
        chain_end = issuer;
    }
    // Keep the remaining certificates: they may be cross-signatures, for clients with other roots.
    chain.extend(intermediates.iter().map(|(der, _)| *der));
    let key_label = match key {
        PrivateKeyDer::Pkcs1(_) => "RSA PRIVATE KEY",
        PrivateKeyDer::Sec1(_) => "EC PRIVATE KEY",
        _ => "PRIVATE KEY",
    };
    Ok(Bundle {
        certificate: Certificate {
            host: host.to_owned(),
            chain_pem: chain.into_iter().map(|der| encode_pem("CERTIFICATE", der)).collect(),
            key_pem: Redacted(encode_pem(key_label, key.secret_der())),
        },
        valid_from_ns: seconds_to_ns(leaf.validity().not_before.timestamp()),
        expires_at_ns: seconds_to_ns(leaf.validity().not_after.timestamp()),
    })
}

/// Removes what editors and `cat` leave: carriage returns, indentation, and whatever stands before a block on its first line.
fn normalize(pem: &[u8]) -> Result<String, &'static str> {
    let text = input::decode_lossy(pem).0.replace("-----BEGIN ", "\n-----BEGIN ");
    match pem {
        [0x30, 0x80..=0x84, ..] => Err(
            "the file is in DER or PKCS #12, not PEM: convert it with \"openssl x509 -inform der\" or \"openssl pkcs12 -nodes\"",
        ),
        _ if !text.contains("-----BEGIN ") => {
            Err("the file is not PEM: it needs the certificate chain and the private key")
        }
        _ if text.contains("BEGIN ENCRYPTED PRIVATE KEY") || text.contains("Proc-Type: 4,ENCRYPTED") => {
            Err("the private key is encrypted: remove its passphrase with \"openssl pkey\"")
        }
        _ => Ok(text.split(['\r', '\n']).map(str::trim).join("\n")),
    }
}

/// Checks that the certificate covers `host`. Like browsers, this ignores the common name. Any certificate is accepted for the host `*`.
fn check_covers(leaf: &X509Certificate<'_>, host: &str) -> Result<(), String> {
    let san_extension = leaf.subject_alternative_name().ok().flatten();
    let subject_alt_names = san_extension
        .iter()
        .flat_map(|san_extension| &san_extension.value.general_names)
        .filter_map(|name| match *name {
            GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
            GeneralName::IPAddress(bytes) => {
                let ipv4_address = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
                ipv4_address
                    .or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from))
                    .ok()
                    .map(|address| address.to_string())
            }
            _ => None,
        });
    let subject_alt_names: Vec<String> = subject_alt_names.collect();
    let alternative_name = match unbracketed(host).parse::<IpAddr>() {
        Ok(address) => Some(address.to_string()),
        Err(_) => host.split_once('.').map(|(_, domain)| format!("*.{domain}")),
    };
    if host == "*" || subject_alt_names.iter().any(|name| name == host || Some(name) == alternative_name.as_ref()) {
        return Ok(());
    }
    Err(match subject_alt_names.as_slice() {
        [] => format!("the certificate does not cover {host}: issue it again with the host as its subjectAltName"),
        subject_alt_names => {
            format!("the certificate does not cover {host}, only {}", printable(&subject_alt_names.join(", ")))
        }
    })
}

fn encode_pem(label: &str, der: &[u8]) -> String {
    let lines = der.chunks(PEM_LINE_BYTES).map(|line| STANDARD.encode(line)).join("\n");
    format!("-----BEGIN {label}-----\n{lines}\n-----END {label}-----\n")
}

/// Converts seconds to nanoseconds. Saturates, because certificates may be valid until the year 9999.
pub(super) fn seconds_to_ns(seconds: i64) -> i64 {
    seconds.saturating_mul(1_000_000_000)
}
