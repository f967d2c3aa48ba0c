//! Tar archives of a tree.
//!
//! [`skep_common::archive`] reads tar archives. This module writes them, because the tar crate does not write PAX sparse files.

mod acl;
mod export;
mod import;
mod member;
mod pax;

pub use export::export_tree;
pub use import::import_tree;

const BLOCK_BYTES: usize = 512;
/// An export must not have more extents in one sparse file than an import accepts.
const EXTENTS_MAX: usize = skep_common::archive::Options::VOLUME.sparse_runs_max;

/// The number of bytes from `length` to the next block boundary.
fn padding(length: u64) -> usize {
    length.wrapping_neg() as usize % BLOCK_BYTES
}
