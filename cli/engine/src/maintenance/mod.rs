//! Disk maintenance across a swarm: `system df` and prunes on all nodes, and the rules of image garbage collection.
//!
//! ```text
//! command → fan_out ── Request as JSON, through the local agent ──→ each node's agent → local
//! ```

mod fan_out;
pub(crate) mod image_gc;
mod image_prune;
mod local;
mod messages;
mod service_images;

pub use fan_out::NodeResult;
pub use image_gc::ImageGcPolicy;
pub use messages::{NodeDiskUsage, NodePrune, PruneReport, PruneSelection};
pub(crate) use service_images::ServiceImages;
