//! Peer-to-peer image distribution: a node that needs an image asks other nodes before the registry.
//!
//! ```text
//! node ──tell, seek──► leader: which nodes have or are fetching each image (locations)
//!   └──────fetch─────► node: manifests, configurations, layers, by their digests
//! ```
//!
//! Invariants:
//! - **Image data never passes through the managers**: they only name the nodes to ask.
//! - **A node serves an image only to managers, and to nodes with a task that needs it**, which it checks with the leader.
//! - **An image that no registry has is data**: every manager keeps it for as long as a service or a kept release names it.
//! - Peers are not trusted: the receiver verifies digests, and falls back to the registry.
//! - All image location state may be lost at any time, at the cost of another registry request.

mod broker;
mod exchange;
mod locations;
mod peer;

pub use broker::Broker;
pub(crate) use broker::needed_images;
pub use exchange::ImageExchange;

/// The digest to which a task's image is pinned. An unpinned reference can resolve to a different image at any time, so
/// it is not shared between nodes.
fn pinned_image_digest(image: &str) -> Option<&str> {
    image.rsplit_once('@').map(|(_, digest)| digest)
}
