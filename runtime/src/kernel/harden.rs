//! Hardens a process before it touches a container, by re-executing it from a read-only mount (CVE-2019-5736):
//! [`prepare_process`] in the process itself, or [`Helper::new_hardened`](super::helper::Helper::new_hardened) in its parent.

use std::ffi::{CString, OsString};
use std::fs::{File, Permissions};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use nix::fcntl::{OFlag, open};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::stat::{Mode, stat};
use nix::sys::statvfs::{FsFlags, statvfs};
use nix::unistd::{chroot, fchdir};

use super::error::{KernelError, Result};
use super::lsm::selinux;
use super::mounts::current_mount_flags;
use super::walk::descriptor_path;
use crate::kernel::sys;

/// Environment variable that names the mount namespace from before the re-exec.
const ORIGINAL_NAMESPACE_VAR: &str = "_SKEP_MOUNT_NAMESPACE";

fn syscall_error(syscall_name: &'static str) -> impl Fn(std::io::Error) -> KernelError {
    move |source| KernelError::System { call: syscall_name, source }
}

fn current_mount_namespace() -> Result<String> {
    std::fs::read_link("/proc/self/ns/mnt")
        .map(|link| link.display().to_string())
        .map_err(syscall_error("readlink (of the mount namespace)"))
}

/// Whether this process's executable is on a read-only mount, so that it cannot be written through /proc.
fn is_executable_read_only() -> bool {
    statvfs("/proc/self/exe").is_ok_and(|stats| stats.flags().contains(FsFlags::ST_RDONLY))
}

/// Whether this process has been re-executed: in a new mount namespace and from a read-only mount.
pub(crate) fn is_process_hardened() -> bool {
    let in_new_namespace = original_mount_namespace().is_some_and(|original_namespace| {
        current_mount_namespace().is_ok_and(|current_namespace| current_namespace != original_namespace)
    });
    in_new_namespace && is_executable_read_only()
}

/// The mount namespace before the re-exec, as named by the links in `/proc/PID/ns`.
#[expect(clippy::disallowed_methods, reason = "the first execution passes this variable to the re-executed process")]
pub(super) fn original_mount_namespace() -> Option<String> {
    std::env::var(ORIGINAL_NAMESPACE_VAR).ok()
}

/// Returns the executable path and environment variable with which to spawn a child from a read-only mount of this binary, as protection
/// against CVE-2019-5736. Returns `None` if the file at that path is no longer the running executable.
///
/// # Errors
/// The caller is not root, or `/proc` cannot be read.
pub(super) fn hardened_exec_params() -> Result<Option<(PathBuf, String)>> {
    if !nix::unistd::geteuid().is_root() {
        return Err(KernelError::NotRoot);
    }
    let path = std::env::current_exe().map_err(syscall_error("readlink (/proc/self/exe)"))?;
    let env_entry = format!("{ORIGINAL_NAMESPACE_VAR}={}", current_mount_namespace()?);
    Ok(is_running_program(&path).then_some((path, env_entry)))
}

/// Gives this process a mount namespace of its own and executes its own program again from a
/// read-only mount, so that nothing in a container can overwrite the program on the host
/// through /proc/self/exe (CVE-2019-5736). It also drops the caller's SELinux
/// categories, so that containers can open the pipes that this process creates.
///
/// The shim and the `exec` process must call this first, while single-threaded. It re-executes the binary with the same arguments and
/// returns only after the re-exec. Descriptors that must survive must not be close-on-exec.
///
/// # Errors
/// The caller is not root, or a system call failed.
pub fn prepare_process() -> Result<()> {
    let needs_exec = selinux::drop_categories().map_err(syscall_error("setcon (to the SELinux level s0)"))?;
    if is_process_hardened() {
        return if needs_exec { Err(reexec_self(Path::new("/proc/self/exe"), &own_environment())) } else { Ok(()) };
    }
    if !nix::unistd::geteuid().is_root() {
        return Err(KernelError::NotRoot);
    }
    let original_namespace = current_mount_namespace()?;
    let executable_fd = protect_executable_in_namespace()?;
    let mut environment = own_environment();
    environment.retain(|entry| !entry.as_bytes().starts_with(format!("{ORIGINAL_NAMESPACE_VAR}=").as_bytes()));
    environment.push(to_cstring(format!("{ORIGINAL_NAMESPACE_VAR}={original_namespace}").into_bytes())?);
    Err(reexec_self(Path::new(&descriptor_path(&executable_fd)), &environment))
}

/// Like [`prepare_process`], but re-executes in the original mount namespace: for a container that shares the caller's mounts, and for
/// programs that must see those mounts.
///
/// # Errors
/// The caller is not root, or a system call failed.
pub(crate) fn reexec_in_same_namespace() -> Result<()> {
    if is_executable_read_only() {
        return Ok(());
    }
    if !nix::unistd::geteuid().is_root() {
        return Err(KernelError::NotRoot);
    }
    let flags = OFlag::O_RDONLY | OFlag::O_CLOEXEC;
    let open_handle = |path: &str| {
        open(path, flags, Mode::empty()).map_err(|error| {
            syscall_error("open (the caller's mount namespace, root or working directory)")(error.into())
        })
    };
    let (namespace, root, directory) = (open_handle("/proc/self/ns/mnt")?, open_handle("/")?, open_handle(".")?);
    let executable_fd = protect_executable_in_namespace()?;
    // Return to the original mount namespace, root and working directory. The binary's read-only mount stays valid after its temporary
    // namespace is gone, for as long as the binary is running.
    let restore_namespace = || -> nix::Result<()> {
        setns(&namespace, CloneFlags::CLONE_NEWNS)?;
        fchdir(&root)?;
        chroot(".")?;
        fchdir(&directory)
    };
    restore_namespace().map_err(|error| syscall_error("setns (back to the caller's mounts)")(error.into()))?;
    Err(reexec_self(Path::new(&descriptor_path(&executable_fd)), &own_environment()))
}

/// Mounts this executable read-only in a new mount namespace, and opens it there.
fn protect_executable_in_namespace() -> Result<OwnedFd> {
    unshare(CloneFlags::CLONE_NEWNS).map_err(|error| syscall_error("unshare (mount namespace)")(error.into()))?;
    let flags = MsFlags::MS_REC | MsFlags::MS_SLAVE;
    mount(None::<&str>, "/", None::<&str>, flags, None::<&str>)
        .map_err(|error| syscall_error("mount (making / a slave)")(error.into()))?;
    bind_executable_read_only()
}

fn to_cstring(bytes: Vec<u8>) -> Result<CString> {
    CString::new(bytes).map_err(|error| syscall_error("execve")(std::io::Error::from(error)))
}

/// Re-executes the program with this process's arguments. Returns only on failure.
#[expect(clippy::disallowed_methods, reason = "the process executes itself again with all that it was given")]
fn reexec_self(program: &Path, environment: &[CString]) -> KernelError {
    let arguments = std::env::args_os().map(|argument| to_cstring(argument.into_vec())).collect::<Result<Vec<_>>>();
    match (arguments, to_cstring(program.as_os_str().as_bytes().to_vec())) {
        (Ok(arguments), Ok(program)) => {
            syscall_error("execve (re-executing skep)")(sys::execve(&program, &arguments, environment))
        }
        (Err(error), _) | (_, Err(error)) => error,
    }
}

/// This process's environment, for passing to execve.
#[expect(clippy::disallowed_methods, reason = "the environment is passed on unchanged, not interpreted")]
pub(super) fn own_environment() -> Vec<CString> {
    let format_variable = |(name, value): (OsString, OsString)| [name.into_vec(), value.into_vec()].join(&b'=');
    std::env::vars_os().filter_map(|variable| CString::new(format_variable(variable)).ok()).collect()
}

/// Bind-mounts the binary read-only over itself. If its file was replaced or removed (by an upgrade), the running binary is copied to
/// memory, for this process and its container only.
fn bind_executable_read_only() -> Result<OwnedFd> {
    let path = std::env::current_exe().map_err(syscall_error("readlink (/proc/self/exe)"))?;
    // The running binary's mount belongs to the host's namespace, so in this namespace the binary must be found by path.
    if !is_running_program(&path) {
        return copy_executable_to_tmpfs();
    }
    let bind_onto_itself = |flags: MsFlags| mount(Some(&path), &path, None::<&str>, flags, None::<&str>);
    bind_onto_itself(MsFlags::MS_BIND)
        .map_err(|error| syscall_error("mount (binding the skep executable)")(error.into()))?;
    // In a user namespace, the existing mount flags are locked and cannot be cleared.
    let flags = MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY | MsFlags::MS_NOSUID;
    let flags = flags | current_mount_flags(&path.display().to_string());
    bind_onto_itself(flags)
        .map_err(|error| syscall_error("mount (making the skep executable read-only)")(error.into()))?;
    open_executable(&path)
}

fn open_executable(path: &Path) -> Result<OwnedFd> {
    open(path, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())
        .map_err(|error| syscall_error("open (the skep executable)")(error.into()))
}

/// Whether the file at a path is the one that this process executes.
fn is_running_program(path: &Path) -> bool {
    let is_same_file = || -> Option<bool> {
        let (running_stat, on_disk_stat) = (stat("/proc/self/exe").ok()?, stat(path).ok()?);
        Some(running_stat.st_ino == on_disk_stat.st_ino && running_stat.st_dev == on_disk_stat.st_dev)
    };
    is_same_file().unwrap_or(false)
}

/// Copies the program into a read-only tmpfs, which is then detached: it must not hide a path that a container may mount.
fn copy_executable_to_tmpfs() -> Result<OwnedFd> {
    /// The tmpfs is mounted on `/proc`, the only directory that is certain to exist. No other process is in this mount namespace yet.
    const MOUNT_POINT: &str = "/proc";
    let mut running_binary = File::open("/proc/self/exe").map_err(syscall_error("open (/proc/self/exe)"))?;
    let has_selinux = selinux::is_in_runtime_domain();
    let mount_tmpfs = |flags: MsFlags| {
        mount(Some("tmpfs"), MOUNT_POINT, Some("tmpfs"), flags, Some("mode=700"))
            .map_err(|error| syscall_error("mount (tmpfs for the skep executable)")(error.into()))
    };
    mount_tmpfs(MsFlags::empty())?;
    let path = Path::new(MOUNT_POINT).join("skep");
    let mut copy_binary = || -> std::io::Result<()> {
        let mut destination_file = File::create_new(&path)?;
        std::io::copy(&mut running_binary, &mut destination_file)?;
        if has_selinux {
            // The SELinux label makes the copy a valid entry point, both for an exec that changes the SELinux level and for a container's
            // init. If the policy rejects the label, those execs report the error, and other containers still start.
            selinux::copy_label(&running_binary, &destination_file).ok();
        }
        // World-executable, because a container's init runs as the container's user.
        destination_file.set_permissions(Permissions::from_mode(0o555))
    };
    copy_binary().map_err(syscall_error("write (a copy of the skep executable)"))?;
    mount_tmpfs(MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY)?;
    let executable_fd = open_executable(&path)?;
    umount2(MOUNT_POINT, MntFlags::MNT_DETACH)
        .map_err(|error| syscall_error("umount (tmpfs for the skep executable)")(error.into()))?;
    Ok(executable_fd)
}
