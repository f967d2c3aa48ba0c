//! Counts each route's requests, and those of them that have failed.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::exchange::CLIENT_CLOSED;

/// A request has timed out if its client gives up after this long. Five seconds is a common limit of clients and monitors.
const TIMEOUT_MIN: Duration = Duration::from_secs(4);

/// The requests that a route has had from this proxy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Outcomes {
    /// The route's name. It may be listed more than once.
    pub subject: String,
    /// The tasks' complete responses with a status below 500.
    pub served: u64,
    /// Server errors, missing or incomplete responses, and requests that have timed out.
    pub failed: u64,
    /// The status of the last failed request: 499 if the client gave up, and 502 for an incomplete response.
    pub last_status: u16,
    /// When that request ended, in nanoseconds since 1970.
    pub last_failure_ns: i64,
}

impl Outcomes {
    /// The proxy's own redirects and refusals are not counted, because they work even if the service does not.
    pub(crate) fn count(&mut self, status: u16, duration: Duration, has_reached_task: bool) {
        if status >= 500 || status == CLIENT_CLOSED && duration >= TIMEOUT_MIN {
            #[expect(
                clippy::disallowed_methods,
                reason = "the leader compares it with the time of the service's last change"
            )]
            let now_ns = jiff::Timestamp::now().as_nanosecond().try_into().unwrap_or_default();
            (self.failed, self.last_status, self.last_failure_ns) = (self.failed + 1, status, now_ns);
        } else if has_reached_task && status != CLIENT_CLOSED {
            self.served += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_that_gives_up_is_a_failure_only_after_a_long_wait() {
        let mut outcomes = Outcomes::default();
        outcomes.count(CLIENT_CLOSED, Duration::from_secs(1), true);
        assert_eq!((outcomes.served, outcomes.failed), (0, 0));
        outcomes.count(CLIENT_CLOSED, Duration::from_secs(5), true);
        assert_eq!((outcomes.served, outcomes.failed), (0, 1));
    }

    #[test]
    fn refusal_by_the_proxy_itself_is_not_counted() {
        let mut outcomes = Outcomes::default();
        outcomes.count(401, Duration::ZERO, false);
        assert_eq!(outcomes, Outcomes::default());
    }
}
