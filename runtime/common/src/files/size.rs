//! Measures the disk usage of a directory that another process may be changing concurrently.
//!
//! Used for directories that containers write to: upper directories and volumes. A container may replace any entry with a symlink or a
//! mount at any moment. So no path below the directory is passed to the kernel: each directory is opened by name relative to its open
//! parent, never through a symlink, and other file systems are not counted, as with `du -x`. Few descriptors are open at any depth: the
//! walk returns through `..`, if that is still the directory it came from.

use std::collections::HashSet;
use std::ffi::{CStr, CString};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

use nix::dir::Dir;
use nix::fcntl::{AtFlags, OFlag, open, openat};
use nix::sys::stat::{FileStat, Mode, SFlag, fstat, fstatat};

/// The block size in which stat(2) counts, regardless of the file system's block size.
const STAT_BLOCK_BYTES: u64 = 512;

/// The size of a directory tree.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DirectorySize {
    /// Bytes that can be read from the tree's regular files, holes included.
    pub content_bytes: u64,
    /// Bytes that the tree's files take on the disk.
    pub disk_bytes: u64,
}

/// The size of a directory tree, within one file system. Hard-linked files count once. Files that are unreadable, or
/// are removed or moved meanwhile, may be skipped.
pub fn directory_size(directory: &Path) -> DirectorySize {
    let root_fd = open(directory, OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC, Mode::empty());
    let Ok((root_fd, stat)) = root_fd.and_then(|root_fd| fstat(&root_fd).map(|stat| (root_fd, stat))) else {
        return DirectorySize::default();
    };
    let mut counter = SizeCounter { device: stat.st_dev, linked: HashSet::new(), size: DirectorySize::default() };
    counter.measure_directory_tree(&root_fd, stat.st_ino);
    counter.size
}

/// A directory on the traversal stack.
struct Level {
    inode: u64,
    /// Names of this directory's subdirectories that are still to be visited.
    waiting: Vec<CString>,
}

struct SizeCounter {
    /// The device of the file system being measured.
    device: u64,
    /// Hard-linked files that were already counted.
    linked: HashSet<u64>,
    size: DirectorySize,
}

impl SizeCounter {
    fn measure_directory_tree(&mut self, root_fd: &OwnedFd, inode: u64) {
        let mut directory_stack = vec![Level { inode, waiting: self.measure_directory_entries(root_fd.as_fd()) }];
        // The current directory; `None` while the walk is at `root_fd`.
        let mut current_dir_fd: Option<OwnedFd> = None;
        while let Some(level) = directory_stack.last_mut() {
            let dir_fd = current_dir_fd.as_ref().unwrap_or(root_fd).as_fd();
            if let Some(name) = level.waiting.pop() {
                if let Some((child_fd, inode)) = self.open_on_same_device(dir_fd, &name) {
                    directory_stack.push(Level { inode, waiting: self.measure_directory_entries(child_fd.as_fd()) });
                    current_dir_fd = Some(child_fd);
                }
                continue;
            }
            directory_stack.pop();
            current_dir_fd = match directory_stack.as_slice() {
                [] | [_] => None,
                [.., parent] => match self.open_on_same_device(dir_fd, c"..") {
                    Some((parent_fd, inode)) if inode == parent.inode => Some(parent_fd),
                    // The directory was moved during the walk; resume from the top.
                    _ => {
                        directory_stack.truncate(1);
                        None
                    }
                },
            };
        }
    }

    /// Opens a subdirectory by name, if it is on the same file system.
    fn open_on_same_device(&self, directory: BorrowedFd<'_>, name: &CStr) -> Option<(OwnedFd, u64)> {
        let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        let subdirectory_fd = openat(directory, name, flags, Mode::empty()).ok()?;
        let status = fstat(&subdirectory_fd).ok()?;
        (status.st_dev == self.device).then_some((subdirectory_fd, status.st_ino))
    }

    /// Counts the files in a directory. Returns the names of the directories in it.
    fn measure_directory_entries(&mut self, directory: BorrowedFd<'_>) -> Vec<CString> {
        let mut subdirectories = Vec::new();
        let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        let Ok(mut dir_stream) = Dir::openat(directory, c".", flags, Mode::empty()) else { return subdirectories };
        for entry in dir_stream.iter().map_while(Result::ok) {
            let name = entry.file_name();
            let Ok(status) = fstatat(directory, name, AtFlags::AT_SYMLINK_NOFOLLOW) else { continue };
            match SFlag::from_bits_truncate(status.st_mode) & SFlag::S_IFMT {
                _ if status.st_dev != self.device => {}
                SFlag::S_IFDIR if matches!(name.to_bytes(), b"." | b"..") => {}
                SFlag::S_IFDIR => subdirectories.push(name.to_owned()),
                file_type => self.add_file_size(&status, file_type == SFlag::S_IFREG),
            }
        }
        subdirectories
    }

    fn add_file_size(&mut self, status: &FileStat, is_regular_file: bool) {
        if status.st_nlink > 1 && !self.linked.insert(status.st_ino) {
            return;
        }
        self.size.disk_bytes += status.st_blocks.unsigned_abs() * STAT_BLOCK_BYTES;
        if is_regular_file {
            self.size.content_bytes += status.st_size.unsigned_abs();
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs::{self, File};
    use std::os::unix::fs::symlink;
    use std::sync::atomic::{AtomicBool, Ordering};

    use nix::mount::{MsFlags, mount};
    use nix::sched::{CloneFlags, unshare};
    use nix::sys::stat::mkdirat;

    use super::*;

    #[test]
    fn directory_size_counts_hard_links_once_and_holes_as_no_disk_usage() {
        let directory = tempfile::tempdir().unwrap();
        let inner = directory.path().join("inner");
        fs::create_dir(&inner).unwrap();
        fs::write(inner.join("a"), vec![1; 5000]).unwrap();
        fs::hard_link(inner.join("a"), directory.path().join("b")).unwrap();
        File::create(directory.path().join("sparse")).unwrap().set_len(1 << 20).unwrap();
        symlink("/etc", directory.path().join("link")).unwrap();
        let size = directory_size(directory.path());
        assert_eq!(size.content_bytes, 5000 + (1 << 20));
        assert!(size.disk_bytes < 1 << 20, "{size:?}");
        assert_eq!(directory_size(Path::new("/nonexistent")), DirectorySize::default());
    }

    #[test]
    fn directory_size_does_not_follow_symlink_swapped_in_for_directory() {
        let directory = tempfile::tempdir().unwrap();
        let [host, volume] = ["host", "volume"].map(|name| directory.path().join(name));
        fs::create_dir_all(host.join("inner")).unwrap();
        fs::write(host.join("inner/file"), vec![1; 5000]).unwrap();
        fs::create_dir_all(volume.join("sub")).unwrap();
        let done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !done.load(Ordering::Relaxed) {
                    fs::rename(volume.join("sub"), volume.join("aside")).unwrap();
                    symlink(&host, volume.join("sub")).unwrap();
                    fs::remove_file(volume.join("sub")).unwrap();
                    fs::rename(volume.join("aside"), volume.join("sub")).unwrap();
                }
            });
            let counted = (0..5000).map(|_| directory_size(&volume).content_bytes).max();
            done.store(true, Ordering::Relaxed);
            assert_eq!(counted, Some(0), "files of the host were counted");
        });
    }

    #[test]
    fn directory_size_excludes_nested_mounts() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().to_owned();
        let counted = std::thread::spawn(move || {
            let none = None::<&str>;
            unshare(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_FS).unwrap();
            mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
            fs::create_dir(path.join("mounted")).unwrap();
            mount(Some("tmpfs"), &path.join("mounted"), Some("tmpfs"), MsFlags::empty(), none).unwrap();
            fs::write(path.join("mounted/file"), vec![1; 5000]).unwrap();
            fs::write(path.join("file"), vec![1; 10]).unwrap();
            directory_size(&path).content_bytes
        });
        assert_eq!(counted.join().unwrap(), 10);
    }

    #[test]
    fn directory_size_handles_trees_deeper_than_path_max() {
        const DEPTH: u64 = 300;
        let directory = tempfile::tempdir().unwrap();
        let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        let mut current = open(directory.path(), flags, Mode::empty()).unwrap();
        for _ in 0..DEPTH {
            let name = "a_name_that_makes_the_path_longer_than_the_kernel_takes";
            let create = |name: &str| mkdirat(&current, name, Mode::S_IRWXU).unwrap();
            [name, "beside"].into_iter().for_each(create);
            let sibling = openat(&current, "beside", flags, Mode::empty()).unwrap();
            let file = openat(&sibling, "file", OFlag::O_CREAT | OFlag::O_WRONLY | OFlag::O_CLOEXEC, Mode::S_IRUSR);
            File::from(file.unwrap()).set_len(1).unwrap();
            current = openat(&current, name, flags, Mode::empty()).unwrap();
        }
        assert_eq!(directory_size(directory.path()).content_bytes, DEPTH);
    }
}
