//! The table of operations allowed in each container state, and Docker's errors for those that are not.
//!
//! Every container operation in `lifecycle` and `streams` consults this table. The check does no I/O, so the status could change
//! afterwards. A caller must therefore hold the container's lock, or send the operation to the container's shim, which knows the current
//! status.
//!
//! | | created | running | paused | restarting | removing | exited | dead |
//! |---|---|---|---|---|---|---|---|
//! | start | yes | – | no | – | no | yes | no |
//! | stop | – | yes | yes | yes | – | – | – |
//! | kill, top | no | yes | yes | yes | no | no | no |
//! | pause, exec, attach, resize | no | yes | no | no | no | no | no |
//! | unpause | no | no | yes | no | no | no | no |
//! | remove | yes | forced | forced | forced | yes | yes | yes |
//! | rename, update | yes | yes | yes | yes | no | yes | no |
//!
//! In the table above, a dash means that the operation succeeds without doing anything, such as `start` on a running container.

use crate::error::{Error, Result};
use crate::records::state::Status;

impl Status {
    /// Whether a container in this status can be started.
    pub(crate) const fn can_start(self) -> bool {
        matches!(self, Self::Created | Self::Exited)
    }

    /// Whether the container is running or about to run, so that `start` has nothing to do.
    pub(crate) const fn is_started(self) -> bool {
        matches!(self, Self::Running | Self::Restarting)
    }

    /// Whether a container in this status can be stopped.
    pub(crate) const fn can_stop(self) -> bool {
        self.is_active()
    }

    /// Whether there may be a process to signal.
    pub(crate) const fn can_kill(self) -> bool {
        self.is_active()
    }

    /// Whether a container in this status can be paused.
    pub(crate) const fn can_pause(self) -> bool {
        matches!(self, Self::Running)
    }

    /// Whether a container in this status can be unpaused.
    pub(crate) const fn can_unpause(self) -> bool {
        matches!(self, Self::Paused)
    }

    /// Whether a program can be executed in a container in this status.
    pub(crate) const fn can_exec(self) -> bool {
        matches!(self, Self::Running)
    }

    /// Whether a client can attach to a container in this status.
    pub(crate) const fn can_attach(self) -> bool {
        matches!(self, Self::Running)
    }

    /// Whether the terminal of a container in this status can be resized.
    pub(crate) const fn can_resize(self) -> bool {
        matches!(self, Self::Running)
    }

    /// Whether the processes of a container in this status can be listed.
    pub(crate) const fn can_top(self) -> bool {
        self.is_active()
    }

    /// Whether a container in this status can be removed without being killed first.
    pub(crate) const fn can_remove(self) -> bool {
        !self.is_active()
    }

    /// Whether a container in this status can be renamed.
    pub(crate) const fn can_rename(self) -> bool {
        !matches!(self, Self::Removing | Self::Dead)
    }

    /// Whether the limits and restart policy of a container in this status can change.
    pub(crate) const fn can_update(self) -> bool {
        !matches!(self, Self::Removing | Self::Dead)
    }
}

/// An operation on a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operation {
    Start,
    Kill,
    Pause,
    Unpause,
    Exec,
    Attach,
    Resize,
    Top,
    Remove,
    Rename,
    Update,
}

impl Operation {
    /// Whether this operation is allowed on a container in `status`.
    const fn is_allowed(self, status: Status) -> bool {
        match self {
            Self::Start => status.can_start(),
            Self::Kill => status.can_kill(),
            Self::Pause => status.can_pause(),
            Self::Unpause => status.can_unpause(),
            Self::Exec => status.can_exec(),
            Self::Attach => status.can_attach(),
            Self::Resize => status.can_resize(),
            Self::Top => status.can_top(),
            Self::Remove => status.can_remove(),
            Self::Rename => status.can_rename(),
            Self::Update => status.can_update(),
        }
    }

    /// Rejects an operation that the state does not allow. `container` is used in the error: the name for
    /// [`Operation::Remove`], the user's input for [`Operation::Start`], otherwise the ID.
    ///
    /// # Errors
    /// The matching container state error, with Docker's message.
    pub(crate) fn check_allowed_in_status(self, status: Status, container: &str) -> Result<()> {
        if self.is_allowed(status) {
            return Ok(());
        }
        let container = container.to_owned();
        Err(match (self, status) {
            (Self::Start, Status::Paused) => Error::StartPaused,
            (Self::Start | Self::Rename | Self::Update, _) => Error::NoSuchContainer(container),
            (Self::Remove, Status::Paused) => Error::RemovePaused(container),
            (Self::Remove, _) => Error::RemoveRunning(container),
            (Self::Unpause, _) => Error::NotPaused(container),
            (Self::Pause, Status::Paused) => Error::AlreadyPaused(container),
            (Self::Exec, Status::Paused) => Error::Paused(container, "exec"),
            (Self::Attach, Status::Paused) => Error::Paused(container, "attach"),
            (Self::Resize, Status::Paused) => Error::Paused(container, "resize"),
            (Self::Pause | Self::Exec | Self::Attach | Self::Resize, Status::Restarting) => {
                Error::Restarting(container)
            }
            (Self::Kill | Self::Top | Self::Pause | Self::Exec | Self::Attach | Self::Resize, _) => {
                Error::NotRunning(container)
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STATES: [Status; 7] = [
        Status::Created,
        Status::Running,
        Status::Paused,
        Status::Restarting,
        Status::Removing,
        Status::Exited,
        Status::Dead,
    ];

    #[test]
    fn operations_allowed_per_container_status_match_documented_table() {
        // One character per state, in the order of `STATES`.
        let table = [
            (Operation::Start, "y....y."),
            (Operation::Kill, ".yyy..."),
            (Operation::Pause, ".y....."),
            (Operation::Unpause, "..y...."),
            (Operation::Exec, ".y....."),
            (Operation::Attach, ".y....."),
            (Operation::Resize, ".y....."),
            (Operation::Top, ".yyy..."),
            (Operation::Remove, "y...yyy"),
            (Operation::Rename, "yyyy.y."),
            (Operation::Update, "yyyy.y."),
        ];
        for (verb, line) in table {
            let drawn: String = STATES
                .map(|status| if verb.check_allowed_in_status(status, "c").is_ok() { 'y' } else { '.' })
                .iter()
                .collect();
            assert_eq!(drawn, line, "{verb:?}");
        }
        assert_eq!(STATES.map(Status::can_stop), [false, true, true, true, false, false, false]);
        assert_eq!(STATES.map(Status::is_started), [false, true, false, true, false, false, false]);
    }

    #[test]
    fn wrong_container_status_errors_match_docker_messages() {
        let error_of =
            |verb: Operation, status| verb.check_allowed_in_status(status, "c").err().map(|error| error.to_string());
        for (verb, status, expected) in [
            (Operation::Start, Status::Paused, "cannot start a paused container, try unpause instead"),
            (Operation::Start, Status::Removing, "No such container: c"),
            (Operation::Kill, Status::Exited, "container c is not running"),
            (Operation::Pause, Status::Paused, "Container c is already paused"),
            (Operation::Pause, Status::Restarting, "Container c is restarting, wait until the container is running"),
            (Operation::Pause, Status::Created, "container c is not running"),
            (Operation::Unpause, Status::Exited, "Container c is not paused"),
            (Operation::Exec, Status::Paused, "Container c is paused, unpause the container before exec"),
            (Operation::Attach, Status::Paused, "Container c is paused, unpause the container before attach"),
            (Operation::Exec, Status::Restarting, "Container c is restarting, wait until the container is running"),
            (Operation::Top, Status::Dead, "container c is not running"),
            (
                Operation::Remove,
                Status::Restarting,
                "cannot remove container \"/c\": container is running: stop the container before removing or force \
                 remove",
            ),
            (
                Operation::Remove,
                Status::Paused,
                "cannot remove container \"/c\": container is paused and must be unpaused first: unpause and stop the \
                 container before removing or force remove",
            ),
        ] {
            assert_eq!(error_of(verb, status).as_deref(), Some(expected), "{verb:?} {status}");
        }
    }
}
