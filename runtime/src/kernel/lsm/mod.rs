//! Linux security modules (AppArmor, SELinux): a further layer of confinement besides capabilities, seccomp and masked
//! paths, effective from execve(2) on.

pub mod apparmor;
pub mod selinux;

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::rc::Rc;

use nix::fcntl::{OFlag, open, openat};
use nix::sys::stat::Mode;

use super::config::KernelConfig;
use super::error::{KernelError, Result};

/// The file below /proc in which a process sets the confinement of its next exec.
const EXEC_ATTR: &str = "self/attr/exec";
/// The AppArmor-specific exec attribute file, since Linux 5.8, where a kernel may have several security modules.
const APPARMOR_EXEC_ATTR: &str = "self/attr/apparmor/exec";
/// The file below /proc in which a process sets the label of the keys that it creates.
const KEYCREATE_ATTR: &str = "self/attr/keycreate";

/// The LSM confinement to apply at the next exec.
#[derive(Debug, Clone)]
pub(crate) struct Confinement {
    /// The host's `/proc`: the container's cannot be trusted (CVE-2019-16884, CVE-2025-52881).
    processes: Rc<OwnedFd>,
    label: SecurityLabel,
}

/// A security module and its profile or label.
#[derive(Debug, Clone)]
pub(crate) enum SecurityLabel {
    /// An AppArmor profile's name.
    AppArmor(String),
    /// An SELinux label.
    Selinux(String),
}

impl Confinement {
    /// The confinement of a container's processes; `None` if unconfined. Called outside the container.
    ///
    /// # Errors
    /// The container requests a profile or label that this host does not support.
    pub(crate) fn for_container(config: &KernelConfig) -> Result<Option<Self>> {
        let security_label = match apparmor::resolve_profile(&config.apparmor)? {
            Some(profile) => SecurityLabel::AppArmor(profile),
            None if !config.label.is_empty() => SecurityLabel::Selinux(config.label.clone()),
            None => return Ok(None),
        };
        Self::with_label(security_label).map(Some)
    }

    /// Like `for_container`, with a known label.
    ///
    /// # Errors
    /// There is no /proc.
    pub(crate) fn with_label(label: SecurityLabel) -> Result<Self> {
        let proc_dir = open("/proc", OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC, Mode::empty())
            .map_err(|error| KernelError::System { call: "open (of /proc)", source: error.into() })?;
        Ok(Self { processes: Rc::new(proc_dir), label })
    }

    /// The descriptor that [`apply_on_next_exec`](Self::apply_on_next_exec) needs.
    pub(crate) fn proc_fd(&self) -> BorrowedFd<'_> {
        self.processes.as_fd()
    }

    /// Sets the AppArmor profile or SELinux label that takes effect at this process's next `execve`. An SELinux label also applies to the
    /// kernel keyring keys that the process creates from now on.
    pub(crate) fn apply_on_next_exec(&self) -> io::Result<()> {
        match &self.label {
            SecurityLabel::AppArmor(profile) => {
                let command = format!("exec {profile}");
                match self.write_proc_attr(APPARMOR_EXEC_ATTR, &command) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => self.write_proc_attr(EXEC_ATTR, &command),
                    write_result => write_result,
                }
            }
            SecurityLabel::Selinux(label) => {
                self.write_proc_attr(KEYCREATE_ATTR, label).and_then(|()| self.write_proc_attr(EXEC_ATTR, label))
            }
        }
    }

    fn write_proc_attr(&self, attribute: &str, value: &str) -> io::Result<()> {
        let file = openat(&self.processes, attribute, OFlag::O_WRONLY | OFlag::O_CLOEXEC, Mode::empty())?;
        File::from(file).write_all(value.as_bytes())
    }
}
