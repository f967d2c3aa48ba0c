//! Holds a build's registry credentials in a memfd, so that they never reach a disk and vanish when this process exits.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use nix::sys::memfd::{MFdFlags, memfd_create};
use skep_common::confined::descriptor_path;

use crate::error::{Error, Result};

/// The auth file. Child processes do not inherit it, so build steps cannot either.
pub(super) struct AuthFile(File);

impl AuthFile {
    /// Creates a memfd that holds `text` until the returned value is dropped.
    pub(super) fn create(text: &str) -> Result<Self> {
        let create_memfd = || -> io::Result<Self> {
            let mut file = File::from(memfd_create(c"skep-logins", MFdFlags::MFD_CLOEXEC)?);
            file.write_all(text.as_bytes()).map(|()| Self(file))
        };
        create_memfd().map_err(Error::file("keep credentials in", Path::new("/proc/self")))
    }

    /// The path at which this process can read the file.
    pub(super) fn path(&self) -> PathBuf {
        descriptor_path(&self.0).into()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs;
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn build_auth_memfd_is_unlinked_and_rereadable() {
        let logins = AuthFile::create("{}").unwrap();
        assert_eq!([(); 2].map(|()| fs::read_to_string(logins.path()).unwrap()), ["{}"; 2]);
        assert_eq!(fs::metadata(logins.path()).unwrap().nlink(), 0);
    }
}
