//! The worker's side of a swarm node. It runs the node's tasks, networks, HTTP proxy, volume operations and upgrades.
//!
//! ```text
//! skep_cluster's agent ── Executor ──→ NodeExecutor ──→ runtime, image, net
//!                                           └── EngineHooks ──→ skep_engine
//! ```
//!
//! Only `skep-engine` uses this crate, and it re-exports what other programs need. Like the engine, this crate prints nothing,
//! reads no environment variable and never exits the process.
//!
//! Public functions return boxed futures, because the body of an `async fn` is compiled in each crate that awaits it.

#![deny(clippy::print_stdout, clippy::print_stderr, clippy::exit, clippy::disallowed_methods)]
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests are programs"))]

mod agent_lock;
mod convert;
mod executor;
mod images;
pub mod installation;
pub mod mount;
mod ports;
pub mod proxy;
pub mod volume_data;

pub use agent_lock::{agent_lock_path, agent_pid};
pub use convert::task_to_container::task_container_labels;
pub use convert::template::{TEMPLATE_LOOKUPS, TemplateContext};
pub use convert::validate_task::validate_container_spec;
pub use executor::upgrade::watchdog::run_process as run_upgrade_watchdog;
pub use executor::upgrade::{AgentBinary, cancel_upgrade_rollback, check_installing_agent};
pub use executor::{EngineHooks, NodeExecutor, PullMetrics, Registries, replica_data_here};
pub use images::{ImageGcPolicy, ServiceImages};

/// The version that the node reports to the managers. All crates of the workspace have the same.
const VERSION: &str = env!("CARGO_PKG_VERSION");
