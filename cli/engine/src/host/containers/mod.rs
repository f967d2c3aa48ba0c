//! Local containers: one module per Docker API operation, plus the parts of container creation.

pub(crate) mod connect;
pub mod create;
mod exec;
mod files;
pub mod inspect;
pub mod leases;
pub mod lifecycle;
pub mod list;
pub mod processes;
pub mod prune;
pub mod remove;
mod requested;
mod run;
pub mod stats;
pub mod status;
pub mod update;

pub use crate::convert::container::{limits, mounts};
pub use create::CreateContainer;
pub(crate) use create::CreateProgress;
pub use list::ListContainers;
pub use prune::{PruneContainers, PrunedContainers};
pub use remove::RemoveContainer;
pub use run::NewContainer;
pub use update::UpdateContainer;
