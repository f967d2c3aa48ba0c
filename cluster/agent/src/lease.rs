//! The fencing lease for `--single` tasks, which must never run twice: this node stops them when no leader has answered
//! for a while, and the managers start a replacement only after the lease has certainly expired.
//!
//! **The lease starts when the last acknowledged heartbeat was sent:** no leader can have given up on the node before
//! that. It keeps running while the agent is down, and the next agent honours it.
//!
//! **The shim also enforces the lease:** it stops the container slightly later than the agent would, in case the agent is gone.
//!
//! **The lease expires as soon as either the monotonic clock or the wall clock reaches its deadline.** Neither is enough alone: the
//! monotonic clock stops while the host is suspended, and the wall clock can be set back.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use skep_cluster_model::env::Clock;
use skep_common::duration::nanoseconds;
use tokio::sync::watch;

/// The maximum delay before an expired lease is noticed after the host resumes from suspend.
const EXPIRY_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A point in time on both the monotonic and the wall clock.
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

    fn plus_duration(self, duration: Duration) -> Self {
        Self { passed: self.passed + duration, wall_ns: self.wall_ns.saturating_add(nanoseconds(duration)) }
    }
}

/// The lease for this node's `--single` tasks.
#[derive(Debug)]
pub(super) struct Lease {
    clock: Arc<dyn Clock>,
    length: Duration,
    until: Mutex<Moment>,
    /// The number of lease renewals so far.
    renewals: watch::Sender<u64>,
}

impl Lease {
    /// Resumes the previous agent's lease, given its expiry in nanoseconds since the epoch. A node that had none starts
    /// with a full lease.
    pub(super) fn resume_from_expiry(clock: Arc<dyn Clock>, lease_duration: Duration, until_ns: Option<i64>) -> Self {
        let remaining_time =
            until_ns.map(|expiry| Duration::from_nanos(expiry.saturating_sub(clock.now_ns()).max(0).unsigned_abs()));
        let expiry =
            Moment::now(clock.as_ref()).plus_duration(remaining_time.unwrap_or(lease_duration).min(lease_duration));
        Self { clock, length: lease_duration, until: Mutex::new(expiry), renewals: watch::Sender::default() }
    }

    /// The current time, to be taken just before sending a heartbeat.
    pub(super) fn current_time(&self) -> Moment {
        Moment::now(self.clock.as_ref())
    }

    /// Renews the lease after a leader answered the heartbeat sent at `sent_at`. Returns the new expiry, in nanoseconds
    /// since the epoch.
    pub(super) fn renew(&self, sent_at: Moment) -> i64 {
        *self.until.lock().unwrap_or_else(PoisonError::into_inner) = sent_at.plus_duration(self.length);
        self.renewals.send_modify(|renewals| *renewals += 1);
        self.clock.now_ns().saturating_add(nanoseconds(self.time_until_expiry()))
    }

    /// Returns a receiver that is notified of every lease renewal.
    pub(super) fn subscribe_to_renewals(&self) -> watch::Receiver<u64> {
        self.renewals.subscribe()
    }

    /// The time until the shim stops a `--single` task's container by itself: the remaining lease time plus a margin. This is a fallback in
    /// case the agent dies; normally the agent stops the container first.
    pub(super) fn time_until_shim_deadline(&self) -> Duration {
        self.time_until_expiry() + self.length / 8
    }

    /// The time until the lease expires; zero once it has expired.
    pub(super) fn time_until_expiry(&self) -> Duration {
        let expiry = *self.until.lock().unwrap_or_else(PoisonError::into_inner);
        let wall_ns = expiry.wall_ns.saturating_sub(self.clock.now_ns()).max(0);
        expiry.passed.saturating_duration_since(self.clock.instant()).min(Duration::from_nanos(wall_ns.unsigned_abs()))
    }

    /// Waits until the lease expires.
    pub(super) async fn wait_until_expired(&self) {
        loop {
            let remaining_time = self.time_until_expiry();
            if remaining_time.is_zero() {
                return;
            }
            self.clock.sleep(remaining_time.min(EXPIRY_POLL_INTERVAL)).await;
        }
    }

    /// The maximum interval between heartbeats.
    pub(super) fn renewal_interval(&self) -> Duration {
        self.length / 4
    }
}

#[cfg(test)]
mod tests {
    use skep_cluster_model::env::ManualClock;

    use super::*;

    const LENGTH: Duration = Duration::from_secs(15);

    #[test]
    fn fencing_lease_counts_from_request_time_and_survives_agent_restart() {
        let manual_clock = ManualClock::starting_at(1_000_000_000_000);
        let clock: Arc<dyn Clock> = Arc::new(manual_clock.clone());
        let lease = Lease::resume_from_expiry(clock.clone(), LENGTH, None);
        assert_eq!(lease.time_until_expiry(), LENGTH);
        let sent = lease.current_time();
        manual_clock.advance(Duration::from_secs(4));
        let until = lease.renew(sent);
        assert_eq!((lease.time_until_expiry(), until), (Duration::from_secs(11), clock.now_ns() + 11_000_000_000));
        manual_clock.advance(Duration::from_secs(5));
        assert_eq!(
            Lease::resume_from_expiry(clock.clone(), LENGTH, Some(until)).time_until_expiry(),
            Duration::from_secs(6)
        );
        manual_clock.advance(Duration::from_secs(7));
        assert_eq!(Lease::resume_from_expiry(clock.clone(), LENGTH, Some(until)).time_until_expiry(), Duration::ZERO);
        // A resumed lease never exceeds its full length, whatever the wall clock reads.
        assert_eq!(Lease::resume_from_expiry(clock, LENGTH, Some(i64::MAX)).time_until_expiry(), LENGTH);
        assert_eq!(lease.time_until_expiry(), Duration::ZERO);
    }

    #[test]
    fn fencing_lease_expires_while_host_is_suspended() {
        let manual_clock = ManualClock::starting_at(1_000_000_000_000);
        let lease = Lease::resume_from_expiry(Arc::new(manual_clock.clone()), LENGTH, None);
        let sent = lease.current_time();
        manual_clock.set_wall_clock(manual_clock.now() + Duration::from_secs(6));
        assert_eq!(lease.time_until_expiry(), Duration::from_secs(9));
        manual_clock.set_wall_clock(manual_clock.now() + Duration::from_secs(3600));
        assert_eq!(lease.time_until_expiry(), Duration::ZERO);
        lease.renew(sent);
        assert_eq!(lease.time_until_expiry(), Duration::ZERO, "the question is as old");
        lease.renew(lease.current_time());
        manual_clock.set_wall_clock(manual_clock.now() - Duration::from_secs(3600));
        assert_eq!(lease.time_until_expiry(), LENGTH, "a clock that is set back gives nothing");
    }
}
