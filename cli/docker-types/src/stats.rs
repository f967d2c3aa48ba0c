//! Docker API types for container resource usage: the response of `GET /containers/ID/stats`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Empty, NEVER};

/// A sample of a container's resource usage, with the CPU counters of the previous sample.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Stats {
    pub name: String,
    pub id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub os_type: Option<String>,
    pub read: String,
    pub preread: String,
    pub pids_stats: Pids,
    pub blkio_stats: Blocks,
    pub num_procs: u32,
    pub storage_stats: Empty,
    pub cpu_stats: CpuStats,
    pub precpu_stats: CpuStats,
    pub memory_stats: Memory,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub networks: BTreeMap<String, Interface>,
}

impl Default for Stats {
    fn default() -> Self {
        Self {
            name: String::new(),
            id: String::new(),
            os_type: None,
            read: NEVER.to_owned(),
            preread: NEVER.to_owned(),
            pids_stats: Pids::default(),
            blkio_stats: Blocks::default(),
            num_procs: 0,
            storage_stats: Empty {},
            cpu_stats: CpuStats::default(),
            precpu_stats: CpuStats::default(),
            memory_stats: Memory::default(),
            networks: BTreeMap::new(),
        }
    }
}

fn is_nought(field_value: &u64) -> bool {
    *field_value == 0
}

/// A container's process and thread count.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Pids {
    #[serde(skip_serializing_if = "is_nought")]
    pub current: u64,
    #[serde(skip_serializing_if = "is_nought")]
    pub limit: u64,
}

/// Block I/O counters. Only older kernels provide the lists other than `io_service_bytes_recursive`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Blocks {
    pub io_service_bytes_recursive: Option<Vec<BlockEntry>>,
    pub io_serviced_recursive: Option<Vec<BlockEntry>>,
    pub io_queue_recursive: Option<Vec<BlockEntry>>,
    pub io_service_time_recursive: Option<Vec<BlockEntry>>,
    pub io_wait_time_recursive: Option<Vec<BlockEntry>>,
    pub io_merged_recursive: Option<Vec<BlockEntry>>,
    pub io_time_recursive: Option<Vec<BlockEntry>>,
    pub sectors_recursive: Option<Vec<BlockEntry>>,
}

/// A device's I/O counter for one direction.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BlockEntry {
    pub major: u32,
    pub minor: u32,
    pub op: String,
    pub value: u64,
}

/// CPU time, in nanoseconds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CpuStats {
    pub cpu_usage: CpuUsage,
    #[serde(skip_serializing_if = "is_nought")]
    pub system_cpu_usage: u64,
    #[serde(skip_serializing_if = "is_nought")]
    pub online_cpus: u64,
    pub throttling_data: Throttling,
}

/// The container's own CPU usage.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CpuUsage {
    pub total_usage: u64,
    pub usage_in_kernelmode: u64,
    pub usage_in_usermode: u64,
}

/// CPU throttling counters.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Throttling {
    pub periods: u64,
    pub throttled_periods: u64,
    pub throttled_time: u64,
}

/// A container's memory usage, in bytes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Memory {
    #[serde(skip_serializing_if = "is_nought")]
    pub usage: u64,
    #[serde(skip_serializing_if = "is_nought")]
    pub max_usage: u64,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub stats: BTreeMap<String, u64>,
    #[serde(skip_serializing_if = "is_nought")]
    pub failcnt: u64,
    #[serde(skip_serializing_if = "is_nought")]
    pub limit: u64,
}

/// The traffic counters of one network interface.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Interface {
    pub rx_bytes: u64,
    pub rx_packets: u64,
    pub rx_errors: u64,
    pub rx_dropped: u64,
    pub tx_bytes: u64,
    pub tx_packets: u64,
    pub tx_errors: u64,
    pub tx_dropped: u64,
}
