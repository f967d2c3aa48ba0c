//! Schedules the next HTTP request to each alert webhook, including the backoff after failures. All times come from the monotonic clock.

use skep_common::duration::{SECOND_NS, nanoseconds};

use super::delivery::Outcome;

const BACKOFF_MAX_NS: i64 = 300 * SECOND_NS;
/// The cap on `Retry-After`, so that a wrong value cannot suspend alerts indefinitely.
const RETRY_AFTER_MAX_NS: i64 = 3600 * SECOND_NS;

#[derive(Default)]
pub(crate) struct Schedule {
    is_sending: bool,
    /// When the last webhook request to this alert target started.
    started_ns: Option<i64>,
    /// The time since which notices have been waiting to be sent to the alert target.
    pending_since_ns: Option<i64>,
    backoff: Option<Backoff>,
}

struct Backoff {
    delay_ns: i64,
    until_ns: i64,
    url_version: u64,
}

impl Schedule {
    /// Cancels the retry backoff if the alert target's URL has changed, or if a test message has shown that the target works.
    pub(crate) fn review_backoff(&mut self, url_version: u64, is_failing: bool) {
        self.backoff.take_if(|backoff| backoff.url_version != url_version || !is_failing);
    }

    /// When to send the next alert message, which batches the alert changes of one group interval.
    pub(crate) fn message_due_ns(&mut self, has_pending: bool, group_interval_ns: i64, now_ns: i64) -> Option<i64> {
        self.pending_since_ns = has_pending.then(|| self.pending_since_ns.unwrap_or(now_ns));
        self.due_ns(self.pending_since_ns? + group_interval_ns)
    }

    pub(crate) fn heartbeat_due_ns(&self, interval_ns: i64) -> Option<i64> {
        self.due_ns(self.started_ns.map_or(0, |started_ns| started_ns + interval_ns))
    }

    /// When a request that is scheduled for this time may start; `None` while another one runs.
    pub(crate) fn due_ns(&self, scheduled_ns: i64) -> Option<i64> {
        (!self.is_sending).then(|| self.backoff.as_ref().map_or(scheduled_ns, |backoff| backoff.until_ns))
    }

    pub(crate) fn start(&mut self, now_ns: i64) {
        (self.is_sending, self.started_ns) = (true, Some(now_ns));
    }

    /// Records a request's outcome and updates the backoff. A failed heartbeat is retried no later than the next one is due, unless the
    /// target's `Retry-After` is longer.
    pub(crate) fn finish(&mut self, outcome: &Outcome, heartbeat_ns: Option<i64>, now_ns: i64) {
        let doubled_delay_ns = 2 * self.backoff.as_ref().map_or(SECOND_NS, |backoff| backoff.delay_ns);
        let delay_ns = doubled_delay_ns.min(BACKOFF_MAX_NS).min(heartbeat_ns.unwrap_or(i64::MAX));
        let requested_ns = outcome.retry_after.map_or(0, nanoseconds).min(RETRY_AFTER_MAX_NS);
        let until_ns = now_ns + delay_ns.max(requested_ns);
        self.backoff =
            outcome.error.is_some().then_some(Backoff { delay_ns, until_ns, url_version: outcome.url_version });
        self.pending_since_ns.take_if(|_| outcome.error.is_none() && outcome.release_ended_ns.is_none());
        self.is_sending = false;
    }
}
