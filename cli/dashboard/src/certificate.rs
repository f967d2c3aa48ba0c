//! The dashboard's TLS certificate: loaded from files or self-signed.

use std::path::{Path, PathBuf};

use ring::digest::{SHA256, digest};
use skep_api::Identity;
use skep_common::input;

/// A certificate with its key.
#[derive(Debug)]
pub struct Certificate {
    /// The certificate and key that the server presents.
    pub identity: Identity,
    /// The SHA-256 fingerprint of a self-signed certificate, in browser format, for the user to compare.
    pub fingerprint: Option<String>,
}

/// Why a certificate cannot be loaded or generated.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    /// A file cannot be read.
    #[error("cannot read {path}", path = path.display())]
    Read {
        /// The path of the file that caused the error.
        path: PathBuf,
        /// The underlying I/O error.
        #[source]
        source: std::io::Error,
    },
    /// A certificate cannot be generated for these names.
    #[error("cannot generate a TLS certificate for {0}")]
    Make(String, #[source] rcgen::Error),
}

impl Certificate {
    /// Loads a user-supplied certificate and key from PEM files.
    ///
    /// # Errors
    /// The certificate or key file cannot be read.
    pub fn read(certificate_path: &Path, key_path: &Path) -> Result<Self, CertificateError> {
        let read_file = |path: &Path| {
            input::read_text_lossy(path).map_err(|source| CertificateError::Read { path: path.to_owned(), source })
        };
        // Name both files, because an error about the certificate and key does not say which of them is wrong.
        let source_description = format!("{} with {}", certificate_path.display(), key_path.display()).into();
        let identity = Identity {
            certificate: read_file(certificate_path)?.into_bytes(),
            key: read_file(key_path)?.into_bytes(),
            origin: source_description,
        };
        Ok(Self { identity, fingerprint: None })
    }

    /// Generates a self-signed certificate for these names and addresses. It is kept only in memory.
    ///
    /// # Errors
    /// The names are not valid in a certificate.
    pub fn self_signed(subject_names: Vec<String>) -> Result<Self, CertificateError> {
        let name_list = subject_names.join(", ");
        let certified_key = rcgen::generate_simple_self_signed(subject_names)
            .map_err(|source| CertificateError::Make(name_list, source))?;
        let fingerprint = digest(&SHA256, certified_key.cert.der());
        let fingerprint: Vec<String> = fingerprint.as_ref().iter().map(|byte| format!("{byte:02X}")).collect();
        let identity = Identity {
            origin: "the dashboard's own certificate".into(),
            certificate: certified_key.cert.pem().into_bytes(),
            key: certified_key.signing_key.serialize_pem().into_bytes(),
        };
        Ok(Self { identity, fingerprint: Some(fingerprint.join(":")) })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn self_signed_dashboard_certificate_has_fingerprint() {
        let generated = Certificate::self_signed(vec!["node1".to_owned(), "10.0.0.1".to_owned()]).unwrap();
        let fingerprint = generated.fingerprint.unwrap();
        assert_eq!((fingerprint.len(), fingerprint.split(':').count()), (95, 32));
        assert!(generated.identity.certificate.starts_with(b"-----BEGIN CERTIFICATE-----"));
        assert!(!format!("{:?}", generated.identity).contains("KEY"));
        let missing = Certificate::read(Path::new("/nowhere/cert.pem"), Path::new("/nowhere/key.pem")).unwrap_err();
        assert_eq!(missing.to_string(), "cannot read /nowhere/cert.pem");
    }
}
