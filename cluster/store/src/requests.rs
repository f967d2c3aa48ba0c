//! The replicated idempotency cache of completed requests. A request that is retried because its response was lost or
//! late gets the same response and is not executed again.

use std::sync::Arc;

use imbl::{HashMap, OrdMap};
use skep_cluster_api::{RequestDone, StoreTransaction};
use skep_common::duration::SECOND_NS;

/// Maximum number of requests retained.
const RETAINED_MAX: usize = 4000;
/// Retention period, by the leaders' clocks. Retries arrive within seconds.
const RETENTION_NS: i64 = 600 * SECOND_NS;
/// The minimum number of completed requests that the idempotency cache retains, however old they appear. Their ages may be wrong if the
/// clock has jumped or another manager's clock is ahead.
const RETAINED_MIN: usize = 500;

/// Recently completed requests. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(super) struct CompletedRequests {
    /// Responses by request ID; never iterated. A hash map, because random IDs would cause cache misses in a tree.
    responses: HashMap<Arc<str>, Arc<str>>,
    by_version: OrdMap<(u64, Arc<str>), i64>,
}

impl CompletedRequests {
    /// The cached response to a request, if it was executed.
    pub(super) fn cached_response(&self, id: &str) -> Option<&str> {
        self.responses.get(id).map(AsRef::as_ref)
    }

    /// Records a transaction applied as `version` and evicts old entries.
    pub(super) fn record_transaction(&mut self, transaction: &StoreTransaction, version: u64) {
        let StoreTransaction { request_id, answer: response, also: batched_requests, time_ns, .. } = transaction;
        let batched_requests = batched_requests.iter().map(|request| (&request.id, &request.answer));
        for (id, response) in
            std::iter::once((request_id, response)).chain(batched_requests).filter(|(id, _)| !id.is_empty())
        {
            self.insert_response(id, response, version, *time_ns);
        }
        while let Some((oldest_request, done_ns)) =
            self.by_version.get_min().map(|(request, done_ns)| (request.clone(), *done_ns))
            && (self.by_version.len() > RETAINED_MAX
                || self.by_version.len() > RETAINED_MIN && done_ns.saturating_add(RETENTION_NS) < *time_ns)
        {
            self.by_version.remove(&oldest_request);
            self.responses.remove(&oldest_request.1);
        }
    }

    fn insert_response(&mut self, id: &str, response: &str, version: u64, time_ns: i64) {
        let id: Arc<str> = id.into();
        self.responses.insert(id.clone(), response.into());
        self.by_version.insert((version, id), time_ns);
    }

    /// All retained requests, oldest first.
    pub(super) fn to_snapshot(&self) -> Vec<RequestDone> {
        let to_request_done = |((version, id), time_ns): (&(u64, Arc<str>), &i64)| RequestDone {
            id: id.as_ref().into(),
            answer: self.cached_response(id).unwrap_or_default().into(),
            version: *version,
            time_ns: *time_ns,
        };
        self.by_version.iter().map(to_request_done).collect()
    }

    /// Rebuilds the idempotency cache from the completed requests saved in a store snapshot.
    pub(super) fn from_snapshot(snapshot: &[RequestDone]) -> Self {
        let mut completed_requests = Self::default();
        snapshot.iter().for_each(|request| {
            completed_requests.insert_response(&request.id, &request.answer, request.version, request.time_ns)
        });
        completed_requests
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(number: u64, time_ns: i64) -> StoreTransaction {
        let (request_id, response) = (format!("r{number}"), format!("a{number}"));
        StoreTransaction { request_id, answer: response, time_ns, ..StoreTransaction::default() }
    }

    #[test]
    fn idempotency_cache_is_bounded_by_count_and_age_and_survives_snapshot() {
        let mut requests = CompletedRequests::default();
        for number in 0..4005 {
            requests.record_transaction(&request(number, 5), number * 2);
        }
        for cache in [&requests, &CompletedRequests::from_snapshot(&requests.to_snapshot())] {
            assert_eq!((cache.cached_response("r4"), cache.cached_response("r5")), (None, Some("a5")));
            assert_eq!(cache.cached_response("r4004"), Some("a4004"));
            assert_eq!(cache.to_snapshot().len(), RETAINED_MAX);
        }
        let later = StoreTransaction { time_ns: 6 + RETENTION_NS, ..StoreTransaction::default() };
        requests.record_transaction(&later, 9000);
        assert_eq!((requests.to_snapshot().len(), requests.responses.len()), (RETAINED_MIN, RETAINED_MIN));
        assert_eq!(
            requests.cached_response("r4004"),
            Some("a4004"),
            "whose clock was set knows what has just been done"
        );
    }
}
