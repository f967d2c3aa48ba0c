//! The keeper: a process that holds a rootless user's namespaces open while containers or commands use them.
//!
//! The keeper process blocks on an exclusive file lock, which it gets once no process in the rootless namespaces holds that lock in shared
//! mode. If the keeper is killed while a container is running, a new one is started in the same namespaces.

use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use skep_net::{Net, NetPaths};

use super::namespaces::Namespaces;
use crate::error::{Error, Result};
use crate::error_chain::DisplayChain;
use crate::files::{self, FileLock};
use crate::kernel::helper::Helper;
use crate::kernel::process::ProcessId;
use crate::kernel::{cgroup, process};
use crate::records::roots::Roots;
use crate::shim_log;

/// The path of the lock file on which every process in the rootless namespaces holds a shared lock.
pub(super) fn keeper_lock_path(run_root: &Path) -> PathBuf {
    run_root.join("keeper.lock")
}

/// The file that records the PID of the keeper, the process that holds the rootless namespaces open.
fn record_path(run_root: &Path) -> PathBuf {
    run_root.join("keeper.json")
}

/// The running keeper process, which holds the rootless namespaces open; `None` if there is none.
fn running_keeper(roots: &Roots) -> Result<Option<ProcessId>> {
    let keeper: Option<ProcessId> = files::load_json(&record_path(&roots.run_root))?;
    Ok(keeper.filter(|keeper| keeper.is_alive()))
}

/// The PIDs that must live as long as a rootless container: the keeper and the user-mode network program.
pub(crate) fn keeper_and_network_pids(roots: &Roots) -> Vec<i32> {
    let Ok(Some(keeper)) = running_keeper(roots) else { return Vec::new() };
    let net = Net::open(NetPaths::new(&roots.root, &roots.run_root));
    let network_helper_pid = net.ok().and_then(|net| net.rootless_helper_pid());
    [keeper.pid].into_iter().chain(network_helper_pid).collect()
}

/// Opens the rootless user and mount namespaces through the keeper, the process that holds them open. Returns `None` if it is not running.
/// The keeper does not exit while the caller holds a shared lock on the keeper's lock file.
pub(super) fn open_keeper_namespaces(roots: &Roots) -> Result<Option<Namespaces>> {
    match running_keeper(roots)? {
        Some(keeper_process) => Namespaces::of_process(keeper_process)
            .map(Some)
            .map_err(Error::syscall_error("open (the user's namespaces)")),
        None => Ok(None),
    }
}

/// Spawns the background process that keeps the current rootless user and mount namespaces alive. Returns once that process has written its
/// PID to disk.
pub(super) fn spawn_keeper_process(roots: &Roots) -> Result<()> {
    let spawn_error = Error::syscall_error("start the process that holds the rootless namespaces");
    let spawn_and_wait = || -> io::Result<()> {
        let (mut reader, writer) = io::pipe()?;
        let keeper_command = Helper::new("skep-keeper").args(["__keeper"]).args([&roots.root, &roots.run_root]);
        keeper_command.spawn_detached(None, Some(writer.as_fd()))?;
        // Close our end, so that the keeper is the pipe's only writer.
        drop(writer);
        match reader.read(&mut [0])? {
            0 => {
                Err(io::Error::other("the process exited during startup: see shims.log in the data directory (--root)"))
            }
            _ => Ok(()),
        }
    };
    spawn_and_wait().map_err(spawn_error)
}

/// The entry point of the keeper process, which holds the rootless namespaces open. Returns its exit code.
pub(crate) fn main(roots: &Roots) -> i32 {
    shim_log::init(&roots.root);
    match hold_namespaces(roots) {
        Ok(()) => 0,
        // The directory was removed when the user's session ended.
        Err(Error::File { source, .. }) if source.kind() == io::ErrorKind::NotFound => 0,
        Err(error) => {
            tracing::error!(error = %DisplayChain(&error), "the process that holds the rootless namespaces failed");
            1
        }
    }
}

fn hold_namespaces(roots: &Roots) -> Result<()> {
    nix::sys::prctl::set_name(c"skep-keeper").ok();
    nix::unistd::chdir("/").map_err(|errno| Error::syscall_error("chdir")(errno.into()))?;
    files::store_json_without_sync(&record_path(&roots.run_root), &process::current_process_id())?;
    io::stdout().write_all(b"1").and_then(|()| io::stdout().flush()).map_err(Error::syscall_error("write"))?;
    // `are_available` is called for its side effect: it moves this process out of the login session's cgroup and into the user's delegated
    // cgroup. This process holds the rootless namespaces open, so it must survive logout as the containers do.
    cgroup::are_available();
    let _exclusive_lock = FileLock::exclusive(&keeper_lock_path(&roots.run_root))?;
    Net::open(NetPaths::new(&roots.root, &roots.run_root))?.tear_down_rootless_netns()?;
    files::remove_file_and_temporary(&record_path(&roots.run_root))
}
