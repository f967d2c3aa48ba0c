//! Creates, enters and removes network namespaces that are bind-mounted on files.
//!
//! Used by apply (to create and remove), by the netlink sockets, and by shims that need a socket in their container's namespace. Invariant:
//! when a call returns, the calling thread is back in its original namespace.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::CloneFlags;
use skep_common::files::FileLock;

use crate::error::{Error, Result};

/// `NSFS_MAGIC` of linux/magic.h.
const NSFS_MAGIC: i64 = 0x6e73_6673;

/// The calling thread's network namespace.
const CURRENT_NETNS_PATH: &str = "/proc/thread-self/ns/net";

/// Runs `work` inside the network namespace at `path`.
///
/// Sockets opened by `work` stay in that namespace, wherever they are used afterwards.
///
/// # Errors
/// [`Error::Namespace`] if the namespace cannot be entered. [`Error::NamespaceThread`] if `work` needs a separate thread, and that thread
/// cannot be started or panics.
pub fn in_namespace<T: Send>(path: &Path, work: impl FnOnce() -> T + Send) -> Result<T> {
    let namespace_error = |source| Error::Namespace { operation: "enter", path: path.to_owned(), source };
    let file = File::open(path).map_err(namespace_error)?;
    if !is_namespace(path).map_err(namespace_error)? {
        return Err(namespace_error(io::Error::from_raw_os_error(nix::libc::EINVAL)));
    }
    run_and_restore_netns(path, move || {
        nix::sched::setns(&file, CloneFlags::CLONE_NEWNET).map_err(|errno| namespace_error(errno.into()))?;
        Ok(work())
    })
}

/// Runs `work` inside the network namespace that a socket is in, on a thread of its own.
pub(crate) fn in_namespace_of_socket<T: Send>(
    socket: impl AsFd,
    work: impl FnOnce() -> io::Result<T> + Send,
) -> io::Result<T> {
    let namespace = crate::kernel::sys::netns_of_socket(socket)?;
    let enter_and_run = move || {
        nix::sched::setns(&namespace, CloneFlags::CLONE_NEWNET)?;
        work()
    };
    let panic_error = |_| io::Error::other("a thread in another network namespace panicked");
    std::thread::scope(|scope| {
        std::thread::Builder::new().spawn_scoped(scope, enter_and_run)?.join().map_err(panic_error)?
    })
}

/// Runs `work`, which blocks on the event loop of a routing socket. Blocking like that is not allowed inside an async runtime, so there
/// `work` runs on another thread.
pub(crate) fn outside_async_runtime<T: Send>(work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    if tokio::runtime::Handle::try_current().is_err() {
        return work();
    }
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, work).map_err(Error::NoThread)?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Creates a namespace at `path` unless one exists. Returns whether it was created.
pub(crate) fn create(path: &Path) -> Result<bool> {
    let namespace_error = |source| Error::Namespace { operation: "create", path: path.to_owned(), source };
    if exists(path) {
        return Ok(false);
    }
    // If the process is killed between creating the file and mounting the namespace on it, the next call mounts over the leftover file.
    create_namespace_file(path).map_err(namespace_error)?;
    run_and_restore_netns(path, move || {
        nix::sched::unshare(CloneFlags::CLONE_NEWNET).map_err(|errno| namespace_error(errno.into()))?;
        mount(Some(CURRENT_NETNS_PATH), path, None::<&str>, MsFlags::MS_BIND, None::<&str>)
            .map_err(|errno| namespace_error(errno.into()))
    })?;
    Ok(true)
}

/// Bind-mounts an existing namespace at `path`.
pub(crate) fn bind_mount_namespace(path: &Path, namespace: &OwnedFd) -> io::Result<()> {
    create_namespace_file(path)?;
    let fd_path = format!("/proc/self/fd/{}", namespace.as_raw_fd());
    Ok(mount(Some(fd_path.as_str()), path, None::<&str>, MsFlags::MS_BIND, None::<&str>)?)
}

/// Removes the namespace's file. The kernel destroys the namespace when no process is left in it.
pub(crate) fn remove(path: &Path) -> Result<()> {
    let namespace_error = |source| Error::Namespace { operation: "remove", path: path.to_owned(), source };
    while exists(path) {
        umount2(path, MntFlags::MNT_DETACH).map_err(|errno| namespace_error(errno.into()))?;
    }
    match remove_namespace_file(path) {
        Err(failure) if failure.kind() != io::ErrorKind::NotFound => Err(namespace_error(failure)),
        _ => Ok(()),
    }
}

/// Creates a namespace's file. Its directory is bind-mounted on itself as long as it has files, so that a process with
/// a copy of the host's mounts can release all namespaces with one unmount.
fn create_namespace_file(path: &Path) -> io::Result<()> {
    let directory = path.parent().unwrap_or(Path::new("/"));
    crate::files::create_directory(directory)?;
    // Version 0.2.0 let every user read the directory, and so hold its lock.
    fs::set_permissions(directory, fs::Permissions::from_mode(0o711))?;
    let _lock = lock_directory(directory)?;
    if unmount_directory_if_empty(directory)? {
        mount(Some(directory), directory, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
        // Make the mount private first, or a shared parent mount would receive the namespace mounts too. Then make it shared, so that an
        // unmount here propagates to every copy.
        for propagation in [MsFlags::MS_PRIVATE, MsFlags::MS_SHARED] {
            mount(None::<&str>, directory, None::<&str>, propagation, None::<&str>)?;
        }
    }
    File::options().create(true).truncate(false).write(true).open(path).map(drop)
}

fn remove_namespace_file(path: &Path) -> io::Result<()> {
    let directory = path.parent().unwrap_or(Path::new("/"));
    let _lock = lock_directory(directory)?;
    fs::remove_file(path)?;
    unmount_directory_if_empty(directory).map(drop)
}

/// Removes the directory's bind mount if it is empty, including a mount left by a killed command. Returns whether it is
/// empty.
fn unmount_directory_if_empty(directory: &Path) -> io::Result<bool> {
    let is_empty = fs::read_dir(directory)?.next().is_none();
    while is_empty && umount2(directory, MntFlags::MNT_DETACH).is_ok() {}
    Ok(is_empty)
}

fn lock_directory(directory: &Path) -> io::Result<FileLock> {
    FileLock::directory(directory).map_err(|error| error.source)
}

/// Whether there is a namespace at `path` (and not only a file left by a killed command).
pub(crate) fn exists(path: &Path) -> bool {
    is_namespace(path).unwrap_or(false)
}

fn is_namespace(path: &Path) -> io::Result<bool> {
    let filesystem_type = nix::sys::statfs::statfs(path)?.filesystem_type();
    Ok(filesystem_type.0 == NSFS_MAGIC)
}

/// Returns the thread to its original namespace when dropped.
struct NetnsGuard(File);

impl NetnsGuard {
    /// A guard for the current namespace; `None` if the thread may not re-enter it, as a rootless user may not re-enter
    /// the host's.
    fn try_new() -> Option<Self> {
        let current_netns = File::open(CURRENT_NETNS_PATH).ok()?;
        nix::sched::setns(&current_netns, CloneFlags::CLONE_NEWNET).ok()?;
        Some(Self(current_netns))
    }
}

impl Drop for NetnsGuard {
    fn drop(&mut self) {
        if let Err(errno) = nix::sched::setns(&self.0, CloneFlags::CLONE_NEWNET) {
            tracing::error!(%errno, "cannot return to the original network namespace");
            #[expect(
                clippy::disallowed_methods,
                reason = "it would go on to take a container's network for the host's"
            )]
            std::process::abort();
        }
    }
}

/// Runs work that moves the thread into another namespace, and moves it back. A new thread costs more than most such
/// work, so one is used only if this thread could not return.
fn run_and_restore_netns<T: Send>(path: &Path, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    if let Some(_netns_guard) = NetnsGuard::try_new() {
        return work();
    }
    let thread_error = || Error::NamespaceThread { path: path.to_owned() };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name("skep-netns".to_owned()).spawn_scoped(scope, work);
        thread.map_err(|_| thread_error())?.join().map_err(|_| thread_error())?
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn netns_thread_spawn_failure_is_retryable() {
        let caller = std::thread::spawn(|| {
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            let _inside = runtime.enter();
            // After unsharing the PID namespace, this thread cannot create threads.
            nix::sched::unshare(CloneFlags::CLONE_NEWPID).unwrap();
            outside_async_runtime(|| Ok(()))
        });
        assert!(caller.join().unwrap().unwrap_err().is_retryable());
    }

    #[test]
    fn thread_returns_to_original_netns_after_success_or_failure() {
        let current_inode = || fs::metadata(CURRENT_NETNS_PATH).unwrap().ino();
        let before = current_inode();
        let leave = || nix::sched::unshare(CloneFlags::CLONE_NEWNET).unwrap();
        let inner_inode = run_and_restore_netns(Path::new(CURRENT_NETNS_PATH), || {
            leave();
            Ok(current_inode())
        });
        assert_ne!(inner_inode.unwrap(), before);
        assert_eq!(current_inode(), before);
        let failed: Result<()> = run_and_restore_netns(Path::new(CURRENT_NETNS_PATH), || {
            leave();
            Err(Error::NamespaceThread { path: CURRENT_NETNS_PATH.into() })
        });
        assert!(failed.is_err() && current_inode() == before);
    }
}
