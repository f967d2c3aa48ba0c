//! Kernel-level setup of one container: namespaces, mounts, cgroups, the seccomp filter, and the pre-exec setup of its
//! process.
//!
//! Called by the shim and by the process behind `exec`. Functions that only read or change cgroups ([`cgroup`], [`delete`], [`kill_all`])
//! may be called from any process.
//!
//! libcontainer handles the lifecycle, the namespaces and the pivot into the root. What it does unsafely, slowly, or
//! only on recent kernels is implemented here: the mount tree, cgroups, the pre-exec setup (capabilities, user,
//! seccomp, execve) and joining a running container.
//!
//! Invariants:
//! - **One code path on every kernel** from 4.18 up: classic mount(2), no system call without a fallback.
//! - **A process executed later is confined exactly as the first one**: both go through the same pre-exec setup.
//! - **No path inside the container is followed through a symbolic link on the host's side.**
//! - **The process that creates a container is single-threaded.** The shim's other forks share no lock with its disk
//!   thread but the allocator's, which fork(3) handles.

pub(crate) mod bundle;
pub(crate) mod capabilities;
pub mod cgroup;
mod config;
mod container;
pub(crate) mod copy_tree;
pub(crate) mod descriptors;
mod error;
pub mod exec;
pub(crate) mod fence;
pub(crate) mod filesystem;
pub(crate) mod harden;
pub(crate) mod helper;
mod host;
pub(crate) mod inherited;
pub(crate) mod init;
pub(crate) mod layers;
pub(crate) mod lsm;
mod mounts;
mod overlay_mount;
mod post_pivot;
pub(crate) mod pre_exec;
pub(crate) mod process;
mod propagation;
mod pty;
pub(crate) mod quota;
pub(crate) mod seccomp;
pub(crate) mod secret_files;
pub(crate) mod spec;
pub(crate) mod status;
mod subids;
pub(crate) mod sys;
pub(crate) mod user;
mod userns;
pub(crate) mod walk;

pub use self::harden::prepare_process;
pub use self::subids::OwnIds;
pub(crate) use cgroup::stat_device_node;
pub use config::*;
pub(crate) use container::create_fenced;
pub use container::{Created, Stdio, create, delete, kill_all, start};
pub use descriptors::inherited_sockets;
pub use error::{KernelError, ProcessError, ProcessErrorKind, Result};
pub use filesystem::remove_with_mounts;
pub use host::check_host;
pub use layers::Layers;
pub use lsm::{apparmor, selinux};
pub(crate) use mounts::{mount_stopped_container_files, open_rootfs_without_submounts};
pub use skep_common::procfs::start_ticks;
pub(crate) use spec::expand_devices;
pub use sys::{share_heaps, trim_memory};
