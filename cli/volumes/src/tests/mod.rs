//! Tests of the public API on real file systems. They need root, GNU tar and gzip.

mod archive;
mod backup;
mod fixture;
mod sync;
