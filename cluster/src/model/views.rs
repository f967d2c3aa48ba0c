//! How the public protobuf messages carry the state for which they have no field: in task labels, and in fixed wording.
//!
//! The leader decides by the typed details of the objects in its store. Clients and agents receive public messages, and releases before
//! 0.3.0 stored and sent nothing else. This module recovers the details from them. **Its labels and wording are a released format:**
//! change none, and add none. New state gets a field in `proto/`.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use prost::Message;
use skep_common::error::{LEASE_EXPIRED, MACHINE_WENT_DOWN};

use super::task_reason::Field;
use super::{NOT_ADJUSTED, Node, NodeStatus, Task, TaskCause, TaskReason, TaskState, UpdateState, UpdateStatus};
use crate::proto::{DataExpectation, NodeCondition};

/// A volume's name follows this prefix. The label's value is a `DataExpectation` in base64.
const DATA_LABEL_PREFIX: &str = "skep.data/";

/// The label's value is `CHECKSUM:REASON:VOLUME`. The checksum of the text voids it if an older leader changes only the text.
fn reason_label(field: Field) -> &'static str {
    match field {
        Field::Error => "skep.reason/err",
        Field::WaitsFor => "skep.reason/for",
        Field::WaitsOut => "skep.reason/out",
    }
}

/// Copies a task's details into its labels.
pub(super) fn write_task(mut task: Task) -> Task {
    for field in Field::ALL {
        if let Some(TaskCause { reason, volume }) = task.stored_cause(field) {
            let value = format!("{:x}:{}:{volume}", checksum(field.text(&task)), reason.name());
            task.annotations.labels.insert(reason_label(field).to_owned(), value);
        }
    }
    for (volume, expectation) in &task.status.details.expected_data {
        let value = STANDARD.encode(expectation.encode_to_vec());
        task.annotations.labels.insert([DATA_LABEL_PREFIX, volume].concat(), value);
    }
    task
}

/// Moves a task's labels into its details. A data expectation that cannot be decoded stays, for [`unreadable_expectation`].
pub(super) fn read_task(mut task: Task) -> Task {
    for field in Field::ALL {
        let label = task.annotations.labels.remove(reason_label(field));
        task.store_cause(field, label.and_then(|value| decode_cause(&value, field.text(&task))));
    }
    task.annotations.labels.retain(|key, value| {
        let Some((volume, expectation)) = decode_expectation(key, value) else { return true };
        task.status.details.expected_data.insert(volume.to_owned(), expectation);
        false
    });
    task
}

/// The name of a volume whose expected data could not be decoded.
pub(crate) fn unreadable_expectation(task: &Task) -> Option<&str> {
    task.annotations.labels.keys().find_map(|key| key.strip_prefix(DATA_LABEL_PREFIX))
}

fn decode_expectation<'a>(key: &'a str, value: &str) -> Option<(&'a str, DataExpectation)> {
    let volume = key.strip_prefix(DATA_LABEL_PREFIX)?;
    Some((volume, DataExpectation::decode(STANDARD.decode(value).ok()?.as_slice()).ok()?))
}

fn decode_cause(value: &str, text: &str) -> Option<TaskCause> {
    let (stored_checksum, reason_and_volume) = value.split_once(':')?;
    let (name, volume) = reason_and_volume.split_once(':')?;
    (u32::from_str_radix(stored_checksum, 16) == Ok(checksum(text)))
        .then(|| TaskCause { reason: TaskReason::from_name(name), volume: volume.to_owned() })
}

fn checksum(text: &str) -> u32 {
    let mut crc = flate2::Crc::new();
    crc.update(text.as_bytes());
    crc.sum()
}

/// The reason for a text that a node or leader below schema level 3 has written, which stored no reasons.
pub(super) fn classify_text(task: &Task, field: Field) -> TaskReason {
    let text = field.text(task);
    let is_oom_killed = task.status.container.as_ref().is_some_and(|container| container.oom_killed);
    match (field, task.state()) {
        (Field::WaitsFor, _) => TaskReason::DependencyPending,
        (Field::WaitsOut, _) => match text.strip_prefix("stays on its drained node: ") {
            Some(rest) if rest.starts_with("the next task has no address") => TaskReason::NoAddress,
            Some(rest) if rest.starts_with("its volumes are being copied") => TaskReason::VolumeOperation,
            Some("another slot of the service is moving") => TaskReason::VolumeOperation,
            Some(_) => TaskReason::DrainBlocked,
            None if task.state() == TaskState::Running => TaskReason::UpdateDeferred,
            None => TaskReason::PreviousTask,
        },
        (_, TaskState::Pending) if text.contains("no suitable node") => TaskReason::NoSuitableNode,
        (_, TaskState::Pending) if text.ends_with("`skep volume ps`") => TaskReason::VolumeOperation,
        (_, TaskState::Pending) if text.starts_with("waits until task") => TaskReason::PreviousTask,
        _ if text.starts_with("not changed yet: its files: ") => TaskReason::FilesNotUpdated,
        _ if text.starts_with(NOT_ADJUSTED) => TaskReason::SettingsNotUpdated,
        _ if text.starts_with("task: unhealthy container") => TaskReason::Unhealthy,
        _ if text.starts_with("its post_start hooks have not ended") => TaskReason::HookRunning,
        _ if text.ends_with(MACHINE_WENT_DOWN) => TaskReason::MachineDown,
        _ if text.ends_with(LEASE_EXPIRED) => TaskReason::LeaseExpired,
        (_, TaskState::Failed) if is_oom_killed => TaskReason::OutOfMemory,
        _ if text.starts_with("task: non-zero exit") => TaskReason::Exited,
        _ => TaskReason::Unknown,
    }
}

pub(super) fn read_update_status(mut status: UpdateStatus) -> UpdateStatus {
    let (message, details) = (status.message.as_str(), &mut status.details);
    let after_any = |prefixes: &[&str]| prefixes.iter().find_map(|prefix| message.strip_prefix(prefix));
    let rollback_cause = after_any(&["update rolled back ", "rollback completed, "]);
    let failure = rollback_cause.or_else(|| after_any(&["update paused ", "rollback paused "]));
    details.rollback_cause = rollback_cause.map(str::to_owned);
    details.failed_task_id = ["due to failure or early termination of task ", "because task "]
        .iter()
        .find_map(|prefix| failure?.strip_prefix(prefix)?.split([' ', ':', ';']).next())
        .map(str::to_owned);
    details.resumes_by_itself = details.failed_task_id.is_none()
        && message.ends_with(". It continues when that service recovers, and `service rollback` cancels it");
    if failure.is_none() && matches!(status.state, UpdateState::Updating | UpdateState::RollbackStarted) {
        details.dependency_wait =
            message.find("waits for service").and_then(|start| message.get(start..)).map(str::to_owned);
    }
    status
}

pub(super) fn read_node_status(status: NodeStatus) -> NodeStatus {
    NodeStatus { condition: Some(node_condition(&status.message)), ..status }
}

/// The condition that a node's status message describes.
pub(crate) fn node_condition(message: &str) -> NodeCondition {
    match (message, message.strip_prefix(Node::UNREADY_PREFIX)) {
        (_, Some(reason)) if reason.starts_with(Node::NETWORK_ERROR_PREFIX) => NodeCondition::NetworkError,
        (_, Some(_)) => NodeCondition::DiskError,
        (Node::RESTART_PENDING, _) => NodeCondition::RestartPending,
        (Node::RESTARTING_MESSAGE, _) => NodeCondition::Restarting,
        (Node::LEFT_MESSAGE, _) => NodeCondition::Left,
        _ => NodeCondition::Normal,
    }
}

/// Whether an earlier release's error for a port tunnel is `ECONNREFUSED`.
pub(crate) fn is_connection_refused(error: &str) -> bool {
    error.ends_with("(os error 111)")
}

/// Whether an earlier release's error for a restore or a verification is about a damaged repository.
pub(crate) fn is_repository_damage(error: &str) -> bool {
    error.contains("`skep backup check")
}
