//! Runs the same containers on an emulated 2018 kernel: every system call added since Linux 5.1 returns `ENOSYS`.
//!
//! A seccomp filter is installed before this binary is re-executed as shim or exec helper; all their descendants inherit it, including the
//! container.

use std::os::unix::process::CommandExt;
use std::process::Command;

use crate::Case;
use crate::lab::{Lab, process};

pub(crate) const CASES: &[Case] = &[
    (
        "old_kernel::old_kernel_emulation_returns_enosys_for_new_syscalls",
        old_kernel_emulation_returns_enosys_for_new_syscalls,
    ),
    ("old_kernel::start_and_exec_are_confined_without_new_syscalls", start_and_exec_are_confined_without_new_syscalls),
    ("old_kernel::start_and_exec_get_pty_without_new_syscalls", start_and_exec_get_pty_without_new_syscalls),
    ("old_kernel::pause_and_cleanup_work_without_new_syscalls", pause_and_cleanup_work_without_new_syscalls),
];

const ROLE: &[&str] = &["__old-kernel"];

/// The first system call number that is the same on all architectures. Linux 4.18 has no calls from this number on.
const FIRST_MISSING: u32 = 424;

/// Installs the filter and re-executes this binary in another role.
pub(crate) fn become_old(arguments: &[String]) {
    sys::hide_calls_from(FIRST_MISSING);
    let error = Command::new(std::env::current_exe().unwrap()).args(arguments).exec();
    panic!("{error}");
}

fn old_kernel_emulation_returns_enosys_for_new_syscalls(lab: &Lab) {
    let mut config = lab.config(&["grep", "^Seccomp_filters:", "/proc/self/status"]);
    config.seccomp = skep_runtime::kernel::Seccomp::Unconfined;
    let outcome = lab.start_by(&config, ROLE, "").finish();
    // The container has no filter of its own, so this is the emulation's filter.
    assert_eq!(outcome.text(), "Seccomp_filters:\t1");
    assert!(sys::is_missing_after_hiding(FIRST_MISSING));
}

const STATUS: &str = "grep -E '^(CapBnd|CapEff|NoNewPrivs|Seccomp|Seccomp_filters):' /proc/self/status; \
    ls /proc/$$/fd; echo x 2>/dev/null > /proc/sys/kernel/hostname || echo refused; \
    cat /proc/kcore | wc -c; grep -c ' /proc ' /proc/mounts; hostname; id -G";

const EXPECTED: &str = "CapEff:\t00000000a80425fb\nCapBnd:\t00000000a80425fb\nNoNewPrivs:\t0\nSeccomp:\t2\n\
    Seccomp_filters:\t2\n0\n1\n2\nrefused\n0\n1\nbox\n0";

fn start_and_exec_are_confined_without_new_syscalls(lab: &Lab) {
    let config = lab.config(&["sh", "-c", STATUS]);
    assert_eq!(lab.start_by(&config, ROLE, "").finish().text(), EXPECTED);
    let mut sleeping = lab.config(&["sleep", "600"]);
    let data = lab.path("old-data");
    std::fs::create_dir_all(&data).unwrap();
    sleeping.mounts.push(skep_runtime::kernel::Mount {
        target: "/var/run/data".to_owned(),
        read_only: true,
        kind: skep_runtime::kernel::MountKind::Bind {
            source: data,
            subpath: String::new(),
            propagation: Default::default(),
            recursive: true,
            writable_below: false,
            nosuid: false,
            nodev: false,
            noexec: false,
            own_ids: false,
        },
    });
    sleeping.rootfs.read_only = true;
    let running = lab.start_by(&sleeping, ROLE, "").up();
    assert_eq!(running.exec_script(STATUS).text(), EXPECTED);
    assert_eq!(running.exec_script("touch /x || touch /run/data/x || echo refused").text(), "refused");
    let missing = running.exec(process(&["nosuch"]));
    assert_eq!(missing.error_code, 127);
    running.stop();
}

fn start_and_exec_get_pty_without_new_syscalls(lab: &Lab) {
    let mut config = lab.config(&["sh", "-c", "tty; test -c /dev/console && echo console"]);
    config.process.terminal = true;
    let outcome = lab.start_by(&config, ROLE, "").finish();
    assert_eq!(outcome.text(), "/dev/pts/0\nconsole");
    let running = lab.start_by(&lab.config(&["sleep", "600"]), ROLE, "").up();
    let mut process = process(&["tty"]);
    process.terminal = true;
    assert_eq!(running.exec(process).text(), "/dev/pts/0");
    running.stop();
}

fn pause_and_cleanup_work_without_new_syscalls(lab: &Lab) {
    let before = lab.leaks();
    let running = lab.start_by(&lab.config(&["sleep", "600"]), ROLE, "").up();
    let paths = skep_runtime::kernel::cgroup::Paths::find(&running.config.cgroup).unwrap();
    paths.freeze().unwrap();
    paths.thaw().unwrap();
    assert_eq!(running.stop().code, Some(137));
    assert_eq!(lab.leaks(), before);
}

mod sys {
    //! The filter is written by hand, so that it does not depend on the code under test.
    #![allow(unsafe_code)]

    /// From here on, system calls numbered `first` and above return `ENOSYS`, in this process and in everything it executes.
    pub(super) fn hide_calls_from(first: u32) {
        let op = |code: u32, jump_true, jump_false, operand| libc::sock_filter {
            code: code as u16,
            jt: jump_true,
            jf: jump_false,
            k: operand,
        };
        let program = [
            op(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0, 0),
            op(libc::BPF_JMP | libc::BPF_JGE | libc::BPF_K, 0, 1, first),
            op(libc::BPF_RET | libc::BPF_K, 0, 0, libc::SECCOMP_RET_ERRNO | libc::ENOSYS as u32),
            op(libc::BPF_RET | libc::BPF_K, 0, 0, libc::SECCOMP_RET_ALLOW),
        ];
        let program = libc::sock_fprog { len: program.len() as u16, filter: program.as_ptr().cast_mut() };
        // SAFETY: the program and its description outlive the call, which only reads them.
        let result = unsafe { libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &raw const program) };
        assert_eq!(result, 0, "{}", std::io::Error::last_os_error());
    }

    /// Whether the calls are missing in a thread that installed the filter; other threads are unaffected.
    pub(super) fn is_missing_after_hiding(first: u32) -> bool {
        let thread = std::thread::spawn(move || {
            hide_calls_from(first);
            // SAFETY: the call gets an invalid PID and no memory, so it fails with or without the filter.
            let result = unsafe { libc::syscall(libc::SYS_pidfd_open, -1, 0) };
            result == -1 && std::io::Error::last_os_error().raw_os_error() == Some(libc::ENOSYS)
        });
        thread.join().unwrap()
    }
}
