//! Stats a path in a container.

use std::ffi::CString;
use std::io;

use jiff::Timestamp;
use nix::fcntl::{AtFlags, readlinkat};
use nix::sys::stat::{SFlag, fstat, fstatat};

use super::{SplitPath, open_following_links};
use crate::kernel::walk::{Links, Missing, Root, file_type_of};

/// A file of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PathStatus {
    /// The file name; `/` for the root, and `.` if a directory's contents were requested.
    pub name: String,
    /// The size in bytes.
    pub size: i64,
    /// The file type and permissions, see inode(7).
    pub mode: u32,
    /// The modification time.
    pub modified: Timestamp,
    /// A symbolic link's target, as an absolute path in the container.
    pub leads_to: Option<String>,
}

/// Stats `path` below `root`; a symbolic link is followed only if the path is written as a directory.
pub(super) fn stat_path(root: &Root, path: &str) -> io::Result<PathStatus> {
    let split_path = SplitPath::parse(path);
    let (status, link_target) = match &split_path.name {
        Some(name) if !split_path.as_directory => {
            let parent = root.resolve_path(&split_path.parent, Links::Follow, Missing::Fail)?;
            let entry_name = CString::new(name.as_bytes())?;
            let status = fstatat(&parent, entry_name.as_c_str(), AtFlags::AT_SYMLINK_NOFOLLOW)?;
            let is_link = file_type_of(&status) == SFlag::S_IFLNK;
            let link = is_link.then(|| readlinkat(&parent, entry_name.as_c_str())).transpose()?;
            (status, link.map(|link| resolve_link_target(root, &split_path, &link.to_string_lossy())))
        }
        _ => (fstat(open_following_links(root, &split_path)?)?, None),
    };
    let nanosecond = i32::try_from(status.st_mtime_nsec).unwrap_or_default();
    Ok(PathStatus {
        name: split_path.base_name(path).to_owned(),
        size: status.st_size,
        mode: status.st_mode,
        modified: Timestamp::new(status.st_mtime, nanosecond).unwrap_or_default(),
        leads_to: link_target,
    })
}

/// A link's resolved target, or its literal target if it is dangling.
fn resolve_link_target(root: &Root, split_path: &SplitPath, link: &str) -> String {
    let resolved_target = root
        .resolve_path(&split_path.path(), Links::Follow, Missing::Fail)
        .and_then(|resolved_target| root.real_path_in_root(&resolved_target));
    let lexical_target = || SplitPath::parse(&SplitPath::from_link_target(&split_path.parent, link).path()).path();
    resolved_target.map_or_else(|_| lexical_target(), |path| path.display().to_string())
}
