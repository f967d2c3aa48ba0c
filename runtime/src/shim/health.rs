//! Derives a container's health status from probe results. Pure; the probes themselves are run by the shim.

use std::time::Duration;

use crate::records::config::HealthCheck;
use crate::records::state::{Health, HealthResult, HealthStatus};

/// The number of probe results that are retained.
const LOG_MAX: usize = 5;

fn duration_from_nanos(value: i64) -> Duration {
    Duration::from_nanos(value.max(0).unsigned_abs())
}

impl Health {
    /// The health state before the first probe.
    pub(crate) fn starting() -> Self {
        Self { status: HealthStatus::Starting, failing_streak: 0, log: Vec::new() }
    }

    /// Records one probe result; returns whether the status changed.
    pub(crate) fn record_probe_result(&mut self, check: &HealthCheck, result: HealthResult, uptime: Duration) -> bool {
        let previous_status = self.status;
        if result.exit_code == 0 {
            self.failing_streak = 0;
            self.status = HealthStatus::Healthy;
        } else {
            let in_start_period =
                self.status == HealthStatus::Starting && uptime < duration_from_nanos(check.start_period_ns);
            if !in_start_period {
                self.failing_streak += 1;
                if i64::from(self.failing_streak) >= check.retries {
                    self.status = HealthStatus::Unhealthy;
                }
            }
        }
        self.log.push(result);
        if self.log.len() > LOG_MAX {
            self.log.remove(0);
        }
        previous_status != self.status
    }

    /// How long until the next probe.
    pub(crate) fn next_probe_delay(&self, check: &HealthCheck, uptime: Duration) -> Duration {
        let in_start_period =
            self.status == HealthStatus::Starting && uptime < duration_from_nanos(check.start_period_ns);
        let interval = duration_from_nanos(if in_start_period { check.start_interval_ns } else { check.interval_ns });
        interval.max(Duration::from_millis(1))
    }
}

/// How long a probe may take.
pub(crate) fn probe_timeout(check: &HealthCheck) -> Duration {
    duration_from_nanos(check.timeout_ns)
}

/// The command line of a probe.
pub(crate) fn probe_command(check: &HealthCheck) -> Vec<String> {
    match check.test.split_first() {
        Some((test_type, args)) if test_type == "CMD-SHELL" => {
            vec!["/bin/sh".to_owned(), "-c".to_owned(), args.join(" ")]
        }
        Some((_, args)) => args.to_vec(),
        None => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use jiff::Timestamp;

    fn check() -> HealthCheck {
        HealthCheck {
            test: vec!["CMD-SHELL".to_owned(), "true".to_owned()],
            interval_ns: 30_000_000_000,
            timeout_ns: 1_000_000_000,
            start_period_ns: 10_000_000_000,
            start_interval_ns: 1_000_000_000,
            retries: 2,
        }
    }

    fn result(exit_code: i32) -> HealthResult {
        HealthResult { start: Timestamp::UNIX_EPOCH, end: Timestamp::UNIX_EPOCH, exit_code, output: String::new() }
    }

    #[test]
    fn health_probe_failures_count_only_after_start_period() {
        let (check, mut health) = (check(), Health::starting());
        let (early, late) = (Duration::from_secs(1), Duration::from_secs(11));
        assert!(!health.record_probe_result(&check, result(1), early));
        assert_eq!(health.failing_streak, 0);
        assert_eq!(health.next_probe_delay(&check, early), Duration::from_secs(1));
        assert!(!health.record_probe_result(&check, result(1), late));
        assert!(health.record_probe_result(&check, result(1), late));
        assert_eq!(health.status, HealthStatus::Unhealthy);
        assert!(health.record_probe_result(&check, result(0), late));
        assert_eq!((health.status, health.failing_streak), (HealthStatus::Healthy, 0));
        assert_eq!(health.next_probe_delay(&check, early), Duration::from_secs(30));
    }

    #[test]
    fn health_log_keeps_last_five_results() {
        let (check, mut health) = (check(), Health::starting());
        for code in 0..9 {
            health.record_probe_result(&check, result(code), Duration::from_secs(60));
        }
        assert_eq!(health.log.iter().map(|r| r.exit_code).collect::<Vec<_>>(), [4, 5, 6, 7, 8]);
    }

    #[test]
    fn health_check_cmd_shell_runs_via_sh_and_cmd_runs_directly() {
        assert_eq!(probe_command(&check()), ["/bin/sh", "-c", "true"]);
        let exec = HealthCheck { test: vec!["CMD".to_owned(), "/bin/x".to_owned(), "-y".to_owned()], ..check() };
        assert_eq!(probe_command(&exec), ["/bin/x", "-y"]);
    }
}
