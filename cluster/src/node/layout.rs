//! The node's directory layout, and the file lock that allows only one agent per root.

use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use skep_cluster_transport::client::socket_path;
use skep_common::files::{self, Durability, FileLock};
use tokio::runtime::{Handle, RuntimeFlavor};

use super::NodeError;

/// How long to wait for the agent's file lock: a killed agent holds it until the kernel has freed the agent's memory.
const LOCK_RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether the node under `root` is in a swarm, so that its agent should run.
pub fn is_joined(root: &Path) -> bool {
    root.join("swarm/state.json").exists()
}

/// The paths of a node's state and runtime directories.
#[derive(Debug, Clone)]
pub(super) struct Layout {
    root: PathBuf,
    run_root: PathBuf,
}

impl Layout {
    pub(super) fn new(root: &Path, run_root: &Path) -> Self {
        Self { root: root.to_owned(), run_root: run_root.to_owned() }
    }

    /// The state directory of a node that is in a swarm.
    pub(super) fn swarm_dir(&self) -> PathBuf {
        self.root.join("swarm")
    }

    /// The directory in which new state is staged.
    pub(super) fn staging_dir(&self) -> PathBuf {
        self.root.join("swarm.new")
    }

    pub(super) fn control_socket_path(&self) -> PathBuf {
        socket_path(&self.run_root)
    }

    pub(super) fn is_joined(&self) -> bool {
        is_joined(&self.root)
    }

    /// Takes the agent lock, which is held until the returned value is dropped.
    ///
    /// # Errors
    /// If another agent holds the lock, or the file cannot be locked.
    pub(super) fn acquire_agent_lock(&self) -> Result<FileLock, NodeError> {
        create_private_dir(&self.root)?;
        create_private_dir(&self.run_root.join("swarm"))?;
        let path = self.root.join("swarm.lock");
        let pid_path = self.run_root.join("swarm/agent.pid");
        let lock = match FileLock::try_exclusive(&path)? {
            None => FileLock::existing_within(&path, LOCK_RELEASE_TIMEOUT)?,
            lock => lock,
        };
        let Some(lock) = lock else {
            let pid = std::fs::read_to_string(&pid_path).ok().and_then(|text| text.trim().parse().ok());
            return Err(NodeError::Running { root: self.root.clone(), pid });
        };
        write_private_file(&pid_path, std::process::id().to_string().as_bytes())?;
        Ok(lock)
    }

    /// Removes the leftovers of an interrupted init, join or leave.
    ///
    /// # Errors
    /// If a leftover directory cannot be removed.
    pub(super) fn remove_leftover_dirs(&self) -> Result<(), NodeError> {
        remove_dir(&self.staging_dir())?;
        remove_dir(&self.removal_dir())?;
        if !self.is_joined() {
            remove_dir(&self.swarm_dir())?;
        }
        Ok(())
    }

    /// Atomically moves the staged state into place, which makes the node a swarm member.
    ///
    /// # Errors
    /// If the directory cannot be renamed or synced.
    pub(super) fn commit_staging_dir(&self) -> Result<(), NodeError> {
        let (staging_path, swarm_path) = (self.staging_dir(), self.swarm_dir());
        files::sync_directory(&staging_path)?;
        std::fs::rename(&staging_path, &swarm_path).map_err(file_error("make", &swarm_path))?;
        Ok(files::sync_directory(&self.root)?)
    }

    /// Atomically removes the state, which ends the node's membership.
    ///
    /// # Errors
    /// If the directory cannot be renamed, synced or removed.
    pub(super) fn remove_swarm_state(&self) -> Result<(), NodeError> {
        let (swarm_path, removal_path) = (self.swarm_dir(), self.removal_dir());
        remove_dir(&removal_path)?;
        match std::fs::rename(&swarm_path, &removal_path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
            result => result.map_err(file_error("remove", &swarm_path))?,
        }
        files::sync_directory(&self.root)?;
        remove_dir(&removal_path)
    }

    fn removal_dir(&self) -> PathBuf {
        self.root.join("swarm.old")
    }
}

/// Adds the operation and path to an I/O error.
pub(super) fn file_error<'a>(
    action: &'static str,
    path: &'a Path,
) -> impl FnOnce(std::io::Error) -> NodeError + use<'a> {
    move |source| NodeError::File { action, path: path.to_owned(), source }
}

/// Creates a directory with mode 0700.
///
/// # Errors
/// If the directory cannot be created.
pub(super) fn create_private_dir(path: &Path) -> Result<(), NodeError> {
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(file_error("create", path))
}

/// Replaces a file that only its owner may read, such that a crash leaves the old or the new one.
///
/// # Errors
/// If the file cannot be written, synced or renamed. The old file then remains.
pub(super) fn write_private_file(path: &Path, content: &[u8]) -> Result<(), NodeError> {
    let replace_file = || files::replace(path, content, 0o600, Durability::Durable);
    // Do not block the runtime: heartbeats may depend on this thread, and a busy disk takes seconds.
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => Ok(tokio::task::block_in_place(replace_file)?),
        _ => Ok(replace_file()?),
    }
}

/// Removes a directory recursively; a missing directory is not an error.
///
/// # Errors
/// If an entry in the directory cannot be removed.
pub(super) fn remove_dir(path: &Path) -> Result<(), NodeError> {
    Ok(files::remove_tree(path)?)
}
