//! OCI `exec`: runs another process in a container, confined like the container's own.

use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;

use oci_spec::runtime::{Capability, LinuxCapabilities, LinuxNamespaceType, Process};
use skep_common::input;

use super::create::{prepare_for_fork, set_listen_fds_env};
use super::error::{Error, Result};
use super::program::{self, ProcessContext};
use super::record::Status;
use super::specification::{parse_spec_document, set_linux_attributes};
use super::{
    Containers, hook_state, reap, resctrl, send_or_return_terminal, signal, validate_terminal_options, write_pid_file,
};
use crate::kernel::cgroup::{Paths, SubCgroup};
use crate::kernel::exec::{RunningContainer, exec_in_container};
use crate::kernel::{KernelError, Stdio, sys};

/// Options for `exec`. By default, the container's process configuration is used with other arguments.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExecOptions {
    /// A file with the complete process description.
    pub process: Option<PathBuf>,
    /// Program and arguments.
    pub arguments: Vec<String>,
    /// Working directory inside the container.
    pub directory: Option<PathBuf>,
    /// `NAME=value`, in addition to the variables of the container's process.
    pub environment: Vec<String>,
    /// User and group.
    pub user: Option<(u32, Option<u32>)>,
    /// Supplementary groups.
    pub more_groups: Vec<u32>,
    /// Whether to allocate a terminal.
    pub terminal: bool,
    /// Capabilities in addition to those of the container's process.
    pub capabilities: Vec<String>,
    /// Nothing executed may gain privileges.
    pub no_new_privileges: bool,
    /// The AppArmor profile.
    pub apparmor: Option<String>,
    /// The SELinux label.
    pub label: Option<String>,
    /// Sub-cgroups of the container's cgroup, as `path` or, in cgroup v1, `controller,…:path`.
    pub cgroups: Vec<String>,
    /// In a paused container, wait until it is resumed.
    pub ignore_paused: bool,
    /// The socket to which the exec process's terminal is sent.
    pub console_socket: Option<PathBuf>,
    /// The caller stays in the foreground and handles the terminal itself.
    pub attended: bool,
    /// The file to write the exec process's PID to.
    pub pid_file: Option<PathBuf>,
    /// The number of socket activation descriptors that the exec process gets after the standard streams, see sd_listen_fds(3).
    pub listening: u32,
    /// The number of additional descriptors to pass to the process.
    pub more_files: u32,
}

/// A running exec process. It is a child of this process.
#[derive(Debug)]
pub struct Executed {
    /// The process's PID.
    pub pid: i32,
    /// The process's terminal, unless it was sent to a console socket.
    pub terminal: Option<OwnedFd>,
    /// Warnings about requested settings that this host cannot provide.
    pub warnings: Vec<String>,
}

impl Containers {
    /// Runs a program in a container. The caller must meet the requirements of [`Containers::create`].
    ///
    /// # Errors
    /// [`Error::WrongState`] if the container is stopped, is still being created, or is paused and `ignore_paused` is not set. Also fails
    /// if the program cannot be executed.
    pub fn exec(&self, id: &str, options: &ExecOptions) -> Result<Executed> {
        let more_files = prepare_for_fork(&self.inherited, options.listening, options.more_files)?;
        let (directory, record) = self.load_container_record(id)?;
        match record.status(&directory) {
            Status::Stopped => return Err(Error::WrongState("cannot exec in a stopped container".to_owned())),
            Status::Paused if !options.ignore_paused => {
                let text = "cannot exec in a paused container (use --ignore-paused to override)";
                return Err(Error::WrongState(text.to_owned()));
            }
            _ => {}
        }
        let init_process = record
            .init
            .ok_or_else(|| Error::WrongState("cannot exec in a container that is being created".to_owned()))?;
        let mut process = match &options.process {
            Some(path) => read_process_file(path)?,
            None => apply_exec_options(record.specification.process().clone().unwrap_or_default(), options)?,
        };
        set_listen_fds_env(&mut process, options.listening);
        let linux_spec = record.specification.linux().as_ref();
        let seccomp_spec = linux_spec.and_then(|linux_spec| linux_spec.seccomp().as_ref());
        let mut warnings = Vec::new();
        let state = &hook_state(&record, "running", init_process.pid);
        let process_context =
            ProcessContext { filter: seccomp_spec, filters: &self.filter_cache_dir(), more_files: &more_files, state };
        let mut exec_plan = program::build_pre_exec_plan(&process, process_context, &mut warnings)?;
        exec_plan.attributes.cpu_affinity = program::exec_cpu_masks(&process)?;
        if let [Some(first_mask), ..] = exec_plan.attributes.cpu_affinity.each_ref().map(|set| set.first()) {
            tracing::debug!("initial CPU affinity: {first_mask:#x}");
        }
        if let Some(linux_spec) = linux_spec {
            set_linux_attributes(&mut exec_plan.attributes, linux_spec)?;
            resctrl::join_existing_group(id, linux_spec)?;
        }
        let sub_cgroups = options.cgroups.iter().map(|text| SubCgroup::parse(text)).collect::<Result<Vec<_>, _>>()?;
        if !sub_cgroups.is_empty() {
            // Open the sub-cgroups early, so that the error names a missing one.
            Paths::find(&record.cgroup)?.open_sub_cgroup_join_handles(&sub_cgroups)?;
        }
        validate_terminal_options(exec_plan.terminal, options.console_socket.as_deref(), options.attended)?;
        let running_container = RunningContainer {
            id,
            cgroup: &record.cgroup,
            init_pid: init_process.pid,
            init_start_time: init_process.start_time,
            has_mount_namespace: record.has_own_namespace(LinuxNamespaceType::Mount),
            sub_cgroups: &sub_cgroups,
        };
        let child = exec_in_container(running_container, &exec_plan, inherited_stdio_or_terminal(exec_plan.terminal)?)
            .map_err(|error| match error {
                KernelError::Process(_) => Error::Process(error),
                other => Error::Kernel(other),
            })?;
        warnings.extend(child.warnings);
        let report_result = write_pid_file(options.pid_file.as_deref(), child.pid)
            .and_then(|()| send_or_return_terminal(child.pty_master, options.console_socket.as_deref()));
        let terminal = report_result.inspect_err(|_| {
            // Kill the process, because the caller would otherwise never learn that it is running.
            if let Err(error) = signal(child.pid, libc::SIGKILL).and_then(|()| reap(Some(child.pid))) {
                tracing::warn!(container.id = id, %error, "cannot kill the process after a failed exec");
            }
        })?;
        Ok(Executed { pid: child.pid, terminal, warnings })
    }
}

/// The standard streams of this process, unless there is a terminal.
fn inherited_stdio_or_terminal(terminal: bool) -> Result<Stdio> {
    if terminal {
        return Ok(Stdio::Terminal);
    }
    let duplicate_fd =
        |number| sys::borrow_fd(number).try_clone_to_owned().map(Some).map_err(Error::system("copy a standard stream"));
    Ok(Stdio::Fds { stdin: duplicate_fd(0)?, stdout: duplicate_fd(1)?, stderr: duplicate_fd(2)? })
}

fn read_process_file(path: &PathBuf) -> Result<Process> {
    let read_error = |source: io::Error| Error::Unreadable { path: path.clone(), source };
    let text = input::read_text(path).map_err(read_error)?;
    parse_spec_document(&text, "/scheduler/flags").map_err(|error| read_error(error.into()))
}

/// The container's process spec, overridden by the exec options.
fn apply_exec_options(mut process: Process, options: &ExecOptions) -> Result<Process> {
    process.set_args(Some(options.arguments.clone()));
    process.set_terminal(Some(options.terminal));
    if let Some(directory) = &options.directory {
        process.set_cwd(directory.clone());
    }
    let mut environment = process.env().clone().unwrap_or_default();
    environment.extend(options.environment.iter().cloned());
    process.set_env(Some(environment));
    let mut user = process.user().clone();
    if let Some((uid, gid)) = options.user {
        user.set_uid(uid);
        gid.into_iter().for_each(|gid| _ = user.set_gid(gid));
    }
    let mut groups = user.additional_gids().clone().unwrap_or_default();
    groups.extend(&options.more_groups);
    user.set_additional_gids(Some(groups));
    process.set_user(user);
    if options.no_new_privileges {
        process.set_no_new_privileges(Some(true));
    }
    for (option_value, setter) in [
        (&options.apparmor, Process::set_apparmor_profile as fn(&mut Process, Option<String>) -> &mut Process),
        (&options.label, Process::set_selinux_label),
    ] {
        if option_value.is_some() {
            setter(&mut process, option_value.clone());
        }
    }
    let mut capability_sets = process.capabilities().clone().unwrap_or_else(empty_capabilities);
    add_capabilities(&mut capability_sets, &options.capabilities)?;
    process.set_capabilities(Some(capability_sets));
    Ok(process)
}

fn empty_capabilities() -> LinuxCapabilities {
    let mut capability_sets = LinuxCapabilities::default();
    capability_sets.set_bounding(None).set_effective(None).set_inheritable(None).set_permitted(None).set_ambient(None);
    capability_sets
}

fn add_capabilities(capability_sets: &mut LinuxCapabilities, names: &[String]) -> Result<()> {
    for name in names {
        let capability: Capability = serde_json::from_value(name.as_str().into())
            .map_err(|_| Error::Invalid(format!("invalid capability: {name:?}")))?;
        let with_capability = |set: &Option<oci_spec::runtime::Capabilities>| {
            let mut set = set.clone().unwrap_or_default();
            set.insert(capability);
            Some(set)
        };
        let (bounding_set, effective_set, permitted_set) = (
            with_capability(capability_sets.bounding()),
            with_capability(capability_sets.effective()),
            with_capability(capability_sets.permitted()),
        );
        capability_sets.set_bounding(bounding_set).set_effective(effective_set).set_permitted(permitted_set);
    }
    Ok(())
}
