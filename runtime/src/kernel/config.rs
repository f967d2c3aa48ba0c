//! The fully resolved, low-level configuration of one container, independent of Docker's API.
//!
//! The container life cycle code writes this configuration, and [`super::create`], [`super::exec::spawn`] and [`super::delete`] read it. It
//! is plain data, so it can be stored and read back by another process.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::layers::Layers;
use super::subids::OwnIds;

pub use super::secret_files::Contents;

/// A container's kernel-level configuration.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct KernelConfig {
    /// Name of the container: letters, digits, `_`, `+`, `-` and `.`.
    pub id: String,
    /// Directory (live state, lost at reboot) for libcontainer's own state, one entry per container.
    pub state_dir: PathBuf,
    /// Directory (live state) where compiled seccomp filters are kept, shared by all containers.
    pub filter_dir: PathBuf,
    /// The root file system.
    pub rootfs: Rootfs,
    /// The container's main process.
    pub process: Process,
    /// Whether PID 1 is an init that starts `process`, forwards signals to it and reaps orphans.
    #[serde(default)]
    pub init: bool,
    /// Host name; only set in a private UTS namespace.
    #[serde(default)]
    pub hostname: Option<String>,
    /// NIS domain name; only set in a private UTS namespace.
    #[serde(default)]
    pub domainname: Option<String>,
    /// Which namespaces are private to the container.
    #[serde(default)]
    pub namespaces: Namespaces,
    /// Mounts requested by the user, in addition to the standard ones. Order does not matter.
    #[serde(default)]
    pub mounts: Vec<Mount>,
    /// Files put into the root file system by a bind mount (resolv.conf, hosts, hostname).
    #[serde(default)]
    pub files: Vec<FileBind>,
    /// Files that are in memory only.
    #[serde(default)]
    pub memory_files: Vec<MemoryFile>,
    /// The contents of `memory_files`. They are not serialised with the rest, so the process that creates the container supplies them.
    #[serde(skip)]
    pub contents: Contents,
    /// Where `/dev/shm` comes from.
    #[serde(default)]
    pub shm: Shm,
    /// Paths hidden from the container. See [`default_masked_paths`].
    #[serde(default)]
    pub masked_paths: Vec<String>,
    /// Paths the container can only read. See [`default_read_only_paths`].
    #[serde(default)]
    pub read_only_paths: Vec<String>,
    /// The system call filter. The default one is ignored when `privileged`.
    #[serde(default)]
    pub seccomp: Seccomp,
    /// The AppArmor profile, if the kernel has AppArmor.
    #[serde(default)]
    pub apparmor: AppArmor,
    /// The SELinux label of the container's processes; empty if they have no label of their own.
    #[serde(default)]
    pub label: String,
    /// Devices in addition to the default ones.
    #[serde(default)]
    pub devices: Vec<Device>,
    /// Device nodes created in the container, independently of the host's.
    #[serde(default)]
    pub device_nodes: Vec<DeviceNode>,
    /// OCI hooks: host programs that run while the container is created.
    #[serde(default)]
    pub hooks: Vec<Hook>,
    /// Full access: all capabilities and devices, no seccomp filter, writable `/sys`.
    ///
    /// If this is set, the caller must leave `masked_paths` and `read_only_paths` empty.
    #[serde(default)]
    pub privileged: bool,
    /// The container's cgroups are writable, as in a privileged container.
    #[serde(default)]
    pub writable_cgroups: bool,
    /// The cgroup resource limits.
    #[serde(default)]
    pub resources: Resources,
    /// The container's path in every cgroup hierarchy.
    pub cgroup: CgroupPath,
    /// Kernel parameters of the container's namespaces (`net.ipv4.ip_forward` → `1`).
    #[serde(default)]
    pub sysctls: BTreeMap<String, String>,
}

/// An overlay of read-only layers and one writable directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rootfs {
    /// Directory that holds the layers; the names in `lower` are relative to it.
    pub lower_base: PathBuf,
    /// Layer directories, topmost first. They are relative to `lower_base`, because shorter names allow more layers.
    pub lower: Vec<String>,
    /// Writable directory; created when missing.
    pub upper: PathBuf,
    /// Overlayfs' scratch directory on the same file system as `upper`; created when missing.
    pub work: PathBuf,
    /// Mount point; created when missing.
    pub merged: PathBuf,
    /// The container may not write to its root file system.
    #[serde(default)]
    pub read_only: bool,
    /// `upper` is thrown away when the container ends (`--rm`, tasks of a swarm): it is never
    /// flushed to the disk, which unmounting would otherwise wait for.
    #[serde(default)]
    pub volatile: bool,
    /// The SELinux label of the container's files; empty if they have no label of their own.
    #[serde(default)]
    pub label: String,
}

/// A container's main process or an exec process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Process {
    /// Program and arguments; the program is looked up in the `PATH` of `env`.
    pub args: Vec<String>,
    /// `NAME=value`; `HOME` is added from the container's /etc/passwd when missing.
    pub env: Vec<String>,
    /// Working directory inside the container.
    pub cwd: String,
    /// The user that the process runs as.
    #[serde(default)]
    pub user: User,
    /// Capabilities, as `CAP_CHOWN` or `CHOWN`. See [`default_capabilities`].
    pub capabilities: Vec<String>,
    /// Nothing executed may gain privileges (set-user-id programs, file capabilities).
    #[serde(default)]
    pub no_new_privileges: bool,
    /// Standard streams are a pseudo-terminal.
    #[serde(default)]
    pub terminal: bool,
    /// Initial size of the terminal, (rows, columns).
    #[serde(default)]
    pub terminal_size: Option<(u16, u16)>,
    /// Per-process resource limits (rlimits).
    #[serde(default)]
    pub rlimits: Vec<Ulimit>,
    /// Out-of-memory score adjustment, -1000 to 1000.
    #[serde(default)]
    pub oom_score_adj: Option<i32>,
    /// File mode creation mask; 0o022 when missing.
    #[serde(default)]
    pub umask: Option<u32>,
}

/// The user that a process runs as.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// `user`, `user:group`, `uid`, `uid:gid`…, resolved in the container's own /etc/passwd and
    /// /etc/group. Empty means root.
    #[serde(default)]
    pub spec: String,
    /// Supplementary groups: names or numbers (`--group-add`).
    #[serde(default)]
    pub additional_groups: Vec<String>,
}

/// A setrlimit(2) limit: `--ulimit`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ulimit {
    /// Name without prefix, lower case: `nofile`, `core`…
    pub name: String,
    /// Soft limit; [`u64::MAX`] is "unlimited".
    pub soft: u64,
    /// Hard limit; [`u64::MAX`] is "unlimited".
    pub hard: u64,
}

/// Where one kind of namespace comes from.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Namespace {
    /// A new namespace for this container.
    #[default]
    Private,
    /// The host's namespace, in which the shim runs.
    Host,
    /// The namespace bind-mounted or linked at this path.
    Path(PathBuf),
}

/// The namespaces of a container. The mount namespace is always its own.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Namespaces {
    /// The network namespace.
    #[serde(default)]
    pub network: Namespace,
    /// The PID namespace.
    #[serde(default)]
    pub pid: Namespace,
    /// System V IPC and message queues.
    #[serde(default)]
    pub ipc: Namespace,
    /// The UTS (host name) namespace.
    #[serde(default)]
    pub uts: Namespace,
    /// The cgroup namespace.
    #[serde(default)]
    pub cgroup: Namespace,
    /// The container's ID mapping, if it does not use the host's IDs. Its network namespace must exist and be owned by
    /// that user namespace.
    #[serde(default)]
    pub user: Option<OwnIds>,
}

/// A mount requested by the user.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mount {
    /// Absolute path inside the container; created when missing.
    pub target: String,
    /// Whether the mount is read-only in the container.
    #[serde(default)]
    pub read_only: bool,
    /// The mount's type and source.
    pub kind: MountKind,
}

/// The type and source of a mount.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MountKind {
    /// A directory or file of the host, or a volume's directory.
    Bind {
        /// Absolute path on the host; it has to exist.
        source: PathBuf,
        /// The path to mount, relative to the source; empty for the whole source.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        subpath: String,
        /// Mount propagation between host and container.
        #[serde(default)]
        propagation: Propagation,
        /// Include the source's submounts.
        #[serde(default = "default_true")]
        recursive: bool,
        /// Submounts stay writable even if this mount is read-only.
        #[serde(default)]
        writable_below: bool,
        /// Ignore set-user-ID bits (volumes honour them).
        #[serde(default)]
        nosuid: bool,
        /// Device nodes cannot be used.
        #[serde(default)]
        nodev: bool,
        /// No programs can be executed from this mount.
        #[serde(default)]
        noexec: bool,
        /// Whether to use an ID-mapped mount if the container has a user namespace, as is done for volumes. Files are then stored on disk
        /// with the UIDs and GIDs seen inside the container, instead of the host IDs that these map to.
        #[serde(default)]
        own_ids: bool,
    },
    /// An image's files, read-only.
    Image {
        /// The image's layers.
        layers: Layers,
        /// The path in the image to mount; empty for the whole image.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        subpath: String,
    },
    /// A file system in memory.
    Tmpfs {
        /// Comma-separated mount(8) options (`size=64m,mode=1777,noexec`).
        #[serde(default)]
        options: String,
    },
}

fn default_true() -> bool {
    true
}

/// Mount propagation, see mount_namespaces(7); the `r` forms are recursive.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Propagation {
    /// No propagation.
    Private,
    /// No propagation, recursively. Docker's default.
    #[default]
    Rprivate,
    /// Mounts propagate from the host into the container.
    Slave,
    /// Mounts propagate from the host into the container, recursively.
    Rslave,
    /// Mounts propagate in both directions.
    Shared,
    /// Mounts propagate in both directions, recursively.
    Rshared,
}

/// A file bind-mounted into the container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileBind {
    /// Absolute path on the host; it has to exist.
    pub source: PathBuf,
    /// Absolute path inside the container; created when missing.
    pub target: String,
    /// Whether the file is read-only in the container.
    #[serde(default)]
    pub read_only: bool,
}

/// One file of a container that is in memory only; the container can only read it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryFile {
    /// Absolute path inside the container; created when missing.
    pub target: String,
    /// The owner's UID, as seen in the container.
    pub uid: u32,
    /// The owner's GID.
    pub gid: u32,
    /// The file's permission bits.
    pub mode: u32,
}

/// Where `/dev/shm` comes from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Shm {
    /// A private tmpfs of this many bytes.
    Private(u64),
    /// The host's `/dev/shm`, or one shared by several containers.
    Path(PathBuf),
    /// No `/dev/shm` is mounted.
    Missing,
}

impl Default for Shm {
    fn default() -> Self {
        Self::Private(64 << 20)
    }
}

/// The AppArmor profile.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AppArmor {
    /// Docker's default profile, which is loaded if it is missing.
    #[default]
    Default,
    /// No profile.
    Unconfined,
    /// A profile that the host's administrator has loaded.
    Profile(String),
}

/// The system call filter.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Seccomp {
    /// Docker's default profile.
    #[default]
    Default,
    /// No seccomp filter.
    Unconfined,
    /// A profile in Docker's JSON format.
    Profile(serde_json::Value),
}

/// A device node of the host shown inside the container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Device {
    /// Device node on the host.
    pub source: PathBuf,
    /// Path inside the container, below `/dev`.
    pub target: String,
    /// Any of `r`, `w` and `m` (mknod).
    pub permissions: String,
}

/// A device node created inside the container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceNode {
    /// Path inside the container, below `/dev`.
    pub target: String,
    /// The device type: `b` for block or `c` for character.
    pub kind: char,
    /// Major number.
    pub major: u32,
    /// Minor number.
    pub minor: u32,
    /// Permission bits.
    pub mode: u32,
    /// Any of `r`, `w` and `m` (mknod).
    pub permissions: String,
    /// The owner's UID; `None` is the container's user.
    pub uid: Option<u32>,
    /// The owner's GID; `None` is that of the container's user.
    pub gid: Option<u32>,
}

/// A host program run during container creation. It receives the container's state as JSON on standard input.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hook {
    /// The stage at which the hook runs.
    pub stage: HookStage,
    /// Absolute path on the host.
    pub path: PathBuf,
    /// The arguments, starting with `argv[0]`.
    pub args: Vec<String>,
    /// The hook's environment variables, as `NAME=value`.
    pub env: Vec<String>,
    /// Seconds until the hook is killed and the start fails; `None` means no timeout.
    pub timeout: Option<i64>,
}

/// The hook stages, named and ordered as in the OCI runtime specification.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum HookStage {
    /// On the host, once the container's namespaces exist. An older name for `CreateRuntime`.
    Prestart,
    /// The hook runs on the host, once the container's namespaces exist.
    CreateRuntime,
    /// The hook runs in the container's namespaces, before `pivot_root`.
    CreateContainer,
    /// The hook runs on the host, once the container's process has started.
    Poststart,
}

/// A container's cgroup limits. `None` means unlimited (or unchanged, in an update).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CgroupLimits {
    /// The memory limit, in bytes.
    pub memory: Option<i64>,
    /// The soft memory limit in bytes, which applies under memory pressure.
    pub memory_reservation: Option<i64>,
    /// Memory plus swap, bytes; -1 is unlimited swap; `None` is twice the memory.
    pub memory_swap: Option<i64>,
    /// Microseconds of CPU time per period; -1 is unlimited.
    pub cpu_quota: Option<i64>,
    /// Length of the CPU quota period, in microseconds.
    pub cpu_period: Option<u64>,
    /// Microseconds in each real-time period that real-time processes may run (cgroup v1 only).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu_rt_runtime: Option<u64>,
    /// Length of a real-time period, microseconds; one second by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu_rt_period: Option<u64>,
    /// Relative CPU weight, 2 to 262144; 1024 is the default.
    pub cpu_shares: Option<u64>,
    /// CPUs to run on (`0-2,4`).
    pub cpuset_cpus: Option<String>,
    /// Memory nodes to use.
    pub cpuset_mems: Option<String>,
    /// Number of processes and threads; -1 is unlimited.
    pub pids: Option<i64>,
    /// Relative weight for block devices, 10 to 1000.
    pub blkio_weight: Option<u16>,
    /// Per-device block I/O limits.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub block_devices: Vec<BlockLimit>,
    /// How readily the container's memory is swapped out, 0 to 100 (cgroup v1 only).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_swappiness: Option<i64>,
    /// Processes wait instead of being killed when memory is short (cgroup v1 only).
    pub oom_kill_disable: bool,
}

/// A container's I/O limit on one block device.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockLimit {
    /// The device node on the host.
    pub device: PathBuf,
    /// The kind of block I/O limit.
    pub kind: BlockLimitKind,
    /// Bytes or operations per second, or a weight from 10 to 1000; 0 removes the limit.
    pub value: u64,
}

/// The kinds of block device limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BlockLimitKind {
    /// Relative weight.
    Weight,
    /// Bytes read per second.
    ReadBytes,
    /// Bytes written per second.
    WriteBytes,
    /// Reads per second.
    Reads,
    /// Writes per second.
    Writes,
}

/// The settings with which a container's cgroups are created.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Resources {
    /// Limits; they can be changed later.
    #[serde(flatten)]
    pub limits: CgroupLimits,
    /// Additional device rules in the format of cgroup v1's `devices.allow` (`c 42:* rwm`).
    pub device_rules: Vec<String>,
}

/// The container's path in every cgroup hierarchy: `PARENT/NAME`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CgroupPath {
    /// The parent cgroup's absolute path, `/skep` by default.
    pub parent: String,
    /// One path component, usually the container's id.
    pub name: String,
}

/// The capabilities Docker gives a container.
pub fn default_capabilities() -> Vec<String> {
    [
        "CAP_CHOWN",
        "CAP_DAC_OVERRIDE",
        "CAP_FSETID",
        "CAP_FOWNER",
        "CAP_MKNOD",
        "CAP_NET_RAW",
        "CAP_SETGID",
        "CAP_SETUID",
        "CAP_SETFCAP",
        "CAP_SETPCAP",
        "CAP_NET_BIND_SERVICE",
        "CAP_SYS_CHROOT",
        "CAP_KILL",
        "CAP_AUDIT_WRITE",
    ]
    .map(str::to_owned)
    .to_vec()
}

/// The paths Docker hides from a container that is not privileged.
pub fn default_masked_paths() -> Vec<String> {
    let static_paths = [
        "/proc/acpi",
        "/proc/asound",
        "/proc/interrupts",
        "/proc/kcore",
        "/proc/keys",
        "/proc/latency_stats",
        "/proc/sched_debug",
        "/proc/scsi",
        "/proc/timer_list",
        "/proc/timer_stats",
        "/sys/devices/virtual/powercap",
        "/sys/firmware",
    ];
    static_paths
        .map(str::to_owned)
        .into_iter()
        .chain(thermal_throttle_paths(Path::new("/sys/devices/system/cpu")))
        .collect()
}

/// The thermal throttle directory of each CPU, which would reveal its load. Not every host has them.
fn thermal_throttle_paths(cpus: &Path) -> Vec<String> {
    let throttle_path = |cpu: &str| cpus.join(cpu).join("thermal_throttle");
    if !throttle_path("cpu0").exists() {
        return Vec::new();
    }
    let cpus = std::fs::read_dir(cpus).into_iter().flatten().flatten();
    let throttle_paths = cpus.map(|entry| throttle_path(&entry.file_name().to_string_lossy()));
    throttle_paths.filter(|path| path.exists()).map(|path| path.display().to_string()).collect()
}

/// The paths that Docker makes read-only in an unprivileged container.
pub fn default_read_only_paths() -> Vec<String> {
    ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"].map(str::to_owned).to_vec()
}
