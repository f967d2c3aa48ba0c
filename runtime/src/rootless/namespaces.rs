//! Creates or joins the user and mount namespaces of rootless mode.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::wait::waitpid;
use nix::unistd::Pid;

use super::ids;
use crate::error::{Error, Result};
use crate::files;
use crate::kernel::pre_exec::setup_error;
use crate::kernel::process;
use crate::kernel::process::ProcessId;
use crate::kernel::status::{self, Message, Report, read_messages, send_message, wait_for_byte};
use crate::kernel::sys::{self, Fork};
use crate::records::roots::Roots;
use crate::records::state::ContainerState;

/// How long killed processes may take to exit, and the polling interval.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Open handles to the namespaces, which stay valid when their processes exit.
#[derive(Debug)]
pub(super) struct Namespaces {
    users: File,
    mounts: File,
}

impl Namespaces {
    /// Opens a process's namespaces.
    pub(super) fn of_process(process: ProcessId) -> io::Result<Self> {
        let open_namespace = |name: &str| File::open(format!("/proc/{}/ns/{name}", process.pid));
        let namespaces = Self { users: open_namespace("user")?, mounts: open_namespace("mnt")? };
        // The PID may have been reused in the meantime.
        if process.is_alive() { Ok(namespaces) } else { Err(io::ErrorKind::NotFound.into()) }
    }

    /// Reopens the rootless namespaces through a running shim after the keeper process has died. A shim keeps the mount namespace of the
    /// command that started it open for cleanup.
    pub(super) fn from_running_shim(roots: &Roots) -> Option<Self> {
        let mut shims = stored_container_states(roots).filter_map(|state| state.shim.filter(|shim| shim.is_alive()));
        shims.find_map(|shim| {
            let is_mount_namespace =
                |path: &Path| fs::read_link(path).is_ok_and(|target| target.to_string_lossy().starts_with("mnt:["));
            let mut fd_entries = fs::read_dir(format!("/proc/{}/fd", shim.pid)).ok()?.flatten();
            let mount_ns_entry = fd_entries.find(|entry| is_mount_namespace(&entry.path()))?;
            Some(Self { mounts: File::open(mount_ns_entry.path()).ok()?, ..Self::of_process(shim).ok()? })
        })
    }

    /// Joins the namespaces as root, keeping the working directory.
    pub(super) fn join(&self) -> Result<()> {
        let cwd = std::env::current_dir();
        let setns_result =
            setns(&self.users, CloneFlags::CLONE_NEWUSER).and_then(|()| setns(&self.mounts, CloneFlags::CLONE_NEWNS));
        setns_result.map_err(|errno| Error::syscall_error("setns (into the user's namespaces)")(errno.into()))?;
        // Entering a mount namespace resets the working directory. If the old one is gone, that only matters once it is
        // used.
        cwd.and_then(std::env::set_current_dir).ok();
        Ok(())
    }
}

/// The stored state of each container.
fn stored_container_states(roots: &Roots) -> impl Iterator<Item = ContainerState> {
    let containers = fs::read_dir(roots.containers()).into_iter().flatten().flatten();
    containers.filter_map(move |entry| {
        let path = roots.container_paths(entry.file_name().to_str()?).state_file();
        files::load_json::<ContainerState>(&path).ok()?
    })
}

/// Kills processes that run without a shim in namespaces that can no longer be joined, and waits for them. This must be
/// done before entering new namespaces, from which they cannot be signalled.
pub(super) fn kill_orphans(roots: &Roots) {
    let current_boot_id = skep_common::procfs::boot_id();
    let has_lost_shim =
        |state: &ContainerState| state.boot_id == current_boot_id && !state.shim.is_some_and(ProcessId::is_alive);
    let mut orphans: Vec<ProcessId> =
        stored_container_states(roots).filter(has_lost_shim).filter_map(|state| state.init).collect();
    orphans.retain(|init_process| match process::signal_if_alive(*init_process, libc::SIGKILL) {
        Ok(()) => true,
        Err(error) => {
            tracing::warn!(pid = init_process.pid, %error, "cannot kill a container process that has no shim");
            false
        }
    });
    let deadline = Instant::now() + KILL_TIMEOUT;
    while orphans.iter().any(|init_process| init_process.is_alive()) && Instant::now() < deadline {
        sleep(POLL_INTERVAL);
    }
}

/// Creates and enters new namespaces. Returns warnings for the user.
pub(super) fn create_rootless_namespaces(login: Option<&str>) -> Result<Vec<String>> {
    let (channel, child_channel) = status::create_status_channel().map_err(Error::syscall_error("socketpair"))?;
    let parent_pid = std::process::id().cast_signed();
    let helper_pid = match sys::fork().map_err(Error::syscall_error("fork"))? {
        Fork::Child => {
            drop(channel);
            // The child stays outside the new user namespace to write its ID maps. It exits silently if the parent does not request them.
            if wait_for_byte(child_channel.as_fd()).is_ok() {
                match ids::write_id_maps(parent_pid, login) {
                    Ok(warning) => warning
                        .into_iter()
                        .for_each(|text| send_message(child_channel.as_fd(), &Message::Warning(text), None)),
                    Err(error) => {
                        let error = setup_error("cannot map the ids of /etc/subuid and /etc/subgid", error);
                        send_message(child_channel.as_fd(), &Message::Failed(error), None);
                    }
                }
            }
            sys::exit_now(0)
        }
        Fork::Parent(pid) => Pid::from_raw(pid),
    };
    drop(child_channel);
    let unshare_result = unshare(CloneFlags::CLONE_NEWUSER);
    let mut child_status_report = Report::default();
    let receive_result = match unshare_result {
        Ok(()) => {
            status::resume_child(&channel).and_then(|()| read_messages(&channel, &mut child_status_report, |_| false))
        }
        Err(_) => Ok(()),
    };
    drop(channel);
    waitpid(helper_pid, None).map_err(|errno| Error::syscall_error("waitpid")(errno.into()))?;
    unshare_result.map_err(|errno| Error::NoUserNamespaces(errno.into()))?;
    receive_result.map_err(Error::syscall_error("recvmsg"))?;
    if let Some(failure) = child_status_report.failure {
        return Err(Error::InvalidConfig(failure.message));
    }
    unshare_mounts().map_err(|errno| match errno {
        // The user namespace was created, but grants no capabilities.
        Errno::EPERM | Errno::EACCES => Error::ConfinedUserNamespaces(errno.into()),
        _ => Error::syscall_error("unshare (mount namespace)")(errno.into()),
    })?;
    Ok(child_status_report.warnings)
}

/// Enters a new mount namespace that receives the host's mounts as a slave.
fn unshare_mounts() -> nix::Result<()> {
    unshare(CloneFlags::CLONE_NEWNS)?;
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_SLAVE, None::<&str>)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::process::Command;

    use super::*;
    use crate::files::Durability;

    #[test]
    fn rootless_container_processes_without_a_shim_are_killed() {
        let directory = tempfile::tempdir().unwrap();
        let path_of = |name: &str| directory.path().join(name);
        let roots = Roots { root: path_of("root"), run_root: path_of("run"), ..Roots::default() };
        let boot_id = skep_common::procfs::boot_id();
        let dead_shim = ProcessId { start_time: 0, ..process::current_process_id() };
        let cases = [
            ("orphan", dead_shim, boot_id.clone()),
            ("minded", process::current_process_id(), boot_id),
            ("before", dead_shim, "another boot".to_owned()),
        ];
        let mut programs = cases.map(|(name, shim, boot_id)| {
            let program = Command::new("sleep").arg("600").spawn().unwrap();
            let pid = program.id().cast_signed();
            let init = ProcessId { pid, start_time: skep_common::procfs::start_ticks(pid).unwrap() };
            let paths = roots.container_paths(name);
            fs::create_dir_all(&paths.directory).unwrap();
            let state = ContainerState { shim: Some(shim), init: Some(init), boot_id, ..ContainerState::default() };
            state.store(&paths, Durability::Volatile).unwrap();
            program
        });
        kill_orphans(&roots);
        let ended = programs.each_mut().map(|program| program.try_wait().unwrap().is_some());
        for program in &mut programs {
            program.kill().unwrap();
            program.wait().unwrap();
        }
        assert_eq!(ended, [true, false, false]);
    }
}
