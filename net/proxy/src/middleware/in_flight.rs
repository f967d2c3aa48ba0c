//! Limits the requests in progress for each source.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use http::StatusCode;
use skep_routes::RequestSource;

use super::source::SourceKeys;
use super::{Answer, Call};
use crate::lock;
use crate::refusal::Refusal;

const TOO_MANY: Refusal = Refusal(StatusCode::TOO_MANY_REQUESTS, "Too many requests are in progress.\n");

/// The number of requests in progress by source key. Sources without any are removed.
type Counts = Arc<Mutex<HashMap<u64, u32>>>;

pub(crate) struct InFlightLimiter {
    limit: u32,
    keys: SourceKeys,
    counts: Counts,
}

/// Counts a request until it is dropped, which is when its response or tunnel has ended.
pub(crate) struct InFlightPermit {
    counts: Counts,
    key: u64,
}

impl InFlightLimiter {
    pub(super) fn new(limit: u32, source: RequestSource) -> Self {
        Self { limit, keys: SourceKeys::new(source), counts: Counts::default() }
    }

    pub(super) fn check(&self, call: &Call<'_>) -> Answer {
        let Some(permit) = self.acquire(self.keys.key(call)) else { return Some(TOO_MANY.into()) };
        call.exchange.progress().permits.push(permit);
        None
    }

    fn acquire(&self, source_key: u64) -> Option<InFlightPermit> {
        let mut in_flight_counts = lock(&self.counts);
        let count = in_flight_counts.get(&source_key).copied().unwrap_or(0);
        (count < self.limit).then(|| {
            in_flight_counts.insert(source_key, count + 1);
            InFlightPermit { counts: self.counts.clone(), key: source_key }
        })
    }
}

impl Drop for InFlightPermit {
    fn drop(&mut self) {
        let mut in_flight_counts = lock(&self.counts);
        if let Some(count @ 2..) = in_flight_counts.remove(&self.key) {
            in_flight_counts.insert(self.key, count - 1);
        }
    }
}
