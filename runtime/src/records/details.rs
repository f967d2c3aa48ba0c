//! The full details of one container, for `inspect`.

use std::path::PathBuf;

use skep_net::{Sandbox, SandboxId};

use crate::error::Result;
use crate::records::config::ContainerRecord;
use crate::records::state::ContainerState;
use crate::runtime::Runtime;

/// The details of a container, for `inspect`.
#[derive(Debug, Clone)]
pub struct ContainerDetails {
    /// The requested and the resolved configuration.
    pub record: ContainerRecord,
    /// The container's state.
    pub state: ContainerState,
    /// The container's networks, while it runs.
    pub sandbox: Option<Sandbox>,
    /// The paths of the container's files on the host.
    pub files: ContainerFiles,
    /// The container's parent cgroup.
    pub cgroup_parent: String,
    /// The SELinux labels of the container's processes and files. `None` if it has no labels of its own.
    pub labels: Option<(String, String)>,
}

/// The paths of a container's files, which need not exist.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerFiles {
    /// The container's `/etc/resolv.conf`.
    pub resolv_conf: PathBuf,
    /// The container's `/etc/hostname`.
    pub hostname: PathBuf,
    /// The container's `/etc/hosts`.
    pub hosts: PathBuf,
    /// The container's log, if the driver is `json-file`.
    pub log: PathBuf,
    /// The container's writable layer.
    pub upper: PathBuf,
    /// The overlayfs work directory.
    pub work: PathBuf,
    /// The mount point of the container's root file system, in its own mount namespace.
    pub rootfs: PathBuf,
}

impl Runtime {
    /// A container's full details, after crash recovery.
    ///
    /// # Errors
    /// [`crate::Error::NoSuchContainer`] if no container matches, or [`crate::Error::AmbiguousId`] if an ID prefix matches several.
    pub fn details(&self, name_or_id: &str) -> Result<ContainerDetails> {
        let (record, state) = self.record(name_or_id)?;
        let sandbox = match state.status.is_active() {
            true => self.net().sandbox(&SandboxId::new(&record.id)?)?,
            false => None,
        };
        let cgroup_parent = self.container_cgroup_path(&record).parent;
        let labels = self.effective_selinux_labels(&record)?;
        Ok(ContainerDetails { labels, files: self.files(&record.id), record, state, sandbox, cgroup_parent })
    }

    /// Where the files of the container with this id are.
    pub fn files(&self, id: &str) -> ContainerFiles {
        let paths = self.container_paths(id);
        ContainerFiles {
            resolv_conf: paths.resolv_conf(),
            hostname: paths.hostname(),
            hosts: paths.hosts(),
            log: paths.log(),
            upper: paths.overlay_upper_dir(),
            work: paths.overlay_work_dir(),
            rootfs: paths.rootfs(),
        }
    }
}
