//! `stats`: shows live resource usage of containers.

use std::time::Duration;

use anyhow::Result;
use serde_json::{Value, json};
use skep_common::ErrorKind;
use skep_runtime::{Runtime, StatsSample};

use crate::args::container::Stats;
use crate::context::Node;
use crate::format::human;
use crate::format::output::{self, List};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Implements `skep stats`.
pub(crate) fn show_container_stats(node: &Node, args: &Stats) -> Result<i32> {
    let runtime = node.runtime()?;
    for name in &args.containers {
        runtime.resolve(name)?;
    }
    let mut previous_samples = collect_stats_samples(&runtime, args)?;
    loop {
        std::thread::sleep(SAMPLE_INTERVAL);
        let current_samples = collect_stats_samples(&runtime, args)?;
        let find_previous_sample =
            |sample: &StatsSample| previous_samples.iter().find(|previous_sample| previous_sample.id == sample.id);
        let rows = current_samples
            .iter()
            .map(|sample| stats_table_row(sample, find_previous_sample(sample), args.no_trunc))
            .collect();
        if !args.no_stream {
            output::clear_for_redraw(args.format.as_deref())?;
        }
        let table = List {
            columns: &[
                ("CONTAINER ID", "ID"),
                ("NAME", "Name"),
                ("CPU %", "CPUPerc"),
                ("MEM USAGE / LIMIT", "MemUsage"),
                ("MEM %", "MemPerc"),
                ("NET I/O", "NetIO"),
                ("BLOCK I/O", "BlockIO"),
                ("PIDS", "PIDs"),
            ],
            extra_columns: &[("CONTAINER", "Container")],
            rows,
        };
        table.print(args.format.as_deref(), None)?;
        if args.no_stream {
            return Ok(0);
        }
        previous_samples = current_samples;
    }
}

fn collect_stats_samples(runtime: &Runtime, args: &Stats) -> Result<Vec<StatsSample>> {
    let names: Vec<String> = match args.containers.is_empty() {
        true => runtime.list(args.all)?.into_iter().map(|container| container.id).collect(),
        false => args.containers.clone(),
    };
    let mut samples = Vec::with_capacity(names.len());
    for name in &names {
        match runtime.stats(name) {
            Ok(sample) => samples.push(sample),
            Err(error) if error.kind() == ErrorKind::NotSupported => return Err(error.into()),
            // Omit a container that has exited since it was listed.
            Err(_) => {}
        }
    }
    Ok(samples)
}

/// The table row for a container's resource usage since `previous_sample`.
pub(crate) fn stats_table_row(sample: &StatsSample, previous_sample: Option<&StatsSample>, no_trunc: bool) -> Value {
    let (stats, host_memory) = (sample.cgroup.clone().unwrap_or_default(), sample.memory_total);
    let cpu_percent = previous_sample.map_or(0.0, |old| {
        let previous_cpu_ns = old.cgroup.as_ref().map_or(0, |old| old.cpu_usage_ns);
        let elapsed_ns = (sample.read.as_nanosecond() - old.read.as_nanosecond()) as f64;
        let cpu_delta_ns = stats.cpu_usage_ns.saturating_sub(previous_cpu_ns) as f64;
        if elapsed_ns > 0.0 { cpu_delta_ns / elapsed_ns * 100.0 } else { 0.0 }
    });
    let memory_used = stats.memory_usage.saturating_sub(stats.memory_inactive_file) as f64;
    let limit = stats.memory_limit.min(host_memory) as f64;
    let id = if no_trunc { sample.id.as_str() } else { human::short_id(&sample.id) };
    json!({
        "ID": id,
        "Container": id,
        "Name": sample.name,
        "CPUPerc": format!("{cpu_percent:.2}%"),
        "MemUsage": format!("{} / {}", human::binary_size(memory_used), human::binary_size(limit)),
        "MemPerc": format!("{:.2}%", if limit > 0.0 { memory_used / limit * 100.0 } else { 0.0 }),
        "NetIO": human::format_io_pair(sample.received_bytes(), sample.sent_bytes()),
        "BlockIO": human::format_io_pair(stats.block_read_bytes(), stats.block_write_bytes()),
        "PIDs": stats.pids.to_string(),
    })
}
