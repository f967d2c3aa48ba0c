//! Runs containers from OCI bundles, which specify the mounts, namespaces and hooks and their order. Confinement is the
//! same as for every other container: cgroups, the pre-exec setup and the seccomp filter.
//!
//! ```text
//! caller ──fork─→ joins cgroups, joins and makes namespaces ──fork─→ first process: mounts, pivot, pre-exec, waits
//!    ▲                     │ ids of a new user namespace                  │ hooks of the host         │ on record │
//!    └─────────────────────┴──────────────────────────────────────────────┴───────────────────────────┘           ▼
//!                                                                                       gate ←─ `start`, any process
//! ```
//!
//! libcontainer is not used here: its mount calls need Linux 5.12, and it would run hooks before skep's own mounts
//! exist.
//!
//! Invariants:
//! - **The init process exits by itself** if its caller is killed before the container is recorded.
//! - **Whatever an OCI bundle requests is either applied or rejected**, by the code that builds a [`Bundle`] from it.

pub(crate) mod devices;
mod enter;
mod first_process;
pub(crate) mod hooks;
mod launch;
pub(crate) mod options;
pub(crate) mod start_barrier;
mod tree;
pub(crate) mod users;

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;

use nix::mount::MsFlags;
use nix::sched::CloneFlags;
use oci_spec::runtime::Hooks;

use super::config::CgroupPath;
use super::pre_exec::Plan;
pub(crate) use enter::CLONE_NEWTIME;
pub(crate) use launch::{LaunchInputs, Launched, launch_container};

/// A container's configuration from an OCI bundle, validated and resolved. Host paths are absolute.
#[derive(Debug, Clone)]
pub(crate) struct Bundle {
    pub(crate) id: String,
    /// The bundle's OCI specification version.
    pub(crate) version: String,
    /// The bundle's annotations, which are passed to hooks.
    pub(crate) annotations: Option<HashMap<String, String>>,
    /// The directory of the OCI bundle.
    pub(crate) directory: PathBuf,
    /// The path of the container's root file system, without symbolic links.
    pub(crate) rootfs: PathBuf,
    /// The container may not write to its root file system.
    pub(crate) read_only: bool,
    /// Mount propagation between the host and the container; by default, into the container.
    pub(crate) propagation: Option<MsFlags>,
    /// The namespaces that are not shared with the caller.
    pub(crate) namespaces: Vec<Namespace>,
    /// The mount point of the rootfs, if the container has no mount namespace of its own.
    pub(crate) shared_root: Option<PathBuf>,
    /// Host network interfaces to move into the container, as a map from each interface's name on the host to its name in the container.
    pub(crate) links: BTreeMap<String, String>,
    /// The ID mappings of a new user namespace.
    pub(crate) users: Option<users::IdMaps>,
    /// Lines for /proc/PID/timens_offsets.
    pub(crate) time_offsets: String,
    pub(crate) hostname: Option<String>,
    pub(crate) domainname: Option<String>,
    /// The mounts, in mount order.
    pub(crate) mounts: Vec<Mount>,
    /// The SELinux label for the files of mounted file systems.
    pub(crate) mount_label: Option<String>,
    /// Device nodes in addition to the default ones.
    pub(crate) devices: Vec<devices::Node>,
    pub(crate) sysctls: BTreeMap<String, String>,
    pub(crate) masked_paths: Vec<String>,
    pub(crate) read_only_paths: Vec<String>,
    pub(crate) plan: Plan,
    /// Whether the program runs under skep's init process instead of being executed directly.
    pub(crate) init: bool,
    pub(crate) hooks: Hooks,
    pub(crate) cgroup: CgroupPath,
    /// Move the rootfs onto `/` instead of using `pivot_root`, which does not work in an initial ramdisk.
    pub(crate) no_pivot: bool,
    /// The container keeps the caller's session keyring.
    pub(crate) keeps_keyring: bool,
}

/// A namespace that a container does not share with its caller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Namespace {
    /// The namespace's name below `/proc/PID/ns`.
    pub(crate) name: String,
    pub(crate) kind: CloneFlags,
    /// The path of the namespace to join; `None` creates a new one.
    pub(crate) path: Option<PathBuf>,
}

/// One mount in an OCI bundle's configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Mount {
    /// Path inside the container.
    pub(crate) target: String,
    pub(crate) source_kind: MountSourceKind,
    pub(crate) options: options::Options,
}

/// The kind of a mount's source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum MountSourceKind {
    /// A bind mount of a host file or directory; idmapped if `ids` is set.
    Bind { source: PathBuf, ids: Option<users::Ids> },
    /// The container's own cgroups.
    Cgroups,
    /// Mounts a new file system of type `kind`, such as `proc` or `tmpfs`, instead of bind-mounting a host path.
    FileSystem { kind: String, source: String },
}

impl Bundle {
    /// Returns the OCI bundle's configuration for the Linux namespace of type `kind`. Returns `None` if the container inherits that
    /// namespace from the runtime process.
    pub(crate) fn find_namespace(&self, kind: CloneFlags) -> Option<&Namespace> {
        self.namespaces.iter().find(|namespace| namespace.kind == kind)
    }

    /// The SELinux label of the container's files; empty if there is none.
    fn file_label(&self) -> &str {
        self.mount_label.as_deref().unwrap_or_default()
    }
}
