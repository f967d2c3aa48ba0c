//! Finds the upstreams whose backends all refuse connections.
//!
//! A failed connection for a request only marks an upstream as suspect. The proxy's own probe connections confirm and end the outage, so an
//! outage also ends without traffic, and a healthy upstream is never probed.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::lock;
use crate::pool::Dialer;
use crate::upstream::Upstream;

/// How many upstreams are probed at once, and how many backends of each.
const CONCURRENT_PROBES: usize = 8;

/// A route that cannot be served, because no task accepts a connection.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RouteFailure {
    /// The route's host and path.
    pub route: String,
    /// The service that has the route.
    pub service_id: String,
    /// The time since the first failed connection.
    pub duration: Duration,
    /// Why the last connection failed.
    pub error: String,
}

#[derive(Clone)]
pub(crate) struct Outage {
    pub since: Instant,
    /// The last connection error; `None` until a probe has confirmed the outage.
    pub error: Option<String>,
}

/// Test-connects to the backends of each upstream in `upstreams`. Clears the upstream's outage if any backend accepts the connection, and
/// otherwise records the connection error.
pub(crate) async fn probe_all(upstreams: Vec<Arc<Upstream>>, dialer: &Dialer) {
    stream::iter(upstreams).for_each_concurrent(CONCURRENT_PROBES, |upstream| probe(upstream, dialer)).await;
}

async fn probe(upstream: Arc<Upstream>, dialer: &Dialer) {
    let probes: Vec<_> = upstream.backends().into_iter().map(|backend| backend.probe(dialer)).collect();
    let (mut results, mut error) = (stream::iter(probes).buffer_unordered(CONCURRENT_PROBES), None);
    while let Some(result) = results.next().await {
        error = result.err().map(|error| error.to_string());
        if error.is_none() {
            break;
        }
    }
    // An upstream without backends is not reported as an outage, because the service itself is down.
    let mut outage = lock(&upstream.outage);
    *outage = outage.take().filter(|_| error.is_some()).map(|outage| Outage { error, ..outage });
}
