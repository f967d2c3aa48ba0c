//! The swarm's certificates, join tokens and unlock keys: how they are made, requested and checked.

pub mod issue;
pub(crate) mod renew;
pub(crate) mod request;
pub mod token;
pub(crate) mod unlock;

use std::time::Duration;

use skep_common::ErrorKind;

pub use issue::{ROOT_VALIDITY, RootKey, name_and_key, new_root, sign_node};
pub use renew::{
    certificate_validity_period, check_certificate_valid_now, choose_renewal_time, validity_error,
    verify_issued_certificate,
};
pub use request::{IssuedCertificate, JoinParams, NodeKey, fetch_root_certificate, request_certificate};
pub use token::{JoinToken, generate_token_secret, root_certificate_digest};
pub use unlock::UnlockKey;

/// The default validity of a node certificate.
pub const NODE_VALIDITY: Duration = Duration::from_secs(90 * 24 * 3600);
/// The shortest validity that a swarm may configure.
pub const NODE_VALIDITY_MIN: Duration = Duration::from_secs(3600);

/// Why a certificate could not be created, read or obtained.
#[derive(Debug, thiserror::Error)]
pub enum CaError {
    /// Generating a key, a signing request or a certificate failed.
    #[error("cannot create {what}")]
    Make {
        /// The name of the key or certificate that could not be generated, for the error message.
        what: &'static str,
        /// The error from the `rcgen` library.
        #[source]
        source: rcgen::Error,
    },
    /// A certificate that cannot be read.
    #[error("{what} is not a valid certificate")]
    Malformed {
        /// The item that is malformed.
        what: &'static str,
    },
    /// The join token is malformed or unknown to the swarm.
    #[error("invalid join token: run \"skep swarm join-token\" on a manager to get the current one")]
    Token,
    /// The join token has expired.
    #[error("the join token has expired: run \"skep swarm join-token\" on a manager to get another")]
    TokenExpired,
    /// The join token has no uses left.
    #[error("the join token has reached its use limit: run \"skep swarm join-token\" on a manager to get another")]
    TokenUsedUp,
    /// The unlock key is malformed, or is not the one that encrypted the files. The message is Docker's.
    #[error(
        "swarm could not be unlocked: invalid key provided: run \"skep swarm unlock-key\" on a running manager to \
         get the key. A manager that was down during a key rotation needs the previous key"
    )]
    UnlockKey,
    /// A root certificate or key that the swarm cannot rotate to.
    #[error("the swarm cannot use this root certificate and key: {0}")]
    GivenRoot(String),
    /// No external CA signed the request.
    #[error("no external certificate authority has signed: {0}")]
    External(String),
    /// The root CA's key is unavailable.
    #[error(
        "the managers do not have the key of the swarm's root certificate, and no external certificate authority is named \
         that has it: name one with \"skep swarm update --external-ca\""
    )]
    NoSigner,
    /// A certificate issued for another node, or by an untrusted CA.
    #[error("the manager's answer is not a certificate for this node: {0}")]
    NotOurs(String),
    /// The manager's root certificate is not the one in the token.
    #[error(
        "remote CA does not match fingerprint. Expected: {expected}. The token is another swarm's, or older than its \
         root certificate: run \"skep swarm join-token\" on a manager to get the current one"
    )]
    Fingerprint {
        /// The root certificate digest in the join token.
        expected: String,
    },
    /// A new certificate that is not valid now.
    #[error(
        "the manager's certificate for this node is valid from {from} until {until}, but it is {now} here: \
         set the clocks of both machines right"
    )]
    Clock {
        /// The start of the certificate's validity period.
        from: String,
        /// The end of the certificate's validity period.
        until: String,
        /// This node's current time.
        now: String,
    },
    /// The manager rejected the request.
    #[error(transparent)]
    Refused(skep_cluster_model::error::Error),
    /// No manager could be reached.
    #[error("cannot reach the manager at {addr}: {reason}")]
    Unreachable {
        /// The manager's address, as HOST:PORT.
        addr: String,
        /// The attempted operation and how it failed.
        reason: String,
    },
    /// The connection could not be set up.
    #[error(transparent)]
    Wire(#[from] crate::WireError),
}

impl CaError {
    /// Returns the general category of this CA error.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Make { .. } | Self::Malformed { .. } | Self::NotOurs(_) => ErrorKind::Internal,
            Self::External(_) => ErrorKind::Unavailable,
            Self::NoSigner => ErrorKind::Conflict,
            Self::Token
            | Self::TokenExpired
            | Self::TokenUsedUp
            | Self::UnlockKey
            | Self::GivenRoot(_)
            | Self::Fingerprint { .. } => ErrorKind::BadArgument,
            Self::Refused(error) => error.kind(),
            Self::Clock { .. } => ErrorKind::Conflict,
            Self::Unreachable { .. } => ErrorKind::Unavailable,
            Self::Wire(error) => error.kind(),
        }
    }
}
