//! Reads and sets a file's owner, mode, modification time and extended attributes.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;

use rustix::fs::{self, AtFlags, Gid, Mode, Timespec, Timestamps, Uid, XattrFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use super::inode::{Inode, proc_path};
use crate::error::invalid_data;

/// The label depends on the host's policy, so it is neither copied nor removed.
const SELINUX_LABEL: &[u8] = b"security.selinux";
/// The kernel's limit for a value, and for the list of names.
const XATTR_BYTES_MAX: usize = 64 << 10;
pub(crate) const NANOSECONDS_PER_SECOND: i128 = 1_000_000_000;

/// The metadata that copies preserve.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Attributes {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// Without the file type.
    pub(crate) mode: u32,
    /// Nanoseconds since 1970.
    pub(crate) mtime: i128,
    /// Includes ACLs and capabilities.
    pub(crate) xattrs: BTreeMap<ByteBuf, ByteBuf>,
}

pub(crate) fn nanoseconds(seconds: i64, fraction: i64) -> i128 {
    i128::from(seconds) * NANOSECONDS_PER_SECOND + i128::from(fraction)
}

impl Attributes {
    pub(crate) fn read(Inode { handle, status }: &Inode) -> io::Result<Self> {
        Ok(Self {
            uid: status.uid(),
            gid: status.gid(),
            mode: status.mode() & 0o7777,
            mtime: nanoseconds(status.mtime(), status.mtime_nsec()),
            xattrs: read_xattrs(&proc_path(handle))?,
        })
    }

    /// Sets what differs. Call it after the last write, because writing clears capabilities.
    pub(crate) fn apply(&self, handle: &File) -> io::Result<()> {
        if self.uid == u32::MAX || self.gid == u32::MAX {
            return Err(invalid_data("4294967295 is not a valid user or group ID"));
        }
        let (path, status) = (proc_path(handle), handle.metadata()?);
        // The owner comes first: chown clears capabilities and the setuid bit.
        let changes_owner = (status.uid(), status.gid()) != (self.uid, self.gid);
        if changes_owner {
            fs::chownat(handle, "", Some(Uid::from_raw(self.uid)), Some(Gid::from_raw(self.gid)), AtFlags::EMPTY_PATH)
                .map_err(|error| explain(error, &format!("owner {}:{}", self.uid, self.gid)))?;
        }
        let present = read_xattrs(&path)?;
        for name in present.keys().filter(|name| !self.xattrs.contains_key(*name)) {
            match fs::removexattr(&path, name.as_slice()) {
                Ok(()) | Err(Errno::NODATA) => {}
                Err(error) => return Err(explain_xattr(error, name)),
            }
        }
        for (name, value) in &self.xattrs {
            if is_copied(name) && present.get(name) != Some(value) {
                fs::setxattr(&path, name.as_slice(), value, XattrFlags::empty())
                    .map_err(|error| explain_xattr(error, name))?;
            }
        }
        if !status.is_symlink() && (changes_owner || present != self.xattrs || status.mode() & 0o7777 != self.mode) {
            fs::chmod(&path, Mode::from_raw_mode(self.mode & 0o7777))?;
        }
        if nanoseconds(status.mtime(), status.mtime_nsec()) != self.mtime {
            let last_modification = Timespec {
                tv_sec: self.mtime.div_euclid(NANOSECONDS_PER_SECOND).try_into().map_err(|_| Errno::OVERFLOW)?,
                tv_nsec: self.mtime.rem_euclid(NANOSECONDS_PER_SECOND) as i64,
            };
            let last_access = Timespec { tv_sec: 0, tv_nsec: fs::UTIME_OMIT };
            fs::utimensat(fs::CWD, &path, &Timestamps { last_access, last_modification }, AtFlags::empty())?;
        }
        Ok(())
    }
}

/// XFS lists each ACL a second time, in its on-disk format.
fn is_copied(name: &[u8]) -> bool {
    !matches!(name, SELINUX_LABEL | b"trusted.SGI_ACL_FILE" | b"trusted.SGI_ACL_DEFAULT")
}

fn explain(error: Errno, subject: &str) -> io::Error {
    io::Error::new(error.kind(), format!("{subject}: {error}"))
}

fn explain_xattr(error: Errno, name: &[u8]) -> io::Error {
    explain(error, &format!("extended attribute {}", name.escape_ascii()))
}

fn read_xattrs(path: &str) -> io::Result<BTreeMap<ByteBuf, ByteBuf>> {
    let names = match read_sized(|buffer| fs::listxattr(path, buffer)) {
        Err(Errno::NOTSUP) => Vec::new(),
        result => result?,
    };
    let mut xattrs = BTreeMap::new();
    for name in names.split(|byte| *byte == 0).filter(|name| !name.is_empty() && is_copied(name)) {
        match read_sized(|buffer| fs::getxattr(path, name, buffer)) {
            Ok(value) => drop(xattrs.insert(ByteBuf::from(name), ByteBuf::from(value))),
            Err(Errno::NODATA) => {}
            Err(error) => return Err(explain_xattr(error, name)),
        }
    }
    Ok(xattrs)
}

/// Tries a small buffer, then the largest.
fn read_sized(read: impl Fn(&mut [u8]) -> Result<usize, Errno>) -> Result<Vec<u8>, Errno> {
    let attempt = |buffer: &mut [u8]| read(buffer).map(|length| buffer[..length].to_vec());
    match attempt(&mut [0; 512]) {
        Err(Errno::RANGE) => attempt(&mut vec![0; XATTR_BYTES_MAX]),
        result => result,
    }
}
