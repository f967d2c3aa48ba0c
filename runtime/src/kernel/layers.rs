//! Mounts an image's layers as one read-only tree.
//!
//! Called by the shim for images that are mounted into a container, and on dedicated threads by code that compares or
//! copies an image's files.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use serde::{Deserialize, Serialize};
use skep_common::id_map::in_user_namespace;
use skep_common::overlay;

use super::overlay_mount::overlay_error;

/// The layers of an image, as overlayfs takes them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layers {
    /// The directory that `names` are relative to.
    pub base: PathBuf,
    /// The layer names, topmost first.
    pub names: Vec<String>,
}

/// The merged layers, available until this is dropped.
#[derive(Debug)]
pub(crate) struct MountedLayers {
    path: PathBuf,
    mount_point: PathBuf,
}

impl Layers {
    /// Makes the tree available, at `mount_point` if it has to be mounted. The caller needs its own mount namespace and
    /// working directory.
    pub(crate) fn mount_read_only(&self, mount_point: &Path) -> io::Result<MountedLayers> {
        fs::create_dir_all(mount_point)?;
        let mut layer_mount = MountedLayers { path: mount_point.to_owned(), mount_point: mount_point.to_owned() };
        match self.names.as_slice() {
            [] => {}
            // Overlayfs requires two lower directories or an upper one, so use a single layer directly.
            [single_layer] => layer_mount.path = fs::canonicalize(self.base.join(single_layer))?,
            layer_dirs => {
                std::env::set_current_dir(&self.base)?;
                let mut options = format!("lowerdir={}", layer_dirs.join(":"));
                if in_user_namespace() {
                    options.push_str(&format!(",{}", overlay::USER_MARKS));
                }
                let fs_type = Some("overlay");
                let mount_result = mount(fs_type, mount_point, fs_type, MsFlags::MS_RDONLY, Some(options.as_str()));
                std::env::set_current_dir("/")?;
                mount_result.map_err(overlay_error)?;
            }
        }
        Ok(layer_mount)
    }
}

impl MountedLayers {
    /// The path of the mounted tree.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for MountedLayers {
    fn drop(&mut self) {
        // The unmount fails harmlessly for a single-layer image, which is not mounted. `MNT_DETACH` lets current users keep the tree. The
        // directory stays: removing it would also remove mounts on it in other mount namespaces.
        umount2(&self.mount_point, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW).ok();
    }
}
