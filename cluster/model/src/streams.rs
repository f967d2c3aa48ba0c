//! Tracks the tasks that feed streaming responses, so that none outlives the leadership term in which it started.

use std::future::Future;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::task::JoinSet;

use crate::env::Clock;

/// How long a client has to receive the reason why its stream ends. A slower client loses the stream without learning the reason.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(1);

/// The running stream tasks. Each ends when its own token is cancelled; [`StreamTasks::wait_or_abort_all`] waits for that.
#[derive(Debug)]
pub struct StreamTasks {
    running: Mutex<JoinSet<()>>,
    clock: Arc<dyn Clock>,
}

impl StreamTasks {
    /// Creates an empty set of stream tasks.
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        Self { running: Mutex::default(), clock }
    }

    /// Spawns and tracks a task that feeds a streaming response.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut tasks = self.running.lock().unwrap_or_else(PoisonError::into_inner);
        while tasks.try_join_next().is_some() {}
        // Box the future, or tokio's task machinery would be monomorphized for each future type.
        tasks.spawn(futures::FutureExt::boxed(task));
    }

    /// Returns when all tasks have ended. Those that do not do so by themselves are aborted.
    pub async fn wait_or_abort_all(&self) {
        let mut tasks = std::mem::take(&mut *self.running.lock().unwrap_or_else(PoisonError::into_inner));
        let join_all_tasks = async { while tasks.join_next().await.is_some() {} };
        if self.clock.timeout(SHUTDOWN_GRACE, join_all_tasks).await.is_err() {
            tasks.shutdown().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::SystemClock;

    #[tokio::test]
    async fn stream_tasks_are_all_finished_or_aborted_on_shutdown() {
        let streams = StreamTasks::new(Arc::new(SystemClock));
        let alive = Arc::new(());
        for endless in [false, true] {
            let alive = alive.clone();
            streams.spawn(async move {
                if endless {
                    std::future::pending::<()>().await;
                }
                drop(alive);
            });
        }
        streams.wait_or_abort_all().await;
        assert_eq!(Arc::strong_count(&alive), 1);
    }
}
