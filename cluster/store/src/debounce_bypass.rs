//! Decides when to bypass debouncing: after a service is changed, a user is probably waiting for the result.

use std::time::{Duration, Instant};

use super::View;

/// In a flood of service changes, only one per interval counts as urgent.
const URGENT_INTERVAL: Duration = Duration::from_secs(1);
/// Burst size: this many consecutive changes are not rate limited.
const URGENT_BURST: u32 = 8;

/// Decides whether a service change is handled immediately instead of being debounced, since a user is probably waiting for it. A rate
/// limit caps how often this happens.
#[derive(Debug, Default)]
struct UrgencyLimiter {
    last_version: u64,
    /// The rate limiter's state. Each service change that skips debouncing moves this time forward by [`URGENT_INTERVAL`]. No further
    /// change may skip debouncing while it is `URGENT_BURST` or more intervals in the future.
    spent_until: Option<Instant>,
}

impl UrgencyLimiter {
    /// Returns true if a service has changed since the last call and the rate limit allows handling that change without debouncing.
    fn poll_urgent_change(&mut self, view: &View, now: Instant) -> bool {
        let services_changed = std::mem::replace(&mut self.last_version, view.services_version()) != self.last_version;
        let budget_start = self.spent_until.map_or(now, |budget_end| budget_end.max(now));
        let is_urgent = services_changed && budget_start < now + URGENT_INTERVAL * URGENT_BURST;
        if is_urgent {
            self.spent_until = Some(budget_start + URGENT_INTERVAL);
        }
        is_urgent
    }
}

/// Tracks how many more times a control loop may skip its debounce delay. The allowance is reset to `max_skips` after an idle period, and
/// after a service change that `UrgencyLimiter` accepts.
#[derive(Debug)]
pub struct DebounceBypass {
    max_skips: usize,
    skips_left: usize,
    urgency: UrgencyLimiter,
}

impl DebounceBypass {
    /// Allows debouncing to be skipped `max_skips` times, initially and after each reset.
    pub fn new(max_skips: usize) -> Self {
        Self { max_skips, skips_left: max_skips, urgency: UrgencyLimiter::default() }
    }

    /// Returns true if a service has changed since the last call and the rate limit allows skipping the debounce delay. If so, resets
    /// `skips_left` to `max_skips`.
    pub fn poll_urgent_change(&mut self, view: &View, now: Instant) -> bool {
        let is_urgent = self.urgency.poll_urgent_change(view, now);
        if is_urgent {
            self.skips_left = self.max_skips;
        }
        is_urgent
    }

    /// Whether the next pass may skip debouncing. If so, one bypass is consumed.
    pub fn try_skip_debounce(&mut self, view: &View, now: Instant, was_idle: bool) -> bool {
        if self.poll_urgent_change(view, now) || was_idle {
            self.skips_left = self.max_skips;
        }
        self.skips_left.checked_sub(1).map(|remaining| self.skips_left = remaining).is_some()
    }

    /// Discards the remaining allowance for skipping the debounce delay.
    pub fn discard_remaining_bypasses(&mut self) {
        self.skips_left = 0;
    }
}

#[cfg(test)]
mod tests {
    use skep_cluster_api::{StoreAction, StoreTransaction};
    use skep_cluster_model::{Service, Task};

    use super::*;
    use crate::create;

    #[test]
    fn service_changes_bypass_debounce_up_to_a_burst_limit() {
        let (mut view, mut urgency, start) = (View::default(), UrgencyLimiter::default(), Instant::now());
        let mut after = |action: StoreAction, now| {
            let transaction = StoreTransaction { actions: vec![action], ..StoreTransaction::default() };
            view.apply_transaction(&transaction, view.version() + 1).unwrap();
            urgency.poll_urgent_change(&view, now)
        };
        let service = |number: u32| create(Service { id: number.to_string().into(), ..Service::default() });
        assert!(after(service(0), start));
        assert!(!after(create(Task { id: "t".into(), ..Task::default() }), start));
        assert_eq!((1..100).filter(|number| after(service(*number), start)).count(), URGENT_BURST as usize - 1);
        assert_eq!((100..200).filter(|number| after(service(*number), start + URGENT_INTERVAL)).count(), 1);
    }
}
