//! Errors of operations on containers, volumes and their records, with Docker's messages where Docker has one.

use std::io;
use std::path::PathBuf;

use skep_common::ErrorKind;
use skep_common::names::VolumeNameError;
use skep_common::signal::SignalError;

use crate::kernel::KernelError;

/// Result of this crate's functions.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// A failed operation.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// No container has this name or id.
    #[error("No such container: {0}")]
    NoSuchContainer(String),
    /// More than one ID has this prefix.
    #[error("multiple IDs found with provided prefix: {0}")]
    AmbiguousId(String),
    /// The name is taken.
    #[error(
        "Conflict. The container name \"/{name}\" is already in use by container \"{id}\". You have to remove (or \
         rename) that container to be able to reuse that name."
    )]
    NameConflict {
        /// The requested name.
        name: String,
        /// The container that has the name.
        id: String,
    },
    /// The name has characters that are not allowed.
    #[error("Invalid container name ({0}), only [a-zA-Z0-9][a-zA-Z0-9_.-] are allowed")]
    InvalidName(String),
    /// The configuration is contradictory or cannot be satisfied.
    #[error("{0}")]
    InvalidConfig(String),
    /// Neither the user nor the image specifies a command.
    #[error("no command specified")]
    NoCommand,
    /// The container has to be stopped first.
    #[error(
        "cannot remove container \"/{0}\": container is running: stop the container before removing or force remove"
    )]
    RemoveRunning(String),
    /// The container has to be unpaused first.
    #[error(
        "cannot remove container \"/{0}\": container is paused and must be unpaused first: unpause and stop the \
         container before removing or force remove"
    )]
    RemovePaused(String),
    /// The container is already connected to the network.
    #[error(
        "endpoint with name {container} already exists in network {network}: the container is already attached to network {network}"
    )]
    AlreadyConnected {
        /// The container's name.
        container: String,
        /// The network.
        network: String,
    },
    /// The container is not connected to the network.
    #[error("container {container} is not connected to network {network}")]
    NotConnected {
        /// The container's id.
        container: String,
        /// The network.
        network: String,
    },
    /// The container whose namespace is to be shared does not run.
    #[error("failed to join {kind} namespace: container {container} is not running")]
    NamespaceUnavailable {
        /// `PID`, `IPC` or `UTS`.
        kind: String,
        /// The ID of the other container.
        container: String,
    },
    /// The container is not running.
    #[error("container {0} is not running")]
    NotRunning(String),
    /// The container is paused.
    #[error("Container {0} is paused, unpause the container before {1}")]
    Paused(String, &'static str),
    /// The container is already paused.
    #[error("Container {0} is already paused")]
    AlreadyPaused(String),
    /// The container is not paused.
    #[error("Container {0} is not paused")]
    NotPaused(String),
    /// The contents of the container's in-memory secrets or configs were not supplied.
    #[error(
        "container {0} has secrets or configs of the swarm, which are kept only in memory: only its service can \
         start it, with `skep service update --force`"
    )]
    FilesMissing(String),
    /// A task's container cannot be started again: it would run alongside its replacement.
    #[error("container {0} is a task of the swarm, which runs once: `skep service update --force` replaces it")]
    TaskRunsOnce(String),
    /// `container update` tried to set a restart policy on a container that was created with `--rm`.
    #[error("Restart policy cannot be updated because AutoRemove is enabled for the container")]
    RestartWithAutoRemove,
    /// `start` of a paused container.
    #[error("cannot start a paused container, try unpause instead")]
    StartPaused,
    /// The operation is not possible while the container is restarting.
    #[error("Container {0} is restarting, wait until the container is running")]
    Restarting(String),
    /// The container could not be started.
    #[error("failed to start container {name}: {message}")]
    Start {
        /// The container's name.
        name: String,
        /// The reason, in Docker's wording.
        message: String,
        /// Docker's exit code: 125, 126 or 127.
        exit_code: i32,
    },
    /// A command could not be executed in a container.
    #[error("OCI runtime exec failed")]
    Exec(#[source] Box<KernelError>),
    /// The host cannot run containers.
    #[error(transparent)]
    Kernel(Box<KernelError>),
    /// The process that supervises an `exec` died without reporting a status.
    #[error("the exec process in container {0} was lost: its supervisor was killed")]
    ExecLost(String),
    /// The shim died without reporting a status.
    #[error("the shim of container {0} was killed: see `skep inspect {0}`, then start it again")]
    ShimLost(String),
    /// The shim is alive but has closed the connection.
    #[error("connection to container {0} cut: its output came faster than it was read")]
    HungUp(String),
    /// The shim does not respond.
    #[error("cannot reach the shim of container {id}")]
    Shim {
        /// The container's id.
        id: String,
        /// The socket error.
        #[source]
        source: io::Error,
    },
    /// The shim is running but does not respond.
    #[error("the shim of container {0} does not answer: end it with `skep kill {0}`, then start it again")]
    ShimHangs(String),
    /// The shim rejected the request.
    #[error("{0}")]
    Refused(String),
    /// A shim could not be started.
    #[error("cannot start a shim from {path}")]
    SpawnShim {
        /// The path of this executable.
        path: PathBuf,
        /// The OS error.
        #[source]
        source: io::Error,
    },
    /// The kernel does not allow unprivileged user namespaces.
    #[error(
        "cannot run rootless containers: the kernel does not allow unprivileged user namespaces; run skep as root, \
         or have root run `sysctl -w user.max_user_namespaces=15000`, on some machines \
         `kernel.unprivileged_userns_clone=1`, too"
    )]
    NoUserNamespaces(#[source] io::Error),
    /// The user has no capabilities in the new user namespace.
    #[error(
        "cannot run rootless containers: the user has no capabilities in a new user namespace; run skep as root, or, \
         if AppArmor restricts them, have root run `sysctl -w kernel.apparmor_restrict_unprivileged_userns=0`"
    )]
    ConfinedUserNamespaces(#[source] io::Error),
    /// The text is not a valid signal name or number.
    #[error("invalid signal: {0}")]
    InvalidSignal(String),
    /// The source of a copy, or its destination directory, does not exist.
    #[error("Could not find the file {path} in container {container}")]
    NoSuchPath {
        /// The requested path.
        path: String,
        /// The container, as named in the request.
        container: String,
    },
    /// Files could not be copied.
    #[error("cannot copy {path}")]
    Copy {
        /// The path in the container.
        path: String,
        /// What failed, and where.
        #[source]
        source: io::Error,
    },
    /// The log driver cannot reach its destination.
    #[error("failed to create task for container: failed to initialize logging driver: {0}")]
    LogDriver(String),
    /// The log driver does not support reading.
    #[error("configured logging driver does not support reading")]
    LogNotReadable,
    /// No volume has this name.
    #[error("get {0}: no such volume")]
    NoSuchVolume(String),
    /// Containers use the volume.
    #[error("remove {name}: volume is in use - [{users}]")]
    VolumeInUse {
        /// The volume's name.
        name: String,
        /// The ids of the containers that use the volume.
        users: String,
    },
    /// The volume is locked by a move, backup or restore, or such an operation cannot start because the volume is in use.
    #[error("volume {name} is {reason}")]
    VolumeBusy {
        /// The volume's name.
        name: String,
        /// What holds the volume, and what the user can do about it.
        reason: String,
    },
    /// The state of a volume rules out the request, and waiting will not change that.
    #[error("{0}")]
    VolumeConflict(String),
    /// The volume name is invalid.
    #[error("create {name}: {reason}", name = .0.0, reason = .0)]
    InvalidVolumeName(VolumeNameError),
    /// A host path that has to exist does not.
    #[error("invalid mount config for type \"bind\": bind source path does not exist: {0}")]
    BindSourceMissing(PathBuf),
    /// Another command is operating on the container.
    #[error("container {0} is busy: another command is changing it; try again")]
    Busy(String),
    /// The container did not exit in time, even after SIGKILL.
    #[error("container {0} did not end after SIGKILL: a process in it hangs in the kernel")]
    WillNotDie(String),
    /// An image operation failed.
    #[error(transparent)]
    Image(Box<skep_image::StoreError>),
    /// A network operation failed.
    #[error(transparent)]
    Network(Box<skep_net::Error>),
    /// A file could not be read or written.
    #[error("cannot {action} {path}{}", skep_common::files::remedy(source), path = path.display())]
    File {
        /// The file operation that was attempted.
        action: &'static str,
        /// The file's path.
        path: PathBuf,
        /// The OS error.
        #[source]
        source: io::Error,
    },
    /// One of skep's files has invalid content.
    #[error("damaged file {path}: put back a good copy or, if it is a container's file, remove the container with `skep rm -f`", path = path.display())]
    Damaged {
        /// The file's path.
        path: PathBuf,
        /// The parse error.
        #[source]
        source: serde_json::Error,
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

impl From<SignalError> for Error {
    fn from(SignalError(text): SignalError) -> Self {
        Self::InvalidSignal(text)
    }
}

impl Error {
    /// Docker's exit code when `run`, `start -a` or `exec` fails with this error.
    pub fn exit_code(&self) -> i32 {
        match self {
            Self::Start { exit_code, .. } => *exit_code,
            Self::Exec(source) => match source.exit_code() {
                125 if matches!(**source, KernelError::Process(_)) => 126,
                process_exit_code => process_exit_code,
            },
            Self::NotRunning(_)
            | Self::NoSuchContainer(_)
            | Self::Paused(..)
            | Self::Restarting(_)
            | Self::HungUp(_) => 1,
            _ => 125,
        }
    }

    /// Whether trying again, without changing anything, can succeed.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Kernel(source) => source.is_retryable(),
            Self::Network(source) => source.is_retryable() || source.kind().is_retryable(),
            Self::Image(source) => source.is_retryable(),
            Self::ShimLost(_)
            | Self::HungUp(_)
            | Self::ShimHangs(_)
            | Self::Shim { .. }
            | Self::Busy(_)
            | Self::VolumeBusy { .. }
            | Self::File { .. }
            | Self::SpawnShim { .. } => true,
            _ => false,
        }
    }

    /// The kind of this failure, for callers to branch on.
    ///
    /// A retryable kind implies that the error [is](Self::is_retryable) retryable, but not vice versa: a failed file
    /// write is an internal error, yet may succeed a moment later.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::NoSuchContainer(_) | Self::NoSuchVolume(_) | Self::NoSuchPath { .. } => ErrorKind::NotFound,
            Self::AmbiguousId(_)
            | Self::InvalidName(_)
            | Self::InvalidConfig(_)
            | Self::NoCommand
            | Self::InvalidSignal(_)
            | Self::InvalidVolumeName(_)
            | Self::BindSourceMissing(_) => ErrorKind::BadArgument,
            Self::NameConflict { .. }
            | Self::AlreadyConnected { .. }
            | Self::NotConnected { .. }
            | Self::RemoveRunning(_)
            | Self::RemovePaused(_)
            | Self::NotRunning(_)
            | Self::Paused(..)
            | Self::AlreadyPaused(_)
            | Self::NotPaused(_)
            | Self::StartPaused
            | Self::FilesMissing(_)
            | Self::TaskRunsOnce(_)
            | Self::VolumeConflict(_)
            | Self::RestartWithAutoRemove
            | Self::Restarting(_) => ErrorKind::Conflict,
            // The archive is invalid, or conflicts with existing files.
            Self::Copy { source, .. }
                if matches!(
                    source.kind(),
                    io::ErrorKind::NotADirectory
                        | io::ErrorKind::AlreadyExists
                        | io::ErrorKind::InvalidData
                        | io::ErrorKind::InvalidInput
                ) =>
            {
                ErrorKind::BadArgument
            }
            Self::Copy { source, .. } if source.kind() == io::ErrorKind::ReadOnlyFilesystem => ErrorKind::Forbidden,
            Self::NamespaceUnavailable { .. } => ErrorKind::Internal,
            Self::VolumeInUse { .. } => ErrorKind::InUse,
            Self::VolumeBusy { .. } => ErrorKind::Unavailable,
            Self::LogNotReadable | Self::NoUserNamespaces(_) | Self::ConfinedUserNamespaces(_) => {
                ErrorKind::NotSupported
            }
            // The command does not exist or is not executable.
            Self::Start { exit_code: 126 | 127, .. } => ErrorKind::BadArgument,
            Self::Exec(source) | Self::Kernel(source) => source.kind(),
            Self::Image(source) if source.is_not_found() => ErrorKind::NotFound,
            Self::Image(source) if source.is_retryable() && source.kind() != ErrorKind::Internal => {
                ErrorKind::Unavailable
            }
            Self::Network(source) => source.kind(),
            Self::ShimLost(_) | Self::HungUp(_) | Self::ShimHangs(_) | Self::Shim { .. } | Self::Busy(_) => {
                ErrorKind::Unavailable
            }
            Self::Start { .. }
            | Self::ExecLost(_)
            | Self::Refused(_)
            | Self::SpawnShim { .. }
            | Self::WillNotDie(_)
            | Self::LogDriver(_)
            | Self::Image(_)
            | Self::File { .. }
            | Self::Copy { .. }
            | Self::Damaged { .. }
            | Self::System { .. } => ErrorKind::Internal,
        }
    }

    /// Whether the named object does not exist.
    pub fn is_not_found(&self) -> bool {
        self.kind() == ErrorKind::NotFound
    }

    pub(crate) fn file_error(action: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::File { action, path, source }
    }

    pub(crate) fn syscall_error(syscall_name: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::System { call: syscall_name, source }
    }
}

impl From<skep_image::StoreError> for Error {
    fn from(source: skep_image::StoreError) -> Self {
        Self::Image(Box::new(source))
    }
}

impl From<skep_net::Error> for Error {
    fn from(source: skep_net::Error) -> Self {
        Self::Network(Box::new(source))
    }
}

impl From<KernelError> for Error {
    fn from(source: KernelError) -> Self {
        Self::Kernel(Box::new(source))
    }
}

impl From<Error> for skep_common::error::Error {
    fn from(error: Error) -> Self {
        let (is_retryable, exit_code) = (error.is_retryable(), error.exit_code());
        Self::wrap(error.kind(), error).with_retryable(is_retryable).with_exit_code(exit_code)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error_chain::DisplayChain;
    use crate::kernel::{ProcessError, ProcessErrorKind};

    fn process(kind: ProcessErrorKind) -> Box<KernelError> {
        Box::new(KernelError::Process(ProcessError { kind, message: "no such program".to_owned() }))
    }

    fn file() -> Error {
        Error::file_error("write", "/x")(io::ErrorKind::StorageFull.into())
    }

    /// An error of each sort, with its kind, its exit code, and whether it is retryable.
    fn table() -> Vec<(Error, ErrorKind, i32, bool)> {
        let c = || "c".to_owned();
        let source = || io::Error::from(io::ErrorKind::BrokenPipe);
        let start = |exit_code| Error::Start { name: c(), message: c(), exit_code };
        let copy = |kind: io::ErrorKind| Error::Copy { path: c(), source: kind.into() };
        let no_network = skep_net::Error::NetworkNotFound { name: c() };
        let not_here = skep_net::Error::OverlayNotHere { network: c() };
        vec![
            (Error::NoSuchContainer(c()), ErrorKind::NotFound, 1, false),
            (Error::NoSuchVolume(c()), ErrorKind::NotFound, 125, false),
            (Error::AmbiguousId(c()), ErrorKind::BadArgument, 125, false),
            (Error::NameConflict { name: c(), id: c() }, ErrorKind::Conflict, 125, false),
            (Error::InvalidName(c()), ErrorKind::BadArgument, 125, false),
            (Error::InvalidConfig(c()), ErrorKind::BadArgument, 125, false),
            (Error::NoCommand, ErrorKind::BadArgument, 125, false),
            (Error::RemoveRunning(c()), ErrorKind::Conflict, 125, false),
            (Error::NotRunning(c()), ErrorKind::Conflict, 1, false),
            (Error::Paused(c(), "exec"), ErrorKind::Conflict, 1, false),
            (Error::StartPaused, ErrorKind::Conflict, 125, false),
            (Error::Restarting(c()), ErrorKind::Conflict, 1, false),
            (start(127), ErrorKind::BadArgument, 127, false),
            (start(125), ErrorKind::Internal, 125, false),
            (Error::Exec(process(ProcessErrorKind::NotFound)), ErrorKind::BadArgument, 127, false),
            (Error::Exec(process(ProcessErrorKind::Setup)), ErrorKind::Internal, 126, false),
            (Error::Kernel(Box::new(KernelError::NotRoot)), ErrorKind::Forbidden, 125, false),
            (Error::Kernel(Box::new(KernelError::NoOverlay)), ErrorKind::NotSupported, 125, false),
            (Error::ExecLost(c()), ErrorKind::Internal, 125, false),
            (Error::ShimLost(c()), ErrorKind::Unavailable, 125, true),
            (Error::HungUp(c()), ErrorKind::Unavailable, 1, true),
            (Error::ShimHangs(c()), ErrorKind::Unavailable, 125, true),
            (Error::Shim { id: c(), source: source() }, ErrorKind::Unavailable, 125, true),
            (Error::SpawnShim { path: c().into(), source: source() }, ErrorKind::Internal, 125, true),
            (Error::Busy(c()), ErrorKind::Unavailable, 125, true),
            (Error::InvalidSignal(c()), ErrorKind::BadArgument, 125, false),
            (copy(io::ErrorKind::NotADirectory), ErrorKind::BadArgument, 125, false),
            (copy(io::ErrorKind::ReadOnlyFilesystem), ErrorKind::Forbidden, 125, false),
            (copy(io::ErrorKind::StorageFull), ErrorKind::Internal, 125, false),
            (Error::LogNotReadable, ErrorKind::NotSupported, 125, false),
            (Error::VolumeInUse { name: c(), users: c() }, ErrorKind::InUse, 125, false),
            (Error::VolumeBusy { name: c(), reason: c() }, ErrorKind::Unavailable, 125, true),
            (Error::VolumeConflict(c()), ErrorKind::Conflict, 125, false),
            (Error::WillNotDie(c()), ErrorKind::Internal, 125, false),
            (no_network.into(), ErrorKind::NotFound, 125, false),
            (not_here.into(), ErrorKind::Unavailable, 125, true),
            (file(), ErrorKind::Internal, 125, true),
            (Error::syscall_error("fork")(source()), ErrorKind::Internal, 125, false),
        ]
    }

    #[test]
    fn runtime_error_kind_exit_code_and_retryability_are_consistent() {
        for (error, kind, exit_code, is_retryable) in table() {
            assert_eq!(
                (error.kind(), error.exit_code(), error.is_retryable()),
                (kind, exit_code, is_retryable),
                "{error}"
            );
            assert!(is_retryable || !kind.is_retryable(), "{error}");
            assert_eq!(error.is_not_found(), kind == ErrorKind::NotFound, "{error}");
        }
    }

    #[test]
    fn runtime_error_message_does_not_repeat_its_source() {
        for (error, ..) in table() {
            let cause = std::error::Error::source(&error).map(ToString::to_string);
            assert!(cause.is_none_or(|cause| !error.to_string().contains(&cause)), "{error}");
        }
        let failed = Error::Exec(process(ProcessErrorKind::NotFound));
        assert_eq!(DisplayChain(&failed).to_string(), "OCI runtime exec failed: no such program");
        let source = io::Error::from(io::ErrorKind::StorageFull);
        let failed = Error::from(KernelError::System { call: "fork", source });
        assert_eq!(DisplayChain(&failed).to_string(), format!("fork failed: {}", io::ErrorKind::StorageFull));
    }
}
