//! The engine library: one function for each Docker operation, from request to response.
//!
//! ```text
//! command line ─┐
//! Engine API ───┼─ request → Engine → runtime, image, net (this machine)
//! agent ────────┘              └────→ cluster (the swarm)
//! ```
//!
//! This crate is used by the CLI, by skep's other front ends and by the swarm agent. The agent calls it through the
//! [`skep_cluster_model::executor::Executor`] implementation in the `skep-worker` crate.
//!
//! Invariants:
//! - **The library does not print, read environment variables, parse a command line, keep global state or exit the process.** The
//!   exceptions are the helper processes that [`dispatch`] runs.
//! - Requests and responses use Docker's JSON types.
//! - Operations on this host are blocking and need no async runtime; those that contact the swarm or a registry are
//!   async.

#![deny(clippy::print_stdout, clippy::print_stderr, clippy::exit, clippy::disallowed_methods)]
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests are programs"))]

pub mod agent;
mod client;
mod convert;
mod engine;
pub mod filters;
pub mod host;
pub mod installation;
mod previous_release;
mod reconnect;
mod reexec;
pub mod swarm;
pub mod time;

pub use skep_cluster_model::traces::TRACED;
pub use skep_common::blocking::spawn_blocking;
pub use skep_common::error::{Error, Result};
pub use skep_common::{ErrorKind, error, template};
pub use skep_docker_types as docker;
pub use skep_runtime::dispatch_hidden_commands;
pub use skep_worker::mount;

pub use self::engine::Engine;
// The path that docs/reference/library.md shows.
pub use self::host::containers;
pub use self::reexec::dispatch;

/// The version of skep.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The Docker Engine release with the same API version. Clients compare the version fields with their minimum.
pub const DOCKER_VERSION: &str = "29.7.0";

/// The Docker Compose release whose commands and file format `skep compose` follows.
pub const COMPOSE_VERSION: &str = "5.5.1";
