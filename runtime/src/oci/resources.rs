//! Applies a bundle's `linux.resources` as cgroup limits and device rules.

use std::io::ErrorKind;

use oci_spec::runtime::{
    LinuxBlockIo, LinuxCpu, LinuxDeviceCgroup, LinuxDeviceType, LinuxMemory, LinuxNetwork, LinuxResources,
    LinuxThrottleDevice,
};
use serde_json::Value;

use super::error::{Error, Result};
use crate::kernel::cgroup::systemd::{self, Property};
use crate::kernel::cgroup::{Paths, Rule, default_rules};
use crate::kernel::{BlockLimitKind, CgroupLimits, KernelError};

/// A controller setting: its value, its v1 and v2 files (if any), and its description.
#[derive(Debug, PartialEq, Eq)]
struct CgroupSetting {
    controller: String,
    files: [String; 2],
    value: String,
    name: &'static str,
    /// Whether a missing file is tolerated, because older kernels may lack the setting.
    optional: bool,
}

impl CgroupSetting {
    fn new(controller: &str, files: [&str; 2], value: impl ToString, name: &'static str) -> Self {
        let (controller, files) = (controller.to_owned(), files.map(str::to_owned));
        Self { controller, files, value: value.to_string(), name, optional: false }
    }

    fn write_to_cgroup(&self, cgroups: &Paths) -> Result<()> {
        match cgroups.write_controller_file(&self.controller, &self.files, &self.value, self.name) {
            Err(KernelError::Cgroup { source, .. }) if self.optional && source.kind() == ErrorKind::NotFound => Ok(()),
            write_result => Ok(write_result?),
        }
    }
}

/// The name of the `cpu.idle` setting, with which a container only runs when others are idle.
const IDLE: &str = "idle scheduling";

/// All requested limits.
#[derive(Debug, Default, PartialEq, Eq)]
struct RequestedLimits {
    limits: CgroupLimits,
    /// Block limits: device (`8:0`), kind and value.
    block: Vec<(String, BlockLimitKind, u64)>,
    settings: Vec<CgroupSetting>,
}

/// Applies `resources` as cgroup limits.
pub(super) fn apply_limits(cgroups: &Paths, resources: &LinuxResources, warnings: &mut Vec<String>) -> Result<()> {
    let requested_limits = convert_resources(resources, warnings)?;
    // An idle cgroup has no CPU shares, so `cpu.idle` is written before them.
    let (idle_settings, other_settings): (Vec<&CgroupSetting>, Vec<&CgroupSetting>) =
        requested_limits.settings.iter().partition(|setting| setting.name == IDLE);
    idle_settings.into_iter().try_for_each(|setting| setting.write_to_cgroup(cgroups))?;
    cgroups.apply_limits(&requested_limits.limits, warnings)?;
    for (device, kind, value) in &requested_limits.block {
        cgroups.limit_block_device(device, (*kind, *value), warnings)?;
    }
    other_settings.into_iter().try_for_each(|setting| setting.write_to_cgroup(cgroups))
}

/// Rejects a memory limit below the current usage, if `checkBeforeUpdate` is set: it would cause an OOM kill.
pub(super) fn reject_limit_below_usage(cgroups: &Paths, resources: &LinuxResources) -> Result<()> {
    let memory = resources.memory().as_ref().filter(|memory| memory.check_before_update() == Some(true));
    let Some(limit) = memory.and_then(|memory| u64::try_from(memory.limit()?).ok()).filter(|limit| *limit != 0) else {
        return Ok(());
    };
    let used_bytes = cgroups.stats()?.memory_usage;
    match used_bytes > limit {
        true => Err(Error::Invalid(format!("the memory limit {limit} is below the {used_bytes} bytes that are used"))),
        false => Ok(()),
    }
}

/// Applies the device rules, always allowing the default devices.
pub(super) fn restrict_devices(cgroups: &Paths, resources: Option<&LinuxResources>) -> Result<()> {
    Ok(cgroups.restrict_devices(&all_device_rules(resources)?)?)
}

fn all_device_rules(resources: Option<&LinuxResources>) -> Result<Vec<Rule>> {
    let mut rules = Vec::new();
    for rule in resources.and_then(|resources| resources.devices().as_deref()).unwrap_or_default() {
        rules.extend(convert_device_rule(rule)?);
    }
    rules.extend(default_rules()?);
    Ok(rules)
}

/// The same limits as systemd unit properties: when systemd manages the cgroups, it reapplies them on reload.
pub(super) fn systemd_properties(cgroups: &Paths, resources: Option<&LinuxResources>) -> Result<Vec<Property>> {
    // Warnings are reported when the limits are applied.
    let limits = resources
        .map(|resources| convert_resources(resources, &mut Vec::new()))
        .transpose()?
        .unwrap_or_default()
        .limits;
    let mut properties = systemd::limits_to_unit_properties(cgroups.version(), &limits);
    properties.extend(systemd::device_rules_to_unit_properties(cgroups.version(), &all_device_rules(resources)?));
    Ok(properties)
}

fn convert_device_rule(device_rule: &LinuxDeviceCgroup) -> Result<Vec<Rule>> {
    let to_device_number = |number: Option<i64>| number.and_then(|number| u32::try_from(number).ok());
    let (major, minor) = (to_device_number(device_rule.major()), to_device_number(device_rule.minor()));
    let access = device_rule.access().clone().filter(|access| !access.is_empty()).unwrap_or_else(|| "rwm".to_owned());
    if !access.chars().all(|letter| "rwm".contains(letter)) {
        return Err(Error::Invalid(format!("invalid device access {access:?}")));
    }
    let rule_for_kind = |kind| Rule { allow: device_rule.allow(), kind, major, minor, access: access.clone() };
    let matches_all = major.is_none() && minor.is_none() && "rwm".chars().all(|letter| access.contains(letter));
    Ok(match device_rule.typ().unwrap_or(LinuxDeviceType::A) {
        LinuxDeviceType::A if matches_all => vec![rule_for_kind('a')],
        LinuxDeviceType::A => vec![rule_for_kind('b'), rule_for_kind('c')],
        LinuxDeviceType::B => vec![rule_for_kind('b')],
        LinuxDeviceType::C | LinuxDeviceType::U => vec![rule_for_kind('c')],
        LinuxDeviceType::P => return Err(Error::Invalid("a device rule cannot have the type FIFO".to_owned())),
    })
}

/// Converts the requested resources. Zero means unset, as in runc.
fn convert_resources(resources: &LinuxResources, warnings: &mut Vec<String>) -> Result<RequestedLimits> {
    let mut requested_limits = RequestedLimits::default();
    if let Some(memory) = resources.memory() {
        convert_memory_limits(memory, &mut requested_limits, warnings);
    }
    if let Some(cpu) = resources.cpu() {
        convert_cpu_limits(cpu, &mut requested_limits);
    }
    requested_limits.limits.pids = resources.pids().map(|pids| pids.limit()).filter(|limit| *limit != 0);
    if let Some(block_io_spec) = resources.block_io() {
        convert_blkio_limits(block_io_spec, &mut requested_limits)?;
    }
    for limit in resources.hugepage_limits().iter().flatten() {
        // Limit both the usage and the reservations of huge pages.
        for (rsvd_prefix, optional) in [("", false), ("rsvd.", true)] {
            let hugetlb_file = |file_suffix| format!("hugetlb.{}.{rsvd_prefix}{file_suffix}", limit.page_size());
            let files = [&*hugetlb_file("limit_in_bytes"), &*hugetlb_file("max")];
            let setting = CgroupSetting::new("hugetlb", files, limit.limit(), "a limit of huge pages");
            requested_limits.settings.push(CgroupSetting { optional, ..setting });
        }
    }
    if let Some(network) = resources.network() {
        convert_network_limits(network, &mut requested_limits);
    }
    for (device, limits) in resources.rdma().iter().flatten() {
        let format_limit = |name, limit: Option<u32>| limit.map(|limit| format!(" {name}={limit}")).unwrap_or_default();
        let (hca_handle_limit, hca_object_limit) =
            (format_limit("hca_handle", limits.hca_handles()), format_limit("hca_object", limits.hca_objects()));
        let line = format!("{device}{hca_handle_limit}{hca_object_limit}");
        requested_limits.settings.push(CgroupSetting::new("rdma", ["rdma.max"; 2], line, "a limit of RDMA"));
    }
    for (file, value) in resources.unified().iter().flatten() {
        let Some((controller, _)) = file.split_once('.').filter(|_| !file.contains('/')) else {
            return Err(Error::Invalid(format!("invalid file {file:?} in linux.resources.unified")));
        };
        requested_limits.settings.push(CgroupSetting::new(controller, ["", file], value, "linux.resources.unified"));
    }
    Ok(requested_limits)
}

fn convert_memory_limits(memory: &LinuxMemory, requested_limits: &mut RequestedLimits, warnings: &mut Vec<String>) {
    let non_zero = |value: Option<i64>| value.filter(|value| *value != 0);
    let limits = &mut requested_limits.limits;
    limits.memory = non_zero(memory.limit());
    limits.memory_reservation = non_zero(memory.reservation());
    // If swap is not specified, it stays unlimited.
    limits.memory_swap = non_zero(memory.swap()).or(limits.memory.map(|_| -1));
    limits.memory_swappiness = memory.swappiness().and_then(|value| i64::try_from(value).ok());
    limits.oom_kill_disable = memory.disable_oom_killer().unwrap_or(false);
    if non_zero(memory.kernel()).is_some() {
        warnings.push("kernel memory limits are no longer supported by Linux: discarded".to_owned());
    }
    if let Some(limit) = non_zero(memory.kernel_tcp()) {
        let files = ["memory.kmem.tcp.limit_in_bytes", ""];
        requested_limits.settings.push(CgroupSetting::new("memory", files, limit, "a limit of TCP's memory"));
    }
}

fn convert_cpu_limits(cpu: &LinuxCpu, requested_limits: &mut RequestedLimits) {
    let limits = &mut requested_limits.limits;
    limits.cpu_shares = cpu.shares().filter(|shares| *shares != 0 && cpu.idle() != Some(1));
    limits.cpu_quota = cpu.quota().filter(|quota| *quota != 0);
    limits.cpu_period = cpu.period().filter(|period| *period != 0);
    limits.cpu_rt_period = cpu.realtime_period().filter(|period| *period != 0);
    let runtime = cpu.realtime_runtime().and_then(|runtime| u64::try_from(runtime).ok());
    limits.cpu_rt_runtime = runtime.filter(|runtime| *runtime != 0);
    limits.cpuset_cpus = cpu.cpus().clone().filter(|cpus| !cpus.is_empty());
    limits.cpuset_mems = cpu.mems().clone().filter(|nodes| !nodes.is_empty());
    let burst = cpu.burst().map(|burst| (["cpu.cfs_burst_us", "cpu.max.burst"], burst.to_string(), "a CPU burst"));
    let idle = cpu.idle().map(|idle| (["cpu.idle"; 2], idle.to_string(), IDLE));
    let extra_settings = [burst, idle].into_iter().flatten();
    requested_limits
        .settings
        .extend(extra_settings.map(|(files, value, name)| CgroupSetting::new("cpu", files, value, name)));
}

fn convert_blkio_limits(block: &LinuxBlockIo, requested_limits: &mut RequestedLimits) -> Result<()> {
    let leaf_weight_error = || Err(Error::NotSupported("linux.resources.blockIO.leafWeight".to_owned()));
    if block.leaf_weight().is_some_and(|weight| weight != 0) {
        return leaf_weight_error();
    }
    requested_limits.limits.blkio_weight = block.weight().filter(|weight| *weight != 0);
    for device in block.weight_device().iter().flatten() {
        if device.leaf_weight().is_some_and(|weight| weight != 0) {
            return leaf_weight_error();
        }
        let weight = device.weight().unwrap_or_default().into();
        requested_limits.block.push((format!("{}:{}", device.major(), device.minor()), BlockLimitKind::Weight, weight));
    }
    let mut add_throttles = |devices: &Option<Vec<LinuxThrottleDevice>>, kind| {
        for device in devices.iter().flatten() {
            requested_limits.block.push((format!("{}:{}", device.major(), device.minor()), kind, device.rate()));
        }
    };
    add_throttles(block.throttle_read_bps_device(), BlockLimitKind::ReadBytes);
    add_throttles(block.throttle_write_bps_device(), BlockLimitKind::WriteBytes);
    add_throttles(block.throttle_read_iops_device(), BlockLimitKind::Reads);
    add_throttles(block.throttle_write_iops_device(), BlockLimitKind::Writes);
    Ok(())
}

fn convert_network_limits(network: &LinuxNetwork, requested_limits: &mut RequestedLimits) {
    let name = "linux.resources.network";
    let class = network.class_id().filter(|class| *class != 0);
    requested_limits
        .settings
        .extend(class.map(|class| CgroupSetting::new("net_cls", ["net_cls.classid", ""], class, name)));
    for priority in network.priorities().iter().flatten() {
        let line = format!("{} {}", priority.name(), priority.priority());
        requested_limits.settings.push(CgroupSetting::new("net_prio", ["net_prio.ifpriomap", ""], line, name));
    }
}

/// Removing the memory limit also removes the memory plus swap limit, which cannot be lower.
pub(super) fn unlimit_swap_with_memory(update: &mut Value) {
    let memory_limits = &mut update["memory"];
    if memory_limits["limit"].as_i64() == Some(-1) && memory_limits["swap"].as_i64().unwrap_or(0) == 0 {
        memory_limits["swap"] = Value::from(-1);
    }
}

/// The fields of an OCI resource update in which zero is applied as a value. In all other fields, zero means "leave unchanged".
const MAY_BE_ZERO: [&str; 2] = ["burst", "idle"];

/// Merges `update` into `current_resources`. Zero, an empty string and null leave a field unchanged.
pub(super) fn merge_resource_update(current_resources: &mut Value, update: Value) {
    match update {
        Value::Null => {}
        Value::Number(number) if number.as_i64() == Some(0) => {}
        Value::String(text) if text.is_empty() => {}
        Value::Object(update) => {
            if !current_resources.is_object() {
                *current_resources = Value::Object(serde_json::Map::new());
            }
            for (name, value) in update {
                match value.is_number() && MAY_BE_ZERO.contains(&name.as_str()) {
                    true => current_resources[name] = value,
                    false => merge_resource_update(&mut current_resources[name], value),
                }
            }
        }
        value => *current_resources = value,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    fn parsed(text: Value) -> Result<RequestedLimits> {
        convert_resources(&serde_json::from_value(text).unwrap(), &mut Vec::new())
    }

    #[test]
    fn oci_resources_map_to_cgroup_limits_and_files() {
        let resources = json!({
            "memory": { "limit": 1 << 20, "swap": 0 },
            "cpu": { "shares": 0, "quota": 5000, "period": 10000, "idle": 1, "realtimeRuntime": 3 },
            "pids": { "limit": 7 },
            "hugepageLimits": [{ "pageSize": "2MB", "limit": 3 }],
            "blockIO": { "throttleReadBpsDevice": [{ "major": 8, "minor": 0, "rate": 9 }] },
            "unified": { "memory.high": "1" },
        });
        let requested = parsed(resources).unwrap();
        let limits = &requested.limits;
        assert_eq!((limits.memory, limits.memory_swap, limits.cpu_shares), (Some(1 << 20), Some(-1), None));
        assert_eq!((limits.cpu_quota, limits.pids), (Some(5000), Some(7)));
        assert_eq!(requested.block, [("8:0".to_owned(), BlockLimitKind::ReadBytes, 9)]);
        let files: Vec<[&str; 2]> = requested.settings.iter().map(|set| [&*set.files[0], &*set.files[1]]).collect();
        let huge = ["hugetlb.2MB.limit_in_bytes", "hugetlb.2MB.max"];
        let promised = ["hugetlb.2MB.rsvd.limit_in_bytes", "hugetlb.2MB.rsvd.max"];
        assert_eq!(files, [["cpu.idle", "cpu.idle"], huge, promised, ["", "memory.high"]]);
        assert_eq!(limits.cpu_rt_runtime, Some(3));
    }

    #[test]
    fn unsupported_oci_resources_are_rejected_by_name() {
        for (resources, name) in [
            (json!({ "unified": { "../memory.high": "1" } }), "memory.high"),
            (json!({ "blockIO": { "leafWeight": 10 } }), "leafWeight"),
        ] {
            let error = parsed(resources).unwrap_err().to_string();
            assert!(error.contains(name), "{error}");
        }
    }

    #[test]
    fn oci_device_rules_convert_with_their_wildcards() {
        let rules = |text| convert_device_rule(&serde_json::from_value(text).unwrap()).unwrap();
        let kinds = |rules: Vec<Rule>| rules.iter().map(|rule| (rule.allow, rule.kind)).collect::<Vec<_>>();
        assert_eq!(kinds(rules(json!({ "allow": false, "access": "rwm" }))), [(false, 'a')]);
        assert_eq!(kinds(rules(json!({ "allow": true, "access": "r" }))), [(true, 'b'), (true, 'c')]);
        let one = &rules(json!({ "allow": true, "type": "c", "major": 10, "minor": -1 }))[0];
        assert_eq!((one.major, one.minor, one.access.as_str()), (Some(10), None, "rwm"));
    }

    #[test]
    fn oci_resource_update_leaves_unspecified_fields_unchanged() {
        let mut before = json!({ "memory": { "limit": 5, "swap": 9 }, "pids": { "limit": 3 } });
        merge_resource_update(
            &mut before,
            json!({ "memory": { "limit": 6, "swap": 0 }, "cpu": { "cpus": "" }, "pids": null }),
        );
        assert_eq!(before["memory"], json!({ "limit": 6, "swap": 9 }));
        assert_eq!(before["pids"]["limit"], 3);
        assert_eq!(before["cpu"]["cpus"], Value::Null);
        merge_resource_update(&mut before, json!({ "cpu": { "burst": 5, "quota": 7 } }));
        merge_resource_update(&mut before, json!({ "cpu": { "burst": 0, "quota": 0 } }));
        assert_eq!(before["cpu"], json!({ "cpus": null, "burst": 0, "quota": 7 }));
    }
}
