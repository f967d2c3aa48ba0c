//! `network rm` and `network prune`.

use anyhow::Result;
use skep_engine::ErrorKind;
use skep_engine::host::networks::PruneNetworks;
use skep_engine::swarm::maintenance::PruneSelection;

use crate::args::Prune;
use crate::args::network::Remove;
use crate::commands::all_nodes;
use crate::commands::container::prune::{print_removed, prompt_confirmation};
use crate::context::{self, Node};
use crate::failure::{self, for_each_name};
use crate::parse::filter;

/// Implements `skep network rm`.
pub(crate) fn remove_networks(node: &Node, args: &Remove) -> Result<i32> {
    for_each_name(&args.networks, |name| match remove_network(node, name) {
        Ok(()) => Ok(name.to_owned()),
        Err(error) if args.force && failure::engine_error_kind(&error) == Some(ErrorKind::NotFound) => {
            Ok(String::new())
        }
        Err(error) => Err(error),
    })
}

fn remove_network(node: &Node, name: &str) -> Result<()> {
    match node.engine().remove_network_blocking(name)? {
        true => Ok(()),
        false => context::block_on(async { Ok(node.engine().remove_overlay(name).await?) }),
    }
}

/// Implements `skep network prune`.
pub(crate) fn prune_networks(node: &Node, args: &Prune) -> Result<i32> {
    let request = PruneNetworks { filters: filter::to_filters(&args.filter) };
    request.check()?;
    let warning = "WARNING! This will remove all custom networks not used by at least one container.";
    if args.all_nodes {
        let selection = PruneSelection { networks: Some(request.filters), ..PruneSelection::default() };
        return all_nodes::prune(node, selection, warning, args.force);
    }
    if !args.force && !prompt_confirmation(warning)? {
        return Ok(0);
    }
    prune_networks_without_prompt(node, &request).map(|()| 0)
}

/// Prunes without prompting, and prints the removed networks.
pub(crate) fn prune_networks_without_prompt(node: &Node, request: &PruneNetworks) -> Result<()> {
    let pruned_networks = match node.engine().prune_networks_blocking(request)? {
        Some(pruned_networks) => pruned_networks,
        None => context::block_on(async { Ok(node.engine().prune_networks(request).await?) })?,
    };
    print_removed("Deleted Networks:", &pruned_networks.networks_deleted)?;
    pruned_networks.missing.map_or(Ok(()), |error| Err(error.into()))
}
