//! What changes skep's own installation: the migration from Docker, releases, upgrades and the uninstall.

pub mod migrate;
pub mod release;
pub mod uninstall;
pub mod upgrade;
