//! Finds a node's agent by the lock that it holds.

use std::path::{Path, PathBuf};

use skep_common::files::FileLock;

/// The file that the agent of the data root `root` keeps locked.
pub fn agent_lock_path(root: &Path) -> PathBuf {
    root.join("swarm.lock")
}

/// The process ID of the agent of the data root `root`, if one is running.
pub fn agent_pid(root: &Path) -> Option<i32> {
    FileLock::holder(&agent_lock_path(root)).and_then(|pid| i32::try_from(pid).ok())
}
