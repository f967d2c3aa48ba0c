//! In-memory files (secrets and configs): their contents, how those are passed to the shim, and the tmpfs that holds
//! them.
//!
//! Each file is on a tmpfs that belongs to one container and is bind-mounted read-only at its target. The tmpfs has no
//! path of its own: the holder of [`MemoryFiles`] can write to it, whatever the container does to its mount tree.

use std::fmt;
use std::fs::{File, Permissions};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::Path;

use nix::fcntl::{OFlag, open, openat};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::stat::Mode;

use super::config::MemoryFile;

/// The contents of a container's in-memory files, in file order. Never printed or written to disk.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Contents(pub Vec<Vec<u8>>);

impl fmt::Debug for Contents {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} files in memory", self.0.len())
    }
}

/// [`Contents`] concatenated in a memfd, to be passed to another process.
#[derive(Debug)]
pub(crate) struct ContentsMemfd {
    file: File,
    /// The size of each file, in bytes.
    sizes: Vec<u64>,
}

impl ContentsMemfd {
    /// Writes the contents to a new memfd.
    ///
    /// # Errors
    /// Out of memory or file descriptors.
    pub(crate) fn new<'a>(contents: impl IntoIterator<Item = &'a Vec<u8>>) -> io::Result<Self> {
        let mut file = File::from(memfd_create(c"skep-files", MFdFlags::MFD_CLOEXEC)?);
        let sizes = contents.into_iter().map(|content| file.write_all(content).map(|()| content.len() as u64));
        let sizes = sizes.collect::<io::Result<_>>()?;
        Ok(Self { file, sizes })
    }

    /// Returns a new memfd in which the contents of some secrets and configs are replaced. `sizes` has the new length of each file, or
    /// `None` if it is unchanged. The new contents are read in order from `updates`, a memfd received from another process.
    ///
    /// # Errors
    /// As [`ContentsMemfd::new`] and [`ContentsMemfd::read`].
    pub(crate) fn with_updates(&self, updates: File, sizes: &[Option<u64>]) -> io::Result<Self> {
        let mut contents = self.read()?;
        let updates = Self::from_received(updates, sizes.iter().flatten().copied().collect()).read()?;
        let entries_to_replace = contents.0.iter_mut().zip(sizes).filter(|(_, size)| size.is_some());
        entries_to_replace.zip(updates.0).for_each(|((content, _), new_content)| *content = new_content);
        Self::new(&contents.0)
    }

    /// Removes the last `count` entries and returns them.
    ///
    /// # Errors
    /// Fails if the memfd holds fewer than `count` entries, or if [`ContentsMemfd::read`] fails.
    pub(crate) fn take_last(&mut self, count: usize) -> io::Result<Vec<Vec<u8>>> {
        if count == 0 {
            return Ok(Vec::new());
        }
        let remaining_count = self.sizes.len().checked_sub(count).ok_or(io::ErrorKind::UnexpectedEof)?;
        let removed_contents = self.read()?.0.split_off(remaining_count);
        self.sizes.truncate(remaining_count);
        Ok(removed_contents)
    }

    /// Wraps contents received from another process.
    pub(crate) fn from_received(file: File, sizes: Vec<u64>) -> Self {
        Self { file, sizes }
    }

    /// The size of each file, in bytes.
    pub(crate) fn sizes(&self) -> &[u64] {
        &self.sizes
    }

    /// Reads the contents; can be called repeatedly.
    ///
    /// # Errors
    /// Fails if the memfd is shorter than the sum of the recorded sizes of the secrets and configs.
    pub(crate) fn read(&self) -> io::Result<Contents> {
        let mut remaining_bytes = self.file.metadata()?.len();
        let mut contents = Vec::with_capacity(self.sizes.len());
        let mut start_offset = 0;
        for size in &self.sizes {
            remaining_bytes = remaining_bytes.checked_sub(*size).ok_or(io::ErrorKind::UnexpectedEof)?;
            let mut content = vec![0; usize::try_from(*size).map_err(io::Error::other)?];
            self.file.read_exact_at(&mut content, start_offset)?;
            start_offset += size;
            contents.push(content);
        }
        Ok(Contents(contents))
    }
}

impl AsFd for ContentsMemfd {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

/// The file system of a container's in-memory files, each named by its index.
#[derive(Debug)]
pub(crate) struct MemoryFiles(OwnedFd);

impl MemoryFiles {
    /// Opens the directory at which the file system was mounted.
    pub(super) fn open(directory: &Path) -> io::Result<Self> {
        let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        Ok(Self(open(directory, flags, Mode::empty())?))
    }

    /// Creates the files with their owners and permissions.
    pub(super) fn create_files(&self, files: &[MemoryFile], contents: &Contents) -> io::Result<()> {
        if files.len() != contents.0.len() {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "the number of secret and config payloads does not match the number of files",
            ));
        }
        for (index, (file, content)) in files.iter().zip(&contents.0).enumerate() {
            let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_CLOEXEC;
            let mut new_file = File::from(openat(&self.0, index.to_string().as_str(), flags, Mode::S_IRUSR)?);
            new_file.write_all(content)?;
            std::os::unix::fs::fchown(&new_file, Some(file.uid), Some(file.gid))?;
            // Set the mode after the owner, because chown clears set-user-ID bits.
            new_file.set_permissions(Permissions::from_mode(file.mode))?;
        }
        Ok(())
    }

    /// Rewrites in place the files whose content differs, and calls `on_change` with the index of each. A process that has such a file open
    /// sees the change.
    ///
    /// # Errors
    /// A file cannot be written; earlier files are already updated.
    pub(crate) fn rewrite_changed_files(
        &self,
        contents: &Contents,
        mut on_change: impl FnMut(usize),
    ) -> io::Result<()> {
        for (index, content) in contents.0.iter().enumerate() {
            let name = index.to_string();
            let open_file = |access: OFlag| openat(&self.0, name.as_str(), access | OFlag::O_CLOEXEC, Mode::empty());
            let mut current_content = Vec::new();
            // Open read-only first: a running executable cannot be opened for writing.
            File::from(open_file(OFlag::O_RDONLY)?).read_to_end(&mut current_content)?;
            if current_content == *content {
                continue;
            }
            let mut file = File::from(open_file(OFlag::O_WRONLY)?);
            file.write_all(content)?;
            file.set_len(content.len() as u64)?;
            on_change(index);
        }
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn secret_contents_round_trip_through_memfd_and_are_hidden_from_debug() {
        let contents = [b"hunter2".to_vec(), Vec::new(), vec![0, 255]];
        let sent = ContentsMemfd::new(&contents).unwrap();
        let received = ContentsMemfd::from_received(sent.file.try_clone().unwrap(), sent.sizes().to_vec());
        assert_eq!(received.read().unwrap().0, contents);
        assert_eq!(received.read().unwrap().0, contents, "for the next life, too");
        assert!(!format!("{:?}{received:?}", received.read().unwrap()).contains("hunter2"));
        let too_long = ContentsMemfd::from_received(sent.file.try_clone().unwrap(), vec![u64::MAX]);
        assert!(too_long.read().is_err());
    }

    #[test]
    fn secret_file_update_rewrites_only_changed_files() {
        let directory = tempfile::tempdir().unwrap();
        let files = MemoryFiles::open(directory.path()).unwrap();
        let (uid, gid) = (nix::unistd::getuid().as_raw(), nix::unistd::getgid().as_raw());
        let file = |mode| MemoryFile { target: "/x".to_owned(), uid, gid, mode };
        let old = Contents(vec![b"one".to_vec(), b"longer".to_vec()]);
        files.create_files(&[file(0o444), file(0o400)], &old).unwrap();
        assert!(files.create_files(&[file(0o444)], &old).is_err());
        let mut changed = Vec::new();
        files.rewrite_changed_files(&old, |index| changed.push(index)).unwrap();
        assert!(changed.is_empty());
        let new = Contents(vec![b"one".to_vec(), b"new".to_vec()]);
        files.rewrite_changed_files(&new, |index| changed.push(index)).unwrap();
        assert_eq!(changed, [1]);
        let path = directory.path().join("1");
        assert_eq!(std::fs::read(&path).unwrap(), b"new");
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o7777, 0o400);
    }
}
