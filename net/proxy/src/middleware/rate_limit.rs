//! A token bucket for each client, stored as the time at which it is full again.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;

use http::header::RETRY_AFTER;
use http::{Response, StatusCode};
use skep_routes::{RateLimit, RequestSource};
use tokio::time::Instant;

use super::source::SourceKeys;
use super::{Answer, Call};
use crate::lock;
use crate::refusal::Refusal;

/// The maximum number of clients with their own bucket. Further clients share one bucket.
const MAX_CLIENTS: usize = 1 << 16;
const SHARED_BUCKET: u64 = 0;
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) struct RateLimiter {
    /// The time in which one token is added.
    interval: Duration,
    burst: u32,
    keys: SourceKeys,
    created: Instant,
    buckets: Mutex<Buckets>,
}

/// The clients' token buckets. Their times are relative to the rate limiter's `created`.
#[derive(Default)]
struct Buckets {
    full_at: HashMap<u64, Duration>,
    next_sweep: Duration,
}

impl RateLimiter {
    pub(super) fn new(limit: RateLimit, source: RequestSource) -> Self {
        let source_keys = SourceKeys::new(source);
        let refill_interval = Duration::from_millis(limit.period_ms) / limit.requests.max(1);
        Self {
            interval: refill_interval,
            burst: limit.burst.max(1),
            keys: source_keys,
            created: Instant::now(),
            buckets: Mutex::default(),
        }
    }

    pub(super) fn check(&self, call: &Call<'_>) -> Answer {
        let retry_after = self.take_token(self.keys.key(call), call.exchange.started - self.created).err()?;
        let mut response = Response::from(Refusal(StatusCode::TOO_MANY_REQUESTS, "Too many requests.\n"));
        response.headers_mut().insert(RETRY_AFTER, (retry_after.as_secs_f64().ceil() as u64).into());
        Some(response)
    }

    /// Takes a token from the client's bucket. The error is the time until a token is available.
    fn take_token(&self, client_key: u64, now: Duration) -> Result<(), Duration> {
        let mut buckets = lock(&self.buckets);
        if now >= buckets.next_sweep {
            buckets.full_at.retain(|_, full_at| *full_at > now);
            buckets.next_sweep = now + SWEEP_INTERVAL;
        }
        let has_capacity = buckets.full_at.len() < MAX_CLIENTS || buckets.full_at.contains_key(&client_key);
        let full_at = buckets.full_at.entry(if has_capacity { client_key } else { SHARED_BUCKET }).or_default();
        let wait_time = full_at.saturating_sub(now).saturating_sub(self.interval.saturating_mul(self.burst - 1));
        if !wait_time.is_zero() {
            return Err(wait_time);
        }
        *full_at = now.max(*full_at).saturating_add(self.interval);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_limiter_allows_burst_and_refills_at_rate() {
        let limiter = RateLimiter::new(RateLimit { requests: 2, period_ms: 1000, burst: 3 }, RequestSource::Host);
        let passed =
            |client, ms| (0..9).filter(|_| limiter.take_token(client, Duration::from_millis(ms)).is_ok()).count();
        assert_eq!([passed(1, 0), passed(2, 0), passed(1, 499), passed(1, 1000), passed(1, 60_000)], [3, 3, 0, 2, 3]);
    }

    #[test]
    fn rate_limiter_bucket_count_is_bounded() {
        let limiter = RateLimiter::new(RateLimit { requests: 1, period_ms: 1000, burst: 1 }, RequestSource::Host);
        let take = |client: &u64| limiter.take_token(*client, Duration::ZERO).is_ok();
        assert_eq!((1..70_000).filter(take).count(), MAX_CLIENTS + 1);
    }
}
