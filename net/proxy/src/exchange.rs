//! The state of one request and its response. Both bodies hold a reference to it. When the last body ends, the request is counted and
//! logged.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use http::{HeaderValue, Method, StatusCode, Uri};
use tokio::time::Instant;

use crate::access_log::Record;
use crate::connection::Connection;
use crate::front::Origin;
use crate::lock;
use crate::refusal::Refusal;
use crate::route::CompiledRoute;

/// nginx's status for a client that left before the response.
pub(crate) const CLIENT_CLOSED: u16 = 499;
const MAX_LOGGED_BYTES: usize = 1024;

pub(crate) struct Exchange {
    pub connection: Arc<Connection>,
    pub origin: Origin,
    pub route: Option<Arc<CompiledRoute>>,
    pub started: Instant,
    /// The request's original method, host and URI, if the access log is on.
    logged: Option<(Method, Option<HeaderValue>, Uri)>,
    progress: Mutex<Progress>,
}

pub(crate) struct Progress {
    pub status: u16,
    pub task: Option<Arc<str>>,
    pub error: Option<String>,
    pub idle_timeout: Duration,
    /// The request has a body that is not forwarded completely yet.
    pub is_uploading: bool,
    /// Why the request's body was cut off.
    pub upload_error: Option<Refusal>,
    /// The task has broken off its response, or has stalled in it. The metrics count that as 502, whatever status the client has got.
    pub is_broken_off: bool,
    pub permits: Vec<crate::middleware::InFlightPermit>,
    pub last_transfer: Instant,
    received: u64,
    sent: u64,
}

impl Exchange {
    pub(crate) fn begin(
        connection: Arc<Connection>,
        client_origin: Origin,
        route: Option<Arc<CompiledRoute>>,
        access_log_fields: Option<(Method, Option<HeaderValue>, Uri)>,
    ) -> Arc<Self> {
        let started_at = Instant::now();
        let idle_timeout =
            route.as_ref().and_then(|route| route.idle_timeout).unwrap_or(connection.state.limits.request_idle);
        connection.begin_request(started_at + idle_timeout);
        let progress = Mutex::new(Progress {
            status: CLIENT_CLOSED,
            task: None,
            error: None,
            idle_timeout,
            is_uploading: false,
            upload_error: None,
            is_broken_off: false,
            permits: Vec::new(),
            last_transfer: started_at,
            received: 0,
            sent: 0,
        });
        Arc::new(Self {
            connection,
            origin: client_origin,
            route,
            started: started_at,
            logged: access_log_fields,
            progress,
        })
    }

    pub(crate) fn progress(&self) -> MutexGuard<'_, Progress> {
        lock(&self.progress)
    }

    /// Counts bytes from and to the client, and restarts the idle timeout.
    pub(crate) fn record_transfer(&self, bytes_received: usize, bytes_sent: usize) {
        let mut progress = self.progress();
        progress.received += bytes_received as u64;
        progress.sent += bytes_sent as u64;
        progress.last_transfer = Instant::now();
        self.connection.extend_deadline(progress.last_transfer + progress.idle_timeout);
    }

    /// Returns when nothing was transferred in either direction for the idle timeout.
    pub(crate) async fn idle(&self) {
        let idle_deadline = || {
            let progress = self.progress();
            progress.last_transfer + progress.idle_timeout
        };
        loop {
            let current_deadline = idle_deadline();
            tokio::time::sleep_until(current_deadline).await;
            if idle_deadline() <= current_deadline {
                return;
            }
        }
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        let (now, state, progress) = (Instant::now(), &self.connection.state, self.progress());
        let request_duration = now - self.started;
        self.connection.end_request(now, self.origin.is_trusted);
        let mut metrics = lock(self.route.as_ref().map_or(&state.unrouted, |route| &route.counters.metrics));
        let has_failed = progress.is_broken_off && progress.upload_error.is_none();
        let status = if has_failed { StatusCode::BAD_GATEWAY.as_u16() } else { progress.status };
        metrics.record(status, request_duration, progress.received, progress.sent);
        if let Some(route) = &self.route {
            lock(&route.counters.outcomes).count(status, request_duration, progress.task.is_some());
        }
        let Some((method, host, uri)) = &self.logged else { return };
        state.access_log.append(&Record {
            #[expect(clippy::disallowed_methods, reason = "nothing is decided by this time")]
            time: jiff::Timestamp::now(),
            client: self.origin.client,
            front: Some(self.connection.client).filter(|peer| *peer != self.origin.client),
            scheme: self.origin.scheme.as_str(),
            method: truncate(method.as_str()),
            host: truncate(host.as_ref().and_then(|host| host.to_str().ok()).or(uri.host()).unwrap_or_default()),
            path: truncate(uri.path()),
            status: progress.status,
            duration_ms: request_duration.as_micros() as f64 / 1000.0,
            received_bytes: progress.received,
            sent_bytes: progress.sent,
            route: &metrics.route,
            service: &metrics.service,
            task: progress.task.as_deref(),
            error: progress.error.as_deref(),
        });
    }
}

fn truncate(text: &str) -> &str {
    &text[..text.floor_char_boundary(MAX_LOGGED_BYTES)]
}
