//! Fault tests: killed shims, vanished containers and their leftovers.

use std::fs;

use skep_runtime::kernel;

use crate::Case;
use crate::lab::{Lab, process, wait_for};
use crate::roles::Started;

pub(crate) const CASES: &[Case] = &[
    ("faults::failed_start_leaks_no_mounts_cgroups_or_processes", failed_start_leaks_no_mounts_cgroups_or_processes),
    ("faults::delete_cleans_up_container_of_killed_shim", delete_cleans_up_container_of_killed_shim),
    ("faults::next_start_cleans_up_container_of_killed_shim", next_start_cleans_up_container_of_killed_shim),
    ("faults::container_delete_is_idempotent", container_delete_is_idempotent),
    ("faults::exec_is_rejected_after_container_exit_or_pid_reuse", exec_is_rejected_after_container_exit_or_pid_reuse),
    (
        "faults::all_container_processes_are_killed_in_host_pid_namespace",
        all_container_processes_are_killed_in_host_pid_namespace,
    ),
    ("faults::create_fails_if_caller_is_in_host_mount_namespace", create_fails_if_caller_is_in_host_mount_namespace),
    ("faults::corrupt_seccomp_filter_cache_is_rebuilt", corrupt_seccomp_filter_cache_is_rebuilt),
];

fn failed_start_leaks_no_mounts_cgroups_or_processes(lab: &Lab) {
    let before = lab.leaks();
    for program in ["nosuch", "/etc"] {
        lab.run(&lab.config(&[program])).failure();
    }
    let mut config = lab.config(&["true"]);
    config.process.user.spec = "nobody-here".to_owned();
    lab.run(&config).failure();
    let mut config = lab.config(&["true"]);
    config.rootfs.lower = vec!["no-such-layer".to_owned()];
    lab.run(&config).failure();
    assert_eq!(lab.leaks(), before);
}

fn alive(pid: i32) -> bool {
    kernel::start_ticks(pid).is_some()
}

fn delete_cleans_up_container_of_killed_shim(lab: &Lab) {
    let before = lab.leaks();
    let mut running = lab.start(&lab.config(&["sh", "-c", "sleep 600 & sleep 600"])).up();
    let pid = running.started().pid;
    running.kill_shim();
    assert!(alive(pid), "the container must outlive its shim");
    assert_ne!(lab.leaks(), before);
    kernel::delete(&running.config).unwrap();
    assert!(!alive(pid));
    assert_eq!(lab.leaks(), before);
}

fn next_start_cleans_up_container_of_killed_shim(lab: &Lab) {
    let before = lab.leaks();
    let mut config = lab.config(&["sleep", "600"]);
    let mut running = lab.start(&config).up();
    let pid = running.started().pid;
    running.kill_shim();
    config.process = process(&["echo", "second"]);
    assert_eq!(lab.run(&config).text(), "second");
    assert!(!alive(pid), "the process of the first start is still running");
    assert_eq!(lab.leaks(), before);
}

fn container_delete_is_idempotent(lab: &Lab) {
    let config = lab.config(&["true"]);
    kernel::delete(&config).unwrap();
    assert_eq!(lab.run(&config).code, Some(0));
    kernel::delete(&config).unwrap();
    kernel::delete(&config).unwrap();
}

fn exec_is_rejected_after_container_exit_or_pid_reuse(lab: &Lab) {
    let running = lab.start(&lab.config(&["sleep", "600"])).up();
    let started = running.started();
    let request = |started: Started| crate::roles::ExecRequest {
        container: running.config.clone(),
        started,
        process: process(&["true"]),
        privileged: false,
        input: String::new(),
    };
    let message = format!("container {} is not running", running.config.id);
    // Simulate an unrelated process that has reused the PID.
    let recycled = Started { start_time: started.start_time + 1, ..started };
    assert_eq!(running.exec_request(&request(recycled)).failure(), message);
    kernel::kill_all(&running.config, 9).unwrap();
    wait_for("the container to exit", || (!alive(started.pid)).then_some(()));
    assert_eq!(running.exec_request(&request(started)).failure(), message);
    running.finish();
}

fn all_container_processes_are_killed_in_host_pid_namespace(lab: &Lab) {
    let mut config = lab.config(&["sh", "-c", "setsid sleep 600 & setsid sleep 600 & sleep 600"]);
    config.namespaces.pid = kernel::Namespace::Host;
    let running = lab.start(&config).up();
    let paths = kernel::cgroup::Paths::find(&config.cgroup).unwrap();
    wait_for("the container's three processes", || (paths.processes().unwrap().len() >= 3).then_some(()));
    let pids = paths.processes().unwrap();
    assert_eq!(running.stop().code, Some(137));
    for pid in pids {
        assert!(!alive(pid));
    }
    assert!(kernel::kill_all(&config, 9).is_ok());
    assert!(kernel::kill_all(&config, 4000).is_err());
}

fn create_fails_if_caller_is_in_host_mount_namespace(lab: &Lab) {
    // The test process is in the host's mount namespace and has threads.
    let config = lab.config(&["true"]);
    let stdio = kernel::Stdio::Terminal;
    let error = kernel::create(&config, lab.directory.path(), stdio).unwrap_err();
    assert!(error.to_string().contains("mount namespace"), "{error}");
}

fn corrupt_seccomp_filter_cache_is_rebuilt(lab: &Lab) {
    assert_eq!(lab.script("true").code, Some(0));
    let files: Vec<_> = fs::read_dir(lab.path("run/filters")).unwrap().map(|entry| entry.unwrap().path()).collect();
    assert!(!files.is_empty());
    for file in &files {
        fs::write(file, "nonsense").unwrap();
    }
    let seccomp = "grep ^Seccomp: /proc/self/status";
    assert_eq!(lab.script(seccomp).text(), "Seccomp:\t2");
    assert!(files.iter().any(|file| fs::read(file).unwrap() != b"nonsense"));
}
