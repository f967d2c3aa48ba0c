//! Restart policy and exponential backoff for containers that have exited. Pure.

use std::time::Duration;

use crate::records::config::RestartPolicy;

const DELAY_MIN: Duration = Duration::from_millis(100);
const DELAY_MAX: Duration = Duration::from_secs(60);
/// A container that was up this long starts over with the shortest delay.
const BACKOFF_RESET_UPTIME: Duration = Duration::from_secs(10);

/// The growing delay between restarts.
#[derive(Debug, Default)]
pub(crate) struct Backoff {
    last: Option<Duration>,
}

impl Backoff {
    /// The delay before the next start of a container that was up for `uptime`.
    pub(crate) fn next_delay(&mut self, uptime: Duration) -> Duration {
        let restart_delay = match self.last {
            Some(last_delay) if uptime < BACKOFF_RESET_UPTIME => (last_delay * 2).min(DELAY_MAX),
            _ => DELAY_MIN,
        };
        self.last = Some(restart_delay);
        restart_delay
    }
}

/// Whether the policy restarts a container that exited by itself.
pub(crate) fn should_restart(policy: RestartPolicy, exit_code: i32, restart_count: u32) -> bool {
    match policy {
        RestartPolicy::No => false,
        RestartPolicy::Always | RestartPolicy::UnlessStopped => true,
        RestartPolicy::OnFailure(max_restarts) => exit_code != 0 && (max_restarts == 0 || restart_count < max_restarts),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restart_delay_doubles_up_to_a_minute_and_resets_after_long_uptime() {
        let mut backoff = Backoff::default();
        let short = Duration::from_secs(1);
        let delays: Vec<u128> = (0..12).map(|_| backoff.next_delay(short).as_millis()).collect();
        assert_eq!(delays[..4], [100, 200, 400, 800]);
        assert_eq!(delays[9..], [51_200, 60_000, 60_000]);
        assert_eq!(backoff.next_delay(BACKOFF_RESET_UPTIME), DELAY_MIN);
    }

    #[test]
    fn restart_policies_decide_like_docker() {
        assert!(!should_restart(RestartPolicy::No, 1, 0));
        assert!(should_restart(RestartPolicy::Always, 0, 1000));
        assert!(should_restart(RestartPolicy::UnlessStopped, 0, 0));
        assert!(!should_restart(RestartPolicy::OnFailure(2), 0, 0));
        assert!(should_restart(RestartPolicy::OnFailure(2), 1, 1));
        assert!(!should_restart(RestartPolicy::OnFailure(2), 1, 2));
        assert!(should_restart(RestartPolicy::OnFailure(0), 1, 99));
    }
}
