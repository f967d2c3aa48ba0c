//! A container's root directory, seen from outside.
//!
//! Paths inside the container's root directory are resolved by [`skep_common::confined`], which returns an open file descriptor. Mounts
//! target that descriptor instead of a path.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use nix::fcntl::{OFlag, open};
use nix::sys::stat::{FileStat, Mode, SFlag};
use skep_common::confined;
pub(crate) use skep_common::confined::{Links, Missing, descriptor_path};

use super::subids::OwnIds;

/// A container's root directory, opened from outside the container.
#[derive(Debug)]
pub(crate) struct Root {
    fd: OwnedFd,
    /// The ID mapping of file owners, if this process sees other IDs than the container does.
    pub(crate) ids: Option<OwnIds>,
}

impl Root {
    /// Opens the container's root directory by its host path, which is trusted.
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        Ok(Self::from_fd(open(path, flags, Mode::empty())?))
    }

    /// Wraps a root directory that is already open.
    pub(crate) fn from_fd(fd: OwnedFd) -> Self {
        Self { fd, ids: None }
    }

    /// Sets the user namespace's UID and GID mapping. It is needed when the calling process sees different file owner IDs than the
    /// container does.
    pub(crate) fn with_id_map(self, ids: Option<OwnIds>) -> Self {
        Self { ids, ..self }
    }

    /// Duplicates the handle.
    pub(crate) fn try_clone(&self) -> io::Result<Self> {
        Ok(Self { fd: self.fd.try_clone()?, ids: self.ids })
    }

    /// Walks to `path` and returns it opened with O_PATH.
    pub(crate) fn resolve_path(&self, path: &str, links: Links, on_missing_path: Missing) -> io::Result<OwnedFd> {
        Ok(confined::resolve(self.fd.as_fd(), path.as_bytes(), links, on_missing_path)?)
    }

    /// The real path of `resolved_fd` relative to this root, with all links resolved.
    pub(crate) fn real_path_in_root(&self, resolved_fd: &OwnedFd) -> io::Result<PathBuf> {
        let root = std::fs::read_link(descriptor_path(&self.fd))?;
        let path = std::fs::read_link(descriptor_path(resolved_fd))?;
        let relative_path =
            path.strip_prefix(root).map_err(|_| io::Error::other("it was moved out of the container"))?;
        Ok(Path::new("/").join(relative_path))
    }
}

/// The file type in a stat result, such as `S_IFDIR`.
pub(crate) fn file_type_of(status: &FileStat) -> SFlag {
    SFlag::from_bits_truncate(status.st_mode) & SFlag::S_IFMT
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::fs;
    use std::os::unix::fs::symlink;

    fn seen(root: &Root, path: &str, links: Links, missing: Missing) -> io::Result<String> {
        let fd = root.resolve_path(path, links, missing)?;
        Ok(fs::read_link(descriptor_path(&fd))?.display().to_string())
    }

    fn fixture() -> (tempfile::TempDir, Root, String) {
        let directory = tempfile::tempdir().unwrap();
        let base = directory.path().join("root");
        fs::create_dir_all(base.join("a/b")).unwrap();
        fs::create_dir(base.join("run")).unwrap();
        fs::create_dir(base.join("var")).unwrap();
        symlink("/run", base.join("var/run")).unwrap();
        symlink("../../../../../..", base.join("a/up")).unwrap();
        symlink("loop", base.join("loop")).unwrap();
        fs::write(base.join("file"), "").unwrap();
        let root = Root::open(&base).unwrap();
        let name = base.display().to_string();
        (directory, root, name)
    }

    #[test]
    fn path_walk_keeps_symlinks_and_dot_dot_inside_container_root() {
        let (_directory, root, base) = fixture();
        let check = |path: &str, expected: &str| {
            let found = seen(&root, path, Links::Follow, Missing::Fail).unwrap();
            assert_eq!(found, format!("{base}{expected}"), "{path}");
        };
        check("/a/b", "/a/b");
        check("/../../../a", "/a");
        check("/a/up/a/b", "/a/b");
        check("/var/run", "/run");
        check("/a/./b//..", "/a");
        check("/", "");
    }

    #[test]
    fn real_path_in_container_root_has_symlinks_resolved() {
        let (_directory, root, _) = fixture();
        let path = |path: &str| {
            root.real_path_in_root(&root.resolve_path(path, Links::Follow, Missing::Fail).unwrap()).unwrap()
        };
        assert_eq!(path("/var/run"), Path::new("/run"));
        assert_eq!(path("/a/up"), Path::new("/"));
    }

    #[test]
    fn path_walk_creates_missing_components_through_symlinks() {
        let (_directory, root, base) = fixture();
        let created = seen(&root, "/var/run/x/y", Links::Follow, Missing::MakeFile).unwrap();
        assert_eq!(created, format!("{base}/run/x/y"));
        assert!(fs::metadata(created).unwrap().is_file());
        let created = seen(&root, "/n/e/w", Links::Follow, Missing::MakeDirectory).unwrap();
        assert!(fs::metadata(created).unwrap().is_dir());
    }

    #[test]
    fn path_walk_fails_with_eloop_enotdir_or_enoent() {
        let (_directory, root, _) = fixture();
        let kind = |path: &str, links| seen(&root, path, links, Missing::Fail).unwrap_err();
        assert_eq!(kind("/loop", Links::Follow).raw_os_error(), Some(libc::ELOOP));
        assert_eq!(kind("/var/run", Links::Refuse).raw_os_error(), Some(libc::ELOOP));
        assert_eq!(kind("/file/x", Links::Follow).raw_os_error(), Some(libc::ENOTDIR));
        assert_eq!(kind("/none", Links::Follow).raw_os_error(), Some(libc::ENOENT));
    }
}
