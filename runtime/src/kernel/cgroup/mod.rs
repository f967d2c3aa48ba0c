//! The container's cgroups: v1, the hybrid layout and v2, with or without systemd.
//!
//! Everything is done through the cgroup file systems, below skep's own parent (`/skep`), without a cgroup manager
//! unless a bundle's engine requests one (`systemd`). Controllers that are mounted together (`cpu,cpuacct`) are one
//! hierarchy here. Hierarchies without a controller (`name=systemd`, hybrid `unified`) are joined as well, since tools
//! that watch them would otherwise count the container as part of its caller.
//!
//! While libcontainer creates a container, the shim hides the host's hierarchies from it (`mask`).

mod block;
mod devices;
mod discover;
mod limits;
mod mask;
mod realtime;
mod stats;
pub(crate) mod systemd;

use std::fs;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::fcntl::{OFlag, open};
use nix::sys::signal::{Signal, kill};
use nix::sys::stat::Mode;
use nix::unistd::{AccessFlags, Pid, access};
use skep_common::id_map::in_user_namespace;

use super::config::{BlockLimitKind, CgroupLimits, CgroupPath, Device, Resources};
use super::error::{KernelError, Result};
use crate::error_chain::DisplayChain;

pub(crate) use self::mask::CgroupMask;
pub(crate) use devices::{Rule, default_rules, stat_device_node};
pub(crate) use discover::{Hierarchy, Layout, discover_hierarchies};
pub use stats::{BlockTraffic, Stats, Usage};
pub use systemd::leave_callers_unit;

/// The cgroup of the shims, a sibling of the containers' cgroups.
pub(crate) const SHIMS: &str = "shims";
/// How long to wait for the freezer, and for killed processes to leave.
const FREEZE_AND_KILL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an exited process may still be counted in its cgroup.
const EXIT_GRACE: Duration = Duration::from_millis(500);

/// A child of a container's cgroup, for an exec process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SubCgroup {
    /// The controllers in whose hierarchies the sub-cgroup is used; empty means all.
    controllers: Vec<String>,
    path: PathBuf,
}

impl SubCgroup {
    /// Parses `path` or, in v1, `controller,…:path`. Rejects paths that leave the container's cgroup.
    pub(crate) fn parse(text: &str) -> Result<Self> {
        let (controllers, path) = text.split_once(':').unwrap_or(("", text));
        let path = PathBuf::from(path.trim_start_matches('/'));
        match path.components().all(|part| matches!(part, std::path::Component::Normal(_))) {
            true => Ok(Self {
                controllers: controllers.split(',').filter(|name| !name.is_empty()).map(str::to_owned).collect(),
                path,
            }),
            false => Err(KernelError::Config(format!("invalid cgroup {text:?}: it is not below the container's"))),
        }
    }

    fn applies_to_hierarchy(&self, hierarchy: &Hierarchy) -> bool {
        let is_selected_controller = |controller: &String| self.controllers.contains(controller);
        self.controllers.is_empty() || hierarchy.controllers.iter().chain(&hierarchy.name).any(is_selected_controller)
    }
}

/// The directories of one container in every hierarchy.
#[derive(Debug, Clone)]
pub struct Paths {
    version: u8,
    hierarchies: Vec<Hierarchy>,
    parent: Vec<String>,
    name: String,
}

pub(crate) fn cgroup_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> KernelError {
    let path = path.to_owned();
    move |source| KernelError::Cgroup { action, path, source }
}

pub(crate) fn write_cgroup_file(path: &Path, value: &str) -> Result<()> {
    write_values_separately(path, [value])
}

/// Writes each value separately: the kernel accepts one value per write.
fn write_values_separately(path: &Path, values: impl IntoIterator<Item = impl AsRef<str>>) -> Result<()> {
    let write_result = fs::OpenOptions::new().write(true).open(path).and_then(|mut file| {
        values.into_iter().try_for_each(|value| io::Write::write_all(&mut file, value.as_ref().as_bytes()))
    });
    write_result.map_err(cgroup_error("write", path))
}

/// Whether containers get cgroups at all: in rootless mode they do not unless cgroups are delegated.
pub fn are_available() -> bool {
    discover_hierarchies().is_ok_and(|hierarchies| !hierarchies.is_empty())
}

impl Paths {
    /// Finds the container's cgroup directory in each hierarchy, whether or not it exists.
    ///
    /// # Errors
    /// No cgroup hierarchy is mounted, or the path tries to leave its hierarchy.
    pub fn find(path: &CgroupPath) -> Result<Self> {
        Self::find_in_hierarchies(discover_hierarchies()?, path)
    }

    /// As [`Self::find`], for a running container. A rootless container started without delegated cgroups has none,
    /// even if the user has some now.
    pub(crate) fn find_for_running(path: &CgroupPath) -> Result<Self> {
        let mut paths = Self::find(path)?;
        if in_user_namespace() && !paths.directories().any(|directory| directory.exists()) {
            paths.hierarchies.clear();
        }
        Ok(paths)
    }

    /// Like [`Self::find`], with the hierarchies already known.
    pub(crate) fn find_in_hierarchies(hierarchies: Vec<Hierarchy>, path: &CgroupPath) -> Result<Self> {
        let parent_components: Vec<String> =
            path.parent.split('/').filter(|component| !component.is_empty()).map(str::to_owned).collect();
        let is_invalid_component =
            |component: &str| component.is_empty() || component == "." || component == ".." || component.contains('/');
        if parent_components.iter().any(|component| is_invalid_component(component)) || is_invalid_component(&path.name)
        {
            return Err(KernelError::Config(format!("invalid cgroup path {:?} / {:?}", path.parent, path.name)));
        }
        let has_v1_controllers = hierarchies.iter().any(|h| !h.unified && !h.controllers.is_empty());
        Ok(Self {
            version: if has_v1_controllers { 1 } else { 2 },
            hierarchies,
            parent: parent_components,
            name: path.name.clone(),
        })
    }

    /// The cgroup version: 1 (also for the hybrid layout) or 2.
    pub(crate) fn version(&self) -> u8 {
        self.version
    }

    fn directory(&self, hierarchy: &Hierarchy) -> PathBuf {
        let mut path = hierarchy.base.clone();
        path.extend(&self.parent);
        path.push(&self.name);
        path
    }

    fn directories(&self) -> impl Iterator<Item = PathBuf> + '_ {
        self.hierarchies.iter().map(|hierarchy| self.directory(hierarchy))
    }

    /// The directory in which a controller is set, if the host has the controller.
    pub(crate) fn controller_directory(&self, name: &str) -> Option<PathBuf> {
        self.hierarchy_of(name).map(|hierarchy| self.directory(hierarchy))
    }

    /// The hierarchy that has a controller, excluding optional ones that containers do not join.
    fn hierarchy_of(&self, controller: &str) -> Option<&Hierarchy> {
        let has_controller = |hierarchy: &&Hierarchy| hierarchy.controllers.iter().any(|name| name == controller);
        self.hierarchies.iter().filter(|hierarchy| !hierarchy.optional).find(has_controller)
    }

    fn require_controller_directory(&self, name: &str, feature: &'static str) -> Result<PathBuf> {
        self.controller_directory(name).ok_or_else(|| missing_controller_error(name, feature))
    }

    /// Whether the container has no cgroups, as in rootless mode without delegation.
    pub(crate) fn has_no_cgroups(&self) -> bool {
        self.hierarchies.is_empty()
    }

    /// Checks that cgroups can be created.
    pub(crate) fn check_writable(&self) -> Result<()> {
        let check_access = |hierarchy: &Hierarchy| {
            access(&hierarchy.base, AccessFlags::W_OK)
                .map_err(|error| cgroup_error("write to", &hierarchy.base)(error.into()))
        };
        self.hierarchies.iter().try_for_each(check_access)
    }

    /// Recreates the container's cgroups and sets their limits, removing anything that a killed earlier run left.
    pub(crate) fn create(
        &self,
        resources: &Resources,
        device_list: &[Device],
        privileged: bool,
        warnings: &mut Vec<String>,
    ) -> Result<()> {
        self.recreate()?;
        self.apply_limits(&resources.limits, warnings)?;
        // A rootless user can only access devices that the user already has access to, whatever is in /dev.
        if !privileged && !in_user_namespace() {
            devices::restrict_to_devices(self, device_list, &resources.device_rules)?;
        }
        Ok(())
    }

    /// Recreates the cgroups, without limits. Existing ones are removed and their processes killed.
    fn recreate(&self) -> Result<()> {
        self.recreate_using_remover(Self::kill_and_remove_cgroups)
    }

    /// Deletes the container's existing cgroups and creates them again. Unlike `recreate`, it fails if they contain processes instead of
    /// killing those processes.
    ///
    /// # Errors
    /// An existing cgroup has processes.
    pub(crate) fn recreate_if_unused(&self) -> Result<()> {
        self.recreate_using_remover(Self::remove_cgroups_without_killing)
    }

    fn recreate_using_remover(&self, remove_cgroups: fn(&Self) -> Result<()>) -> Result<()> {
        for hierarchy in self.hierarchies.iter().filter(|hierarchy| !hierarchy.optional) {
            let was_created = self.make_directory(hierarchy)?;
            if !was_created {
                remove_cgroups(self)?;
                return self.recreate_using_remover(remove_cgroups);
            }
        }
        Ok(())
    }

    /// Delegates the container's cgroup to a user, so that a service manager in it can create child cgroups (v2).
    pub(crate) fn delegate_to(&self, user: u32, group: u32) -> Result<()> {
        for hierarchy in self.hierarchies.iter().filter(|hierarchy| hierarchy.unified && !hierarchy.optional) {
            let directory = self.directory(hierarchy);
            for name in ["", "cgroup.procs", "cgroup.subtree_control", "cgroup.threads"] {
                let path = directory.join(name);
                chown(&path, Some(user), Some(group)).map_err(cgroup_error("change the owner of", &path))?;
            }
        }
        Ok(())
    }

    /// Sets the limits that are not `None`.
    pub(crate) fn apply_limits(&self, limits: &CgroupLimits, warnings: &mut Vec<String>) -> Result<()> {
        limits::apply_resource_limits(self, limits, warnings)
    }

    /// Sets the container's limit for the block device with this number (`8:0`).
    pub(crate) fn limit_block_device(
        &self,
        major_minor: &str,
        limit: (BlockLimitKind, u64),
        warnings: &mut Vec<String>,
    ) -> Result<()> {
        block::apply_device_limit(self, major_minor, limit, warnings)
    }

    /// Lets the container use the devices that the rules allow, and no others.
    pub(crate) fn restrict_devices(&self, rules: &[Rule]) -> Result<()> {
        devices::enforce_device_rules(self, rules)
    }

    /// Writes a controller file for the setting `feature`. `v1_v2_filenames` holds its v1 and v2 names, empty if that version does
    /// not support it.
    pub(crate) fn write_controller_file(
        &self,
        controller: &str,
        v1_v2_filenames: &[String; 2],
        setting_value: &str,
        feature: &'static str,
    ) -> Result<()> {
        let hierarchy = self.hierarchy_of(controller).ok_or_else(|| missing_controller_error(controller, feature))?;
        match &v1_v2_filenames[usize::from(hierarchy.unified)] {
            file if file.is_empty() => {
                let version = if hierarchy.unified { 2 } else { 1 };
                Err(KernelError::Config(format!("cgroups of version {version} do not support {feature}")))
            }
            file => write_cgroup_file(&self.directory(hierarchy).join(file), setting_value),
        }
    }

    /// Each v1 hierarchy's name inside containers, with the container's directory in it.
    pub(crate) fn v1_directories(&self) -> Vec<(String, PathBuf)> {
        let v1_hierarchies =
            self.hierarchies.iter().filter_map(|hierarchy| Some((hierarchy.to_v1_mount()?, hierarchy)));
        v1_hierarchies
            .map(|(container_mount, hierarchy)| (container_mount.directory, self.directory(hierarchy)))
            .collect()
    }

    /// Creates the missing cgroups and leaves existing ones unchanged.
    pub(crate) fn create_missing_cgroups(&self) -> Result<()> {
        let mut hierarchies = self.hierarchies.iter().filter(|hierarchy| !hierarchy.optional);
        hierarchies.try_for_each(|hierarchy| self.make_directory(hierarchy).map(drop))
    }

    /// Creates the directory and its parents in one hierarchy. Returns false if it already existed.
    fn make_directory(&self, hierarchy: &Hierarchy) -> Result<bool> {
        let mut path = hierarchy.base.clone();
        let mut was_created = false;
        for component in self.parent.iter().chain([&self.name]) {
            if self.version == 2 && hierarchy.unified {
                limits::enable_subtree_controllers(&path, &hierarchy.controllers, path == hierarchy.base)?;
            }
            path.push(component);
            was_created = match fs::create_dir(&path) {
                Ok(()) => true,
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => false,
                Err(error) => return Err(cgroup_error("create", &path)(error)),
            };
            if hierarchy.controllers.iter().any(|controller| controller == "cpuset") && !hierarchy.unified {
                limits::inherit_cpuset(&path)?;
            }
        }
        Ok(was_created)
    }

    /// Opens the files through which a single-threaded process joins the cgroups, by writing `0` to each.
    ///
    /// In cgroup v1 the file is `tasks`: a thread that moves itself needs none of the locks that make moving a whole process slow.
    pub(crate) fn open_join_handles(&self) -> Result<Vec<OwnedFd>> {
        self.open_sub_cgroup_join_handles(&[])
    }

    /// Like `open_join_handles`, for the named sub-cgroups of the container. If several apply to a hierarchy, the last one wins.
    pub(crate) fn open_sub_cgroup_join_handles(&self, sub: &[SubCgroup]) -> Result<Vec<OwnedFd>> {
        let is_unknown =
            |sub: &&SubCgroup| !self.hierarchies.iter().any(|hierarchy| sub.applies_to_hierarchy(hierarchy));
        if let Some(unknown) = sub.iter().find(is_unknown) {
            return Err(missing_controller_error(&unknown.controllers.join(","), "a cgroup below the container's"));
        }
        let mut join_fds = Vec::with_capacity(self.hierarchies.len());
        for hierarchy in &self.hierarchies {
            let file = if hierarchy.unified { "cgroup.procs" } else { "tasks" };
            let sub_cgroup = sub.iter().rev().find(|sub| sub.applies_to_hierarchy(hierarchy));
            let path = self.directory(hierarchy).join(sub_cgroup.map_or(Path::new(""), |sub| &sub.path)).join(file);
            match open(&path, OFlag::O_WRONLY | OFlag::O_CLOEXEC, Mode::empty()) {
                Ok(handle) => join_fds.push(handle),
                // Skip an optional cgroup hierarchy in which no cgroup was created for the container.
                Err(Errno::ENOENT) if hierarchy.optional => {}
                Err(error) => return Err(cgroup_error("join", &path)(error.into())),
            }
        }
        Ok(join_fds)
    }

    /// Cgroup v2: opens a handle to join the cgroup at `path` from the root, if that is the container's cgroup or a descendant.
    pub(crate) fn open_join_handle_at(&self, path: &Path) -> Option<OwnedFd> {
        let v2_hierarchy = self.hierarchies.iter().find(|hierarchy| hierarchy.unified)?;
        let directory = v2_hierarchy.base.join(path);
        let is_plain_path = path.components().all(|part| matches!(part, std::path::Component::Normal(_)));
        if !is_plain_path || !directory.starts_with(self.directory(v2_hierarchy)) {
            return None;
        }
        let flags = OFlag::O_WRONLY | OFlag::O_CLOEXEC;
        open(&directory.join("cgroup.procs"), flags, Mode::empty()).ok()
    }

    /// The cgroup layout to mount inside the container.
    pub(crate) fn container_mount_layout(&self) -> Layout {
        if self.version == 2 {
            return Layout::Unified;
        }
        Layout::Legacy(self.hierarchies.iter().filter_map(Hierarchy::to_v1_mount).collect())
    }

    /// The PIDs of all the container's processes, in this process's PID namespace.
    ///
    /// # Errors
    /// The cgroup cannot be read. A missing cgroup is not an error, and has no processes.
    pub fn processes(&self) -> Result<Vec<i32>> {
        // One cgroup hierarchy would normally be enough, but read all: an earlier process may have been killed after handling only some of
        // them.
        let mut pids = Vec::new();
        for directory in self.directories() {
            collect_processes(&directory, &mut pids)?;
        }
        pids.sort_unstable();
        pids.dedup();
        Ok(pids)
    }

    /// Sends a signal to every process. See [`super::kill_all`].
    pub(crate) fn signal_all_processes(&self, signal: Signal) -> Result<()> {
        for pid in self.processes()? {
            match kill(Pid::from_raw(pid), signal) {
                Ok(()) | Err(Errno::ESRCH) => {}
                Err(error) => {
                    return Err(KernelError::System {
                        call: "kill (a process of the container)",
                        source: error.into(),
                    });
                }
            }
        }
        Ok(())
    }

    /// Kills remaining processes and removes the cgroups. Missing cgroups are not an error.
    pub(crate) fn kill_and_remove_cgroups(&self) -> Result<()> {
        self.remove_cgroups_with_timeout(FREEZE_AND_KILL_TIMEOUT, || self.freeze_and_kill())
    }

    /// Removes the cgroups.
    ///
    /// # Errors
    /// A cgroup still has processes.
    pub(crate) fn remove_cgroups_without_killing(&self) -> Result<()> {
        self.remove_cgroups_with_timeout(EXIT_GRACE, || Ok(()))
    }

    /// Removes the cgroups unless they have processes or children, which are then another program's.
    pub(crate) fn remove_if_empty(&self) {
        self.directories().for_each(|directory| drop(fs::remove_dir(directory)));
    }

    fn remove_cgroups_with_timeout(&self, timeout: Duration, clear_processes: impl Fn() -> Result<()>) -> Result<()> {
        let deadline = Instant::now() + timeout;
        let mut remaining_dirs: Vec<PathBuf> = self.directories().filter(|path| path.exists()).collect();
        let mut retry_delay = Duration::from_micros(200);
        loop {
            let mut failure = None;
            remaining_dirs.retain(|directory| match remove_cgroup_tree(directory) {
                Ok(()) => false,
                Err(error) => {
                    failure = Some(error);
                    true
                }
            });
            let Some(error) = failure else {
                return Ok(());
            };
            if Instant::now() > deadline {
                return Err(error);
            }
            clear_processes()?;
            sleep(retry_delay);
            retry_delay = (retry_delay * 2).min(Duration::from_millis(20));
        }
    }

    /// Kills every process. They are frozen meanwhile, so that forks cannot outrun the kills, and die when thawed.
    pub(super) fn freeze_and_kill(&self) -> Result<()> {
        if let Err(error) = self.set_frozen(true) {
            tracing::debug!(%error, "cannot freeze the processes before killing them");
        }
        let kill_result = self.signal_all_processes(Signal::SIGKILL);
        if let Err(error) = self.thaw() {
            tracing::debug!(%error, "cannot thaw the processes");
        }
        kill_result
    }

    /// Freezes all processes (`pause`). Returns once they are frozen.
    ///
    /// # Errors
    /// The host has no freezer, or freezing took over 5 seconds (the cgroup is then thawed).
    pub fn freeze(&self) -> Result<()> {
        let path = self.set_frozen(true)?;
        let deadline = Instant::now() + FREEZE_AND_KILL_TIMEOUT;
        loop {
            let freezer_state = fs::read_to_string(&path).map_err(cgroup_error("read", &path))?;
            if freezer_state.trim() == "FROZEN" || freezer_state.lines().any(|line| line == "frozen 1") {
                return Ok(());
            }
            if Instant::now() > deadline {
                self.thaw()?;
                let timed_out = io::Error::from(io::ErrorKind::TimedOut);
                return Err(cgroup_error("freeze", &path)(timed_out));
            }
            if self.version == 1 {
                // Request the freeze again, because the v1 freezer may have missed a task that forked meanwhile.
                self.set_frozen(true)?;
            }
            sleep(Duration::from_millis(1));
        }
    }

    /// Resumes all processes (`unpause`).
    ///
    /// # Errors
    /// No freezer on this host.
    pub fn thaw(&self) -> Result<()> {
        self.set_frozen(false).map(drop)
    }

    /// Whether the processes are stopped by [`Self::freeze`].
    pub fn is_frozen(&self) -> bool {
        let Ok((file, _)) = self.freezer_files() else {
            return false;
        };
        fs::read_to_string(file).is_ok_and(|state| matches!(state.trim(), "FROZEN" | "1"))
    }

    /// The freezer's control file and its state file.
    fn freezer_files(&self) -> Result<(PathBuf, PathBuf)> {
        if self.version == 1 {
            let state_file = self.require_controller_directory("freezer", "pause")?.join("freezer.state");
            return Ok((state_file.clone(), state_file));
        }
        let v2_hierarchy = self.hierarchies.iter().find(|hierarchy| hierarchy.unified);
        let directory =
            v2_hierarchy.map(|h| self.directory(h)).ok_or_else(|| missing_controller_error("freezer", "pause"))?;
        Ok((directory.join("cgroup.freeze"), directory.join("cgroup.events")))
    }

    fn set_frozen(&self, frozen: bool) -> Result<PathBuf> {
        let (control_file, state_file) = self.freezer_files()?;
        let freezer_state = match (self.version, frozen) {
            (1, true) => "FROZEN",
            (1, false) => "THAWED",
            (_, true) => "1",
            (_, false) => "0",
        };
        write_cgroup_file(&control_file, freezer_state)?;
        Ok(state_file)
    }

    /// Sets the limits that are not `None`.
    ///
    /// # Errors
    /// A controller is missing, or the kernel refuses a value.
    pub fn update(&self, limits: &CgroupLimits) -> Result<()> {
        let mut warnings = Vec::new();
        self.apply_limits(limits, &mut warnings)?;
        for warning in warnings {
            tracing::warn!("{warning}");
        }
        Ok(())
    }
}

/// Moves this process from its caller's cgroups into skep's own below `parent`, so that a shim neither dies with the session or service
/// that started it nor counts against their limits. Also moves the processes in `helper_pids`, which the container depends on. The caller
/// must be single-threaded.
///
/// On failure the processes stay in their current cgroups, and later cgroup operations report the cause.
pub(crate) fn move_to_shim_cgroup(parent: &str, helper_pids: &[i32]) {
    if let Ok(hierarchies) = discover_hierarchies() {
        discover::CACHED_HIERARCHIES.get_or_init(|| hierarchies);
    }
    let move_result =
        Paths::find(&CgroupPath { parent: parent.to_owned(), name: SHIMS.to_owned() }).and_then(|shim_cgroups| {
            let join_fds = shim_cgroups.open_join_handles().or_else(|_| {
                shim_cgroups.create_missing_cgroups()?;
                shim_cgroups.open_join_handles()
            })?;
            join_cgroups(&join_fds).map_err(cgroup_error("join", Path::new(SHIMS)))?;
            Ok(join_fds)
        });
    match move_result {
        Ok(join_fds) => helper_pids.iter().for_each(|pid| move_process_to_cgroups(&join_fds, *pid)),
        Err(error) => tracing::warn!(error = %DisplayChain(&error), "cannot leave the caller's cgroups"),
    }
}

/// Moves another process into the cgroups.
fn move_process_to_cgroups(join_fds: &[OwnedFd], pid: i32) {
    let pid_text = pid.to_string();
    let join_result = join_fds.iter().try_for_each(|handle| nix::unistd::write(handle, pid_text.as_bytes()).map(drop));
    if let Err(errno) = join_result {
        tracing::warn!(pid, %errno, "cannot move the process out of the caller's cgroups");
    }
}

/// Moves this process into the cgroups, using handles from [`Paths::open_join_handles`]. The caller must be single-threaded.
pub(crate) fn join_cgroups(join_fds: &[impl AsFd]) -> io::Result<()> {
    for handle in join_fds {
        nix::unistd::write(handle, b"0")?;
    }
    Ok(())
}

/// The error for a setting, `feature`, whose controller is missing.
fn missing_controller_error(controller: &str, feature: &'static str) -> KernelError {
    match in_user_namespace() {
        true => KernelError::NotDelegated { wanted: feature },
        false => KernelError::NoController { controller: controller.to_owned(), wanted: feature },
    }
}

fn subdirectories(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut directories = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            directories.push(entry.path());
        }
    }
    Ok(directories)
}

fn collect_processes(directory: &Path, pids: &mut Vec<i32>) -> Result<()> {
    let path = directory.join("cgroup.procs");
    match fs::read_to_string(&path) {
        Ok(pid_list) => {
            pids.extend(pid_list.lines().filter_map(|line| line.parse::<i32>().ok()).filter(|pid| *pid > 0))
        }
        Err(error) if is_cgroup_removed_error(&error) => return Ok(()),
        // A threaded cgroup: its processes are listed in an ancestor.
        Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) => {}
        Err(error) => return Err(cgroup_error("read", &path)(error)),
    }
    match subdirectories(directory) {
        Ok(children) => children.iter().try_for_each(|path| collect_processes(path, pids)),
        Err(error) if is_cgroup_removed_error(&error) => Ok(()),
        Err(error) => Err(cgroup_error("read", directory)(error)),
    }
}

fn is_cgroup_removed_error(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound || error.raw_os_error() == Some(libc::ENODEV)
}

/// Removes a cgroup and its descendants (created by the container itself), deepest first.
fn remove_cgroup_tree(directory: &Path) -> Result<()> {
    match fs::remove_dir(directory) {
        Ok(()) => return Ok(()),
        Err(error) if is_cgroup_removed_error(&error) => return Ok(()),
        Err(_) => {}
    }
    match subdirectories(directory) {
        Ok(children) => children.iter().try_for_each(|path| remove_cgroup_tree(path))?,
        Err(error) if is_cgroup_removed_error(&error) => return Ok(()),
        Err(error) => return Err(cgroup_error("read", directory)(error)),
    }
    match fs::remove_dir(directory) {
        Ok(()) => Ok(()),
        Err(error) if is_cgroup_removed_error(&error) => Ok(()),
        Err(error) => Err(cgroup_error("remove", directory)(error)),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn fresh(name: &str) -> Paths {
        let path = CgroupPath { parent: format!("/skep-unit-test-{name}"), name: std::process::id().to_string() };
        Paths::find(&path).unwrap()
    }

    /// Removes the parent cgroups too. Each test has its own parent, because nothing can be created in one that is being removed.
    fn remove_parents(paths: &Paths) {
        for directory in paths.directories() {
            drop(fs::remove_dir(directory.parent().unwrap()));
        }
    }

    fn sleeper(paths: &Paths) -> std::process::Child {
        let child = std::process::Command::new("/bin/sleep").arg("600").spawn().unwrap();
        // In the hybrid layout, processes in the root of the unified hierarchy leave that hierarchy alone.
        for directory in paths.directories().filter(|directory| directory.exists()) {
            write_cgroup_file(&directory.join("cgroup.procs"), &child.id().to_string()).unwrap();
        }
        child
    }

    #[test]
    fn cgroup_paths_cannot_escape_their_hierarchy() {
        for (parent, name) in [("/a/../..", "x"), ("/a", ".."), ("/a", "x/y"), ("/a", "")] {
            let path = CgroupPath { parent: parent.to_owned(), name: name.to_owned() };
            assert!(Paths::find(&path).is_err(), "{parent} {name}");
        }
    }

    #[test]
    fn cgroup_limits_are_set_updated_and_read_back() {
        let paths = fresh("limits");
        let limits = CgroupLimits {
            memory: Some(64 << 20),
            cpu_quota: Some(50_000),
            cpu_period: Some(100_000),
            pids: Some(33),
            ..CgroupLimits::default()
        };
        let resources = Resources { limits, device_rules: Vec::new() };
        paths.create(&resources, &[], false, &mut Vec::new()).unwrap();
        let stats = paths.stats().unwrap();
        assert_eq!(stats.memory_limit, 64 << 20);
        assert_eq!(stats.pids_limit, 33);
        let raised = CgroupLimits { memory: Some(128 << 20), pids: Some(-1), ..CgroupLimits::default() };
        paths.update(&raised).unwrap();
        let stats = paths.stats().unwrap();
        assert_eq!(stats.memory_limit, 128 << 20);
        assert_eq!(stats.pids_limit, u64::MAX);
        assert_eq!(paths.oom_kills(), 0);
        paths.kill_and_remove_cgroups().unwrap();
        assert!(paths.directories().all(|directory| !directory.exists()));
        paths.kill_and_remove_cgroups().unwrap();
        remove_parents(&paths);
    }

    #[test]
    fn another_process_can_be_moved_into_container_cgroups() {
        let paths = fresh("along");
        paths.create(&Resources::default(), &[], true, &mut Vec::new()).unwrap();
        let mut child = std::process::Command::new("/bin/sleep").arg("600").spawn().unwrap();
        move_process_to_cgroups(&paths.open_join_handles().unwrap(), child.id() as i32);
        let members = paths.processes().unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(members, [child.id() as i32]);
        paths.kill_and_remove_cgroups().unwrap();
        remove_parents(&paths);
    }

    #[test]
    fn frozen_processes_are_removed_with_their_cgroup() {
        let paths = fresh("freeze");
        paths.create(&Resources::default(), &[], true, &mut Vec::new()).unwrap();
        let mut child = sleeper(&paths);
        assert_eq!(paths.processes().unwrap(), [child.id() as i32]);
        paths.freeze().unwrap();
        assert!(paths.is_frozen());
        paths.thaw().unwrap();
        assert!(!paths.is_frozen());
        paths.freeze().unwrap();
        // Treated as a killed predecessor's leftover: the cgroup is recreated without the process.
        let reaper = std::thread::spawn(move || child.wait().unwrap());
        paths.create(&Resources::default(), &[], true, &mut Vec::new()).unwrap();
        assert!(!reaper.join().unwrap().success());
        assert!(paths.processes().unwrap().is_empty());
        paths.kill_and_remove_cgroups().unwrap();
        remove_parents(&paths);
    }
}
