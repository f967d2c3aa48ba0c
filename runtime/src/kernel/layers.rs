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

use super::mounts::overlay_error;

/// The layers of an image, as overlayfs takes them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layers {
    /// The directory that `names` are relative to.
    pub base: PathBuf,
    /// The topmost first.
    pub names: Vec<String>,
}

/// The merged layers, available until this is dropped.
#[derive(Debug)]
pub(crate) struct MountedLayers {
    path: PathBuf,
    place: PathBuf,
}

impl Layers {
    /// Makes the tree available, at `place` if it has to be mounted. The caller needs its own mount namespace and
    /// working directory.
    pub(crate) fn mount_read_only(&self, place: &Path) -> io::Result<MountedLayers> {
        fs::create_dir_all(place)?;
        let mut shown = MountedLayers { path: place.to_owned(), place: place.to_owned() };
        match self.names.as_slice() {
            [] => {}
            // Overlayfs wants two lower directories or an upper one.
            [only] => shown.path = fs::canonicalize(self.base.join(only))?,
            names => {
                std::env::set_current_dir(&self.base)?;
                let mut options = format!("lowerdir={}", names.join(":"));
                if in_user_namespace() {
                    options.push_str(&format!(",{}", overlay::USER_MARKS));
                }
                let kind = Some("overlay");
                let mounted = mount(kind, place, kind, MsFlags::MS_RDONLY, Some(options.as_str()));
                std::env::set_current_dir("/")?;
                mounted.map_err(overlay_error)?;
            }
        }
        Ok(shown)
    }
}

impl MountedLayers {
    /// Where the tree is.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for MountedLayers {
    fn drop(&mut self) {
        // Nothing is mounted there for a single-layer image; the detached unmount lets current users keep the tree. The
        // directory stays: removing it would also remove mounts on it in other mount namespaces.
        umount2(&self.place, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW).ok();
    }
}
