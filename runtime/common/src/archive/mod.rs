//! The reader for all untrusted tar archives: V7, ustar, GNU and PAX, with GNU tar's four sparse formats.
//!
//! The `tar` crate supplies only the header layout. Its reader keeps extension headers of any size in memory, splits PAX records
//! at newlines, which attribute values may contain, and lacks PAX sparse files. Where readers are known to disagree about an
//! archive (CVE-2025-62518, RUSTSEC-2026-0068), this one follows Go's `archive/tar` or rejects the archive.
//!
//! Names are returned as stored. A caller that writes files must resolve them with [`crate::confined`].

mod entry;
mod error;
mod pax;
mod reader;
mod record;
mod sparse;

pub use entry::{Entry, Kind};
pub use error::{ArchiveError, display_name};
pub use reader::Archive;
pub use record::RecordWriter;

/// The rules and limits that depend on what an archive is used for.
#[derive(Debug, Clone, Copy)]
pub struct Options {
    dialect: Dialect,
    end_marker: EndMarker,
    /// The maximum size of one long name or PAX header, in bytes.
    extension_bytes_max: u64,
    /// The limit for a file's size, including holes.
    file_bytes_max: u64,
    /// The limit for the data runs of one sparse file, which are held in memory.
    pub sparse_runs_max: usize,
}

impl Options {
    /// The options for layers and `load`. Extension headers have Go's size limit, and files have the maximum file size of ext4.
    pub const IMAGE: Self = Self {
        dialect: Dialect::Go,
        end_marker: EndMarker::Optional,
        extension_bytes_max: 1 << 20,
        file_bytes_max: 1 << 44,
        sparse_runs_max: 1 << 16,
    };

    /// Strict tar reader options for `volume import`. PAX global headers are applied and the end-of-archive marker is required, because
    /// data could otherwise be lost silently.
    pub const VOLUME: Self = Self {
        dialect: Dialect::GnuTar,
        end_marker: EndMarker::Required,
        extension_bytes_max: reader::ENTRY_EXTENSIONS_BYTES_MAX,
        file_bytes_max: u64::MAX / 2,
        sparse_runs_max: 1 << 22,
    };

    /// The tar reader options for `skep cp`, build contexts and skep's release tarballs.
    pub const FILES: Self = Self { dialect: Dialect::Go, end_marker: EndMarker::Optional, ..Self::VOLUME };
}

/// Whether to follow Go's `archive/tar` or GNU tar where they differ.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Dialect {
    /// Global PAX headers are skipped.
    Go,
    /// Global PAX headers apply, Solaris's type `X` is a PAX header, labels (`V`) are skipped, and both a directory listing (`D`)
    /// and a regular file whose name ends in a slash are directories.
    GnuTar,
}

/// How an archive may end. The marker is two blocks of zeros.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EndMarker {
    /// The end-of-archive marker must be complete, and only zeros may follow it.
    Required,
    /// The input may end after any entry, but data after a single zero block is an error.
    Optional,
}

#[cfg(test)]
mod tests;
