//! What a manager does. A service's spec passes the pipeline of `control`, `orchestrator`, `allocator`, `scheduler` and `dispatcher`.
//!
//! `volumes`, `routes`, `releases` and `status` each have one directory with their rules, their gRPC `calls` and their `driver`.

#![allow(missing_docs, rustdoc::private_intra_doc_links, reason = "only the other crates of the swarm use this one")]
#![cfg_attr(test, allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::disallowed_methods))]

pub mod allocator;
pub mod ca;
pub mod control;
pub mod dispatcher;
pub mod images;
pub mod leader;
pub mod logs;
pub mod one_off;
pub mod orchestrator;
pub mod reconciler;
pub mod releases;
pub mod routes;
pub mod scheduler;
pub mod status;
pub mod usage;
pub mod volumes;
