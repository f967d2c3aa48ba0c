//! Simulated time: the runtime's virtual clock, which advances when all tasks wait, and a settable wall clock for each
//! host.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use futures::future::BoxFuture;
use skep_common::duration::nanoseconds;

use crate::env::Clock;

/// What every wall clock shows in the beginning, since the epoch.
pub(super) const BEGINNING: Duration = Duration::from_secs(1_700_000_000);
/// So often somebody who waits for a time looks at the wall clock.
const LOOK: Duration = Duration::from_secs(20);

/// One machine's. Clones are the same clock.
#[derive(Debug, Clone)]
pub(crate) struct VirtualClock {
    begun: tokio::time::Instant,
    /// Nanoseconds by which the wall clock is ahead of the time that has passed.
    ahead: Arc<AtomicI64>,
}

#[expect(clippy::disallowed_methods, reason = "this is the clock that is handed in")]
impl VirtualClock {
    /// Inside of a runtime whose time is paused.
    pub(crate) fn new() -> Self {
        Self { begun: tokio::time::Instant::now(), ahead: Arc::default() }
    }

    /// Somebody sets the wall clock.
    pub(crate) fn set_ahead(&self, by_ns: i64) {
        self.ahead.store(by_ns, Ordering::Relaxed);
    }
}

#[expect(clippy::disallowed_methods, reason = "this is the clock that is handed in")]
impl Clock for VirtualClock {
    fn now(&self) -> SystemTime {
        let shown = nanoseconds(BEGINNING + self.begun.elapsed()) + self.ahead.load(Ordering::Relaxed);
        UNIX_EPOCH + Duration::from_nanos(shown.unsigned_abs())
    }

    fn instant(&self) -> Instant {
        tokio::time::Instant::now().into_std()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep(duration))
    }

    fn sleep_until(&self, time: SystemTime) -> BoxFuture<'static, ()> {
        let clock = self.clone();
        Box::pin(async move {
            while let Ok(left) = time.duration_since(clock.now()).map(|left| left.min(LOOK)) {
                if left.is_zero() {
                    return;
                }
                tokio::time::sleep(left).await;
            }
        })
    }
}
