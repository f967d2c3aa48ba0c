//! Errors of registry requests, with Docker's messages where Docker has one.

use std::error::Error as StdError;
use std::io;

use skep_common::ErrorKind;
use thiserror::Error;

use crate::digest::Digest;

/// The value of the `waiting` field of `RegistryError::Timeout` when the timeout occurred while connecting to the registry.
pub(super) const CONNECTING: &str = "connecting";

/// A failed request to a registry.
#[derive(Debug, Error)]
pub enum RegistryError {
    /// The connection was refused.
    #[error("cannot reach registry {host}: connection refused (is it running?)")]
    Refused {
        /// The registry's host name and port.
        host: String,
    },
    /// The registry is unreachable.
    #[error("cannot reach registry {host}: {reason}")]
    Unreachable {
        /// The registry's host name and port.
        host: String,
        /// The chain of causes, down to the system call.
        reason: String,
    },
    /// The registry's certificate is not trusted.
    #[error(
        "cannot trust registry {host}: {reason}: put its CA into /etc/containers/certs.d/{host}/ca.crt, \
         or mark it insecure in registries.conf"
    )]
    Certificate {
        /// The registry's host name and port.
        host: String,
        /// Why the certificate is not trusted.
        reason: String,
    },
    /// The registry does not speak TLS.
    #[error("registry {host} does not speak https: mark it insecure in registries.conf to use plain http")]
    NotTls {
        /// The registry's host name and port.
        host: String,
    },
    /// The registry did not respond in time.
    #[error("registry {host} did not answer: {waiting} took longer than {seconds} s")]
    Timeout {
        /// The registry's host name and port.
        host: String,
        /// The step that timed out.
        waiting: &'static str,
        /// The timeout, in seconds.
        seconds: f64,
    },
    /// The connection broke.
    #[error("the connection to registry {host} broke: {reason}")]
    Broken {
        /// The registry's host name and port.
        host: String,
        /// Why the connection broke.
        reason: String,
    },
    /// The registry returned an error that has no dedicated variant.
    #[error("registry {host} answered {status}{detail} to {request}")]
    Status {
        /// The registry's host name and port.
        host: String,
        /// A description of the request that failed.
        request: String,
        /// The HTTP status.
        status: u16,
        /// The registry's message, with a leading separator.
        detail: String,
    },
    /// The registry is rate limiting, and its retry delay is too long to wait for.
    #[error(
        "registry {host} refuses more requests for now (toomanyrequests{detail}): try again in {seconds} s, or log in"
    )]
    TooManyRequests {
        /// The registry's host name and port.
        host: String,
        /// The registry's message, with a leading separator.
        detail: String,
        /// The retry delay, in seconds.
        seconds: u64,
    },
    /// The repository has no such tag or digest.
    #[error("manifest for {reference} not found: {detail}")]
    ManifestUnknown {
        /// The image reference as the user wrote it.
        reference: String,
        /// The registry's message.
        detail: String,
    },
    /// There is no such repository.
    #[error("repository {name} not found: {detail}")]
    NameUnknown {
        /// The repository name as the user wrote it.
        name: String,
        /// The registry's message.
        detail: String,
    },
    /// The repository may not be read.
    #[error("pull access denied for {name}, repository does not exist or may require 'skep login': {detail}")]
    Denied {
        /// The repository name as the user wrote it.
        name: String,
        /// The registry's message.
        detail: String,
    },
    /// The repository may not be written.
    #[error("push access denied for {name}, repository does not exist or may require 'skep login': {detail}")]
    PushDenied {
        /// The repository name as the user wrote it.
        name: String,
        /// The registry's message.
        detail: String,
    },
    /// User and password are wrong.
    #[error("{host}: unauthorized: {detail}")]
    Unauthorized {
        /// The registry's host name and port.
        host: String,
        /// The registry's message.
        detail: String,
    },
    /// The registry redirects to a forbidden location.
    #[error("registry {host} redirects to {location}, which is refused: {reason}")]
    Redirect {
        /// The registry's host name and port.
        host: String,
        /// The redirect target.
        location: String,
        /// Why the target is forbidden.
        reason: &'static str,
    },
    /// The registry requires an unsupported or unsafe authentication method.
    #[error("cannot log in to registry {host}: {reason}")]
    Challenge {
        /// The registry's host name and port.
        host: String,
        /// A description of the problem.
        reason: String,
    },
    /// The response exceeds the size limit for this kind of document.
    #[error("registry {host} sent a {what} of more than {bytes_max} bytes, which is refused")]
    TooLarge {
        /// The registry's host name and port.
        host: String,
        /// The kind of registry document that is too large, such as a manifest.
        what: &'static str,
        /// The maximum allowed size of the registry's response, in bytes.
        bytes_max: u64,
    },
    /// The content does not match the requested digest.
    #[error("registry {host} sent a wrong {what}: expected digest {expected}, received {actual}")]
    WrongDigest {
        /// The registry's host name and port.
        host: String,
        /// The kind of content whose digest is wrong, such as a manifest.
        what: &'static str,
        /// The requested digest.
        expected: Digest,
        /// The digest of the received content.
        actual: Digest,
    },
    /// The blob's size does not match the manifest.
    #[error("registry {host} sent blob {digest} with a wrong size: expected {expected} bytes, received {received}")]
    WrongSize {
        /// The registry's host name and port.
        host: String,
        /// The blob's digest.
        digest: Digest,
        /// The blob's size according to the manifest, in bytes.
        expected: u64,
        /// The received or announced size, in bytes.
        received: u64,
    },
    /// The blob was truncated on repeated attempts.
    #[error("registry {host} sent blob {digest} truncated: expected {expected} bytes, received {received}")]
    Truncated {
        /// The registry's host name and port.
        host: String,
        /// The blob's digest.
        digest: Digest,
        /// The blob's size according to the manifest, in bytes.
        expected: u64,
        /// Bytes received.
        received: u64,
    },
    /// The HTTP client could not be created.
    #[error("cannot prepare the connection to registry {host}: {reason}")]
    Client {
        /// The registry's host name and port.
        host: String,
        /// Why the HTTP client could not be created.
        reason: String,
    },
}

impl RegistryError {
    /// Returns the category of this error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            RegistryError::Refused { .. }
            | RegistryError::Unreachable { .. }
            | RegistryError::Broken { .. }
            | RegistryError::TooManyRequests { .. }
            | RegistryError::Truncated { .. } => ErrorKind::Unavailable,
            RegistryError::Timeout { .. } => ErrorKind::Timeout,
            RegistryError::ManifestUnknown { .. } | RegistryError::NameUnknown { .. } => ErrorKind::NotFound,
            // As in dockerd: the registry does not reveal whether the repository is missing or private.
            RegistryError::Denied { .. } | RegistryError::PushDenied { .. } => ErrorKind::NotFound,
            RegistryError::Unauthorized { .. } => ErrorKind::Unauthenticated,
            RegistryError::Redirect { .. } => ErrorKind::Forbidden,
            RegistryError::Challenge { .. } => ErrorKind::NotSupported,
            RegistryError::Status { status: 404, .. } => ErrorKind::NotFound,
            RegistryError::Status { .. } if self.is_retryable() => ErrorKind::Unavailable,
            RegistryError::Certificate { .. }
            | RegistryError::NotTls { .. }
            | RegistryError::Status { .. }
            | RegistryError::TooLarge { .. }
            | RegistryError::WrongDigest { .. }
            | RegistryError::WrongSize { .. }
            | RegistryError::Client { .. } => ErrorKind::Internal,
        }
    }

    /// Whether trying again later, with nothing changed, may succeed.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            RegistryError::Refused { .. }
            | RegistryError::Unreachable { .. }
            | RegistryError::Timeout { .. }
            | RegistryError::Broken { .. }
            | RegistryError::TooManyRequests { .. }
            | RegistryError::Truncated { .. } => true,
            RegistryError::Status { status, .. } => is_retryable_status(*status),
            _ => false,
        }
    }

    /// Whether the registry responded, so that trying the other URL scheme would not help.
    pub(super) fn is_registry_response(&self) -> bool {
        !matches!(
            self,
            RegistryError::Refused { .. }
                | RegistryError::Unreachable { .. }
                | RegistryError::Certificate { .. }
                | RegistryError::NotTls { .. }
                | RegistryError::Broken { .. }
                | RegistryError::Timeout { waiting: CONNECTING, .. }
                // Web servers respond with 400 to plain HTTP on their TLS port.
                | RegistryError::Status { status: 400, .. }
        )
    }

    /// Ranks how informative the error is, to choose among the errors of several endpoints.
    pub(super) fn informativeness_rank(&self) -> u8 {
        match self {
            RegistryError::NotTls { .. } => 0,
            RegistryError::Refused { .. } | RegistryError::Unreachable { .. } => 1,
            RegistryError::Timeout { .. } | RegistryError::Broken { .. } => 2,
            _ => 3,
        }
    }

    /// Appends `suffix` to the error's message. `Refused`, `Timeout` and `NotTls` are converted to variants that have a free-form message.
    /// Errors about a redirect or about the received content are returned unchanged.
    pub(super) fn with_suffix(mut self, suffix: &str) -> RegistryError {
        match &mut self {
            RegistryError::Refused { host } => {
                return RegistryError::Unreachable {
                    host: host.clone(),
                    reason: format!("connection refused{suffix}"),
                };
            }
            RegistryError::Timeout { host, .. } => {
                return RegistryError::Unreachable { host: host.clone(), reason: format!("timed out{suffix}") };
            }
            RegistryError::NotTls { host } => {
                return RegistryError::Client {
                    host: host.clone(),
                    reason: format!("it does not speak https{suffix}"),
                };
            }
            RegistryError::Unreachable { reason: text, .. }
            | RegistryError::Broken { reason: text, .. }
            | RegistryError::Certificate { reason: text, .. }
            | RegistryError::Challenge { reason: text, .. }
            | RegistryError::Client { reason: text, .. }
            | RegistryError::Status { request: text, .. }
            | RegistryError::TooManyRequests { detail: text, .. }
            | RegistryError::ManifestUnknown { detail: text, .. }
            | RegistryError::NameUnknown { detail: text, .. }
            | RegistryError::Denied { detail: text, .. }
            | RegistryError::PushDenied { detail: text, .. }
            | RegistryError::Unauthorized { detail: text, .. } => text.push_str(suffix),
            RegistryError::Redirect { .. }
            | RegistryError::TooLarge { .. }
            | RegistryError::WrongDigest { .. }
            | RegistryError::WrongSize { .. }
            | RegistryError::Truncated { .. } => {}
        }
        self
    }

    /// Converts an error of the HTTP client to a registry error.
    pub(super) fn from_http_client_error(host: &str, error: &reqwest::Error) -> RegistryError {
        let host = host.to_owned();
        let mut reason = String::new();
        let mut cause: Option<&(dyn StdError + 'static)> = Some(error);
        while let Some(current_error) = cause {
            if let Some(io_error) = current_error.downcast_ref::<io::Error>()
                && io_error.kind() == io::ErrorKind::ConnectionRefused
            {
                return RegistryError::Refused { host };
            }
            if let Some(tls) = find_tls_error(current_error) {
                return RegistryError::from_tls_error(host, tls);
            }
            reason = current_error.to_string();
            cause = current_error.source();
        }
        if error.is_connect() {
            RegistryError::Unreachable { host, reason }
        } else {
            RegistryError::Broken { host, reason }
        }
    }

    fn from_tls_error(host: String, error: &rustls::Error) -> RegistryError {
        match error {
            rustls::Error::InvalidMessage(_) => RegistryError::NotTls { host },
            other => RegistryError::Certificate { host, reason: other.to_string() },
        }
    }
}

/// Whether an HTTP status may be transient. 501 (Not Implemented) is permanent.
pub(super) fn is_retryable_status(status: u16) -> bool {
    matches!(status, 408 | 429) || (status >= 500 && status != 501)
}

/// Finds a wrapped rustls error. An error inside an `io::Error` is not in its `source()` chain.
fn find_tls_error<'a>(error: &'a (dyn StdError + 'static)) -> Option<&'a rustls::Error> {
    let mut current_error = error;
    loop {
        if let Some(tls) = current_error.downcast_ref::<rustls::Error>() {
            return Some(tls);
        }
        current_error = current_error.downcast_ref::<io::Error>()?.get_ref()?;
    }
}

impl From<RegistryError> for skep_common::error::Error {
    fn from(error: RegistryError) -> Self {
        Self::wrap(error.kind(), error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registry_error_kind_determines_retryability() {
        let host = || "registry".to_owned();
        let status = |status| RegistryError::Status { host: host(), request: host(), status, detail: String::new() };
        for (error, kind) in [
            (RegistryError::Refused { host: host() }, ErrorKind::Unavailable),
            (RegistryError::Timeout { host: host(), waiting: CONNECTING, seconds: 1.0 }, ErrorKind::Timeout),
            (RegistryError::NameUnknown { name: host(), detail: host() }, ErrorKind::NotFound),
            (RegistryError::Unauthorized { host: host(), detail: host() }, ErrorKind::Unauthenticated),
            (status(503), ErrorKind::Unavailable),
            (status(418), ErrorKind::Internal),
            (status(501), ErrorKind::Internal),
        ] {
            assert_eq!(error.kind(), kind, "{error}");
            assert_eq!(error.is_retryable(), kind.is_retryable(), "{error}");
        }
    }
}
