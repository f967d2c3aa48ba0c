//! A network attachment: the address allocated to a standalone container.

use super::{AttachmentId, Meta, NetworkId, NodeId};

/// A container that `skep run --network` joins to an attachable network. It is given an address on overlays only.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Attachment {
    /// The attachment ID.
    pub id: AttachmentId,
    /// Common object metadata.
    pub meta: Meta,
    /// The network to attach to.
    pub network_id: NetworkId,
    /// The container's node.
    pub node_id: NodeId,
    /// The container ID.
    pub container_id: String,
    /// The container name.
    pub container_name: String,
    /// Network aliases.
    pub aliases: Vec<String>,
    /// The allocated address with prefix length. Before allocation, the requested address (if any) without prefix
    /// length.
    pub address: String,
    /// Why address allocation failed; "" if it succeeded or has not been tried yet.
    pub allocation_error: String,
    /// The container is not running: it keeps its address, but no name resolves to it.
    pub resting: bool,
}

impl Attachment {
    /// Whether an address has been allocated.
    pub fn is_allocated(&self) -> bool {
        self.address.contains('/')
    }
}
