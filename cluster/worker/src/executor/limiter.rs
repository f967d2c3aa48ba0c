//! A concurrency limiter for blocking task operations. Tasks arrive by the dozen; with a thread each, they would
//! contend for CPUs and locks, and the first would start no sooner than the last.

use std::pin::pin;
use std::time::Duration;

use skep_cluster_model::executor::ExecutorError;
use tokio::sync::Semaphore;

use super::run_on_blocking_pool;

/// The longest time that an operation may hold a concurrency permit before it continues without one. A slower operation is assumed to be
/// waiting for something other than the CPU, such as a network volume's server.
const MAX_PERMIT_HOLD: Duration = Duration::from_millis(500);

/// Runs a limited number of operations at a time, in FIFO order.
pub(super) struct Limiter(Semaphore);

impl Limiter {
    pub(super) fn new(max_concurrent: usize) -> Self {
        Self(Semaphore::new(max_concurrent))
    }

    /// Like [`run_on_blocking_pool`], once a permit is available.
    pub(super) async fn run_with_permit<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, ExecutorError> + Send + 'static,
    ) -> Result<T, ExecutorError> {
        // The semaphore is never closed.
        let permit = self.0.acquire().await.ok();
        let mut work = pin!(run_on_blocking_pool(work));
        let early_result = tokio::time::timeout(MAX_PERMIT_HOLD, work.as_mut()).await;
        drop(permit);
        match early_result {
            Ok(operation_result) => operation_result,
            Err(_) => work.await,
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::mpsc::channel;

    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn concurrency_limiter_runs_the_next_operation_when_one_hangs() {
        let (limiter, (release, released)) = (Limiter::new(1), channel());
        let mut hanging = pin!(limiter.run_with_permit(move || Ok(released.recv().is_ok())));
        assert!(hanging.as_mut().now_or_never().is_none());
        assert_eq!(limiter.0.available_permits(), 0);
        let next = limiter.run_with_permit(move || Ok(release.send(()).is_ok()));
        let (hanging, next) = tokio::join!(hanging, next);
        assert!(hanging.unwrap() && next.unwrap());
        assert_eq!(limiter.0.available_permits(), 1);
    }
}
