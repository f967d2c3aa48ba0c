//! `--all-nodes`: the confirmation and report of swarm-wide prunes, and the errors of single nodes.

use anyhow::Result;
use skep_engine::error::chain_of;
use skep_engine::host::volumes::PruneVolumes;
use skep_engine::swarm::maintenance::{NodePrune, NodeResult, PruneSelection};

use super::container::prune::{print_reclaimed_space, print_removed, prompt_confirmation};
use super::image::remove::format_pruned_images;
use crate::context::{self, Node};

/// Implements `skep volume prune --all-nodes`.
pub(super) fn prune_volumes(node: &Node, request: &PruneVolumes, force: bool) -> Result<i32> {
    let warning = match request.includes_named_volumes()? {
        true => "WARNING! This will remove all local volumes not used by at least one container.",
        false => "WARNING! This will remove anonymous local volumes not used by at least one container.",
    };
    prune(node, PruneSelection { volumes: Some(request.filters.clone()), ..PruneSelection::default() }, warning, force)
}

/// Prunes on every node after one confirmation. `warning` is the text that the single-host command shows.
pub(super) fn prune(node: &Node, selection: PruneSelection, warning: &str, force: bool) -> Result<i32> {
    let selection = selection.normalize()?;
    if !force && !prompt_confirmation(&extend_warning(warning, &selection))? {
        return Ok(0);
    }
    // `network prune` does not print the amount of reclaimed disk space.
    let frees_space = selection.containers.is_some() || selection.volumes.is_some() || selection.images.is_some();
    let node_results = context::block_on(async { Ok(node.engine().swarm().await?.prune_all_nodes(selection).await?) })?;
    let (reports, mut errors) = split_results(node_results);
    let mut reclaimed_bytes = 0_u64;
    for (hostname, NodePrune { report, kept: kept_volume_notes, .. }) in reports {
        kept_volume_notes.iter().for_each(|note| eprintln!("{hostname}: {note}"));
        print_removed(&format!("Deleted Containers on {hostname}:"), &report.containers)?;
        print_removed(&format!("Deleted Networks on {hostname}:"), &report.networks)?;
        print_removed(&format!("Deleted Volumes on {hostname}:"), &report.volumes)?;
        print_removed(&format!("Deleted Images on {hostname}:"), &format_pruned_images(&report.images))?;
        reclaimed_bytes = reclaimed_bytes.saturating_add(report.space_reclaimed);
        errors.extend(report.errors.into_iter().map(|error| (hostname.clone(), error)));
    }
    if frees_space {
        print_reclaimed_space(reclaimed_bytes)?;
    }
    Ok(print_node_errors(&errors))
}

fn extend_warning(warning: &str, selection: &PruneSelection) -> String {
    let mut text = format!("{warning}\nThis applies to all nodes of the swarm.");
    if selection.volumes.is_some() {
        text.push_str("\nVolumes with the data of an existing service are kept.");
    }
    if selection.images.is_some() {
        text.push_str("\nServices' current and previous images are kept. Others go even if no registry has them.");
    }
    text
}

/// Per-node values, each paired with the hostname of its node.
pub(super) type ByNode<T> = Vec<(String, T)>;

/// Separates the nodes' successful responses from their error messages.
pub(super) fn split_results<T>(results: Vec<NodeResult<T>>) -> (ByNode<T>, ByNode<String>) {
    let (mut responses, mut errors) = (Vec::new(), Vec::new());
    for NodeResult { hostname, result, .. } in results {
        match result {
            Ok(response) => responses.push((hostname, response)),
            Err(error) => errors.push((hostname, chain_of(&error))),
        }
    }
    (responses, errors)
}

/// Prints the errors, and returns the exit code.
pub(super) fn print_node_errors(errors: &[(String, String)]) -> i32 {
    for (hostname, error) in errors {
        eprintln!("Error: node {hostname}: {error}");
    }
    i32::from(!errors.is_empty())
}
