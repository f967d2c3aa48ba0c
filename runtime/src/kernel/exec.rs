//! `exec`: runs another process in a running container.
//!
//! libcontainer's exec omits the seccomp filter, so skep has its own: a child joins the container's cgroups and
//! namespaces, forks a second process inside its PID namespace with the caller as parent, and exits. The second runs
//! the same pre-exec setup as the container's init process.

use std::fs;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{OFlag, open, openat};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::signal::{Signal, kill};
use nix::sys::stat::{Mode, fstat, stat};
use nix::sys::wait::waitpid;
use nix::unistd::{Pid, chroot, fchdir, setsid};

use super::bundle::CLONE_NEWTIME;
use super::cgroup::{self, Paths, SubCgroup};
use super::config::{CgroupLimits, CgroupPath, KernelConfig, Process};
use super::container::{Stdio, stdio_descriptor};
use super::error::{KernelError, ProcessError, Result};
use super::lsm::Confinement;
use super::pre_exec;
use super::pre_exec::{Plan, setup_error};
use super::status::{self, Message, Report, read_messages, send_message};
use super::{harden, inherited, pty, seccomp, start_ticks, user};
use crate::kernel::sys::{self, Fork, schedule};

/// The process to run, and the container to run it in.
#[derive(Debug)]
pub struct ExecConfig<'a> {
    /// The container's configuration.
    pub container: &'a KernelConfig,
    /// The PID of the container's init process.
    pub init_pid: i32,
    /// Start time of the init process, to detect PID reuse.
    pub init_start_time: u64,
    /// The process to run.
    pub process: Process,
    /// Gives the process every capability (`exec --privileged`). The container's seccomp profile still applies.
    pub privileged: bool,
}

/// What is needed to enter a running container.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RunningContainer<'a> {
    pub(crate) id: &'a str,
    pub(crate) cgroup: &'a CgroupPath,
    /// The PID of the container's init process.
    pub(crate) init_pid: i32,
    /// Start time of the init process, to detect PID reuse.
    pub(crate) init_start_time: u64,
    /// The container has its own mount namespace, whose root is its rootfs.
    pub(crate) has_mount_namespace: bool,
    /// The sub-cgroups to join.
    pub(crate) sub_cgroups: &'a [SubCgroup],
}

/// A running exec process. It is a child of the caller, which must reap it.
#[derive(Debug)]
pub struct ExecChild {
    /// The PID in the caller's namespace.
    pub pid: i32,
    /// Master of the pseudo-terminal, if one was requested.
    pub pty_master: Option<OwnedFd>,
    /// Warnings about requested settings that this host cannot provide.
    pub warnings: Vec<String>,
}

/// Runs a program inside a container, confined as the container is. Returns once it was executed.
///
/// The caller has to be single-threaded and to have called [`super::prepare_process`].
///
/// # Errors
/// [`KernelError::NotRunning`], [`KernelError::Paused`], or [`KernelError::Process`] with Docker's message when the program cannot be
/// executed.
pub fn spawn(config: &ExecConfig<'_>, stdio: Stdio) -> Result<ExecChild> {
    let mut warnings = Vec::new();
    let pre_exec_plan = build_pre_exec_plan(config, &mut warnings)?;
    config.chown_stdio_for_userns(&stdio);
    let mut child = exec_in_container(config.to_running_container(), &pre_exec_plan, stdio)?;
    child.warnings.splice(0..0, warnings);
    Ok(child)
}

/// Like [`spawn`], but returns before the exec: the program's files may be on an unresponsive server.
pub(crate) fn spawn_pending(config: &ExecConfig<'_>, stdio: Stdio) -> Result<PendingExec> {
    config.chown_stdio_for_userns(&stdio);
    fork_into_container(config.to_running_container(), &build_pre_exec_plan(config, &mut Vec::new())?, stdio)
}

impl ExecConfig<'_> {
    fn to_running_container(&self) -> RunningContainer<'_> {
        RunningContainer {
            id: &self.container.id,
            cgroup: &self.container.cgroup,
            init_pid: self.init_pid,
            init_start_time: self.init_start_time,
            has_mount_namespace: true,
            sub_cgroups: &[],
        }
    }

    fn chown_stdio_for_userns(&self, stdio: &Stdio) {
        if let Some(userns_id_range) = self.container.namespaces.user {
            userns_id_range.chown_stdio(stdio);
        }
    }
}

fn build_pre_exec_plan(config: &ExecConfig<'_>, warnings: &mut Vec<String>) -> Result<Plan> {
    if !harden::is_process_hardened() {
        return Err(KernelError::Config("the process has no mount namespace of its own".to_owned()));
    }
    let container = config.container;
    let is_privileged = config.privileged || container.privileged;
    let filter = seccomp::container_filter(container, &config.process, is_privileged)?;
    // As in Docker, warnings from the container's start are not repeated.
    let confinement = Confinement::for_container(container)?;
    let pre_exec_plan = Plan::new(&config.process, is_privileged, filter, confinement, warnings)?;
    let cgroups = Paths::find(&container.cgroup)?;
    if cgroups.has_no_cgroups() && container.resources.limits != CgroupLimits::default() {
        // The container was started in cgroups that this command cannot access, so the exec process would have no limits.
        return Err(KernelError::NotDelegated { wanted: "exec in a container with resource limits" });
    }
    if cgroups.is_frozen() {
        // A process that joined the frozen cgroup would freeze too, and the caller would block waiting for it.
        return Err(KernelError::Paused(container.id.clone()));
    }
    Ok(pre_exec_plan)
}

/// A process in a container that has yet to exec. It is a child of the caller, which must reap it.
#[derive(Debug)]
pub(crate) struct PendingExec {
    /// The PID in the caller's namespace.
    pub(crate) pid: i32,
    pub(crate) channel: OwnedFd,
    pub(crate) report: Report,
}

impl PendingExec {
    /// Waits for the exec and returns its error, if any. Does not block once the process has exited.
    pub(crate) fn wait_for_exec_error(mut self) -> Option<ProcessError> {
        read_messages(&self.channel, &mut self.report, |_| false).ok()?;
        self.report.failure
    }
}

/// Runs the pre-exec setup and the program in a running container. The requirements of [`spawn`] apply; a frozen
/// container blocks the caller.
pub(crate) fn exec_in_container(
    container: RunningContainer<'_>,
    pre_exec_plan: &Plan,
    stdio: Stdio,
) -> Result<ExecChild> {
    let PendingExec { pid, channel, report: mut child_report } = fork_into_container(container, pre_exec_plan, stdio)?;
    if let Some(seccomp_agent) = &pre_exec_plan.agent
        && let Err(error) = seccomp_agent.send_notify_fd(&channel, &mut child_report)
    {
        // Kill the process, which may be unable to exit by itself because its seccomp filter may delegate the necessary system calls to the
        // seccomp agent.
        kill(Pid::from_raw(pid), Signal::SIGKILL).ok();
        waitpid(Pid::from_raw(pid), None).map_err(|error| syscall_error("waitpid")(error.into()))?;
        return Err(error);
    }
    read_messages(&channel, &mut child_report, |_| false).map_err(syscall_error("recvmsg"))?;
    if let Some(failure) = child_report.failure {
        waitpid(Pid::from_raw(pid), None).map_err(|error| syscall_error("waitpid")(error.into()))?;
        return Err(entry_error(container, Some(failure)));
    }
    Ok(ExecChild { pid, pty_master: child_report.terminal, warnings: child_report.warnings })
}

/// The error for a failed attempt to enter a container, which may have exited meanwhile.
fn entry_error(running: RunningContainer<'_>, failure: Option<ProcessError>) -> KernelError {
    match failure.filter(|_| start_ticks(running.init_pid) == Some(running.init_start_time)) {
        Some(failure) => KernelError::Process(failure),
        None => KernelError::NotRunning(running.id.to_owned()),
    }
}

/// Forks the process into the container. Nothing up to this point blocks on files.
fn fork_into_container(container: RunningContainer<'_>, pre_exec_plan: &Plan, stdio: Stdio) -> Result<PendingExec> {
    let container_handles = ContainerHandles::open(container)?;
    let stdio_fds = match stdio {
        Stdio::Fds { stdin, stdout, stderr } => {
            Some([stdio_descriptor(stdin)?, stdio_descriptor(stdout)?, stdio_descriptor(stderr)?])
        }
        Stdio::Terminal => None,
    };
    let (channel, child_end) = status::create_status_channel().map_err(syscall_error("socketpair"))?;
    // Processes in the container must not be able to inspect or trace the entering process (CVE-2016-9962).
    nix::sys::prctl::set_dumpable(false).map_err(|error| syscall_error("prctl (dumpable)")(error.into()))?;
    let first_child = match sys::fork().map_err(syscall_error("fork"))? {
        Fork::Child => {
            if let Err(error) = join_namespaces_and_fork(pre_exec_plan, container_handles, stdio_fds, &child_end) {
                send_message(child_end.as_fd(), &Message::Failed(error), None);
            }
            sys::exit_now(1)
        }
        Fork::Parent(pid) => Pid::from_raw(pid),
    };
    drop((child_end, stdio_fds, container_handles));

    let mut child_report = Report::default();
    let read_result = read_messages(&channel, &mut child_report, |child_report| child_report.pid.is_some());
    waitpid(first_child, None).map_err(|error| syscall_error("waitpid")(error.into()))?;
    read_result.map_err(syscall_error("recvmsg"))?;
    match child_report.pid {
        Some(pid) => Ok(PendingExec { pid, channel, report: child_report }),
        None => Err(entry_error(container, child_report.failure)),
    }
}

fn syscall_error(syscall_name: &'static str) -> impl FnOnce(io::Error) -> KernelError {
    move |source| KernelError::System { call: syscall_name, source }
}

/// The namespaces, in the order in which they are joined. The mount namespace comes late, because joining it replaces /proc. The user
/// namespace comes last, because a process in it can no longer join the host's namespaces.
const NAMESPACES: [(&str, CloneFlags); 8] = [
    ("cgroup", CloneFlags::CLONE_NEWCGROUP),
    ("ipc", CloneFlags::CLONE_NEWIPC),
    ("uts", CloneFlags::CLONE_NEWUTS),
    ("time", CLONE_NEWTIME),
    ("net", CloneFlags::CLONE_NEWNET),
    ("pid", CloneFlags::CLONE_NEWPID),
    ("mnt", CloneFlags::CLONE_NEWNS),
    ("user", CloneFlags::CLONE_NEWUSER),
];

/// Open handles to a running container; they stay valid even if its PID is reused.
struct ContainerHandles {
    namespaces: Vec<(&'static str, CloneFlags, OwnedFd)>,
    /// The container's root, if it differs from that of its mount namespace.
    root: Option<OwnedFd>,
    cgroups: Vec<OwnedFd>,
}

impl ContainerHandles {
    fn open(container: RunningContainer<'_>) -> Result<Self> {
        let not_running_error = || KernelError::NotRunning(container.id.to_owned());
        let directory = format!("/proc/{}/ns", container.init_pid);
        let flags = OFlag::O_RDONLY | OFlag::O_CLOEXEC;
        let self_ns = Path::new("/proc/self/ns");
        let open_namespaces = || -> io::Result<Vec<(&'static str, CloneFlags, OwnedFd)>> {
            let directory = open(directory.as_str(), flags | OFlag::O_DIRECTORY, Mode::empty())?;
            let mut namespaces = Vec::with_capacity(NAMESPACES.len());
            for (name, clone_flag) in NAMESPACES {
                let fd = match openat(&directory, name, flags, Mode::empty()) {
                    // Time namespaces do not exist before Linux 5.6.
                    Err(Errno::ENOENT) if clone_flag == CLONE_NEWTIME => continue,
                    open_result => open_result?,
                };
                let (container_ns, current_ns) = (fstat(&fd)?, stat(&self_ns.join(name))?);
                if (container_ns.st_ino, container_ns.st_dev) != (current_ns.st_ino, current_ns.st_dev) {
                    namespaces.push((name, clone_flag, fd));
                }
            }
            Ok(namespaces)
        };
        let namespaces = open_namespaces().map_err(|_| not_running_error())?;
        let open_root =
            || open(&*format!("/proc/{}/root", container.init_pid), flags | OFlag::O_DIRECTORY, Mode::empty());
        let root = (!container.has_mount_namespace).then(open_root).transpose().map_err(|_| not_running_error())?;
        let cgroups = open_cgroups(container).map_err(|_| not_running_error())?;
        // Check after opening: if the init process is still alive now, the handles belong to the container.
        if start_ticks(container.init_pid) != Some(container.init_start_time) {
            return Err(not_running_error());
        }
        Ok(Self { namespaces, root, cgroups })
    }
}

/// Opens the container's cgroups. In v2 this is its first process's cgroup: a container that runs a service manager
/// (systemd) has no processes in its top cgroup.
fn open_cgroups(container: RunningContainer<'_>) -> Result<Vec<OwnedFd>> {
    let paths = Paths::find_for_running(container.cgroup)?;
    if paths.version() == 1 || !container.sub_cgroups.is_empty() {
        return paths.open_sub_cgroup_join_handles(container.sub_cgroups);
    }
    let init_cgroup = fs::read_to_string(format!("/proc/{}/cgroup", container.init_pid))
        .ok()
        .and_then(|text| text.lines().find_map(|line| line.strip_prefix("0::/").map(PathBuf::from)));
    match init_cgroup.and_then(|init_cgroup| paths.open_join_handle_at(&init_cgroup)) {
        Some(cgroup_join_fd) => Ok(vec![cgroup_join_fd]),
        None => paths.open_join_handles(),
    }
}

/// The intermediate child: joins the namespaces, forks again, and exits.
fn join_namespaces_and_fork(
    pre_exec_plan: &Plan,
    container_handles: ContainerHandles,
    stdio_fds: Option<[OwnedFd; 3]>,
    status_socket: &OwnedFd,
) -> Result<(), ProcessError> {
    let [initial_cpus, final_cpus] = &pre_exec_plan.attributes.cpu_affinity;
    set_cpu_affinity(initial_cpus)?;
    cgroup::join_cgroups(&container_handles.cgroups).map_err(|error| setup_error("cannot join the cgroups", error))?;
    set_cpu_affinity(final_cpus)?;
    // At this point `/proc` is still the host's.
    inherited::set_oom_score(pre_exec_plan.oom_score_adj)?;
    if pre_exec_plan.forgets_starter {
        inherited::reset_coredump_filter();
    }
    pre_exec::raise_hard_rlimits(pre_exec_plan)?;
    // A process that shares its file system attributes with others cannot enter another mount namespace.
    unshare(CloneFlags::CLONE_FS).map_err(|error| setup_error("unshare", error))?;
    for (name, clone_flag, fd) in &container_handles.namespaces {
        setns(fd, *clone_flag).map_err(|error| setup_error(&format!("cannot join the {name} namespace"), error))?;
    }
    if container_handles.namespaces.iter().any(|(_, clone_flag, _)| *clone_flag == CloneFlags::CLONE_NEWUSER) {
        // The host's root user is not mapped in the container's user namespace, so a terminal that it created would have no valid owner.
        sys::set_user(0, 0, None).map_err(|error| setup_error("cannot become root in the user namespace", error))?;
    }
    if let Some(root) = &container_handles.root {
        fchdir(root)
            .and_then(|()| chroot("."))
            .map_err(|error| setup_error("cannot enter the container's root file system", error.desc()))?;
    }
    pre_exec::drop_host_privileges(pre_exec_plan)?;
    match sys::fork_sibling().map_err(|error| setup_error("clone", error))? {
        Fork::Parent(pid) => {
            send_message(status_socket.as_fd(), &Message::Pid(pid), None);
            Ok(())
        }
        Fork::Child => {
            drop(container_handles);
            send_message(
                status_socket.as_fd(),
                &Message::Failed(set_up_and_exec(pre_exec_plan, stdio_fds, status_socket)),
                None,
            );
            sys::exit_now(1)
        }
    }
}

fn set_cpu_affinity(cpus: &[u64]) -> Result<(), ProcessError> {
    match cpus {
        [] => Ok(()),
        cpu_set => {
            schedule::set_cpu_affinity(cpu_set).map_err(|error| setup_error("cannot set the CPU affinity", error))
        }
    }
}

/// Runs in the process that is forked after the container's namespaces have been joined. It applies the pre-exec setup and executes the
/// `exec` command, so it returns only on failure.
fn set_up_and_exec(pre_exec_plan: &Plan, stdio_fds: Option<[OwnedFd; 3]>, channel: &OwnedFd) -> ProcessError {
    let prepare_process = || -> Result<_, ProcessError> {
        setsid().map_err(|error| setup_error("setsid", error))?;
        pre_exec::set_standard_streams(stdio_fds)?;
        // Close the caller's descriptors now, so that even the user lookup cannot reach them.
        let mut keep_fds: Vec<BorrowedFd<'_>> =
            pre_exec_plan.lsm_proc_fd().into_iter().chain([channel.as_fd()]).collect();
        pre_exec_plan.preserved_fds().for_each(|file| keep_fds.push(file));
        sys::close_all_but(&keep_fds).map_err(|error| setup_error("cannot close inherited file descriptors", error))?;
        let terminal = match pre_exec_plan.terminal {
            true => {
                let (master, slave) = pty::open_pair(pre_exec_plan.terminal_size)
                    .map_err(|error| setup_error("cannot create a terminal", error))?;
                send_message(channel.as_fd(), &Message::Terminal, Some(master.as_fd()));
                Some(slave)
            }
            false => None,
        };
        Ok((terminal, user::resolve_user(&pre_exec_plan.user)?))
    };
    match prepare_process() {
        Ok((terminal, identity)) => pre_exec::set_up_and_exec(pre_exec_plan, &identity, terminal, channel.as_fd()),
        Err(error) => error,
    }
}
