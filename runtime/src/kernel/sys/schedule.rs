//! System calls for process attributes: CPU scheduling and affinity, I/O priority, NUMA memory policy, personality and
//! session keyring.

use std::ffi::CStr;
use std::io;

use super::check_syscall_result;

/// How the scheduler treats a process, as of sched_setattr(2). Times are nanoseconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Scheduling {
    /// `SCHED_…`
    pub(crate) policy: u32,
    /// `SCHED_FLAG_…`
    pub(crate) flags: u64,
    pub(crate) nice: i32,
    pub(crate) priority: u32,
    pub(crate) runtime: u64,
    pub(crate) deadline: u64,
    pub(crate) period: u64,
}

/// Sets how this process is scheduled.
pub(crate) fn set_scheduling(wanted: &Scheduling) -> io::Result<()> {
    let attributes = libc::sched_attr {
        size: size_of::<libc::sched_attr>() as u32,
        sched_policy: wanted.policy,
        sched_flags: wanted.flags,
        sched_nice: wanted.nice,
        sched_priority: wanted.priority,
        sched_runtime: wanted.runtime,
        sched_deadline: wanted.deadline,
        sched_period: wanted.period,
    };
    // SAFETY: sched_setattr(2) reads a structure that says its own size and outlives the call.
    check_syscall_result(unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) })?;
    Ok(())
}

/// Sets this process's I/O priority: class 1 (real time), 2 (best effort) or 3 (idle), and the priority within it.
pub(crate) fn set_io_priority(class: u32, priority: u32) -> io::Result<()> {
    const IOPRIO_WHO_PROCESS: i32 = 1;
    // SAFETY: ioprio_set(2) takes integers.
    check_syscall_result(unsafe {
        libc::syscall(libc::SYS_ioprio_set, IOPRIO_WHO_PROCESS, 0, class << 13 | priority)
    })?;
    Ok(())
}

/// Sets the execution domain: `PER_LINUX32` makes uname(2) tell of a 32-bit machine.
pub(crate) fn set_personality(personality: u64) -> io::Result<()> {
    // SAFETY: personality(2) takes an integer.
    check_syscall_result(unsafe { libc::personality(personality) }.into())?;
    Ok(())
}

/// From which nodes a process gets its memory, as of set_mempolicy(2).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct MemoryPolicy {
    /// `MPOL_…`, with its flags.
    pub(crate) mode: i32,
    /// A bit for each node.
    pub(crate) nodes: Vec<u64>,
}

/// Sets from which nodes this process gets its memory.
pub(crate) fn set_memory_policy(wanted: &MemoryPolicy) -> io::Result<()> {
    // The kernel looks at one bit less than it is told.
    let bits = wanted.nodes.len() * 64 + 1;
    // SAFETY: the kernel reads as many bits as it is told but one, all of the vector.
    check_syscall_result(unsafe { libc::syscall(libc::SYS_set_mempolicy, wanted.mode, wanted.nodes.as_ptr(), bits) })?;
    Ok(())
}

/// Lets this process run on every processor that its cgroup allows.
pub(crate) fn reset_cpu_affinity() -> io::Result<()> {
    set_cpu_affinity(&[u64::MAX; CPU_MASK_WORDS])
}

/// Mask size for more CPUs than any kernel supports; the kernel ignores CPUs that do not exist.
pub(crate) const CPU_MASK_WORDS: usize = 128;

/// Lets this process run on those processors whose bits are set, as far as its cgroup allows.
pub(crate) fn set_cpu_affinity(set: &[u64]) -> io::Result<()> {
    // SAFETY: the kernel reads as many bytes as it is told, all of the slice; 0 is this process.
    check_syscall_result(unsafe { libc::syscall(libc::SYS_sched_setaffinity, 0, size_of_val(set), set.as_ptr()) })?;
    Ok(())
}

/// Gives this process a new session keyring, so that it does not inherit the caller's keys. Other processes can join a
/// named one.
pub(crate) fn join_new_keyring(name: Option<&CStr>) -> io::Result<()> {
    let name = name.map_or(std::ptr::null(), CStr::as_ptr);
    // SAFETY: with this operation, keyctl(2) reads a NUL-terminated name, or nothing.
    check_syscall_result(unsafe { libc::syscall(libc::SYS_keyctl, libc::KEYCTL_JOIN_SESSION_KEYRING, name) })?;
    Ok(())
}
