//! Validated paths within a tree.

use std::ffi::OsStr;
use std::io;
use std::ops::Deref;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_bytes::ByteBuf;

use crate::error::invalid_data;

/// The maximum directory depth. Each level holds a file descriptor in the source and in the target, and the usual descriptor limit is 1024.
pub(super) const DEPTH_MAX: usize = 256;
const NAME_BYTES_MAX: usize = 255;

/// A relative path without `.` or `..`; empty for the root. Paths sort in the order of a walk.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TreePath {
    path: PathBuf,
    depth: usize,
}

impl TreePath {
    /// Ignores `.` and extra slashes, including a leading one, as tar does.
    pub(crate) fn parse(bytes: &[u8]) -> io::Result<Self> {
        let mut names = bytes.split(|byte| *byte == b'/').filter(|name| !matches!(*name, b"" | b"."));
        names.try_fold(Self::default(), |path, name| path.into_child(OsStr::from_bytes(name)))
    }

    pub(crate) fn into_child(mut self, name: &OsStr) -> io::Result<Self> {
        let bytes = name.as_bytes();
        if matches!(bytes, b"" | b"." | b"..") || bytes.contains(&b'/') || bytes.contains(&0) {
            return Err(invalid_data(format!("{name:?} is not allowed as a file name")));
        }
        if bytes.len() > NAME_BYTES_MAX {
            return Err(rustix::io::Errno::NAMETOOLONG.into());
        }
        if self.depth == DEPTH_MAX {
            return Err(too_deep());
        }
        self.path.push(name);
        self.depth += 1;
        Ok(self)
    }

    pub(crate) fn depth(&self) -> usize {
        self.depth
    }

    /// The last component; `.` for the root.
    pub(crate) fn name(&self) -> &OsStr {
        self.path.file_name().unwrap_or(OsStr::new("."))
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        self.path.as_os_str().as_bytes()
    }
}

fn too_deep() -> io::Error {
    invalid_data(format!("directories are nested more than {DEPTH_MAX} levels deep; move or remove the deepest ones"))
}

impl Deref for TreePath {
    type Target = Path;

    fn deref(&self) -> &Path {
        &self.path
    }
}

impl Serialize for TreePath {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.as_bytes())
    }
}

impl<'de> Deserialize<'de> for TreePath {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::parse(&ByteBuf::deserialize(deserializer)?).map_err(serde::de::Error::custom)
    }
}
