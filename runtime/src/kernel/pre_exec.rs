//! Pre-exec setup: the steps a process takes inside the container before it executes its program.
//!
//! The init process and every exec process share this code, so that they cannot differ. The order matters: inherited state, limits,
//! terminal, descriptors, working directory, bounding set, seccomp filter (if privileges may still be gained: loading it then needs
//! `CAP_SYS_ADMIN`), groups and user, capabilities, `no_new_privs` and filter (otherwise), execve.
//!
//! [`Plan`] is built outside the container, before the fork. [`set_up_and_exec`] is called inside it, and returns only with an error.

use std::ffi::CString;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::path::Path;

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::stat::{Mode, fstat, makedev, umask};
use nix::unistd::{AccessFlags, Uid, access, chdir, fchown};
use skep_common::id_map::{IdMap, in_user_namespace};

use super::capabilities::{self, Grant};
use super::config::{Process, Ulimit, User};
use super::error::{KernelError, ProcessError, ProcessErrorKind, Result};
use super::lsm::Confinement;
use super::seccomp::Agent;
use super::status::{Step, report_step_and_wait};
use super::user::Identity;
use super::{inherited, init};
use crate::kernel::sys::schedule::{self, MemoryPolicy, Scheduling};
use crate::kernel::sys::{self, FilterInstruction};

/// The search path used when the environment has no PATH.
const SEARCH_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Everything about the process that can be decided outside the container.
#[derive(Debug, Clone)]
pub(crate) struct Plan {
    pub(crate) arguments: Vec<CString>,
    environment: Vec<CString>,
    add_home: bool,
    pub(crate) working_directory: String,
    pub(crate) user: User,
    pub(crate) capabilities: Grant,
    pub(crate) attributes: ProcessAttributes,
    /// The descriptors above the standard streams that the program inherits.
    pub(crate) more_files: Vec<RawFd>,
    no_new_privileges: bool,
    filter: Option<Vec<FilterInstruction>>,
    /// The filter's `SECCOMP_FILTER_FLAG_…` flags.
    pub(crate) filter_flags: libc::c_ulong,
    /// The seccomp agent that handles notified system calls, if any.
    pub(crate) agent: Option<Agent>,
    /// The program's LSM confinement.
    pub(crate) confinement: Option<Confinement>,
    /// Whether to reset the state inherited from the caller.
    pub(crate) forgets_starter: bool,
    limits: Vec<Limit>,
    umask: u32,
    /// Supplementary groups cannot be set, as only one gid is mapped.
    keeps_groups: bool,
    pub(crate) oom_score_adj: Option<i32>,
    pub(crate) terminal: bool,
    pub(crate) terminal_size: Option<(u16, u16)>,
}

/// Process attributes of the program and its descendants.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ProcessAttributes {
    pub(crate) scheduling: Option<Scheduling>,
    /// The I/O scheduling class and priority.
    pub(crate) io_priority: Option<(u32, u32)>,
    pub(crate) personality: Option<u64>,
    pub(crate) memory: Option<MemoryPolicy>,
    /// CPU affinity masks of the process that enters a container, before and after it joins the cgroups; empty leaves
    /// the affinity unchanged.
    pub(crate) cpu_affinity: [Vec<u64>; 2],
}

/// An rlimit that this host can grant. Unlimited is all bits set, as in the kernel.
#[derive(Debug, Clone)]
struct Limit {
    name: String,
    resource: Resource,
    soft: u64,
    hard: u64,
}

impl Plan {
    /// Validates and converts the process settings. Those that this host cannot provide are dropped with a warning.
    pub(crate) fn new(
        process: &Process,
        privileged: bool,
        filter: Option<Vec<FilterInstruction>>,
        confinement: Option<Confinement>,
        warnings: &mut Vec<String>,
    ) -> Result<Self> {
        if process.args.first().is_none_or(String::is_empty) {
            return Err(KernelError::Config("no command specified".to_owned()));
        }
        if !process.cwd.starts_with('/') {
            return Err(KernelError::Config(format!(
                "the working directory {:?} has to be an absolute path",
                process.cwd
            )));
        }
        let environment = c_strings(&process.env)?;
        Ok(Self {
            arguments: c_strings(&process.args)?,
            add_home: env_value(&environment, "HOME").is_none_or(str::is_empty),
            environment,
            working_directory: process.cwd.clone(),
            user: process.user.clone(),
            capabilities: Grant::ToRoot(capabilities::resolve_available_capabilities(
                &process.capabilities,
                privileged,
                warnings,
            )?),
            attributes: ProcessAttributes::default(),
            more_files: Vec::new(),
            no_new_privileges: process.no_new_privileges,
            filter,
            filter_flags: 0,
            agent: None,
            confinement,
            forgets_starter: true,
            limits: resolve_rlimits(&process.rlimits, warnings)?,
            umask: process.umask.unwrap_or(0o022) & 0o777,
            keeps_groups: IdMap::of_groups().is_single(),
            oom_score_adj: process.oom_score_adj,
            terminal: process.terminal,
            terminal_size: process.terminal_size,
        })
    }

    /// The `/proc` descriptor for applying LSM confinement. It must stay open until [`set_up_and_exec`] is called.
    pub(crate) fn lsm_proc_fd(&self) -> Option<BorrowedFd<'_>> {
        self.confinement.as_ref().map(Confinement::proc_fd)
    }

    /// The descriptors above the standard streams that the program inherits.
    pub(crate) fn preserved_fds(&self) -> impl Iterator<Item = BorrowedFd<'static>> + '_ {
        self.more_files.iter().copied().map(sys::borrow_fd)
    }
}

/// The value of an environment variable; the last definition wins.
fn env_value<'a>(environment: &'a [CString], name: &str) -> Option<&'a str> {
    environment.iter().rev().find_map(|entry| entry.to_str().ok()?.strip_prefix(name)?.strip_prefix('='))
}

fn c_strings(strings: &[String]) -> Result<Vec<CString>> {
    let to_c_string = |text: &String| {
        CString::new(text.as_bytes()).map_err(|_| KernelError::Config(format!("{text:?} contains a NUL character")))
    };
    strings.iter().map(to_c_string).collect()
}

/// Validates the requested ulimits. Without `CAP_SYS_RESOURCE`, which a user namespace cannot give, a hard limit above this process's own
/// is lowered to that limit, with a warning.
fn resolve_rlimits(requested_limits: &[Ulimit], warnings: &mut Vec<String>) -> Result<Vec<Limit>> {
    let may_raise = capabilities::is_in_bounding_set(capabilities::SYS_RESOURCE) && !in_user_namespace();
    let mut limits: Vec<Limit> = Vec::with_capacity(requested_limits.len());
    for limit in requested_limits {
        let resource = parse_rlimit_name(&limit.name)
            .ok_or_else(|| KernelError::Config(format!("invalid ulimit type: {}", limit.name)))?;
        if limit.soft > limit.hard {
            return Err(KernelError::Config(format!(
                "ulimit soft limit must be less than or equal to hard limit: {} > {}",
                limit.soft, limit.hard
            )));
        }
        let (_, current_hard) =
            getrlimit(resource).map_err(|error| KernelError::System { call: "getrlimit", source: error.into() })?;
        let mut hard_limit = limit.hard;
        if hard_limit > current_hard && !may_raise {
            warnings.push(format!(
                "the limit {} cannot be raised to {hard_limit} without CAP_SYS_RESOURCE: {current_hard} is used",
                limit.name
            ));
            hard_limit = current_hard;
        }
        limits.retain(|earlier_limit| earlier_limit.resource != resource);
        limits.push(Limit { name: limit.name.clone(), resource, soft: limit.soft.min(hard_limit), hard: hard_limit });
    }
    Ok(limits)
}

fn parse_rlimit_name(name: &str) -> Option<Resource> {
    Some(match name {
        "as" => Resource::RLIMIT_AS,
        "core" => Resource::RLIMIT_CORE,
        "cpu" => Resource::RLIMIT_CPU,
        "data" => Resource::RLIMIT_DATA,
        "fsize" => Resource::RLIMIT_FSIZE,
        "locks" => Resource::RLIMIT_LOCKS,
        "memlock" => Resource::RLIMIT_MEMLOCK,
        "msgqueue" => Resource::RLIMIT_MSGQUEUE,
        "nice" => Resource::RLIMIT_NICE,
        "nofile" => Resource::RLIMIT_NOFILE,
        "nproc" => Resource::RLIMIT_NPROC,
        "rss" => Resource::RLIMIT_RSS,
        "rtprio" => Resource::RLIMIT_RTPRIO,
        "rttime" => Resource::RLIMIT_RTTIME,
        "sigpending" => Resource::RLIMIT_SIGPENDING,
        "stack" => Resource::RLIMIT_STACK,
        _ => return None,
    })
}

pub(crate) fn setup_error(context: &str, error: impl std::fmt::Display) -> ProcessError {
    ProcessError { kind: ProcessErrorKind::Setup, message: format!("{context}: {error}") }
}

/// Raises each hard rlimit that is below the requested value. A process cannot do this once it is inside a new user namespace.
pub(crate) fn raise_hard_rlimits(pre_exec_plan: &Plan) -> Result<(), ProcessError> {
    for Limit { name, resource, hard: hard_limit, .. } in &pre_exec_plan.limits {
        let raise_limit = || -> nix::Result<()> {
            let (soft_limit, current_hard) = getrlimit(*resource)?;
            if *hard_limit > current_hard { setrlimit(*resource, soft_limit, *hard_limit) } else { Ok(()) }
        };
        raise_limit()
            .map_err(|error| setup_error(&format!("error setting rlimit {}", capitalised(name)), error.desc()))?;
    }
    Ok(())
}

/// Installs `streams`, if any, as the standard streams.
pub(crate) fn set_standard_streams(streams: Option<[OwnedFd; 3]>) -> Result<(), ProcessError> {
    let mut streams = (0..).zip(streams.into_iter().flatten());
    streams
        .try_for_each(|(number, stream)| sys::dup_onto(stream.as_fd(), number))
        .map_err(|error| setup_error("cannot set up the standard streams", error))
}

/// Drops the host privileges that the pre-exec setup does not need. Processes in the container's PID namespace may be
/// allowed to trace this one, and would gain its privileges.
pub(crate) fn drop_host_privileges(plan: &Plan) -> Result<(), ProcessError> {
    let loads_as_root = plan.filter.is_some() && !plan.no_new_privileges;
    let extra_capability = loads_as_root.then_some(capabilities::SYS_ADMIN);
    capabilities::drop_unneeded_capabilities(&plan.capabilities.capability_sets_for_user(0), extra_capability)
        .map_err(|error| setup_error("cannot drop capabilities", error))
}

/// Runs the pre-exec setup and execs the program. This process must be in the container, be a session leader, and still
/// have all privileges. Returns only on failure, with every descriptor closed but `channel` and the standard streams:
/// the caller reports the error on `channel` and exits, without dropping the owners of the closed descriptors.
pub(crate) fn set_up_and_exec(
    plan: &Plan,
    identity: &Identity,
    terminal: Option<OwnedFd>,
    channel: BorrowedFd<'_>,
) -> ProcessError {
    match set_up_process(plan, identity, terminal, channel, &[]) {
        Ok(environment) => exec_from_path(&plan.arguments, &environment),
        Err(error) => error,
    }
}

/// Like [`set_up_and_exec`], but makes this process an init, which starts the program.
pub(crate) fn set_up_and_exec_init(
    plan: &Plan,
    identity: &Identity,
    terminal: Option<OwnedFd>,
    channel: BorrowedFd<'_>,
) -> ProcessError {
    match set_up_process(plan, identity, terminal, channel, &[]) {
        Ok(environment) => init::exec_as_init(&plan.arguments, &environment, channel),
        Err(error) => error,
    }
}

/// The whole pre-exec setup except the final [`exec_from_path`]. Returns the program's environment; `keep_fds` are descriptors
/// that stay open besides the program's own and the channel.
pub(crate) fn set_up_process(
    pre_exec_plan: &Plan,
    identity: &Identity,
    terminal: Option<OwnedFd>,
    channel: BorrowedFd<'_>,
    keep_fds: &[BorrowedFd<'_>],
) -> Result<Vec<CString>, ProcessError> {
    if let Some(confinement) = &pre_exec_plan.confinement {
        confinement
            .apply_on_next_exec()
            .map_err(|error| setup_error("cannot apply the AppArmor profile or SELinux label", error))?;
    }
    if let Some(terminal) = terminal {
        attach_terminal(&terminal).map_err(|error| setup_error("cannot set up the terminal", error))?;
    }
    // Close descriptors before any path lookup: a leaked host directory would be reachable through `/proc/self/fd` until the exec
    // (CVE-2024-21626).
    let mut keep_fds = [keep_fds, &[channel]].concat();
    for file in pre_exec_plan.preserved_fds() {
        keep_fds.push(file);
    }
    sys::close_all_but(&keep_fds)
        .and_then(|()| pre_exec_plan.preserved_fds().try_for_each(|file| sys::dup_onto(file, file.as_raw_fd())))
        .map_err(|error| setup_error("cannot close inherited file descriptors", error))?;
    // Set limits only now: without close_range(2), closing descriptors needs one more descriptor, which the limit may not allow.
    if pre_exec_plan.forgets_starter {
        inherited::reset_inherited_state()?;
    }
    for Limit { name, resource, soft: soft_limit, hard: hard_limit } in &pre_exec_plan.limits {
        setrlimit(*resource, *soft_limit, *hard_limit).map_err(|error| {
            setup_error(&format!("error setting rlimit {}", capitalised(name)), io::Error::from(error))
        })?;
    }
    chown_standard_streams(identity.uid);
    umask(Mode::from_bits_truncate(pre_exec_plan.umask));
    enter_working_directory(&pre_exec_plan.working_directory)?;
    sys::reset_signals();

    apply_process_attributes(&pre_exec_plan.attributes)?;
    let capability_sets = pre_exec_plan.capabilities.capability_sets_for_user(identity.uid);
    capabilities::limit_bounding_set(capability_sets.bounding)
        .map_err(|error| setup_error("cannot drop capabilities", error))?;
    if !pre_exec_plan.no_new_privileges {
        load_seccomp_filter(pre_exec_plan, channel)?;
    }
    if identity.uid != 0 && capability_sets.permitted != 0 {
        // A non-root user would lose all capabilities on setuid; keep them until the next execve.
        nix::sys::prctl::set_keepcaps(true).map_err(|error| setup_error("cannot keep capabilities", error))?;
    }
    let groups = Some(identity.groups.as_slice()).filter(|_| !pre_exec_plan.keeps_groups);
    sys::set_user(identity.uid, identity.gid, groups).map_err(|error| describe_setuid_error(identity, error))?;
    capabilities::apply_capability_sets(&capability_sets)
        .map_err(|error| setup_error("cannot set capabilities", error))?;
    if pre_exec_plan.no_new_privileges {
        nix::sys::prctl::set_no_new_privs().map_err(|error| setup_error("cannot set no_new_privs", error))?;
        load_seccomp_filter(pre_exec_plan, channel)?;
    }

    let mut environment = pre_exec_plan.environment.clone();
    if pre_exec_plan.add_home {
        environment.retain(|entry| !entry.as_bytes().starts_with(b"HOME="));
        environment.extend(CString::new(format!("HOME={}", identity.home)));
    }
    Ok(environment)
}

/// Explains a failure to change the user. For a uid that is not mapped in a user namespace, the kernel only returns `EINVAL`.
fn describe_setuid_error(identity: &Identity, error: io::Error) -> ProcessError {
    let Identity { uid, gid, .. } = identity;
    match error.raw_os_error() {
        Some(libc::EINVAL) if in_user_namespace() => setup_error(
            &format!("cannot change the user to {uid}:{gid}"),
            "the ID is not mapped in your user namespace: enlarge your ranges in /etc/subuid and /etc/subgid",
        ),
        _ => setup_error("cannot change the user", error),
    }
}

fn apply_process_attributes(attributes: &ProcessAttributes) -> Result<(), ProcessError> {
    if let Some(scheduling) = &attributes.scheduling {
        schedule::set_scheduling(scheduling).map_err(|error| setup_error("cannot set the scheduler", error))?;
    }
    if let Some((class, priority)) = attributes.io_priority {
        schedule::set_io_priority(class, priority)
            .map_err(|error| setup_error("cannot set the I/O priority", error))?;
    }
    if let Some(personality) = attributes.personality {
        schedule::set_personality(personality).map_err(|error| setup_error("cannot set the personality", error))?;
    }
    if let Some(memory_policy) = &attributes.memory {
        schedule::set_memory_policy(memory_policy)
            .map_err(|error| setup_error("cannot set the memory policy", error))?;
    }
    Ok(())
}

fn capitalised(name: &str) -> String {
    let mut letters = name.chars();
    letters.next().map(|first| first.to_ascii_uppercase()).into_iter().chain(letters).collect()
}

/// Loads the seccomp filter. If it notifies an agent, waits until the agent is attached: the next system call may need
/// it.
fn load_seccomp_filter(plan: &Plan, channel: BorrowedFd<'_>) -> Result<(), ProcessError> {
    let Some(filter) = &plan.filter else { return Ok(()) };
    let notify_fd = sys::install_seccomp_filter(filter, plan.agent.is_some(), plan.filter_flags)
        .map_err(|error| setup_error("cannot load the seccomp filter", error))?;
    match notify_fd {
        Some(notify_fd) => report_step_and_wait(channel, Step::Filtered(notify_fd.as_raw_fd()))
            .map_err(|error| setup_error("no seccomp agent is attached to handle the filter's notifications", error)),
        None => Ok(()),
    }
}

/// Uses the terminal as the standard streams and the controlling terminal.
fn attach_terminal(terminal: &OwnedFd) -> io::Result<()> {
    sys::terminal::set_controlling_terminal(terminal.as_fd())?;
    for stream in 0..3 {
        sys::dup_onto(terminal.as_fd(), stream)?;
    }
    Ok(())
}

/// Programs reopen `/dev/stdout` and the like (nginx's log files are links to them), so the streams must belong to the user. Best effort,
/// as some kinds of files have no owner to change.
fn chown_standard_streams(uid: u32) {
    for stream in 0..3 {
        let stream: BorrowedFd<'_> = sys::borrow_fd(stream);
        let Ok(status) = fstat(stream) else {
            continue;
        };
        let null_device = makedev(1, 3);
        if status.st_uid != uid
            && status.st_rdev != null_device
            && let Err(error) = fchown(stream, Some(Uid::from_raw(uid)), None)
        {
            tracing::debug!(%error, "cannot change the owner of a standard stream");
        }
    }
}

/// Enters the working directory and makes sure that it is inside the container: a descriptor of
/// the host reached through /proc/self/fd would be outside (CVE-2024-21626).
fn enter_working_directory(directory: &str) -> Result<(), ProcessError> {
    let to_error = |error: &dyn std::fmt::Display| ProcessError {
        kind: ProcessErrorKind::WorkingDirectory,
        message: format!("chdir to cwd ({directory:?}) set in config.json failed: {error}"),
    };
    chdir(directory).map_err(|error| to_error(&errno_text(error.into())))?;
    match std::env::current_dir() {
        Ok(path) if path.is_absolute() => Ok(()),
        _ => Err(to_error(&"it is outside of the container")),
    }
}

/// The errno description without Rust's "(os error N)".
pub(crate) fn errno_text(error: io::Error) -> String {
    let text = error.to_string();
    let message = text.split(" (os error").next().unwrap_or_default();
    let mut letters = message.chars();
    match letters.next() {
        Some(first) => first.to_lowercase().chain(letters).collect(),
        None => text,
    }
}

/// A program's candidate paths, from the search path.
fn executable_search_paths(name: &str, environment: &[CString]) -> Vec<String> {
    if name.contains('/') {
        return vec![name.to_owned()];
    }
    let path_dirs =
        env_value(environment, "PATH").unwrap_or(SEARCH_PATH).split(':').filter(|directory| !directory.is_empty());
    path_dirs.map(|directory| format!("{directory}/{name}")).collect()
}

/// Checks that [`exec_from_path`] will find the program, for callers that must know before it is started.
pub(crate) fn check_executable(arguments: &[CString], environment: &[CString]) -> Result<(), ProcessError> {
    let name = arguments.first().map(|name| name.to_string_lossy()).unwrap_or_default();
    let mut non_executable = None;
    for candidate in executable_search_paths(&name, environment) {
        match std::fs::metadata(&candidate) {
            Ok(metadata) if metadata.is_file() && access(candidate.as_str(), AccessFlags::X_OK).is_ok() => {
                return Ok(());
            }
            Ok(_) => non_executable = non_executable.or(Some(candidate)),
            Err(_) => {}
        }
    }
    Err(not_runnable_error(&name, non_executable.as_deref()))
}

/// Tries to exec the program from each search path entry. Returns the error, in Docker's wording.
pub(crate) fn exec_from_path(arguments: &[CString], environment: &[CString]) -> ProcessError {
    let name = arguments.first().map(|name| name.to_string_lossy()).unwrap_or_default();
    let mut non_executable = None;
    for candidate in &executable_search_paths(&name, environment) {
        let Ok(path) = CString::new(candidate.as_bytes()) else {
            continue;
        };
        let error = sys::execve(&path, arguments, environment);
        match error.raw_os_error() {
            Some(libc::ENOENT | libc::ENOTDIR) if !Path::new(candidate).exists() => {}
            Some(libc::EACCES) => non_executable = non_executable.or(Some(candidate.clone())),
            _ => return exec_error(candidate, &error),
        }
    }
    not_runnable_error(&name, non_executable.as_deref())
}

/// The error when no candidate path can be executed. `denied_path` is a candidate that exists but is not executable.
fn not_runnable_error(name: &str, denied_path: Option<&str>) -> ProcessError {
    match denied_path {
        Some(candidate) if Path::new(candidate).is_dir() => {
            ProcessError { kind: ProcessErrorKind::NotExecutable, message: format!("exec: {name:?}: is a directory") }
        }
        Some(_) => ProcessError {
            kind: ProcessErrorKind::NotExecutable,
            message: format!("exec: {name:?}: permission denied"),
        },
        None if name.contains('/') => ProcessError {
            kind: ProcessErrorKind::NotFound,
            message: format!("exec: {name:?}: stat {name}: no such file or directory"),
        },
        None => ProcessError {
            kind: ProcessErrorKind::NotFound,
            message: format!("exec: {name:?}: executable file not found in $PATH"),
        },
    }
}

/// The error for a file that exists but that the kernel cannot execute.
fn exec_error(path: &str, error: &io::Error) -> ProcessError {
    let kind = match error.raw_os_error() {
        Some(libc::ENOENT) => ProcessErrorKind::NotFound,
        _ => ProcessErrorKind::NotExecutable,
    };
    let message =
        format!("exec {path}: {}", errno_text(io::Error::from_raw_os_error(error.raw_os_error().unwrap_or(0))));
    ProcessError { kind, message }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn process() -> Process {
        Process {
            args: vec!["sh".to_owned()],
            env: vec!["PATH=/x".to_owned(), "PATH=/bin".to_owned()],
            cwd: "/".to_owned(),
            user: User::default(),
            capabilities: Vec::new(),
            no_new_privileges: false,
            terminal: false,
            terminal_size: None,
            rlimits: Vec::new(),
            oom_score_adj: None,
            umask: None,
        }
    }

    fn plan(process: &Process) -> Result<Plan> {
        Plan::new(process, false, None, None, &mut Vec::new())
    }

    #[test]
    fn pre_exec_setup_rejects_invalid_process_settings() {
        let bad = |change: fn(&mut Process)| {
            let mut process = process();
            change(&mut process);
            plan(&process).unwrap_err().to_string()
        };
        assert!(bad(|p| p.args.clear()).contains("no command"));
        assert!(bad(|p| p.cwd = "relative".to_owned()).contains("absolute"));
        assert!(bad(|p| p.env.push("A=\0".to_owned())).contains("NUL"));
        assert!(bad(|p| p.capabilities.push("CAP_NONE".to_owned())).contains("CAP_NONE"));
        let limit = |name: &str, soft, hard| Ulimit { name: name.to_owned(), soft, hard };
        let mut process = process();
        process.rlimits = vec![limit("nonsense", 1, 1)];
        assert!(plan(&process).unwrap_err().to_string().contains("nonsense"));
        process.rlimits = vec![limit("nofile", 2, 1)];
        assert!(plan(&process).unwrap_err().to_string().contains("soft limit"));
    }

    fn own_sets() -> [u64; 3] {
        let status = std::fs::read_to_string("/proc/thread-self/status").unwrap();
        ["CapPrm:\t", "CapEff:\t", "CapBnd:\t"].map(|name| {
            let set = status.lines().find_map(|line| line.strip_prefix(name)).unwrap();
            u64::from_str_radix(set, 16).unwrap()
        })
    }

    /// Each case runs on its own thread, because capabilities are per thread.
    #[test]
    fn process_entering_container_keeps_only_setup_and_program_capabilities() {
        let sets = |filter: Option<Vec<FilterInstruction>>, no_new_privileges| {
            let process = Process { capabilities: vec!["KILL".to_owned()], no_new_privileges, ..process() };
            let enter = move || {
                drop_host_privileges(&Plan::new(&process, false, filter, None, &mut Vec::new()).unwrap()).unwrap();
                own_sets()
            };
            std::thread::spawn(enter).join().unwrap()
        };
        let kill = 1 << 5;
        let retained = kill | (0x0180_01c3 & own_sets()[2]);
        assert_eq!(sets(None, false), [retained, retained, kill]);
        assert_eq!(sets(Some(Vec::new()), true), [retained, retained, kill]);
        // Loading a seccomp filter without `no_new_privs` requires `CAP_SYS_ADMIN`.
        let loads = retained | 1 << capabilities::SYS_ADMIN;
        assert_eq!(sets(Some(Vec::new()), false), [loads, loads, kill]);
    }

    #[test]
    fn last_duplicate_environment_variable_wins() {
        let plan = plan(&process()).unwrap();
        assert_eq!(env_value(&plan.environment, "PATH"), Some("/bin"));
        assert!(plan.add_home);
    }

    #[test]
    fn errno_text_matches_go_wording() {
        let error = io::Error::from_raw_os_error(libc::ENOENT);
        assert_eq!(errno_text(error), "no such file or directory");
    }
}
