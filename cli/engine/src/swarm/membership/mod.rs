//! This node's membership of a swarm: init, join, leave, unlock and restore, and the agent's process.

pub mod addresses;
pub mod connectivity;
pub(crate) mod engine_hooks;
pub(crate) mod join;
pub(crate) mod lock;
pub(crate) mod log;
pub mod metrics;
pub mod quorum;
pub mod serve;
pub mod snapshot;
pub mod start;
pub(crate) mod too_old;
