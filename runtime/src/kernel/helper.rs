//! Re-executes this binary as a detached helper process that outlives its parent: a shim, or another of
//! [`crate::reexec`].

use std::ffi::{CString, OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

use super::sys::detach::{self, Program};
use super::{harden, mounts};

/// This process's executable, even if it was renamed or deleted.
const SELF_EXE: &str = "/proc/self/exe";

/// Disables glibc's tcache: its cached chunks are scattered over the heap and keep it from being returned to the
/// kernel.
const DISABLE_TCACHE: &str = "GLIBC_TUNABLES=glibc.malloc.tcache_count=0";

/// A process that is about to be started. May be used with any number of threads.
#[derive(Debug)]
pub(crate) struct Helper {
    path: PathBuf,
    /// The arguments, starting with the process name.
    arguments: Vec<OsString>,
    environment: Vec<OsString>,
    is_sealed: bool,
}

impl Helper {
    /// A helper named `name` that inherits this process's mounts and environment.
    pub(crate) fn new(name: &str) -> Self {
        let environment = harden::own_environment().into_iter().map(|entry| OsString::from_vec(entry.into_bytes()));
        Self {
            path: SELF_EXE.into(),
            arguments: vec![name.into()],
            environment: environment.collect(),
            is_sealed: false,
        }
    }

    /// Configures a helper process that will access a container and inherits no environment variables. To protect against CVE-2019-5736, it
    /// is spawned from a read-only mount of this binary, provided that the file on disk has not been replaced. The helper calls
    /// [`harden::prepare_process`] in either case.
    ///
    /// # Errors
    /// The caller is not root, or `/proc` cannot be read.
    pub(crate) fn new_hardened(name: &str) -> super::error::Result<Self> {
        let (path, env_entry) = harden::hardened_exec_params()?.unzip();
        Ok(Self {
            is_sealed: path.is_some(),
            path: path.unwrap_or_else(|| SELF_EXE.into()),
            arguments: vec![name.into()],
            environment: env_entry.into_iter().chain([DISABLE_TCACHE.to_owned()]).map(OsString::from).collect(),
        })
    }

    /// Adds command-line arguments for the helper process.
    pub(crate) fn args(mut self, arguments: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Self {
        self.arguments.extend(arguments.into_iter().map(|argument| argument.as_ref().to_owned()));
        self
    }

    /// Spawns the helper with this stdin and stdout. Missing streams and stderr are `/dev/null`.
    ///
    /// # Errors
    /// The helper cannot be executed.
    pub(crate) fn spawn_detached(
        self,
        input: Option<BorrowedFd<'_>>,
        output: Option<BorrowedFd<'_>>,
    ) -> io::Result<()> {
        let to_cstring = |text: OsString| CString::new(text.into_vec());
        let program = Program {
            // In a user namespace, the existing mount flags are locked and must be kept.
            read_only_bind_flags: self
                .is_sealed
                .then(|| mounts::current_mount_flags(&self.path.display().to_string()).bits()),
            path: to_cstring(self.path.into())?,
            arguments: self.arguments.into_iter().map(to_cstring).collect::<Result<_, _>>()?,
            environment: self.environment.into_iter().map(to_cstring).collect::<Result<_, _>>()?,
        };
        let dev_null = File::options().read(true).write(true).open("/dev/null")?;
        detach::spawn_detached(program, [input, output, None].map(|stream| stream.unwrap_or(dev_null.as_fd())))
    }
}
