//! Converts between the swarm's protobuf enums and Docker's names for them. Used by the JSON and the CLI's tables.

use skep_cluster_api::{
    BackupConsistency, Balance, DependencyCondition, EndpointMode, MountType, NodeAvailability, NodeRole, NodeState,
    Overlap, PortProtocol, PublishMode, Reachability, RestartCondition, TaskState, UpdateFailureAction, UpdateOrder,
    UpdateState,
};

use crate::error::{Error, Result};

/// The `source` value of a published port for which client addresses are replaced (SNAT) with the ingress node's address.
pub(crate) const MASQUERADE: &str = "masquerade";

/// An enum whose values have Docker names.
pub(crate) trait EnumName: Sized + Copy + 'static {
    /// Every enum variant with its Docker name.
    const ALL: &'static [(Self, &'static str)];

    /// The variant's Docker name; empty if Docker writes none.
    fn word(self) -> &'static str;

    /// Parses a Docker name into the enum variant.
    fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().find(|(_, variant_name)| *variant_name == name).map(|(value, _)| *value)
    }
}

macro_rules! words {
    ($($kind:ident { $($value:ident => $word:literal,)+ })+) => {$(
        impl EnumName for $kind {
            const ALL: &'static [(Self, &'static str)] = &[$((Self::$value, $word)),+];

            fn word(self) -> &'static str {
                match self {
                    $(Self::$value => $word,)+
                }
            }
        }
    )+};
}

words! {
    BackupConsistency {
        Pause => "pause",
        Stop => "stop",
        None => "none",
    }
    TaskState {
        New => "new",
        Pending => "pending",
        Assigned => "assigned",
        Accepted => "accepted",
        Preparing => "preparing",
        Ready => "ready",
        Starting => "starting",
        Running => "running",
        Complete => "complete",
        Shutdown => "shutdown",
        Failed => "failed",
        Missed => "missed",
        Rejected => "rejected",
        Remove => "remove",
        Orphaned => "orphaned",
    }
    UpdateState {
        Unknown => "",
        Updating => "updating",
        Paused => "paused",
        Completed => "completed",
        RollbackStarted => "rollback_started",
        RollbackPaused => "rollback_paused",
        RollbackCompleted => "rollback_completed",
        Canary => "canary",
    }
    UpdateFailureAction {
        Pause => "pause",
        Continue => "continue",
        Rollback => "rollback",
    }
    UpdateOrder {
        StopFirst => "stop-first",
        StartFirst => "start-first",
    }
    RestartCondition {
        Any => "any",
        OnFailure => "on-failure",
        None => "none",
    }
    Overlap {
        Allow => "allow",
        Forbid => "forbid",
        Replace => "replace",
    }
    DependencyCondition {
        Started => "started",
        Healthy => "healthy",
        Completed => "completed",
    }
    EndpointMode {
        Vip => "vip",
        Dnsrr => "dnsrr",
    }
    Balance {
        RoundRobin => "round-robin",
        LeastConnections => "least-connections",
        Source => "source",
    }
    PortProtocol {
        Tcp => "tcp",
        Udp => "udp",
        Sctp => "sctp",
    }
    PublishMode {
        Ingress => "ingress",
        Host => "host",
    }
    MountType {
        Bind => "bind",
        Volume => "volume",
        Tmpfs => "tmpfs",
        Image => "image",
    }
    NodeRole {
        Manager => "manager",
        Worker => "worker",
    }
    NodeAvailability {
        Active => "active",
        Pause => "pause",
        Drain => "drain",
    }
    NodeState {
        Unknown => "unknown",
        Down => "down",
        Ready => "ready",
        Disconnected => "disconnected",
    }
    Reachability {
        Unknown => "unknown",
        Unreachable => "unreachable",
        Reachable => "reachable",
    }
}

/// Parses a node's availability: `active`, `pause` or `drain`.
///
/// # Errors
/// [`crate::ErrorKind::BadArgument`] for an unknown availability.
pub(crate) fn parse_availability(text: &str) -> Result<NodeAvailability> {
    NodeAvailability::from_name(&text.to_ascii_lowercase()).ok_or_else(|| {
        Error::bad_argument(format!("invalid availability {text:?}, only active, pause, and drain are supported"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn task_state_round_trips_through_docker_name() {
        for (state, name) in TaskState::ALL {
            assert_eq!(TaskState::from_name(name), Some(*state));
            assert_eq!(state.word(), *name);
        }
        assert_eq!(PublishMode::from_name("nowhere"), None);
    }
}
