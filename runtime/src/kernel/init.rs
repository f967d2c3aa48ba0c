//! The container init for `--init`: PID 1, which starts the program, forwards every signal to it, reaps orphans, and
//! exits with the program's status.
//!
//! The init is this binary, re-executed: [`exec_as_init`] ends the pre-exec setup, and [`main`] runs after the exec. So
//! it is confined as the program is, and nothing of the shim is left in its memory when the program starts.
//!
//! The container init process maintains these invariants:
//! - **No host file is mounted for it.** A process that may change mounts in the container could make it writable. PID
//!   1's /proc/1/exe points to the shim's read-only mount, which is in no namespace of the container.
//! - **The init is single-threaded and idle**, because its cost is paid once per container.

use std::ffi::{CString, OsString};
use std::io;
use std::os::fd::{BorrowedFd, RawFd};
use std::os::unix::ffi::OsStringExt;

use nix::unistd::{Pid, getpid, setpgid, tcsetpgrp};

use super::error::ProcessError;
use super::pre_exec;
use super::pre_exec::setup_error;
use super::status::{Message, send_message};
use super::{harden, process};
use crate::kernel::sys::{self, Fork, signals};

/// The init's process name, the same as Docker's.
pub(crate) const NAME: &str = "/sbin/docker-init";
/// The descriptor of the socket to the process that starts the container, open until the program runs.
const CHANNEL: RawFd = 3;

/// Execs the init, which then starts the program. Returns only on failure.
pub(super) fn exec_as_init(program_argv: &[CString], environment: &[CString], channel: BorrowedFd<'_>) -> ProcessError {
    if let Err(error) = sys::dup_onto(channel, CHANNEL) {
        return setup_error("cannot start the container's init process", error);
    }
    let init_args = [NAME, "--"].into_iter().filter_map(|arg| CString::new(arg).ok());
    let arguments: Vec<CString> = init_args.chain(program_argv.iter().cloned()).collect();
    let error = sys::execve(&CString::from(c"/proc/self/exe"), &arguments, environment);
    match error.kind() {
        io::ErrorKind::PermissionDenied => setup_error(
            "cannot start the container's init process",
            "skep's own file has to be executable for the container's user: chmod a+rx",
        ),
        _ => setup_error("cannot start the container's init process", error),
    }
}

/// The init's entry point; returns its exit code. `args` are the arguments that [`exec_as_init`] put after its name.
pub(crate) fn main(args: impl Iterator<Item = OsString>) -> i32 {
    // The init was executed through a link and would otherwise have that link's name.
    nix::sys::prctl::set_name(c"docker-init").ok();
    let channel = sys::borrow_fd(CHANNEL);
    let fork_result = signals::block_all().and_then(|()| sys::fork());
    let error = match fork_result {
        Ok(Fork::Parent(child_pid)) => {
            // The parent reads until every copy of the channel is closed.
            return if sys::close_all_but(&[]).is_ok() { forward_signals_and_reap(child_pid) } else { 1 };
        }
        Ok(Fork::Child) => exec_program(args),
        Err(error) => setup_error("cannot start the program: fork", error),
    };
    send_message(channel, &Message::Failed(error), None);
    1
}

/// Execs the program in its own foreground process group. Returns only on failure.
fn exec_program(args: impl Iterator<Item = OsString>) -> ProcessError {
    if let Err(error) = setpgid(Pid::from_raw(0), Pid::from_raw(0)) {
        return setup_error("cannot start the program: setpgid", error);
    }
    // This fails harmlessly if there is no terminal.
    tcsetpgrp(sys::borrow_fd(0), getpid()).ok();
    sys::reset_signals();
    let arguments: Vec<CString> = args.skip(1).filter_map(|arg| CString::new(arg.into_vec()).ok()).collect();
    pre_exec::exec_from_path(&arguments, &harden::own_environment())
}

/// Forwards signals and reaps children until the program exits. Returns its exit code.
fn forward_signals_and_reap(child_pid: i32) -> i32 {
    loop {
        match signals::wait_for_signal() {
            Ok(libc::SIGCHLD) => {}
            // The program may have exited in the meantime.
            Ok(signal) => _ = sys::kill(child_pid, signal),
            // A custom seccomp profile forbids the system call.
            Err(_) => return 1,
        }
        while let Ok(Some((child, code))) = process::try_reap_child(None) {
            if child == child_pid {
                return code;
            }
        }
    }
}
