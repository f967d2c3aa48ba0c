//! The certificates that a client trusts, and its connect timeout.

use std::path::PathBuf;
use std::time::Duration;

/// The directories with per-host certificates (containers-certs.d(5)).
const CERTIFICATE_DIRECTORIES: [&str; 2] = ["/etc/containers/certs.d", "/etc/docker/certs.d"];

/// How to connect to servers. The default trusts only the system's certificate authorities.
#[derive(Debug, Clone)]
pub struct ClientSettings {
    /// The directories with per-host certificates.
    pub certificate_directories: Vec<PathBuf>,
    /// The certificate authorities to trust instead of the system's.
    pub certificate_bundle: Option<PathBuf>,
    /// The time limit for establishing a connection.
    pub connect_timeout: Duration,
}

impl ClientSettings {
    /// Settings with the system's per-host certificates. `certificate_bundle` is the value of `SSL_CERT_FILE`.
    #[must_use]
    pub fn new(certificate_bundle: Option<PathBuf>) -> Self {
        let certificate_directories = CERTIFICATE_DIRECTORIES.map(PathBuf::from).to_vec();
        Self { certificate_directories, certificate_bundle, ..Self::default() }
    }
}

impl Default for ClientSettings {
    fn default() -> Self {
        Self { certificate_directories: Vec::new(), certificate_bundle: None, connect_timeout: Duration::from_secs(10) }
    }
}
