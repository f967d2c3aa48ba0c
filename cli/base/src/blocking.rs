//! Runs blocking work off the async runtime.

use tokio::sync::{Semaphore, oneshot};

use crate::ErrorKind;
use crate::error::{Error, Result};

/// Maximum number of concurrent [`blocking_read`] calls.
const MAX_CONCURRENT_READS: usize = 8;

static READ_PERMITS: Semaphore = Semaphore::const_new(MAX_CONCURRENT_READS);

/// Like [`tokio::task::spawn_blocking`], but type-erased: tokio's is monomorphized into dozens of functions for each
/// closure and result type. The receiver gets nothing if the work does not complete.
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> oneshot::Receiver<T> {
    fn spawn_boxed(work: Box<dyn FnOnce() + Send>) {
        drop(tokio::task::spawn_blocking(work));
    }
    let (done, result) = oneshot::channel();
    spawn_boxed(Box::new(move || drop(done.send(work()))));
    result
}

/// Runs short blocking work on another thread. Once started, it completes even if the future is dropped.
///
/// # Errors
/// The errors of `work`.
pub async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    match spawn_blocking(work).await {
        Ok(done) => done,
        Err(_) => Err(Error::new(ErrorKind::Internal, "the operation did not complete")),
    }
}

/// Like [`run_blocking`], with a concurrency limit, for work that only reads files and never waits. Hundreds of watchers of
/// one object all read it when it changes, and would each take a thread.
///
/// # Errors
/// The errors of `work`.
pub async fn blocking_read<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    // The semaphore is never closed. The permit is held until the work is done, even if the future is dropped.
    let place = READ_PERMITS.acquire().await.ok();
    run_blocking(move || {
        let seen = work();
        drop(place);
        seen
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
    async fn few_look_at_the_same_time() {
        let all = Arc::new(Barrier::new(MAX_CONCURRENT_READS + 1));
        let meet = || {
            let all = Arc::clone(&all);
            move || {
                all.wait();
                Ok(())
            }
        };
        let looks = (0..MAX_CONCURRENT_READS).map(|_| {
            let (begun, ended) = (meet(), meet());
            blocking_read(move || begun().and_then(|()| ended()))
        });
        let another = async {
            run_blocking(meet()).await.unwrap();
            assert_eq!(READ_PERMITS.available_permits(), 0);
            let mut look = pin!(blocking_read(|| Ok(())));
            assert!(look.as_mut().now_or_never().is_none());
            run_blocking(meet()).await.unwrap();
            look.await
        };
        let (looked, another) = tokio::join!(join_all(looks), another);
        assert!(looked.iter().all(Result::is_ok) && another.is_ok());
    }
}
