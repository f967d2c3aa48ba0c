//! Path resolution confined to a root directory, which prevents path traversal and symlink escapes.
//!
//! Each path component is one `openat(2)` with `O_NOFOLLOW`, so no kernel feature newer than 2.6 is needed and a
//! component cannot be swapped for a symlink in between. Symlinks are resolved here, by name: absolute ones from the
//! tree's root. Those that point above the root are rejected.
//!
//! The directories of the last path stay open: archives list neighbours together, so the next path
//! usually needs no step at all. The stack holds real directories only, never a link.

use std::collections::VecDeque;
use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::fs::{self, AtFlags, FileType, Mode, OFlags};
use rustix::io::Errno;

/// Maximum directory depth, which also bounds the open directories per layer.
pub(super) const DEPTH_MAX: usize = 255;
const LINKS_MAX: usize = 40;

/// Why a path could not be walked.
#[derive(Debug)]
pub(super) enum WalkError {
    /// The path escapes the root.
    Escape(String),
    /// A path component is neither a directory nor a link to one.
    NotDirectory(String),
    /// A path component does not exist.
    Missing,
    /// A system call failed.
    Io(io::Error),
}

impl From<Errno> for WalkError {
    fn from(errno: Errno) -> WalkError {
        WalkError::Io(errno.into())
    }
}

pub(super) struct Tree {
    root: OwnedFd,
    stack: Vec<(Vec<u8>, OwnedFd)>,
}

impl Tree {
    pub(super) fn open(root: &Path) -> io::Result<Tree> {
        let root = fs::open(root, directory_flags(), Mode::empty())?;
        Ok(Tree { root, stack: Vec::new() })
    }

    pub(super) fn root(&self) -> BorrowedFd<'_> {
        self.root.as_fd()
    }

    /// The path components of the most recently visited directory.
    pub(super) fn current_path(&self) -> Vec<u8> {
        let mut path = Vec::new();
        for (name, _) in &self.stack {
            path.extend_from_slice(name);
            path.push(b'/');
        }
        path
    }

    /// Walks to a directory, making missing ones if asked to.
    pub(super) fn walk_to_directory(&mut self, path: &[&[u8]], create: bool) -> Result<BorrowedFd<'_>, WalkError> {
        let common = path.iter().zip(&self.stack).take_while(|(wanted, (name, _))| **wanted == name.as_slice()).count();
        self.stack.truncate(common);
        let mut links = 0;
        let mut pending: VecDeque<Vec<u8>> = path[common..].iter().map(|name| name.to_vec()).collect();
        while let Some(name) = pending.pop_front() {
            if name == b".." {
                let left = self.stack.pop().is_none();
                if left {
                    return Err(WalkError::Escape("a symbolic link in its path leads above the root".into()));
                }
                continue;
            }
            let opened = match self.open_child_directory(&name) {
                Err(Errno::NOENT) if create => {
                    fs::mkdirat(self.current_directory(), name.as_slice(), Mode::from_raw_mode(0o755))?;
                    let made = self.open_child_directory(&name)?;
                    // Ignore the process's umask.
                    fs::fchmod(&made, Mode::from_raw_mode(0o755))?;
                    Ok(made)
                }
                opened => opened,
            };
            match opened {
                Ok(directory) if self.stack.len() < DEPTH_MAX => self.stack.push((name, directory)),
                Ok(_) => return Err(WalkError::Escape("it is nested too deeply".into())),
                Err(Errno::NOENT) => return Err(WalkError::Missing),
                Err(Errno::NOTDIR | Errno::LOOP) => {
                    links += 1;
                    self.follow_symlink(&name, links, &mut pending)?;
                }
                Err(errno) => return Err(errno.into()),
            }
        }
        Ok(self.current_directory())
    }

    fn current_directory(&self) -> BorrowedFd<'_> {
        self.stack.last().map_or(self.root.as_fd(), |(_, directory)| directory.as_fd())
    }

    fn open_child_directory(&self, name: &[u8]) -> Result<OwnedFd, Errno> {
        fs::openat(self.current_directory(), name, directory_flags(), Mode::empty())
    }

    /// Prepends a symlink's target to the remaining path components.
    fn follow_symlink(&mut self, name: &[u8], links: usize, pending: &mut VecDeque<Vec<u8>>) -> Result<(), WalkError> {
        let target = match fs::readlinkat(self.current_directory(), name, Vec::new()) {
            Ok(target) => target.into_bytes(),
            Err(Errno::INVAL) => {
                return Err(WalkError::NotDirectory(String::from_utf8_lossy(name).into_owned()));
            }
            Err(errno) => return Err(errno.into()),
        };
        if links > LINKS_MAX {
            return Err(WalkError::Escape("there are too many symbolic links in its path".into()));
        }
        if target.starts_with(b"/") {
            self.stack.clear();
        }
        let steps: Vec<&[u8]> = target.split(|byte| *byte == b'/').filter(|s| !s.is_empty() && *s != b".").collect();
        steps.iter().rev().for_each(|step| pending.push_front(step.to_vec()));
        Ok(())
    }
}

fn directory_flags() -> OFlags {
    OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC
}

/// Removes an entry, recursively if it is a directory. A missing entry is not an error.
pub(super) fn remove_entry_recursively(directory: BorrowedFd<'_>, name: &[u8]) -> Result<(), Errno> {
    // Only the check for mount points fails without an error number.
    skep_common::files::remove_tree_at(directory, OsStr::from_bytes(name))
        .map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::BUSY))
}

/// Whether a name is an overlayfs whiteout: a character device 0:0.
pub(super) fn is_whiteout(directory: BorrowedFd<'_>, name: &[u8]) -> bool {
    fs::statat(directory, name, AtFlags::SYMLINK_NOFOLLOW)
        .is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::CharacterDevice && stat.st_rdev == 0)
}
