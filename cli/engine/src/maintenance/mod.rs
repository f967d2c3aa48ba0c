//! Disk maintenance across a swarm: `system df` and prunes on all nodes, and the rules of image garbage collection.
//!
//! ```text
//! command → fan_out ── Request as JSON, through the local agent ──→ each node's agent → local
//! ```

mod fan_out;
pub(crate) mod image_gc;
mod image_prune;
mod local;
pub(crate) mod log_archive;
mod messages;
mod service_images;

pub use fan_out::NodeResult;
pub(crate) use fan_out::await_unless_down;
pub use image_gc::ImageGcPolicy;
pub use log_archive::{LogArchiveReport, LogArchiveRequest};
pub(crate) use messages::Request;
pub use messages::{NodeDiskUsage, NodePrune, PruneReport, PruneSelection};
pub(crate) use service_images::ServiceImages;
