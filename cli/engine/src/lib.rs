//! The engine library: one function for each Docker operation, from request to response.
//!
//! ```text
//! command line ─┐
//! Engine API ───┼─ request → Engine → runtime, image, net (this machine)
//! agent ────────┘              └────→ cluster (the swarm)
//! ```
//!
//! This crate is used by the CLI, by skep's other front ends and by the swarm agent. The agent calls it through the
//! [`skep_cluster::executor::Executor`] implementation in the `skep-worker` crate.
//!
//! Invariants:
//! - **The library does not print, read environment variables, parse a command line, keep global state or exit the process.** The
//!   exceptions are the helper processes that [`dispatch`] runs.
//! - Requests and responses use Docker's JSON types.
//! - Operations on this host are blocking and need no async runtime; those that contact the swarm or a registry are
//!   async.

#![deny(clippy::print_stdout, clippy::print_stderr, clippy::exit, clippy::disallowed_methods)]
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests are programs"))]

mod advertised;
pub mod agent;
pub mod blobs;
mod client;
pub mod compose;
pub mod containers;
mod convert;
mod engine;
pub mod events;
pub mod filters;
mod firewall;
pub mod host;
pub mod host_checks;
pub mod images;
pub mod info;
pub mod log_details;
pub mod logins;
pub mod maintenance;
pub mod migrate;
pub mod mount;
pub mod networks;
pub mod nodes;
mod previous_release;
pub mod proxy;
mod reconnect;
mod reexec;
pub mod release;
pub mod services;
pub mod stacks;
pub mod streams;
pub mod swarm;
pub mod swarm_volumes;
pub mod time;
pub mod uninstall;
pub mod usage;
pub mod usage_history;
pub mod volume_data;
pub mod volumes;

pub use blocking::spawn_blocking;
pub use engine::Engine;
pub use error::{Error, Result};
pub use reexec::dispatch;
use skep_base::blocking;
pub use skep_base::error;
pub use skep_cluster::traces::TRACED;
pub use skep_common::{ErrorKind, template};
pub use skep_docker_types as docker;
pub use skep_runtime::dispatch_hidden_commands;

/// The version of skep.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The Docker Engine release with the same API version. Clients compare the version fields with their minimum.
pub const DOCKER_VERSION: &str = "29.7.0";

/// The Docker Compose release whose commands and file format `skep compose` follows.
pub const COMPOSE_VERSION: &str = "5.5.1";
