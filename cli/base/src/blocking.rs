//! Runs blocking functions from async code, returning the engine's error type. Also limits how many blocking reads run concurrently.

pub use skep_common::blocking::spawn_blocking;
use tokio::sync::Semaphore;

use crate::ErrorKind;
use crate::error::{Error, Result};

/// Maximum number of concurrent [`blocking_read`] calls.
const MAX_CONCURRENT_READS: usize = 8;

static READ_PERMITS: Semaphore = Semaphore::const_new(MAX_CONCURRENT_READS);

/// [`skep_common::blocking::run_blocking`] for work that fails with the engine's error.
///
/// # Errors
/// The errors of `work`.
pub async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    let result = skep_common::blocking::run_blocking(work).await;
    result.map_err(|_| Error::new(ErrorKind::Internal, "the operation did not complete"))?
}

/// Like [`run_blocking`], with a concurrency limit, for work that only reads files and never waits. Hundreds of watchers of
/// one object all read it when it changes, and would each take a thread.
///
/// # Errors
/// The errors of `work`.
pub async fn blocking_read<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    // The semaphore is never closed. The permit is held until the work is done, even if the future is dropped.
    let permit = READ_PERMITS.acquire().await.ok();
    run_blocking(move || {
        let result = work();
        drop(permit);
        result
    })
    .await
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::pin::pin;
    use std::sync::{Arc, Barrier};

    use futures::FutureExt;
    use futures::future::join_all;

    use super::*;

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
            run_blocking(barrier_wait()).await.unwrap();
            assert_eq!(READ_PERMITS.available_permits(), 0);
            let mut queued_read = pin!(blocking_read(|| Ok(())));
            assert!(queued_read.as_mut().now_or_never().is_none());
            run_blocking(barrier_wait()).await.unwrap();
            queued_read.await
        };
        let (results, another) = tokio::join!(join_all(reads), another);
        assert!(results.iter().all(Result::is_ok) && another.is_ok());
    }
}
