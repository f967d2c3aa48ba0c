//! Batches the task status reports of the nodes and commits them together.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, PoisonError};

use skep_cluster_model::env::Clock;
use skep_cluster_model::{Task, TaskCause, TaskId, TaskReason, TaskReport, blob_references};
use skep_cluster_store::{ProposeError, Store, View, batch_into_transactions, update};
use tokio::sync::{Notify, oneshot};
use tonic::Status;

/// The maximum number of reports in one transaction.
const BATCH: usize = 200;
/// The longest volume name. A volume is a directory, so the file name limit applies.
const VOLUME_NAME_BYTES_MAX: usize = 255;

/// Reports that wait to be committed.
#[derive(Debug, Default)]
pub struct TaskStatusQueue {
    waiting: Mutex<Waiting>,
    /// Signals that reports are pending.
    pub arrived: Notify,
}

#[derive(Debug, Default)]
struct Waiting {
    newest: BTreeMap<TaskId, TaskReport>,
    waiters: Vec<oneshot::Sender<Result<(), Status>>>,
}

/// The task with its node's report applied, or `None` if that changes nothing.
pub fn apply_report(task: &Task, report: &TaskReport, now_ns: i64) -> Option<Task> {
    // The stored error may lack its cause.
    let is_same_error = !task.status.err.is_empty() && task.status.err == report.status.err;
    let has_new_cause = is_same_error && report.cause.is_some() && report.cause != task.error_cause();
    let followed = blob_references(&task.spec.container).filter(|(_, it)| it.updates_in_running_task());
    let versions = followed.filter_map(|(_, it)| report.blob_versions.get_key_value(&it.blob_id));
    let versions = BTreeMap::from_iter(versions.map(|(id, version)| (id.clone(), *version)));
    let has_new_versions = !versions.is_empty() && versions != task.status.details.blob_versions;
    let has_new_limits =
        !report.applied_limits.is_empty() && report.applied_limits != task.status.details.applied_limits;
    let status = task.status.with_node_report(&report.status, now_ns);
    let confirms_change = (has_new_versions || has_new_limits) && report.status.state == task.state();
    let status = status.or_else(|| (has_new_cause || confirms_change).then(|| task.status.clone()))?;
    let mut task = task.clone();
    task.set_status(TaskReport { cause: report.cause.clone(), ..status.into() });
    if has_new_versions {
        (task.status.details.blob_versions, task.status.details.blob_versions_at_ns) = (versions, now_ns);
    }
    if has_new_limits {
        task.status.details.applied_limits.clone_from(&report.applied_limits);
    }
    Some(task)
}

/// Parses the cause of a task's error from a node's status report, if the report has one.
pub(super) fn parse_cause(reason: &str, volume: String) -> Option<TaskCause> {
    let volume = if volume.len() <= VOLUME_NAME_BYTES_MAX { volume } else { String::new() };
    (!reason.is_empty()).then(|| TaskCause { reason: TaskReason::from_name(reason), volume })
}

impl TaskStatusQueue {
    /// Queues task status reports. The returned channel receives the result when they are committed.
    pub fn enqueue_reports(
        &self,
        reports: impl IntoIterator<Item = (TaskId, TaskReport)>,
    ) -> oneshot::Receiver<Result<(), Status>> {
        let (sender, receiver) = oneshot::channel();
        let mut pending_reports = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        for (task_id, report) in reports {
            let newest_report = pending_reports.newest.entry(task_id).or_insert_with(|| report.clone());
            if report.status.state >= newest_report.status.state {
                *newest_report = report;
            }
        }
        pending_reports.waiters.push(sender);
        drop(pending_reports);
        self.arrived.notify_one();
        receiver
    }

    /// Commits all pending reports and responds to their senders.
    pub async fn commit_pending_reports(&self, store: &dyn Store, clock: &dyn Clock) {
        let Waiting { newest: newest_reports, waiters } =
            std::mem::take(&mut *self.waiting.lock().unwrap_or_else(PoisonError::into_inner));
        let commit_result = commit_task_statuses(store, clock, newest_reports).await;
        for waiter in waiters {
            // Ignore a send failure: a node that no longer waits for the response will send its reports again.
            let _ = waiter.send(commit_result.clone());
        }
    }
}

async fn commit_task_statuses(
    store: &dyn Store,
    clock: &dyn Clock,
    newest_reports: BTreeMap<TaskId, TaskReport>,
) -> Result<(), Status> {
    let newest_reports: Vec<(TaskId, TaskReport)> = newest_reports.into_iter().collect();
    for chunk in newest_reports.chunks(BATCH) {
        let mut processed_ids = BTreeSet::new();
        let pending_changes = |view: &View, processed_ids: &BTreeSet<TaskId>| {
            let updated_task =
                |(id, status): &(TaskId, TaskReport)| apply_report(view.tasks().get(id)?, status, clock.now_ns());
            let pending_reports = chunk.iter().filter(|(id, _)| !processed_ids.contains(id));
            pending_reports.filter_map(updated_task).collect::<Vec<_>>()
        };
        loop {
            let tasks = pending_changes(&store.view(), &processed_ids);
            let ids: Vec<TaskId> = tasks.iter().map(|task| task.id.clone()).collect();
            let Some(first_id) = ids.first().cloned() else { break };
            let action_groups = tasks.into_iter().map(|task| vec![update(task)]);
            // Reports that do not fit in one transaction are committed by the next loop iteration.
            let Some(transaction) = batch_into_transactions(action_groups, BATCH).into_iter().next() else { break };
            match store.propose(transaction.actions).await {
                // Mark the committed task status reports as processed.
                Ok(_) => processed_ids.extend(ids.into_iter().take(transaction.units)),
                Err(ProposeError::Conflict(_)) => {}
                Err(error @ ProposeError::TooLarge { .. }) if transaction.units == 1 => {
                    tracing::error!(task.id = %first_id, error = skep_cluster_model::error::format_error_chain(&error), "dropped a task status report that is too large to commit");
                    processed_ids.insert(first_id);
                }
                Err(error) => return Err(Status::unavailable(error.to_string())),
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use skep_cluster_model::{TaskState, TaskStatus};
    use skep_cluster_store::testing::MemoryStore;
    use skep_cluster_store::{TRANSACTION_BYTES_MAX, create};

    use super::*;

    fn status(state: TaskState) -> TaskStatus {
        TaskStatus { state, ..TaskStatus::default() }
    }

    fn task(state: TaskState) -> Task {
        Task { id: "t".into(), status: status(state), ..Task::default() }
    }

    #[test]
    fn repeated_task_report_adds_missing_failure_reason_and_later_repeats_are_ignored() {
        let plain = TaskReport::from(TaskStatus { err: "denied".into(), ..status(TaskState::Rejected) });
        let typed = TaskReport { cause: parse_cause("image-unavailable", String::new()), ..plain.clone() };
        let stored = apply_report(&task(TaskState::Preparing), &plain, 1).unwrap();
        assert_eq!(stored.reason(), Some(TaskReason::Unknown));
        let stored = apply_report(&stored, &typed, 2).unwrap();
        assert_eq!((stored.reason(), stored.applied_at_ns()), (Some(TaskReason::ImageUnavailable), 1));
        assert_eq!([typed, plain].map(|report| apply_report(&stored, &report, 3)), [None, None]);
    }

    #[test]
    fn task_failure_cause_reported_by_node_is_bounded() {
        assert_eq!(parse_cause("of-a-later-release", "v".repeat(256)), Some(TaskReason::Unknown.into()));
    }

    #[tokio::test]
    async fn large_task_status_reports_are_split_across_transactions() {
        let store = MemoryStore::new();
        for index in 0..8 {
            let task = Task { id: format!("t{index}").into(), ..task(TaskState::Running) };
            store.propose(vec![create(task)]).await.unwrap();
        }
        let before = store.view().version();
        let err = "e".repeat(TRANSACTION_BYTES_MAX / 2 - 1000);
        let report = TaskStatus { err, ..status(TaskState::Failed) };
        commit_task_statuses(
            &store,
            &skep_cluster_model::env::SystemClock,
            (0..8).map(|index| (format!("t{index}").into(), report.clone().into())).collect(),
        )
        .await
        .unwrap();
        assert_eq!(store.view().version() - before, 4, "two at a time");
        assert!(store.view().tasks().values().all(|task| task.state() == TaskState::Failed));
    }
}
