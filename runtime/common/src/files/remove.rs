//! Recursive deletion, for all of skep. It never enters a mount and never follows a symbolic link.
//!
//! Entries are opened by name in an open directory, so replacing one during the deletion cannot redirect it outside the tree. Only the
//! current directory stays open, so neither descriptors nor the stack limit the depth.

use std::ffi::{OsStr, OsString};
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::dir::Dir;
use nix::errno::Errno;
use nix::fcntl::{OFlag, open};
use nix::sys::stat::{Mode, SFlag, fstat};
use nix::unistd::{UnlinkatFlags, unlinkat};

use super::mounts::open_unless_mounted;
use super::{FileError, parent_of};

/// How many times removal is attempted while another process changes the tree.
const REMOVAL_ATTEMPTS: u32 = 100;

/// Removes a directory tree, or a symbolic link in its place. A missing one is not an error.
///
/// # Errors
/// The path is another type of file, or as [`remove_tree_at`].
pub fn remove_tree(path: &Path) -> Result<(), FileError> {
    let remove_path = || {
        let file_type = path.symlink_metadata()?.file_type();
        if !file_type.is_dir() && !file_type.is_symlink() {
            return Err(Errno::ENOTDIR.into());
        }
        let parent = open(parent_of(path), OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC, Mode::empty())?;
        remove_with_retries(parent.as_fd(), parent_of(path), path.file_name().unwrap_or_default())
    };
    ignore_missing(remove_path()).map_err(FileError::context("remove", path))
}

/// Removes the entry `name` of a directory, with everything below it. A missing entry is not an error.
///
/// # Errors
/// Something cannot be removed. The removal stops at a mount point, also at `name` itself, with a `ResourceBusy` error that names it.
/// To refuse before anything is deleted, call [`check_no_mounts_at`] or [`mounts_in_tree`](super::mounts_in_tree) first.
pub fn remove_tree_at(parent: BorrowedFd<'_>, name: &OsStr) -> io::Result<()> {
    remove_with_retries(parent, Path::new(""), name)
}

/// Walks the tree that [`remove_tree_at`] would remove, and deletes nothing. Unlike the mount table, the walk also finds the mounts of
/// another namespace, if `parent` was opened there.
///
/// # Errors
/// The tree cannot be read, or has a mount point (`ResourceBusy`).
pub fn check_no_mounts_at(parent: BorrowedFd<'_>, name: &OsStr) -> io::Result<()> {
    Removal { is_dry_run: true, ..Removal::new(parent, Path::new("")) }.run(name)
}

/// Removes a tree, and retries if a directory is not empty. A process that waits for a lock can recreate its lock file in a directory that
/// is being emptied.
fn remove_with_retries(parent: BorrowedFd<'_>, parent_path: &Path, name: &OsStr) -> io::Result<()> {
    if Path::new(name).file_name() != Some(name) {
        return Err(Errno::EINVAL.into());
    }
    for _ in 0..REMOVAL_ATTEMPTS {
        match Removal::new(parent, parent_path).run(name) {
            Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => std::thread::sleep(Duration::from_millis(1)),
            remove_result => return remove_result,
        }
    }
    Err(Errno::ENOTEMPTY.into())
}

/// A directory that is being emptied.
struct Level {
    name: OsString,
    /// Device and inode number.
    identity: (u64, u64),
    remaining: Vec<OsString>,
}

/// One attempt to remove a tree.
struct Removal<'a> {
    parent: BorrowedFd<'a>,
    /// The path of the parent directory, for error messages.
    parent_path: &'a Path,
    levels: Vec<Level>,
    /// The innermost open directory of the traversal.
    current: Option<OwnedFd>,
    is_dry_run: bool,
}

impl<'a> Removal<'a> {
    fn new(parent: BorrowedFd<'a>, parent_path: &'a Path) -> Self {
        Self { parent, parent_path, levels: Vec::new(), current: None, is_dry_run: false }
    }

    fn run(mut self, name: &OsStr) -> io::Result<()> {
        ignore_missing(self.unlink_or_enter(name))?;
        while let Some(level) = self.levels.last_mut() {
            match level.remaining.pop() {
                Some(name) => ignore_missing(self.unlink_or_enter(&name))?,
                None => self.leave_and_remove()?,
            }
        }
        Ok(())
    }

    fn directory(&self) -> BorrowedFd<'_> {
        self.current.as_ref().map_or(self.parent, AsFd::as_fd)
    }

    fn unlink_or_enter(&mut self, name: &OsStr) -> io::Result<()> {
        // Check files for mounts too, because unlink(2) refuses only the mount points of the caller's mount namespace.
        let entry = open_unless_mounted(self.directory(), name)?.ok_or_else(|| self.mount_error(name))?;
        let status = fstat(&entry)?;
        if status.st_mode & SFlag::S_IFMT.bits() != SFlag::S_IFDIR.bits() {
            // Close the entry first, because NFS renames an open file instead of removing it.
            drop(entry);
            return self.unlink(name, UnlinkatFlags::NoRemoveDir);
        }
        let mut remaining_entries = Vec::new();
        for child in Dir::openat(&entry, ".", OFlag::O_DIRECTORY | OFlag::O_CLOEXEC, Mode::empty())? {
            match child?.file_name().to_bytes() {
                b"." | b".." => {}
                child => remaining_entries.push(OsStr::from_bytes(child).to_owned()),
            }
        }
        self.levels.push(Level {
            name: name.to_owned(),
            identity: (status.st_dev, status.st_ino),
            remaining: remaining_entries,
        });
        self.current = Some(entry);
        Ok(())
    }

    fn leave_and_remove(&mut self) -> io::Result<()> {
        let Some(emptied_dir) = self.levels.pop() else { return Ok(()) };
        self.current = self.levels.last().map(|level| self.reopen_parent(level)).transpose()?;
        ignore_missing(self.unlink(&emptied_dir.name, UnlinkatFlags::RemoveDir))
    }

    fn unlink(&self, name: &OsStr, flags: UnlinkatFlags) -> io::Result<()> {
        if self.is_dry_run { Ok(()) } else { Ok(unlinkat(self.directory(), name, flags)?) }
    }

    /// Opens `..`. If that is no longer the directory of `parent_level`, because of a rename or a new mount, returns `ENOTEMPTY` to trigger
    /// a retry.
    fn reopen_parent(&self, parent_level: &Level) -> io::Result<OwnedFd> {
        match open_unless_mounted(self.directory(), OsStr::new("..")) {
            Ok(Some(parent)) if fstat(&parent).map(|stat| (stat.st_dev, stat.st_ino))? == parent_level.identity => {
                Ok(parent)
            }
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => Err(Errno::ENOTEMPTY.into()),
        }
    }

    fn mount_error(&self, name: &OsStr) -> io::Error {
        let relative_path: PathBuf = self.levels.iter().map(|level| &*level.name).chain([name]).collect();
        let path = self.parent_path.join(relative_path);
        io::Error::new(ErrorKind::ResourceBusy, format!("{} is a mount point: unmount it first", path.display()))
    }
}

fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs::{self, File};
    use std::os::unix::fs::symlink;

    use nix::mount::{MsFlags, mount, umount};
    use nix::sched::{CloneFlags, unshare};

    use super::super::mounts::{mounts_in_tree, open_and_compare_mount_ids};
    use super::*;

    /// Runs `test` in a private mount namespace, with a tree that has `a/b` and a directory outside it whose `file` must survive.
    fn with_tree(test: impl FnOnce(&Path, &Path) + Send) {
        let directory = tempfile::tempdir_in("/dev/shm").unwrap();
        let [tree, outside] = ["tree", "tree2"].map(|name| directory.path().join(name));
        fs::create_dir_all(tree.join("a/b")).unwrap();
        fs::create_dir(&outside).unwrap();
        fs::write(outside.join("file"), "kept").unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                unshare(CloneFlags::CLONE_NEWNS).unwrap();
                mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>).unwrap();
                test(&tree, &outside);
            });
        });
        assert_eq!(fs::read_to_string(outside.join("file")).unwrap(), "kept");
    }

    fn bind(source: &Path, target: &Path) {
        mount(Some(source), target, None::<&str>, MsFlags::MS_BIND, None::<&str>).unwrap();
    }

    #[test]
    fn remove_tree_stops_at_bind_mounts_of_the_same_file_system() {
        let odd_name = OsStr::from_bytes(b"tree/a/x 1\n\\\xff");
        for (target, source) in [(OsStr::new("tree"), "."), (OsStr::new("tree/a/b"), "."), (odd_name, "file")] {
            with_tree(|tree, outside| {
                fs::write(tree.with_file_name(odd_name), "").unwrap();
                let point = tree.with_file_name(target);
                let parent = File::open(point.parent().unwrap()).unwrap();
                let open_on_old_kernel = || open_and_compare_mount_ids(parent.as_fd(), point.file_name().unwrap());
                assert!(open_on_old_kernel().unwrap().is_some());
                bind(outside, outside);
                bind(&outside.join(source), &point);
                assert!(open_on_old_kernel().unwrap().is_none());
                assert_eq!(mounts_in_tree(tree).unwrap(), [point.as_path()]);
                let error = remove_tree(tree).unwrap_err().source.to_string();
                assert_eq!(error, format!("{} is a mount point: unmount it first", point.display()));
                umount(&point).unwrap();
                remove_tree(tree).unwrap();
                assert!(!tree.exists());
            });
        }
    }

    #[test]
    fn remove_tree_follows_no_symlinks_and_rejects_dot_names() {
        with_tree(|tree, outside| {
            for name in ["", ".", "..", "../tree2", "a/"] {
                remove_tree_at(File::open(tree).unwrap().as_fd(), name.as_ref()).unwrap_err();
            }
            symlink(outside, tree.join("a/link")).unwrap();
            remove_tree(tree).unwrap();
            symlink(outside, tree).unwrap();
            remove_tree(&tree.join("")).unwrap();
            assert!(!tree.is_symlink());
        });
    }

    #[test]
    fn tree_removal_does_not_escape_after_concurrent_rename_or_mount() {
        for is_rename in [true, false] {
            with_tree(|tree, outside| {
                let parent = File::open(tree).unwrap();
                let mut removal = Removal::new(parent.as_fd(), tree);
                removal.unlink_or_enter("a".as_ref()).unwrap();
                removal.unlink_or_enter("b".as_ref()).unwrap();
                match is_rename {
                    true => fs::rename(tree.join("a/b"), outside.join("b")).unwrap(),
                    false => bind(outside, &tree.join("a")),
                }
                assert_eq!(removal.leave_and_remove().unwrap_err().kind(), ErrorKind::DirectoryNotEmpty);
            });
        }
    }

    #[test]
    fn remove_tree_has_no_depth_limit() {
        with_tree(|tree, _| {
            let mut directory = OwnedFd::from(File::open(tree).unwrap());
            for _ in 0..30_000 {
                nix::sys::stat::mkdirat(&directory, "d", Mode::S_IRWXU).unwrap();
                directory = open_unless_mounted(directory.as_fd(), "d".as_ref()).unwrap().unwrap();
            }
            drop(directory);
            remove_tree(tree).unwrap();
            assert!(!tree.exists());
        });
    }

    #[test]
    fn tree_removal_succeeds_while_lock_files_are_being_created() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("container");
        fs::create_dir(&path).unwrap();
        let lock = path.join("lock");
        let maker = std::thread::spawn(move || while File::create(&lock).is_ok() {});
        remove_tree(&path).unwrap();
        maker.join().unwrap();
        assert!(!path.exists());
        remove_tree(&path).unwrap();
    }
}
