//! An OCI runtime: containers made of bundles, for engines that drive runc (containerd, CRI-O, podman).
//!
//! ```text
//! engine ─→ create ─→ kernel::bundle: the first process waits at the gate, and is the engine's to reap
//!        ─→ start  ─→ the gate opens
//!        ─→ exec, kill, pause, update, delete …
//! ```
//!
//! Containers created through this OCI interface have no skep shim and no skep-managed network. All their state is in the directory
//! `ROOT/ID` (the runtime's root directory and the container ID), whose layout `record.rs` describes.
//!
//! Invariants:
//! - **`delete --force` cleans up after a kill at any instruction**, and so does the next `create` of that id if the container was never
//!   ready.
//! - **Only one process at a time changes a container**, and waiting for it has a timeout.

mod create;
mod error;
mod exec;
mod features;
mod program;
pub(crate) mod record;
mod resctrl;
mod resources;
mod specification;
mod stats;

use std::fs;
use std::os::fd::{AsFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use oci_spec::runtime::LinuxResources;
use serde::Serialize;
use serde_json::Value;
use skep_common::files::{self, Durability, FileError, FileLock};

pub use create::{CreateOptions, Created, open_descriptors};
pub use error::{Error, Result};
pub use exec::{ExecOptions, Executed};
pub use features::features;
pub use record::Status;

use crate::error_chain::DisplayChain;
use crate::kernel::bundle::hooks::{self, HookEnvironment, State as HookState};
use crate::kernel::bundle::start_barrier;
use crate::kernel::cgroup::Paths;
use crate::kernel::filesystem::unmount;
use crate::kernel::{KernelError, process, status};
use crate::streams::stats::{TopRow, read_top_row};
use record::Record;

/// The config.json of a new OCI bundle.
pub const TEMPLATE: &str = include_str!("template.json");
/// The version of the OCI runtime specification that skep implements.
pub const SPECIFICATION: &str = "1.2.0";

/// How long to wait for another process that is changing the container.
const BUSY_TIMEOUT: Duration = Duration::from_secs(10);

/// The containers below one root directory.
#[derive(Debug, Clone)]
pub struct Containers {
    root: PathBuf,
    inherited: Vec<RawFd>,
}

/// A container's current state.
#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct State {
    /// The OCI specification version of the container's bundle.
    pub oci_version: String,
    /// The container's ID.
    pub id: String,
    /// The init process's PID; 0 if there is none.
    pub pid: i32,
    /// The container's lifecycle status.
    pub status: Status,
    /// The directory of the container's OCI bundle.
    pub bundle: PathBuf,
    /// The container's root file system.
    pub rootfs: PathBuf,
    /// The creation time.
    pub created: Timestamp,
    /// The annotations from the container's bundle.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub annotations: Option<std::collections::HashMap<String, String>>,
    /// The container's owner.
    pub owner: String,
}

impl Containers {
    /// The containers below a directory, which need not exist.
    pub fn new(root: PathBuf) -> Self {
        Self { root, inherited: Vec::new() }
    }

    /// Sets the caller's descriptors that may be passed to container processes, see [`open_descriptors`].
    #[must_use]
    pub fn with_inherited(mut self, descriptors: Vec<RawFd>) -> Self {
        self.inherited = descriptors;
        self
    }

    fn filter_cache_dir(&self) -> PathBuf {
        self.root.join(".filters")
    }

    fn load_container_record(&self, id: &str) -> Result<(PathBuf, Record)> {
        let directory = self.root.join(validate_id(id)?);
        match Record::load(&directory)? {
            Some(record) => Ok((directory, record)),
            None => Err(Error::NoSuchContainer),
        }
    }

    /// A container's current state.
    ///
    /// # Errors
    /// [`Error::NoSuchContainer`] if no container has this ID.
    pub fn state(&self, id: &str) -> Result<State> {
        let (directory, record) = self.load_container_record(id)?;
        Ok(build_oci_state(&directory, record))
    }

    /// Lists all containers, sorted by ID.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn list(&self) -> Result<Vec<State>> {
        let mut container_states = Vec::new();
        let entries = match fs::read_dir(&self.root) {
            Ok(entries) => entries,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(container_states),
            Err(error) => return Err(FileError::context("read", &self.root)(error).into()),
        };
        for entry in entries.flatten() {
            // Skip entries that were removed in the meantime or are not containers.
            if let Ok(Some(record)) = Record::load(&entry.path()) {
                container_states.push(State { owner: "root".to_owned(), ..build_oci_state(&entry.path(), record) });
            }
        }
        container_states.sort_by(|one, other| one.id.cmp(&other.id));
        Ok(container_states)
    }

    /// Starts the program of a created container. Returns once it is running.
    ///
    /// # Errors
    /// [`Error::WrongState`] unless the container is in the created state. If a hook fails or the program cannot be executed, the call
    /// fails and the container is stopped.
    pub fn start(&self, container_id: &str) -> Result<()> {
        let (directory, _) = self.load_container_record(container_id)?;
        let _lock = lock_container(&directory, container_id)?;
        let (_, record) = self.load_container_record(container_id)?;
        match record.status(&directory) {
            Status::Created => {}
            Status::Stopped => return Err(Error::WrongState("cannot start a container that has stopped".to_owned())),
            Status::Running => return Err(Error::WrongState("cannot start an already running container".to_owned())),
            other => return Err(Error::WrongState(format!("cannot start a container in the {other} state"))),
        }
        let start_failure =
            start_barrier::release_barrier(&directory).map_err(Error::system("start the container's first process"))?;
        if let Some(error) = start_failure {
            return Err(Error::Process(KernelError::Process(error)));
        }
        let poststart_hooks =
            record.specification.hooks().as_ref().and_then(|spec_hooks| spec_hooks.poststart().as_ref());
        let pid = record.init.map_or(0, |init_process| init_process.pid);
        let hook_result = hooks::run_hooks(
            "poststart",
            poststart_hooks,
            &hook_state(&record, "running", pid),
            &hook_environment(&record.bundle),
        );
        hook_result.map_err(|error| {
            kill_and_wait(&record);
            Error::Process(KernelError::Process(error))
        })
    }

    /// Sends a signal to a container's first process, or to all its processes.
    ///
    /// # Errors
    /// [`Error::WrongState`] if the container is not running.
    pub fn kill(&self, id: &str, signal: i32, all_processes: bool) -> Result<()> {
        let (directory, record) = self.load_container_record(id)?;
        if all_processes {
            for pid in Paths::find(&record.cgroup)?.processes()? {
                self::signal(pid, signal).map_err(Error::system("signal a process of the container"))?;
            }
        } else {
            let init_process = record.init.filter(|_| record.status(&directory) != Status::Stopped);
            let init_process = init_process.ok_or_else(|| Error::WrongState("container not running".to_owned()))?;
            process::signal_if_alive(init_process, signal)
                .map_err(Error::system("signal the container's first process"))?;
        }
        if signal == libc::SIGKILL {
            // A frozen process does not die until it is thawed.
            thaw_container_cgroup(&record);
        }
        Ok(())
    }

    /// Removes a stopped container or, with `force`, any container. Returns once removal is complete.
    ///
    /// # Errors
    /// Without `force`, [`Error::NoSuchContainer`] if no container has this ID, or [`Error::NotStopped`] if it must be stopped first.
    pub fn delete(&self, id: &str, force: bool) -> Result<()> {
        let (directory, record) = match self.load_container_record(id) {
            Ok(loaded_container) => loaded_container,
            Err(Error::NoSuchContainer | Error::Load(_)) => {
                // Without a readable state file, the directory was left by a killed command, unless another process holds its lock.
                let directory = self.root.join(id);
                match FileLock::attempt_existing(&directory.join(LOCK)) {
                    Ok(None) => {}
                    Err(error) if !error.is_not_found() => return Err(error.into()),
                    // The lock is held during the removal, because a concurrent `create` could otherwise reuse the directory.
                    _lock => remove_state_directory(&directory)?,
                }
                return if force { Ok(()) } else { Err(Error::NoSuchContainer) };
            }
            Err(error) => return Err(error),
        };
        match record.status(&directory) {
            // A created container has not run yet, so nothing can be lost.
            Status::Stopped | Status::Created => {}
            _ if force => {}
            status => return Err(Error::NotStopped { id: id.to_owned(), status }),
        }
        if force && record.init.is_none() && record.creator.is_alive() {
            process::signal_if_alive(record.creator, libc::SIGKILL)
                .map_err(Error::system("kill the process that is creating the container"))?;
        }
        kill_and_wait(&record);
        let _lock = match lock_container(&directory, id) {
            Err(Error::NoSuchContainer) => return Ok(()),
            lock_result => lock_result?,
        };
        match Record::load(&directory)? {
            Some(current_record) if current_record.creator == record.creator => {
                self.remove_container_resources(&directory, &current_record)
            }
            // Another process removed the container first, and its ID may already be reused.
            _ => Ok(()),
        }
    }

    /// Removes a container's resources. The caller holds the lock, and no process is running.
    fn remove_container_resources(&self, directory: &Path, record: &Record) -> Result<()> {
        let cgroup_paths = Paths::find(&record.cgroup)?;
        let remove_result = match record.has_own_pid_namespace() {
            true => cgroup_paths.remove_cgroups_without_killing(),
            false => Ok(cgroup_paths.kill_and_remove_cgroups()?),
        };
        match (remove_result, &record.scope) {
            // Another OCI bundle names the same cgroup, so the processes in it belong to another container.
            (Err(error), _) => tracing::warn!(container.id = record.id, %error, "cannot remove the container's cgroup"),
            (Ok(()), Some(systemd_scope)) => systemd_scope.stop_and_reset_unit(),
            (Ok(()), None) => {}
        }
        if let Some(linux) = record.specification.linux()
            && let Err(error) = resctrl::remove_groups(&record.id, linux)
        {
            tracing::warn!(container.id = record.id, error = %DisplayChain(&error), "cannot remove the container's resctrl group");
        }
        remove_state_directory(directory)?;
        let poststop_hooks = record.specification.hooks().as_ref().and_then(|spec_hooks| spec_hooks.poststop().clone());
        for hook in poststop_hooks.into_iter().flatten() {
            let hook_result = hooks::run_hooks(
                "poststop",
                Some(&vec![hook]),
                &hook_state(record, "stopped", 0),
                &hook_environment(&record.bundle),
            );
            if let Err(error) = hook_result {
                tracing::warn!(container.id = record.id, "{error}");
            }
        }
        Ok(())
    }

    /// Freezes all processes of a container.
    ///
    /// # Errors
    /// [`Error::WrongState`] unless the container is running or created. Also fails if the host has no cgroup freezer.
    pub fn pause(&self, id: &str) -> Result<()> {
        let (directory, record) = self.load_container_record(id)?;
        match record.status(&directory) {
            Status::Running | Status::Created => Ok(Paths::find(&record.cgroup)?.freeze()?),
            other => Err(Error::WrongState(format!("container not running or created: {other}"))),
        }
    }

    /// Thaws all processes of a container.
    ///
    /// # Errors
    /// [`Error::WrongState`] if the container is not paused.
    pub fn resume(&self, id: &str) -> Result<()> {
        let (directory, record) = self.load_container_record(id)?;
        match record.status(&directory) {
            Status::Paused => Ok(Paths::find(&record.cgroup)?.thaw()?),
            _ => Err(Error::WrongState("container not paused".to_owned())),
        }
    }

    /// The PIDs of a container's processes, in this process's PID namespace.
    ///
    /// # Errors
    /// [`Error::NoSuchContainer`] if no container has this ID.
    pub fn processes(&self, id: &str) -> Result<Vec<i32>> {
        let (_, record) = self.load_container_record(id)?;
        Ok(Paths::find(&record.cgroup)?.processes()?)
    }

    /// A container's processes, with the details that ps(1) shows.
    ///
    /// # Errors
    /// [`Error::NoSuchContainer`] if no container has this ID.
    pub fn top(&self, id: &str) -> Result<Vec<TopRow>> {
        Ok(self.processes(id)?.into_iter().filter_map(read_top_row).collect())
    }

    /// Updates a container's limits. `resources` has the format of a bundle's `linux.resources`; omitted fields are
    /// unchanged.
    ///
    /// # Errors
    /// [`Error::WrongState`] if the container is stopped. Also fails if the kernel rejects a value.
    pub fn update(&self, container_id: &str, mut resources: Value) -> Result<Vec<String>> {
        let (directory, _) = self.load_container_record(container_id)?;
        let _lock = lock_container(&directory, container_id)?;
        let (_, mut record) = self.load_container_record(container_id)?;
        if record.status(&directory) == Status::Stopped {
            return Err(Error::WrongState("container not running".to_owned()));
        }
        resources::unlimit_swap_with_memory(&mut resources);
        let invalid_resources_error = |error: serde_json::Error| Error::Invalid(format!("invalid resources: {error}"));
        let mut linux_spec = record.specification.linux().clone().unwrap_or_default();
        let mut merged_resources = serde_json::to_value(linux_spec.resources()).map_err(invalid_resources_error)?;
        resources::merge_resource_update(&mut merged_resources, resources);
        let merged_resources: LinuxResources =
            serde_json::from_value(merged_resources).map_err(invalid_resources_error)?;
        let mut warnings = Vec::new();
        let cgroup_paths = Paths::find(&record.cgroup)?;
        resources::reject_limit_below_usage(&cgroup_paths, &merged_resources)?;
        if let Some(systemd_scope) = &record.scope {
            systemd_scope
                .update_unit_properties(&resources::systemd_properties(&cgroup_paths, Some(&merged_resources))?)?;
        }
        resources::apply_limits(&cgroup_paths, &merged_resources, &mut warnings)?;
        linux_spec.set_resources(Some(merged_resources));
        record.specification.set_linux(Some(linux_spec));
        record.store(&directory)?;
        Ok(warnings)
    }
}

const LOCK: &str = "lock";
/// The rootfs mount point of a container with a shared mount namespace.
const SHARED_ROOT: &str = "root";

/// Removes a container's state directory, but not the bundle's files that may be mounted in it: the kernel refuses to
/// remove a mount point of this namespace, and detaches those of other namespaces.
fn remove_state_directory(directory: &Path) -> Result<()> {
    let root = directory.join(SHARED_ROOT);
    if fs::remove_dir(&root).is_err_and(|error| error.kind() == std::io::ErrorKind::ResourceBusy) {
        unmount(&root)?;
        fs::remove_dir(&root).map_err(FileError::context("remove", &root))?;
    }
    Ok(files::remove_tree(directory)?)
}

/// Validates an ID, which is also used as a directory name.
fn validate_id(id: &str) -> Result<&str> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_+-.".contains(&byte);
    match !id.is_empty() && !id.starts_with('.') && id.bytes().all(is_allowed) {
        true => Ok(id),
        false => Err(Error::InvalidId(id.to_owned())),
    }
}

fn lock_container(directory: &Path, id: &str) -> Result<FileLock> {
    match FileLock::existing_within(&directory.join(LOCK), BUSY_TIMEOUT) {
        Ok(Some(lock)) => Ok(lock),
        Ok(None) => Err(Error::Busy(id.to_owned())),
        Err(error) if error.is_not_found() => Err(Error::NoSuchContainer),
        Err(error) => Err(error.into()),
    }
}

fn build_oci_state(directory: &Path, record: Record) -> State {
    let status = record.status(directory);
    let pid = record.init.filter(|_| status != Status::Stopped).map_or(0, |init| init.pid);
    State {
        oci_version: record.specification.version().clone(),
        annotations: record.specification.annotations().clone(),
        id: record.id,
        pid,
        status,
        bundle: record.bundle,
        rootfs: record.rootfs,
        created: record.created,
        owner: String::new(),
    }
}

fn hook_state<'a>(record: &'a Record, status: &'a str, pid: i32) -> HookState<'a> {
    HookState {
        oci_version: record.specification.version(),
        id: &record.id,
        status,
        pid,
        bundle: &record.bundle,
        annotations: record.specification.annotations().as_ref(),
    }
}

/// Hooks run in the bundle directory, if it still exists.
fn hook_environment(bundle_dir: &Path) -> HookEnvironment {
    HookEnvironment {
        directory: Some(bundle_dir.to_owned()).filter(|bundle_dir| bundle_dir.is_dir()),
        ..Default::default()
    }
}

fn thaw_container_cgroup(record: &Record) {
    if let Err(error) = Paths::find(&record.cgroup).and_then(|cgroups| cgroups.thaw()) {
        tracing::debug!(container.id = record.id, error = %DisplayChain(&error), "cannot thaw the container's cgroup");
    }
}

/// Kills the first process and waits until it is gone, along with the rest of its PID namespace. For a container that
/// was never ready, kills every process in its cgroups.
fn kill_and_wait(record: &Record) {
    let list_processes = || Paths::find(&record.cgroup).and_then(|cgroups| cgroups.processes()).unwrap_or_default();
    let deadline = Instant::now() + BUSY_TIMEOUT;
    while Instant::now() < deadline {
        let remaining_pids = match record.init {
            Some(init_process) => {
                if init_process.is_alive() {
                    vec![init_process.pid]
                } else {
                    Vec::new()
                }
            }
            None => list_processes(),
        };
        if remaining_pids.is_empty() {
            return;
        }
        for pid in remaining_pids {
            if let Err(error) = signal(pid, libc::SIGKILL) {
                tracing::warn!(container.id = record.id, %error, "cannot kill a process");
            }
        }
        thaw_container_cgroup(record);
        sleep(Duration::from_millis(2));
    }
}

/// Writes a PID file, if requested.
fn write_pid_file(path: Option<&Path>, pid: i32) -> Result<()> {
    match path {
        Some(path) => Ok(files::replace(path, pid.to_string().as_bytes(), 0o644, Durability::Volatile)?),
        None => Ok(()),
    }
}

/// Checks that a terminal's master has a recipient: the caller or a console socket.
fn validate_terminal_options(has_terminal: bool, console_socket: Option<&Path>, is_foreground: bool) -> Result<()> {
    match (has_terminal, console_socket) {
        (true, None) if !is_foreground => {
            Err(Error::Invalid("cannot allocate tty if skep will detach without setting console socket".to_owned()))
        }
        (false, Some(_)) => {
            Err(Error::Invalid("cannot use console socket if skep will not detach or allocate tty".to_owned()))
        }
        _ => Ok(()),
    }
}

/// Returns the terminal's master or, if there is a console socket, sends it there with the name that receivers expect.
fn send_or_return_terminal(terminal: Option<OwnedFd>, console_socket: Option<&Path>) -> Result<Option<OwnedFd>> {
    let (Some(master), Some(path)) = (&terminal, console_socket) else { return Ok(terminal) };
    let send_master_fd =
        || status::send_with_fd(UnixStream::connect(path)?.as_fd(), b"/dev/ptmx", Some(master.as_fd()));
    send_master_fd().map_err(Error::system("send the terminal to the console socket"))?;
    Ok(None)
}

/// Sends a signal to a process; does nothing if it has exited.
///
/// # Errors
/// There is no such signal.
pub fn signal(pid: i32, number: i32) -> std::io::Result<()> {
    match crate::kernel::sys::kill(pid, number) {
        Err(error) if error.raw_os_error() == Some(libc::ESRCH) => Ok(()),
        send_result => send_result,
    }
}

/// Reaps any exited child, or the one with this PID, and returns it with its exit code: 128 plus the signal number if
/// it was killed.
///
/// # Errors
/// There is no such child.
pub fn reap(pid: Option<i32>) -> std::io::Result<Option<(i32, i32)>> {
    process::try_reap_child(pid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oci_container_id_must_be_a_safe_directory_name() {
        for good in ["a", "0a-b_c+d.e", "libpod-5"] {
            assert!(validate_id(good).is_ok(), "{good}");
        }
        for bad in ["", ".", "..", ".filters", "a/b", "a b", "ä"] {
            assert!(validate_id(bad).is_err(), "{bad}");
        }
    }
}
