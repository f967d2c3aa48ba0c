//! `service top` and `node top`: live resource usage of tasks, per service or node.

use anyhow::Result;
use futures::StreamExt;
use serde_json::{Value, json};
use skep_engine::swarm::usage::{TasksUsage, UsageOf};

use crate::args::TopFlags;
use crate::args::node::Top as OfNodes;
use crate::args::service::Top as OfServices;
use crate::context::{self, Node};
use crate::format::human;
use crate::format::output::{self, List};

/// Maximum number of samples, a second apart, to wait for all nodes to report their tasks' usage.
const SAMPLES_MAX: usize = 5;
/// Docker's placeholder for an unknown value.
const UNKNOWN: &str = "--";

/// Implements `skep service top`.
pub(super) fn run_service_top(node: &Node, args: &OfServices) -> Result<i32> {
    watch_task_usage(node, UsageOf::Services, &args.services, &args.flags)
}

/// Implements `skep node top`.
pub(super) fn run_node_top(node: &Node, args: &OfNodes) -> Result<i32> {
    watch_task_usage(node, UsageOf::Nodes, &args.nodes, &args.flags)
}

fn watch_task_usage(node: &Node, scope: UsageOf, names: &[String], flags: &TopFlags) -> Result<i32> {
    context::block_on(async {
        let mut samples = node.engine().swarm().await?.watch_usage(scope, names).await?.enumerate();
        while let Some((sample_index, usages)) = samples.next().await {
            let usages = usages?;
            if flags.no_stream {
                // Limit the wait for complete usage, because a node that hangs never reports it.
                if sample_index + 1 < SAMPLES_MAX && usages.iter().any(|usage| usage.measured < usage.running) {
                    continue;
                }
                print_usage_table(&usages, flags)?;
                return Ok(0);
            }
            output::clear_for_redraw(flags.format.as_deref())?;
            print_usage_table(&usages, flags)?;
        }
        Ok(0)
    })
}

fn print_usage_table(usages: &[TasksUsage], flags: &TopFlags) -> Result<()> {
    let usage_table = List {
        columns: &[
            ("NAME", "Name"),
            ("TASKS", "Tasks"),
            ("CPU %", "CPUPerc"),
            ("MEM USAGE / LIMIT", "MemUsage"),
            ("MEM %", "MemPerc"),
            ("NET I/O", "NetIO"),
            ("BLOCK I/O", "BlockIO"),
            ("RESTARTS", "Restarts"),
        ],
        extra_columns: &[("ID", "ID")],
        rows: usages.iter().map(usage_table_row).collect(),
    };
    usage_table.print(flags.format.as_deref(), None)
}

/// The table row for the usage of a service's or a node's tasks.
pub(super) fn usage_table_row(usage: &TasksUsage) -> Value {
    let (memory, memory_limit) = (usage.memory_bytes as f64, usage.memory_limit_bytes as f64);
    let is_usage_known = usage.measured > 0 || usage.running == 0;
    let value_or_placeholder = |text: String| if is_usage_known { text } else { UNKNOWN.to_owned() };
    json!({
        "ID": usage.id,
        "Name": usage.name,
        "Tasks": usage.running.to_string(),
        // As in Docker, 100% is one CPU.
        "CPUPerc": value_or_placeholder(format!("{:.2}%", usage.nano_cpus as f64 / 1e7)),
        "MemUsage": value_or_placeholder(format!("{} / {}", human::binary_size(memory), human::binary_size(memory_limit))),
        "MemPerc": value_or_placeholder(format!("{:.2}%", if memory_limit > 0.0 { memory / memory_limit * 100.0 } else { 0.0 })),
        "NetIO": value_or_placeholder(human::format_io_pair(usage.received_bytes, usage.sent_bytes)),
        "BlockIO": value_or_placeholder(human::format_io_pair(usage.read_bytes, usage.written_bytes)),
        "Restarts": usage.restarts.to_string(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn top_rows_use_stats_format_and_dashes_for_unknown_usage() {
        let usage = TasksUsage {
            name: "web".to_owned(),
            running: 2,
            measured: 2,
            nano_cpus: 1_500_000_000,
            memory_bytes: 64 << 20,
            memory_limit_bytes: 256 << 20,
            received_bytes: 1200,
            ..TasksUsage::default()
        };
        let cells = |usage: &TasksUsage| {
            let row = usage_table_row(usage);
            ["Name", "Tasks", "CPUPerc", "MemUsage", "MemPerc", "NetIO"].map(|field| row[field].clone())
        };
        assert_eq!(cells(&usage), ["web", "2", "150.00%", "64MiB / 256MiB", "25.00%", "1.2kB / 0B"]);
        let unknown = TasksUsage { measured: 0, ..usage };
        assert_eq!(cells(&unknown), ["web", "2", "--", "--", "--", "--"]);
        assert_eq!(cells(&TasksUsage::default())[2..4], ["0.00%", "0B / 0B"]);
    }
}
