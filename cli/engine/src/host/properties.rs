//! Information about this host (memory, OS release, cgroup version, hostname), read on each call. Used by `info`,
//! and for limits given as a share of the host.

pub use skep_common::procfs::{hostname, memory_total_bytes as memory_bytes};

/// The machine's id (machine-id(5)), if it has one.
pub(crate) fn machine_id() -> String {
    std::fs::read_to_string("/etc/machine-id").unwrap_or_default().trim().to_owned()
}

/// The name of the host's distribution (os-release(5)).
pub(crate) fn operating_system() -> String {
    os_release_value("PRETTY_NAME=").unwrap_or_else(|| "Linux".to_owned())
}

/// The version of the host's distribution, or empty if it has none.
pub(crate) fn operating_system_version() -> String {
    os_release_value("VERSION_ID=").unwrap_or_default()
}

/// The value of `key` in os-release(5).
fn os_release_value(key: &str) -> Option<String> {
    let text = std::fs::read_to_string("/etc/os-release").unwrap_or_default();
    text.lines().find_map(|line| line.strip_prefix(key)).map(|value| value.trim_matches('"').to_owned())
}

/// Whether memory and swap can be limited together. With cgroup v1, that must be enabled at boot.
pub(crate) fn supports_swap_limit() -> bool {
    cgroup_version() == "2" || std::path::Path::new("/sys/fs/cgroup/memory/memory.memsw.limit_in_bytes").exists()
}

/// How many files this process has open.
pub(crate) fn open_file_count() -> i64 {
    let count = std::fs::read_dir("/proc/self/fd").map_or(0, Iterator::count);
    i64::try_from(count).unwrap_or(i64::MAX)
}

/// The host's cgroup version: `1` or `2`.
pub(crate) fn cgroup_version() -> &'static str {
    if std::path::Path::new("/sys/fs/cgroup/cgroup.controllers").exists() { "2" } else { "1" }
}
