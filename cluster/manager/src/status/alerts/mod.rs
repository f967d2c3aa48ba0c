//! Turns the swarm's problems into messages to webhooks. `control/alert_driver.rs` runs these parts on the leader.

pub(crate) mod delivery;
pub(crate) mod format;
pub(crate) mod releases;
pub(crate) mod schedule;
pub(crate) mod settings;
pub(crate) mod tracker;
pub(crate) mod url;
