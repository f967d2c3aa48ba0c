//! Service logs and tunnels into containers: the leader's broker requests them from the nodes and relays the data.

mod broker;
mod reader;
#[cfg(test)]
mod search_tests;
mod target;
mod tunnels;

pub use broker::LogBroker;
pub use broker::NODE_DEPTH;
pub use reader::LogOutput;
pub(crate) use target::LogTarget;
pub use tunnels::Parts;
