//! How long this node may run tasks of which there is never more than one (`--single`): it stops them when no leader has
//! answered it for a while, and the managers start another only after that is surely over.
//!
//! **It counts from the sending of the last heartbeat that was answered:** no leader can have given the node up before that.
//! The time goes on while the agent is away, and the next agent goes by it.
//!
//! **The container knows, too:** its shim stops it a little later than the agent would, in case there is none any more.
//!
//! **Two clocks count, and the first that is over:** the time that passes stands still while the machine sleeps, and the wall
//! clock can be set back.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use skep_common::duration::nanoseconds;
use tokio::sync::watch;

use crate::env::Clock;

/// So long at most after the machine has woken, the end is noticed.
const STEP: Duration = Duration::from_secs(1);

/// A moment by both clocks.
#[derive(Debug, Clone, Copy)]
pub(super) struct Moment {
    passed: Instant,
    /// Nanoseconds since the epoch.
    wall_ns: i64,
}

impl Moment {
    fn now(clock: &dyn Clock) -> Self {
        Self { passed: clock.instant(), wall_ns: clock.now_ns() }
    }

    fn after(self, duration: Duration) -> Self {
        Self { passed: self.passed + duration, wall_ns: self.wall_ns.saturating_add(nanoseconds(duration)) }
    }
}

/// The time that is left to such tasks.
#[derive(Debug)]
pub(super) struct Lease {
    clock: Arc<dyn Clock>,
    length: Duration,
    until: Mutex<Moment>,
    /// How often it was renewed.
    renewals: watch::Sender<u64>,
}

impl Lease {
    /// Goes on with what the agent before had: until when, in nanoseconds since the epoch. A node that had none begins with a
    /// whole one.
    pub(super) fn resumed(clock: Arc<dyn Clock>, length: Duration, until_ns: Option<i64>) -> Self {
        let left =
            until_ns.map(|until| Duration::from_nanos(until.saturating_sub(clock.now_ns()).max(0).unsigned_abs()));
        let until = Moment::now(clock.as_ref()).after(left.unwrap_or(length).min(length));
        Self { clock, length, until: Mutex::new(until), renewals: watch::Sender::default() }
    }

    /// Now, for who is about to ask a leader.
    pub(super) fn moment(&self) -> Moment {
        Moment::now(self.clock.as_ref())
    }

    /// A leader has answered what was sent at `sent`. Returns until when the lease is now, in nanoseconds since the epoch.
    pub(super) fn renew(&self, sent: Moment) -> i64 {
        *self.until.lock().unwrap_or_else(PoisonError::into_inner) = sent.after(self.length);
        self.renewals.send_modify(|renewals| *renewals += 1);
        self.clock.now_ns().saturating_add(nanoseconds(self.left()))
    }

    /// Signals every renewal.
    pub(super) fn renewals(&self) -> watch::Receiver<u64> {
        self.renewals.subscribe()
    }

    /// How long a container may run if this agent, which stops it before, is no more.
    pub(super) fn left_without_agent(&self) -> Duration {
        self.left() + self.length / 8
    }

    /// How long it still is; nothing when it is over.
    pub(super) fn left(&self) -> Duration {
        let until = *self.until.lock().unwrap_or_else(PoisonError::into_inner);
        let wall_ns = until.wall_ns.saturating_sub(self.clock.now_ns()).max(0);
        until.passed.saturating_duration_since(self.clock.instant()).min(Duration::from_nanos(wall_ns.unsigned_abs()))
    }

    /// Returns when it is over.
    pub(super) async fn over(&self) {
        loop {
            let left = self.left();
            if left.is_zero() {
                return;
            }
            self.clock.sleep(left.min(STEP)).await;
        }
    }

    /// So often at least a leader has to be asked.
    pub(super) fn period(&self) -> Duration {
        self.length / 4
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::HandClock;

    const LENGTH: Duration = Duration::from_secs(15);

    #[test]
    fn it_counts_from_the_question_and_outlives_the_agent() {
        let hands = HandClock::at(1_000_000_000_000);
        let clock: Arc<dyn Clock> = Arc::new(hands.clone());
        let lease = Lease::resumed(clock.clone(), LENGTH, None);
        assert_eq!(lease.left(), LENGTH);
        let sent = lease.moment();
        hands.advance(Duration::from_secs(4));
        let until = lease.renew(sent);
        assert_eq!((lease.left(), until), (Duration::from_secs(11), clock.now_ns() + 11_000_000_000));
        hands.advance(Duration::from_secs(5));
        assert_eq!(Lease::resumed(clock.clone(), LENGTH, Some(until)).left(), Duration::from_secs(6));
        hands.advance(Duration::from_secs(7));
        assert_eq!(Lease::resumed(clock.clone(), LENGTH, Some(until)).left(), Duration::ZERO);
        // Whatever the clock says meanwhile, it is never longer.
        assert_eq!(Lease::resumed(clock, LENGTH, Some(i64::MAX)).left(), LENGTH);
        assert_eq!(lease.left(), Duration::ZERO);
    }

    #[test]
    fn it_goes_on_while_the_machine_sleeps() {
        let hands = HandClock::at(1_000_000_000_000);
        let lease = Lease::resumed(Arc::new(hands.clone()), LENGTH, None);
        let sent = lease.moment();
        hands.set(hands.now() + Duration::from_secs(6));
        assert_eq!(lease.left(), Duration::from_secs(9));
        hands.set(hands.now() + Duration::from_secs(3600));
        assert_eq!(lease.left(), Duration::ZERO);
        lease.renew(sent);
        assert_eq!(lease.left(), Duration::ZERO, "the question is as old");
        lease.renew(lease.moment());
        hands.set(hands.now() - Duration::from_secs(3600));
        assert_eq!(lease.left(), LENGTH, "a clock that is set back gives nothing");
    }
}
