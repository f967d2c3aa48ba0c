//! An archive's entry, with its extension headers applied.

use super::error::{ArchiveError, display_name};

/// The type of a tar entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A regular file, which may be sparse.
    File,
    /// Another name for an earlier entry.
    HardLink,
    /// A symbolic link.
    Symlink,
    /// A character device.
    CharacterDevice,
    /// A block device.
    BlockDevice,
    /// A directory.
    Directory,
    /// A named pipe.
    Fifo,
    /// Any other type flag.
    Unknown(u8),
}

/// The metadata of one entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The entry's path in the archive, not validated.
    pub path: Vec<u8>,
    /// The target of a link, not validated.
    pub link: Vec<u8>,
    /// The entry's file type.
    pub kind: Kind,
    /// The permission bits.
    pub mode: u32,
    /// The user ID, which [`Entry::owner`] validates.
    pub uid: i128,
    /// The group ID, which [`Entry::owner`] validates.
    pub gid: i128,
    /// The modification time, in seconds and nanoseconds since 1970.
    pub mtime: (i64, u32),
    /// The size of the file once written, in bytes.
    pub size: u64,
    /// The major and minor device number, where the header has a valid one.
    pub device: (Option<u32>, Option<u32>),
    /// The names and values of extended attributes, as stored.
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    /// The access ACL in the text form of `tar --acls`.
    pub access_acl: Option<Vec<u8>>,
    /// The default ACL in the text form of `tar --acls`.
    pub default_acl: Option<Vec<u8>>,
    /// A sparse file's data runs, as offset and length. They ascend, lie within `size` and add up to the entry's data.
    pub sparse: Option<Vec<(u64, u64)>>,
}

impl Entry {
    /// The user and group ID.
    ///
    /// # Errors
    /// The user or group ID is out of range, or is `u32::MAX`, which means "no change" to chown(2).
    pub fn owner(&self) -> Result<(u32, u32), ArchiveError> {
        let validate_id = |id: i128| match u32::try_from(id) {
            Ok(valid_id) if valid_id != u32::MAX => Ok(valid_id),
            _ => Err(self.refuse(format!("its owner {id} is out of range"))),
        };
        Ok((validate_id(self.uid)?, validate_id(self.gid)?))
    }

    /// The device number for mknod(2).
    ///
    /// # Errors
    /// The header has no valid device number.
    #[cfg(target_os = "linux")]
    pub fn device_number(&self) -> Result<u64, ArchiveError> {
        match self.device {
            (Some(major), Some(minor)) => Ok(rustix::fs::makedev(major, minor)),
            _ => Err(self.refuse("its device number is invalid".into())),
        }
    }

    /// The error for a caller that does not skip [`Kind::Unknown`].
    #[must_use]
    pub fn unknown_type_error(&self, flag: u8) -> ArchiveError {
        self.refuse(format!("its type {:?} is unknown", char::from(flag)))
    }

    fn refuse(&self, reason: String) -> ArchiveError {
        ArchiveError::Refused { entry: display_name(&self.path), reason }
    }
}
