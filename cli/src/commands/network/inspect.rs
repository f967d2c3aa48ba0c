//! `network inspect`.

use anyhow::Result;
use serde_json::Value;
use skep_engine::docker::network::Network;

use crate::args::network::Inspect;
use crate::commands::inspect::show;
use crate::context::{self, Node};

/// `network inspect`
pub(crate) fn run(node: &Node, args: &Inspect) -> Result<i32> {
    show(&args.networks, args.format.as_deref(), |name| {
        let mut network = found(node, name)?;
        if args.verbose && network.scope == "swarm" {
            context::block_on(async { Ok(node.engine().add_services(&mut network).await?) })?;
        }
        Ok(serde_json::to_value(network)?)
    })
}

/// A network as Docker's inspect JSON, combining local and swarm state.
pub(crate) fn object(node: &Node, name: &str) -> Result<Value> {
    Ok(serde_json::to_value(found(node, name)?)?)
}

fn found(node: &Node, name: &str) -> Result<Network> {
    match node.engine().begin_network_inspection(name)? {
        Some(network) => Ok(network),
        None => context::block_on(async { Ok(node.engine().inspect_overlay(name).await?) }),
    }
}
