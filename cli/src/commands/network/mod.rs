//! `skep network …`: this host's networks and, in a swarm, the swarm's networks.

pub(super) mod connect;
pub(super) mod create;
pub(super) mod doctor;
pub(super) mod inspect;
pub(super) mod list;
pub(super) mod remove;

use anyhow::Result;

use crate::args::network::Command;
use crate::context::Node;

/// Runs a `network` subcommand.
pub(super) fn dispatch(node: &Node, command: Command) -> Result<i32> {
    match command {
        Command::Connect(args) => connect::connect_container(node, &args),
        Command::Create(args) => create::create_network(node, &args),
        Command::Disconnect(args) => connect::disconnect_container(node, &args),
        Command::Doctor(args) => doctor::diagnose_networks(node, &args),
        Command::Inspect(args) => inspect::inspect_networks(node, &args),
        Command::Ls(args) => list::list_networks(node, &args),
        Command::Prune(args) => remove::prune_networks(node, &args),
        Command::Rm(args) => remove::remove_networks(node, &args),
    }
}
