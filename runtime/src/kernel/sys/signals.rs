//! Blocks and waits for signals with raw system calls, because the C library reserves two of the 64 signals.

use std::io;

use super::check_syscall_result;

/// The full signal set, in the kernel's format. The kernel itself excludes SIGKILL and SIGSTOP.
static ALL_SIGNALS: u64 = u64::MAX;

/// Blocks every signal until [`wait_for_signal`] takes it, including those that would be ignored.
pub(crate) fn block_all() -> io::Result<()> {
    let null = std::ptr::null_mut::<u64>();
    // SAFETY: the kernel reads a set of 64 signals and writes nothing.
    check_syscall_result(unsafe {
        libc::syscall(libc::SYS_rt_sigprocmask, libc::SIG_SETMASK, &raw const ALL_SIGNALS, null, size_of::<u64>())
    })?;
    Ok(())
}

/// Waits for a blocked signal and returns it.
pub(crate) fn wait_for_signal() -> io::Result<i32> {
    let null = std::ptr::null_mut::<u64>();
    loop {
        // SAFETY: the kernel reads a set of 64 signals; with null pointers it writes no siginfo and waits without a timeout.
        let signal_number =
            unsafe { libc::syscall(libc::SYS_rt_sigtimedwait, &raw const ALL_SIGNALS, null, null, size_of::<u64>()) };
        match check_syscall_result(signal_number) {
            Ok(signal) => return Ok(signal as i32),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}
