//! The injected environment: clock, random numbers and blocking threads. Code that makes decisions uses these, never
//! the system directly.
//!
//! This lets a test advance the clock manually and get deterministic IDs. The code that starts the agent creates it
//! once and passes it to every component. **Secrets do not come from here:** keys, tokens and nonces always use the
//! system's generator, because a test that could predict them would prove nothing.

use std::fmt::Debug;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use futures::future::BoxFuture;
use skep_common::duration::nanoseconds;
use tokio::sync::oneshot;

use crate::liveness::{self, Liveness};
use crate::metrics::AgentMetrics;

/// The maximum delay before [`Clock::sleep_until`] notices a wall clock change or a resume from suspend.
const WALL_CLOCK_POLL_INTERVAL: Duration = Duration::from_secs(20);

/// The wall clock, which may be set, and the monotonic clock.
pub trait Clock: Debug + Send + Sync + 'static {
    /// The current wall clock time.
    fn now(&self) -> SystemTime;

    /// The current monotonic time.
    fn instant(&self) -> Instant;

    /// Returns when `duration` has passed.
    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()>;

    /// Sleeps until the wall clock reaches `time`. Returns slightly late if the clock was set forward or the host was
    /// suspended meanwhile.
    fn sleep_until(&self, time: SystemTime) -> BoxFuture<'static, ()>;

    /// The wall clock in nanoseconds since the Unix epoch; 0 if it is set before that.
    fn now_ns(&self) -> i64 {
        self.now().duration_since(UNIX_EPOCH).map_or(0, nanoseconds)
    }
}

/// A timeout expired.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("deadline has elapsed")]
pub struct Elapsed;

impl dyn Clock {
    /// Runs `future` with a timeout, and drops it if `time_limit` expires.
    ///
    /// # Errors
    /// If the timeout expires.
    pub async fn timeout<W: Future>(&self, time_limit: Duration, future: W) -> Result<W::Output, Elapsed> {
        let timer = self.sleep(time_limit);
        // Biased: work that finished in time counts, even if it is polled only after the deadline.
        tokio::select! {
            biased;
            output = future => Ok(output),
            () = timer => Err(Elapsed),
        }
    }
}

/// A source of random numbers that are not secrets.
pub trait Random: Debug + Send + Sync + 'static {
    /// Returns the next random number.
    fn number(&self) -> u64;

    /// Generates a random object ID.
    fn id(&self) -> String {
        crate::id::generate_id(|| self.number())
    }

    /// A uniformly distributed value in `range`.
    fn within(&self, range: Range<f64>) -> f64 {
        // Use 53 bits, the precision of an `f64`.
        #[allow(clippy::cast_precision_loss)]
        let fraction = (self.number() >> 11) as f64 / (1u64 << 53) as f64;
        range.start + (range.end - range.start) * fraction
    }
}

/// Blocking or long-running work.
pub type Work = Box<dyn FnOnce() + Send>;

/// Runs blocking work outside the async threads.
pub trait Threads: Debug + Send + Sync + 'static {
    /// Runs `blocking_job` to completion, even if the caller stops waiting.
    fn begin(&self, blocking_job: Work);
}

/// Passes `work` to `spawn` at once and returns a receiver for its result, which fails if the work does not complete.
pub fn spawn_with_result_channel<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
    spawn: impl FnOnce(Work),
) -> oneshot::Receiver<T> {
    let (sender, receiver) = oneshot::channel();
    // The receiver may have been dropped.
    spawn(Box::new(move || drop(sender.send(work()))));
    receiver
}

/// The clock, random number generator, thread pool and metrics. Cheap to clone.
#[derive(Debug, Clone)]
pub struct AgentEnv {
    /// The time source.
    pub clock: Arc<dyn Clock>,
    /// The random number generator.
    pub random: Arc<dyn Random>,
    /// The threads for blocking work.
    pub threads: Arc<dyn Threads>,
    /// Latency metrics.
    pub measures: AgentMetrics,
}

impl AgentEnv {
    /// The real system environment.
    pub fn system() -> Self {
        let (clock, rng, threads) = (Arc::new(SystemClock), Arc::new(SystemRng), Arc::new(SystemThreads));
        Self { clock, random: rng, threads, measures: AgentMetrics::default() }
    }

    /// Registers the agent's loops in `liveness`.
    #[must_use]
    pub fn with_liveness(mut self, liveness: Liveness) -> Self {
        self.measures.liveness = liveness;
        self
    }

    /// The registry of the agent's loops and failed optional features.
    pub fn liveness(&self) -> &Liveness {
        &self.measures.liveness
    }

    /// Runs slow `work` in the caller's span without blocking an async thread. It is a [`liveness::step`].
    ///
    /// # Errors
    /// If the work did not complete because the runtime is shutting down.
    pub async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, oneshot::error::RecvError> {
        let span = tracing::Span::current();
        let result = spawn_with_result_channel(move || span.in_scope(work), |work| self.threads.begin(work));
        liveness::step("a computation on another thread", result).await
    }

    /// A simulated environment.
    #[cfg(any(test, feature = "testing"))]
    pub fn simulated(clock: Arc<dyn Clock>, rng: Arc<dyn Random>) -> Self {
        Self { clock, random: rng, threads: Arc::new(InlineThreads), measures: AgentMetrics::default() }
    }
}

/// The system's clocks.
#[derive(Debug, Clone, Copy, Default)]
pub struct SystemClock;

#[expect(clippy::disallowed_methods, reason = "this is the clock that is handed in")]
impl Clock for SystemClock {
    fn now(&self) -> SystemTime {
        SystemTime::now()
    }

    fn instant(&self) -> Instant {
        Instant::now()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep(duration))
    }

    fn sleep_until(&self, time: SystemTime) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            // Recheck the wall clock periodically, because the monotonic clock stops during suspend and ignores changes to the wall clock.
            while let Ok(sleep_duration) = time
                .duration_since(SystemTime::now())
                .map(|sleep_duration| sleep_duration.min(WALL_CLOCK_POLL_INTERVAL))
            {
                if sleep_duration.is_zero() {
                    return;
                }
                tokio::time::sleep(sleep_duration).await;
            }
        })
    }
}

/// The system's random number generator.
#[derive(Debug, Clone, Copy, Default)]
pub struct SystemRng;

impl Random for SystemRng {
    fn number(&self) -> u64 {
        rand::random()
    }
}

/// The runtime's threads for blocking work.
#[derive(Debug)]
struct SystemThreads;

impl Threads for SystemThreads {
    fn begin(&self, blocking_job: Work) {
        drop(tokio::task::spawn_blocking(blocking_job));
    }
}

#[cfg(any(test, feature = "testing"))]
use by_hand::InlineThreads;
#[cfg(any(test, feature = "testing"))]
pub use by_hand::{ManualClock, SeededRng};

#[cfg(any(test, feature = "testing"))]
mod by_hand {
    use std::sync::atomic::{AtomicU64, Ordering};

    use tokio::sync::watch;

    use super::{Arc, BoxFuture, Clock, Debug, Duration, Instant, Random, SystemTime, Threads, UNIX_EPOCH, Work};

    /// Runs work inline on the calling thread, so that results do not depend on thread scheduling.
    #[derive(Debug)]
    pub(super) struct InlineThreads;

    impl Threads for InlineThreads {
        fn begin(&self, blocking_job: Work) {
            blocking_job();
        }
    }

    /// A deterministic RNG (splitmix64): the same seed yields the same numbers.
    #[derive(Debug)]
    pub struct SeededRng(AtomicU64);

    impl SeededRng {
        /// Creates a generator from `seed`.
        pub fn new(seed: u64) -> Self {
            Self(AtomicU64::new(seed))
        }
    }

    impl Random for SeededRng {
        fn number(&self) -> u64 {
            let mut mixed_bits = self.0.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::SeqCst);
            mixed_bits = (mixed_bits ^ (mixed_bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            mixed_bits = (mixed_bits ^ (mixed_bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
            mixed_bits ^ (mixed_bits >> 31)
        }
    }

    #[derive(Debug, Clone, Copy, PartialEq)]
    struct ManualTime {
        wall: SystemTime,
        passed: Duration,
    }

    /// A clock that only moves when a test advances it. Clones share the time.
    #[derive(Debug, Clone)]
    pub struct ManualClock {
        time: Arc<watch::Sender<ManualTime>>,
        base: Instant,
    }

    impl ManualClock {
        /// Creates a clock stopped at this many nanoseconds since the epoch.
        #[expect(
            clippy::disallowed_methods,
            reason = "an Instant can only be created from the system clock; only \
                         elapsed time is exposed"
        )]
        pub fn starting_at(time_ns: u64) -> Self {
            let time = ManualTime { wall: UNIX_EPOCH + Duration::from_nanos(time_ns), passed: Duration::ZERO };
            Self { time: Arc::new(watch::Sender::new(time)), base: Instant::now() }
        }

        /// Advances both the monotonic and the wall clock, and wakes the sleepers that are due.
        pub fn advance(&self, duration: Duration) {
            self.time.send_modify(|time| {
                time.wall += duration;
                time.passed += duration;
            });
        }

        /// Sets the wall clock without advancing the monotonic one.
        pub fn set_wall_clock(&self, wall_time: SystemTime) {
            self.time.send_modify(|time| time.wall = wall_time);
        }

        fn wait_until(
            &self,
            is_time_reached: impl FnMut(&ManualTime) -> bool + Send + 'static,
        ) -> BoxFuture<'static, ()> {
            let mut receiver = self.time.subscribe();
            let clock = self.time.clone();
            Box::pin(async move {
                // Cannot fail: `clock` keeps the sender alive.
                let _ = receiver.wait_for(is_time_reached).await;
                drop(clock);
            })
        }
    }

    impl Clock for ManualClock {
        fn now(&self) -> SystemTime {
            self.time.borrow().wall
        }

        fn instant(&self) -> Instant {
            self.base + self.time.borrow().passed
        }

        fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
            let deadline = self.time.borrow().passed.saturating_add(duration);
            self.wait_until(move |now| now.passed >= deadline)
        }

        fn sleep_until(&self, time: SystemTime) -> BoxFuture<'static, ()> {
            self.wait_until(move |now| now.wall >= time)
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn manual_clock_wakes_monotonic_and_wall_clock_sleepers() {
        let clock = ManualClock::starting_at(1_000_000_000);
        let (mut passing, mut wall) =
            (clock.sleep(Duration::from_secs(5)), clock.sleep_until(UNIX_EPOCH + Duration::from_secs(5)));
        clock.advance(Duration::from_secs(3));
        assert_eq!(clock.now_ns(), 4_000_000_000);
        assert!((&mut passing).now_or_never().is_none() && (&mut wall).now_or_never().is_none());
        clock.set_wall_clock(UNIX_EPOCH + Duration::from_secs(60));
        assert!((&mut passing).now_or_never().is_none(), "no time has passed");
        assert!(wall.now_or_never().is_some());
        clock.set_wall_clock(UNIX_EPOCH);
        clock.advance(Duration::from_secs(2));
        assert!(passing.now_or_never().is_some());
    }

    #[test]
    fn clock_timeout_drops_future_that_exceeds_limit() {
        let manual_clock = ManualClock::starting_at(1_000_000_000);
        let clock: Arc<dyn Clock> = Arc::new(manual_clock.clone());
        let (sender, receiver) = tokio::sync::oneshot::channel::<u32>();
        let mut timed = Box::pin(clock.timeout(Duration::from_secs(5), receiver));
        assert!((&mut timed).now_or_never().is_none());
        manual_clock.advance(Duration::from_secs(5));
        assert_eq!(timed.now_or_never(), Some(Err(Elapsed)));
        assert!(sender.is_closed());
        let mut done = Box::pin(clock.timeout(Duration::from_secs(5), async { 7 }));
        manual_clock.advance(Duration::from_secs(9));
        assert_eq!((&mut done).now_or_never(), Some(Ok(7)), "done, though nobody looked");
    }

    #[tokio::test]
    async fn system_clock_sleep_until_past_time_returns_immediately() {
        SystemClock.sleep_until(SystemTime::now() - Duration::from_secs(1)).await;
        assert!(SystemClock.sleep_until(SystemTime::now() + WALL_CLOCK_POLL_INTERVAL).now_or_never().is_none());
    }

    #[test]
    fn system_rng_values_stay_within_range() {
        let system = SystemRng;
        assert!((0..1000).map(|_| system.within(0.9..1.1)).all(|value| (0.9..1.1).contains(&value)));
        assert_ne!(system.id(), system.id());
    }
}
