//! The locks that keep container starts and `volume rm` away from a volume during a move, backup or restore.
//!
//! | lock | is | ends | prevents |
//! |---|---|---|---|
//! | marker | a symbolic link to an operation ID, in the volume's directory | with the operation | removal; [`LOCKED`] also starts |
//! | start gate | flock(2) on the volume's directory | with its process | starts, which wait |
//! | pin | a shared flock(2) on volume.json | with its process | removal and replacement |
//!
//! A container start creates the container's run directory and then passes the start gate. A volume operation closes the gate and then
//! checks for run directories. So at least one of the two detects the other.

use std::fs::{self, File, TryLockError};
use std::io::ErrorKind;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::Path;
use std::time::{Duration, Instant};

use skep_common::files::sync_directory;

use super::Volumes;
use super::operation::is_local_operation;
use crate::error::{Error, Result};
use crate::records::config::{ContainerRecord, MountType};
use crate::records::volume_options::VolumeMountSource;

/// The name of the marker symlink that blocks container starts on a volume and its removal. It is set on the source volume of a move, and
/// on each volume of a group that is being put in place until the whole group is ready.
pub(super) const LOCKED: &str = "locked";
/// Marks a volume that an operation has created. Until its task exists, nothing else protects it from a prune.
pub(super) const INSTALLED: &str = "installed";
/// The name to which a volume's [`INSTALLED`] marker is renamed when a container first starts with the volume. It prevents a rollback of
/// the move or restore from deleting the volume.
pub(super) const USED: &str = "used";
/// The names of the marker symlinks that a move, backup or restore can create in a volume's directory, in the order in which they are read.
/// A container start renames [`INSTALLED`] to [`USED`], so reading in the opposite order could miss both.
pub(super) const MARKERS: [&str; 3] = [LOCKED, INSTALLED, USED];
/// The name of a symlink in a container's directory that prevents the container from starting. Its target is the name of a volume of that
/// container that has been moved to another node.
pub(super) const VOLUME_MOVED: &str = "volume-moved";

/// How long a container start waits while a volume operation holds the flock(2) on the volume's directory. The start holds the container's
/// lock while waiting, so this must be shorter than that lock's timeout.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a volume move, backup or restore waits for an flock(2) on the volume's directory (which blocks container starts) or on its
/// `volume.json` (which blocks removal).
const OPERATION_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

const BEING_READ: &str = "being backed up or exported: try again when that has ended";

/// A lock that ends when it is dropped or its process dies.
#[derive(Debug)]
pub struct VolumeGuard(File);

impl VolumeGuard {
    /// Locks an existing file or directory with `try_lock`; `None` after `timeout`.
    pub(super) fn acquire(
        path: &Path,
        try_lock: fn(&File) -> Result<(), TryLockError>,
        timeout: Duration,
    ) -> Result<Option<Self>> {
        let deadline = Instant::now() + timeout;
        let inode_of = |status: std::io::Result<fs::Metadata>| {
            status.map(|file_metadata| file_metadata.ino()).map_err(Error::file_error("lock", path))
        };
        loop {
            let guard = Self(File::open(path).map_err(Error::file_error("open", path))?);
            match try_lock(&guard.0) {
                Ok(()) if inode_of(guard.0.metadata())? == inode_of(fs::metadata(path))? => return Ok(Some(guard)),
                Err(TryLockError::Error(error)) => return Err(Error::file_error("lock", path)(error)),
                _ if Instant::now() >= deadline => return Ok(None),
                _ => std::thread::sleep(POLL_INTERVAL),
            }
        }
    }
}

impl Drop for VolumeGuard {
    fn drop(&mut self) {
        // Unlock explicitly. Closing is not enough while a child forked by another thread has a copy of the descriptor.
        self.0.unlock().ok();
    }
}

pub(super) fn busy_error(name: &str, reason: impl Into<String>) -> Error {
    Error::VolumeBusy { name: name.to_owned(), reason: reason.into() }
}

fn locked_reason(name: &str, operation: &str) -> String {
    format!(
        "locked by move or restore {operation}: wait for it or, if `skep volume ps` does not list it, run \
         `skep volume unlock {name}`"
    )
}

/// Reads the value stored in a marker symlink, if the symlink exists.
pub(super) fn read_marker(path: &Path) -> Result<Option<String>> {
    match fs::read_link(path) {
        Ok(value) => Ok(Some(value.to_string_lossy().into_owned())),
        // `InvalidInput` means that the path is a user's file, not a symbolic link.
        Err(error)
            if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::InvalidInput) =>
        {
            Ok(None)
        }
        Err(error) => Err(Error::file_error("read", path)(error)),
    }
}

impl Volumes {
    /// Durably creates a marker, unless it exists. Markers are symbolic links, because a link gets its value atomically and needs no data
    /// block.
    pub(super) fn write_marker(&self, directory: &Path, marker: &str, value: &str) -> Result<()> {
        let path = directory.join(marker);
        self.with_reserve(|| match symlink(value, &path) {
            Err(error) if !path.is_symlink() => Err(Error::file_error("create", &path)(error)),
            _ => Ok(sync_directory(directory)?),
        })
    }

    /// The ID of the swarm operation, such as a move or restore, that has a marker file in the volume's directory.
    pub(super) fn holder(&self, name: &str) -> Result<Option<String>> {
        for marker_name in MARKERS {
            let operation_id = read_marker(&self.directory().join(name).join(marker_name))?;
            if operation_id.as_deref().is_some_and(|id| !is_local_operation(id)) {
                return Ok(operation_id);
            }
        }
        Ok(None)
    }

    pub(super) fn check_no_other_holder(&self, name: &str, operation: &str) -> Result<()> {
        match self.holder(name)? {
            Some(holding_operation) if holding_operation != operation => {
                Err(busy_error(name, locked_reason(name, &holding_operation)))
            }
            _ => Ok(()),
        }
    }

    /// Lets a container use its volumes, unless one is locked or was moved away.
    pub(crate) fn admit_container(&self, record: &ContainerRecord) -> Result<()> {
        let moved_marker = self.runtime.container_paths(&record.id).directory.join(VOLUME_MOVED);
        for mount_point in &record.mounts {
            let MountType::Volume { name, .. } = &mount_point.kind else { continue };
            let gate_result = self.pass_start_gate(name);
            // Check the container's `volume-moved` marker only after checking the volume's lock. A volume move writes the marker before it
            // unlocks, so this order cannot miss a move that finishes concurrently.
            if let Some(volume) = read_marker(&moved_marker)? {
                return Err(Error::VolumeConflict(format!(
                    "volume {volume} was moved to another node after this container was created: remove the container"
                )));
            }
            gate_result?;
        }
        Ok(())
    }

    fn pass_start_gate(&self, name: &str) -> Result<()> {
        self.get(name)?;
        let directory = self.directory().join(name);
        let _volume_dir_lock = VolumeGuard::acquire(&directory, File::try_lock_shared, START_TIMEOUT)?
            .ok_or_else(|| busy_error(name, BEING_READ))?;
        self.check_not_held(name)?;
        if let Some(operation) = read_marker(&directory.join(LOCKED))? {
            return Err(busy_error(name, locked_reason(name, &operation)));
        }
        if read_marker(&directory.join(INSTALLED))?.is_none() {
            return Ok(());
        }
        self.with_reserve(|| match fs::rename(directory.join(INSTALLED), directory.join(USED)) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(Error::file_error("write to", &directory)(error)),
            _ => Ok(sync_directory(&directory)?),
        })
    }

    /// Takes a lock that blocks the start of any container that mounts the volume, until the guard is dropped.
    pub(crate) fn close_start_gate(&self, name: &str) -> Result<VolumeGuard> {
        VolumeGuard::acquire(&self.directory().join(name), File::try_lock, OPERATION_TIMEOUT)?
            .ok_or_else(|| busy_error(name, BEING_READ))
    }

    /// Keeps a volume from being removed or replaced while its files are read.
    ///
    /// # Errors
    /// [`Error::NoSuchVolume`]; [`Error::VolumeConflict`] if it is backed by its own mount.
    pub fn pin(&self, name: &str) -> Result<VolumeGuard> {
        self.check_no_own_mount(name)?;
        self.check_not_held(name)?;
        // With both markers, the volume is locked by an operation that has installed only some of its volumes so far.
        if let Some(operation) = read_marker(&self.directory().join(name).join(LOCKED))?
            && read_marker(&self.directory().join(name).join(INSTALLED))?.is_some()
        {
            return Err(busy_error(name, locked_reason(name, &operation)));
        }
        VolumeGuard::acquire(
            &self.directory().join(name).join("volume.json"),
            File::try_lock_shared,
            OPERATION_TIMEOUT,
        )?
        .ok_or_else(|| busy_error(name, "being removed or replaced: try again"))
    }

    /// Fails if a reader has pinned the volume against removal; otherwise blocks new pins until the guard is dropped.
    pub(super) fn exclude_pins(&self, name: &str) -> Result<Option<VolumeGuard>> {
        match VolumeGuard::acquire(&self.directory().join(name).join("volume.json"), File::try_lock, Duration::ZERO) {
            Ok(None) => Err(busy_error(name, BEING_READ)),
            // NFS has no exclusive locks on read-only descriptors, and its volumes must stay removable.
            Err(Error::File { source, .. }) if source.raw_os_error() == Some(libc::EBADF) => Ok(None),
            lock_result => lock_result,
        }
    }

    /// Locks a volume for removal. Fails with [`Error::VolumeInUse`] if a move, backup, restore or export is using it. The caller must hold
    /// the global volume lock.
    pub(super) fn claim_for_removal(&self, name: &str) -> Result<Option<VolumeGuard>> {
        self.check_no_other_holder(name, "").and_then(|()| self.exclude_pins(name)).map_err(|error| match error {
            Error::VolumeBusy { name, reason } => Error::VolumeInUse { name, users: reason },
            other_error => other_error,
        })
    }

    pub(super) fn check_no_own_mount(&self, name: &str) -> Result<()> {
        match VolumeMountSource::from_options(&self.get(name)?.options)? {
            None => Ok(()),
            Some(source) => Err(Error::VolumeConflict(format!(
                "volume {name} is a mount of {} (type {}), and skep only copies volumes that it stores itself: use the \
                 tools of that storage",
                source.device, source.kind
            ))),
        }
    }
}
