//! What every part of the swarm shares: its objects and their rules, the interface to a node's host, the clock and the error type.
//!
//! The objects are exported at the top level. Nothing here reads the store or calls another node, except the version check.

#![allow(missing_docs, reason = "only the other crates of the swarm use this one")]
#![cfg_attr(test, allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::disallowed_methods))]

pub mod catalog;
pub mod chunking;
pub mod data_guard;
pub mod env;
pub mod error;
pub mod executor;
mod id;
pub mod liveness;
pub mod metrics;
pub mod migrate;
pub mod objects;
pub mod previous_release;
pub mod problem_kind;
pub mod report_limits;
pub mod streams;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod time;
pub mod timing;
pub mod traces;
pub mod tunnel;
pub mod version;

pub use self::objects::*;
