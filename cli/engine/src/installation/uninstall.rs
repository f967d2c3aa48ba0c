//! Stops a node for good and deletes its data: the part of `system uninstall` that concerns containers and the swarm.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use skep_common::files::{FileLock, directory_size, mounts_in_tree};
use skep_runtime::kernel::remove_with_mounts;
use skep_runtime::{Roots, Runtime};
use skep_worker::agent_lock_path;

use crate::ErrorKind;
use crate::engine::Engine;
use crate::error::{Error, Result};

/// How long an agent may take to exit after SIGTERM.
const AGENT_TIMEOUT: Duration = Duration::from_secs(60);

/// The entries that skep creates in its data root. The Debian package's postrm has the same list.
const DATA_ENTRIES: &str = "advertised.json agent.log agent.log.1 build-cache builds cdi containers images leases migration networks \
    proxy shims.log shims.log.1 swarm swarm.lock swarm.new swarm.old upgrade-snapshots volumes";
/// The entries that skep creates in its run root.
const RUN_ENTRIES: &str = "ahead boot_id build-cache builds containers dashboard.sock data-root dial-stdio.sock dns docker-sockets \
    docker.sock ended events filters known.json leases net netns proxy proxy.empty recover.json recover.lock swarm upgrade.lock \
    volume-operations volumes waiting.json";

/// The stored data that `system uninstall` would delete in a purge.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StoredData {
    /// The number of containers.
    pub containers: usize,
    /// The name and the bytes on disk of each volume.
    pub volumes: Vec<(String, u64)>,
    /// Bytes on disk of all images.
    pub image_bytes: u64,
    /// Whether swarm data is stored: the node's keys and, on a manager, the swarm's state.
    pub has_swarm: bool,
}

impl Engine {
    /// Lists the stored data without starting or repairing anything. `None` if the root does not exist.
    pub fn stored_data(&self) -> Option<StoredData> {
        let root = &self.roots().root;
        let measure_disk_bytes = |path: &Path| directory_size(path).disk_bytes;
        let volumes =
            sorted_directory_entries(&root.join("volumes")).into_iter().filter(|path| path.join("_data").exists());
        root.exists().then(|| StoredData {
            containers: sorted_directory_entries(&root.join("containers"))
                .iter()
                .filter(|container_dir| container_dir.join("config.json").exists())
                .count(),
            volumes: volumes.map(|path| (file_name_lossy(&path), measure_disk_bytes(&path))).collect(),
            image_bytes: measure_disk_bytes(&root.join("images")),
            has_swarm: self.is_in_swarm(),
        })
    }

    /// The process id of this node's agent, if one is running.
    pub fn agent_pid(&self) -> Option<i32> {
        skep_worker::agent_pid(&self.roots().root)
    }

    /// Keeps the watchdog of a running upgrade from restoring and starting the agent. Call it before uninstalling.
    ///
    /// # Errors
    /// The upgrade's record cannot be removed.
    pub fn cancel_upgrade_rollback(&self) -> Result<()> {
        skep_worker::cancel_upgrade_rollback(&self.roots().root)
    }

    /// Stops the agent, the proxy and all containers, and removes their network interfaces, firewall rules, cgroups and the run root.
    /// Stored data stays.
    ///
    /// # Errors
    /// The run root belongs to another data root, the agent does not exit, or something cannot be removed. Another call resumes the
    /// shutdown.
    pub fn shut_down(&self) -> Result<()> {
        self.require_root()?;
        let roots = self.roots();
        roots.check_run_root()?;
        if let Some(pid) = self.agent_pid() {
            kill(Pid::from_raw(pid), Signal::SIGTERM).ok();
            let has_exited = match FileLock::existing_within(&agent_lock_path(&roots.root), AGENT_TIMEOUT) {
                Err(error) if error.is_not_found() => true,
                lock => lock?.is_some(),
            };
            if !has_exited {
                let message = format!("the agent (pid {pid}) does not exit: kill it and try again");
                return Err(Error::new(ErrorKind::Timeout, message));
            }
        }
        self.stop_proxy()?;
        if [&roots.root, &roots.run_root].iter().any(|root| root.join("containers").exists()) {
            Runtime::shut_down(roots.clone())?;
        }
        remove_skep_directory_entries(&roots.run_root, RUN_ENTRIES).map(drop)
    }

    /// Deletes containers, images, volumes, networks and the swarm's state, after [`Self::shut_down`]. Whatever is mounted below
    /// the root is unmounted, not deleted. Returns the entries that were left because they are not skep's.
    ///
    /// # Errors
    /// An entry cannot be removed. Another call resumes the deletion.
    pub fn delete_stored_data(&self) -> Result<Vec<PathBuf>> {
        self.require_root()?;
        remove_skep_directory_entries(&self.roots().root, DATA_ENTRIES)
    }
}

/// Deletes skep's entries in `skep_dir` and returns the others. If `skep_dir` is not a default root, or is a symlink or a mount point, it may be
/// shared with other data, so only the names in `entries` count as skep's.
fn remove_skep_directory_entries(skep_dir: &Path, entries: &str) -> Result<Vec<PathBuf>> {
    // Mount points are listed by their real paths.
    let Ok(real_root) = fs::canonicalize(skep_dir) else { return Ok(Vec::new()) };
    let default_roots = Roots::default();
    let is_dedicated_root = (skep_dir == default_roots.root || skep_dir == default_roots.run_root)
        && !skep_dir.components().as_path().is_symlink()
        && mounts_in_tree(&real_root).is_ok_and(|mount_points| !mount_points.contains(&real_root));
    let (removable_entries, foreign_entries): (Vec<PathBuf>, Vec<PathBuf>) = sorted_directory_entries(&real_root)
        .into_iter()
        .partition(|path| is_dedicated_root || is_listed(path, entries));
    for path in removable_entries {
        if fs::symlink_metadata(&path).is_ok_and(|metadata| metadata.is_dir()) {
            remove_with_mounts(&path).map_err(skep_runtime::Error::from)?;
        } else {
            // A file may be a mount point too. An unmount error is taken to mean that it is not one.
            nix::mount::umount2(&path, nix::mount::MntFlags::MNT_DETACH | nix::mount::MntFlags::UMOUNT_NOFOLLOW).ok();
            fs::remove_file(&path).map_err(Error::file("remove", &path))?;
        }
    }
    // The directory stays if it has other entries, or is a mount point.
    fs::remove_dir(skep_dir).ok();
    Ok(foreign_entries)
}

/// Whether the path's file name is in the space-separated list `entry_names`, or is the lock file (`NAME.lock`) or temporary file
/// (`.NAME.tmp`) of a listed name.
fn is_listed(path: &Path, entry_names: &str) -> bool {
    let name = file_name_lossy(path);
    entry_names
        .split(' ')
        .any(|entry| [entry.to_owned(), format!("{entry}.lock"), format!(".{entry}.tmp")].contains(&name))
}

fn sorted_directory_entries(directory: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<PathBuf> = fs::read_dir(directory).into_iter().flatten().flatten().map(|it| it.path()).collect();
    paths.sort();
    paths
}

fn file_name_lossy(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn uninstall_purge_through_symlink_keeps_unrelated_data() {
        let directory = tempfile::tempdir().unwrap();
        let (disk, root) = (directory.path().join("disk"), directory.path().join("skep"));
        for name in ["docker", "events", "swarm.old", "volumes", "volumes.bak"] {
            fs::create_dir_all(disk.join(name)).unwrap();
        }
        for name in ["agent.log.1", "swarm.lock", "swarm.snapshot"] {
            fs::write(disk.join(name), "").unwrap();
        }
        std::os::unix::fs::symlink(&disk, &root).unwrap();
        let retained = remove_skep_directory_entries(&root.join(""), DATA_ENTRIES).unwrap();
        assert_eq!(retained, ["docker", "events", "swarm.snapshot", "volumes.bak"].map(|name| disk.join(name)));
        assert_eq!(sorted_directory_entries(&disk), retained);
    }
}
