//! A group of tasks that must run for as long as their owner does: a node, a manager or a leader's term.

use std::panic::AssertUnwindSafe;

use futures::FutureExt;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Records the first task that panics or ends too early. The owner then stops the group.
pub(super) struct TaskGroup {
    stop: CancellationToken,
    tasks: TaskTracker,
    failure: watch::Sender<Option<String>>,
}

impl TaskGroup {
    /// Creates a group whose tasks run until `stop_token` is cancelled. A task that may cancel its own token must be given a child token of
    /// `stop_token`.
    pub(super) fn new(stop_token: CancellationToken) -> Self {
        Self { stop: stop_token, tasks: TaskTracker::new(), failure: watch::Sender::new(None) }
    }

    /// Spawns a task that must not end before the group is stopped.
    pub(super) fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.supervise(name, task.boxed(), false);
    }

    /// Spawns a task that ends when its work is done.
    pub(super) fn spawn_finite(&self, name: &'static str, task: impl Future<Output: Send> + Send + 'static) {
        self.supervise(name, task.map(drop).boxed(), true);
    }

    fn supervise(&self, name: &'static str, task: futures::future::BoxFuture<'static, ()>, may_end: bool) {
        let (stop_token, failure_sender) = (self.stop.clone(), self.failure.clone());
        let task = skep_cluster_model::liveness::watch(name, task);
        self.tasks.spawn(async move {
            // The `skep` binary aborts on a panic, but a program that embeds the agent may unwind.
            let reason = match AssertUnwindSafe(task).catch_unwind().await {
                Ok(()) if may_end || stop_token.is_cancelled() => return,
                Ok(()) => format!("the {name} ended unexpectedly"),
                Err(_) => format!("the {name} panicked"),
            };
            tracing::error!("{reason}");
            failure_sender.send_modify(|first_failure| _ = first_failure.get_or_insert(reason));
        });
    }

    /// Returns the first failure among the group's tasks.
    pub(super) fn failure(&self) -> Option<String> {
        self.failure.borrow().clone()
    }

    /// Waits for the first failure. Cancel safe.
    pub(super) async fn wait_for_failure(&self) -> String {
        // Cannot fail: `self` holds the sender.
        self.failure.subscribe().wait_for(Option::is_some).await.ok();
        self.failure().unwrap_or_default()
    }

    /// Cancels the group's token and waits for all tasks.
    pub(super) async fn stop(&self) {
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn task_group_reports_early_exit_and_panic_as_failures() {
        let group = TaskGroup::new(CancellationToken::new());
        group.spawn("loop", async {});
        assert_eq!(group.wait_for_failure().await, "the loop ended unexpectedly");

        let group = TaskGroup::new(CancellationToken::new());
        group.spawn("loop", async { panic!("on purpose") });
        assert_eq!(group.wait_for_failure().await, "the loop panicked");
    }

    #[tokio::test]
    async fn task_group_reports_no_failure_when_finite_task_completes_or_group_is_stopped() {
        let stop = CancellationToken::new();
        let group = TaskGroup::new(stop.clone());
        group.spawn_finite("job", async {});
        group.spawn("loop", stop.cancelled_owned());
        tokio::task::yield_now().await;
        group.stop().await;
        assert_eq!(group.failure(), None);
    }
}
