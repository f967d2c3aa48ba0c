//! Reads a container's resource usage statistics from cgroup v1 and v2.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::limits::read_number;
use super::{KernelError, Paths, Result, missing_controller_error};

/// Counters of one container. Those that the kernel does not provide are zero.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Stats {
    /// CPU time used, nanoseconds.
    pub cpu_usage_ns: u64,
    /// CPU time in user mode, nanoseconds.
    pub cpu_user_ns: u64,
    /// CPU time in kernel mode, nanoseconds.
    pub cpu_system_ns: u64,
    /// The number of elapsed quota enforcement periods.
    pub cpu_periods: u64,
    /// The number of periods in which the container was throttled.
    pub cpu_throttled_periods: u64,
    /// The total time, in nanoseconds, for which the container was throttled because it had used up its CPU quota.
    pub cpu_throttled_ns: u64,
    /// Memory in use, bytes, page cache included.
    pub memory_usage: u64,
    /// Reclaimable page cache, bytes (Docker subtracts it from the usage it shows).
    pub memory_inactive_file: u64,
    /// Highest memory use so far, bytes.
    pub memory_max_usage: u64,
    /// Memory limit, bytes; [`u64::MAX`] is unlimited.
    pub memory_limit: u64,
    /// How often the memory limit was hit.
    pub memory_failures: u64,
    /// All entries of `memory.stat`, with the kernel's keys, which differ between v1 and v2.
    pub memory_details: BTreeMap<String, u64>,
    /// The number of processes and threads.
    pub pids: u64,
    /// Limit of processes and threads; [`u64::MAX`] is unlimited.
    pub pids_limit: u64,
    /// Block I/O counters.
    pub blocks: Vec<BlockTraffic>,
}

/// A container's main resource usage metrics.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// CPU time, nanoseconds.
    pub cpu_ns: u64,
    /// Memory usage excluding reclaimable page cache, in bytes.
    pub memory_bytes: u64,
    /// Bytes read from block devices.
    pub read_bytes: u64,
    /// Bytes written to block devices.
    pub written_bytes: u64,
}

/// The bytes read from, or written to, one block device.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockTraffic {
    /// The device's major number.
    pub major: u32,
    /// The device's minor number.
    pub minor: u32,
    /// True for writes, false for reads.
    pub is_written: bool,
    /// The number of bytes read from or written to the block device.
    pub bytes: u64,
}

impl Stats {
    /// Bytes read from block devices.
    pub fn block_read_bytes(&self) -> u64 {
        self.blocks.iter().filter(|traffic| !traffic.is_written).map(|traffic| traffic.bytes).sum()
    }

    /// Bytes written to block devices.
    pub fn block_write_bytes(&self) -> u64 {
        self.blocks.iter().filter(|traffic| traffic.is_written).map(|traffic| traffic.bytes).sum()
    }
}

/// Values above this mean "unlimited", which cgroup v1 reports as a number near 2^63.
const LEGACY_UNLIMITED: u64 = 1 << 62;

impl Paths {
    /// Reads the cgroups' usage counters.
    ///
    /// # Errors
    /// The container has no cgroup (any more).
    pub fn stats(&self) -> Result<Stats> {
        self.check_has_cgroup()?;
        Ok(if self.version() == 1 { self.read_v1_stats() } else { self.read_v2_stats() })
    }

    /// Reads the main usage metrics, which is much cheaper than reading all counters.
    ///
    /// # Errors
    /// As [`Self::stats`].
    pub(crate) fn read_resource_usage(&self) -> Result<Usage> {
        self.check_has_cgroup()?;
        let mut usage = Usage::default();
        let (memory_usage_file, inactive_file_key) = match self.version() {
            1 => {
                usage.cpu_ns = self
                    .controller_directory("cpuacct")
                    .map_or(0, |cgroup_dir| read_number(&cgroup_dir.join("cpuacct.usage")));
                ("memory.usage_in_bytes", "total_inactive_file")
            }
            _ => {
                let directory = self.unified_directory();
                usage.cpu_ns = directory
                    .map_or(0, |cgroup_dir| read_keyed_value(&cgroup_dir.join("cpu.stat"), "usage_usec"))
                    .saturating_mul(1000);
                ("memory.current", "inactive_file")
            }
        };
        if let Some(directory) = self.controller_directory("memory") {
            let inactive_file = read_keyed_value(&directory.join("memory.stat"), inactive_file_key);
            usage.memory_bytes = read_number(&directory.join(memory_usage_file)).saturating_sub(inactive_file);
        }
        for traffic in self.read_block_io_stats() {
            *(if traffic.is_written { &mut usage.written_bytes } else { &mut usage.read_bytes }) += traffic.bytes;
        }
        Ok(usage)
    }

    fn check_has_cgroup(&self) -> Result<()> {
        if self.has_no_cgroups() {
            return Err(missing_controller_error("cpuacct", "counting what a container uses"));
        }
        match self.directories().any(|directory| directory.exists()) {
            true => Ok(()),
            false => Err(KernelError::NotRunning(self.name.clone())),
        }
    }

    /// The v2 directory, where the kernel accounts CPU time even if the controller is not enabled.
    fn unified_directory(&self) -> Option<PathBuf> {
        self.hierarchies.iter().find(|hierarchy| hierarchy.unified).map(|hierarchy| self.directory(hierarchy))
    }

    fn read_block_io_stats(&self) -> Vec<BlockTraffic> {
        if self.version() != 1 {
            let io_stat_contents = self
                .controller_directory("io")
                .and_then(|cgroup_dir| fs::read_to_string(cgroup_dir.join("io.stat")).ok());
            return parse_v2_block_stats(&io_stat_contents.unwrap_or_default());
        }
        // BFQ counts I/O only on the disks that it schedules, but its statistics file exists whenever BFQ is loaded. So use the first file
        // that has counters.
        let files = [
            "blkio.throttle.io_service_bytes_recursive",
            "blkio.throttle.io_service_bytes",
            "blkio.bfq.io_service_bytes_recursive",
        ];
        let Some(directory) = self.controller_directory("blkio") else { return Vec::new() };
        let file_contents = files.iter().filter_map(|file| fs::read_to_string(directory.join(file)).ok());
        file_contents
            .map(|io_stat_contents| parse_v1_block_stats(&io_stat_contents))
            .find(|blocks| !blocks.is_empty())
            .unwrap_or_default()
    }

    /// How many processes of the container were killed because memory ran out.
    pub fn oom_kills(&self) -> u64 {
        let file = match self.version() {
            1 => "memory.oom_control",
            _ => "memory.events",
        };
        self.controller_directory("memory").map_or(0, |directory| read_keyed_value(&directory.join(file), "oom_kill"))
    }

    fn read_v1_stats(&self) -> Stats {
        let mut stats = Stats::default();
        if let Some(directory) = self.controller_directory("cpuacct") {
            stats.cpu_usage_ns = read_number(&directory.join("cpuacct.usage"));
            stats.cpu_user_ns = read_number(&directory.join("cpuacct.usage_user"));
            stats.cpu_system_ns = read_number(&directory.join("cpuacct.usage_sys"));
        }
        if let Some(directory) = self.controller_directory("cpu") {
            let text = fs::read_to_string(directory.join("cpu.stat")).unwrap_or_default();
            stats.cpu_periods = parse_keyed_value(&text, "nr_periods");
            stats.cpu_throttled_periods = parse_keyed_value(&text, "nr_throttled");
            stats.cpu_throttled_ns = parse_keyed_value(&text, "throttled_time");
        }
        if let Some(directory) = self.controller_directory("memory") {
            stats.memory_usage = read_number(&directory.join("memory.usage_in_bytes"));
            stats.memory_max_usage = read_number(&directory.join("memory.max_usage_in_bytes"));
            stats.memory_failures = read_number(&directory.join("memory.failcnt"));
            stats.memory_details = read_keyed_values(&directory.join("memory.stat"));
            stats.memory_inactive_file = stats.memory_details.get("total_inactive_file").copied().unwrap_or(0);
            let limit = read_number(&directory.join("memory.limit_in_bytes"));
            stats.memory_limit = if limit > LEGACY_UNLIMITED { u64::MAX } else { limit };
        }
        stats.blocks = self.read_block_io_stats();
        self.fill_pids_stats(&mut stats);
        stats
    }

    fn read_v2_stats(&self) -> Stats {
        let mut stats = Stats::default();
        if let Some(directory) = self.unified_directory() {
            let text = fs::read_to_string(directory.join("cpu.stat")).unwrap_or_default();
            let read_nanoseconds = |name: &str| parse_keyed_value(&text, name).saturating_mul(1000);
            stats.cpu_usage_ns = read_nanoseconds("usage_usec");
            stats.cpu_user_ns = read_nanoseconds("user_usec");
            stats.cpu_system_ns = read_nanoseconds("system_usec");
            stats.cpu_periods = parse_keyed_value(&text, "nr_periods");
            stats.cpu_throttled_periods = parse_keyed_value(&text, "nr_throttled");
            stats.cpu_throttled_ns = read_nanoseconds("throttled_usec");
        }
        if let Some(directory) = self.controller_directory("memory") {
            stats.memory_usage = read_number(&directory.join("memory.current"));
            stats.memory_max_usage = read_number(&directory.join("memory.peak"));
            stats.memory_failures = read_keyed_value(&directory.join("memory.events"), "oom");
            stats.memory_details = read_keyed_values(&directory.join("memory.stat"));
            stats.memory_inactive_file = stats.memory_details.get("inactive_file").copied().unwrap_or(0);
            stats.memory_limit = read_number(&directory.join("memory.max"));
        }
        stats.blocks = self.read_block_io_stats();
        self.fill_pids_stats(&mut stats);
        stats
    }

    fn fill_pids_stats(&self, stats: &mut Stats) {
        if let Some(directory) = self.controller_directory("pids") {
            stats.pids = read_number(&directory.join("pids.current"));
            stats.pids_limit = read_number(&directory.join("pids.max"));
        }
    }
}

/// The number after `key` in a file of `key number` lines.
fn read_keyed_value(path: &Path, key: &str) -> u64 {
    parse_keyed_value(&fs::read_to_string(path).unwrap_or_default(), key)
}

fn parse_keyed_value(text: &str, key: &str) -> u64 {
    text.lines()
        .filter_map(|line| line.split_once(' '))
        .find(|(name, _)| *name == key)
        .and_then(|(_, number)| number.trim().parse().ok())
        .unwrap_or(0)
}

/// All values of a file of `key number` lines.
fn read_keyed_values(path: &Path) -> BTreeMap<String, u64> {
    let text = fs::read_to_string(path).unwrap_or_default();
    let lines = text.lines().filter_map(|line| line.split_once(' '));
    lines.filter_map(|(name, number)| Some((name.to_owned(), number.trim().parse().ok()?))).collect()
}

/// Parses a device number such as `8:0`.
fn parse_device_number(text: &str) -> Option<(u32, u32)> {
    let (major, minor) = text.split_once(':')?;
    Some((major.parse().ok()?, minor.parse().ok()?))
}

/// Parses lines like `8:0 Read 4096`, skipping totals and other operations.
fn parse_v1_block_stats(text: &str) -> Vec<BlockTraffic> {
    let parse_line = |line: &str| {
        let mut fields = line.split(' ');
        let (major, minor) = parse_device_number(fields.next()?)?;
        let is_write_counter = match fields.next()? {
            "Read" => false,
            "Write" => true,
            _ => return None,
        };
        Some(BlockTraffic { major, minor, is_written: is_write_counter, bytes: fields.next()?.parse().ok()? })
    };
    text.lines().filter_map(parse_line).collect()
}

/// Parses cgroup v2 `io.stat` lines such as `8:0 rbytes=4096 wbytes=0 rios=1 …`.
fn parse_v2_block_stats(text: &str) -> Vec<BlockTraffic> {
    let parse_line = |line: &str| {
        let (device_number, counters) = line.split_once(' ')?;
        let (major, minor) = parse_device_number(device_number)?;
        let parse_byte_counter =
            |key: &str| counters.split(' ').find_map(|field| field.strip_prefix(key)?.parse().ok()).unwrap_or(0);
        Some([("rbytes=", false), ("wbytes=", true)].map(|(key, is_written)| BlockTraffic {
            major,
            minor,
            is_written,
            bytes: parse_byte_counter(key),
        }))
    };
    text.lines().filter_map(parse_line).flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cgroup_v1_and_v2_block_io_stats_parse_to_the_same_values() {
        let legacy =
            "8:0 Read 4096\n8:0 Write 7\n8:0 Sync 1\n8:0 Total 4103\n259:1 Read 1\n259:1 Write 0\nTotal 4104\n";
        let unified = "8:0 rbytes=4096 wbytes=7 rios=1 wios=1 dbytes=9 dios=1\n259:1 rbytes=1 wbytes=0\nodd\n";
        assert_eq!(parse_v1_block_stats(legacy), parse_v2_block_stats(unified));
        let stats = Stats { blocks: parse_v2_block_stats(unified), ..Stats::default() };
        assert_eq!((stats.block_read_bytes(), stats.block_write_bytes()), (4097, 7));
        assert_eq!(stats.blocks.len(), 4);
    }
}
