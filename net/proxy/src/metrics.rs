//! Counters since the proxy started.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The upper bounds of the duration histogram, in seconds.
pub const DURATION_BUCKETS: [f64; 8] = [0.005, 0.025, 0.1, 0.25, 1.0, 2.5, 10.0, 60.0];

/// The counters of one proxy.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Metrics {
    /// Open client connections.
    pub connections: u64,
    /// Lines of the access log that could not be written.
    pub dropped_log_lines: u64,
    /// The routes that have had a request. Requests without a route are counted under empty names.
    pub routes: Vec<RouteMetrics>,
}

/// The finished requests of one route.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RouteMetrics {
    /// The route's host and path.
    pub route: String,
    /// The name of the route's service.
    pub service: String,
    /// Request counts by status code. 499 means that the client disconnected before the response.
    pub requests: BTreeMap<u16, u64>,
    /// For each of [`DURATION_BUCKETS`], the requests above the previous bound and up to this one.
    pub duration_buckets: [u64; DURATION_BUCKETS.len()],
    /// The total duration of all completed requests on this route, in seconds.
    pub duration_seconds: f64,
    /// Body bytes from clients.
    pub received_bytes: u64,
    /// Body bytes to clients, before compression.
    pub sent_bytes: u64,
}

/// What the proxy counts for a route. It outlasts changes of the route.
#[derive(Default)]
pub(crate) struct RouteCounters {
    pub metrics: Mutex<RouteMetrics>,
    pub outcomes: Mutex<crate::Outcomes>,
}

impl RouteMetrics {
    pub(crate) fn record(&mut self, status: u16, duration: Duration, bytes_received: u64, bytes_sent: u64) {
        let seconds = duration.as_secs_f64();
        *self.requests.entry(status).or_default() += 1;
        if let Some(bucket) = DURATION_BUCKETS.iter().position(|bound| seconds <= *bound) {
            self.duration_buckets[bucket] += 1;
        }
        self.duration_seconds += seconds;
        self.received_bytes += bytes_received;
        self.sent_bytes += bytes_sent;
    }
}
