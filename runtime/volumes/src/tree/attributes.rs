//! Reads and sets a file's owner, mode, modification time and extended attributes.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;

use rustix::fs;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use skep_common::attributes::{Changes, Step, Target};
use skep_common::confined::descriptor_path;

use super::inode::Inode;
use crate::error::invalid_data;

/// The SELinux label depends on the host's policy, so it is neither copied nor removed.
const SELINUX_LABEL: &[u8] = b"security.selinux";
/// The kernel's size limit for an extended attribute's value, and for the list of attribute names.
const XATTR_BYTES_MAX: usize = 64 << 10;
pub(crate) const NANOSECONDS_PER_SECOND: i128 = 1_000_000_000;

/// The metadata that copies preserve.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Attributes {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// The permission bits, without the file type.
    pub(crate) mode: u32,
    /// The modification time, in nanoseconds since 1970.
    pub(crate) mtime: i128,
    /// The extended attributes, including ACLs and file capabilities.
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
            xattrs: read_xattrs(&descriptor_path(handle))?,
        })
    }

    /// Sets the attributes that differ from the file's. Call it after the last write, because writing clears capabilities.
    pub(crate) fn apply(&self, handle: &File) -> io::Result<()> {
        if self.uid == u32::MAX || self.gid == u32::MAX {
            return Err(invalid_data("4294967295 is not a valid user or group ID"));
        }
        let (status, existing_xattrs) = (handle.metadata()?, read_xattrs(&descriptor_path(handle))?);
        let changes_owner = (status.uid(), status.gid()) != (self.uid, self.gid);
        let mut changes = Changes { owner: changes_owner.then_some((self.uid, self.gid)), ..Changes::default() };
        let obsolete_names = existing_xattrs.keys().filter(|name| !self.xattrs.contains_key(*name));
        changes.xattrs.extend(obsolete_names.map(|name| (name.as_slice(), None)));
        for (name, value) in &self.xattrs {
            // chown clears capabilities, so they must be set again even if they match now.
            let cleared_by_chown = changes_owner && name.as_slice() == b"security.capability";
            if is_copied(name) && (cleared_by_chown || existing_xattrs.get(name) != Some(value)) {
                changes.xattrs.push((name.as_slice(), Some(value.as_slice())));
            }
        }
        if !status.is_symlink()
            && (changes_owner || existing_xattrs != self.xattrs || status.mode() & 0o7777 != self.mode)
        {
            changes.mode = Some(self.mode);
        }
        if nanoseconds(status.mtime(), status.mtime_nsec()) != self.mtime {
            let seconds = self.mtime.div_euclid(NANOSECONDS_PER_SECOND).try_into().map_err(|_| Errno::OVERFLOW)?;
            changes.mtime = Some((seconds, self.mtime.rem_euclid(NANOSECONDS_PER_SECOND) as u32));
        }
        changes.apply(Target::Handle(handle.as_fd())).map_err(|error| match &error.step {
            Step::Owner => explain(error.errno, &format!("owner {}:{}", self.uid, self.gid)),
            Step::Xattr(name) => explain_xattr(error.errno, name),
            Step::Mode | Step::Times => error.errno.into(),
        })
    }
}

/// Whether this extended attribute is copied. XFS lists each ACL a second time in its on-disk format, and that duplicate is skipped.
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
        xattr_result => xattr_result?,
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

/// Calls `read` with a small buffer and, if the result does not fit, again with the largest size that extended attributes can have.
fn read_sized(read: impl Fn(&mut [u8]) -> Result<usize, Errno>) -> Result<Vec<u8>, Errno> {
    let try_read = |buffer: &mut [u8]| read(buffer).map(|length| buffer[..length].to_vec());
    match try_read(&mut [0; 512]) {
        Err(Errno::RANGE) => try_read(&mut vec![0; XATTR_BYTES_MAX]),
        read_result => read_result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn capabilities_and_setuid_survive_a_change_of_owner() {
        let file = tempfile::tempfile().unwrap();
        let capability = ByteBuf::from(*b"\x01\0\0\x02\0\x04\0\0\0\0\0\0\0\0\0\0\0\0\0\0");
        for uid in [1, 2] {
            let xattrs = [(ByteBuf::from("security.capability"), capability.clone())].into();
            let attributes = Attributes { uid, gid: 0, mode: 0o4755, mtime: 0, xattrs };
            attributes.apply(&file).unwrap();
            assert_eq!(Attributes::read(&Inode::new(file.try_clone().unwrap()).unwrap()).unwrap(), attributes);
        }
    }
}
