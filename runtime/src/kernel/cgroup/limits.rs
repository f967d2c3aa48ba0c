//! Writes resource limits to the files of cgroup v1 and v2.

use std::fs;
use std::io;
use std::path::Path;

use super::{CgroupLimits, KernelError, Paths, Result, block, cgroup_error, realtime, write_cgroup_file};

/// Applies the requested limits. A missing controller is an error only if a limit needs it.
pub(super) fn apply_resource_limits(paths: &Paths, limits: &CgroupLimits, warnings: &mut Vec<String>) -> Result<()> {
    realtime::apply_realtime_bandwidth(paths, limits.cpu_rt_runtime, limits.cpu_rt_period)?;
    match paths.version() {
        1 => apply_v1_limits(paths, limits, warnings)?,
        _ => apply_v2_limits(paths, limits, warnings)?,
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
    let memory_settings = [limits.memory, limits.memory_reservation, limits.memory_swappiness];
    if memory_settings.iter().any(Option::is_some) || limits.oom_kill_disable {
        apply_v1_memory_limits(&paths.require_controller_directory("memory", "a memory limit")?, limits, warnings)?;
    }
    if let Some(period) = limits.cpu_period {
        let cpu_dir = paths.require_controller_directory("cpu", "a CPU limit")?;
        write_cgroup_file(&cpu_dir.join("cpu.cfs_period_us"), &period.to_string())?;
    }
    if let Some(quota) = limits.cpu_quota {
        let cpu_dir = paths.require_controller_directory("cpu", "a CPU limit")?;
        write_cgroup_file(&cpu_dir.join("cpu.cfs_quota_us"), &quota.to_string())?;
    }
    if let Some(shares) = limits.cpu_shares {
        let cpu_dir = paths.require_controller_directory("cpu", "a CPU weight")?;
        write_cgroup_file(&cpu_dir.join("cpu.shares"), &shares.to_string())?;
    }
    apply_cpuset(paths, limits)?;
    if let Some(pids) = limits.pids {
        let directory = paths.require_controller_directory("pids", "a limit of processes")?;
        write_cgroup_file(&directory.join("pids.max"), &format_limit_or_max(pids))?;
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

fn apply_cpuset(paths: &Paths, limits: &CgroupLimits) -> Result<()> {
    if let Some(cpus) = &limits.cpuset_cpus {
        write_cgroup_file(&paths.require_controller_directory("cpuset", "a set of CPUs")?.join("cpuset.cpus"), cpus)?;
    }
    if let Some(nodes) = &limits.cpuset_mems {
        write_cgroup_file(
            &paths.require_controller_directory("cpuset", "a set of memory nodes")?.join("cpuset.mems"),
            nodes,
        )?;
    }
    Ok(())
}

fn apply_v2_limits(paths: &Paths, limits: &CgroupLimits, warnings: &mut Vec<String>) -> Result<()> {
    if let Some(memory) = limits.memory {
        let directory = paths.require_controller_directory("memory", "a memory limit")?;
        write_cgroup_file(&directory.join("memory.max"), &format_limit_or_max(memory))?;
        let swap_file = directory.join("memory.swap.max");
        match memory_plus_swap_limit(limits) {
            Some(memory_plus_swap) if swap_file.exists() => {
                let swap_limit = if memory_plus_swap < 0 { -1 } else { (memory_plus_swap - memory).max(0) };
                write_cgroup_file(&swap_file, &format_limit_or_max(swap_limit))?;
            }
            Some(_) if limits.memory_swap.is_some_and(|swap_limit| swap_limit > 0) => {
                warnings.push("the kernel does not support swap limits: memory limited without swap".to_owned());
            }
            _ => {}
        }
    }
    if let Some(reservation) = limits.memory_reservation {
        let directory = paths.require_controller_directory("memory", "a memory reservation")?;
        write_cgroup_file(&directory.join("memory.low"), &format_limit_or_max(reservation))?;
    }
    let unsupported_flags =
        [("oom-kill-disable", limits.oom_kill_disable), ("memory-swappiness", limits.memory_swappiness.is_some())];
    for (flag, _) in unsupported_flags.into_iter().filter(|(_, is_set)| *is_set) {
        warnings.push(format!("cgroup version 2 does not support --{flag}: discarded"));
    }
    if limits.cpu_quota.is_some() || limits.cpu_period.is_some() {
        let directory = paths.require_controller_directory("cpu", "a CPU limit")?;
        let quota = limits.cpu_quota.map_or_else(|| "max".to_owned(), format_limit_or_max);
        let period = limits.cpu_period.unwrap_or(100_000);
        write_cgroup_file(&directory.join("cpu.max"), &format!("{quota} {period}"))?;
    }
    if let Some(shares) = limits.cpu_shares.filter(|shares| *shares > 0) {
        let directory = paths.require_controller_directory("cpu", "a CPU weight")?;
        write_cgroup_file(&directory.join("cpu.weight"), &weight_of_shares(shares).to_string())?;
    }
    apply_cpuset(paths, limits)?;
    if let Some(pids) = limits.pids {
        let directory = paths.require_controller_directory("pids", "a limit of processes")?;
        write_cgroup_file(&directory.join("pids.max"), &format_limit_or_max(pids))?;
    }
    Ok(())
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
    let text = fs::read_to_string(path).unwrap_or_default();
    match text.trim() {
        "max" => u64::MAX,
        number => number.parse().unwrap_or(0),
    }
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
