//! Sets resource limits: with libcgroups in cgroup v2, and directly in v1, where libcgroups would also change the device rules.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use libcgroups::common::{CgroupManager, ControllerOpt};
use libcgroups::v2::manager::Manager;
use oci_spec::runtime::{LinuxCpu, LinuxMemory, LinuxPids, LinuxResources};
use tracing::subscriber::NoSubscriber;

use super::{CgroupLimits, KernelError, Paths, Result, block, cgroup_error, realtime, write_cgroup_file};

/// Applies the requested limits. A missing controller is an error only if a limit needs it.
pub(super) fn apply_resource_limits(paths: &Paths, limits: &CgroupLimits, warnings: &mut Vec<String>) -> Result<()> {
    realtime::apply_realtime_bandwidth(paths, limits.cpu_rt_runtime, limits.cpu_rt_period)?;
    let has_memory_v1_setting = paths.version() == 1 && (limits.memory_swappiness.is_some() || limits.oom_kill_disable);
    let needs = [
        ("memory", "a memory limit", limits.memory.is_some() || has_memory_v1_setting),
        ("memory", "a memory reservation", limits.memory_reservation.is_some()),
        ("cpu", "a CPU limit", limits.cpu_quota.is_some() || limits.cpu_period.is_some()),
        ("cpu", "a CPU weight", limits.cpu_shares.is_some()),
        ("cpuset", "a set of CPUs", limits.cpuset_cpus.is_some()),
        ("cpuset", "a set of memory nodes", limits.cpuset_mems.is_some()),
        ("pids", "a limit of processes", limits.pids.is_some()),
    ];
    // In cgroup v2, all controllers have the same directory.
    let mut directory = None;
    for (controller, feature, _) in needs.into_iter().filter(|(.., is_needed)| *is_needed) {
        directory = Some(paths.require_controller_directory(controller, feature)?);
    }
    match paths.version() {
        1 => apply_v1_limits(paths, limits, warnings)?,
        _ => apply_v2_limits(directory.as_deref(), limits, warnings)?,
    }
    block::apply_block_io_limits(paths, limits.blkio_weight, &limits.block_devices, warnings)
}

/// The memory plus swap limit. As in Docker, it defaults to twice the memory limit.
pub(super) fn memory_plus_swap_limit(limits: &CgroupLimits) -> Option<i64> {
    match (limits.memory_swap, limits.memory) {
        (Some(swap), _) if swap != 0 => Some(swap),
        (_, Some(memory)) if memory > 0 => Some(memory.saturating_mul(2)),
        _ => None,
    }
}

fn apply_v1_limits(paths: &Paths, limits: &CgroupLimits, warnings: &mut Vec<String>) -> Result<()> {
    if let Some(directory) = paths.controller_directory("memory") {
        apply_v1_memory_limits(&directory, limits, warnings)?;
    }
    for (controller, file, value) in [
        ("cpu", "cpu.cfs_period_us", limits.cpu_period.map(|period| period.to_string())),
        ("cpu", "cpu.cfs_quota_us", limits.cpu_quota.map(|quota| quota.to_string())),
        ("cpu", "cpu.shares", limits.cpu_shares.map(|shares| shares.to_string())),
        ("cpuset", "cpuset.cpus", limits.cpuset_cpus.clone()),
        ("cpuset", "cpuset.mems", limits.cpuset_mems.clone()),
        ("pids", "pids.max", limits.pids.map(format_limit_or_max)),
    ] {
        if let Some((value, directory)) = value.zip(paths.controller_directory(controller)) {
            write_cgroup_file(&directory.join(file), &value)?;
        }
    }
    Ok(())
}

fn apply_v1_memory_limits(directory: &Path, limits: &CgroupLimits, warnings: &mut Vec<String>) -> Result<()> {
    let limit = directory.join("memory.limit_in_bytes");
    let memsw_file = directory.join("memory.memsw.limit_in_bytes");
    if let Some(memory) = limits.memory {
        let memsw_limit = memory_plus_swap_limit(limits).filter(|_| memsw_file.exists());
        if memsw_limit.is_none() && limits.memory_swap.is_some_and(|memsw_limit| memsw_limit != 0 && memsw_limit != -1)
        {
            warnings.push("the kernel does not support swap limits: memory limited without swap".to_owned());
        }
        // Order the writes so that the memory limit never exceeds memory plus swap, even temporarily.
        let is_increase = memsw_limit.is_some_and(|memsw_limit| {
            let current_limit: u64 = read_number(&memsw_file);
            memsw_limit < 0 || memsw_limit as u64 > current_limit
        });
        if let (Some(memsw_limit), true) = (memsw_limit, is_increase) {
            write_cgroup_file(&memsw_file, &memsw_limit.to_string())?;
        }
        write_cgroup_file(&limit, &memory.to_string())?;
        if let (Some(memsw_limit), false) = (memsw_limit, is_increase) {
            write_cgroup_file(&memsw_file, &memsw_limit.to_string())?;
        }
    }
    if let Some(reservation) = limits.memory_reservation {
        write_cgroup_file(&directory.join("memory.soft_limit_in_bytes"), &reservation.to_string())?;
    }
    if let Some(swappiness) = limits.memory_swappiness {
        write_cgroup_file(&directory.join("memory.swappiness"), &swappiness.to_string())?;
    }
    if limits.oom_kill_disable {
        write_cgroup_file(&directory.join("memory.oom_control"), "1")?;
    }
    Ok(())
}

/// `directory` is `None` if no limit needs a controller.
fn apply_v2_limits(directory: Option<&Path>, limits: &CgroupLimits, warnings: &mut Vec<String>) -> Result<()> {
    let unsupported_flags =
        [("oom-kill-disable", limits.oom_kill_disable), ("memory-swappiness", limits.memory_swappiness.is_some())];
    for (flag, _) in unsupported_flags.into_iter().filter(|(_, is_set)| *is_set) {
        warnings.push(format!("cgroup version 2 does not support --{flag}: discarded"));
    }
    let Some(directory) = directory else { return Ok(()) };
    // libcgroups knows only -1 for "unlimited".
    let to_limit = |value: i64| if value == i64::MAX { -1 } else { value.max(-1) };
    let mut memory = LinuxMemory::default();
    memory.set_limit(limits.memory.map(to_limit)).set_reservation(limits.memory_reservation.map(to_limit));
    if limits.memory.is_some() && directory.join("memory.swap.max").exists() {
        memory.set_swap(memory_plus_swap_limit(limits).map(to_limit));
    } else if limits.memory.is_some() && limits.memory_swap.is_some_and(|swap_limit| swap_limit > 0) {
        warnings.push("the kernel does not support swap limits: memory limited without swap".to_owned());
    }
    let mut cpu = LinuxCpu::default();
    cpu.set_quota(limits.cpu_quota.map(to_limit)).set_period(limits.cpu_period).set_shares(limits.cpu_shares);
    cpu.set_cpus(limits.cpuset_cpus.clone()).set_mems(limits.cpuset_mems.clone());
    let pids = limits.pids.map(|limit| *LinuxPids::default().set_limit(to_limit(limit)));
    let mut resources = LinuxResources::default();
    resources.set_memory(Some(memory)).set_cpu(Some(cpu)).set_pids(pids);
    let options =
        ControllerOpt { resources: &resources, disable_oom_killer: false, oom_score_adj: None, freezer_state: None };
    let apply = || Manager::new(directory.to_owned(), PathBuf::new()).and_then(|manager| manager.apply(&options));
    // libcgroups warns about each controller that it does not know, such as rdma.
    let result = tracing::subscriber::with_default(NoSubscriber::default(), apply);
    // libcgroups' message already includes its causes.
    result.map_err(|error| cgroup_error("set the limits of", directory)(io::Error::other(error.to_string())))
}

/// Converts v1 shares (2 to 262144) to a v2 weight (1 to 10000) as runc does: on a curve through the minimum, the
/// maximum and the defaults, so that requesting the default shares does not give less than other containers get.
pub(super) fn weight_of_shares(shares: u64) -> u64 {
    let log2_shares = (shares.clamp(2, 262_144) as f64).log2();
    let exponent = (log2_shares * log2_shares + 125.0 * log2_shares) / 612.0 - 7.0 / 34.0;
    10_f64.powf(exponent).ceil().clamp(1.0, 10_000.0) as u64
}

fn format_limit_or_max(value: i64) -> String {
    if value < 0 || value == i64::MAX { "max".to_owned() } else { value.to_string() }
}

pub(super) fn read_number(path: &Path) -> u64 {
    libcgroups::stats::parse_single_value(path).unwrap_or(0)
}

/// Fills an empty cpuset with its parent's CPUs and memory nodes. In cgroup v1 a new cpuset is empty, and no process can join it until it
/// is filled.
pub(super) fn inherit_cpuset(directory: &Path) -> Result<()> {
    let Some(parent) = directory.parent() else {
        return Ok(());
    };
    for file in ["cpuset.cpus", "cpuset.mems"] {
        let child_file = directory.join(file);
        let current_value = fs::read_to_string(&child_file).map_err(cgroup_error("read", &child_file))?;
        if current_value.trim().is_empty() {
            let parent_file = parent.join(file);
            let value = fs::read_to_string(&parent_file).map_err(cgroup_error("read", &parent_file))?;
            write_cgroup_file(&child_file, value.trim())?;
        }
    }
    Ok(())
}

/// Cgroup v2: enables the controllers for the children of `directory`.
///
/// The kernel forbids enabling controllers for the children of a cgroup that contains processes, except in the host's root cgroup. When
/// skep runs inside a container, the root of its cgroup namespace is an ordinary cgroup, so the processes there are moved to a child
/// cgroup.
pub(super) fn enable_subtree_controllers(directory: &Path, controllers: &[String], is_root: bool) -> Result<()> {
    let file = directory.join("cgroup.subtree_control");
    let enabled_controllers = fs::read_to_string(&file).map_err(cgroup_error("read", &file))?;
    let available_path = directory.join("cgroup.controllers");
    let available = fs::read_to_string(&available_path).map_err(cgroup_error("read", &available_path))?;
    const USED: [&str; 7] = ["cpu", "cpuset", "memory", "pids", "io", "hugetlb", "rdma"];
    let missing_controllers: Vec<String> = controllers
        .iter()
        .filter(|name| USED.contains(&name.as_str()))
        .filter(|name| available.split_whitespace().any(|available| available == *name))
        .filter(|name| !enabled_controllers.split_whitespace().any(|controller| controller == *name))
        .map(|name| format!("+{name}"))
        .collect();
    if missing_controllers.is_empty() {
        return Ok(());
    }
    match write_cgroup_file(&file, &missing_controllers.join(" ")) {
        Err(KernelError::Cgroup { source, .. }) if is_root && is_cgroup_busy_error(&source) => {
            move_processes_to_leaf(directory)?;
            write_cgroup_file(&file, &missing_controllers.join(" "))
        }
        other_result => other_result,
    }
}

fn is_cgroup_busy_error(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EBUSY | libc::EOPNOTSUPP))
}

fn move_processes_to_leaf(directory: &Path) -> Result<()> {
    let leaf_cgroup = directory.join("init");
    match fs::create_dir(&leaf_cgroup) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
            return Err(cgroup_error("create", &leaf_cgroup)(error));
        }
        _ => {}
    }
    let (source_procs, leaf_procs) = (directory.join("cgroup.procs"), leaf_cgroup.join("cgroup.procs"));
    let pid_list = fs::read_to_string(&source_procs).map_err(cgroup_error("read", &source_procs))?;
    for pid in pid_list.lines() {
        match write_cgroup_file(&leaf_procs, pid) {
            Err(KernelError::Cgroup { source, .. }) if source.raw_os_error() == Some(libc::ESRCH) => {}
            move_result => move_result?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Ordinary files stand in for the cgroup, so that this also runs on a host with cgroup v1.
    #[test]
    fn cgroup_v2_limits_are_written_in_the_units_of_the_kernel() -> std::result::Result<(), Box<dyn std::error::Error>>
    {
        let limits = CgroupLimits {
            memory: Some(100),
            memory_swap: Some(150),
            memory_reservation: Some(40),
            cpu_quota: Some(5000),
            cpu_period: Some(10_000),
            cpu_shares: Some(200),
            cpuset_cpus: Some("1".to_owned()),
            pids: Some(i64::MAX),
            ..CgroupLimits::default()
        };
        let files = [
            ("memory.swap.max", "50"),
            ("memory.max", "100"),
            ("memory.low", "40"),
            ("cpu.max", "5000 10000"),
            ("cpu.weight", "29"),
            ("cpuset.cpus", "1"),
            ("pids.max", "max"),
            ("cgroup.controllers", ""),
        ];
        // The second kernel has no swap accounting.
        for (files, warning_count) in [(&files[..], 0), (&files[1..], 1)] {
            let (directory, mut warnings) = (tempfile::tempdir()?, Vec::new());
            files.iter().try_for_each(|(name, _)| fs::write(directory.path().join(name), ""))?;
            apply_v2_limits(Some(directory.path()), &limits, &mut warnings)?;
            for (name, value) in files {
                assert_eq!(fs::read_to_string(directory.path().join(name))?, *value, "{name}");
            }
            assert_eq!(warnings.len(), warning_count);
        }
        Ok(())
    }

    #[test]
    fn cpu_shares_map_to_full_cgroup_v2_weight_range() {
        assert_eq!(weight_of_shares(0), 1);
        assert_eq!(weight_of_shares(2), 1);
        assert_eq!(weight_of_shares(200), 29);
        assert_eq!(weight_of_shares(1024), 100);
        assert_eq!(weight_of_shares(262_144), 10_000);
        assert_eq!(weight_of_shares(u64::MAX), 10_000);
    }

    #[test]
    fn memory_swap_limit_defaults_to_twice_the_memory_limit() {
        let swap_limit = |memory, memory_swap| {
            memory_plus_swap_limit(&CgroupLimits { memory, memory_swap, ..CgroupLimits::default() })
        };
        assert_eq!(swap_limit(Some(100), None), Some(200));
        assert_eq!(swap_limit(Some(100), Some(0)), Some(200));
        assert_eq!(swap_limit(Some(100), Some(-1)), Some(-1));
        assert_eq!(swap_limit(Some(100), Some(150)), Some(150));
        assert_eq!(swap_limit(None, None), None);
    }
}
