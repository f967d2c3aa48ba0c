//! Gives reqwest's default client Mozilla's root certificates, in place of those that rustls-native-certs reads from the host.
//!
//! oci-client builds that client whatever its configuration says, and cannot start on a host without CA certificates. No connection of
//! skep is verified with this list: `skep-http` configures TLS for all of them, with the host's certificates.

use std::convert::Infallible;

use rustls_pki_types::CertificateDer;

/// The fields that rustls-platform-verifier reads.
#[derive(Debug)]
pub struct Roots {
    /// The root certificates.
    pub certs: Vec<CertificateDer<'static>>,
    /// Always empty.
    pub errors: Vec<Infallible>,
}

/// Returns the compiled-in root certificates.
pub fn load_native_certs() -> Roots {
    Roots { certs: webpki_root_certs::TLS_SERVER_ROOT_CERTS.to_vec(), errors: Vec::new() }
}
