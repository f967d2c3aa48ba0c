//! `GET /containers/ID/stats`: converts cgroup and interface counters to Docker's JSON.

use skep_runtime::{InterfaceTraffic, StatsSample};

use crate::docker::stats::{BlockEntry, Blocks, CpuStats, CpuUsage, Interface, Memory, Pids, Stats, Throttling};
use crate::time::rfc3339;

/// Converts a sample to Docker's stats; `previous_stats` holds those of the preceding sample. For a container that is not running, only the
/// name and ID are set.
pub fn to_docker_stats(sample: StatsSample, previous_stats: Option<&Stats>) -> Stats {
    let (name, id) = (format!("/{}", sample.name), sample.id);
    let Some(cgroup_usage) = sample.cgroup else { return Stats { name, id, ..Stats::default() } };
    let block_entries = cgroup_usage.blocks.iter().map(|traffic| BlockEntry {
        major: traffic.major,
        minor: traffic.minor,
        op: if traffic.is_written { "write" } else { "read" }.to_owned(),
        value: traffic.bytes,
    });
    let empty_stats = Stats::default();
    let previous_stats = previous_stats.unwrap_or(&empty_stats);
    Stats {
        name,
        id,
        os_type: None,
        read: rfc3339(Some(sample.read)),
        preread: previous_stats.read.clone(),
        pids_stats: Pids { current: cgroup_usage.pids, limit: cgroup_usage.pids_limit },
        blkio_stats: Blocks {
            io_service_bytes_recursive: (!cgroup_usage.blocks.is_empty()).then(|| block_entries.collect()),
            ..Blocks::default()
        },
        cpu_stats: CpuStats {
            cpu_usage: CpuUsage {
                total_usage: cgroup_usage.cpu_usage_ns,
                usage_in_kernelmode: cgroup_usage.cpu_system_ns,
                usage_in_usermode: cgroup_usage.cpu_user_ns,
            },
            system_cpu_usage: sample.cpus_ns,
            online_cpus: sample.cpus as u64,
            throttling_data: Throttling {
                periods: cgroup_usage.cpu_periods,
                throttled_periods: cgroup_usage.cpu_throttled_periods,
                throttled_time: cgroup_usage.cpu_throttled_ns,
            },
        },
        precpu_stats: previous_stats.cpu_stats.clone(),
        memory_stats: Memory {
            usage: cgroup_usage.memory_usage,
            max_usage: cgroup_usage.memory_max_usage,
            stats: cgroup_usage.memory_details,
            failcnt: cgroup_usage.memory_failures,
            // Without a container limit, report the host's total memory.
            limit: cgroup_usage.memory_limit.min(sample.memory_total),
        },
        networks: sample
            .interfaces
            .iter()
            .map(|(name, traffic)| (name.clone(), to_docker_interface_stats(traffic)))
            .collect(),
        ..Stats::default()
    }
}

fn to_docker_interface_stats(traffic: &InterfaceTraffic) -> Interface {
    let InterfaceTraffic { received, sent } = traffic;
    Interface {
        rx_bytes: received.bytes,
        rx_packets: received.packets,
        rx_errors: received.errors,
        rx_dropped: received.dropped,
        tx_bytes: sent.bytes,
        tx_packets: sent.packets,
        tx_errors: sent.errors,
        tx_dropped: sent.dropped,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use jiff::Timestamp;
    use serde_json::json;
    use skep_runtime::kernel::cgroup;

    use super::*;

    fn sample(second: i64, cgroup: Option<cgroup::Stats>) -> StatsSample {
        StatsSample {
            id: "0a".to_owned(),
            name: "web".to_owned(),
            read: Timestamp::from_second(second).unwrap(),
            cgroup,
            interfaces: [("eth0".to_owned(), InterfaceTraffic::default())].into(),
            cpus_ns: 100,
            cpus: 2,
            memory_total: 1 << 30,
        }
    }

    #[test]
    fn stats_json_includes_previous_sample_as_precpu_stats() {
        let used = |cpu_usage_ns| cgroup::Stats { cpu_usage_ns, memory_limit: u64::MAX, ..cgroup::Stats::default() };
        let first = to_docker_stats(sample(1, Some(used(7))), None);
        let second = serde_json::to_value(to_docker_stats(sample(2, Some(used(9))), Some(&first))).unwrap();
        assert_eq!(second["preread"], "1970-01-01T00:00:01.000000000Z");
        assert_eq!(second["precpu_stats"]["cpu_usage"]["total_usage"], 7);
        assert_eq!(second["cpu_stats"]["cpu_usage"]["total_usage"], 9);
        assert_eq!(second["cpu_stats"]["online_cpus"], 2);
        assert_eq!(second["memory_stats"], json!({"limit": 1 << 30}));
        assert_eq!(second["networks"]["eth0"]["rx_bytes"], 0);
    }

    #[test]
    fn stats_of_stopped_container_have_name_but_no_usage() {
        let stats = serde_json::to_value(to_docker_stats(sample(1, None), None)).unwrap();
        assert_eq!((&stats["name"], &stats["read"]), (&json!("/web"), &json!("0001-01-01T00:00:00Z")));
        assert_eq!((&stats["memory_stats"], stats.get("networks")), (&json!({}), None));
    }
}
