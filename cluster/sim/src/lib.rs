//! Simulated swarms, for tests and for `make sim`: the real reconcilers, control API and worker steps, with simulated
//! hosts and a manual clock; and [`managers`], which run Raft and have no workers.

#![allow(missing_docs, reason = "only the programs in examples/ use this crate")]
#![cfg_attr(test, allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::disallowed_methods))]

// For the program in examples/ that a test includes.
#[cfg(test)]
extern crate self as skep_cluster_sim;

mod large;
pub mod managers;
#[cfg(test)]
mod scenarios;
mod world;

pub use large::{Large, Traffic};
pub(crate) use world::SECOND;
pub use world::World;

#[cfg(test)]
mod disks;
#[cfg(test)]
mod programs;
