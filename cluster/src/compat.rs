//! Deprecated names, which keep programs written for earlier releases compiling.

use std::sync::Arc;

use prometheus_client::registry::Registry;
use rustls::ClientConfig;
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::transport::Channel;

use crate::Error;
use crate::env::{AgentEnv, Clock};
use crate::executor::{ContainerObservation, NetworkConfigResult, OpenedTunnel, TunnelOpenError};
use crate::metrics::AgentMetrics;
use crate::model::{Node, Service, Task, TaskId, TaskSlot};
use crate::node::Vitals;
use crate::timing::Timing;
use crate::transport::{WireError, channel_with_tls_config};
use crate::tunnel::Tunnel;

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `AgentEnv`")]
pub type Surroundings = AgentEnv;

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `NetworkConfigResult`")]
pub type Configured = NetworkConfigResult;

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `ContainerObservation`")]
pub type Observed = ContainerObservation;

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `OpenedTunnel`")]
pub type Opened = OpenedTunnel;

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `TunnelOpenError`")]
pub type CannotOpen = TunnelOpenError;

/// The earlier name of [`crate::metrics`].
#[deprecated(since = "0.2.0", note = "use `metrics`")]
pub mod measures {
    pub use crate::metrics::*;
}

/// The earlier name of [`crate::env`].
#[deprecated(since = "0.2.0", note = "use `env`")]
pub mod surroundings {
    pub use crate::env::*;
}

/// The earlier name of [`crate::transport`].
#[deprecated(since = "0.2.0", note = "use `transport`")]
pub mod wire {
    pub use crate::transport::*;
}

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `AgentMetrics`")]
pub type Measures = AgentMetrics;

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `TaskSlot`")]
pub type Place = TaskSlot;

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "use `channel_with_tls_config`")]
pub fn channel_with(
    addr: &str,
    timing: Timing,
    clock: &Arc<dyn Clock>,
    config: Arc<ClientConfig>,
) -> Result<Channel, WireError> {
    channel_with_tls_config(addr, timing, clock, config)
}

impl AgentMetrics {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `with_container_metrics`")]
    pub fn scraped() -> Self {
        Self::with_container_metrics()
    }
}

impl Service {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `effective_replicas`")]
    pub fn scaled(&self, replicas: u64) -> u64 {
        self.effective_replicas(replicas)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `update_skips_slot`")]
    pub fn passes_over(&self, slot: &TaskSlot, node: &Node) -> bool {
        self.update_skips_slot(slot, node)
    }
}

impl Task {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `task_slot`")]
    pub fn place(&self) -> TaskSlot {
        self.task_slot()
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `creation_order_key`")]
    pub fn age(&self) -> (u64, i64, &TaskId) {
        self.creation_order_key()
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `is_desired_to_run`")]
    pub fn is_wanted(&self) -> bool {
        self.is_desired_to_run()
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `should_stop_rebalance`")]
    pub fn ends_moves<'a>(tasks: impl IntoIterator<Item = &'a Self>, requested_at_ns: i64) -> bool {
        Self::should_stop_rebalance(tasks, requested_at_ns)
    }
}

impl Tunnel {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `relay_bytes`")]
    pub async fn carry(self, io: impl AsyncRead + AsyncWrite + Send) -> Result<(), Error> {
        self.relay_bytes(io).await
    }
}

impl Vitals {
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `wait_until_started`")]
    pub async fn started(&self) {
        self.wait_until_started().await
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `unready_reason`")]
    pub fn hindrance(&self) -> Option<String> {
        self.unready_reason()
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `register_metrics`")]
    pub fn register(&self, registry: &mut Registry) {
        self.register_metrics(registry)
    }
}
