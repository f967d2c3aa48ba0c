//! Reads and writes directory trees through file descriptors, one path component at a time.

pub(crate) mod attributes;
pub(crate) mod content;
pub(crate) mod cursor;
pub(crate) mod inode;
pub(crate) mod mirror;
pub(crate) mod path;
pub(crate) mod stamp;
pub(crate) mod walk;
