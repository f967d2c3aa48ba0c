//! Tells a peer that refuses this node from one that is absent. A refusal proves that the peer runs, so no advice may treat
//! it as lost.

use std::error::Error;
use std::io;

use rustls::{AlertDescription, CertificateError};
use tonic::{Code, Status};

/// The error text in [`skep_cluster_api::ManagerPosition::silence`] starts with this prefix if the queried manager is running but either side
/// rejected the connection, for example because of an untrusted certificate.
pub const REFUSED_PREFIX: &str = "refused: ";

const OTHER_ROOT: &str = "the two nodes trust different root certificates";
const WRONG_DATE: &str = "a certificate has expired or is not valid yet, so compare the clocks of both nodes";

#[derive(Debug, thiserror::Error)]
#[error("{cause} ({detail})")]
struct CertificateRefusal {
    cause: &'static str,
    detail: rustls::Error,
}

/// Adds the cause to the error of a TLS handshake that failed because of either side's certificate.
pub(super) fn explain_handshake_error(error: io::Error) -> io::Error {
    let Some(tls_error) = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()).cloned() else {
        return error;
    };
    let cause = match &tls_error {
        // All of skep's root certificates have the same name, so a certificate from another root looks like a bad signature.
        rustls::Error::AlertReceived(AlertDescription::DecryptError | AlertDescription::UnknownCA)
        | rustls::Error::InvalidCertificate(CertificateError::BadSignature | CertificateError::UnknownIssuer) => {
            OTHER_ROOT
        }
        rustls::Error::AlertReceived(AlertDescription::CertificateExpired)
        | rustls::Error::InvalidCertificate(
            CertificateError::Expired
            | CertificateError::ExpiredContext { .. }
            | CertificateError::NotValidYet
            | CertificateError::NotValidYetContext { .. },
        ) => WRONG_DATE,
        rustls::Error::AlertReceived(_) | rustls::Error::InvalidCertificate(_) => "the TLS handshake was refused",
        _ => return error,
    };
    io::Error::new(error.kind(), CertificateRefusal { cause, detail: tls_error })
}

/// Why a running peer has refused a call, or was refused. `None` for all other failures.
pub fn refusal_reason(status: &Status) -> Option<String> {
    if matches!(status.code(), Code::PermissionDenied | Code::Unauthenticated) {
        return Some(status.message().to_owned());
    }
    std::iter::successors(status.source(), |cause| (*cause).source())
        .find_map(|cause| cause.downcast_ref::<io::Error>()?.get_ref()?.downcast_ref::<CertificateRefusal>())
        .map(ToString::to_string)
}
