//! Resolves untrusted paths below a root directory, safe against path traversal, symlink escapes and races.
//!
//! A container may own every file below the root, and may change them during the resolution. The kernel therefore never gets
//! a whole path. Each component is one openat(2) with `O_NOFOLLOW`, symlinks are read and resolved here, and `..` returns to the
//! descriptor of the previous directory, wherever the current one has been moved. This needs neither openat2(2) nor /proc.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use rustix::fs::{self, AtFlags, FileType, Mode, OFlags};
use rustix::io::Errno;

/// The kernel's own limit for the symlinks in one path.
const LINKS_MAX: usize = 40;
/// The maximum number of attempts to open one path component. A retry is needed when another process creates, removes or replaces the
/// component between two system calls.
const ATTEMPTS_MAX: usize = 16;
const DIRECTORY_MODE: Mode = Mode::from_raw_mode(0o755);
const NO_FOLLOW: OFlags = OFlags::NOFOLLOW.union(OFlags::CLOEXEC);

/// How symlinks are treated during resolution. Under every policy, the resolved path stays below the root.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Links {
    /// As in a chroot (`RESOLVE_IN_ROOT`): an absolute target starts at the root, and `..` stops there.
    Follow,
    /// Like `Follow`, but `..` in the root is an error.
    FollowUnlessAboveRoot,
    /// An absolute target is an error, and so is `..` in the root (`RESOLVE_BENEATH`).
    Beneath,
    /// Any symlink is an error (`RESOLVE_NO_SYMLINKS`).
    Refuse,
}

/// What to create if the path does not exist. Missing parents become directories.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Missing {
    /// Return an error if the path does not exist, instead of creating it.
    Fail,
    /// A directory with mode 0755, less the umask.
    MakeDirectory,
    /// An empty file with mode 0644, less the umask.
    MakeFile,
}

/// Why a path could not be resolved.
#[derive(Debug)]
pub enum ResolveError {
    /// The path leaves the root in a way that the policy forbids.
    Escape,
    /// This component is a symlink, and the policy or the limit of 40 forbids following it.
    Symlink(String),
    /// This component is neither a directory nor a symlink to one.
    NotDirectory(String),
    /// A component does not exist.
    NotFound,
    /// The path is deeper than the [`Cursor`] allows.
    TooDeep,
    /// A system call failed for another reason.
    Io(io::Error),
}

impl From<Errno> for ResolveError {
    fn from(errno: Errno) -> Self {
        Self::Io(errno.into())
    }
}

impl From<ResolveError> for io::Error {
    fn from(error: ResolveError) -> Self {
        match error {
            // Docker uses this message when a volume's subpath escapes the volume.
            ResolveError::Escape => {
                Self::new(io::ErrorKind::InvalidInput, "path concatenation escapes the base directory")
            }
            ResolveError::Symlink(_) => Errno::LOOP.into(),
            ResolveError::NotDirectory(_) => Errno::NOTDIR.into(),
            ResolveError::NotFound => Errno::NOENT.into(),
            ResolveError::TooDeep => Errno::NAMETOOLONG.into(),
            ResolveError::Io(error) => error,
        }
    }
}

/// Opens `path` below `root` with `O_PATH`. A leading slash is ignored, and the policy also applies to the last component.
///
/// # Errors
/// See [`ResolveError`].
pub fn resolve(
    root: BorrowedFd<'_>,
    path: &[u8],
    symlink_policy: Links,
    missing_policy: Missing,
) -> Result<OwnedFd, ResolveError> {
    let mut resolver = Resolver::new(symlink_policy, Access::Path, usize::MAX);
    resolver.descend(root, components(path), missing_policy)?;
    match resolver.descriptors.pop() {
        Some(file) => Ok(file.into()),
        None => root.try_clone_to_owned().map_err(ResolveError::Io),
    }
}

/// A path for system calls that reject `O_PATH` descriptors. It resolves to the inode itself, even if that is a symlink.
pub fn descriptor_path(fd: &impl AsFd) -> String {
    format!("/proc/self/fd/{}", fd.as_fd().as_raw_fd())
}

/// Opens many directories below one root. The last path stays open, so a neighbouring entry of an archive costs no system call.
///
/// The caller may remove entries of the directory that was returned last, but not that directory or its ancestors.
#[derive(Debug)]
pub struct Cursor {
    root: File,
    resolver: Resolver,
}

impl Cursor {
    /// Creates a cursor for opening directories below `root`, at most `depth_max` levels deep. The cursor keeps a file descriptor open for
    /// each directory of its current path. With [`Links::Refuse`] it keeps only the deepest one, and rejects `..` components.
    pub fn new(root: File, symlink_policy: Links, depth_max: usize) -> Self {
        let resolver = Resolver::new(symlink_policy, Access::ReadDirectory, depth_max);
        Self { root, resolver: Resolver { keeps_ancestors: symlink_policy != Links::Refuse, ..resolver } }
    }

    /// The root directory.
    pub fn root(&self) -> BorrowedFd<'_> {
        self.root.as_fd()
    }

    /// The symlink-free path of the directory that was returned last, with a slash after each component.
    pub fn current_path(&self) -> Vec<u8> {
        self.resolver.names.iter().flat_map(|name| name.iter().chain(b"/")).copied().collect()
    }

    /// Opens a directory for reading. With `create_missing`, missing ones are created with mode 0755, regardless of the umask.
    ///
    /// # Errors
    /// See [`ResolveError`].
    pub fn open_directory(&mut self, path: &[u8], create_missing: bool) -> Result<&File, ResolveError> {
        let resolver = &mut self.resolver;
        let path: Vec<&[u8]> = components(path).collect();
        let shared_depth =
            path.iter().zip(&resolver.names).take_while(|(name, open_name)| **name == open_name.as_slice()).count();
        let reused_depth =
            if resolver.keeps_ancestors || shared_depth == resolver.names.len() { shared_depth } else { 0 };
        resolver.truncate(reused_depth);
        let missing_policy = if create_missing { Missing::MakeDirectory } else { Missing::Fail };
        let resolve_result = resolver.descend(self.root.as_fd(), path[reused_depth..].iter().copied(), missing_policy);
        // The lookup may have failed because a directory that is still open was removed, so resolve the next path from the root.
        resolve_result.inspect_err(|_| resolver.truncate(0))?;
        Ok(resolver.descriptors.last().unwrap_or(&self.root))
    }
}

/// How the components of a path are opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Access {
    /// Open components with `O_PATH`. The last one may have any file type.
    Path,
    /// Open components for reading. All must be directories.
    ReadDirectory,
}

enum Component {
    Opened(OwnedFd),
    Symlink(Vec<u8>),
}

/// The state of a path resolution: the current directory below the root, and the rules for opening further components.
#[derive(Debug)]
struct Resolver {
    links: Links,
    access: Access,
    depth_max: usize,
    keeps_ancestors: bool,
    /// The path from the root. It contains no symlink.
    names: Vec<Vec<u8>>,
    /// An open descriptor for each entry of `names`, or only for the last one if `keeps_ancestors` is false.
    descriptors: Vec<File>,
}

impl Resolver {
    fn new(links: Links, access: Access, depth_max: usize) -> Self {
        Self { links, access, depth_max, keeps_ancestors: true, names: Vec::new(), descriptors: Vec::new() }
    }

    fn truncate(&mut self, depth: usize) {
        self.names.truncate(depth);
        self.descriptors.truncate(depth);
    }

    fn descend<'a>(
        &mut self,
        root: BorrowedFd<'_>,
        path: impl DoubleEndedIterator<Item = &'a [u8]>,
        if_missing: Missing,
    ) -> Result<(), ResolveError> {
        let mut pending_components: Vec<Vec<u8>> = path.rev().map(<[u8]>::to_vec).collect();
        let mut links_left = if self.links == Links::Refuse { 0 } else { LINKS_MAX };
        while let Some(name) = pending_components.pop() {
            if name == b".." {
                let stops_at_root = matches!(self.links, Links::Follow | Links::Refuse);
                if !self.keeps_ancestors || (self.names.is_empty() && !stops_at_root) {
                    return Err(ResolveError::Escape);
                }
                self.truncate(self.names.len().saturating_sub(1));
                continue;
            }
            let directory = self.descriptors.last().map_or(root, AsFd::as_fd);
            match self.open_component(directory, &name, pending_components.is_empty(), if_missing)? {
                Component::Opened(_) if self.names.len() == self.depth_max => return Err(ResolveError::TooDeep),
                Component::Opened(fd) => {
                    if !self.keeps_ancestors {
                        self.descriptors.clear();
                    }
                    self.descriptors.push(fd.into());
                    self.names.push(name);
                }
                Component::Symlink(target) => {
                    links_left = links_left.checked_sub(1).ok_or_else(|| ResolveError::Symlink(lossy(&name)))?;
                    if target.starts_with(b"/") {
                        if self.links == Links::Beneath {
                            return Err(ResolveError::Escape);
                        }
                        self.truncate(0);
                    }
                    pending_components.extend(components(&target).rev().map(<[u8]>::to_vec));
                }
            }
        }
        Ok(())
    }

    fn open_component(
        &self,
        directory: BorrowedFd<'_>,
        name: &[u8],
        is_last_component: bool,
        if_missing: Missing,
    ) -> Result<Component, ResolveError> {
        let flags = match self.access {
            Access::Path if is_last_component => OFlags::PATH,
            Access::Path => OFlags::PATH | OFlags::DIRECTORY,
            Access::ReadDirectory => OFlags::RDONLY | OFlags::DIRECTORY,
        };
        let mut was_created = false;
        for _ in 0..ATTEMPTS_MAX {
            match fs::openat(directory, name, flags | NO_FOLLOW, Mode::empty()) {
                Ok(fd) => {
                    // `O_PATH` without `O_DIRECTORY` opens a symlink itself.
                    if flags == OFlags::PATH && FileType::from_raw_mode(fs::fstat(&fd)?.st_mode) == FileType::Symlink {
                        return Ok(Component::Symlink(fs::readlinkat(&fd, "", Vec::new())?.into_bytes()));
                    }
                    if was_created && self.access == Access::ReadDirectory {
                        fs::fchmod(&fd, DIRECTORY_MODE)?;
                    }
                    return Ok(Component::Opened(fd));
                }
                Err(Errno::NOTDIR | Errno::LOOP) => {
                    if let Some(target) = read_symlink(directory, name)? {
                        return Ok(Component::Symlink(target));
                    }
                }
                Err(Errno::NOENT) if if_missing == Missing::Fail => return Err(ResolveError::NotFound),
                Err(Errno::NOENT) => {
                    was_created = create_entry(directory, name, is_last_component && if_missing == Missing::MakeFile)?
                }
                Err(errno) => return Err(errno.into()),
            }
        }
        Err(Errno::AGAIN.into())
    }
}

/// Reads a component that was not a directory. Returns `None` if another process has replaced or removed it since.
fn read_symlink(directory: BorrowedFd<'_>, name: &[u8]) -> Result<Option<Vec<u8>>, ResolveError> {
    let status = match fs::readlinkat(directory, name, Vec::new()) {
        Ok(target) => return Ok(Some(target.into_bytes())),
        Err(Errno::INVAL) => fs::statat(directory, name, AtFlags::SYMLINK_NOFOLLOW),
        Err(Errno::NOENT) if fs::statat(directory, name, AtFlags::SYMLINK_NOFOLLOW).is_err() => return Ok(None),
        // A link in /proc exists but cannot be read once its process has exited.
        Err(Errno::NOENT) => return Err(ResolveError::NotFound),
        Err(errno) => return Err(errno.into()),
    };
    match status.map(|status| FileType::from_raw_mode(status.st_mode)) {
        Ok(FileType::Directory | FileType::Symlink) | Err(Errno::NOENT) => Ok(None),
        Ok(_) => Err(ResolveError::NotDirectory(lossy(name))),
        Err(errno) => Err(errno.into()),
    }
}

/// Returns false if another process created the entry first.
fn create_entry(directory: BorrowedFd<'_>, name: &[u8], is_file: bool) -> Result<bool, Errno> {
    let create_result = if is_file {
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | NO_FOLLOW;
        fs::openat(directory, name, flags, Mode::from_raw_mode(0o644)).map(drop)
    } else {
        fs::mkdirat(directory, name, DIRECTORY_MODE)
    };
    match create_result {
        Err(Errno::EXIST) => Ok(false),
        create_result => create_result.map(|()| true),
    }
}

fn components(path: &[u8]) -> impl DoubleEndedIterator<Item = &[u8]> {
    path.split(|byte| *byte == b'/').filter(|name| !matches!(*name, b"" | b"."))
}

fn lossy(name: &[u8]) -> String {
    String::from_utf8_lossy(name).into_owned()
}

#[cfg(test)]
mod tests;
