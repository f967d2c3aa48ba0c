//! Images travel between nodes: whoever needs one asks the others before the registry.
//!
//! ```text
//! node ──tell, seek──► leader: who has which image, and who is getting it (places)
//!   └──────fetch─────► node: manifests, configurations, layers, by their digests
//! ```
//!
//! Invariants:
//! - **What an image consists of never goes through the managers**: they only say whom to ask.
//! - **A node gives an image only to nodes with a task that needs it**, and asks the leader who has one.
//! - Nothing here is believed: the one who asked verifies digests, and goes to the registry where the others fail.
//! - All of it may be lost at any time. It costs another request to a registry.

mod broker;
mod exchange;
mod locations;
mod peer;

pub(crate) use broker::Broker;
pub(crate) use exchange::Exchange;

/// The digest to which a task's image is pinned. One that is not means another image at any time, and is no business of the
/// other nodes'.
fn digest_of(image: &str) -> Option<&str> {
    image.rsplit_once('@').map(|(_, digest)| digest)
}
