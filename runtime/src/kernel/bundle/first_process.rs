//! The init process of an OCI bundle's container, from its setup in the new namespaces to the exec of its program.

use std::ffi::CString;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use nix::mount::mount;
use nix::sched::CloneFlags;
use nix::sys::stat::{Mode, umask};
use nix::unistd::{getpid, sethostname, setsid};

use super::super::error::ProcessError;
use super::super::mounts::make_working_directory;
use super::super::status::{Message, Step, report_step_and_wait, send_message};
use super::super::sys::schedule::join_new_keyring;
use super::super::{init, pty, sys, user};
use super::enter::HostHandles;
use super::hooks::{self, HookEnvironment};
use super::start_barrier::StartBarrier;
use super::tree::{self, RootfsBuilder};
use super::{Bundle, devices};
use crate::kernel::post_pivot::{make_read_only, mask_paths, set_sysctl};
use crate::kernel::pre_exec;
use crate::kernel::pre_exec::setup_error;

/// Sets up the container and executes its program. Returns only on failure.
pub(super) fn set_up_and_exec(
    bundle: &Bundle,
    host_handles: &HostHandles,
    start_barrier: &StartBarrier,
    status_socket: &OwnedFd,
) -> ProcessError {
    let environment = match set_up_container(bundle, host_handles, start_barrier, status_socket) {
        Ok(environment) => environment,
        Err(error) => return error,
    };
    if let Err(error) = report_step_and_wait(status_socket.as_fd(), Step::Ready) {
        return setup_error("the process creating the container has exited", error);
    }
    // From here on, errors go through the start barrier to the process that starts the container.
    let error = match wait_for_start(bundle, start_barrier, environment) {
        Ok(environment) => {
            start_barrier.report_exec();
            if bundle.init {
                // Report an exec failure on the status socket instead of through the start barrier's FIFOs. By then, the socket may have
                // been moved to the file descriptor number of one of those FIFOs.
                let error = init::exec_as_init(&bundle.plan.arguments, &environment, status_socket.as_fd());
                send_message(status_socket.as_fd(), &Message::Failed(error), None);
                sys::exit_now(1)
            }
            pre_exec::exec_from_path(&bundle.plan.arguments, &environment)
        }
        Err(error) => error,
    };
    start_barrier.report_error(&error);
    sys::exit_now(1)
}

/// Does all setup except the exec, and returns the program's environment.
fn set_up_container(
    bundle: &Bundle,
    host_handles: &HostHandles,
    start_barrier: &StartBarrier,
    status_socket: &OwnedFd,
) -> Result<Vec<CString>, ProcessError> {
    setsid().map_err(|error| setup_error("setsid", error))?;
    if !bundle.keeps_keyring {
        create_session_keyring(&bundle.id)?;
    }
    set_uts_names(bundle)?;
    // Clear the umask, so that files created here get exactly the requested modes.
    umask(Mode::empty());
    let mut rootfs_builder = RootfsBuilder::prepare_root(bundle)?;
    for (mount, cloned_mount) in bundle.mounts.iter().zip(&host_handles.copies) {
        rootfs_builder.add_mount(mount, cloned_mount.as_ref(), &host_handles.cgroups)?;
    }
    let binds_dev = |mount: &super::Mount| mount.target.trim_end_matches('/') == "/dev" && mount.options.bind.is_some();
    if !bundle.mounts.iter().any(binds_dev) {
        devices::create_devices(
            &rootfs_builder.root,
            &bundle.devices,
            bundle.find_namespace(CloneFlags::CLONE_NEWUSER).is_some(),
        )?;
    }
    make_working_directory(&rootfs_builder.root, &bundle.plan.working_directory)
        .map_err(|error| setup_error("cannot create the working directory", error))?;
    report_step_and_wait(status_socket.as_fd(), Step::Mounted)
        .map_err(|error| setup_error("the process creating the container has exited", error))?;
    let state = bundle.hook_state("created", getpid().as_raw());
    hooks::run_hooks("createContainer", bundle.hooks.create_container().as_ref(), &state, &HookEnvironment::default())?;
    tree::enter_rootfs(bundle)?;
    let terminal = set_up_after_pivot(bundle, &rootfs_builder.read_only_later, status_socket)?;
    // Drop the rootfs builder now, because its file descriptors are about to be closed.
    drop(rootfs_builder);
    if let (Some(shared_rootfs), Some(namespace)) = (&bundle.shared_root, &host_handles.mounts) {
        tree::attach_to_shared_namespace(shared_rootfs, namespace)?;
    }
    let identity = user::resolve_user(&bundle.plan.user)?;
    let barrier_fds: [BorrowedFd<'_>; 2] = start_barrier.fifo_descriptors().map(AsFd::as_fd);
    let environment = pre_exec::set_up_process(&bundle.plan, &identity, terminal, status_socket.as_fd(), &barrier_fds)?;
    pre_exec::check_executable(&bundle.plan.arguments, &environment)?;
    Ok(environment)
}

/// Does the setup inside the container's root, and returns its terminal, if any.
fn set_up_after_pivot(bundle: &Bundle, read_only: &[&str], channel: &OwnedFd) -> Result<Option<OwnedFd>, ProcessError> {
    if let Some(flags) = bundle.propagation {
        mount(None::<&str>, "/", None::<&str>, flags, None::<&str>)
            .map_err(|error| setup_error("cannot set the mount propagation", error.desc()))?;
    }
    bundle.sysctls.iter().try_for_each(|(name, value)| set_sysctl(name, value))?;
    let terminal = match bundle.plan.terminal {
        true => Some(open_terminal(bundle, channel).map_err(|error| setup_error("cannot create a terminal", error))?),
        false => None,
    };
    read_only.iter().try_for_each(|path| tree::remount_read_only(path))?;
    if bundle.read_only {
        tree::remount_read_only("/")?;
    }
    bundle.read_only_paths.iter().try_for_each(|path| make_read_only(path))?;
    mask_paths(&bundle.masked_paths, bundle.file_label())?;
    Ok(terminal)
}

fn open_terminal(bundle: &Bundle, channel: &OwnedFd) -> io::Result<OwnedFd> {
    let (master, slave) = pty::open_pair(bundle.plan.terminal_size)?;
    pty::bind_console(&slave)?;
    send_message(channel.as_fd(), &Message::Terminal, Some(master.as_fd()));
    Ok(slave)
}

/// Waits at the start barrier, then runs the `startContainer` hooks with the same privileges as the container's
/// process.
fn wait_for_start(
    bundle: &Bundle,
    start_barrier: &StartBarrier,
    environment: Vec<CString>,
) -> Result<Vec<CString>, ProcessError> {
    start_barrier
        .wait()
        .map_err(|error| setup_error("cannot wait on the start FIFO for the OCI start command", error))?;
    let hook_env = HookEnvironment {
        directory: None,
        environment: Some(environment.clone()),
        stream_label: bundle.mount_label.clone(),
    };
    let state = bundle.hook_state("created", getpid().as_raw());
    hooks::run_hooks("startContainer", bundle.hooks.start_container().as_ref(), &state, &hook_env)?;
    Ok(environment)
}

fn create_session_keyring(id: &str) -> Result<(), ProcessError> {
    let name = CString::new(format!("_ses.{id}")).unwrap_or_default();
    match join_new_keyring(Some(&name)) {
        // On a kernel without keyrings, the caller has no keys to protect.
        Err(error) if error.raw_os_error() != Some(libc::ENOSYS) => {
            Err(setup_error("cannot create a session keyring", error))
        }
        _ => Ok(()),
    }
}

fn set_uts_names(bundle: &Bundle) -> Result<(), ProcessError> {
    if let Some(name) = &bundle.hostname {
        sethostname(name).map_err(|error| setup_error("cannot set the host name", error.desc()))?;
    }
    if let Some(name) = &bundle.domainname {
        sys::set_domainname(name).map_err(|error| setup_error("cannot set the domain name", error))?;
    }
    Ok(())
}
