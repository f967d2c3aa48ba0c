//! OCI `create`: turns a bundle into a container whose first process waits to be started.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::fd::{OwnedFd, RawFd};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use nix::fcntl::{FcntlArg, fcntl};
use oci_spec::runtime::{LinuxResources, Process};
use skep_common::files::{self, FileError, FileLock};

use super::error::{Error, Result};
use super::record::Record;
use super::specification::{self, BundleOptions};
use super::{
    Containers, LOCK, kill_and_wait, lock_container, resctrl, resources, send_or_return_terminal, validate_id,
    validate_terminal_options, write_pid_file,
};
use crate::error_chain::DisplayChain;
use crate::kernel::bundle::start_barrier::StartBarrier;
use crate::kernel::bundle::{Bundle, LaunchInputs, launch_container};
use crate::kernel::cgroup::Paths;
use crate::kernel::cgroup::systemd::{Scope, ScopePlaceholder};
use crate::kernel::process::ProcessId;
use crate::kernel::{CgroupPath, KernelError, harden, sys};

/// Options for creating a container.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CreateOptions {
    /// The bundle directory.
    pub bundle: PathBuf,
    /// The socket that gets the container's terminal.
    pub console_socket: Option<PathBuf>,
    /// The caller stays in the foreground and handles the terminal itself.
    pub attended: bool,
    /// The file to write the first process's PID to.
    pub pid_file: Option<PathBuf>,
    /// The number of socket activation descriptors that the program gets after the standard streams, see
    /// sd_listen_fds(3).
    pub listening: u32,
    /// The number of additional descriptors to pass to the container.
    pub more_files: u32,
    /// Move the rootfs onto `/` instead of using `pivot_root`.
    pub no_pivot: bool,
    /// The container shares the caller's session keyring.
    pub no_new_keyring: bool,
    /// systemd manages the cgroups.
    pub systemd: bool,
}

/// A container that waits to be started. Its init process is a child of this process.
#[derive(Debug)]
pub struct Created {
    /// The init process's PID.
    pub pid: i32,
    /// The container's terminal, unless it was sent to a console socket.
    pub terminal: Option<OwnedFd>,
    /// Warnings about requested settings that this host cannot provide.
    pub warnings: Vec<String>,
}

impl Containers {
    /// Creates a container whose program waits for [`Containers::start`]. It inherits this process's standard streams.
    ///
    /// The caller must be single-threaded. The process may re-execute itself with the same arguments, so everything
    /// done before this call must be safe to repeat.
    ///
    /// # Errors
    /// [`Error::Exists`] if the ID is taken. Also fails if the bundle requests something unavailable or a hook fails. Nothing is left
    /// behind.
    pub fn create(&self, id: &str, options: &CreateOptions) -> Result<Created> {
        validate_id(id)?;
        let more_files = prepare_for_fork(&self.inherited, options.listening, options.more_files)?;
        let directory = fs::canonicalize(&options.bundle)
            .map_err(|source| Error::Unreadable { path: options.bundle.clone(), source })?;
        let mut specification = specification::load_config_json(&directory)?;
        if let Some(mut process) = specification.process().clone() {
            set_listen_fds_env(&mut process, options.listening);
            specification.set_process(Some(process));
        }
        let mut warnings = Vec::new();
        let seccomp_cache_dir = self.filter_cache_dir();
        let scope = options.systemd.then(|| specification::parse_systemd_scope(id, &specification)).transpose()?;
        let bundle_options = BundleOptions {
            filters: &seccomp_cache_dir,
            more_files: &more_files,
            no_pivot: options.no_pivot,
            keeps_keyring: options.no_new_keyring,
            scope: scope.as_ref(),
            state_dir: &self.root.join(id),
        };
        let bundle =
            specification::convert_spec_to_bundle(id, &directory, &specification, bundle_options, &mut warnings)?;
        validate_terminal_options(bundle.plan.terminal, options.console_socket.as_deref(), options.attended)?;
        let (state_dir, _lock) = self.create_and_lock_directory(id)?;
        if let Err(error) = require_empty_cgroup(&bundle.cgroup) {
            files::remove_tree(&state_dir)?;
            return Err(error);
        }
        let mut record = Record::new(id, directory, bundle.rootfs.clone(), bundle.cgroup.clone(), specification);
        record.scope = scope;
        let create_result = create_container(&state_dir, &mut record, &bundle, options, &mut warnings);
        if create_result.is_err()
            && let Err(error) = self.remove_container_resources(&state_dir, &record)
        {
            tracing::warn!(container.id = id, error = %DisplayChain(&error), "cannot clean up after a failed container");
        }
        create_result.map(|(pid, terminal)| Created { pid, terminal, warnings })
    }

    /// Creates and locks a new container's directory, removing leftovers of a killed predecessor with the same id.
    fn create_and_lock_directory(&self, id: &str) -> Result<(PathBuf, FileLock)> {
        let state_dir = self.root.join(id);
        files::make_directory(&self.root)?;
        loop {
            match DirBuilder::new().mode(0o700).create(&state_dir) {
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                    return Err(FileError::context("create", state_dir)(error).into());
                }
                _ => {}
            }
            let lock = match FileLock::try_exclusive(&state_dir.join(LOCK)) {
                Ok(Some(lock)) => lock,
                Ok(None) => match Record::load(&state_dir)? {
                    // Processes left behind by a killed `create` hold the lock for as long as a hook runs.
                    Some(leftover_record) if leftover_record.was_creator_killed() => {
                        kill_and_wait(&leftover_record);
                        lock_container(&state_dir, id)?
                    }
                    _ => return Err(Error::Exists),
                },
                // Another process has just removed the state directory.
                Err(error) if error.is_not_found() => continue,
                Err(error) => return Err(error.into()),
            };
            match Record::load(&state_dir)? {
                None => return Ok((state_dir, lock)),
                Some(leftover_record) if leftover_record.was_creator_killed() => {
                    self.remove_container_resources(&state_dir, &leftover_record)?
                }
                Some(_) => return Err(Error::Exists),
            }
        }
    }
}

/// The open descriptors above the standard streams. Before this process opens any, these are the ones inherited from
/// its caller.
pub fn open_descriptors() -> Vec<RawFd> {
    let entries = fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    let fd_numbers: Vec<RawFd> = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
    // Filter out the descriptor of the directory listing itself, which is closed by now.
    fd_numbers
        .into_iter()
        .filter(|number| *number > 2 && fcntl(sys::borrow_fd(*number), FcntlArg::F_GETFD).is_ok())
        .collect()
}

/// Prepares this process to fork a container process, and returns the file descriptors to pass on to it. These are the members of
/// `inherited_fds` among the first `listen_fd_count + extra_fd_count` descriptors after stderr.
pub(super) fn prepare_for_fork(
    inherited_fds: &[RawFd],
    listen_fd_count: u32,
    extra_fd_count: u32,
) -> Result<Vec<RawFd>> {
    let fd_limit = i64::from(listen_fd_count) + i64::from(extra_fd_count) + 3;
    let passed_fds: Vec<RawFd> = inherited_fds.iter().copied().filter(|number| i64::from(*number) < fd_limit).collect();
    for number in &passed_fds {
        // The descriptor must also stay open in this process if it re-executes itself.
        sys::dup_onto(sys::borrow_fd(*number), *number)
            .map_err(Error::system("keep a descriptor that is to be preserved"))?;
    }
    harden::reexec_in_same_namespace()?;
    Ok(passed_fds)
}

/// Fails if the bundle's cgroup already has processes. They do not belong to the container, but would be killed with it.
fn require_empty_cgroup(cgroup: &CgroupPath) -> Result<()> {
    match Paths::find(cgroup)?.processes()?.len() {
        0 => Ok(()),
        count => Err(Error::WrongState(format!("container's cgroup is not empty: {count} process(es) found"))),
    }
}

/// Sets the socket activation variables of a process.
pub(super) fn set_listen_fds_env(process: &mut Process, count: u32) {
    if count > 0 {
        let mut environment = process.env().clone().unwrap_or_default();
        environment.extend([format!("LISTEN_FDS={count}"), "LISTEN_PID=1".to_owned()]);
        process.set_env(Some(environment));
    }
}

/// Asks systemd to create the cgroup, and creates it in the hierarchies that systemd does not manage.
fn start_systemd_scope(
    scope: &Scope,
    container_id: &str,
    cgroups: &Paths,
    resources: Option<&LinuxResources>,
) -> Result<ScopePlaceholder> {
    cgroups.remove_cgroups_without_killing()?;
    let scope_placeholder = scope.start(container_id, resources::systemd_properties(cgroups, resources)?)?;
    cgroups.create_missing_cgroups()?;
    Ok(scope_placeholder)
}

/// Runs the steps of `create` that have to be undone on failure.
fn create_container(
    state_dir: &Path,
    container_record: &mut Record,
    bundle: &Bundle,
    options: &CreateOptions,
    warnings: &mut Vec<String>,
) -> Result<(i32, Option<OwnedFd>)> {
    let cgroups = Paths::find(&bundle.cgroup)?;
    container_record.store(state_dir)?;
    let resources = container_record.specification.linux().as_ref().and_then(|linux| linux.resources().as_ref());
    // A placeholder process keeps the systemd scope alive until the container's init process has joined it.
    let _scope_placeholder = match &container_record.scope {
        Some(scope) => Some(start_systemd_scope(scope, &bundle.id, &cgroups, resources)?),
        None => {
            cgroups.recreate_if_unused()?;
            None
        }
    };
    if let Some(resources) = resources {
        resources::apply_limits(&cgroups, resources, warnings)?;
    }
    resources::restrict_devices(&cgroups, resources)?;
    if let Some(root) = &bundle.shared_root {
        files::make_directory(root)?;
    }
    if let Some(linux) = container_record.specification.linux() {
        resctrl::join_resctrl_group(&bundle.id, linux)?;
    }
    let start_barrier =
        StartBarrier::create(state_dir).map_err(Error::system("create the container's start barrier"))?;
    let mut launched_container =
        launch_container(bundle, start_barrier, LaunchInputs::default()).map_err(|error| match error {
            KernelError::Process(_) => Error::Process(error),
            other => Error::Kernel(other),
        })?;
    let pid = launched_container.pid;
    container_record.init = Some(ProcessId { pid, start_time: launched_container.start_time });
    container_record.store(state_dir)?;
    write_pid_file(options.pid_file.as_deref(), pid)?;
    let terminal = send_or_return_terminal(launched_container.terminal.take(), options.console_socket.as_deref())?;
    launched_container.confirm_created().map_err(Error::system("reach the container's first process"))?;
    Ok((pid, terminal))
}
