//! Work of which there is much at once: tasks come by the dozen. With a thread each, they would only keep each other from the
//! processors and the locks, and the first would run no sooner than the last.

use std::pin::pin;
use std::time::Duration;

use skep_cluster::executor::ExecutorError;
use tokio::sync::Semaphore;

use super::blocking;

/// What takes longer waits for something else than a processor, a volume's server say, and holds up nobody any more.
const TURN: Duration = Duration::from_millis(500);

/// So many at a time, in the order in which they come.
pub(super) struct Turns(Semaphore);

impl Turns {
    pub(super) fn new(at_a_time: usize) -> Self {
        Self(Semaphore::new(at_a_time))
    }

    /// As [`blocking`], when it is its turn.
    pub(super) async fn take<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, ExecutorError> + Send + 'static,
    ) -> Result<T, ExecutorError> {
        // Nobody closes it.
        let place = self.0.acquire().await.ok();
        let mut work = pin!(blocking(work));
        let in_time = tokio::time::timeout(TURN, work.as_mut()).await;
        drop(place);
        match in_time {
            Ok(done) => done,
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
    async fn one_waits_for_another_but_not_for_one_that_hangs() {
        let (turns, (release, released)) = (Turns::new(1), channel());
        let mut hanging = pin!(turns.take(move || Ok(released.recv().is_ok())));
        assert!(hanging.as_mut().now_or_never().is_none());
        assert_eq!(turns.0.available_permits(), 0);
        let next = turns.take(move || Ok(release.send(()).is_ok()));
        let (hanging, next) = tokio::join!(hanging, next);
        assert!(hanging.unwrap() && next.unwrap());
        assert_eq!(turns.0.available_permits(), 1);
    }
}
