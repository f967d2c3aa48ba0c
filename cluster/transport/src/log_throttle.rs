//! Rate-limits log messages about rejected requests: each is logged once, then once a minute with a count, so that a
//! client that retries a thousand times a second cannot fill the disk.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use skep_cluster_model::env::Clock;

/// Minimum interval between two identical messages.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of distinct messages tracked; further ones share one entry.
const KINDS_MAX: usize = 256;

/// Throttles log messages about recent rejections. Clones share it.
#[derive(Debug, Clone)]
pub struct LogThrottle {
    entries: Arc<Mutex<HashMap<ThrottleKey, LastLogged>>>,
    clock: Arc<dyn Clock>,
}

/// The source and reason of a rejection.
type ThrottleKey = (Option<IpAddr>, String);

#[derive(Debug)]
struct LastLogged {
    at: Instant,
    /// The number of messages suppressed since this one was last logged.
    suppressed: u64,
}

impl LogThrottle {
    /// Creates an empty throttle.
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        Self { entries: Arc::default(), clock }
    }

    /// If a rejection should be logged now, returns how many like it were suppressed since the last one.
    pub fn should_log(&self, source: Option<SocketAddr>, reason: &str) -> Option<u64> {
        let now = self.clock.instant();
        let mut log_records = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        let mut ip_and_reason = (source.map(|source| source.ip()), reason.to_owned());
        if log_records.len() >= KINDS_MAX && !log_records.contains_key(&ip_and_reason) {
            log_records.retain(|_, record| now.saturating_duration_since(record.at) < REPEAT_INTERVAL);
            if log_records.len() >= KINDS_MAX {
                ip_and_reason = (None, String::new());
            }
        }
        match log_records.get_mut(&ip_and_reason) {
            Some(last_logged) if now.saturating_duration_since(last_logged.at) < REPEAT_INTERVAL => {
                last_logged.suppressed += 1;
                None
            }
            last_logged => {
                let suppressed_count = last_logged.map_or(0, |last_logged| last_logged.suppressed);
                log_records.insert(ip_and_reason, LastLogged { at: now, suppressed: 0 });
                Some(suppressed_count)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use skep_cluster_model::env::ManualClock;

    use super::*;

    #[test]
    fn log_throttle_emits_repeated_message_once_per_minute() {
        let clock = Arc::new(ManualClock::starting_at(1));
        let throttle = LogThrottle::new(clock.clone());
        let from = |host: u8| Some(SocketAddr::from(([10, 0, 0, host], 1000 + u16::from(host))));
        assert_eq!(throttle.should_log(from(1), "not TLS"), Some(0));
        assert_eq!(throttle.should_log(from(1), "not TLS"), None);
        assert_eq!(throttle.should_log(from(1), "expired"), Some(0));
        assert_eq!(throttle.should_log(from(2), "not TLS"), Some(0));
        clock.advance(REPEAT_INTERVAL);
        assert_eq!(throttle.should_log(from(1), "not TLS"), Some(1));
        let logged = (0..10_000).filter(|n| throttle.should_log(None, &n.to_string()).is_some()).count();
        assert!(logged <= KINDS_MAX + 1, "{logged}");
        assert!(throttle.entries.lock().unwrap().len() <= KINDS_MAX + 1);
    }
}
