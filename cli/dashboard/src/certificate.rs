//! The dashboard's TLS certificate: loaded from files or self-signed.

use std::fs;
use std::path::{Path, PathBuf};

use ring::digest::{SHA256, digest};
use skep_api::Identity;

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
        /// The file.
        path: PathBuf,
        /// The underlying I/O error.
        #[source]
        source: std::io::Error,
    },
    /// None can be made for these names.
    #[error("cannot generate a TLS certificate for {0}")]
    Make(String, #[source] rcgen::Error),
}

impl Certificate {
    /// Loads a user-supplied certificate and key from PEM files.
    ///
    /// # Errors
    /// They cannot be read.
    pub fn read(certificate: &Path, key: &Path) -> Result<Self, CertificateError> {
        let read =
            |path: &Path| fs::read(path).map_err(|source| CertificateError::Read { path: path.to_owned(), source });
        // An error about the pair does not say which file is wrong.
        let origin = format!("{} with {}", certificate.display(), key.display()).into();
        let identity = Identity { certificate: read(certificate)?, key: read(key)?, origin };
        Ok(Self { identity, fingerprint: None })
    }

    /// Generates a self-signed certificate for these names and addresses. It is kept only in memory.
    ///
    /// # Errors
    /// The names are not valid in a certificate.
    pub fn self_signed(names: Vec<String>) -> Result<Self, CertificateError> {
        let said = names.join(", ");
        let made = rcgen::generate_simple_self_signed(names).map_err(|source| CertificateError::Make(said, source))?;
        let digits = digest(&SHA256, made.cert.der());
        let digits: Vec<String> = digits.as_ref().iter().map(|byte| format!("{byte:02X}")).collect();
        let identity = Identity {
            origin: "the dashboard's own certificate".into(),
            certificate: made.cert.pem().into_bytes(),
            key: made.signing_key.serialize_pem().into_bytes(),
        };
        Ok(Self { identity, fingerprint: Some(digits.join(":")) })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_certificate_that_vouches_for_itself_has_a_fingerprint_to_be_compared() {
        let made = Certificate::self_signed(vec!["node1".to_owned(), "10.0.0.1".to_owned()]).unwrap();
        let fingerprint = made.fingerprint.unwrap();
        assert_eq!((fingerprint.len(), fingerprint.split(':').count()), (95, 32));
        assert!(made.identity.certificate.starts_with(b"-----BEGIN CERTIFICATE-----"));
        assert!(!format!("{:?}", made.identity).contains("KEY"));
        let missing = Certificate::read(Path::new("/nowhere/cert.pem"), Path::new("/nowhere/key.pem")).unwrap_err();
        assert_eq!(missing.to_string(), "cannot read /nowhere/cert.pem");
    }
}
