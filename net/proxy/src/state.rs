//! The state that all connections share.

use std::sync::{Arc, Mutex};

use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::access_log::AccessLog;
use crate::configuration::Tables;
use crate::metrics::RouteMetrics;
use crate::middleware::BufferMemory;
use crate::pool::Dialer;
use crate::{Limits, lock};

pub(crate) struct State {
    pub limits: Limits,
    pub tables: Mutex<Arc<Tables>>,
    pub dialer: Dialer,
    pub buffers: BufferMemory,
    pub access_log: AccessLog,
    /// The counters for requests that matched no route.
    pub unrouted: Mutex<RouteMetrics>,
    /// One tokio task for each client connection or tunnel.
    pub clients: TaskTracker,
    /// Cancelled when another process has taken over the listeners.
    pub retired: CancellationToken,
}

impl State {
    pub(crate) fn tables(&self) -> Arc<Tables> {
        lock(&self.tables).clone()
    }
}
