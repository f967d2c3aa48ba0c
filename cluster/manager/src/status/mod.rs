//! What is wrong with the swarm, and who is told: the nodes' reports, the problems that follow from them, and the alerts.

pub(crate) mod alerts;
pub(crate) mod calls;
pub(crate) mod driver;
pub mod node_reports;
pub mod problems;
