//! Disk maintenance across a swarm: `system df` and prunes on all nodes, and the policy of image garbage collection.
//!
//! ```text
//! command → fan_out ── Request as JSON, through the local agent ──→ each node's agent → local
//! ```

mod fan_out;
mod image_prune;
mod local;
pub(crate) mod log_archive;
mod messages;

pub use skep_worker::ImageGcPolicy;

pub use fan_out::NodeResult;
pub(crate) use fan_out::await_unless_down;
pub use log_archive::{LogArchiveReport, LogArchiveRequest};
pub(crate) use messages::Request;
pub use messages::{NodeDiskUsage, NodePrune, PruneReport, PruneSelection};
