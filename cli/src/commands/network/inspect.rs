//! `network inspect`.

use anyhow::Result;
use serde_json::Value;
use skep_engine::docker::network::Network;

use crate::args::network::Inspect;
use crate::commands::inspect::print_objects;
use crate::context::{self, Node};

/// Implements `skep network inspect`.
pub(crate) fn inspect_networks(node: &Node, args: &Inspect) -> Result<i32> {
    print_objects(&args.networks, args.format.as_deref(), |name| {
        let mut network = find_network(node, name)?;
        if args.verbose && network.scope == "swarm" {
            context::block_on(async { Ok(node.engine().add_services(&mut network).await?) })?;
        }
        Ok(serde_json::to_value(network)?)
    })
}

/// A network as Docker's inspect JSON, combining local and swarm state.
pub(crate) fn inspect_json(node: &Node, name: &str) -> Result<Value> {
    Ok(serde_json::to_value(find_network(node, name)?)?)
}

fn find_network(node: &Node, name: &str) -> Result<Network> {
    match node.engine().inspect_network_blocking(name)? {
        Some(network) => Ok(network),
        None => context::block_on(async { Ok(node.engine().inspect_overlay(name).await?) }),
    }
}
