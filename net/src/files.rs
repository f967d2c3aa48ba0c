//! State files: where they are, and which of them survive a reboot.
//!
//! ```text
//! ROOT/networks/<id>.json        definitions of bridge networks; survive a reboot
//! ROOT/networks/.lock
//! ROOT/networks/.checksums       marker: the underlay corrupts checksums
//! RUN_ROOT/net/sandboxes/<id>.json   what each container asked for and got
//! RUN_ROOT/net/known.json        cache of the sandbox records
//! RUN_ROOT/net/landmarks.json    fingerprint for detecting external changes
//! RUN_ROOT/net/node.json         the node intent applied last; node.amended: the endpoints that have changed since
//! RUN_ROOT/net/brief.json        the same without endpoints and services
//! RUN_ROOT/net/outcomes.json     setup result of each swarm network
//! RUN_ROOT/net/forwarding        there while forwarding is switched on for containers; -ipv6: that of IPv6
//! RUN_ROOT/net/unguarded         marker: the kernel rejected bridge rules
//! RUN_ROOT/net/warned            marker: the user was warned about blocked container traffic
//! RUN_ROOT/net/untimed           marker: the kernel rejected per-service timeouts
//! RUN_ROOT/net/.lock             held over every change of sandboxes, node and kernel
//! RUN_ROOT/net/.waiting          shared by those who wait for that lock
//! RUN_ROOT/net/.leaving          held by the one container that may wait for it in order to leave its networks; .joining: to join
//! RUN_ROOT/net/uplink.json       the rootless uplink process (pasta or slirp4netns); .uplink: its lock
//! RUN_ROOT/netns/<name>          bind-mounted network namespaces
//! RUN_ROOT/dns/<network>.json    DNS records, read by the shims; <network>.amended: those that have changed since
//! ```
//!
//! Invariants: a file is replaced by rename, never edited; it is written before the kernel is changed, so that after a
//! kill at any instruction the next command finds what to repair. Only a container's DNS redirect is recorded
//! afterwards, because it depends on what the kernel accepts.

use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use serde::Serialize;
use skep_common::files::{self, Durability, FileError, FileLock};

use crate::error::{Error, Result};
use crate::model::Family;
use crate::model::ids::{NetworkId, SandboxId};

/// The timeout for the network lock: even large changes take only seconds.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);
/// The longest time that a process yields the network lock to waiting processes. Without a limit it could yield forever, as there may
/// always be another waiter.
const YIELD_TIMEOUT: Duration = Duration::from_secs(1);

/// A wait queue for the network lock. Hundreds of containers may start and stop at once, so they wait in separate queues. A load balancer
/// update then waits for only one container from each queue.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Queue {
    Joining,
    Leaving,
}

/// The two root directories for all of this crate's state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetPaths {
    /// The directory for state that survives a reboot (default /var/lib/skep).
    pub root: PathBuf,
    /// The directory for state that is lost at a reboot (default /run/skep).
    pub run_root: PathBuf,
}

impl NetPaths {
    /// Creates the paths from the two root directories.
    pub fn new(root: impl Into<PathBuf>, run_root: impl Into<PathBuf>) -> Self {
        Self { root: root.into(), run_root: run_root.into() }
    }

    /// The directory of network definitions.
    pub(crate) fn networks_directory(&self) -> PathBuf {
        self.root.join("networks")
    }

    /// The host firewall's rules for published ports. Unlike the networks beside it, its name does not end in `.json`.
    pub(crate) fn gate_file(&self) -> PathBuf {
        self.networks_directory().join("gate")
    }

    /// The directory of namespace files.
    pub fn namespaces_directory(&self) -> PathBuf {
        self.run_root.join("netns")
    }

    /// The file of the namespace called `name`.
    pub fn namespace_file(&self, name: &str) -> PathBuf {
        self.namespaces_directory().join(name)
    }

    /// The file of the routing mesh's namespace, from which the HTTP proxy connects to tasks.
    pub fn ingress_namespace_file(&self) -> PathBuf {
        self.namespace_file(crate::model::names::INGRESS_SANDBOX)
    }

    /// The DNS record file of a network, see [`crate::dns::records`].
    pub fn dns_records(&self, network: &NetworkId) -> PathBuf {
        self.run_root.join("dns").join(format!("{network}.json"))
    }

    /// The record file that a resolver consults after an overlay's own: this host's current standalone containers on
    /// it, whether or not the managers know them yet.
    pub fn local_dns_records_file(&self, network: &NetworkId) -> PathBuf {
        self.run_root.join("dns").join(format!("{network}.here"))
    }

    pub(crate) fn sandboxes_directory(&self) -> PathBuf {
        self.run_root.join("net/sandboxes")
    }

    pub(crate) fn sandbox_file(&self, id: &SandboxId) -> PathBuf {
        self.sandboxes_directory().join(format!("{id}.json"))
    }

    pub(crate) fn sandbox_cache_file(&self) -> PathBuf {
        self.run_root.join("net/known.json")
    }

    pub(crate) fn fingerprint_file(&self) -> PathBuf {
        self.run_root.join("net/landmarks.json")
    }

    pub(crate) fn node_intent_file(&self) -> PathBuf {
        self.run_root.join("net/node.json")
    }

    pub(crate) fn node_summary_file(&self) -> PathBuf {
        self.run_root.join("net/brief.json")
    }

    pub(crate) fn network_outcomes_file(&self) -> PathBuf {
        self.run_root.join("net/outcomes.json")
    }

    /// Marker file that exists while IP forwarding is enabled for containers. Lists the per-link forwarding sysctls
    /// that were already on, one per line.
    pub(crate) fn ip_forwarding_marker(&self, family: Family) -> PathBuf {
        self.run_root.join(match family {
            Family::Ipv4 => "net/forwarding",
            Family::Ipv6 => "net/forwarding-ipv6",
        })
    }

    /// Marker file created once the kernel has rejected bridge rules.
    pub(crate) fn no_bridge_rules_marker(&self) -> PathBuf {
        self.run_root.join("net/unguarded")
    }

    /// Marker file created once the kernel has rejected per-service timeouts.
    pub(crate) fn no_service_timeouts_marker(&self) -> PathBuf {
        self.run_root.join("net/untimed")
    }

    /// Marker file created once the user has been warned that a firewall blocks container traffic.
    pub(crate) fn firewall_warning_marker(&self) -> PathBuf {
        self.run_root.join("net/warned")
    }

    /// Marker file created once the underlay was found to corrupt checksums. That is a property of the host, so it
    /// persists across reboots.
    pub(crate) fn bad_checksums_marker(&self) -> PathBuf {
        self.networks_directory().join(".checksums")
    }

    fn network_lock_file(&self) -> PathBuf {
        self.run_root.join("net/.lock")
    }

    fn lock_waiters_file(&self) -> PathBuf {
        self.run_root.join("net/.waiting")
    }

    fn queue_lock_file(&self, queue: Queue) -> PathBuf {
        self.run_root.join(match queue {
            Queue::Joining => "net/.joining",
            Queue::Leaving => "net/.leaving",
        })
    }

    /// Takes the lock for changing sandboxes, the node record and the kernel.
    ///
    /// # Errors
    /// [`Error::Busy`] if the lock's holder is stuck. Waiting for it would block every container.
    pub(crate) fn acquire_lock(&self) -> Result<FileLock> {
        self.acquire_lock_within(LOCK_TIMEOUT)
    }

    /// Takes the network lock after waiting for the lock file of `queue`.
    pub(crate) fn acquire_lock_queued(&self, queue: Queue) -> Result<(FileLock, Option<FileLock>)> {
        let queue = self.queue_lock_file(queue);
        // Ignore a failure to lock the queue, which only orders the waiters. If the network lock is stuck too, its own error names the
        // holder.
        let queue_lock =
            FileLock::exclusive_within(&queue, LOCK_TIMEOUT / 2, lock_stall_detector(&queue)).unwrap_or_default();
        let network_lock = self.acquire_lock()?;
        mark_lock_acquired(&queue);
        Ok((network_lock, queue_lock))
    }

    /// When a waiter from this queue last acquired the network lock.
    pub(crate) fn queue_last_acquired_at(&self, queue: Queue) -> Option<SystemTime> {
        last_acquired_at(&self.queue_lock_file(queue))
    }

    /// Like [`Self::acquire_lock`], but returns `None` if the lock is taken.
    pub(crate) fn try_acquire_lock(&self) -> Result<Option<FileLock>> {
        let path = self.network_lock_file();
        Ok(FileLock::try_exclusive(&path)?.inspect(|_| mark_lock_acquired(&path)))
    }

    /// Whether the network lock has been held for so long that a caller that can proceed without it should not wait.
    pub(crate) fn is_lock_stalled(&self) -> bool {
        self.acquire_lock_within(LOCK_TIMEOUT / 10).is_err()
    }

    /// Lets the processes that wait for the network lock take it first. For a caller that has just released the lock and would otherwise
    /// retake it before they wake.
    pub(crate) fn yield_to_waiters(&self) {
        self.yield_to_waiters_within(YIELD_TIMEOUT);
    }

    fn yield_to_waiters_within(&self, max_wait: Duration) {
        if let Err(failure) = FileLock::existing_within(&self.lock_waiters_file(), max_wait) {
            tracing::debug!(%failure, "cannot check for lock waiters");
        }
    }

    fn acquire_lock_within(&self, timeout: Duration) -> Result<FileLock> {
        let path = self.network_lock_file();
        let _waiting = FileLock::shared(&self.lock_waiters_file())?;
        let Some(lock) = FileLock::exclusive_within(&path, timeout, lock_stall_detector(&path))? else {
            let lock_holder = FileLock::holder(&path);
            let lock_holder = lock_holder.map_or_else(|| "another process".to_owned(), |pid| format!("process {pid}"));
            return Err(Error::Busy { holder: lock_holder, seconds: timeout.as_secs() });
        };
        mark_lock_acquired(&path);
        Ok(lock)
    }
}

/// Signals to waiters that the lock has a new holder, by updating the file's mtime.
fn mark_lock_acquired(lock: &Path) {
    fs::write(lock, []).ok();
}

/// Returns a check for whether the lock has had no new holder since the last check. A long wait for many successive
/// holders does not count as stuck.
fn lock_stall_detector(lock_path: &Path) -> impl FnMut() -> bool {
    let mut previous_mtime = last_acquired_at(lock_path);
    move || {
        let latest_mtime = last_acquired_at(lock_path);
        std::mem::replace(&mut previous_mtime, latest_mtime) == latest_mtime
    }
}

fn last_acquired_at(lock: &Path) -> Option<SystemTime> {
    fs::metadata(lock).and_then(|file| file.modified()).ok()
}

/// Replaces `path` by `value` as JSON; a power cut leaves the old or the new one.
pub(crate) fn store_json_durably<T: Serialize>(path: &Path, value: &T) -> Result<()> {
    replace_json_file(path, value, Durability::Durable)
}

/// Like `store_json_durably`, but without syncing: for files below the run root, which do not survive a reboot.
pub(crate) fn store_volatile<T: Serialize>(path: &Path, value: &T) -> Result<()> {
    replace_json_file(path, value, Durability::Volatile)
}

/// Stores `value` as JSON, unless the file already has this content.
pub(crate) fn store_if_changed<T: Serialize>(path: &Path, value: &T) -> Result<()> {
    create_parent_directory(path)?;
    Ok(files::store_if_changed(path, value, Durability::Volatile)?)
}

fn replace_json_file<T: Serialize>(path: &Path, value: &T, durability: Durability) -> Result<()> {
    create_parent_directory(path)?;
    Ok(files::store(path, value, durability)?)
}

/// Creates a directory and its parents. Whatever the umask, other users cannot write to them or lock them.
pub(crate) fn create_directory(path: &Path) -> std::io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o711).create(path)
}

fn create_parent_directory(path: &Path) -> Result<()> {
    let Some(parent) = path.parent() else { return Ok(()) };
    Ok(create_directory(parent).map_err(FileError::context("create directory", parent))?)
}

/// A directory's entry names, sorted; empty if it does not exist.
pub(crate) fn list_directory(directory: &Path) -> Result<Vec<String>> {
    let read_error = || FileError::context("read", directory);
    let entries = match fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(failure) if failure.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(source) => return Err(read_error()(source).into()),
    };
    let mut file_names = Vec::new();
    for entry in entries {
        file_names.extend(entry.map_err(read_error())?.file_name().into_string().ok());
    }
    file_names.sort();
    Ok(file_names)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::MetadataExt;
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    #[test]
    fn network_lock_timeout_names_holding_process() {
        let directory = tempfile::tempdir_in("/dev/shm").unwrap();
        let paths = NetPaths::new(directory.path(), directory.path());
        fs::create_dir(directory.path().join("net")).unwrap();
        let lock = paths.acquire_lock().unwrap();
        let failure = paths.acquire_lock_within(Duration::from_millis(1)).unwrap_err();
        let prefix = format!("process {} has been changing", std::process::id());
        assert!(failure.is_retryable() && failure.to_string().starts_with(&prefix), "{failure}");
        drop(lock);
        assert!(paths.acquire_lock_within(Duration::from_secs(60)).is_ok());
    }

    #[test]
    fn yielding_network_lock_lets_waiters_go_first() {
        let directory = tempfile::tempdir_in("/dev/shm").unwrap();
        let paths = NetPaths::new(directory.path(), directory.path());
        fs::create_dir(directory.path().join("net")).unwrap();
        let (first_lock, waiter_ran) = (paths.acquire_lock().unwrap(), AtomicBool::new(false));
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let _lock = paths.acquire_lock().unwrap();
                waiter_ran.store(true, Ordering::SeqCst);
            });
            while FileLock::try_exclusive(&paths.lock_waiters_file()).unwrap().is_some() {
                std::thread::yield_now();
            }
            drop(first_lock);
            paths.yield_to_waiters_within(Duration::from_secs(60));
            let _lock = paths.acquire_lock().unwrap();
            assert!(waiter_ran.load(Ordering::SeqCst));
        });
    }

    #[test]
    fn network_lock_stays_available_to_connects_while_disconnects_wait_in_their_queue() {
        let directory = tempfile::tempdir_in("/dev/shm").unwrap();
        let paths = NetPaths::new(directory.path(), directory.path());
        fs::create_dir(directory.path().join("net")).unwrap();
        let (network_lock, queue_lock) = paths.acquire_lock_queued(Queue::Leaving).unwrap();
        let queue = format!(":{} ", fs::metadata(paths.queue_lock_file(Queue::Leaving)).unwrap().ino());
        std::thread::scope(|scope| {
            let next = scope.spawn(|| drop(paths.acquire_lock_queued(Queue::Leaving).unwrap()));
            let waits = |line: &str| line.contains("->") && line.contains(&queue);
            while !fs::read_to_string("/proc/locks").unwrap().lines().any(waits) && !next.is_finished() {
                std::thread::yield_now();
            }
            drop(network_lock);
            let _locks = paths.acquire_lock_queued(Queue::Joining).unwrap();
            assert!(!next.is_finished());
            drop(queue_lock);
        });
    }

    #[test]
    fn acquiring_network_lock_updates_its_timestamp() {
        let directory = tempfile::tempdir_in("/dev/shm").unwrap();
        let paths = NetPaths::new(directory.path(), directory.path());
        fs::create_dir(directory.path().join("net")).unwrap();
        let file = fs::File::create(paths.network_lock_file()).unwrap();
        let is_seen = |hold: &dyn Fn() -> Option<FileLock>| {
            file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
            hold().is_some() && last_acquired_at(&paths.network_lock_file()) > Some(SystemTime::UNIX_EPOCH)
        };
        assert!(is_seen(&|| paths.acquire_lock().ok()) && is_seen(&|| paths.try_acquire_lock().unwrap()));
    }
}
