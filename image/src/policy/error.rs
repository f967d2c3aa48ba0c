//! Signature policy errors: an image is not allowed, or the policy cannot be evaluated.

use std::io;
use std::path::PathBuf;

use skep_common::ErrorKind;
use thiserror::Error;

/// The signature policy rejects an image or cannot be evaluated.
#[derive(Debug, Error)]
pub enum PolicyError {
    /// A file cannot be read.
    #[error("cannot read the signature policy file {path}")]
    Read {
        /// The path of the file that could not be read: the signature policy, a public key, or a `registries.d` file.
        path: PathBuf,
        /// The underlying I/O error.
        #[source]
        source: io::Error,
    },
    /// The policy file is malformed.
    #[error("the signature policy {path} is malformed, so that nothing can be pulled: see containers-policy.json(5)")]
    Malformed {
        /// The path of the invalid file.
        path: PathBuf,
        /// The parse error.
        #[source]
        source: serde_json::Error,
    },
    /// A `registries.d` file is malformed.
    #[error("{path} is malformed, see containers-registries.d(5): {reason}")]
    Attachments {
        /// The path of the invalid file.
        path: PathBuf,
        /// The parse error.
        reason: String,
    },
    /// A public key that the signature policy names cannot be used.
    #[error("the public key in {path} cannot be used: {reason}")]
    Key {
        /// The key's file, or the policy file for an inline key.
        path: PathBuf,
        /// Why the key is invalid.
        reason: String,
    },
    /// The policy rejects the image unconditionally.
    #[error("{reference} may not be pulled: the signature policy {path} rejects it (in {place})")]
    Rejected {
        /// The image reference as the user wrote it.
        reference: String,
        /// The policy file.
        path: PathBuf,
        /// The section of the policy that applies.
        place: String,
    },
    /// The policy has an unsupported requirement.
    #[error(
        "{reference} cannot be pulled: the signature policy {path} demands {demand} (in {place}), which skep cannot check: \
         replace that entry with sigstoreSigned and a public key (keyPath), \
         or with [{{\"type\": \"insecureAcceptAnything\"}}] to pull these images unverified, as Docker does"
    )]
    NotSupported {
        /// The image reference as the user wrote it.
        reference: String,
        /// The policy file.
        path: PathBuf,
        /// The section of the policy that applies.
        place: String,
        /// The unsupported requirement.
        demand: String,
    },
    /// The image must be signed, but signature lookup is not enabled for its registry.
    #[error(
        "{reference} must be signed, but signature lookup is disabled: write 'use-sigstore-attachments: true' for \
         {place} into a file of /etc/containers/registries.d"
    )]
    NotLookedFor {
        /// The image reference as the user wrote it.
        reference: String,
        /// The image's source location.
        place: String,
    },
    /// The image lacks a required signature.
    #[error("{reference} is not signed as the signature policy {path} demands (in {place}): {reason}")]
    Unsigned {
        /// The image reference as the user wrote it.
        reference: String,
        /// The policy file.
        path: PathBuf,
        /// The section of the policy that applies.
        place: String,
        /// Why the image's signatures were rejected.
        reason: String,
    },
}

impl PolicyError {
    /// Returns the category of this error.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            PolicyError::Rejected { .. } | PolicyError::NotLookedFor { .. } | PolicyError::Unsigned { .. } => {
                ErrorKind::Forbidden
            }
            PolicyError::NotSupported { .. } => ErrorKind::NotSupported,
            PolicyError::Read { .. }
            | PolicyError::Malformed { .. }
            | PolicyError::Attachments { .. }
            | PolicyError::Key { .. } => ErrorKind::Internal,
        }
    }
}
