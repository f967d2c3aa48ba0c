//! Checks the host's prerequisites for running containers.

use std::fs;
use std::path::Path;

use super::cgroup::Paths;
use super::config::CgroupPath;
use super::error::{KernelError, Result};

/// Reports early what prevents this host from running containers in `cgroup`.
///
/// # Errors
/// The caller is not root, or the host lacks a writable cgroup hierarchy or overlayfs.
pub fn check_host(cgroup: &CgroupPath) -> Result<()> {
    if !nix::unistd::geteuid().is_root() {
        return Err(KernelError::NotRoot);
    }
    if !has_overlay() {
        return Err(KernelError::NoOverlay);
    }
    Paths::find(cgroup)?.check_writable()
}

/// Whether overlayfs is in the kernel, or is a module that mounting will load.
fn has_overlay() -> bool {
    let is_registered = fs::read_to_string("/proc/filesystems")
        .is_ok_and(|text| text.split_whitespace().any(|token| token == "overlay"));
    let has_module = || {
        let Ok(uname_info) = nix::sys::utsname::uname() else { return false };
        let module_dir = Path::new("/lib/modules").join(uname_info.release()).join("kernel/fs/overlayfs");
        fs::read_dir(module_dir).is_ok_and(|mut entries| entries.next().is_some())
    };
    is_registered || has_module()
}
