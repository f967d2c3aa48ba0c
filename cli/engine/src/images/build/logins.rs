//! Holds a build's registry credentials in a memfd, so that they never reach a disk and vanish when this process exits.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use nix::sys::memfd::{MFdFlags, memfd_create};

use crate::error::{Error, Result};

/// The auth file. Child processes do not inherit it, so build steps cannot either.
pub(super) struct AuthFile {
    file: File,
    /// This process's directory in `/proc`.
    process: PathBuf,
}

impl AuthFile {
    /// Creates a memfd that holds `text` until the returned value is dropped.
    pub(super) fn create(text: &str) -> Result<Self> {
        let proc_self = Path::new("/proc/self");
        let create_memfd = || -> io::Result<Self> {
            let mut file = File::from(memfd_create(c"skep-logins", MFdFlags::MFD_CLOEXEC)?);
            file.write_all(text.as_bytes())?;
            Ok(Self { file, process: fs::canonicalize(proc_self)? })
        };
        create_memfd().map_err(Error::file("keep credentials in", proc_self))
    }

    /// The path at which other processes of this user can read the file.
    pub(super) fn path(&self) -> PathBuf {
        self.process.join(format!("fd/{}", self.file.as_raw_fd()))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::os::unix::fs::MetadataExt;
    use std::process::Command;

    use super::*;

    #[test]
    fn build_auth_memfd_is_unlinked_and_rereadable_by_subprocess() {
        let logins = AuthFile::create("{}").unwrap();
        assert_eq!(Command::new("cat").args([logins.path(), logins.path()]).output().unwrap().stdout, b"{}{}");
        assert_eq!(fs::metadata(logins.path()).unwrap().nlink(), 0);
    }
}
