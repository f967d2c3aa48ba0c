//! TLS client configuration: the system's certificate authorities, and those configured for one host.
//!
//! Trusts the bundle of the settings, or the first system bundle that exists, or else Mozilla's list as compiled in. As
//! in Go, the files in `SSL_CERT_DIR` or the system's certificate directories count too. For HOST it also trusts every
//! `*.crt` in `/etc/containers/certs.d/HOST` and `/etc/docker/certs.d/HOST`, and loads from there a client certificate
//! `*.cert` with its `*.key` (containers-certs.d(5)), which is presented only to HOST, never to hosts that HOST refers
//! to.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::{CryptoProvider, ring};
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use skep_common::files::files_with_extension;
use skep_common::input;
use skep_common::tls::AnyServer;

use crate::settings::ClientSettings;

const BUNDLES: [&str; 6] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/pki/tls/cacert.pem",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];
const DIRECTORIES: &str = "/etc/ssl/certs:/etc/pki/tls/certs";

/// Builds a TLS client configuration that trusts the system's CAs and those in `ca_files`, or any server if `verify_server`
/// is false. `identity` is a client certificate and its key.
///
/// # Errors
/// Fails if a file cannot be read; the error names the file.
pub fn tls_client(
    ca_files: &[PathBuf],
    identity: Option<(&Path, &Path)>,
    verify_server: bool,
) -> Result<ClientConfig, String> {
    build_client_config(build_verifier(None, ca_files, verify_server)?, identity)
}

/// The TLS client configurations for one server, and for the other servers that its responses point to, such as redirect targets.
#[derive(Debug)]
pub struct HostTls {
    /// The TLS client configuration for the configured server, including any client certificate. Redirect targets on other hosts use
    /// `others` if it is set.
    pub for_host: ClientConfig,
    /// The configuration for other hosts, without the client certificate. `None` if no client certificate is configured.
    pub others: Option<ClientConfig>,
}

/// The TLS configuration for one host. The error names the file at fault.
pub fn tls_config_for_host(host: &str, settings: &ClientSettings, verify_server: bool) -> Result<HostTls, String> {
    let host_directories: Vec<PathBuf> =
        settings.certificate_directories.iter().map(|directory| directory.join(host)).collect();
    let ca_files: Vec<PathBuf> =
        host_directories.iter().flat_map(|directory| files_with_extension(directory, "crt")).collect();
    let certificate = host_directories.iter().flat_map(|directory| files_with_extension(directory, "cert")).next();
    let key = certificate.as_ref().map(|path| path.with_extension("key"));
    let verifier = build_verifier(settings.certificate_bundle.as_deref(), &ca_files, verify_server)?;
    let other_hosts_config =
        certificate.is_some().then(|| build_client_config(Arc::clone(&verifier), None)).transpose()?;
    Ok(HostTls {
        for_host: build_client_config(verifier, certificate.as_deref().zip(key.as_deref()))?,
        others: other_hosts_config,
    })
}

/// Builds the server certificate verifier; without `verify_server` it accepts any server. Per-host CAs are read and an
/// explicitly configured bundle is opened immediately, so that errors in them reach the user.
fn build_verifier(
    ca_bundle: Option<&Path>,
    ca_files: &[PathBuf],
    verify_server: bool,
) -> Result<Arc<dyn ServerCertVerifier>, String> {
    let signature_verifier = AnyServer::new(Arc::new(ring::default_provider()));
    if !verify_server {
        return Ok(Arc::new(signature_verifier));
    }
    if let Some(path) = ca_bundle {
        fs::File::open(path).map_err(|error| format!("{}: {error}", path.display()))?;
    }
    let mut host_cas = Vec::new();
    for path in ca_files {
        for certificate in read_certificates(path)? {
            RootCertStore::empty().add(certificate.clone()).map_err(|error| format!("{}: {error}", path.display()))?;
            host_cas.push(certificate);
        }
    }
    let ca_bundle = ca_bundle.map(Path::to_owned);
    Ok(Arc::new(SystemVerifier {
        signatures: signature_verifier,
        bundle: ca_bundle,
        host_cas,
        bundled: OnceLock::new(),
        scattered: OnceLock::new(),
    }))
}

/// Trusted certificates.
#[derive(Debug)]
struct TrustStore {
    certificates: Vec<CertificateDer<'static>>,
    verifier: Arc<WebPkiServerVerifier>,
}

impl TrustStore {
    fn new(certificates: Vec<CertificateDer<'static>>, with_built_in: bool) -> Result<Self, String> {
        let mut roots = RootCertStore::empty();
        // CA bundles contain old certificates that cannot be parsed, so those are skipped.
        roots.add_parsable_certificates(certificates.iter().cloned());
        if with_built_in {
            roots.extend(webpki_roots::TLS_SERVER_ROOTS.iter().cloned());
        }
        let builder = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::new(ring::default_provider()));
        Ok(Self { certificates, verifier: builder.build().map_err(|error| error.to_string())? })
    }

    fn verify_server_certificate(
        &self,
        server: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if !self.certificates.iter().any(|trusted_cert| trusted_cert.as_ref() == server.as_ref()) {
            return self.verifier.verify_server_cert(server, intermediates, name, &[], now);
        }
        // The server's own certificate is trusted. `openssl req -x509` marks it as a CA, which webpki refuses for a server.
        verify_server_name(&ParsedCertificate::try_from(server)?, name)?;
        let (_, parsed_certificate) =
            x509_parser::parse_x509_certificate(server).map_err(|_| CertificateError::BadEncoding)?;
        match now.as_secs().cast_signed() {
            now if now < parsed_certificate.validity().not_before.timestamp() => {
                Err(CertificateError::NotValidYet.into())
            }
            now if now > parsed_certificate.validity().not_after.timestamp() => Err(CertificateError::Expired.into()),
            _ => Ok(ServerCertVerified::assertion()),
        }
    }
}

/// Loads the system's CAs lazily, when the first server presents a certificate: there are over a hundred, and most
/// endpoints are never contacted.
#[derive(Debug)]
struct SystemVerifier {
    /// Checks that the server has the key of its certificate.
    signatures: AnyServer,
    /// A CA bundle to use instead of the system's bundle and certificate directories.
    bundle: Option<PathBuf>,
    /// The CAs configured for this host.
    host_cas: Vec<CertificateDer<'static>>,
    /// The per-host CAs plus the CA bundle.
    bundled: OnceLock<Result<TrustStore, String>>,
    /// The CAs from the certificate directories, which are read only if the `bundled` trust store rejects a server's certificate.
    scattered: OnceLock<Option<TrustStore>>,
}

impl SystemVerifier {
    fn read_ca_bundle(&self) -> Result<TrustStore, String> {
        let bundle_path = self.bundle.clone().or_else(|| BUNDLES.iter().map(PathBuf::from).find(|path| path.exists()));
        let bundle_certificates = bundle_path.map(|path| read_certificates(&path)).transpose()?.unwrap_or_default();
        let with_built_in = bundle_certificates.is_empty();
        TrustStore::new([bundle_certificates, self.host_cas.clone()].concat(), with_built_in)
    }

    #[allow(clippy::disallowed_methods, reason = "TLS libraries take this variable from the process")]
    fn read_ca_directories(&self) -> Option<TrustStore> {
        let from_env = std::env::var_os("SSL_CERT_DIR").filter(|value| !value.is_empty());
        let directories = from_env.or_else(|| self.bundle.is_none().then(|| DIRECTORIES.into()))?;
        let ca_dir_entries =
            std::env::split_paths(&directories).filter_map(|path| fs::read_dir(path).ok()).flatten().flatten();
        let files = ca_dir_entries.map(|entry| entry.path()).filter(|path| path.is_file());
        TrustStore::new(files.filter_map(|path| read_certificates(&path).ok()).flatten().collect(), false).ok()
    }
}

impl ServerCertVerifier for SystemVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let bundle_store = self.bundled.get_or_init(|| self.read_ca_bundle());
        let bundle_store = bundle_store.as_ref().map_err(|reason| rustls::Error::General(reason.clone()))?;
        bundle_store.verify_server_certificate(end_entity, intermediates, name, now).or_else(|error| {
            let directory_store = self.scattered.get_or_init(|| self.read_ca_directories()).as_ref();
            directory_store
                .and_then(|trust_store| {
                    trust_store.verify_server_certificate(end_entity, intermediates, name, now).ok()
                })
                .ok_or(error)
        })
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

fn build_client_config(
    verifier: Arc<dyn ServerCertVerifier>,
    identity: Option<(&Path, &Path)>,
) -> Result<ClientConfig, String> {
    let builder = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    let Some((certificate, key)) = identity else { return Ok(builder.with_no_client_auth()) };
    let private_key = PrivateKeyDer::from_pem_slice(read_pem(key)?.as_bytes())
        .map_err(|error| format!("{}: {error}", key.display()))?;
    let signing_key =
        ring::sign::any_supported_type(&private_key).map_err(|error| format!("{}: {error}", key.display()))?;
    let identity = CertifiedKey::new(read_certificates(certificate)?, signing_key);
    match identity.keys_match() {
        // rustls cannot parse X.509 version 1, which `openssl x509 -req` writes before OpenSSL 3.2. The server judges the certificate.
        Ok(()) | Err(rustls::Error::InvalidCertificate(_)) => {
            Ok(builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity))))
        }
        Err(error) => Err(format!("{} is not a certificate for {}: {error}", certificate.display(), key.display())),
    }
}

fn read_pem(path: &Path) -> Result<String, String> {
    input::read_text_lossy(path).map_err(|error| format!("{}: {error}", path.display()))
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let certificates: Result<_, _> = CertificateDer::pem_slice_iter(read_pem(path)?.as_bytes()).collect();
    certificates.map_err(|error| format!("{}: {error}", path.display()))
}

/// Installs ring as the default rustls crypto provider, for crates that rely on the default.
pub fn install_crypto_provider() {
    // If a provider is already installed, it is the same one: no other is compiled in.
    let _ = CryptoProvider::install_default(ring::default_provider());
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
mod tests {
    use base64::prelude::{BASE64_STANDARD, Engine};

    use super::*;

    fn settings(certificate_directories: Vec<PathBuf>) -> ClientSettings {
        ClientSettings { certificate_directories, ..ClientSettings::default() }
    }

    #[test]
    fn tls_config_builds_without_certificate_directories() {
        assert!(tls_config_for_host("a.io", &settings(vec!["/nonexistent".into()]), true).is_ok());
        assert!(tls_config_for_host("a.io", &settings(Vec::new()), false).is_ok());
    }

    #[test]
    fn trusted_self_signed_ca_certificate_is_valid_only_for_its_name_and_dates() {
        let mut parameters = rcgen::CertificateParams::new(["a.io".to_owned()]).unwrap();
        parameters.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        (parameters.not_before, parameters.not_after) =
            (rcgen::date_time_ymd(2001, 1, 1), rcgen::date_time_ymd(2002, 1, 1));
        let certificate = parameters.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), certificate.pem()).unwrap();
        let accepts = |authorities: &[PathBuf], name: &'static str, seconds| {
            let now = UnixTime::since_unix_epoch(std::time::Duration::from_secs(seconds));
            let verifier = build_verifier(None, authorities, true).unwrap();
            verifier.verify_server_cert(certificate.der(), &[], &name.try_into().unwrap(), &[], now).is_ok()
        };
        let (trusted, in_2001) = ([file.path().to_owned()], 1_000_000_000);
        assert!(accepts(&trusted, "a.io", in_2001));
        assert!(!accepts(&trusted, "b.io", in_2001) && !accepts(&[], "a.io", in_2001));
        assert!(!accepts(&trusted, "a.io", 0) && !accepts(&trusted, "a.io", 2 * in_2001));
    }

    #[test]
    fn invalid_per_host_ca_error_names_the_file() {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("a.io:5000")).unwrap();
        let path = directory.path().join("a.io:5000/ca.crt");
        fs::write(&path, "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n").unwrap();
        let directories = [directory.path().to_owned()];
        let error = tls_config_for_host("a.io:5000", &settings(directories.to_vec()), true).unwrap_err();
        assert!(error.starts_with(path.to_str().unwrap()), "{error}");
        assert!(tls_config_for_host("b.io", &settings(directories.to_vec()), true).is_ok());
    }

    #[test]
    fn client_certificate_may_have_version_1_and_must_match_its_key() {
        let directory = tempfile::tempdir().unwrap();
        let [certificate_file, key_file] = ["client.cert", "client.key"].map(|name| directory.path().join(name));
        let build = || build_client_config(build_verifier(None, &[], false)?, Some((&certificate_file, &key_file)));
        let client = rcgen::generate_simple_self_signed([]).unwrap();
        // rcgen writes only version 3. The field is `[0] INTEGER`, and counts from 0.
        let mut der = client.cert.der().to_vec();
        let version = der.windows(5).position(|bytes| bytes == [0xa0, 3, 2, 1, 2]).unwrap() + 4;
        der[version] = 0;
        let pem = format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", BASE64_STANDARD.encode(der));
        fs::write(&certificate_file, pem).unwrap();
        fs::write(&key_file, client.signing_key.serialize_pem()).unwrap();
        assert!(build().unwrap().client_auth_cert_resolver.has_certs());

        fs::write(&certificate_file, rcgen::generate_simple_self_signed([]).unwrap().cert.pem()).unwrap();
        assert!(build().unwrap_err().contains("client.cert is not a certificate for"));
    }

    #[test]
    fn missing_ca_bundle_fails_immediately_and_invalid_bundle_on_first_use() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("bundle.pem");
        let name = path.to_str().unwrap();
        assert!(build_verifier(Some(&path), &[], true).unwrap_err().starts_with(name));
        fs::write(&path, "-----BEGIN CERTIFICATE-----\n").unwrap();
        let (server, lazy) = (ServerName::try_from("a.io").unwrap(), build_verifier(Some(&path), &[], true).unwrap());
        let now = UnixTime::since_unix_epoch(std::time::Duration::ZERO);
        let refused = lazy.verify_server_cert(&CertificateDer::from(vec![0]), &[], &server, &[], now).unwrap_err();
        assert!(refused.to_string().contains(name), "{refused}");
    }
}
