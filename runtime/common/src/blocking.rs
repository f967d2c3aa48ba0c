//! Runs blocking work on tokio's blocking thread pool. Once started, the work completes even if its caller is cancelled.

use tokio::sync::{Semaphore, oneshot};
use tokio::task::{JoinError, JoinHandle};

use crate::error::{Error, ErrorKind, Result};

/// Blocking work panicked, or the runtime shut down before it started.
#[derive(Debug, thiserror::Error)]
#[error("skep stopped or panicked before the operation had ended: try again, and report it if it recurs")]
pub struct Interrupted(#[source] Option<JoinError>);

/// Runs `work` in the caller's tracing span, and returns its result.
///
/// # Errors
/// The work did not complete.
pub async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, Interrupted> {
    let span = tracing::Span::current();
    let (task, mut result_receiver) = spawn(move || span.in_scope(work));
    let error = task.await.err();
    result_receiver.try_recv().map_err(|_| Interrupted(error))
}

/// [`run_blocking`] for callers whose error type cannot express [`Interrupted`].
///
/// # Panics
/// If the work did not complete. A panic of `work` continues with its own payload.
pub async fn run_blocking_or_unwind<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    run_blocking(work).await.unwrap_or_else(|error| match error {
        Interrupted(Some(error)) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        cancel_error => std::panic::resume_unwind(Box::new(cancel_error)),
    })
}

/// Maximum number of concurrent [`blocking_read`] calls.
const MAX_CONCURRENT_READS: usize = 8;

static READ_PERMITS: Semaphore = Semaphore::const_new(MAX_CONCURRENT_READS);

/// [`run_blocking`] for work that can fail.
///
/// # Errors
/// The errors of `work`.
pub async fn try_blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    let result = run_blocking(work).await;
    result.map_err(|_| Error::new(ErrorKind::Internal, "the operation did not complete"))?
}

/// Like [`try_blocking`], with a concurrency limit, for work that only reads files and never waits. Hundreds of watchers of
/// one object all read it when it changes, and would each take a thread.
///
/// # Errors
/// The errors of `work`.
pub async fn blocking_read<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    // The semaphore is never closed. The permit is held until the work is done, even if the future is dropped.
    let permit = READ_PERMITS.acquire().await.ok();
    try_blocking(move || {
        let result = work();
        drop(permit);
        result
    })
    .await
}

/// Starts `work` immediately, outside the caller's span, which it may outlive. The receiver gets nothing if the work does
/// not complete.
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> oneshot::Receiver<T> {
    spawn(work).1
}

fn spawn<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> (JoinHandle<()>, oneshot::Receiver<T>) {
    // Type-erased, because tokio's function is monomorphized into dozens of functions for each closure and result type.
    fn spawn_boxed(work: Box<dyn FnOnce() + Send>) -> JoinHandle<()> {
        tokio::task::spawn_blocking(work)
    }
    let (sender, result_receiver) = oneshot::channel();
    (spawn_boxed(Box::new(move || drop(sender.send(work())))), result_receiver)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::pin::pin;
    use std::sync::{Arc, Barrier};

    use futures::FutureExt;
    use futures::future::join_all;
    use tracing::{Dispatch, Instrument, Span, dispatcher};

    use super::*;

    #[tokio::test]
    async fn blocking_task_panic_becomes_an_error_or_unwinds_with_its_payload() {
        let work = || -> u8 { std::panic::resume_unwind(Box::new("payload")) };
        assert!(run_blocking(work).await.is_err());
        assert!(spawn_blocking(work).await.is_err());
        let panic = tokio::spawn(run_blocking_or_unwind(work)).await.unwrap_err().into_panic();
        assert_eq!(panic.downcast_ref(), Some(&"payload"));
    }

    #[tokio::test]
    async fn blocking_task_runs_in_the_callers_tracing_span() {
        let subscriber = Dispatch::new(tracing_subscriber::registry());
        let _default = dispatcher::set_default(&subscriber);
        let span = tracing::info_span!("caller");
        let expected = span.id().unwrap();
        let work = move || dispatcher::with_default(&subscriber, || Span::current().id());
        assert_eq!(run_blocking(work).instrument(span).await.unwrap(), Some(expected));
    }

    #[tokio::test]
    async fn concurrent_blocking_reads_are_limited() {
        let all = Arc::new(Barrier::new(MAX_CONCURRENT_READS + 1));
        let barrier_wait = || {
            let all = Arc::clone(&all);
            move || {
                all.wait();
                Ok(())
            }
        };
        let reads = (0..MAX_CONCURRENT_READS).map(|_| {
            let (started, ended) = (barrier_wait(), barrier_wait());
            blocking_read(move || started().and_then(|()| ended()))
        });
        let another = async {
            try_blocking(barrier_wait()).await.unwrap();
            assert_eq!(READ_PERMITS.available_permits(), 0);
            let mut queued_read = pin!(blocking_read(|| Ok(())));
            assert!(queued_read.as_mut().now_or_never().is_none());
            try_blocking(barrier_wait()).await.unwrap();
            queued_read.await
        };
        let (results, another) = tokio::join!(join_all(reads), another);
        assert!(results.iter().all(Result::is_ok) && another.is_ok());
    }
}
