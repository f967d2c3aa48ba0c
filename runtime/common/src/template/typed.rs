//! Fields whose name or printed form differs between Docker's Go types and their JSON.

use gotmpl::Value as Item;

/// Field names in Go, each with its JSON key.
const RENAMED: [(&str, &str); 25] = [
    ("APIVersion", "ApiVersion"),
    ("AuxAddress", "AuxiliaryAddresses"),
    ("CPUCfsPeriod", "CpuCfsPeriod"),
    ("CPUCfsQuota", "CpuCfsQuota"),
    ("CPUCount", "CpuCount"),
    ("CPUPercent", "CpuPercent"),
    ("CPUPeriod", "CpuPeriod"),
    ("CPUQuota", "CpuQuota"),
    ("CPURealtimePeriod", "CpuRealtimePeriod"),
    ("CPURealtimeRuntime", "CpuRealtimeRuntime"),
    ("CPUShares", "CpuShares"),
    ("DNS", "Dns"),
    ("DNSOptions", "DnsOptions"),
    ("DNSSearch", "DnsSearch"),
    ("HTTPProxy", "HttpProxy"),
    ("HTTPSProxy", "HttpsProxy"),
    ("HostIP", "HostIp"),
    ("ID", "Id"),
    ("NanoCPUs", "NanoCpus"),
    ("ParentID", "ParentId"),
    ("Path", "path"),
    ("Scope", "scope"),
    ("Status", "status"),
    ("Time", "time"),
    ("TimeNano", "timeNano"),
];

/// The Docker API structs that have Go `time.Duration` fields. Each entry has the struct's name, a key by which the struct is recognized
/// inside a template's `with` block, and the names of its duration fields.
const DURATIONS: [(&str, &str, &[&str]); 7] = [
    ("Healthcheck", "Test", &["Interval", "Timeout", "StartPeriod", "StartInterval"]),
    ("UpdateConfig", "Parallelism", &["Delay", "Monitor"]),
    ("RollbackConfig", "Parallelism", &["Delay", "Monitor"]),
    ("RestartPolicy", "Condition", &["Delay", "Window"]),
    ("ContainerSpec", "StopGracePeriod", &["StopGracePeriod"]),
    ("Dispatcher", "HeartbeatPeriod", &["HeartbeatPeriod"]),
    ("CAConfig", "NodeCertExpiry", &["NodeCertExpiry"]),
];

/// The JSON key of a Go field.
pub(super) fn json_key(name: &str) -> &str {
    RENAMED.iter().find(|(field, _)| *field == name).map_or(name, |(_, key)| key)
}

/// The value of a field that is a duration: text such as `1m30s` if it is printed, otherwise nanoseconds.
pub(super) fn duration_field(map: &Item, parent: Option<&str>, name: &str, is_printed: bool) -> Option<Item> {
    let Item::Map(fields) = map else { return None };
    let (struct_name, ..) = DURATIONS.iter().find(|(struct_name, key, names)| {
        names.contains(&name) && parent.map_or_else(|| fields.contains_key(*key), |parent| parent == *struct_name)
    })?;
    let nanoseconds = match fields.get(name) {
        Some(Item::Int(nanoseconds)) => *nanoseconds,
        Some(_) => return None,
        // In these Go structures the durations are pointers, so a missing one is nil.
        None if matches!(*struct_name, "RestartPolicy" | "ContainerSpec") => return Some(Item::Nil),
        None => 0,
    };
    Some(if is_printed { Item::String(crate::duration::display(nanoseconds).into()) } else { Item::Int(nanoseconds) })
}
