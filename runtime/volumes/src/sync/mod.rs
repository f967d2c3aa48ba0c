//! Incremental copies of a tree: over a stream, or on one host.

mod clone;
mod fingerprints;
mod patch;
pub(crate) mod protocol;
mod receive;
mod send;
mod state;

pub use clone::clone_tree;
pub use receive::receive_tree;
pub use send::send_tree;
