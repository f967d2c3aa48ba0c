//! The crate's error type, an error kind and a user-facing message, and its conversion to and from a gRPC status.
//!
//! The kind travels in the metadata [`KIND_METADATA`] because gRPC has too few codes: a manager without quorum and an
//! agent that is stopping are both `UNAVAILABLE`. A node of another release may send no kind, or an unknown one; the
//! code then decides. **Code must not branch on the message.**

use skep_common::ErrorKind;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Status};

/// Name of the metadata entry that carries [`ErrorKind::name`].
pub const KIND_METADATA: &str = "skep-error-kind";
/// The metadata entry that marks an error after which nothing can have changed, so a proxy may resend the request.
pub const UNTOUCHED_METADATA: &str = "skep-untouched";
/// Docker's message for a lost quorum, and how to recover.
pub const NO_LEADER: &str = "The swarm does not have a leader. It's possible that too few managers are online. \
                                    Make sure more than half of the managers are online. If they are lost for good, run \
                                    \"skep swarm recover\" on one that is left.";

/// Why a call was refused or failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    kind: ErrorKind,
    message: String,
    untouched: bool,
}

impl Error {
    /// Creates an error with this kind and user-facing message.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into(), untouched: false }
    }

    /// Marks this error as raised before anything was changed.
    pub fn mark_safe_to_resend(self) -> Self {
        Self { untouched: true, ..self }
    }

    /// The error kind.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// The user-facing message.
    pub fn message(&self) -> &str {
        &self.message
    }

    /// Whether the same request may succeed later, with nothing changed in it.
    pub fn is_retryable(&self) -> bool {
        self.kind.is_retryable()
    }

    pub fn not_found(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::NotFound, message)
    }

    pub fn conflict(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Conflict, message)
    }

    pub fn in_use(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::InUse, message)
    }

    pub fn bad_argument(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::BadArgument, message)
    }

    pub fn forbidden(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Forbidden, message)
    }

    pub fn not_supported(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::NotSupported, message)
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        let mut status = status_with_kind(grpc_code_for_kind(error.kind), error.kind, error.message);
        if error.untouched {
            status.metadata_mut().insert(UNTOUCHED_METADATA, MetadataValue::from_static("yes"));
        }
        status
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        let kind = error_kind_of_status(&status);
        // The status was generated locally for a broken connection, and tonic's message would mean nothing to a user.
        let is_connection_error = matches!(status.code(), Code::Unknown | Code::Cancelled | Code::Internal)
            && is_local_connection_error(&status);
        let message = match is_connection_error {
            true => "the agent stopped during the request; see its log and try again".to_owned(),
            false => status.message().to_owned(),
        };
        Self { kind, message, untouched: status.metadata().contains_key(UNTOUCHED_METADATA) }
    }
}

/// The error message for a node that was removed.
pub fn node_removed_message(node_id: &str) -> String {
    format!(
        "node {node_id} was removed from the swarm: run \"skep swarm leave --force\" there, and join it again if it is to come \
         back"
    )
}

/// An error with all its causes in one line.
pub fn format_error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(error) = source {
        let cause = error.to_string();
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
        source = error.source();
    }
    text
}

/// A gRPC status with a code other than the kind's default.
pub fn status_with_kind(code: Code, kind: ErrorKind, message: impl Into<String>) -> Status {
    let mut metadata = MetadataMap::new();
    metadata.insert(KIND_METADATA, MetadataValue::from_static(kind.name()));
    Status::with_metadata(code, message, metadata)
}

/// Returns the `ErrorKind` named in the metadata of a gRPC status. If there is none, derives the kind from the gRPC status code.
pub fn error_kind_of_status(status: &Status) -> ErrorKind {
    let kind_name = status.metadata().get(KIND_METADATA).and_then(|value| value.to_str().ok());
    kind_name.and_then(ErrorKind::from_name).unwrap_or_else(|| match status.code() {
        Code::NotFound => ErrorKind::NotFound,
        Code::AlreadyExists | Code::FailedPrecondition => ErrorKind::Conflict,
        Code::Aborted => ErrorKind::OutOfSequence,
        Code::InvalidArgument | Code::OutOfRange => ErrorKind::BadArgument,
        Code::PermissionDenied => ErrorKind::Forbidden,
        Code::Unauthenticated => ErrorKind::Unauthenticated,
        Code::Unimplemented => ErrorKind::NotSupported,
        Code::DeadlineExceeded => ErrorKind::Timeout,
        Code::Unavailable | Code::ResourceExhausted => ErrorKind::Unavailable,
        Code::Unknown | Code::Cancelled | Code::Internal if is_local_connection_error(status) => ErrorKind::Unavailable,
        Code::Ok | Code::Unknown | Code::Cancelled | Code::Internal | Code::DataLoss => ErrorKind::Internal,
    })
}

/// Whether the status was created locally because the connection failed.
fn is_local_connection_error(status: &Status) -> bool {
    std::error::Error::source(status).is_some()
}

/// The gRPC code for an error kind.
fn grpc_code_for_kind(kind: ErrorKind) -> Code {
    match kind {
        ErrorKind::NotFound => Code::NotFound,
        ErrorKind::Conflict => Code::AlreadyExists,
        ErrorKind::OutOfSequence => Code::Aborted,
        ErrorKind::InUse | ErrorKind::NotAManager | ErrorKind::NotInSwarm => Code::FailedPrecondition,
        ErrorKind::BadArgument => Code::InvalidArgument,
        ErrorKind::NoQuorum | ErrorKind::Unavailable => Code::Unavailable,
        ErrorKind::Unauthenticated => Code::Unauthenticated,
        ErrorKind::Forbidden => Code::PermissionDenied,
        ErrorKind::NotSupported => Code::Unimplemented,
        ErrorKind::Timeout => Code::DeadlineExceeded,
        ErrorKind::Internal => Code::Internal,
    }
}

impl From<Error> for skep_common::error::Error {
    fn from(error: Error) -> Self {
        Self::wrap(error.kind(), error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The error that a client gets after decoding the status from the wire.
    fn received(status: Status) -> Error {
        let response: tonic::codegen::http::Response<tonic::body::Body> = status.into_http();
        Status::from_header_map(response.headers()).unwrap().into()
    }

    #[test]
    fn error_kind_and_message_round_trip_through_grpc_status() {
        for kind in ErrorKind::ALL {
            let error = Error::new(kind, "words: \"quoted\", und ä");
            assert_eq!(received(error.clone().into()), error);
        }
    }

    #[test]
    fn grpc_code_determines_error_kind_if_kind_is_missing_or_unknown() {
        for (code, kind) in [
            (Code::NotFound, ErrorKind::NotFound),
            (Code::FailedPrecondition, ErrorKind::Conflict),
            (Code::Unavailable, ErrorKind::Unavailable),
            (Code::Unknown, ErrorKind::Internal),
        ] {
            assert_eq!(received(Status::new(code, "x")).kind(), kind);
            let mut newer = Status::new(code, "x");
            newer.metadata_mut().insert(KIND_METADATA, MetadataValue::from_static("of-a-later-release"));
            assert_eq!(received(newer).kind(), kind);
        }
    }

    #[test]
    fn broken_grpc_connection_gets_user_facing_message() {
        let error = Error::from(Status::from_error(Box::new(std::io::Error::other("h2 protocol error"))));
        assert_eq!(error.kind(), ErrorKind::Unavailable);
        assert!(error.message().starts_with("the agent stopped"), "{error}");
        assert_eq!(Error::from(Status::unknown("said by the agent")).message(), "said by the agent");
    }
}
