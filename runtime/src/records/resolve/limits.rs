//! Validates and resolves memory, CPU, process and storage limits.
//!
//! A container's resource limits are resolved at every start and by the `update` command. The `create` command also resolves them, only to
//! reject invalid values early.

use std::collections::BTreeMap;

use skep_common::{human, limits};

use crate::error::{Error, Result};
use crate::kernel::{CgroupLimits, Resources};
use crate::records::config::Limits;

/// The period used to convert a CPU count to a quota, in microseconds.
const CPU_PERIOD: u64 = 100_000;

/// Validates the requested limits and converts them to kernel settings.
///
/// # Errors
/// A value is out of its range, or two contradict each other.
pub(crate) fn resolve_resource_limits(
    requested_limits: &Limits,
    device_rules: &[String],
    cpus: usize,
) -> Result<Resources> {
    let invalid_config = |message: String| Err(Error::InvalidConfig(message));
    let to_config_error = |error: limits::LimitError| Error::InvalidConfig(error.to_string());
    let cgroup_limits = &requested_limits.cgroup;
    let memory = cgroup_limits.memory.filter(|bytes| *bytes != 0);
    let memory_swap = cgroup_limits.memory_swap.filter(|bytes| *bytes != 0);
    limits::check_memory(memory).map_err(to_config_error)?;
    limits::check_reservation(memory, cgroup_limits.memory_reservation).map_err(to_config_error)?;
    limits::check_swap(memory, memory_swap).map_err(to_config_error)?;
    let memory_swap = memory_swap.or(memory.map(|memory| memory.saturating_mul(2)));
    let (mut cpu_quota, mut cpu_period) = (cgroup_limits.cpu_quota, cgroup_limits.cpu_period);
    if let Some(cpu_nanos) = requested_limits.nano_cpus.filter(|cpu_nanos| *cpu_nanos != 0) {
        if cpu_quota.is_some() || cpu_period.is_some() {
            return invalid_config(
                "Conflicting options: Nano CPUs and CPU Period or Quota cannot both be set".to_owned(),
            );
        }
        limits::check_cpus(Some(cpu_nanos), cpus).map_err(to_config_error)?;
        cpu_period = Some(CPU_PERIOD);
        cpu_quota = Some(cpu_nanos * CPU_PERIOD as i64 / limits::NANO_CPUS_PER_CPU);
    }
    let limits = CgroupLimits {
        memory,
        memory_reservation: cgroup_limits.memory_reservation.filter(|bytes| *bytes != 0),
        memory_swap,
        cpu_quota,
        cpu_period,
        cpu_rt_runtime: cgroup_limits.cpu_rt_runtime,
        cpu_rt_period: cgroup_limits.cpu_rt_period,
        cpu_shares: cgroup_limits.cpu_shares.filter(|shares| *shares != 0),
        cpuset_cpus: cgroup_limits.cpuset_cpus.clone().filter(|cpus| !cpus.is_empty()),
        cpuset_mems: cgroup_limits.cpuset_mems.clone().filter(|nodes| !nodes.is_empty()),
        pids: cgroup_limits.pids.filter(|pids| *pids != 0),
        blkio_weight: cgroup_limits.blkio_weight.filter(|weight| *weight != 0),
        block_devices: cgroup_limits.block_devices.clone(),
        memory_swappiness: cgroup_limits.memory_swappiness,
        oom_kill_disable: cgroup_limits.oom_kill_disable,
    };
    Ok(Resources { limits, device_rules: device_rules.to_vec() })
}

/// The size limit of the container's writable layer, from `--storage-opt`.
///
/// # Errors
/// An option is unknown, or the size is invalid.
pub(crate) fn storage_size_limit(options: &BTreeMap<String, String>) -> Result<Option<u64>> {
    let mut limit_bytes = None;
    for (name, value) in options {
        if !name.eq_ignore_ascii_case("size") {
            return Err(Error::InvalidConfig(format!("unknown option {name}: --storage-opt only supports size=…")));
        }
        let size = human::parse_binary_size(value).map_err(|error| Error::InvalidConfig(error.to_string()))?;
        limit_bytes = u64::try_from(size).ok().filter(|limit_bytes| *limit_bytes != 0);
    }
    Ok(limit_bytes)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
mod tests {
    use super::{resolve_resource_limits, storage_size_limit};
    use crate::kernel::CgroupLimits;
    use crate::records::config::Limits;

    #[test]
    fn storage_opt_accepts_only_size() {
        let options = |name: &str, value: &str| [(name.to_owned(), value.to_owned())].into();
        assert_eq!(storage_size_limit(&options("size", "10m")).unwrap(), Some(10 << 20));
        assert_eq!(storage_size_limit(&options("size", "0")).unwrap(), None);
        assert!(storage_size_limit(&options("size", "much")).is_err());
        let refusal = storage_size_limit(&options("dm.basesize", "1g")).unwrap_err().to_string();
        assert!(refusal.starts_with("unknown option dm.basesize"), "{refusal}");
    }

    #[test]
    fn resource_limits_are_validated_and_converted_to_cgroup_values() {
        let limits = |nano_cpus: Option<i64>, cgroup: CgroupLimits| {
            resolve_resource_limits(&Limits { nano_cpus, cgroup }, &[], 2).map(|resources| resources.limits)
        };
        let none = CgroupLimits::default();
        let memory = |bytes: i64| CgroupLimits { memory: Some(bytes), ..CgroupLimits::default() };
        let resolved = limits(Some(1_500_000_000), memory(64 << 20)).unwrap();
        assert_eq!((resolved.memory, resolved.memory_swap), (Some(64 << 20), Some(128 << 20)));
        assert_eq!((resolved.cpu_quota, resolved.cpu_period), (Some(150_000), Some(100_000)));
        let quota = CgroupLimits { cpu_quota: Some(150_000), ..none.clone() };
        assert!(limits(Some(1_500_000_000), quota).unwrap_err().to_string().starts_with("Conflicting options"));
        assert_eq!(limits(None, memory(1024)).unwrap_err().to_string(), "Minimum memory limit allowed is 6MB");
        let error = limits(Some(3_000_000_000), none.clone()).unwrap_err().to_string();
        assert!(error.contains("only 2 CPUs available"), "{error}");
        assert!(limits(None, CgroupLimits { memory_swap: Some(1 << 30), ..none }).is_err());
    }
}
