//! Unpacks a layer archive into a directory that overlayfs can use.
//!
//! ```text
//! compressed stream ─► [decompress: gzip, zstd, none; diff id] ─► [archive: entries] ─► [write]
//!                        a thread of its own                        another thread
//! ```
//!
//! Invariants:
//! - Nothing is written outside of the layer's root, whatever the archive says (see [`skep_common::confined`]).
//! - Memory does not grow with the archive: buffers, names and counts are bounded.
//! - Whiteouts become what overlayfs understands: a character device 0:0, or the attribute
//!   `trusted.overlay.opaque` (`user.overlay.opaque` for an ordinary user); attributes of that family in the archive are
//!   dropped.
//!
//! Image pulls call this module with a target directory that stays private until unpacking is complete.

mod decompress;
mod error;
mod files;
mod write;

pub use decompress::{decompress, padded_gzip_decoder, padded_zstd_decoder};
pub use error::UnpackError;

pub(crate) use decompress::{
    ChunkReader, Decoded, ZeroPadding, chunk_channel, decompress_into_channel, decompress_with,
};
pub(crate) use files::{ArchiveFiles, ListedFile, is_archive};
pub(crate) use write::unpack;

#[cfg(test)]
mod tests;
