//! The stored state of an OCI container below the root directory, and its current status.
//!
//! | ROOT/ID/ | |
//! |---|---|
//! | `lock` | held by the process that changes the container |
//! | `state.json` | [`Record`]: written before any resource is created, and again once the first process exists |
//! | `start`, `outcome` | the start barrier at which the first process waits (`kernel/bundle/start_barrier.rs`) |
//! | `root/` | the container's root file system, if it is mounted in a shared mount namespace |
//!
//! The container's status is not stored. Each query asks the kernel whether the container's init process is alive, still waiting for the
//! `start` command, or frozen.

use std::fmt;
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use oci_spec::runtime::{LinuxNamespace, LinuxNamespaceType, Spec};
use serde::{Deserialize, Serialize};
use skep_common::files::{self, Durability};

use super::error::Result;
use crate::kernel::CgroupPath;
use crate::kernel::bundle::start_barrier;
use crate::kernel::cgroup::Paths;
use crate::kernel::cgroup::systemd::Scope;
use crate::kernel::process;
use crate::kernel::process::ProcessId;

const STATE: &str = "state.json";
const FORMAT: u32 = 1;

/// The contents of an OCI container's `state.json`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Record {
    /// Version of this format.
    version: u32,
    pub(super) id: String,
    pub(super) bundle: PathBuf,
    pub(super) rootfs: PathBuf,
    pub(super) created: Timestamp,
    pub(super) cgroup: CgroupPath,
    /// The cgroup's systemd scope, if systemd manages the cgroups.
    #[serde(default)]
    pub(super) scope: Option<Scope>,
    /// The process that is creating, or has created, the container.
    pub(super) creator: ProcessId,
    /// Whether the creator had ended without a first process when the record was loaded.
    #[serde(skip)]
    is_abandoned: bool,
    /// The init process, once it exists.
    pub(super) init: Option<ProcessId>,
    /// The bundle's spec at the time of creation.
    pub(super) specification: Spec,
}

/// The lifecycle status of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Status {
    /// The container is being created.
    Creating,
    /// The init process waits to be started.
    Created,
    /// The container's program is running.
    Running,
    /// The container's processes are frozen.
    Paused,
    /// The init process has exited.
    Stopped,
}

impl fmt::Display for Status {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Creating => "creating",
            Self::Created => "created",
            Self::Running => "running",
            Self::Paused => "paused",
            Self::Stopped => "stopped",
        })
    }
}

impl Record {
    /// The record of a container that this process is about to create.
    pub(super) fn new(id: &str, bundle_dir: PathBuf, rootfs: PathBuf, cgroup: CgroupPath, specification: Spec) -> Self {
        Self {
            version: FORMAT,
            id: id.to_owned(),
            bundle: bundle_dir,
            rootfs,
            created: process::now(),
            cgroup,
            scope: None,
            creator: process::current_process_id(),
            is_abandoned: false,
            init: None,
            specification,
        }
    }

    /// Loads the record; `None` if it is missing, in which case nothing was created.
    pub(super) fn load(directory: &Path) -> Result<Option<Self>> {
        let read = || files::load::<Self>(&directory.join(STATE));
        let Some(record) = read()? else { return Ok(None) };
        if record.init.is_some() || record.creator.is_alive() {
            return Ok(Some(record));
        }
        // The creator may have finished since the first read. Now that it has ended, its record is final.
        Ok(read()?.map(|last| Self { is_abandoned: last.init.is_none() && last.creator == record.creator, ..last }))
    }

    /// Stores the record, which need not survive a reboot.
    pub(super) fn store(&self, directory: &Path) -> Result<()> {
        Ok(files::store(&directory.join(STATE), self, Durability::Volatile)?)
    }

    /// Whether the process that was creating the container was killed.
    pub(super) fn was_creator_killed(&self) -> bool {
        self.is_abandoned
    }

    /// Whether the container has its own PID namespace, so that all its processes die with the first one.
    pub(super) fn has_own_pid_namespace(&self) -> bool {
        self.init.is_some() && self.has_own_namespace(LinuxNamespaceType::Pid)
    }

    /// Whether a new namespace of this kind was created for the container.
    pub(super) fn has_own_namespace(&self, kind: LinuxNamespaceType) -> bool {
        let namespaces = self.specification.linux().as_ref().and_then(|linux| linux.namespaces().as_ref());
        let is_new_namespace =
            |namespace: &LinuxNamespace| namespace.path().as_ref().is_none_or(|path| path.as_os_str().is_empty());
        namespaces.into_iter().flatten().any(|namespace| namespace.typ() == kind && is_new_namespace(namespace))
    }

    /// The container's current status.
    pub(super) fn status(&self, directory: &Path) -> Status {
        match self.init {
            None if self.was_creator_killed() => Status::Stopped,
            None => Status::Creating,
            Some(init_process) if !init_process.is_alive() => Status::Stopped,
            Some(_) if Paths::find(&self.cgroup).is_ok_and(|cgroups| cgroups.is_frozen()) => Status::Paused,
            Some(_) if start_barrier::is_init_process_waiting(directory) => Status::Created,
            Some(_) => Status::Running,
        }
    }
}
