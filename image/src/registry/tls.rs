//! Whom to trust: the system's certificate authorities, and those kept for one registry.
//!
//! The bundle of the settings, or the first of the system's that exists, or Mozilla's list as compiled in. For HOST also every
//! `*.crt` in `/etc/containers/certs.d/HOST` and `/etc/docker/certs.d/HOST`, and from there a client
//! certificate `*.cert` with its `*.key` (containers-certs.d(5)), which is shown to HOST and to nobody that it names.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, ring};
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use skep_common::tls::AnyServer;

use super::settings::RegistrySettings;

const BUNDLES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// A client's TLS configuration that believes the system's certificate authorities and those in these files, or everybody if
/// it is not to `verify`, and is known by a certificate with its key.
///
/// # Errors
/// A file cannot be read, and is named.
pub fn tls_client(
    authorities: &[PathBuf],
    identity: Option<(&Path, &Path)>,
    verify: bool,
) -> Result<ClientConfig, String> {
    configure(verifier(None, authorities, verify)?, identity)
}

/// How to speak TLS to one host, and to those that it names.
#[derive(Debug)]
pub(super) struct HostTls {
    pub(super) own: ClientConfig,
    /// Without our certificate, if we have one.
    pub(super) others: Option<ClientConfig>,
}

/// The TLS configuration for one host. The error names the file at fault.
pub(super) fn for_host(host: &str, settings: &RegistrySettings, verify: bool) -> Result<HostTls, String> {
    let own: Vec<PathBuf> = settings.certificate_directories.iter().map(|directory| directory.join(host)).collect();
    let authorities: Vec<PathBuf> = own.iter().flat_map(|directory| files_ending(directory, "crt")).collect();
    let certificate = own.iter().flat_map(|directory| files_ending(directory, "cert")).next();
    let key = certificate.as_ref().map(|path| path.with_extension("key"));
    let verifier = verifier(settings.certificate_bundle.as_deref(), &authorities, verify)?;
    let others = certificate.is_some().then(|| configure(Arc::clone(&verifier), None)).transpose()?;
    Ok(HostTls { own: configure(verifier, certificate.as_deref().zip(key.as_deref()))?, others })
}

/// Unless it is to `verify`, whoever answers is believed. What is kept for one host is read at once, and a bundle that somebody
/// has named is opened: he hears what is wrong with them.
fn verifier(
    bundle: Option<&Path>,
    authorities: &[PathBuf],
    verify: bool,
) -> Result<Arc<dyn ServerCertVerifier>, String> {
    let signatures = AnyServer::new(Arc::new(ring::default_provider()));
    Ok(match verify {
        false => Arc::new(signatures),
        true if authorities.is_empty() => {
            if let Some(path) = bundle {
                fs::File::open(path).map_err(|error| format!("{}: {error}", path.display()))?;
            }
            Arc::new(System { signatures, bundle: bundle.map(Path::to_owned), read: OnceLock::new() })
        }
        true => trusting(roots(bundle, authorities)?)?,
    })
}

fn trusting(roots: RootCertStore) -> Result<Arc<WebPkiServerVerifier>, String> {
    let builder = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::new(ring::default_provider()));
    builder.build().map_err(|error| error.to_string())
}

/// Believes the system's authorities, which are read when the first server shows a certificate: there are more than a hundred,
/// and most of a registry's places are never spoken to, or not over TLS.
#[derive(Debug)]
struct System {
    /// Checks that the server has the key of its certificate, whoever has made that.
    signatures: AnyServer,
    /// Where they are, if not in the usual place.
    bundle: Option<PathBuf>,
    read: OnceLock<Result<Arc<WebPkiServerVerifier>, String>>,
}

impl ServerCertVerifier for System {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let read = self.read.get_or_init(|| trusting(roots(self.bundle.as_deref(), &[])?));
        let verifier = read.as_ref().map_err(|reason| rustls::Error::General(reason.clone()))?;
        verifier.verify_server_cert(own, intermediates, name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.signatures.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.signatures.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.signatures.supported_verify_schemes()
    }
}

fn configure(verifier: Arc<dyn ServerCertVerifier>, identity: Option<(&Path, &Path)>) -> Result<ClientConfig, String> {
    let builder = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    let Some((certificate, key)) = identity else { return Ok(builder.with_no_client_auth()) };
    let private = PrivateKeyDer::from_pem_file(key).map_err(|error| format!("{}: {error}", key.display()))?;
    builder.with_client_auth_cert(certificates(certificate)?, private).map_err(|error| error.to_string())
}

fn roots(bundle: Option<&Path>, authorities: &[PathBuf]) -> Result<RootCertStore, String> {
    let mut store = RootCertStore::empty();
    let bundle = bundle.map(Path::to_owned);
    let bundle = bundle.or_else(|| BUNDLES.iter().map(PathBuf::from).find(|path| path.exists()));
    if let Some(bundle) = bundle {
        // Bundles contain old certificates that are no use; the others count.
        store.add_parsable_certificates(certificates(&bundle)?);
    }
    if store.is_empty() {
        store.extend(webpki_roots::TLS_SERVER_ROOTS.iter().cloned());
    }
    for path in authorities {
        for certificate in certificates(path)? {
            store.add(certificate).map_err(|error| format!("{}: {error}", path.display()))?;
        }
    }
    Ok(store)
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let read = CertificateDer::pem_file_iter(path).and_then(Iterator::collect);
    read.map_err(|error| format!("{}: {error}", path.display()))
}

/// The files of a directory that end so, by name; none if it cannot be read.
pub(crate) fn files_ending(directory: &Path, extension: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    paths.retain(|path| path.extension().is_some_and(|found| found == extension));
    paths.sort();
    paths
}

/// Makes ring the TLS library's default, for code in other crates that asks for one.
pub fn install_crypto_provider() {
    // Whoever was first has installed the same: no other is compiled in.
    let _ = CryptoProvider::install_default(ring::default_provider());
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
mod tests {
    use super::*;

    fn settings(certificate_directories: Vec<PathBuf>) -> RegistrySettings {
        RegistrySettings { certificate_directories, ..RegistrySettings::default() }
    }

    #[test]
    fn a_configuration_is_made_with_and_without_files() {
        assert!(for_host("a.io", &settings(vec!["/nonexistent".into()]), true).is_ok());
        assert!(for_host("a.io", &settings(Vec::new()), false).is_ok());
    }

    #[test]
    fn a_broken_certificate_is_named() {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("a.io:5000")).unwrap();
        let path = directory.path().join("a.io:5000/ca.crt");
        fs::write(&path, "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n").unwrap();
        let directories = [directory.path().to_owned()];
        let error = for_host("a.io:5000", &settings(directories.to_vec()), true).unwrap_err();
        assert!(error.starts_with(path.to_str().unwrap()), "{error}");
        assert!(for_host("b.io", &settings(directories.to_vec()), true).is_ok());
    }

    #[test]
    fn a_bundle_that_is_missing_is_named_at_once_and_a_broken_one_when_it_is_needed() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("bundle.pem");
        let name = path.to_str().unwrap();
        assert!(verifier(Some(&path), &[], true).unwrap_err().starts_with(name));
        fs::write(&path, "-----BEGIN CERTIFICATE-----\n").unwrap();
        let (server, lazy) = (ServerName::try_from("a.io").unwrap(), verifier(Some(&path), &[], true).unwrap());
        let now = UnixTime::since_unix_epoch(std::time::Duration::ZERO);
        let refused = lazy.verify_server_cert(&CertificateDer::from(vec![0]), &[], &server, &[], now).unwrap_err();
        assert!(refused.to_string().contains(name), "{refused}");
    }
}
