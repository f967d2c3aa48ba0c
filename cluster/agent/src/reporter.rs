//! Buffers the latest status of each task until a leader has acknowledged it.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use skep_cluster_model::{TaskId, TaskReport, TaskState};
use tokio::sync::Notify;

/// Task statuses that are pending delivery to the leader.
#[derive(Debug, Default)]
pub(super) struct Reporter {
    tasks: Mutex<BTreeMap<TaskId, Entry>>,
    /// Signals that there is something to send.
    pub arrived: Notify,
    took: Notify,
}

#[derive(Debug)]
struct Entry {
    report: TaskReport,
    acknowledged: bool,
}

impl Reporter {
    fn with_locked_statuses<T>(&self, callback: impl FnOnce(&mut BTreeMap<TaskId, Entry>) -> T) -> T {
        callback(&mut self.tasks.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Queues a task's new status.
    pub(super) fn queue_task_status(&self, task_id: &TaskId, report: TaskReport) {
        self.with_locked_statuses(|tasks| tasks.insert(task_id.clone(), Entry { report, acknowledged: false }));
        self.arrived.notify_one();
    }

    /// Drops the status of a task that is no longer assigned.
    pub(super) fn remove_task_status(&self, task_id: &str) {
        self.with_locked_statuses(|tasks| tasks.remove(task_id));
    }

    /// Marks all statuses unacknowledged: a new session's leader may have missed what its predecessor acknowledged.
    pub(super) fn mark_all_unacknowledged(&self) {
        self.with_locked_statuses(|tasks| tasks.values_mut().for_each(|entry| entry.acknowledged = false));
        self.arrived.notify_one();
    }

    /// The statuses that the leader has not acknowledged yet.
    pub(super) fn unacknowledged_statuses(&self) -> Vec<(TaskId, TaskReport)> {
        self.with_locked_statuses(|tasks| {
            let pending_entries = tasks.iter().filter(|(_, entry)| !entry.acknowledged);
            pending_entries.map(|(id, entry)| (id.clone(), entry.report.clone())).collect()
        })
    }

    /// Waits until no task is starting. Until then, more statuses will follow soon.
    pub(super) async fn wait_until_none_starting(&self) {
        while self
            .with_locked_statuses(|tasks| tasks.values().any(|entry| entry.report.status.state == TaskState::Starting))
        {
            self.arrived.notified().await;
        }
    }

    /// Marks these statuses as acknowledged by the leader.
    pub(super) fn mark_acknowledged(&self, reports: &[(TaskId, TaskReport)]) {
        self.with_locked_statuses(|tasks| {
            for (id, report) in reports {
                if let Some(entry) = tasks.get_mut(id) {
                    entry.acknowledged |= entry.report == *report;
                }
            }
        });
        self.took.notify_waiters();
    }

    /// Waits until the leader has acknowledged the task's latest status.
    pub(super) async fn wait_until_acknowledged(&self, task_id: &str) {
        loop {
            let ack_notification = self.took.notified();
            if self.with_locked_statuses(|tasks| tasks.get(task_id).is_none_or(|entry| entry.acknowledged)) {
                return;
            }
            ack_notification.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use skep_cluster_model::TaskStatus;

    use super::*;

    #[test]
    fn task_status_changed_during_send_is_sent_again() {
        let status = |state: TaskState| TaskReport::from(TaskStatus { state, ..TaskStatus::default() });
        let reporter = Reporter::default();
        reporter.queue_task_status(&"a".into(), status(TaskState::Starting));
        reporter.queue_task_status(&"b".into(), status(TaskState::Running));
        let sent = reporter.unacknowledged_statuses();
        reporter.queue_task_status(&"a".into(), status(TaskState::Running));
        reporter.mark_acknowledged(&sent);
        assert_eq!(reporter.unacknowledged_statuses().iter().map(|(id, _)| id.as_str()).collect::<Vec<_>>(), ["a"]);
        reporter.mark_all_unacknowledged();
        assert_eq!(reporter.unacknowledged_statuses().len(), 2);
    }

    #[test]
    fn wait_until_none_starting_returns_once_starting_tasks_have_run_or_failed() {
        let reporter = Reporter::default();
        let report = |task: &str, state| {
            reporter.queue_task_status(&task.into(), TaskReport::from(TaskStatus { state, ..TaskStatus::default() }))
        };
        report("a", TaskState::Starting);
        report("b", TaskState::Starting);
        report("held", TaskState::Ready);
        let mut none_starting = Box::pin(reporter.wait_until_none_starting());
        report("a", TaskState::Running);
        assert_eq!((&mut none_starting).now_or_never(), None);
        report("b", TaskState::Failed);
        assert_eq!(none_starting.now_or_never(), Some(()));
    }
}
