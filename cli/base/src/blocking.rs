//! What blocks, out of the way of an async runtime.

use tokio::sync::{Semaphore, oneshot};

use crate::ErrorKind;
use crate::error::{Error, Result};

/// Looks that are taken at the same time.
const LOOKS_MAX: usize = 8;

static LOOKS: Semaphore = Semaphore::const_new(LOOKS_MAX);

/// As [`tokio::task::spawn_blocking`], which is compiled anew, with dozens of functions, for every kind of work and of result. Nothing
/// is received where the work does not come to its end.
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> oneshot::Receiver<T> {
    fn begin(work: Box<dyn FnOnce() + Send>) {
        drop(tokio::task::spawn_blocking(work));
    }
    let (done, result) = oneshot::channel();
    begin(Box::new(move || drop(done.send(work()))));
    result
}

/// Does on another thread what blocks for a moment. What has begun goes on to its end,
/// whoever is interested.
///
/// # Errors
/// Those of the work.
pub async fn aside<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    match spawn_blocking(work).await {
        Ok(done) => done,
        Err(_) => Err(Error::new(ErrorKind::Internal, "the operation did not come to its end")),
    }
}

/// As [`aside`], for what looks at files and waits for nobody: a few at a time. Hundreds who follow the same thing all look at
/// it when it changes, and would have a thread each.
///
/// # Errors
/// Those of the work.
pub async fn look<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    // Nobody closes it. The place is kept until the work is done, whoever is interested.
    let place = LOOKS.acquire().await.ok();
    aside(move || {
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
        let all = Arc::new(Barrier::new(LOOKS_MAX + 1));
        let meet = || {
            let all = Arc::clone(&all);
            move || {
                all.wait();
                Ok(())
            }
        };
        let looks = (0..LOOKS_MAX).map(|_| {
            let (begun, ended) = (meet(), meet());
            look(move || begun().and_then(|()| ended()))
        });
        let another = async {
            aside(meet()).await.unwrap();
            assert_eq!(LOOKS.available_permits(), 0);
            let mut look = pin!(look(|| Ok(())));
            assert!(look.as_mut().now_or_never().is_none());
            aside(meet()).await.unwrap();
            look.await
        };
        let (looked, another) = tokio::join!(join_all(looks), another);
        assert!(looked.iter().all(Result::is_ok) && another.is_ok());
    }
}
