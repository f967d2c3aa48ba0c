//! The systemd cgroup driver (`oci --systemd-cgroup`): each container is a transient scope in a slice.
//!
//! systemd makes the scope's cgroup and knows its limits, so that they outlast a `systemctl daemon-reload`. Limits
//! without a systemd property are written to the files of the same cgroup, as for every other container.
//!
//! This module also creates transient systemd scope units in two other cases. In rootless mode, the user's systemd instance provides one
//! for the process that creates the user's cgroups. The system instance provides one for a swarm agent that a CLI command starts.

use std::fs;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::sys::wait::waitpid;
use nix::unistd::{Pid, geteuid};
use serde::{Deserialize, Serialize};
use skep_common::dbus::{Bus, Failure, Object, Text};
pub(crate) use skep_common::dbus::{Property, Value};
use skep_common::id_map::IdMap;

use super::block::to_v2_weight;
use super::limits::{memory_plus_swap_limit, weight_of_shares};
use super::{CgroupLimits, CgroupPath, KernelError, Result, Rule};
use crate::kernel::sys::{self, Fork};
use crate::kernel::{process, status};

/// The slice of a scope if none is specified.
const DEFAULT_SLICE: &str = "system.slice";
/// The prefix of a scope's name if none is specified.
const DEFAULT_PREFIX: &str = "skep";
/// The private socket of systemd, for root.
const PRIVATE_SOCKET: &str = "/run/systemd/private";
const SYSTEMD: Object = Object {
    name: "org.freedesktop.systemd1",
    path: "/org/freedesktop/systemd1",
    interface: "org.freedesktop.systemd1.Manager",
};
/// The timeout for a reply, and for an accepted scope to appear: a booting host is busy.
const SYSTEMD_TIMEOUT: Duration = Duration::from_secs(30);

/// The systemd scope that contains a container's processes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Scope {
    /// The slice's name, ending in `.slice`.
    slice: String,
    /// The scope's name, ending in `.scope`.
    name: String,
}

/// Keeps a scope alive until the container's first process joins it: an empty scope ends at once.
#[derive(Debug)]
pub(crate) struct ScopePlaceholder {
    pid: Pid,
    _channel: OwnedFd,
}

impl Scope {
    /// Parses a container's scope in the format that engines use: `slice:prefix:name`, or empty.
    ///
    /// # Errors
    /// The format or the slice name is invalid.
    pub(crate) fn parse(container_id: &str, text: &str) -> Result<Self> {
        let parts: Vec<&str> = text.split(':').collect();
        let (slice, prefix, name) = match parts.as_slice() {
            [""] => (DEFAULT_SLICE, DEFAULT_PREFIX, container_id),
            ["", prefix, name] => (DEFAULT_SLICE, *prefix, *name),
            [slice, prefix, name] => (*slice, *prefix, *name),
            _ => {
                return Err(KernelError::Config(format!(
                    "expected cgroupsPath to be of format \"slice:prefix:name\" for systemd cgroups, got {text:?} instead"
                )));
            }
        };
        let scope = Self { slice: slice.to_owned(), name: format!("{prefix}-{name}.scope") };
        if name.is_empty() || name.ends_with(".slice") || scope.name.contains('/') {
            return Err(KernelError::Config(format!("{text:?} is not a valid systemd scope name")));
        }
        scope.cgroup_path()?;
        Ok(scope)
    }

    /// The scope's path in each hierarchy: `a-b.slice` is in `a.slice`.
    pub(crate) fn cgroup_path(&self) -> Result<CgroupPath> {
        let invalid_slice_error = || KernelError::Config(format!("invalid slice name: {}", self.slice));
        let stem = self.slice.strip_suffix(".slice").ok_or_else(invalid_slice_error)?;
        let mut slice_path = String::new();
        // `-.slice` is the root slice.
        if stem != "-" {
            if stem.contains('/') || stem.split('-').any(str::is_empty) {
                return Err(invalid_slice_error());
            }
            let prefix_ends = stem.match_indices('-').map(|(dash_index, _)| dash_index).chain([stem.len()]);
            prefix_ends.for_each(|end| slice_path.push_str(&format!("/{}.slice", &stem[..end])));
        }
        Ok(CgroupPath { parent: slice_path, name: self.name.clone() })
    }

    /// Asks systemd to create the scope. The caller must be single-threaded.
    ///
    /// # Errors
    /// [`KernelError::NoSystemd`], or systemd rejects the request.
    pub(crate) fn start(&self, container: &str, properties: Vec<Property>) -> Result<ScopePlaceholder> {
        let mut bus = connect_to_systemd().map_err(|failure| self.to_kernel_error("start", failure))?;
        let scope_placeholder =
            ScopePlaceholder::new().map_err(|source| KernelError::System { call: "fork (for a scope)", source })?;
        let base_properties = [
            ("Description", Value::Text(format!("container {container}"))),
            ("Slice", Value::Text(self.slice.clone())),
            ("PIDs", Value::Processes(vec![scope_placeholder.pid.as_raw().unsigned_abs()])),
            ("Delegate", Value::Flag(true)),
            ("DefaultDependencies", Value::Flag(false)),
            ("CPUAccounting", Value::Flag(true)),
            ("MemoryAccounting", Value::Flag(true)),
            ("TasksAccounting", Value::Flag(true)),
        ];
        let properties: Vec<Property> = base_properties.into_iter().chain(properties).collect();
        let mut start_unit = || {
            let mut body = Text::default();
            body.string(&self.name);
            body.string("replace");
            body.write_properties(&properties);
            body.write_empty_struct_array();
            bus.call(&SYSTEMD, "StartTransientUnit", "ssa(sv)a(sa(sv))", body)
        };
        let start_result = match start_unit() {
            // systemd keeps a failed unit for inspection; reset it and retry.
            Err(Failure::Refused { head: dbus_error_header, .. }) if dbus_error_header.contains("UnitExists") => {
                self.call_cleanup_method("ResetFailedUnit", None);
                start_unit()
            }
            start_result => start_result,
        };
        let join_result = start_result.and_then(|()| wait_until_in_scope(&self.name, scope_placeholder.pid, || Ok(())));
        join_result.map_err(|failure| self.to_kernel_error("start", failure))?;
        Ok(scope_placeholder)
    }

    /// Sends changed limits to systemd.
    ///
    /// # Errors
    /// As [`start`](Self::start).
    pub(crate) fn update_unit_properties(&self, properties: &[Property]) -> Result<()> {
        let send_request = || {
            let mut body = Text::default();
            body.string(&self.name);
            // The `runtime` argument: do not persist across reboots.
            body.write_bool(true);
            body.write_properties(properties);
            connect_to_systemd()?.call(&SYSTEMD, "SetUnitProperties", "sba(sv)", body)
        };
        send_request().map_err(|failure| self.to_kernel_error("update", failure))
    }

    /// Stops the empty scope and makes systemd forget it.
    pub(crate) fn stop_and_reset_unit(&self) {
        self.call_cleanup_method("StopUnit", Some("replace"));
        self.call_cleanup_method("ResetFailedUnit", None);
    }

    /// Calls a systemd D-Bus method, such as `ResetFailedUnit`, to clean up the container's scope unit. `NoSuchUnit` counts as success.
    /// Other errors are only logged, because if systemd is not running there is no unit to clean up.
    fn call_cleanup_method(&self, method: &str, mode: Option<&str>) {
        let send_request = || {
            let mut body = Text::default();
            body.string(&self.name);
            mode.iter().for_each(|mode| body.string(mode));
            connect_to_systemd()?.call(&SYSTEMD, method, if mode.is_some() { "ss" } else { "s" }, body)
        };
        match send_request() {
            Err(Failure::Refused { head, .. }) if head.contains("NoSuchUnit") => {}
            Err(failure) => tracing::debug!(?failure, unit = self.name, method, "cannot release the systemd scope"),
            Ok(()) => {}
        }
    }

    fn to_kernel_error(&self, action: &'static str, failure: Failure) -> KernelError {
        match failure {
            Failure::Silence(source) => KernelError::NoSystemd(source),
            Failure::Refused { message, .. } => KernelError::Systemd { action, unit: self.name.clone(), message },
        }
    }
}

/// Waits until a process is in its scope, since systemd replies before moving it. `check` fails once the move can no
/// longer happen.
fn wait_until_in_scope(scope: &str, pid: Pid, mut check: impl FnMut() -> Result<(), Failure>) -> Result<(), Failure> {
    let deadline = Instant::now() + SYSTEMD_TIMEOUT;
    let suffix = format!("/{scope}");
    loop {
        let cgroups = fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
        if cgroups.lines().any(|line| line.ends_with(&suffix)) {
            return Ok(());
        }
        if Instant::now() > deadline {
            return Err(io::Error::from(io::ErrorKind::TimedOut).into());
        }
        check()?;
        sleep(Duration::from_millis(1));
    }
}

/// Asks a rootless user's systemd to move this process into a scope where it can create cgroups, as `systemd-run --user
/// --scope` does.
///
/// # Errors
/// The user has no systemd instance, as when not logged in, or it fails.
pub(super) fn enter_users_scope() -> Result<(), Failure> {
    // The user is root in this namespace; systemd sees the outside uid.
    let user = IdMap::of_users().outside(geteuid().as_raw()).ok_or(io::Error::from(io::ErrorKind::NotFound))?;
    move_self_to_new_scope(Bus::connect_to(
        Path::new(&format!("/run/user/{user}/systemd/private")),
        user,
        SYSTEMD_TIMEOUT,
    )?)
}

/// Asks the host's systemd, if any, to move this process out of the session or service that started it, whose end would
/// kill it.
pub fn leave_callers_unit() {
    if let Ok(bus) = Bus::connect_to(Path::new(PRIVATE_SOCKET), geteuid().as_raw(), SYSTEMD_TIMEOUT)
        && let Err(failure) = move_self_to_new_scope(bus)
    {
        tracing::warn!(%failure, "cannot leave the caller's systemd unit; this process may be killed with it");
    }
}

/// Requests a new scope for this process, and waits until the process is in it.
fn move_self_to_new_scope(mut bus: Bus) -> Result<(), Failure> {
    let current_process = process::current_process_id();
    let name = format!("{DEFAULT_PREFIX}-{}-{}.scope", current_process.pid, current_process.start_time);
    let mut body = Text::default();
    body.string(&name);
    body.string("fail");
    body.write_properties(&[
        ("Description", Value::Text("skep".to_owned())),
        ("PIDs", Value::Processes(vec![current_process.pid.unsigned_abs()])),
        // Have systemd unload the scope if it fails, which is how the failure is detected.
        ("CollectMode", Value::Text("inactive-or-failed".to_owned())),
    ]);
    body.write_empty_struct_array();
    bus.call(&SYSTEMD, "StartTransientUnit", "ssa(sv)a(sa(sv))", body)?;
    wait_until_in_scope(&name, Pid::from_raw(current_process.pid), || {
        let mut body = Text::default();
        body.string(&name);
        bus.call(&SYSTEMD, "GetUnit", "s", body)
    })
}

/// Connects directly to systemd, falling back to the bus.
fn connect_to_systemd() -> Result<Bus, Failure> {
    Bus::connect_to(Path::new(PRIVATE_SOCKET), geteuid().as_raw(), SYSTEMD_TIMEOUT).or_else(|error| {
        let error = io::Error::new(error.kind(), format!("{PRIVATE_SOCKET}: {error}"));
        Bus::connect(SYSTEMD_TIMEOUT).map_err(|_| error.into())
    })
}

impl ScopePlaceholder {
    fn new() -> io::Result<Self> {
        let (channel, child_end) = status::create_status_channel()?;
        match sys::fork()? {
            Fork::Child => {
                // Close the caller's descriptors, above all its locks, so that nothing waits on them. The channel
                // closes when the caller exits.
                if sys::close_all_but(&[child_end.as_fd()]).is_ok() {
                    status::wait_for_byte(child_end.as_fd()).ok();
                }
                sys::exit_now(0)
            }
            Fork::Parent(pid) => Ok(Self { pid: Pid::from_raw(pid), _channel: channel }),
        }
    }
}

impl Drop for ScopePlaceholder {
    fn drop(&mut self) {
        kill(self.pid, Signal::SIGKILL).ok();
        waitpid(self.pid, None).ok();
    }
}

/// Converts the limits that systemd supports to unit properties for this cgroup version.
pub(crate) fn limits_to_unit_properties(version: u8, limits: &CgroupLimits) -> Vec<Property> {
    // systemd represents "no limit" as `u64::MAX`.
    let to_number = |value: i64| Value::Number(u64::try_from(value).unwrap_or(u64::MAX));
    let is_v1 = version == 1;
    let name_for_version = |v1_name: &'static str, v2_name: &'static str| if is_v1 { v1_name } else { v2_name };
    let shares = limits.cpu_shares.map(|shares| if is_v1 { shares } else { weight_of_shares(shares) });
    let io_weight = limits.blkio_weight.map(u64::from).map(|weight| if is_v1 { weight } else { to_v2_weight(weight) });
    let swap_limit = memory_plus_swap_limit(limits).filter(|_| !is_v1).zip(limits.memory);
    let swap_limit = swap_limit
        .map(|(memory_and_swap, memory)| if memory_and_swap < 0 { -1 } else { (memory_and_swap - memory).max(0) });
    let quota = limits.cpu_quota.map(|quota| quota_per_second(quota, limits.cpu_period.unwrap_or(100_000)));
    let optional_properties = [
        (name_for_version("MemoryLimit", "MemoryMax"), limits.memory.map(to_number)),
        ("MemoryLow", limits.memory_reservation.filter(|_| !is_v1).map(to_number)),
        ("MemorySwapMax", swap_limit.map(to_number)),
        ("TasksMax", limits.pids.map(to_number)),
        (name_for_version("CPUShares", "CPUWeight"), shares.map(Value::Number)),
        ("CPUQuotaPerSecUSec", quota.map(Value::Number)),
        (name_for_version("BlockIOWeight", "IOWeight"), io_weight.map(Value::Number)),
    ];
    optional_properties.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
}

/// The CPU quota in microseconds per second, rounded up to systemd's granularity of 1%.
fn quota_per_second(quota: i64, period: u64) -> u64 {
    const UNIT: u64 = 10_000;
    match u64::try_from(quota) {
        Ok(quota) if quota > 0 && period > 0 => {
            (quota.saturating_mul(1_000_000) / period).div_ceil(UNIT).saturating_mul(UNIT)
        }
        _ => u64::MAX,
    }
}

/// Converts device rules to unit properties. In cgroup v1, systemd manages devices and would otherwise allow denied ones again. In v2 a BPF
/// program enforces the rules, and it lives as long as the cgroup.
pub(crate) fn device_rules_to_unit_properties(version: u8, rules: &[Rule]) -> Vec<Property> {
    let last_wildcard_index = rules.iter().rposition(|rule| rule.kind == 'a');
    if version != 1 || last_wildcard_index.is_some_and(|wildcard_rule_index| rules[wildcard_rule_index].allow) {
        return Vec::new();
    }
    let proc_devices = fs::read_to_string("/proc/devices").unwrap_or_default();
    let effective_rules = &rules[last_wildcard_index.map_or(0, |wildcard_rule_index| wildcard_rule_index + 1)..];
    let allow_rules = effective_rules.iter().filter(|rule| rule.allow);
    let devices =
        allow_rules.filter_map(|rule| Some((device_specifier(rule, &proc_devices)?, rule.access.clone()))).collect();
    vec![("DevicePolicy", Value::Text("strict".to_owned())), ("DeviceAllow", Value::Devices(devices))]
}

/// The systemd specifier for a rule's devices: one device by number, all devices of a driver by its name, or all devices of a type. Other
/// rules cannot be expressed. `proc_devices` is the content of `/proc/devices`, which has the drivers' names.
fn device_specifier(rule: &Rule, proc_devices: &str) -> Option<String> {
    let (device_type, heading) =
        if rule.kind == 'b' { ("block", "Block devices:") } else { ("char", "Character devices:") };
    match (rule.major, rule.minor) {
        (Some(major), Some(minor)) => Some(format!("/dev/{device_type}/{major}:{minor}")),
        (None, None) => Some(format!("{device_type}-*")),
        (None, Some(_)) => None,
        (Some(major), None) => {
            let drivers =
                proc_devices.lines().skip_while(|line| *line != heading).skip(1).take_while(|line| !line.is_empty());
            let mut drivers = drivers.filter_map(|line| line.trim().split_once(' '));
            let (_, name) = drivers.find(|(number, _)| number.parse() == Ok(major))?;
            Some(format!("{device_type}-{name}"))
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn systemd_cgroup_driver_builds_the_scope_path_from_slice_prefix_and_name() {
        let path = |text: &str| {
            let CgroupPath { parent, name } = Scope::parse("box", text).unwrap().cgroup_path().unwrap();
            format!("{parent}/{name}")
        };
        assert_eq!(path("system.slice:prefix:name"), "/system.slice/prefix-name.scope");
        assert_eq!(path("a-b-c.slice:cri:x"), "/a.slice/a-b.slice/a-b-c.slice/cri-x.scope");
        assert_eq!(path(":libpod:x"), "/system.slice/libpod-x.scope");
        assert_eq!(path("-.slice:p:x"), "/p-x.scope");
        assert_eq!(path(""), "/system.slice/skep-box.scope");
        for bad in ["/a/b", "a:b", "a.slice:b:c:d", "a:b:c", "a--b.slice:p:x", "-a.slice:p:x", "a/b.slice:p:x"] {
            assert!(Scope::parse("box", bad).is_err(), "{bad}");
        }
        for bad in ["a.slice:p:", "a.slice:p:x.slice", "a.slice:p:../x"] {
            assert!(Scope::parse("box", bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn systemd_limit_properties_depend_on_cgroup_version() {
        let limits = CgroupLimits {
            memory: Some(100),
            memory_swap: Some(150),
            pids: Some(-1),
            cpu_shares: Some(1024),
            cpu_quota: Some(5000),
            cpu_period: Some(10_000),
            ..CgroupLimits::default()
        };
        let number = |name, value| (name, Value::Number(value));
        assert_eq!(
            limits_to_unit_properties(2, &limits),
            [
                number("MemoryMax", 100),
                number("MemorySwapMax", 50),
                number("TasksMax", u64::MAX),
                number("CPUWeight", 100),
                number("CPUQuotaPerSecUSec", 500_000),
            ]
        );
        let legacy = [number("MemoryLimit", 100), number("TasksMax", u64::MAX), number("CPUShares", 1024)];
        assert_eq!(limits_to_unit_properties(1, &limits)[..3], legacy);
        assert!(limits_to_unit_properties(2, &CgroupLimits::default()).is_empty());
        assert_eq!([quota_per_second(1, 100_000), quota_per_second(-1, 100_000)], [10_000, u64::MAX]);
    }

    #[test]
    fn device_rules_convert_to_systemd_device_specifiers() {
        let table = "Character devices:\n  1 mem\n136 pts\n\nBlock devices:\n  1 ramdisk\n";
        let rule = |kind, major, minor| Rule { allow: true, kind, major, minor, access: "rw".to_owned() };
        let name = |kind, major, minor| device_specifier(&rule(kind, major, minor), table);
        assert_eq!(name('c', Some(1), Some(3)).as_deref(), Some("/dev/char/1:3"));
        assert_eq!(name('c', Some(136), None).as_deref(), Some("char-pts"));
        assert_eq!(name('b', Some(1), None).as_deref(), Some("block-ramdisk"));
        assert_eq!(name('b', None, None).as_deref(), Some("block-*"));
        assert_eq!(name('b', Some(136), None), None);
        let all = |allow| Rule { allow, ..rule('a', None, None) };
        assert!(device_rules_to_unit_properties(1, &[rule('c', Some(1), Some(3)), all(true)]).is_empty());
        assert!(device_rules_to_unit_properties(2, &[all(false)]).is_empty());
        let strict =
            device_rules_to_unit_properties(1, &[rule('c', Some(1), Some(5)), all(false), rule('c', Some(1), Some(3))]);
        assert_eq!(strict[1].1, Value::Devices(vec![("/dev/char/1:3".to_owned(), "rw".to_owned())]));
    }
}
