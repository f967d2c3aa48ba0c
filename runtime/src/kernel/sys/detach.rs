//! Spawns a detached (orphaned) process with vfork semantics, without copying the caller's memory.
//!
//! The caller may have any number of threads (as an async server does), and fork(2) then takes longer than starting a container. So the new
//! process, and an intermediate process whose exit orphans it, run in the caller's memory while the caller waits, as with posix_spawn(3):
//! they only make system calls, allocate nothing and take no lock.

use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};
use std::ptr::null;
use std::sync::atomic::{AtomicI32, Ordering};

use nix::errno::Errno;
use nix::sys::signal::{SigSet, SigmaskHow};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::Pid;

use super::check_syscall_result;

/// The stack size of the intermediate and the detached process, in units of 16 bytes, which is the stack alignment.
const STACK_WORDS: usize = 4096;

/// The program to execute.
#[derive(Debug)]
pub(crate) struct Program {
    pub(crate) path: CString,
    /// The arguments, starting with the process name.
    pub(crate) arguments: Vec<CString>,
    pub(crate) environment: Vec<CString>,
    /// If set, the process gets its own mount namespace, where its executable is bind-mounted read-only over itself,
    /// with these additional flags.
    pub(crate) read_only_bind_flags: Option<libc::c_ulong>,
}

/// The exec parameters that the caller shares with the intermediate child and the detached grandchild. Both run in the caller's address
/// space, as with vfork, and access no other data.
struct Shared {
    program: Program,
    arguments: Vec<*const c_char>,
    environment: Vec<*const c_char>,
    streams: [RawFd; 3],
    /// The caller's signal mask.
    mask: SigSet,
    /// Where the stack of the new process begins.
    stack: *mut c_void,
    /// The errno that prevented the exec; 0 on success.
    errno: AtomicI32,
}

/// Executes a program in a new session, with these standard streams, whose descriptors must be above 2. Returns after
/// the exec; the caller does not have to reap the process.
pub(crate) fn spawn_detached(program: Program, streams: [BorrowedFd<'_>; 3]) -> io::Result<()> {
    let to_pointers = |texts: &[CString]| texts.iter().map(|text| text.as_ptr()).chain([null()]).collect();
    let mut stacks = Box::<[u128]>::new_uninit_slice(2 * STACK_WORDS);
    let stacks_base = stacks.as_mut_ptr();
    // Block all signals: the caller's handlers must not run in a child that shares its memory.
    let previous_mask = SigSet::all().thread_swap_mask(SigmaskHow::SIG_SETMASK)?;
    let shared_data = Box::new(Shared {
        arguments: to_pointers(&program.arguments),
        environment: to_pointers(&program.environment),
        program,
        streams: streams.map(|stream| stream.as_raw_fd()),
        mask: previous_mask,
        stack: stacks_base.wrapping_add(STACK_WORDS).cast(),
        errno: AtomicI32::new(0),
    });
    let wait_result = vfork_run(intermediate_main, stacks_base.wrapping_add(2 * STACK_WORDS).cast(), &shared_data)
        .map(wait_for_child);
    previous_mask.thread_set_mask()?;
    if matches!(wait_result?, Ok(WaitStatus::Signaled(..))) {
        // Leak the stacks and the shared data: the new process may still be using them.
        std::mem::forget((stacks, shared_data));
        return Err(io::ErrorKind::Interrupted.into());
    }
    match shared_data.errno.load(Ordering::Relaxed) {
        0 => Ok(()),
        errno => Err(io::Error::from_raw_os_error(errno)),
    }
}

/// Runs `entry_point` in a child that shares this address space. Returns when the child execs or exits.
fn vfork_run(
    entry_point: extern "C" fn(*mut c_void) -> c_int,
    stack: *mut c_void,
    shared_data: &Shared,
) -> io::Result<Pid> {
    let flags = libc::CLONE_VM | libc::CLONE_VFORK | libc::SIGCHLD;
    // SAFETY: only the child uses the stack. This thread is suspended while the child uses the stack, `shared_data` and thread-local data
    // (errno); the child writes to nothing else.
    let child = unsafe { libc::clone(entry_point, stack, flags, std::ptr::from_ref(shared_data).cast_mut().cast()) };
    check_syscall_result(child.into()).map(|_| Pid::from_raw(child))
}

/// Waits for a child to exit, retrying on `EINTR`. If the caller ignores SIGCHLD, there is no child to wait for.
fn wait_for_child(child: Pid) -> nix::Result<WaitStatus> {
    loop {
        match waitpid(child, None) {
            Err(Errno::EINTR) => {}
            wait_result => return wait_result,
        }
    }
}

extern "C" fn intermediate_main(shared_data: *mut c_void) -> c_int {
    // SAFETY: `shared_data` is the pointer passed to `vfork_run`, and its target outlives this process.
    let shared_data = unsafe { &*shared_data.cast::<Shared>() };
    vfork_run(orphan_main, shared_data.stack, shared_data)
        .map_or_else(|error| shared_data.record_exec_error(&error), |_| 0)
}

extern "C" fn orphan_main(shared_data: *mut c_void) -> c_int {
    // SAFETY: `shared_data` is the pointer passed to `vfork_run`, which is valid until this process has executed its program or exited.
    let shared_data = unsafe { &*shared_data.cast::<Shared>() };
    shared_data.set_up_and_exec().map_or_else(|error| shared_data.record_exec_error(&error), |()| 0)
}

impl Shared {
    /// Records the error for the caller, and returns the exit code.
    fn record_exec_error(&self, error: &io::Error) -> c_int {
        self.errno.store(error.raw_os_error().unwrap_or(libc::EINVAL), Ordering::Relaxed);
        127
    }

    /// Sets up the process and execs. Returns only on failure.
    fn set_up_and_exec(&self) -> io::Result<()> {
        let path = &self.program.path;
        // SAFETY: setsid(2) takes nothing.
        check_syscall_result(unsafe { libc::setsid() }.into())?;
        for (target_fd, stream) in (0..).zip(self.streams) {
            // SAFETY: dup2(2) takes two integers, and this process has a table of descriptors of its own.
            check_syscall_result(unsafe { libc::dup2(stream, target_fd) }.into())?;
        }
        if let Some(flags) = self.program.read_only_bind_flags {
            // SAFETY: unshare(2) takes an integer.
            check_syscall_result(unsafe { libc::unshare(libc::CLONE_NEWNS) }.into())?;
            mount(c"none", c"/", libc::MS_REC | libc::MS_SLAVE)?;
            mount(path, path, libc::MS_BIND)?;
            mount(path, path, flags | libc::MS_BIND | libc::MS_REMOUNT | libc::MS_RDONLY | libc::MS_NOSUID)?;
        }
        reset_signal_handlers();
        self.mask.thread_set_mask()?;
        // SAFETY: both lists end with a null pointer, and point to strings that `self` holds.
        let result = unsafe { libc::execve(path.as_ptr(), self.arguments.as_ptr(), self.environment.as_ptr()) };
        check_syscall_result(result.into())?;
        Ok(())
    }
}

/// Resets every handled signal to its default action, as execve(2) will; also SIGPIPE, which Rust ignores.
fn reset_signal_handlers() {
    for signal in 1..=libc::SIGRTMAX() {
        // SAFETY: all zeros are a valid `sigaction`. The first call only writes to it; the second changes this process' own table
        // of handlers. Signals that cannot be handled are refused.
        unsafe {
            let mut current_action: libc::sigaction = std::mem::zeroed();
            libc::sigaction(signal, null(), &raw mut current_action);
            if signal == libc::SIGPIPE || ![libc::SIG_DFL, libc::SIG_IGN].contains(&current_action.sa_sigaction) {
                libc::signal(signal, libc::SIG_DFL);
            }
        }
    }
}

fn mount(source: &CStr, target: &CStr, flags: libc::c_ulong) -> io::Result<()> {
    // SAFETY: both strings are NUL-terminated and outlive the call; type and data may be null with these flags.
    let result = unsafe { libc::mount(source.as_ptr(), target.as_ptr(), null(), flags, null()) };
    check_syscall_result(result.into())?;
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs::File;
    use std::os::fd::AsFd;

    use super::*;

    /// Runs `script` with the shell at `path` and returns its output.
    fn script_output(path: &CStr, script: &CStr) -> io::Result<String> {
        let arguments = [c"sh", c"-c", script].map(CStr::to_owned).to_vec();
        let program = Program {
            path: path.to_owned(),
            arguments,
            environment: vec![c"A=b".to_owned()],
            read_only_bind_flags: None,
        };
        let (null, (reader, writer)) = (File::open("/dev/null")?, io::pipe()?);
        spawn_detached(program, [null.as_fd(), writer.as_fd(), writer.as_fd()])?;
        drop(writer);
        io::read_to_string(reader)
    }

    #[test]
    fn detached_process_is_session_leader_and_not_a_child_of_the_caller() {
        let output = script_output(c"/bin/sh", c"set -- $(cat /proc/$$/stat); echo $A $(($6 == $$)) $4").unwrap();
        let parent = output.strip_prefix("b 1 ").unwrap();
        assert_ne!(parent.trim(), std::process::id().to_string());
    }

    #[test]
    fn detached_spawn_reports_exec_failure_and_restores_signal_mask() {
        let before = SigSet::thread_get_mask().unwrap();
        assert_eq!(script_output(c"/nowhere", c"").unwrap_err().kind(), io::ErrorKind::NotFound);
        assert!(before.iter().eq(SigSet::thread_get_mask().unwrap().iter()));
    }

    #[test]
    fn detached_spawn_works_from_concurrent_threads() {
        std::thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(|| (0..20).for_each(|_| assert_eq!(script_output(c"/bin/sh", c"echo $A").unwrap(), "b\n")));
            }
        });
    }
}
