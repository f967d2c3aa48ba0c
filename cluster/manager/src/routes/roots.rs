//! The secret with which proxies verify a task's certificate.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustls::RootCertStore;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use skep_cluster_model::Blob;
use skep_common::input;

use super::secrets::secret_data;

/// The secret's certificates in PEM. Nothing else in it, such as a key, reaches the proxies.
pub(crate) fn roots_from_secret(secret: &Blob) -> Result<String, String> {
    certificates(secret_data(secret)?)
        .ok_or_else(|| format!("secret {} is not a valid CA: it needs X.509 certificates in PEM", secret.name()))
}

fn certificates(data: &[u8]) -> Option<String> {
    let (text, _) = input::decode_lossy(data);
    let mut pem = String::new();
    for certificate in CertificateDer::pem_slice_iter(text.as_bytes()) {
        let certificate = certificate.ok()?;
        pem.extend(["-----BEGIN CERTIFICATE-----\n", &STANDARD.encode(&certificate), "\n-----END CERTIFICATE-----\n"]);
        RootCertStore::empty().add(certificate).ok()?;
    }
    (!pem.is_empty()).then_some(pem)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn only_valid_certificates_are_extracted_from_route_ca_secret() {
        let pair = rcgen::generate_simple_self_signed(["a.test".to_owned()]).unwrap();
        let (certificate, key) = (pair.cert.pem(), pair.signing_key.serialize_pem());
        let roots = certificates(format!("\u{feff}{certificate}{key}").replace('\n', "\r\n").as_bytes()).unwrap();
        assert_eq!(roots.replace('\n', ""), certificate.replace('\n', ""));
        assert_eq!(certificates(key.as_bytes()), None);
        assert_eq!(certificates(key.replace("PRIVATE KEY", "CERTIFICATE").as_bytes()), None);
    }
}
