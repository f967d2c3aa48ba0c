//! The agent's side of the HTTP proxy: its configuration, its processes and its metrics.
//!
//! The proxy outlives the agent. A new agent finds the processes by their control sockets.

mod configuration;
mod external;
mod metrics;
mod process;
mod reconcile;
mod supervisor;

pub use self::metrics::ProxyMetrics;
pub use self::process::kill_all;
pub use self::supervisor::Supervisor;
