//! System calls for process attributes: CPU scheduling and affinity, I/O priority, NUMA memory policy, personality and
//! session keyring.

use std::ffi::CStr;
use std::io;

use super::check_syscall_result;

/// Scheduling attributes of a process, see sched_setattr(2). Times are in nanoseconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Scheduling {
    /// The scheduling policy, a `SCHED_…` constant.
    pub(crate) policy: u32,
    /// A bit mask of `SCHED_FLAG_…` flags.
    pub(crate) flags: u64,
    pub(crate) nice: i32,
    pub(crate) priority: u32,
    pub(crate) runtime: u64,
    pub(crate) deadline: u64,
    pub(crate) period: u64,
}

/// Sets how this process is scheduled.
pub(crate) fn set_scheduling(scheduling: &Scheduling) -> io::Result<()> {
    let attributes = libc::sched_attr {
        size: size_of::<libc::sched_attr>() as u32,
        sched_policy: scheduling.policy,
        sched_flags: scheduling.flags,
        sched_nice: scheduling.nice,
        sched_priority: scheduling.priority,
        sched_runtime: scheduling.runtime,
        sched_deadline: scheduling.deadline,
        sched_period: scheduling.period,
    };
    // SAFETY: sched_setattr(2) reads a structure that contains its size and outlives the call.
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

/// Sets the execution domain: `PER_LINUX32` makes uname(2) report a 32-bit machine.
pub(crate) fn set_personality(personality: u64) -> io::Result<()> {
    // SAFETY: personality(2) takes an integer.
    check_syscall_result(unsafe { libc::personality(personality) }.into())?;
    Ok(())
}

/// The NUMA nodes that a process allocates memory from, see set_mempolicy(2).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct MemoryPolicy {
    /// The NUMA policy mode, an `MPOL_…` constant combined with its flags.
    pub(crate) mode: i32,
    /// A bit mask with one bit for each NUMA node.
    pub(crate) nodes: Vec<u64>,
}

/// Sets the NUMA memory policy of this process.
pub(crate) fn set_memory_policy(policy: &MemoryPolicy) -> io::Result<()> {
    // The kernel reads one bit less than the count passed.
    let bits = policy.nodes.len() * 64 + 1;
    // SAFETY: the kernel reads `bits - 1` bits, which is exactly the vector.
    check_syscall_result(unsafe { libc::syscall(libc::SYS_set_mempolicy, policy.mode, policy.nodes.as_ptr(), bits) })?;
    Ok(())
}

/// Lets this process run on every CPU that its cgroup allows.
pub(crate) fn reset_cpu_affinity() -> io::Result<()> {
    set_cpu_affinity(&[u64::MAX; CPU_MASK_WORDS])
}

/// Mask size for more CPUs than any kernel supports; the kernel ignores CPUs that do not exist.
pub(crate) const CPU_MASK_WORDS: usize = 128;

/// Lets this process run on the CPUs whose bits are set, as far as its cgroup allows.
pub(crate) fn set_cpu_affinity(cpu_mask: &[u64]) -> io::Result<()> {
    // SAFETY: the kernel reads the number of bytes passed, which is exactly the slice; PID 0 is this process.
    check_syscall_result(unsafe {
        libc::syscall(libc::SYS_sched_setaffinity, 0, size_of_val(cpu_mask), cpu_mask.as_ptr())
    })?;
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
