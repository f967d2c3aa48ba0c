//! Tests of the public API on real file systems. They need root, GNU tar and gzip.

mod archive;
mod backup;
mod faults;
mod fixture;
mod rustic;
mod s3_server;
mod sync;
