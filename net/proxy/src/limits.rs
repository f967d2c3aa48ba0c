//! The proxy's limits. `docs/reference/http.md` states them.

use std::time::Duration;

/// The maximum size of a request line with its headers, in bytes.
pub(crate) const HEADER_BYTES: u32 = 64 << 10;
/// The maximum number of concurrent streams on a client's HTTP/2 connection.
pub(crate) const STREAMS: u32 = 128;
/// Bytes buffered for each direction of a connection or stream.
pub(crate) const BUFFER_BYTES: u32 = 256 << 10;
/// The memory for small DATA frames that one HTTP/2 connection has received, and that are not in their streams' buffers yet.
pub(crate) const SMALL_FRAME_BYTES: usize = 32 << 20;
/// How many cancelled streams an HTTP/2 connection remembers. Frames for a forgotten one count as protocol errors.
pub(crate) const CANCELLED_STREAMS: usize = 1024;

/// Limits on connections, time and memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// The maximum number of open client connections. Further ones wait in the listen queue.
    pub connections: usize,
    /// The maximum number of requests in progress for one port of one service. Further ones get 503, which leaves connections for other
    /// services.
    pub requests_per_service: usize,
    /// The time limit from a new connection to its first complete request header.
    pub first_request: Duration,
    /// The time limit from a response to the next complete request header.
    pub keep_alive: Duration,
    /// The keep-alive timeout for a trusted front proxy. It exceeds the front proxies' own timeouts, so that no request races with the
    /// close.
    pub front_keep_alive: Duration,
    /// How long a request may transfer nothing, unless its route says otherwise.
    pub request_idle: Duration,
    /// How long a WebSocket may transfer nothing, unless its route specifies otherwise.
    pub tunnel_idle: Duration,
    /// For this long after a service's set of tasks changes, a request that finds no reachable task waits for one instead of failing.
    pub task_wait: Duration,
    /// Has no effect. The leader keeps a removed protection for as long as a task needs it.
    pub removed_route_hold: Duration,
    /// The maximum size of one buffered body, in bytes.
    pub buffered_body: usize,
    /// The maximum total size of the buffered bodies of all routes to one service, in bytes.
    pub buffered_per_service: usize,
    /// The maximum total size of all buffered bodies, in bytes.
    pub buffered_total: usize,
    /// The time in which a client has to send each 64 KiB of a buffered body.
    pub buffer_progress: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self::for_open_files(u64::MAX)
    }
}

impl Limits {
    /// The limits for a process that may have at most `max_open_files` open files.
    pub fn for_open_files(max_open_files: u64) -> Self {
        // Each client needs a connection to a task too. The last third of the open file limit is for HTTP/2 streams and pooled connections.
        let max_connections = (max_open_files / 3).clamp(16, 32_768) as usize;
        Self {
            connections: max_connections,
            requests_per_service: max_connections / 2,
            first_request: Duration::from_secs(30),
            keep_alive: Duration::from_secs(180),
            front_keep_alive: Duration::from_secs(16 * 60),
            request_idle: Duration::from_secs(300),
            tunnel_idle: Duration::from_secs(3600),
            task_wait: Duration::from_secs(10),
            removed_route_hold: Duration::ZERO,
            buffered_body: skep_routes::BUFFERED_BODY_BYTES,
            buffered_per_service: 128 << 20,
            buffered_total: 256 << 20,
            buffer_progress: Duration::from_secs(30),
        }
    }
}
