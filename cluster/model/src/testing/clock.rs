//! Simulated time: the runtime's virtual clock, which advances when all tasks wait, and a settable wall clock for each
//! host.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use futures::future::BoxFuture;
use skep_common::duration::nanoseconds;

use crate::env::Clock;

/// The initial time of every wall clock, since the epoch.
pub const START_TIME: Duration = Duration::from_secs(1_700_000_000);
/// How often `sleep_until` polls the wall clock.
const POLL_INTERVAL: Duration = Duration::from_secs(20);

/// One host's clock. Clones share state.
#[derive(Debug, Clone)]
pub struct VirtualClock {
    started: tokio::time::Instant,
    /// Nanoseconds by which the wall clock is ahead of the time that has passed.
    offset_ns: Arc<AtomicI64>,
}

#[expect(clippy::disallowed_methods, reason = "this is the clock that is handed in")]
impl VirtualClock {
    /// Must be called inside a runtime whose time is paused.
    #[expect(clippy::new_without_default, reason = "it needs a runtime")]
    pub fn new() -> Self {
        Self { started: tokio::time::Instant::now(), offset_ns: Arc::default() }
    }

    /// Steps the wall clock.
    pub fn set_ahead(&self, by_ns: i64) {
        self.offset_ns.store(by_ns, Ordering::Relaxed);
    }
}

#[expect(clippy::disallowed_methods, reason = "this is the clock that is handed in")]
impl Clock for VirtualClock {
    fn now(&self) -> SystemTime {
        let wall_ns = nanoseconds(START_TIME + self.started.elapsed()) + self.offset_ns.load(Ordering::Relaxed);
        UNIX_EPOCH + Duration::from_nanos(wall_ns.unsigned_abs())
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
            while let Ok(remaining) = time.duration_since(clock.now()).map(|remaining| remaining.min(POLL_INTERVAL)) {
                if remaining.is_zero() {
                    return;
                }
                tokio::time::sleep(remaining).await;
            }
        })
    }
}
