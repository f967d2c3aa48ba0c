//! The life cycle of a container: create, start, kill, delete.

use std::cell::OnceCell;
use std::fs;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::path::Path;
use std::rc::Rc;

use libcontainer::container::Container;
use libcontainer::container::builder::ContainerBuilder;
use libcontainer::error::LibcontainerError;
use libcontainer::oci_spec::runtime::Spec;
use libcontainer::syscall::syscall::SyscallType;
use libcontainer::workload::{Executor, ExecutorError, ExecutorSetEnvsError, ExecutorValidationError};
use nix::fcntl::{OFlag, open};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::signal::Signal;
use nix::sys::stat::{Mode, umask};
use skep_common::id_map::in_user_namespace;

use super::cgroup::{self, CgroupMask, Paths};
use super::config::{DeviceNode, KernelConfig, Namespace};
use super::error::{KernelError, ProcessError, Result};
use super::lsm::Confinement;
use super::mounts::{self, PreparedMounts};
use super::post_pivot;
use super::post_pivot::PostPivotConfig;
use super::pre_exec;
use super::pre_exec::{Plan, setup_error};
use super::secret_files::MemoryFiles;
use super::status::{self, Message, Report, read_messages, send_message};
use super::user::{self, Identity};
use super::userns;
use super::userns::CreatedContainer;
use super::{fence, harden, inherited, propagation, pty, seccomp, spec};
use crate::kernel::sys;

/// The standard streams of a container's process.
#[derive(Debug)]
pub enum Stdio {
    /// Connects the container's standard streams to the specified file descriptors. A stream that is `None` is connected to `/dev/null`.
    Fds {
        /// Standard input.
        stdin: Option<OwnedFd>,
        /// Standard output.
        stdout: Option<OwnedFd>,
        /// Standard error.
        stderr: Option<OwnedFd>,
    },
    /// A new pseudo-terminal in the container; its master is returned to the caller.
    Terminal,
}

/// A container whose init process waits for [`start`]. That process is a child of the caller, which must reap it.
pub struct Created {
    /// The init process's PID, in the caller's PID namespace.
    pub init_pid: i32,
    /// Start time of the init process (field 22 of /proc/PID/stat, clock ticks since boot).
    pub init_start_time: u64,
    /// Master of the pseudo-terminal, if one was requested.
    pub pty_master: Option<OwnedFd>,
    /// Warnings about requested settings that this host cannot provide.
    pub warnings: Vec<String>,
    /// Handle for updating the container's in-memory files later.
    pub(crate) memory_files: Option<MemoryFiles>,
    /// The PID of the fence process that encloses the container, if any. The fence is then the caller's child, instead of the container's
    /// first process.
    pub(crate) fence_pid: Option<i32>,
    creator: Creator,
    channel: OwnedFd,
}

/// The backend that created a container (libcontainer, or skep's user namespace code), with the handle needed to start the container.
enum Creator {
    Libcontainer(Box<Container>),
    /// skep creates the container itself, without libcontainer, because the container has its own user namespace.
    Us(Box<userns::PendingStart>),
}

impl std::fmt::Debug for Created {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_struct("Created")
            .field("init_pid", &self.init_pid)
            .field("init_start_time", &self.init_start_time)
            .field("pty_master", &self.pty_master)
            .field("warnings", &self.warnings)
            .finish_non_exhaustive()
    }
}

/// Creates the container, up to the point where only the exec of its program remains.
///
/// The caller must be single-threaded and must have called [`super::prepare_process`]. Leftovers of a killed predecessor with the same name
/// are removed first. On failure, everything created is removed again. `bundle_dir` is a per-container directory for libcontainer's
/// `config.json`.
///
/// # Errors
/// [`KernelError::Process`], with Docker's message, for errors that the user can fix (user, working directory,
/// program).
pub fn create(config: &KernelConfig, bundle_dir: &Path, stdio: Stdio) -> Result<Created> {
    create_fenced(config, bundle_dir, stdio, None)
}

/// Creates a container like [`create`]. If `fence_timer` is set, the container runs under a [`fence`] process, which kills it when the
/// timer expires. This applies only to a container with a private PID namespace and no user namespace.
pub(crate) fn create_fenced(
    config: &KernelConfig,
    bundle_dir: &Path,
    stdio: Stdio,
    fence_timer: Option<BorrowedFd<'_>>,
) -> Result<Created> {
    if !harden::is_process_hardened() {
        return Err(KernelError::Config("the process has no mount namespace of its own".to_owned()));
    }
    spec::validate_kernel_config(config)?;
    // Mount point directories must be accessible to all users in the container, regardless of the caller's umask.
    umask(Mode::from_bits_truncate(0o022));
    let create_result = create_container(config, bundle_dir, stdio, fence_timer);
    if create_result.is_err()
        && let Err(error) = delete(config)
    {
        tracing::warn!(%error, "cannot clean up after a failed container");
    }
    create_result
}

fn create_container(
    config: &KernelConfig,
    bundle_dir: &Path,
    stdio: Stdio,
    timer: Option<BorrowedFd<'_>>,
) -> Result<Created> {
    let mut warnings = Vec::new();
    let propagation_peers = match config.namespaces.user {
        None => propagation::find_host_peers(&config.mounts, &mut warnings)?,
        Some(_) => Vec::new(),
    };
    let (pre_exec_plan, cgroups) = prepare_plan_and_cgroups(config, &mut warnings)?;
    if let Some(ids) = config.namespaces.user {
        let CreatedContainer { waiting: pending_start, launched: launched_process, memory_files } =
            userns::create_userns_container(config, ids, pre_exec_plan, bundle_dir, stdio, &mut warnings)?;
        return Ok(Created {
            init_pid: launched_process.pid,
            init_start_time: launched_process.start_time,
            pty_master: launched_process.terminal,
            warnings,
            memory_files,
            fence_pid: None,
            creator: Creator::Us(Box::new(pending_start)),
            channel: launched_process.channel,
        });
    }
    let cgroup_handles = cgroups.open_join_handles()?;
    let PreparedMounts { deferred, memory_files } = mounts::prepare_mount_tree(config)?;
    let post_pivot = PostPivotConfig {
        custom_mqueue: deferred.iter().any(|deferred| deferred.target.trim_matches('/') == "dev")
            || config.mounts.iter().any(|mount| mount.target.trim_end_matches('/') == "/dev/mqueue"),
        private_ipc: config.namespaces.ipc == super::config::Namespace::Private,
        deferred,
        cgroups: cgroups.container_mount_layout(),
        masked_paths: config.masked_paths.clone(),
        read_only_paths: config.read_only_paths.clone(),
        sysctls: config.sysctls.clone(),
        writable_kernel: config.privileged,
        writable_cgroups: config.privileged || config.writable_cgroups,
        of_user: in_user_namespace(),
        borrowed_proc: !sys::has_close_range(),
        device_nodes: config.device_nodes.clone(),
        label: config.rootfs.label.clone(),
        peers: propagation_peers,
    };

    let (channel, child_end) = status::create_status_channel().map_err(syscall_error("socketpair"))?;
    let fence_timer = timer.filter(|_| config.namespaces.pid == Namespace::Private).map(|timer| timer.as_raw_fd());
    let executor = InitExecutor {
        fence_timer,
        channel: child_end.as_raw_fd(),
        cgroup_handles: cgroup_handles.iter().map(AsRawFd::as_raw_fd).collect(),
        cgroup_namespace: CgroupNamespace::open(&config.namespaces.cgroup)?,
        plan: Rc::new(pre_exec_plan),
        init: config.init,
        inside: Rc::new(post_pivot),
        found: Rc::default(),
        terminal: Rc::default(),
    };
    let cgroup_mask = CgroupMask::new()?;
    spec::write_config_json(config, bundle_dir, cgroup_mask.dummy_cgroup_path())?;
    let build_result = build_with_libcontainer(config, bundle_dir, stdio, executor);
    drop((child_end, cgroup_handles, cgroup_mask));

    let mut init_report = Report::default();
    let container = match build_result {
        Ok(container) => container,
        Err(error) => {
            // The init process's own error is more specific.
            read_messages(&channel, &mut init_report, |_| false).map_err(syscall_error("recvmsg"))?;
            return Err(init_report.failure.map_or(error, KernelError::Process));
        }
    };
    if config.process.terminal {
        read_messages(&channel, &mut init_report, |init_report| init_report.terminal.is_some())
            .map_err(syscall_error("recvmsg"))?;
    }
    let not_running_error = || KernelError::NotRunning(config.id.clone());
    let child = container.pid().ok_or_else(not_running_error)?.as_raw();
    let fence_pid = fence_timer.map(|_| child);
    let init_pid = fence_pid.map_or(Some(child), fence::find_enclosed).ok_or_else(not_running_error)?;
    Ok(Created {
        init_pid,
        init_start_time: super::start_ticks(init_pid).ok_or_else(not_running_error)?,
        pty_master: init_report.terminal,
        warnings,
        memory_files,
        fence_pid,
        creator: Creator::Libcontainer(Box::new(container)),
        channel,
    })
}

/// Preparation needed whether or not libcontainer creates the container: the pre-exec plan, the cgroups, and cleanup after an earlier run.
fn prepare_plan_and_cgroups(config: &KernelConfig, warnings: &mut Vec<String>) -> Result<(Plan, Paths)> {
    let filter = seccomp::container_filter(config, &config.process, config.privileged)?;
    let confinement = Confinement::for_container(config)?;
    let pre_exec_plan = Plan::new(&config.process, config.privileged, filter, confinement, warnings)?;
    let cgroups = Paths::find(&config.cgroup)?;
    let mut resources = config.resources.clone();
    let usable_devices = config.device_nodes.iter().filter(|node| !node.permissions.is_empty());
    let to_device_rule =
        |node: &DeviceNode| format!("{} {}:{} {}", node.kind, node.major, node.minor, node.permissions);
    resources.device_rules.extend(usable_devices.map(to_device_rule));
    cgroups.create(&resources, &config.devices, config.privileged, warnings)?;
    mounts::unmount_rootfs(&config.rootfs)?;
    Ok((pre_exec_plan, cgroups))
}

fn syscall_error(call: &'static str) -> impl FnOnce(io::Error) -> KernelError {
    move |source| KernelError::System { call, source }
}

fn build_with_libcontainer(
    config: &KernelConfig,
    bundle_dir: &Path,
    stdio: Stdio,
    executor: InitExecutor,
) -> Result<Container> {
    let hook_paths: Vec<String> = config.hooks.iter().map(|hook| hook.path.display().to_string()).collect();
    let create_error = |error| match (strip_cleanup_error(error), hook_paths.is_empty()) {
        (source, true) => KernelError::Create(source),
        (source, false) => KernelError::CreateWithHooks { hooks: hook_paths.join(", "), source },
    };
    let state_dir = config.state_dir.join(&config.id);
    if state_dir.exists() {
        remove_libcontainer_state(config)?;
    }
    let mut builder = ContainerBuilder::new(config.id.clone(), SyscallType::default())
        .with_root_path(&config.state_dir)
        .map_err(create_error)?
        .with_executor(executor)
        .validate_id()
        .map_err(create_error)?;
    let (stdin, stdout, stderr) = match stdio {
        Stdio::Fds { stdin, stdout, stderr } => (stdin, stdout, stderr),
        Stdio::Terminal => (None, None, None),
    };
    builder = builder
        .with_stdin(stdio_descriptor(stdin)?)
        .with_stdout(stdio_descriptor(stdout)?)
        .with_stderr(stdio_descriptor(stderr)?);
    builder
        .as_init(bundle_dir)
        .with_systemd(false)
        .build()
        .map(|(container, _terminal)| container)
        .map_err(create_error)
}

/// Strips libcontainer's error about removing the dummy cgroup, see [`CgroupMask`]: skep does that cleanup itself.
fn strip_cleanup_error(error: LibcontainerError) -> Box<LibcontainerError> {
    let cause = error.to_string().split_once(". error during cleanup").map(|(cause, _)| cause.to_owned());
    Box::new(cause.map_or(error, LibcontainerError::Other))
}

/// Returns a descriptor numbered above the standard streams: libcontainer duplicates it onto a stream and closes it.
pub(super) fn stdio_descriptor(fd: Option<OwnedFd>) -> Result<OwnedFd> {
    let fd = match fd {
        Some(fd) => fd,
        None => open("/dev/null", OFlag::O_RDWR | OFlag::O_CLOEXEC, Mode::empty())
            .map_err(|error| syscall_error("open (of /dev/null)")(error.into()))?,
    };
    if fd.as_raw_fd() > 2 {
        return Ok(fd);
    }
    // `try_clone` creates a close-on-exec duplicate numbered above the standard streams.
    fd.try_clone().map_err(syscall_error("fcntl (dup)"))
}

/// Starts the container's program. Returns after its exec.
///
/// # Errors
/// [`KernelError::Process`] if the program could not be executed; the first process has ended
/// then and has to be reaped.
pub fn start(created_container: &mut Created) -> Result<()> {
    match &mut created_container.creator {
        Creator::Libcontainer(container) => {
            container.start().map_err(|error| KernelError::Create(Box::new(error)))?;
        }
        Creator::Us(pending_start) => {
            status::resume_child(&created_container.channel).map_err(syscall_error("sendmsg"))?;
            pending_start.release_and_run_hooks(created_container.init_pid)?;
        }
    }
    let mut init_report = Report::default();
    read_messages(&created_container.channel, &mut init_report, |_| false).map_err(syscall_error("recvmsg"))?;
    created_container.warnings.append(&mut init_report.warnings);
    match init_report.failure {
        Some(failure) => Err(KernelError::Process(failure)),
        None => Ok(()),
    }
}

/// Removes what the kernel holds for the container: processes left in its cgroups, the cgroups,
/// its mounts, libcontainer's state. The writable layer stays.
///
/// The call is idempotent and needs only the configuration, so it works after the shim was killed.
///
/// # Errors
/// The first failure; the rest is still removed.
pub fn delete(config: &KernelConfig) -> Result<()> {
    let cgroups = Paths::find(&config.cgroup).and_then(|cgroups| cgroups.kill_and_remove_cgroups());
    let mounts = mounts::unmount_rootfs(&config.rootfs);
    let state_removal_result = remove_libcontainer_state(config);
    cgroups.and(mounts).and(state_removal_result)
}

fn remove_libcontainer_state(config: &KernelConfig) -> Result<()> {
    let path = config.state_dir.join(&config.id);
    skep_common::files::remove_tree(&path).map_err(|error| mounts::file_error("remove", &path, error.source))
}

/// Sends `signal` to every process in the container's cgroup. A missing cgroup is not an error.
///
/// # Errors
/// An unknown signal, or the cgroup cannot be read.
pub fn kill_all(config: &KernelConfig, signal: i32) -> Result<()> {
    let signal = Signal::try_from(signal).map_err(|_| KernelError::Config(format!("invalid signal: {signal}")))?;
    Paths::find(&config.cgroup)?.signal_all_processes(signal)
}

/// The cgroup namespace that the init process enters once it is in its cgroups.
#[derive(Debug, Clone)]
enum CgroupNamespace {
    New,
    Host,
    Existing(Rc<OwnedFd>),
}

impl CgroupNamespace {
    fn open(namespace: &Namespace) -> Result<Self> {
        Ok(match namespace {
            Namespace::Private => Self::New,
            Namespace::Host => Self::Host,
            Namespace::Path(path) => {
                let fd = fs::File::open(path).map_err(|source| KernelError::File {
                    action: "open",
                    path: path.clone(),
                    source,
                })?;
                Self::Existing(Rc::new(fd.into()))
            }
        })
    }

    fn enter(&self) -> nix::Result<()> {
        match self {
            Self::New => unshare(CloneFlags::CLONE_NEWCGROUP),
            Self::Host => Ok(()),
            Self::Existing(fd) => setns(fd.as_ref(), CloneFlags::CLONE_NEWCGROUP),
        }
    }
}

/// The callbacks that libcontainer runs in the container's first process: after the pivot, and for the exec. The
/// descriptors belong to the shim, from which this process was forked.
#[derive(Clone)]
struct InitExecutor {
    fence_timer: Option<RawFd>,
    channel: RawFd,
    cgroup_handles: Vec<RawFd>,
    cgroup_namespace: CgroupNamespace,
    plan: Rc<Plan>,
    /// The program is started by an init.
    init: bool,
    inside: Rc<PostPivotConfig>,
    found: Rc<OnceCell<Identity>>,
    terminal: Rc<OnceCell<OwnedFd>>,
}

impl InitExecutor {
    fn set_up_after_pivot(&self) -> Result<(), ProcessError> {
        if let Some(timer) = self.fence_timer {
            fence::enclose(sys::borrow_fd(timer))
                .map_err(|error| setup_error("cannot start the container's fence", error))?;
        }
        let cgroup_fds: Vec<_> = self.cgroup_handles.iter().map(|fd| sys::borrow_fd(*fd)).collect();
        cgroup::join_cgroups(&cgroup_fds).map_err(|error| setup_error("cannot join the cgroups", error))?;
        self.cgroup_namespace.enter().map_err(|error| setup_error("cannot enter a cgroup namespace", error))?;
        post_pivot::mount_kernel_file_systems(&self.inside)?;
        inherited::set_oom_score(self.plan.oom_score_adj)?;
        if self.plan.forgets_starter {
            inherited::reset_coredump_filter();
        }
        if self.plan.terminal {
            let open_pty = || -> io::Result<OwnedFd> {
                let (master, slave) = pty::open_pair(self.plan.terminal_size)?;
                pty::bind_console(&slave)?;
                send_message(sys::borrow_fd(self.channel), &Message::Terminal, Some(master.as_fd()));
                Ok(slave)
            };
            let slave = open_pty().map_err(|error| setup_error("cannot allocate a pseudo-terminal", error))?;
            let _set_result = self.terminal.set(slave);
        }
        let identity = user::resolve_user(&self.plan.user)?;
        post_pivot::chown_devices(&self.inside, &identity)?;
        post_pivot::finish_deferred_mounts(&self.inside)?;
        for warning in propagation::join_peer_groups(&self.inside.peers) {
            send_message(sys::borrow_fd(self.channel), &Message::Warning(warning), None);
        }
        let _set_result = self.found.set(identity);
        Ok(())
    }

    fn exec_container_program(&self) -> ProcessError {
        let terminal = match self.terminal.get().map(OwnedFd::try_clone).transpose() {
            Ok(terminal) => terminal,
            Err(error) => return setup_error("cannot use the terminal", error),
        };
        match self.found.get() {
            Some(user_identity) if self.init => {
                pre_exec::set_up_and_exec_init(&self.plan, user_identity, terminal, sys::borrow_fd(self.channel))
            }
            Some(user_identity) => {
                pre_exec::set_up_and_exec(&self.plan, user_identity, terminal, sys::borrow_fd(self.channel))
            }
            None => setup_error("cannot run the program", "the container was not set up"),
        }
    }

    fn send_failure_to_parent(&self, error: ProcessError) -> String {
        let text = error.message.clone();
        send_message(sys::borrow_fd(self.channel), &Message::Failed(error), None);
        text
    }
}

impl Executor for InitExecutor {
    fn validate(&self, _spec: &Spec) -> Result<(), ExecutorValidationError> {
        self.set_up_after_pivot()
            .map_err(|error| ExecutorValidationError::ArgValidationError(self.send_failure_to_parent(error)))
    }

    fn setup_envs(&self, _environment: std::collections::HashMap<String, String>) -> Result<(), ExecutorSetEnvsError> {
        // The program's environment is handed to execve directly.
        Ok(())
    }

    fn exec(&self, _spec: &Spec) -> Result<(), ExecutorError> {
        self.send_failure_to_parent(self.exec_container_program());
        // Exit directly, since libcontainer's descriptors are closed. The parent has already received the error.
        sys::exit_now(1)
    }
}
