//! Error kinds shared by all crates: callers branch on them, and they are sent between nodes.

use std::fmt;

/// The end of the error message of a task that died with its host. Managers match this text, also from nodes of other
/// releases.
pub const MACHINE_WENT_DOWN: &str = "stopped: its machine went down";

/// The end of the error message of a task that its shim stopped because its lease was not renewed. Managers match this text too.
pub const LEASE_EXPIRED: &str = "stopped: nobody has said in time that it may go on";

/// The kind of a failure. Callers branch on it, never on the error message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum ErrorKind {
    /// The object named does not exist.
    NotFound,
    /// The request conflicts with existing state: a name is taken, or the object's state does not allow it.
    Conflict,
    /// The object was changed since it was read: read it again, then try again.
    OutOfSequence,
    /// The object is in use.
    InUse,
    /// The request is invalid.
    BadArgument,
    /// The request needs a manager, and this node is not one.
    NotAManager,
    /// This node is in no swarm.
    NotInSwarm,
    /// There is no quorum: too few managers are reachable, or there is no leader.
    NoQuorum,
    /// The caller gave no credentials, or invalid ones.
    Unauthenticated,
    /// The caller may not do this.
    Forbidden,
    /// The requested operation or option is not supported by skep.
    NotSupported,
    /// The operation timed out.
    Timeout,
    /// A required component is unavailable: a registry, an agent, a shim.
    Unavailable,
    /// Any other failure: a fault of the host or of skep.
    Internal,
}

impl ErrorKind {
    /// All error kinds.
    pub const ALL: [Self; 14] = [
        Self::NotFound,
        Self::Conflict,
        Self::OutOfSequence,
        Self::InUse,
        Self::BadArgument,
        Self::NotAManager,
        Self::NotInSwarm,
        Self::NoQuorum,
        Self::Unauthenticated,
        Self::Forbidden,
        Self::NotSupported,
        Self::Timeout,
        Self::Unavailable,
        Self::Internal,
    ];

    /// The kind's name on the wire. It must never change: nodes of different releases talk to each other.
    pub const fn name(self) -> &'static str {
        match self {
            Self::NotFound => "not-found",
            Self::Conflict => "conflict",
            Self::OutOfSequence => "out-of-sequence",
            Self::InUse => "in-use",
            Self::BadArgument => "bad-argument",
            Self::NotAManager => "not-a-manager",
            Self::NotInSwarm => "not-in-swarm",
            Self::NoQuorum => "no-quorum",
            Self::Unauthenticated => "unauthenticated",
            Self::Forbidden => "forbidden",
            Self::NotSupported => "not-supported",
            Self::Timeout => "timeout",
            Self::Unavailable => "unavailable",
            Self::Internal => "internal",
        }
    }

    /// The kind with this [`name`](Self::name).
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.name() == name)
    }

    /// The HTTP status for this kind, as in Docker's API.
    pub const fn http_status(self) -> u16 {
        match self {
            Self::NotFound => 404,
            Self::Conflict | Self::InUse => 409,
            Self::BadArgument => 400,
            Self::Unauthenticated => 401,
            Self::Forbidden => 403,
            Self::NotSupported => 501,
            Self::NotAManager | Self::NotInSwarm | Self::NoQuorum | Self::Unavailable => 503,
            Self::OutOfSequence | Self::Timeout | Self::Internal => 500,
        }
    }

    /// Whether the same request may succeed later, with nothing changed in it.
    pub const fn is_retryable(self) -> bool {
        matches!(self, Self::NoQuorum | Self::Timeout | Self::Unavailable)
    }
}

impl fmt::Display for ErrorKind {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.name())
    }
}

/// An error and its causes in one line, omitting causes whose text is already included.
pub fn chain_of(error: &(dyn std::error::Error + 'static)) -> String {
    let mut full_message = String::new();
    for cause in std::iter::successors(Some(error), |error| error.source()) {
        let cause = cause.to_string();
        if full_message.is_empty() {
            full_message = cause;
        } else if !full_message.contains(&cause) {
            full_message = format!("{full_message}: {cause}");
        }
    }
    full_message
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_kind_names_round_trip() {
        for kind in ErrorKind::ALL {
            assert_eq!(ErrorKind::from_name(kind.name()), Some(kind));
        }
        assert_eq!(ErrorKind::from_name("new-in-a-later-release"), None);
    }
}
