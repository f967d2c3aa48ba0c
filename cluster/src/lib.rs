//! Swarm orchestration: the replicated state, the reconcilers that act on it, the certificates, and the agent that runs
//! the assigned tasks.
//!
//! This crate never touches the kernel: a node's containers and networks are behind [`executor::Executor`],
//! so that a whole cluster runs in one process under test.

#![cfg_attr(test, allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::disallowed_methods))]

// For the programs in examples/, which the unit tests include.
#[cfg(test)]
extern crate self as skep_cluster;

mod agent;
mod alerts;
mod allocator;
pub mod api;
pub mod backup;
pub mod ca;
pub mod catalog;
mod certificates;
mod chunking;
pub mod client;
mod control;
pub mod data_guard;
mod dispatcher;
pub mod env;
mod error;
pub mod executor;
mod id;
mod images;
#[cfg(test)]
mod import_tests;
mod inventory;
mod leader;
pub mod liveness;
mod logs;
pub mod metrics;
mod migrate;
pub mod model;
pub mod node;
mod node_reports;
pub mod one_off;
mod orchestrator;
mod previous_release;
pub mod problems;
mod raft;
mod reconciler;
mod releases;
mod routes;
mod scheduler;
#[cfg(any(test, feature = "sim"))]
pub mod sim;
mod store;
mod streams;
#[cfg(test)]
mod tests;
pub mod timing;
pub mod traces;
pub mod transport;
pub mod tunnel;
mod usage;
pub mod version;
mod volumes;

pub use error::Error;

/// The default port on which a manager listens.
pub(crate) const DEFAULT_PORT: u16 = 2377;
