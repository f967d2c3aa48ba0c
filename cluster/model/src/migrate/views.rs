//! Recovers the details of tasks, updates and nodes from the labels and the wording in which releases up to 0.3.0 carried them.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use prost::Message;
use skep_cluster_api::{
    self as api, DataExpectation, NodeCondition, TaskDetails, TaskState, UpdateDetails, UpdateState,
};
use skep_common::error::{LEASE_EXPIRED, MACHINE_WENT_DOWN, NODE_RESTART_PENDING, NODE_UNREADY_PREFIX};

use crate::{Node, Task, TaskReason};

/// A volume's name follows this prefix. The label's value is a `DataExpectation` in base64.
pub(crate) const DATA_LABEL_PREFIX: &str = "skep.data/";
/// The value of these labels is `CHECKSUM:REASON:VOLUME`. It is void if the checksum is not that of the text.
pub(crate) const ERROR_LABEL: &str = "skep.reason/err";
pub(crate) const WAITS_FOR_LABEL: &str = "skep.reason/for";
pub(crate) const WAITS_OUT_LABEL: &str = "skep.reason/out";

/// Removes a task's labels, and makes them its details if it has none. An expectation that cannot be decoded stays, for
/// [`unreadable_expectation`].
pub(crate) fn read_task(task: &mut api::Task) {
    let (status, labels) = (task.status.get_or_insert_default(), &mut task.annotations.get_or_insert_default().labels);
    let mut take_cause = |label, text: &str| labels.remove(label).and_then(|value| decode_cause(&value, text)).unzip();
    let (error_reason, error_volume) = take_cause(ERROR_LABEL, &status.err);
    let mut details = TaskDetails {
        error_reason,
        error_volume: error_volume.unwrap_or_default(),
        waits_for_reason: take_cause(WAITS_FOR_LABEL, &task.waits_for).0,
        waits_out_reason: take_cause(WAITS_OUT_LABEL, &task.waits_out).0,
        ..TaskDetails::default()
    };
    labels.retain(|key, value| {
        let Some((volume, expectation)) = decode_expectation(key, value) else { return true };
        details.expected_data.insert(volume.to_owned(), expectation);
        false
    });
    if status.details.is_none() {
        status.details = Some(details);
        add_missing_reasons(task);
    }
}

/// The name of a volume whose expected data could not be decoded.
pub(crate) fn unreadable_expectation(task: &Task) -> Option<&str> {
    task.annotations.labels.keys().find_map(|key| key.strip_prefix(DATA_LABEL_PREFIX))
}

fn decode_expectation<'a>(key: &'a str, value: &str) -> Option<(&'a str, DataExpectation)> {
    let volume = key.strip_prefix(DATA_LABEL_PREFIX)?;
    Some((volume, DataExpectation::decode(STANDARD.decode(value).ok()?.as_slice()).ok()?))
}

/// Returns the reason's name and the volume.
fn decode_cause(value: &str, text: &str) -> Option<(String, String)> {
    let (stored_checksum, reason_and_volume) = value.split_once(':')?;
    let (name, volume) = reason_and_volume.split_once(':')?;
    (u32::from_str_radix(stored_checksum, 16) == Ok(checksum(text))).then(|| (name.to_owned(), volume.to_owned()))
}

pub(crate) fn checksum(text: &str) -> u32 {
    let mut crc = flate2::Crc::new();
    crc.update(text.as_bytes());
    crc.sum()
}

/// Derives the reasons for the texts of 0.2.0 and earlier, which stored none.
pub(super) fn add_missing_reasons(task: &mut api::Task) {
    let status = task.status.get_or_insert_default();
    let (state, is_oom_killed) = (status.state(), status.container.as_ref().is_some_and(|it| it.oom_killed));
    let details = status.details.get_or_insert_default();
    let to_name = |reason: TaskReason| reason.name().to_owned();
    if !status.err.is_empty() && details.error_reason.is_none() {
        details.error_reason = error_reason(&status.err, state, is_oom_killed).map(to_name);
    }
    if !task.waits_for.is_empty() {
        details.waits_for_reason.get_or_insert_with(|| to_name(TaskReason::DependencyPending));
    }
    if !task.waits_out.is_empty() {
        details.waits_out_reason.get_or_insert_with(|| to_name(waits_out_reason(&task.waits_out, state)));
    }
}

fn waits_out_reason(text: &str, state: TaskState) -> TaskReason {
    match text.strip_prefix("stays on its drained node: ") {
        Some(rest) if rest.starts_with("the next task has no address") => TaskReason::NoAddress,
        Some(rest) if rest.starts_with("its volumes are being copied") => TaskReason::VolumeOperation,
        Some("another slot of the service is moving") => TaskReason::VolumeOperation,
        Some(_) => TaskReason::DrainBlocked,
        None if state == TaskState::Running => TaskReason::UpdateDeferred,
        None => TaskReason::PreviousTask,
    }
}

fn error_reason(text: &str, state: TaskState, is_oom_killed: bool) -> Option<TaskReason> {
    Some(match state {
        TaskState::Pending if text.contains("no suitable node") => TaskReason::NoSuitableNode,
        TaskState::Pending if text.ends_with("`skep volume ps`") => TaskReason::VolumeOperation,
        TaskState::Pending if text.starts_with("waits until task") => TaskReason::PreviousTask,
        _ if text.starts_with("not changed yet: its files: ") => TaskReason::FilesNotUpdated,
        _ if text.starts_with("not changed yet: ") => TaskReason::SettingsNotUpdated,
        _ if text.starts_with("task: unhealthy container") => TaskReason::Unhealthy,
        _ if text.starts_with("its post_start hooks have not ended") => TaskReason::HookRunning,
        _ if text.ends_with(MACHINE_WENT_DOWN) => TaskReason::MachineDown,
        _ if text.ends_with(LEASE_EXPIRED) => TaskReason::LeaseExpired,
        TaskState::Failed if is_oom_killed => TaskReason::OutOfMemory,
        _ if text.starts_with("task: non-zero exit") => TaskReason::Exited,
        _ => return None,
    })
}

/// Derives the details of an update that has none from its message.
pub(crate) fn read_update_status(status: &mut api::UpdateStatus) {
    if status.details.is_some() {
        return;
    }
    let (message, mut details) = (status.message.as_str(), UpdateDetails::default());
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
    if failure.is_none() && matches!(status.state(), UpdateState::Updating | UpdateState::RollbackStarted) {
        details.dependency_wait =
            message.find("waits for service").and_then(|start| message.get(start..)).map(str::to_owned);
    }
    status.details = Some(details);
}

/// The condition that a node's status message describes.
pub(crate) fn node_condition(message: &str) -> NodeCondition {
    match (message, message.strip_prefix(NODE_UNREADY_PREFIX)) {
        (_, Some(reason)) if reason.starts_with(Node::NETWORK_ERROR_PREFIX) => NodeCondition::NetworkError,
        (_, Some(_)) => NodeCondition::DiskError,
        (NODE_RESTART_PENDING, _) => NodeCondition::RestartPending,
        (Node::RESTARTING_MESSAGE, _) => NodeCondition::Restarting,
        (Node::LEFT_MESSAGE, _) => NodeCondition::Left,
        _ => NodeCondition::Normal,
    }
}
