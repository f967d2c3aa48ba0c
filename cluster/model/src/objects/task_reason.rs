//! Why a task waits or has failed. Code decides by these reasons; a task's texts are only for people.

use std::collections::BTreeMap;

use skep_cluster_api::DataExpectation;

use super::{Task, TaskState, TaskStatus};

macro_rules! task_reasons {
    ($($(#[$doc:meta])* $variant:ident $name:literal,)*) => {
        /// Why a task waits or has failed.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum TaskReason {
            $($(#[$doc])* $variant,)*
        }

        impl TaskReason {
            const ALL: &[Self] = &[$(Self::$variant),*];

            /// The reason's name, such as `no-address`, which is stored and shown to users.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }
        }
    };
}

task_reasons! {
    /// An address or a published port cannot be allocated.
    NoAddress "no-address",
    /// No node can run the task.
    NoSuitableNode "no-suitable-node",
    /// The swarm was restored, and the service has not been resumed.
    NotResumed "not-resumed",
    /// A volume's data is missing, outdated or on another node.
    DataUnavailable "data-unavailable",
    /// The task waits for a volume move, backup or restore.
    VolumeOperation "volume-operation",
    /// The task waits because the task that it replaces may still be running.
    PreviousTask "previous-task",
    /// The task waits for another service.
    DependencyPending "dependency-pending",
    /// A service that the task depends on has failed.
    DependencyFailed "dependency-failed",
    /// The task cannot leave its drained node.
    DrainBlocked "drain-blocked",
    /// The task is updated once its node accepts tasks again.
    UpdateDeferred "update-deferred",
    /// The task's image cannot be pulled.
    ImageUnavailable "image-unavailable",
    /// The node cannot set up one of the task's networks.
    NetworkUnavailable "network-unavailable",
    /// A secret or config has not reached its node.
    SecretPending "secret-pending",
    /// The task's container cannot be created or started.
    StartFailed "start-failed",
    /// The task's `post_start` hooks are still running.
    HookRunning "hook-running",
    /// The task has started beside its predecessor, and has not opened a port of its routes yet.
    PortClosed "port-closed",
    /// A `post_start` hook has failed.
    HookFailed "hook-failed",
    /// New resource limits or ports could not be applied to the running task, so it still uses the old ones.
    SettingsNotUpdated "settings-not-updated",
    /// The task runs with its old secrets or configs.
    FilesNotUpdated "files-not-updated",
    /// The node cannot inspect or stop the task's container.
    RuntimeError "runtime-error",
    /// The task's process has exited with an error.
    Exited "exited",
    /// The kernel's OOM killer has killed the task.
    OutOfMemory "out-of-memory",
    /// The task's health check has failed.
    Unhealthy "unhealthy",
    /// The task's container was removed.
    ContainerLost "container-lost",
    /// The task's host was shut down or has crashed.
    MachineDown "machine-down",
    /// The task has `--single`, and its node stopped it because the node could reach no manager.
    LeaseExpired "lease-expired",
    /// A scheduled run did not start.
    RunMissed "run-missed",
    /// Another skep release has reported a reason that this release cannot classify.
    Unknown "unknown",
}

impl TaskReason {
    pub fn from_name(name: &str) -> Self {
        Self::ALL.iter().copied().find(|reason| reason.name() == name).unwrap_or(Self::Unknown)
    }
}

/// The machine-readable reason why a task is waiting or has failed, with the name of the volume involved, if any.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskCause {
    /// Why the task waits or has failed.
    pub reason: TaskReason,
    /// The name of the volume because of which the node refuses to start the task; empty for other causes.
    pub volume: String,
}

impl TaskCause {
    /// The node's copy of `volume` lacks the expected data.
    pub fn data_unavailable(volume: &str) -> Self {
        Self { reason: TaskReason::DataUnavailable, volume: volume.to_owned() }
    }
}

impl From<TaskReason> for TaskCause {
    fn from(reason: TaskReason) -> Self {
        Self { reason, volume: String::new() }
    }
}

/// The private state of a task.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct TaskDetails {
    pub(super) error: Option<TaskCause>,
    pub(super) waits_for: Option<TaskReason>,
    pub(super) waits_out: Option<TaskReason>,
    /// The data that each volume must hold, by volume name.
    pub expected_data: BTreeMap<String, DataExpectation>,
    /// The last [`TaskReport::blob_versions`] that was not empty, and when the leader stored it.
    pub blob_versions: BTreeMap<String, u64>,
    pub blob_versions_at_ns: i64,
    /// The last [`TaskReport::applied_limits`] that was not empty.
    pub applied_limits: String,
}

/// What a node reports about a task.
#[derive(Debug, Clone, PartialEq)]
pub struct TaskReport {
    pub status: TaskStatus,
    /// The cause of the status's error.
    pub cause: Option<TaskCause>,
    /// The versions in the running container of the secrets and configs that change in place, by ID. Empty if the node does not say.
    pub blob_versions: BTreeMap<String, u64>,
    /// The container's [`limits_key`](super::ResourceRequirements::limits_key). Empty if the node does not say.
    pub applied_limits: String,
}

impl From<TaskStatus> for TaskReport {
    fn from(status: TaskStatus) -> Self {
        Self { status, cause: None, blob_versions: BTreeMap::new(), applied_limits: String::new() }
    }
}

/// The task's message fields that each have a `TaskReason`.
#[derive(Clone, Copy)]
pub(super) enum Field {
    Error,
    WaitsFor,
    WaitsOut,
}

impl Field {
    pub(super) const ALL: [Self; 3] = [Self::Error, Self::WaitsFor, Self::WaitsOut];

    pub(super) fn text(self, task: &Task) -> &str {
        match self {
            Self::Error => &task.status.err,
            Self::WaitsFor => &task.waits_for,
            Self::WaitsOut => &task.waits_out,
        }
    }
}

impl Task {
    /// Why the task has failed or, if it has no error, why it is waiting. `None` if it has neither failed nor is waiting.
    pub fn reason(&self) -> Option<TaskReason> {
        Field::ALL.into_iter().find_map(|field| self.reason_for(field))
    }

    /// The reason for `status.err`; `None` if that is empty.
    pub fn error_reason(&self) -> Option<TaskReason> {
        self.reason_for(Field::Error)
    }

    /// The reason code for the task's `waits_for` message; `None` if the message is empty.
    pub fn waits_for_reason(&self) -> Option<TaskReason> {
        self.reason_for(Field::WaitsFor)
    }

    /// The reason code for the task's `waits_out` message; `None` if the message is empty.
    pub fn waits_out_reason(&self) -> Option<TaskReason> {
        self.reason_for(Field::WaitsOut)
    }

    /// The cause that was stored with `status.err`.
    pub fn error_cause(&self) -> Option<TaskCause> {
        self.stored_cause(Field::Error)
    }

    pub fn with_error(mut self, cause: impl Into<TaskCause>, text: &str) -> Self {
        text.clone_into(&mut self.status.err);
        self.store_cause(Field::Error, Some(cause.into()));
        self
    }

    pub fn with_waits_for(mut self, reason: TaskReason, text: &str) -> Self {
        text.clone_into(&mut self.waits_for);
        self.store_cause(Field::WaitsFor, Some(reason.into()));
        self
    }

    pub fn with_waits_out(mut self, reason: TaskReason, wait_message: &str) -> Self {
        wait_message.clone_into(&mut self.waits_out);
        self.store_cause(Field::WaitsOut, Some(reason.into()));
        self
    }

    pub fn without_waits(mut self) -> Self {
        self.waits_for.clear();
        self.waits_out.clear();
        (self.status.details.waits_for, self.status.details.waits_out) = (None, None);
        self
    }

    pub fn to_report(&self) -> TaskReport {
        let status = TaskStatus { details: TaskDetails::default(), ..self.status.clone() };
        TaskReport { cause: self.error_cause(), ..status.into() }
    }

    /// Replaces the status, except for the private details. If the report has no cause and the error is unchanged, the stored cause is kept.
    pub fn set_status(&mut self, report: TaskReport) {
        let cause = report.cause.or_else(|| self.error_cause().filter(|_| self.status.err == report.status.err));
        self.status = TaskStatus { details: std::mem::take(&mut self.status.details), ..report.status };
        self.store_cause(Field::Error, cause);
    }

    fn reason_for(&self, field: Field) -> Option<TaskReason> {
        match (field, self.state()) {
            _ if field.text(self).is_empty() => None,
            // A task in the `New` or `Missed` state has only one possible cause of error, so no stored reason is needed.
            (Field::Error, TaskState::New) => Some(TaskReason::NoAddress),
            (Field::Error, TaskState::Missed) => Some(TaskReason::RunMissed),
            _ => Some(self.stored_cause(field).map_or(TaskReason::Unknown, |it| it.reason)),
        }
    }

    pub(super) fn stored_cause(&self, field: Field) -> Option<TaskCause> {
        match field {
            _ if field.text(self).is_empty() => None,
            Field::Error => self.status.details.error.clone(),
            Field::WaitsFor => self.status.details.waits_for.map(Into::into),
            Field::WaitsOut => self.status.details.waits_out.map(Into::into),
        }
    }

    pub(super) fn store_cause(&mut self, field: Field, cause: Option<TaskCause>) {
        let cause = cause.filter(|_| !field.text(self).is_empty());
        match field {
            Field::Error => self.status.details.error = cause,
            Field::WaitsFor => self.status.details.waits_for = cause.map(|cause| cause.reason),
            Field::WaitsOut => self.status.details.waits_out = cause.map(|cause| cause.reason),
        }
    }
}

#[cfg(test)]
mod tests {
    use skep_common::error::MACHINE_WENT_DOWN;

    use super::*;

    fn task(state: TaskState, err: &str) -> Task {
        Task { status: TaskStatus { state, err: err.into(), ..TaskStatus::default() }, ..Task::default() }
    }

    #[test]
    fn every_task_reason_round_trips_regardless_of_text_and_is_documented() {
        for &reason in TaskReason::ALL {
            let stored =
                skep_cluster_api::Task::from(task(TaskState::Failed, "").with_error(reason, MACHINE_WENT_DOWN));
            assert_eq!(Task::from(stored).reason(), Some(reason));
            let row = format!("| `{}` |", reason.name());
            assert!(include_str!("../../../../docs/reference/tasks.md").contains(&row), "{row}");
        }
    }

    #[test]
    fn task_reason_labels_do_not_affect_node_assignment_and_are_removed_on_recovery() {
        let healthy = task(TaskState::Preparing, "");
        let waiting = healthy.clone().with_waits_for(TaskReason::DependencyFailed, "db");
        let mut waiting = waiting.with_error(TaskReason::ImageUnavailable, "timeout");
        assert!(waiting.assignment_fields() == healthy.assignment_fields());
        waiting.set_status(healthy.to_report());
        assert_eq!(waiting.reason(), Some(TaskReason::DependencyFailed));
        assert_eq!(waiting.without_waits(), healthy);
    }
}
