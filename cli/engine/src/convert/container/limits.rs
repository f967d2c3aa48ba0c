//! Validates a container's resource limits as Docker does, and converts them for the runtime.

use skep_common::limits;
use skep_common::procfs::processor_count;
use skep_runtime::config::{CgroupLimits, Limits};

use super::block;
use crate::docker::create::Resources;
use crate::docker::reject_if_set;
use crate::error::{Error, Result};

/// The limits of a new container. Zero always means no limit.
///
/// # Errors
/// [`crate::ErrorKind::BadArgument`] for invalid limits, [`crate::ErrorKind::NotSupported`] for unsupported ones.
pub(crate) fn parse_create_limits(resources: &Resources) -> Result<Limits> {
    reject_unsupported_limits(resources)?;
    validate_limits(resources)?;
    limits::check_cpus(resources.nano_cpus, processor_count())?;
    let mut requested_limits = to_runtime_limits(resources);
    requested_limits.cgroup.block_devices = block::parse_block_device_limits(resources)?;
    requested_limits.cgroup.memory_swappiness = requested_swappiness(resources);
    if requested_limits.nano_cpus.is_some()
        && (requested_limits.cgroup.cpu_quota.is_some() || requested_limits.cgroup.cpu_period.is_some())
    {
        return Err(Error::bad_argument("Conflicting options: Nano CPUs and CPU Period cannot both be set."));
    }
    limits::check_swap(requested_limits.cgroup.memory, requested_limits.cgroup.memory_swap)?;
    Ok(requested_limits)
}

/// Parses a container's updated limits; omitted ones are unchanged.
///
/// # Errors
/// Same errors as [`parse_create_limits`].
pub(crate) fn parse_update_limits(resources: &Resources) -> Result<Limits> {
    reject_unsupported_limits(resources)?;
    reject_if_set("DeviceRequests", &resources.device_requests)?;
    reject_if_set("MemorySwappiness", &requested_swappiness(resources))?;
    reject_if_set("OomKillDisable", &resources.oom_kill_disable)?;
    validate_limits(resources)?;
    // A PID limit of zero removes the limit.
    let mut limits = to_runtime_limits(resources);
    limits.cgroup.pids = resources.pids_limit.flatten().map(|limit| if limit > 0 { limit } else { -1 });
    limits.cgroup.block_devices = block::parse_block_device_limits(resources)?;
    Ok(limits)
}

/// The requested memory swappiness. Docker's client sends -1 for "unchanged".
fn requested_swappiness(resources: &Resources) -> Option<i64> {
    resources.memory_swappiness.flatten().filter(|value| *value != -1)
}

fn to_runtime_limits(resources: &Resources) -> Limits {
    let none_if_zero = |value: Option<i64>| value.filter(|value| *value != 0);
    let to_positive_u64 =
        |value: Option<i64>| value.and_then(|value| u64::try_from(value).ok()).filter(|value| *value != 0);
    let none_if_empty = |text: &Option<String>| text.clone().filter(|text| !text.is_empty());
    let cgroup = CgroupLimits {
        memory: none_if_zero(resources.memory),
        memory_reservation: none_if_zero(resources.memory_reservation),
        memory_swap: none_if_zero(resources.memory_swap),
        cpu_quota: none_if_zero(resources.cpu_quota),
        cpu_period: to_positive_u64(resources.cpu_period),
        cpu_rt_period: to_positive_u64(resources.cpu_realtime_period),
        cpu_rt_runtime: to_positive_u64(resources.cpu_realtime_runtime),
        cpu_shares: to_positive_u64(resources.cpu_shares),
        cpuset_cpus: none_if_empty(&resources.cpuset_cpus),
        cpuset_mems: none_if_empty(&resources.cpuset_mems),
        pids: none_if_zero(resources.pids_limit.flatten()),
        blkio_weight: resources.blkio_weight.filter(|weight| *weight != 0),
        oom_kill_disable: resources.oom_kill_disable.flatten().unwrap_or(false),
        ..CgroupLimits::default()
    };
    Limits { nano_cpus: none_if_zero(resources.nano_cpus), cgroup }
}

/// Rejects unsupported limits that are set. `KernelMemory` is ignored, as in Docker, since the kernel has dropped it.
fn reject_unsupported_limits(resources: &Resources) -> Result<()> {
    reject_if_set("KernelMemoryTCP", &resources.kernel_memory_tcp)?;
    reject_if_set("CpuCount", &resources.cpu_count)?;
    reject_if_set("CpuPercent", &resources.cpu_percent)?;
    reject_if_set("IOMaximumIOps", &resources.io_maximum_iops)?;
    reject_if_set("IOMaximumBandwidth", &resources.io_maximum_bandwidth)
}

fn validate_limits(resources: &Resources) -> Result<()> {
    let (realtime_period, realtime_runtime) =
        (resources.cpu_realtime_period, resources.cpu_realtime_runtime.unwrap_or(0));
    if realtime_period.is_some_and(|realtime_period| realtime_period != 0 && realtime_runtime > realtime_period) {
        return Err(Error::bad_argument("cpu real-time runtime cannot be higher than cpu real-time period"));
    }
    block::validate_blkio_weight(resources.blkio_weight.unwrap_or(0))?;
    limits::check_swappiness(requested_swappiness(resources))?;
    limits::check_memory(resources.memory)?;
    limits::check_reservation(resources.memory, resources.memory_reservation)?;
    limits::check_cpuset_cpus(resources.cpuset_cpus.as_deref(), &limits::online("cpu"))?;
    Ok(limits::check_cpuset_mems(resources.cpuset_mems.as_deref(), &limits::online("node"))?)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use skep_runtime::config::{BlockLimit, BlockLimitKind};

    use super::*;
    use crate::docker::create::ThrottleDevice;

    #[test]
    fn zero_resource_limit_means_unset_but_zero_pids_limit_on_update_means_unlimited() {
        let resources = Resources { memory: Some(0), pids_limit: Some(Some(0)), ..Resources::default() };
        assert_eq!(parse_create_limits(&resources).unwrap(), Limits::default());
        let unlimited = CgroupLimits { pids: Some(-1), ..CgroupLimits::default() };
        assert_eq!(parse_update_limits(&resources).unwrap(), Limits { nano_cpus: None, cgroup: unlimited });
    }

    #[test]
    fn kernel_memory_tcp_is_rejected_and_kernel_memory_is_ignored() {
        let resources = Resources { kernel_memory_tcp: Some(1), ..Resources::default() };
        assert_eq!(parse_create_limits(&resources).unwrap_err().to_string(), "KernelMemoryTCP is not supported: 1");
        let resources = Resources { kernel_memory: Some(1), ..Resources::default() };
        assert_eq!(parse_create_limits(&resources).unwrap(), Limits::default());
    }

    #[test]
    fn container_update_accepts_device_limits_and_rejects_oom_kill_disable() {
        let disk = ThrottleDevice { path: "/dev/sda".to_owned(), rate: 0 };
        let resources = Resources { blkio_device_read_bps: Some(Some(vec![disk])), ..Resources::default() };
        let changed = parse_update_limits(&resources).unwrap().cgroup.block_devices;
        assert_eq!(changed, [BlockLimit { device: "/dev/sda".into(), kind: BlockLimitKind::ReadBytes, value: 0 }]);
        let resources = Resources { oom_kill_disable: Some(Some(true)), ..Resources::default() };
        assert_eq!(parse_update_limits(&resources).unwrap_err().to_string(), "OomKillDisable is not supported: true");
    }

    #[test]
    fn out_of_range_swappiness_and_blkio_weight_are_rejected() {
        let swappiness =
            |value| parse_create_limits(&Resources { memory_swappiness: Some(Some(value)), ..Resources::default() });
        assert_eq!(swappiness(-1).unwrap(), Limits::default());
        assert_eq!(swappiness(0).unwrap().cgroup.memory_swappiness, Some(0));
        assert!(swappiness(101).unwrap_err().to_string().contains("range is 0-100"));
        assert!(parse_create_limits(&Resources { blkio_weight: Some(5), ..Resources::default() }).is_err());
    }
}
