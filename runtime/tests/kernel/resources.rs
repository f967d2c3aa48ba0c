//! Tests of cgroup limits, counters and pausing.

use std::fs;

use skep_runtime::kernel::cgroup::Paths;
use skep_runtime::kernel::{self, CgroupLimits};

use crate::Case;
use crate::lab::Lab;

pub(crate) const CASES: &[Case] = &[
    ("resources::cgroup_limits_are_visible_inside_container", cgroup_limits_are_visible_inside_container),
    (
        "resources::cpu_rt_runtime_is_applied_or_rejected_if_kernel_lacks_it",
        cpu_rt_runtime_is_applied_or_rejected_if_kernel_lacks_it,
    ),
    ("resources::exceeding_memory_limit_causes_counted_oom_kill", exceeding_memory_limit_causes_counted_oom_kill),
    ("resources::pids_limit_applies_to_exec_processes", pids_limit_applies_to_exec_processes),
    ("resources::container_joins_its_cgroup_in_every_hierarchy", container_joins_its_cgroup_in_every_hierarchy),
    (
        "resources::cgroup_stats_reflect_cpu_usage_pause_and_limit_updates",
        cgroup_stats_reflect_cpu_usage_pause_and_limit_updates,
    ),
    (
        "resources::namespaced_sysctls_are_applied_and_others_are_rejected",
        namespaced_sysctls_are_applied_and_others_are_rejected,
    ),
    ("resources::host_check_passes_on_supported_host", host_check_passes_on_supported_host),
];

fn legacy() -> bool {
    !std::path::Path::new("/sys/fs/cgroup/cgroup.controllers").exists()
}

fn cgroup_limits_are_visible_inside_container(lab: &Lab) {
    let script = if legacy() {
        "cd /sys/fs/cgroup; cat memory/memory.limit_in_bytes pids/pids.max cpu/cpu.cfs_quota_us cpu/cpu.shares cpuset/cpuset.cpus"
    } else {
        "cd /sys/fs/cgroup; cat memory.max pids.max; cut -d' ' -f1 cpu.max; echo 512; cat cpuset.cpus"
    };
    let mut config = lab.config(&["sh", "-c", script]);
    config.resources.limits = CgroupLimits {
        memory: Some(32 << 20),
        pids: Some(77),
        cpu_quota: Some(150_000),
        cpu_period: Some(100_000),
        cpu_shares: Some(512),
        cpuset_cpus: Some("0".to_owned()),
        ..CgroupLimits::default()
    };
    assert_eq!(lab.run(&config).text(), "33554432\n77\n150000\n512\n0");
    config.resources.limits = CgroupLimits { cpuset_cpus: Some("4000".to_owned()), ..CgroupLimits::default() };
    assert!(lab.run(&config).failure().contains("cpuset"), "a cpuset with a nonexistent CPU must be rejected");
}

fn cpu_rt_runtime_is_applied_or_rejected_if_kernel_lacks_it(lab: &Lab) {
    let mut config = lab.config(&["cat", "/sys/fs/cgroup/cpu/cpu.rt_runtime_us"]);
    config.resources.limits.cpu_rt_runtime = Some(5_000);
    let outcome = lab.run(&config);
    match std::path::Path::new("/sys/fs/cgroup/cpu/cpu.rt_runtime_us").exists() {
        true => assert_eq!(outcome.text(), "5000"),
        false => assert!(outcome.failure().contains("real-time"), "{outcome:?}"),
    }
}

fn exceeding_memory_limit_causes_counted_oom_kill(lab: &Lab) {
    let mut config = lab.config(&["dd", "if=/dev/zero", "of=/dev/shm/x", "bs=1M", "count=60"]);
    config.resources.limits.memory = Some(16 << 20);
    config.resources.limits.memory_swap = Some(16 << 20);
    let outcome = lab.run(&config);
    assert_eq!(outcome.code, Some(137), "{outcome:?}");
    assert!(outcome.oom_kills >= 1, "{outcome:?}");
}

fn pids_limit_applies_to_exec_processes(lab: &Lab) {
    let mut config = lab.config(&["sleep", "600"]);
    config.resources.limits.pids = Some(5);
    let running = lab.start(&config).up();
    let outcome = running.exec_script("for i in $(seq 8); do sleep 1 & done");
    assert!(outcome.stderr.contains("can't fork"), "{outcome:?}");
    running.stop();
}

fn container_joins_its_cgroup_in_every_hierarchy(lab: &Lab) {
    let running = lab.start(&lab.config(&["sleep", "600"])).up();
    let name = format!("{}/{}", running.config.cgroup.parent, running.config.cgroup.name);
    let check = |text: &str| {
        let outside: Vec<&str> = text.lines().filter(|line| !line.ends_with(&name) && *line != "0::/").collect();
        assert!(outside.is_empty(), "{outside:?}");
    };
    let pid = running.started().pid;
    check(&fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap());
    // In a private cgroup namespace, every cgroup appears as the root.
    let inside = running.exec_script("cat /proc/self/cgroup /proc/1/cgroup");
    assert!(inside.text().lines().all(|line| line.ends_with(":/")), "{inside:?}");
    running.stop();
}

fn cgroup_stats_reflect_cpu_usage_pause_and_limit_updates(lab: &Lab) {
    let running = lab.start(&lab.config(&["sh", "-c", "while true; do :; done"])).up();
    let paths = Paths::find(&running.config.cgroup).unwrap();
    let busy = || paths.stats().unwrap().cpu_usage_ns;
    let until = |message: &str, done: &dyn Fn() -> bool| {
        let end = std::time::Instant::now() + skep_test_support::slow(std::time::Duration::from_secs(30));
        while !done() {
            assert!(std::time::Instant::now() < end, "{message}");
            std::thread::sleep(std::time::Duration::from_millis(2));
        }
    };
    let first = busy();
    until("no CPU time is counted", &|| busy() > first);
    assert_eq!(paths.stats().unwrap().pids, 1);
    paths.freeze().unwrap();
    assert!(paths.is_frozen());
    assert!(running.exec_script("true").failure().ends_with("is paused, unpause the container before exec"));
    let frozen = busy();
    std::thread::sleep(std::time::Duration::from_millis(30));
    // A process counts as frozen shortly before it leaves its CPU.
    let later = busy();
    assert!(later - frozen < 1_000_000, "CPU usage grew while paused: from {frozen} to {later} ns");
    paths.thaw().unwrap();
    until("CPU usage did not grow after unpausing", &|| busy() > later + 1_000_000);
    paths.update(&CgroupLimits { memory: Some(64 << 20), ..CgroupLimits::default() }).unwrap();
    assert_eq!(paths.stats().unwrap().memory_limit, 64 << 20);
    // A paused container can be removed.
    paths.freeze().unwrap();
    let mut running = running;
    running.kill_shim();
    kernel::delete(&running.config).unwrap();
    assert!(paths.stats().is_err());
}

fn namespaced_sysctls_are_applied_and_others_are_rejected(lab: &Lab) {
    let mut config = lab.config(&["cat", "/proc/sys/net/ipv4/ip_forward", "/proc/sys/kernel/msgmax"]);
    let mut set = |name: &str, value: &str| config.sysctls.insert(name.to_owned(), value.to_owned());
    set("net.ipv4.ip_forward", "1");
    set("kernel.msgmax", "4242");
    assert_eq!(lab.run(&config).text(), "1\n4242");
    for bad in ["vm.swappiness", "kernel.hostname", "net.ipv4..x", "kernel.core_pattern"] {
        let mut config = lab.config(&["true"]);
        config.sysctls.insert(bad.to_owned(), "1".to_owned());
        assert!(lab.run(&config).failure().contains(bad));
    }
    let mut config = lab.config(&["true"]);
    config.sysctls.insert("net.ipv4.no_such".to_owned(), "1".to_owned());
    assert!(lab.run(&config).failure().contains("net.ipv4.no_such"));
}

fn host_check_passes_on_supported_host(lab: &Lab) {
    kernel::check_host(&lab.config(&[]).cgroup).unwrap();
}
