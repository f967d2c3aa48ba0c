//! `top`: lists a container's processes.

use anyhow::Result;
use skep_engine::docker::container::Top as Processes;

use crate::args::container::Top;
use crate::context::Node;
use crate::format::{output, table};

/// Implements `skep top`.
pub(crate) fn print_container_processes(node: &Node, args: &Top) -> Result<i32> {
    let name = args.words.first().map_or("", String::as_str);
    let processes = node.engine().top_container(name, args.words.get(1..).unwrap_or_default())?;
    output::print(&format_process_table(processes))?;
    Ok(0)
}

/// Formats processes as ps(1) does.
pub(crate) fn format_process_table(processes: Processes) -> String {
    table::format_aligned_rows(&std::iter::once(processes.titles).chain(processes.processes).collect::<Vec<_>>())
}
