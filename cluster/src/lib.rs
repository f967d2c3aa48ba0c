//! One node of a swarm: it joins the agent, the manager, the store and the transport into the process that each host runs.
//!
//! None of these crates touches the kernel. A node's containers and networks are behind [`skep_cluster_model::executor::Executor`], so
//! that a whole swarm runs in one process under test.

#![cfg_attr(test, allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::disallowed_methods))]

pub mod node;
#[cfg(test)]
mod tests;
