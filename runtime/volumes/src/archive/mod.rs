//! Tar archives of a tree.
//!
//! The tar crate supplies only the header layout: it does not read PAX sparse files, and it accepts archives without an end marker.

mod acl;
mod export;
mod import;
mod pax;
mod reader;

pub use export::export_tree;
pub use import::import_tree;

const BLOCK_BYTES: usize = 512;
/// Limits the memory for the map of one sparse file.
const EXTENTS_MAX: usize = 1 << 22;

/// The number of bytes from `length` to the next block boundary.
fn padding(length: u64) -> usize {
    length.wrapping_neg() as usize % BLOCK_BYTES
}
