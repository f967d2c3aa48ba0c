//! Errors from creating, entering or removing a container.

use std::io;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use skep_common::ErrorKind;

/// Result of everything in [`crate::kernel`].
pub type Result<T, E = KernelError> = std::result::Result<T, E>;

/// A failed operation on one container, or on the host it is to run on.
#[derive(Debug, thiserror::Error)]
pub enum KernelError {
    /// The caller lacks the privileges to create containers.
    #[error("creating containers needs root: run the command with sudo")]
    NotRoot,
    /// No cgroup file system was found.
    #[error(
        "no cgroup hierarchy is mounted below /sys/fs/cgroup: mount cgroup2 there \
         (mount -t cgroup2 none /sys/fs/cgroup) or boot with systemd"
    )]
    NoCgroup,
    /// The kernel does not support overlayfs.
    #[error("the kernel has no overlayfs: load its module (modprobe overlay)")]
    NoOverlay,
    /// The file system cannot enforce a size limit on the writable layer.
    #[error(
        "--storage-opt is supported only for overlay over xfs with 'pquota' mount option, or over ext4 with 'prjquota': leave it \
         out, or have --root on such a file system"
    )]
    NoQuotas,
    /// This host cannot enforce a requested limit.
    #[error(
        "the kernel has no cgroup controller {controller:?}, which {wanted} needs: \
         leave the limit out or enable the controller"
    )]
    NoController {
        /// Name of the controller.
        controller: String,
        /// The requested limit.
        wanted: &'static str,
    },
    /// A requested limit cannot be enforced, because a rootless user has no delegated cgroups or they lack the controller.
    #[error(
        "{wanted} needs cgroups of your own (delegated cgroups), which you do not have here: leave it out, run skep \
         as root, or, with systemd and cgroup version 2, log in, so that `systemctl --user status` answers"
    )]
    NotDelegated {
        /// The requested limit.
        wanted: &'static str,
    },
    /// The systemd cgroup driver was requested, but systemd is unavailable.
    #[error(
        "--systemd-cgroup needs systemd, which does not answer: leave the flag out, and have the engine manage cgroups by \
         itself (cgroupfs)"
    )]
    NoSystemd(#[source] io::Error),
    /// systemd rejected a request.
    #[error("systemd failed to {action} {unit}: {message}")]
    Systemd {
        /// The requested action.
        action: &'static str,
        /// The systemd unit's name.
        unit: String,
        /// The error message from systemd.
        message: String,
    },
    /// A file or directory of a cgroup hierarchy could not be used.
    #[error("cannot {action} cgroup {path}")]
    Cgroup {
        /// The attempted action.
        action: &'static str,
        /// File or directory.
        path: PathBuf,
        /// The OS error.
        #[source]
        source: io::Error,
    },
    /// The root file system could not be mounted.
    #[error("cannot mount the root file system on {path} (does the kernel have overlayfs?)")]
    Overlay {
        /// Mount point.
        path: PathBuf,
        /// The OS error.
        #[source]
        source: io::Error,
    },
    /// A container cannot have a private user namespace, because an idmapped mount failed.
    #[error(
        "a private user namespace needs Linux 5.19 and a file system with ID-mapped mounts, such as ext4, xfs or \
         btrfs: {path} cannot be ID-mapped; use --userns host"
    )]
    NoOwnIds {
        /// The path that was to be idmapped.
        path: PathBuf,
        /// The OS error.
        #[source]
        source: io::Error,
    },
    /// A mount inside the container failed.
    #[error("cannot mount {what} on {target}")]
    Mount {
        /// Source or kind of file system.
        what: String,
        /// Path inside the container.
        target: String,
        /// The OS error.
        #[source]
        source: io::Error,
    },
    /// The source of a bind mount is missing or cannot be used.
    #[error("invalid mount source {path}")]
    MountSource {
        /// Path on the host.
        path: PathBuf,
        /// The OS error.
        #[source]
        source: io::Error,
    },
    /// Mounts cannot propagate from the container to the host, because the host's mount is not shared.
    #[error(
        "path {path} is mounted on {mount} but it is not a shared mount: make it one with mount --make-shared {mount}"
    )]
    NotShared {
        /// The source of a bind mount.
        path: PathBuf,
        /// The mount point of the file system that contains the source.
        mount: String,
    },
    /// A path inside the container is unsafe to use.
    #[error("{path} inside the container {problem}")]
    UnsafePath {
        /// Path inside the container.
        path: String,
        /// A description of the problem.
        problem: String,
    },
    /// The configuration is contradictory or not supported.
    #[error("invalid container configuration: {0}")]
    Config(String),
    /// The seccomp profile cannot be used.
    #[error("invalid seccomp profile: {0}")]
    SeccompProfile(String),
    /// The process could not be started. See [`ProcessError`].
    #[error(transparent)]
    Process(#[from] ProcessError),
    /// libcontainer failed to create the container.
    #[error("cannot create the container")]
    Create(#[source] Box<libcontainer::error::LibcontainerError>),
    /// libcontainer could not create a container that has hooks; it does not report which one failed.
    #[error("cannot create the container; one of the hooks {hooks} may have failed")]
    CreateWithHooks {
        /// The hook programs.
        hooks: String,
        /// The libcontainer error.
        #[source]
        source: Box<libcontainer::error::LibcontainerError>,
    },
    /// The container is not running (any more).
    #[error("container {0} is not running")]
    NotRunning(String),
    /// A paused container cannot execute a process.
    #[error("container {0} is paused, unpause the container before exec")]
    Paused(String),
    /// A child process failed; this is its error message, causes included.
    #[error("{0}")]
    Reported(String),
    /// A file could not be read or written.
    #[error("cannot {action} {path}")]
    File {
        /// The attempted action.
        action: &'static str,
        /// The file's path.
        path: PathBuf,
        /// The OS error.
        #[source]
        source: io::Error,
    },
    /// A system call failed.
    #[error("{call} failed")]
    System {
        /// The name of the system call that failed and its purpose, for example `readlink (/proc/self/exe)`.
        call: &'static str,
        /// The OS error.
        #[source]
        source: io::Error,
    },
}

/// Why a process could not be started inside a container, with Docker's message. The failed process sends it over a pipe.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct ProcessError {
    /// The kind of failure, which determines the exit code.
    pub kind: ProcessErrorKind,
    /// The message for the user.
    pub message: String,
}

/// The kind of failure that kept a process from starting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProcessErrorKind {
    /// The program does not exist.
    NotFound,
    /// The program is a directory, is not executable, or has no known format.
    NotExecutable,
    /// The user or group is not in the container's files.
    UnknownUser,
    /// The working directory cannot be entered.
    WorkingDirectory,
    /// Any other failure in the setup before execve(2).
    Setup,
}

impl KernelError {
    /// Docker's exit code for `run` and `exec`: 127 not found, 126 not executable, else 125 (`exec` reports 126 for every failure inside
    /// the container).
    pub fn exit_code(&self) -> i32 {
        match self {
            Self::Process(error) => match error.kind {
                ProcessErrorKind::NotFound => 127,
                ProcessErrorKind::NotExecutable => 126,
                _ => 125,
            },
            _ => 125,
        }
    }

    /// Classifies this error.
    pub(crate) fn kind(&self) -> ErrorKind {
        match self {
            Self::NotRoot => ErrorKind::Forbidden,
            Self::NoCgroup
            | Self::NoOverlay
            | Self::NoController { .. }
            | Self::NotDelegated { .. }
            | Self::NoSystemd(_)
            | Self::NoOwnIds { .. }
            | Self::NoQuotas => ErrorKind::NotSupported,
            Self::MountSource { .. } | Self::UnsafePath { .. } | Self::Config(_) | Self::SeccompProfile(_) => {
                ErrorKind::BadArgument
            }
            Self::NotRunning(_) | Self::Paused(_) | Self::NotShared { .. } => ErrorKind::Conflict,
            Self::Process(error) => match error.kind {
                ProcessErrorKind::Setup => ErrorKind::Internal,
                ProcessErrorKind::NotFound
                | ProcessErrorKind::NotExecutable
                | ProcessErrorKind::UnknownUser
                | ProcessErrorKind::WorkingDirectory => ErrorKind::BadArgument,
            },
            Self::Systemd { .. }
            | Self::Cgroup { .. }
            | Self::Overlay { .. }
            | Self::Mount { .. }
            | Self::Create(_)
            | Self::CreateWithHooks { .. }
            | Self::Reported(_)
            | Self::File { .. }
            | Self::System { .. } => ErrorKind::Internal,
        }
    }

    /// Whether a retry may succeed, because the configuration is not at fault.
    pub(crate) fn is_retryable(&self) -> bool {
        matches!(self, Self::Cgroup { .. } | Self::File { .. } | Self::System { .. } | Self::Overlay { .. })
    }
}
