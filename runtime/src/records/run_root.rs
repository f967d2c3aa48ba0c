//! Ties a run directory to one data root.
//!
//! Crash recovery kills each container that is in the run directory but not in the data root, so two data roots must never share a run
//! directory.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

use crate::error::{Error, Result};
use crate::files::{self, FileLock};
use crate::records::roots::{ContainerPaths, Roots};

/// A symbolic link in the run directory to the real path of its data root.
const LINK: &str = "data-root";

impl Roots {
    /// Checks whether the runtime state directory (`run_root`) is already in use with a data directory other than `self.root`. If so,
    /// returns that other data directory.
    pub fn conflicting_root(&self) -> Option<PathBuf> {
        let owning_root = fs::read_link(self.run_root.join(LINK)).ok().or_else(|| self.root_without_link())?;
        // There is no conflict if the owning data root was renamed, or was deleted while no container was running.
        let old_root_gone = || {
            matches!(owning_root.try_exists(), Ok(false))
                && self.started_containers().all(|paths| paths.directory.exists())
        };
        (owning_root != self.root && !is_same_file(&owning_root, &self.root) && !old_root_gone()).then_some(owning_root)
    }

    /// Checks, without changing anything, that the run directory can be used with this data root.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] if the run directory belongs to another data root.
    pub fn check_run_root(&self) -> Result<()> {
        let Some(owning_root) = self.conflicting_root() else { return Ok(()) };
        let (run_root, root, owning_root) = (self.run_root.display(), self.root.display(), owning_root.display());
        Err(Error::InvalidConfig(format!(
            "{run_root} belongs to the data root {owning_root}, and cannot be shared with {root}: use --root {owning_root}, or \
             another --run-root. If a systemd drop-in selects that root, set it as SKEP_ROOT in /etc/skep/skep.env. To \
             switch this host to the SKEP_ROOT in that file, run `skep system halt --release`, \
             which stops all containers, and then `skep system install`"
        )))
    }

    /// Records this data root as the owner of the run directory, unless another data root owns it. Both directories must exist.
    pub(super) fn claim_run_root(&self) -> Result<()> {
        let link = self.run_root.join(LINK);
        if fs::read_link(&link)
            .is_ok_and(|owning_root| owning_root == self.root || is_same_file(&owning_root, &self.root))
        {
            return Ok(());
        }
        let _lock = FileLock::exclusive(&link.with_extension("lock"))?;
        self.check_run_root()?;
        files::remove_file(&link)?;
        match fs::canonicalize(&self.root).and_then(|root| symlink(root, &link)) {
            // A full /run must not keep the user from stopping containers.
            Err(error) if error.kind() == ErrorKind::StorageFull => Ok(()),
            result => result.map_err(Error::file_error("create", &link)),
        }
    }

    pub(crate) fn started_containers(&self) -> impl Iterator<Item = ContainerPaths> {
        let entries = fs::read_dir(self.container_run_root()).into_iter().flatten().flatten();
        let ids = entries.filter_map(|entry| entry.file_name().into_string().ok());
        ids.filter(|id| skep_common::names::is_id(id)).map(|id| self.container_paths(&id))
    }
}

fn is_same_file(a: &Path, b: &Path) -> bool {
    let device_and_inode = |path| fs::metadata(path).map(|metadata| (metadata.dev(), metadata.ino())).ok();
    device_and_inode(a).is_some_and(|file_id| Some(file_id) == device_and_inode(b))
}
