//! Takes over the certificates in Traefik's `acme.json`: `route import-certs`.

use skep_cluster_api::{CertificateImport, ImportCertificateRequest};
use skep_traefik::acme_json;

use crate::client::Swarm;
use crate::error::{Error, Result};

/// The maximum size of the `acme.json` file that [`Swarm::import_certificates`] accepts.
pub const ACME_JSON_BYTES_MAX: usize = acme_json::FILE_BYTES_MAX;

/// The result of importing the certificate of one host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CertificateOutcome {
    /// The certificate was stored.
    Imported,
    /// The certificate was not imported, because the swarm already has the same certificate for this host, or one that it prefers.
    Unchanged,
    /// Clients would not accept the certificate, for this reason.
    Skipped(String),
    /// The swarm cannot serve the certificate, for this reason.
    Refused(String),
}

impl Swarm {
    /// Stores the certificates in Traefik's `acme.json`, and reports the outcome for each of their hosts. Repeating an import is safe.
    ///
    /// # Errors
    /// The file is invalid, the swarm uses an ACME staging directory, or the leader cannot be reached.
    pub async fn import_certificates(
        &self,
        file: &[u8],
        mut report_outcome: impl FnMut(&str, CertificateOutcome),
    ) -> Result<()> {
        for certificate in acme_json::parse(file).map_err(Error::bad_argument)? {
            for host in &certificate.hosts {
                let Some(pem) = certificate.pem.clone() else {
                    report_outcome(
                        host,
                        CertificateOutcome::Refused("its certificate or key is missing or damaged".to_owned()),
                    );
                    continue;
                };
                let import_response =
                    self.client().import_certificate(ImportCertificateRequest { host: host.clone(), pem }).await?;
                let import_outcome = match import_response.outcome() {
                    CertificateImport::Imported => CertificateOutcome::Imported,
                    CertificateImport::Unchanged => CertificateOutcome::Unchanged,
                    CertificateImport::Skipped => CertificateOutcome::Skipped(import_response.reason),
                    CertificateImport::Refused => CertificateOutcome::Refused(import_response.reason),
                };
                report_outcome(host, import_outcome);
            }
        }
        Ok(())
    }
}
