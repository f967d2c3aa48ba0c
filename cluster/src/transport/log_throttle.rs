//! Rate-limits log messages about rejected requests: each is logged once, then once a minute with a count, so that a
//! client that retries a thousand times a second cannot fill the disk.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::env::Clock;

/// Minimum interval between two identical messages.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of distinct messages tracked; further ones share one entry.
const KINDS_MAX: usize = 256;

/// Throttles log messages about recent rejections. Clones share it.
#[derive(Debug, Clone)]
pub(crate) struct LogThrottle {
    told: Arc<Mutex<HashMap<ThrottleKey, LastLogged>>>,
    clock: Arc<dyn Clock>,
}

/// The source and reason of a rejection.
type ThrottleKey = (Option<IpAddr>, String);

#[derive(Debug)]
struct LastLogged {
    at: Instant,
    /// How many were suppressed since then.
    unsaid: u64,
}

impl LogThrottle {
    /// Creates an empty throttle.
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        Self { told: Arc::default(), clock }
    }

    /// If a rejection should be logged now, returns how many like it were suppressed since the last one.
    pub(crate) fn should_log(&self, from: Option<SocketAddr>, reason: &str) -> Option<u64> {
        let now = self.clock.instant();
        let mut told = self.told.lock().unwrap_or_else(PoisonError::into_inner);
        let mut key = (from.map(|from| from.ip()), reason.to_owned());
        if told.len() >= KINDS_MAX && !told.contains_key(&key) {
            told.retain(|_, told| now.saturating_duration_since(told.at) < REPEAT_INTERVAL);
            if told.len() >= KINDS_MAX {
                key = (None, String::new());
            }
        }
        match told.get_mut(&key) {
            Some(last) if now.saturating_duration_since(last.at) < REPEAT_INTERVAL => {
                last.unsaid += 1;
                None
            }
            last => {
                let unsaid = last.map_or(0, |last| last.unsaid);
                told.insert(key, LastLogged { at: now, unsaid: 0 });
                Some(unsaid)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::ManualClock;

    #[test]
    fn a_flood_is_one_line_a_minute() {
        let clock = Arc::new(ManualClock::starting_at(1));
        let complaints = LogThrottle::new(clock.clone());
        let from = |host: u8| Some(SocketAddr::from(([10, 0, 0, host], 1000 + u16::from(host))));
        assert_eq!(complaints.should_log(from(1), "not TLS"), Some(0));
        assert_eq!(complaints.should_log(from(1), "not TLS"), None);
        assert_eq!(complaints.should_log(from(1), "expired"), Some(0));
        assert_eq!(complaints.should_log(from(2), "not TLS"), Some(0));
        clock.advance(REPEAT_INTERVAL);
        assert_eq!(complaints.should_log(from(1), "not TLS"), Some(1));
        let told = (0..10_000).filter(|n| complaints.should_log(None, &n.to_string()).is_some()).count();
        assert!(told <= KINDS_MAX + 1, "{told}");
        assert!(complaints.told.lock().unwrap().len() <= KINDS_MAX + 1);
    }
}
