//! Finds a node's agent by the lock that it holds.

use std::path::{Path, PathBuf};

use skep_common::files::FileLock;

/// The file that the agent of the data root `root` keeps locked.
pub fn agent_lock_path(root: &Path) -> PathBuf {
    root.join("swarm.lock")
}

/// The process ID of the agent of the data root `data_root`, if one is running.
pub fn agent_pid(data_root: &Path) -> Option<i32> {
    FileLock::holder(&agent_lock_path(data_root)).and_then(|pid| i32::try_from(pid).ok())
}
