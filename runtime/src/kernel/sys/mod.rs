//! Wrappers for raw system calls: the only unsafe kernel calls in this crate.
//!
//! Thin: one function for one system call (or one C library call) that no safe wrapper offers.
//! Called by [`crate::kernel`]. Every return code becomes an [`io::Result`].
#![allow(unsafe_code)]

use std::ffi::CString;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixDatagram;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use skep_common::procfs::Mapping;

pub(crate) mod bpf;
pub(crate) mod detach;
pub(crate) mod mount_api;
pub(crate) mod quota;
pub(crate) mod schedule;
pub(crate) mod signals;
pub(crate) mod terminal;

/// Which side of a fork this is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fork {
    /// Returned in the parent process after a fork. Holds the child's PID in the parent's PID namespace.
    Parent(i32),
    /// The new process.
    Child,
}

fn check_syscall_result(result: libc::c_long) -> io::Result<libc::c_long> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

/// fork(2). If the caller has other threads, the child must take no lock that they use, except the allocator's.
pub(crate) fn fork() -> io::Result<Fork> {
    // SAFETY: glibc resets the allocator's locks in the child, which takes no other lock that a thread of the parent
    // may hold (a rule of every caller).
    match check_syscall_result(unsafe { libc::fork() }.into())? {
        0 => Ok(Fork::Child),
        pid => Ok(Fork::Parent(pid as i32)),
    }
}

/// Forks a sibling: a child of this process' parent. The caller has to be single-threaded.
pub(crate) fn fork_sibling() -> io::Result<Fork> {
    let flags = (libc::CLONE_PARENT | libc::SIGCHLD) as libc::c_ulong;
    // SAFETY: without CLONE_VM and with a null stack, clone(2) behaves as fork(2): the child runs
    // on a copy of this stack. The argument order of the last two differs between architectures,
    // both are zero. The process is single-threaded.
    let result = unsafe { libc::syscall(libc::SYS_clone, flags, 0usize, 0usize, 0usize, 0usize) };
    match check_syscall_result(result)? {
        0 => Ok(Fork::Child),
        pid => Ok(Fork::Parent(pid as i32)),
    }
}

/// Limits malloc to two arenas: a per-thread arena would retain the thread's peak usage. Call before starting other
/// threads.
pub fn share_heaps() {
    // SAFETY: mallopt(3) only sets an allocator parameter.
    unsafe { libc::mallopt(libc::M_ARENA_MAX, 2) };
}

/// Makes all threads allocate from the main heap, which [`trim_memory`] can shrink.
pub(crate) fn use_one_heap() {
    // SAFETY: mallopt(3) only sets an allocator parameter.
    unsafe { libc::mallopt(libc::M_ARENA_MAX, 1) };
}

/// Keeps each page of this process in memory once it has been used.
pub(crate) fn lock_used_pages() -> io::Result<()> {
    // SAFETY: mlockall(2) takes an integer, and changes the contents of no memory.
    check_syscall_result(unsafe { libc::mlockall(libc::MCL_CURRENT | libc::MCL_ONFAULT) }.into()).map(drop)
}

/// Returns memory to the kernel while this process is idle: the allocator's free memory, and the executable's pages,
/// most of which only startup needed. Pages that are needed again come from the page cache.
pub fn trim_memory() {
    // SAFETY: malloc_trim(3) takes the allocator's own locks, and touches only what is not allocated.
    unsafe { libc::malloc_trim(0) };
    let maps = std::fs::read_to_string("/proc/self/maps").unwrap_or_default();
    for Mapping { range, .. } in maps.lines().filter_map(Mapping::parse).filter(is_clean_file_mapping) {
        // SAFETY: this range has never been written and is not writable, so its contents are read back from the file.
        unsafe {
            libc::madvise(std::ptr::without_provenance_mut(range.start), range.len(), libc::MADV_DONTNEED);
        }
    }
}

/// Whether the mapping is identical to its file: code and constants. Other read-only mappings of a file were written to
/// when the program was loaded.
fn is_clean_file_mapping(mapping: &Mapping<'_>) -> bool {
    let Mapping { permissions, offset, path, .. } = mapping;
    path.starts_with('/') && (*permissions == "r-xp" || (*permissions == "r--p" && *offset == 0))
}

/// Ends this process at once. No destructors run, and no buffer is flushed twice after a fork.
pub(crate) fn exit_now(code: i32) -> ! {
    // SAFETY: _exit(2) does not return and touches no memory of this process.
    unsafe { libc::_exit(code) }
}

/// kill(2) with any signal, real-time ones included.
pub(crate) fn kill(pid: i32, signal: i32) -> io::Result<()> {
    // SAFETY: kill(2) takes two integers and touches no memory of this process.
    check_syscall_result(unsafe { libc::kill(pid, signal) }.into())?;
    Ok(())
}

/// Reaps any exited child, or the one with this PID, and returns its status. Does not block.
///
/// This does not use the `Signal` enum, which lacks the real-time signals that may have killed a child.
pub(crate) fn try_wait_child(pid: Option<i32>) -> io::Result<Option<(i32, ExitStatus)>> {
    let mut wait_status = 0;
    // SAFETY: waitpid(2) writes one int, which outlives the call.
    let exited_pid =
        check_syscall_result(unsafe { libc::waitpid(pid.unwrap_or(-1), &raw mut wait_status, libc::WNOHANG) }.into())?
            as i32;
    Ok((exited_pid > 0).then(|| (exited_pid, ExitStatus::from_raw(wait_status))))
}

/// Marks every descriptor from `first_fd` on close-on-exec.
pub(crate) fn set_close_on_exec_from(first_fd: RawFd) -> io::Result<()> {
    const CLOSE_RANGE_CLOEXEC: libc::c_uint = 4;
    // SAFETY: close_range(2) with this flag changes descriptor flags only; no memory is passed.
    let result = check_syscall_result(unsafe {
        libc::syscall(libc::SYS_close_range, first_fd as libc::c_uint, libc::c_uint::MAX, CLOSE_RANGE_CLOEXEC)
    });
    if result.is_ok() {
        return Ok(());
    }
    // Kernels before 5.11 lack close_range(2) or its `CLOSE_RANGE_CLOEXEC` flag.
    for entry in std::fs::read_dir("/proc/self/fd")? {
        let number = entry?.file_name().to_str().and_then(|name| name.parse().ok());
        if let Some(fd) = number.filter(|fd: &RawFd| *fd >= first_fd) {
            // SAFETY: F_SETFD takes an integer; a descriptor closed meanwhile gives EBADF.
            unsafe { libc::fcntl(fd, libc::F_SETFD, libc::FD_CLOEXEC) };
        }
    }
    Ok(())
}

/// Closes every descriptor above the standard streams except those in `keep_fds`. Unlike close-on-exec, this also covers
/// the program lookup and processes that never exec.
///
/// The owner of a closed descriptor must already be dropped, or never be dropped.
pub(crate) fn close_all_but(keep_fds: &[BorrowedFd<'_>]) -> io::Result<()> {
    let mut keep_fds: Vec<RawFd> = keep_fds.iter().map(AsRawFd::as_raw_fd).filter(|fd| *fd > 2).collect();
    keep_fds.sort_unstable();
    let mut range_start = 3;
    for keep_fd in keep_fds.iter().copied().chain([RawFd::MAX]) {
        if range_start < keep_fd {
            // SAFETY: close_range(2) takes three integers; every caller guarantees that nothing uses these descriptors any more.
            let result = unsafe { libc::syscall(libc::SYS_close_range, range_start, keep_fd - 1, 0) };
            if result < 0 {
                // Kernels before 5.9 lack close_range(2).
                return close_fds_via_proc(&keep_fds);
            }
        }
        range_start = keep_fd.saturating_add(1);
    }
    Ok(())
}

fn close_fds_via_proc(keep_fds: &[RawFd]) -> io::Result<()> {
    let open_fds = std::fs::read_dir("/proc/self/fd")?
        .map(|entry| Ok(entry?.file_name().to_str().and_then(|name| name.parse().ok())))
        .collect::<io::Result<Vec<Option<RawFd>>>>()?;
    for fd in open_fds.into_iter().flatten().filter(|fd| *fd > 2 && !keep_fds.contains(fd)) {
        // SAFETY: close(2) takes an integer, and nothing uses these descriptors any more. The directory listing's descriptor is already
        // closed, which gives `EBADF`.
        unsafe { libc::close(fd) };
    }
    Ok(())
}

/// Whether close_range(2) can mark descriptors close-on-exec (Linux 5.11).
pub(crate) fn has_close_range() -> bool {
    const CLOSE_RANGE_CLOEXEC: libc::c_uint = 4;
    let invalid_fd = libc::c_uint::MAX;
    // SAFETY: the range holds no descriptor that can exist; no memory is passed.
    unsafe { libc::syscall(libc::SYS_close_range, invalid_fd, invalid_fd, CLOSE_RANGE_CLOEXEC) == 0 }
}

/// Makes descriptor `target_fd` a copy of `source_fd`, open across exec, whatever it was before.
pub(crate) fn dup_onto(source_fd: BorrowedFd<'_>, target_fd: RawFd) -> io::Result<()> {
    if source_fd.as_raw_fd() == target_fd {
        // dup2 onto itself would leave close-on-exec set.
        // SAFETY: F_SETFD takes an integer.
        check_syscall_result(unsafe { libc::fcntl(target_fd, libc::F_SETFD, 0) }.into())?;
        return Ok(());
    }
    // SAFETY: dup2(2) takes two integers. `target_fd` is a standard stream or, just before an exec, the init's status channel; no owner in
    // this program closes it.
    check_syscall_result(unsafe { libc::dup2(source_fd.as_raw_fd(), target_fd) }.into())?;
    Ok(())
}

/// Borrows a descriptor that another part of this process keeps open for its whole life.
pub(crate) fn borrow_fd(fd: RawFd) -> BorrowedFd<'static> {
    // SAFETY: callers pass descriptors kept open until exec or exit: the standard streams, and
    // those the parent opened before the fork and never closes in the child.
    unsafe { BorrowedFd::borrow_raw(fd) }
}

/// Takes over a descriptor received from the kernel.
pub(crate) fn take_fd_ownership(fd: RawFd) -> OwnedFd {
    // SAFETY: callers pass numbers the kernel has just made for this process (SCM_RIGHTS,
    // bpf(2)), which nothing else owns.
    unsafe { OwnedFd::from_raw_fd(fd) }
}

/// Restores the signal state of a fresh process: nothing blocked, all dispositions default. The Rust runtime ignores SIGPIPE, and an
/// ignored signal stays ignored across exec.
pub(crate) fn reset_signals() {
    // The kernel's struct sigaction, zeroed: `SIG_DFL`, no flags, an empty mask. Raw system calls are needed because the C library reserves
    // two signals. The call fails for SIGKILL and SIGSTOP.
    let default_action = [0u64; 4];
    let set_len: usize = 8;
    for signal in 1..=64 {
        // SAFETY: the kernel reads a struct sigaction, which is no longer than this array, and
        // writes nothing.
        unsafe {
            libc::syscall(libc::SYS_rt_sigaction, signal, default_action.as_ptr(), std::ptr::null_mut::<u64>(), set_len)
        };
    }
    let empty_mask = 0u64;
    // SAFETY: the kernel reads a set of 64 signals and writes nothing.
    unsafe {
        libc::syscall(
            libc::SYS_rt_sigprocmask,
            libc::SIG_SETMASK,
            &raw const empty_mask,
            std::ptr::null_mut::<u64>(),
            set_len,
        )
    };
}

/// Resets SIGCHLD to its default. While it is ignored, which exec inherits, the kernel neither reports child exits nor
/// keeps exit codes.
pub(crate) fn reset_sigchld() {
    // SAFETY: no handler is installed, and the call cannot fail for this signal.
    unsafe { libc::signal(libc::SIGCHLD, libc::SIG_DFL) };
}

/// Removes one capability from the bounding set.
pub(crate) fn drop_bounding_capability(capability: u32) -> io::Result<()> {
    // SAFETY: PR_CAPBSET_DROP takes integers.
    check_syscall_result(unsafe { libc::prctl(libc::PR_CAPBSET_DROP, capability as libc::c_ulong, 0, 0, 0) }.into())?;
    Ok(())
}

/// Whether a capability is in the bounding set; an error for one the kernel does not know.
pub(crate) fn has_bounding_capability(capability: u32) -> io::Result<bool> {
    // SAFETY: PR_CAPBSET_READ takes integers.
    let result = check_syscall_result(
        unsafe { libc::prctl(libc::PR_CAPBSET_READ, capability as libc::c_ulong, 0, 0, 0) }.into(),
    )?;
    Ok(result == 1)
}

/// Clears the ambient capability set.
pub(crate) fn clear_ambient_capabilities() -> io::Result<()> {
    let clear_all_op = libc::PR_CAP_AMBIENT_CLEAR_ALL as libc::c_ulong;
    // SAFETY: PR_CAP_AMBIENT takes integers.
    let result = unsafe { libc::prctl(libc::PR_CAP_AMBIENT, clear_all_op, 0, 0, 0) };
    check_syscall_result(result.into())?;
    Ok(())
}

/// Puts a capability, which has to be permitted and inheritable, into the ambient set.
pub(crate) fn raise_ambient_capability(capability: u32) -> io::Result<()> {
    let raise_op = libc::PR_CAP_AMBIENT_RAISE as libc::c_ulong;
    // SAFETY: PR_CAP_AMBIENT takes integers.
    let result = unsafe { libc::prctl(libc::PR_CAP_AMBIENT, raise_op, capability as libc::c_ulong, 0, 0) };
    check_syscall_result(result.into())?;
    Ok(())
}

/// Sets effective, permitted and inheritable capabilities (bit N is capability N).
pub(crate) fn set_capabilities(effective: u64, permitted: u64, inheritable: u64) -> io::Result<()> {
    #[repr(C)]
    struct Header {
        version: u32,
        pid: i32,
    }
    #[repr(C)]
    struct Data {
        effective: u32,
        permitted: u32,
        inheritable: u32,
    }
    const VERSION_3: u32 = 0x2008_0522;
    let header = Header { version: VERSION_3, pid: 0 };
    let capset_data = [0, 32].map(|shift| Data {
        effective: (effective >> shift) as u32,
        permitted: (permitted >> shift) as u32,
        inheritable: (inheritable >> shift) as u32,
    });
    // SAFETY: header and the two data words have the layout of capset(2), version 3, and outlive
    // the call.
    check_syscall_result(unsafe { libc::syscall(libc::SYS_capset, &raw const header, capset_data.as_ptr()) })?;
    Ok(())
}

/// setgroups(2), setresgid(2) and setresuid(2) as raw system calls, since this is the only thread. Without `groups`,
/// the current groups are kept.
pub(crate) fn set_user(uid: u32, gid: u32, groups: Option<&[u32]>) -> io::Result<()> {
    // SAFETY: the group list outlives the call and is passed with its length; the other two calls take integers.
    unsafe {
        if let Some(groups) = groups {
            check_syscall_result(libc::syscall(libc::SYS_setgroups, groups.len(), groups.as_ptr()))?;
        }
        check_syscall_result(libc::syscall(libc::SYS_setresgid, gid, gid, gid))?;
        check_syscall_result(libc::syscall(libc::SYS_setresuid, uid, uid, uid))?;
    }
    Ok(())
}

/// The user namespace that owns `namespace`, see ioctl_ns(2).
pub(crate) fn owning_user_namespace(namespace: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    // SAFETY: this ioctl takes no argument besides the descriptor, and returns a new descriptor.
    let userns_fd = check_syscall_result(unsafe { libc::ioctl(namespace.as_raw_fd(), libc::NS_GET_USERNS) }.into())?;
    Ok(take_fd_ownership(userns_fd as i32))
}

/// Marks the subdirectories of this directory as unrelated, for block allocation: `FS_TOPDIR_FL` of ioctl_iflags(2).
pub(crate) fn set_topdir_flag(directory: BorrowedFd<'_>) -> io::Result<()> {
    const TOP: libc::c_int = 0x0002_0000;
    let mut flags: libc::c_int = 0;
    // SAFETY: despite the size encoded in the ioctl number, the kernel writes one int, which outlives the call.
    check_syscall_result(unsafe { libc::ioctl(directory.as_raw_fd(), libc::FS_IOC_GETFLAGS, &raw mut flags) }.into())?;
    if flags & TOP == 0 {
        flags |= TOP;
        // SAFETY: the call reads one int, which outlives it.
        let result = unsafe { libc::ioctl(directory.as_raw_fd(), libc::FS_IOC_SETFLAGS, &raw const flags) };
        check_syscall_result(result.into())?;
    }
    Ok(())
}

/// setdomainname(2): the NIS domain name of this process' UTS namespace.
pub(crate) fn set_domainname(name: &str) -> io::Result<()> {
    // SAFETY: the name outlives the call and is passed with its length.
    check_syscall_result(unsafe { libc::setdomainname(name.as_ptr().cast(), name.len()) }.into())?;
    Ok(())
}

/// Brings up the loopback interface of this process's network namespace.
pub(crate) fn set_loopback_up() -> io::Result<()> {
    let mut request = libc::ifreq {
        ifr_name: [0; libc::IFNAMSIZ],
        ifr_ifru: libc::__c_anonymous_ifr_ifru { ifru_flags: libc::IFF_UP as libc::c_short },
    };
    request.ifr_name[..2].copy_from_slice(&[b'l' as libc::c_char, b'o' as libc::c_char]);
    // The ioctl works on a socket of any family.
    let socket = UnixDatagram::unbound()?;
    // SAFETY: SIOCSIFFLAGS reads a struct ifreq, which outlives the call.
    check_syscall_result(unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCSIFFLAGS, &raw const request) }.into())?;
    Ok(())
}

/// One instruction of a classic BPF program, as the kernel reads it.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FilterInstruction {
    /// The opcode.
    pub code: u16,
    /// How many instructions to skip when true.
    pub jump_true: u8,
    /// How many instructions to skip when false.
    pub jump_false: u8,
    /// The instruction's immediate operand.
    pub operand: u32,
}

/// Loads a seccomp filter for this process and all it will execute. Returns the notification descriptor if
/// `with_listener` is set. `more_flags` are `SECCOMP_FILTER_FLAG_…`.
pub(crate) fn install_seccomp_filter(
    program: &[FilterInstruction],
    with_listener: bool,
    more_flags: libc::c_ulong,
) -> io::Result<Option<OwnedFd>> {
    #[repr(C)]
    struct Program {
        length: libc::c_ushort,
        instructions: *const FilterInstruction,
    }
    const SET_MODE_FILTER: libc::c_ulong = 1;
    // Without this flag, kernels before 5.16 enable speculation mitigations that slow down the whole process.
    const FLAG_SPEC_ALLOW: libc::c_ulong = 4;
    const FLAG_NEW_LISTENER: libc::c_ulong = 8;
    let length = libc::c_ushort::try_from(program.len()).map_err(|_| io::Error::from(io::ErrorKind::InvalidInput))?;
    let program = Program { length, instructions: program.as_ptr() };
    let load_filter = |flags: libc::c_ulong| {
        // SAFETY: the structure has the layout of struct sock_fprog and points at `length`
        // instructions of the layout of struct sock_filter; both outlive the call.
        let result = unsafe { libc::syscall(libc::SYS_seccomp, SET_MODE_FILTER, flags, &raw const program) };
        check_syscall_result(result)
    };
    let flags = more_flags | if with_listener { FLAG_NEW_LISTENER } else { 0 };
    let load_result = match load_filter(FLAG_SPEC_ALLOW | flags) {
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => load_filter(flags)?,
        seccomp_result => seccomp_result?,
    };
    Ok(with_listener.then(|| take_fd_ownership(load_result as i32)))
}

/// Duplicates another process's descriptor with pidfd_getfd(2) (Linux 5.6 and later).
pub(crate) fn duplicate_process_fd(pid: i32, target_fd: RawFd) -> io::Result<OwnedFd> {
    // SAFETY: pidfd_open(2) takes integers, and makes a descriptor for this process.
    let pidfd = take_fd_ownership(check_syscall_result(unsafe { libc::syscall(libc::SYS_pidfd_open, pid, 0) })? as i32);
    // SAFETY: pidfd_getfd(2) takes integers and returns a new descriptor; `pidfd` stays open during the call.
    let duplicate_fd = unsafe { libc::syscall(libc::SYS_pidfd_getfd, pidfd.as_raw_fd(), target_fd, 0) };
    Ok(take_fd_ownership(check_syscall_result(duplicate_fd)? as i32))
}

/// execve(2). Returns only on failure.
pub(crate) fn execve(executable_path: &CString, arguments: &[CString], environment: &[CString]) -> io::Error {
    let to_pointers = |strings: &[CString]| -> Vec<*const libc::c_char> {
        strings.iter().map(|string| string.as_ptr()).chain([std::ptr::null()]).collect()
    };
    let (arguments, environment) = (to_pointers(arguments), to_pointers(environment));
    // SAFETY: all strings are NUL-terminated, both lists end with a null pointer, and everything
    // outlives the call.
    unsafe { libc::execve(executable_path.as_ptr(), arguments.as_ptr(), environment.as_ptr()) };
    io::Error::last_os_error()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trim_memory_selects_only_clean_file_mappings() {
        for (line, is_clean) in [
            ("00200000-0097f000 r--p 00000000 fe:00 10019220                           /usr/local/bin/skep", true),
            ("0097f000-01c91000 r-xp 0077e000 fe:00 10019220                           /usr/local/bin/skep", true),
            ("01c91000-01c9a000 r--p 01a8f000 fe:00 10019220                           /usr/local/bin/skep", false),
            ("01c9a000-01ca7000 rw-p 01a97000 fe:00 10019220                           /usr/local/bin/skep", false),
            ("0203c000-0205d000 rw-p 00000000 00:00 0                                  [heap]", false),
            ("7f6df1a00000-7f6df1a21000 r--p 00000000 00:00 0", false),
            ("7ffd1e5fd000-7ffd1e5ff000 r-xp 00000000 00:00 0                          [vdso]", false),
        ] {
            assert_eq!(Mapping::parse(line).is_some_and(|mapping| is_clean_file_mapping(&mapping)), is_clean, "{line}");
        }
    }

    #[test]
    fn process_keeps_running_after_trim_memory() {
        for _ in 0..3 {
            trim_memory();
            let maps = std::fs::read_to_string("/proc/self/maps").unwrap_or_default();
            assert!(maps.lines().filter_map(Mapping::parse).any(|mapping| is_clean_file_mapping(&mapping)));
        }
    }
}
