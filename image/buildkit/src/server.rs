//! Connects to a BuildKit daemon, with addresses and TLS certificates in `buildctl`'s format.

use std::io::ErrorKind as IoErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use skep_common::error::{Error, Result, chain_of};
use skep_common::{ErrorKind, input};
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};

use super::{HEADER_BYTES_MAX, HTTP2_WINDOW_SIZE};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// A build may be silent for hours, so TCP keepalive detects a dead host.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
const KEEPALIVE_PROBES: u32 = 4;

/// The endpoint of a BuildKit daemon.
#[derive(Debug, Clone, Default)]
pub struct BuildKit {
    /// `unix://PATH` or `tcp://HOST:PORT`.
    pub address: String,
    /// A directory with the CA certificate (`ca.pem` or `ca.crt`) and, if the server requires client authentication, a
    /// certificate and key (`cert.pem` and `key.pem`, or `tls.crt` and `tls.key`). Without it, TLS is off.
    pub certificates: Option<PathBuf>,
    /// The name in the BuildKit daemon's TLS certificate, if it differs from the host in the address.
    pub server_name: Option<String>,
}

impl BuildKit {
    pub(crate) async fn connect(&self) -> Result<Channel> {
        let endpoint = self
            .build_grpc_endpoint()?
            .connect_timeout(CONNECT_TIMEOUT)
            .initial_connection_window_size(HTTP2_WINDOW_SIZE);
        let endpoint =
            endpoint.tcp_keepalive(Some(KEEPALIVE_INTERVAL)).tcp_keepalive_interval(Some(KEEPALIVE_INTERVAL));
        let endpoint = endpoint.tcp_keepalive_retries(Some(KEEPALIVE_PROBES));
        endpoint.http2_max_header_list_size(HEADER_BYTES_MAX).connect().await.map_err(|error| {
            let message = format!("cannot reach BuildKit at {}: {}", self.address, chain_of(&error));
            Error::new(ErrorKind::Unavailable, message)
        })
    }

    fn build_grpc_endpoint(&self) -> Result<Endpoint> {
        let address_error = || {
            let message =
                format!("{:?} is not a valid BuildKit address: use unix://PATH or tcp://HOST:PORT", self.address);
            Error::bad_argument(message)
        };
        if self.address.starts_with("unix://") {
            return Endpoint::from_shared(self.address.clone()).map_err(|_| address_error());
        }
        let server = self.address.strip_prefix("tcp://").ok_or_else(address_error)?;
        let scheme = if self.certificates.is_some() { "https" } else { "http" };
        let endpoint = Endpoint::from_shared(format!("{scheme}://{server}")).map_err(|_| address_error())?;
        let Some(directory) = &self.certificates else { return Ok(endpoint) };
        let certificate_error = |error: tonic::transport::Error| {
            let message = format!("the certificates in {} cannot be used: {}", directory.display(), chain_of(&error));
            Error::bad_argument(message)
        };
        endpoint.tls_config(self.load_tls_config(directory)?).map_err(certificate_error)
    }

    fn load_tls_config(&self, directory: &Path) -> Result<ClientTlsConfig> {
        let missing_ca_error = || Error::bad_argument(format!("{} has neither ca.pem nor ca.crt", directory.display()));
        let ca_pem = read_first_existing_file(directory, ["ca.pem", "ca.crt"])?.ok_or_else(missing_ca_error)?;
        let mut tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(ca_pem));
        let client_files =
            [["cert.pem", "tls.crt"], ["key.pem", "tls.key"]].map(|names| read_first_existing_file(directory, names));
        let [certificate, key] = client_files;
        if let (Some(certificate), Some(key)) = (certificate?, key?) {
            tls = tls.identity(Identity::from_pem(certificate, key));
        }
        if let Some(name) = &self.server_name {
            tls = tls.domain_name(name);
        }
        Ok(tls)
    }
}

/// Reads the first of these files that exists.
fn read_first_existing_file(directory: &Path, names: [&str; 2]) -> Result<Option<Vec<u8>>> {
    for path in names.map(|name| directory.join(name)) {
        match input::read_file(&path) {
            Ok(content) => return Ok(Some(content)),
            Err(error) if error.kind() == IoErrorKind::NotFound => {}
            Err(error) => return Err(Error::file("read", &path)(error)),
        }
    }
    Ok(None)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn refusal(address: &str, certificates: Option<&Path>) -> String {
        let certificates = certificates.map(Path::to_owned);
        let server = BuildKit { address: address.to_owned(), certificates, server_name: None };
        server.build_grpc_endpoint().unwrap_err().to_string()
    }

    #[test]
    fn buildkit_address_must_be_unix_or_tcp_and_tls_needs_a_ca() {
        for address in ["unix:///run/buildkit/buildkitd.sock", "tcp://build.example:1234", "tcp://[::1]:1234"] {
            BuildKit { address: address.to_owned(), ..BuildKit::default() }.build_grpc_endpoint().unwrap();
        }
        for address in ["/run/buildkitd.sock", "docker-container://x", "tcp://a b"] {
            assert!(refusal(address, None).contains("use unix://PATH or tcp://HOST:PORT"), "{address}");
        }
        let directory = tempfile::tempdir().unwrap();
        assert!(refusal("tcp://x:1", Some(directory.path())).ends_with("has neither ca.pem nor ca.crt"));
    }
}
