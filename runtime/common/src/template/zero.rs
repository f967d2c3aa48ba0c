//! Go zero values for the fields that Docker's JSON omits when empty.

use gotmpl::Value as Item;

const POINTERS: [&str; 37] = [
    "BindOptions",
    "CompletedAt",
    "ContainerStatus",
    "DNSConfig",
    "DriverConfig",
    "EndpointSpec",
    "Global",
    "GlobalJob",
    "Health",
    "Healthcheck",
    "ImageOptions",
    "Init",
    "JobIteration",
    "JobStatus",
    "Limits",
    "LogDriver",
    "ManagerStatus",
    "MemorySwappiness",
    "Placement",
    "PreviousSpec",
    "Privileges",
    "Replicated",
    "ReplicatedJob",
    "Reservations",
    "Resources",
    "RestartPolicy",
    "RollbackConfig",
    "Schedule",
    "ServiceStatus",
    "SizeRootFs",
    "SizeRw",
    "StopTimeout",
    "SwapBytes",
    "TmpfsOptions",
    "UpdateConfig",
    "UpdateStatus",
    "VolumeOptions",
];

const LISTS: [&str; 24] = [
    "Aliases",
    "Args",
    "CapabilityAdd",
    "CapabilityDrop",
    "Command",
    "Configs",
    "Constraints",
    "Devices",
    "Env",
    "Groups",
    "Hosts",
    "Mounts",
    "Nameservers",
    "Networks",
    "NetworksAttachments",
    "Platforms",
    "Ports",
    "Preferences",
    "Search",
    "Secrets",
    "SecurityOpt",
    "Test",
    "Ulimits",
    "VirtualIPs",
];

const MAPS: [&str; 6] = ["Annotations", "DriverOpts", "Labels", "StorageOpt", "Sysctls", "Tmpfs"];

const STRINGS: [&str; 20] = [
    "AllocationError",
    "Author",
    "Comment",
    "Consistency",
    "Created",
    "Dir",
    "Err",
    "Gateway",
    "Hostname",
    "IPRange",
    "IpcMode",
    "Message",
    "NodeAddr",
    "NodeID",
    "PidMode",
    "StopSignal",
    "Subpath",
    "User",
    "Variant",
    "WorkingDir",
];

const NUMBERS: [&str; 13] = [
    "Index",
    "Managers",
    "MaxReplicas",
    "MemoryBytes",
    "NanoCPUs",
    "Nodes",
    "OomScoreAdj",
    "Pids",
    "PublishedPort",
    "Retries",
    "ShmSize",
    "SizeBytes",
    "Slot",
];

const FLAGS: [&str; 10] = [
    "ArgsEscaped",
    "CreateMountpoint",
    "Leader",
    "NetworkDisabled",
    "NoCopy",
    "NonRecursive",
    "OpenStdin",
    "Privileged",
    "ReadOnly",
    "TTY",
];

/// Lists that JSON may have as null.
const NULL_LISTS: [&str; 25] = [
    "Binds",
    "BlkioDeviceReadBps",
    "BlkioDeviceReadIOps",
    "BlkioDeviceWriteBps",
    "BlkioDeviceWriteIOps",
    "BlkioWeightDevice",
    "CapAdd",
    "CapDrop",
    "Cmd",
    "DNSNames",
    "DeviceCgroupRules",
    "DeviceRequests",
    "Dns",
    "DnsOptions",
    "DnsSearch",
    "Entrypoint",
    "ExecIDs",
    "ExtraHosts",
    "GroupAdd",
    "Links",
    "MaskedPaths",
    "OnBuild",
    "ReadonlyPaths",
    "Shell",
    "VolumesFrom",
];

/// Maps that JSON may have as null.
const NULL_MAPS: [&str; 5] = ["ExposedPorts", "LogOpts", "Options", "PortBindings", "Volumes"];

/// Formats a null field by its Go type: `[]`, `map[]` or `<nil>`.
pub(super) fn format_null_field(name: &str) -> Item {
    let go_zero_value = match name {
        _ if LISTS.contains(&name) || NULL_LISTS.contains(&name) => "[]",
        _ if MAPS.contains(&name) || NULL_MAPS.contains(&name) => "map[]",
        _ => "<nil>",
    };
    Item::String(go_zero_value.into())
}

/// The zero value of a missing field, if Docker's type has the field. Lists and maps are nil unless printed.
pub(super) fn zero_value(map: &Item, name: &str, is_printed: bool) -> Option<Item> {
    let nil_printed_as = |text: &str| if is_printed { Item::String(text.into()) } else { Item::Nil };
    // Only volume mounts have a name and a driver.
    let is_mount_field = map.field("Destination").is_some() && matches!(name, "Name" | "Driver" | "Source");
    Some(match name {
        _ if is_mount_field || STRINGS.contains(&name) => Item::String("".into()),
        _ if NUMBERS.contains(&name) => Item::Int(0),
        _ if FLAGS.contains(&name) => Item::Bool(false),
        _ if LISTS.contains(&name) || NULL_LISTS.contains(&name) => nil_printed_as("[]"),
        _ if MAPS.contains(&name) || NULL_MAPS.contains(&name) => nil_printed_as("map[]"),
        _ if POINTERS.contains(&name) => Item::Nil,
        _ => return None,
    })
}
