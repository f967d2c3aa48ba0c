//! This machine's containers: a file for each operation of docker's API, and the parts of creating one.

mod block;
pub(crate) mod config;
pub mod create;
mod exec;
mod files;
pub mod inspect;
pub mod leases;
pub mod lifecycle;
pub mod limits;
pub mod list;
pub mod mounts;
pub(crate) mod networks;
mod ports;
pub mod processes;
pub mod prune;
pub mod remove;
mod requested;
pub mod stats;
pub mod status;
pub mod update;
mod validate;

pub use create::{Begun, CreateContainer, Unfinished};
pub use list::ListContainers;
pub use prune::{PruneContainers, PrunedContainers};
pub use remove::RemoveContainer;
pub use update::UpdateContainer;
