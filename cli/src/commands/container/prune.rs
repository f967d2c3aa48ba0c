//! `container prune`, and the confirmation prompt and report shared by all `prune` commands.

use anyhow::Result;
use skep_engine::host::containers::PruneContainers;
use skep_engine::swarm::maintenance::PruneSelection;

use crate::args::Prune;
use crate::commands::all_nodes;
use crate::context::Node;
use crate::format::{human, output};
use crate::parse::filter;

/// Implements `skep container prune`.
pub(crate) fn prune_containers(node: &Node, args: &Prune) -> Result<i32> {
    let request = PruneContainers { filters: filter::to_filters(&args.filter) };
    request.check()?;
    let warning = "WARNING! This will remove all stopped containers.";
    if args.all_nodes {
        let selection = PruneSelection { containers: Some(request.filters), ..PruneSelection::default() };
        return all_nodes::prune(node, selection, warning, args.force);
    }
    if !args.force && !prompt_confirmation(warning)? {
        return Ok(0);
    }
    let prune_report = node.engine().prune_containers(&request)?;
    print_prune_report("Deleted Containers:", &prune_report.containers_deleted, prune_report.space_reclaimed)?;
    Ok(0)
}

/// Prompts for confirmation, as Docker does. No input counts as no.
pub(crate) fn prompt_confirmation(warning: &str) -> Result<bool> {
    output::print(&format!("{warning}\nAre you sure you want to continue? [y/N] "))?;
    let mut reply = String::new();
    std::io::stdin().read_line(&mut reply)?;
    let is_confirmed = matches!(reply.trim(), "y" | "Y" | "yes");
    if !is_confirmed {
        output::print_line("")?;
    }
    Ok(is_confirmed)
}

/// Prints the removed objects and the reclaimed space.
pub(crate) fn print_prune_report(title: &str, removed_names: &[String], reclaimed_bytes: u64) -> Result<()> {
    print_removed(title, removed_names)?;
    print_reclaimed_space(reclaimed_bytes)
}

/// Prints the removed objects.
pub(crate) fn print_removed(title: &str, removed_names: &[String]) -> Result<()> {
    match removed_names.is_empty() {
        true => Ok(()),
        false => output::print(&format!("{title}\n{}\n\n", removed_names.join("\n"))),
    }
}

/// Prints the reclaimed space.
pub(crate) fn print_reclaimed_space(bytes: u64) -> Result<()> {
    output::print_line(format!("Total reclaimed space: {}", human::size(bytes as f64, 4)))
}
