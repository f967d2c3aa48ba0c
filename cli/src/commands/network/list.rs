//! `network ls`.

use anyhow::Result;
use serde_json::{Value, json};
use skep_engine::docker;
use skep_engine::docker::network::Network;
use skep_engine::host::networks::{ListNetworks, ListedNetworks};

use crate::args::network::List as Flags;
use crate::context::{self, Node};
use crate::format::human;
use crate::format::output::List;
use crate::parse::filter;

/// Implements `skep network ls`.
pub(crate) fn list_networks(node: &Node, args: &Flags) -> Result<i32> {
    let request = ListNetworks { filters: filter::to_filters(&args.list.filter) };
    let network_list = fetch_networks(node, &request)?;
    let rows = network_list.networks.iter().map(|network| network_table_row(network, args.no_trunc)).collect();
    let table = List {
        columns: &[("NETWORK ID", "ID"), ("NAME", "Name"), ("DRIVER", "Driver"), ("SCOPE", "Scope")],
        extra_columns: &[
            ("IPV4", "IPv4"),
            ("IPV6", "IPv6"),
            ("INTERNAL", "Internal"),
            ("LABELS", "Labels"),
            ("CREATED AT", "CreatedAt"),
        ],
        rows,
    };
    table.print(args.list.format.as_deref(), args.list.quiet.then_some("ID"))?;
    network_list.missing.map_or(Ok(0), |error| Err(error.into()))
}

/// Lists the matching networks. Queries the swarm only if this node is in one.
pub(crate) fn fetch_networks(node: &Node, request: &ListNetworks) -> Result<ListedNetworks> {
    match node.engine().list_networks_blocking(request)? {
        Some(listed_networks) => Ok(listed_networks),
        None => context::block_on(async { Ok(node.engine().list_networks(request).await?) }),
    }
}

fn network_table_row(network: &Network, no_trunc: bool) -> Value {
    let labels = network.labels.clone().unwrap_or_default();
    let label_pairs: Vec<String> = labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
    json!({
        "ID": if no_trunc { &network.id } else { human::short_id(&network.id) },
        "Name": network.name,
        "Driver": network.driver,
        "Scope": network.scope,
        "IPv4": network.enable_ipv4.unwrap_or(true).to_string(),
        "IPv6": network.enable_ipv6.to_string(),
        "Internal": network.internal.to_string(),
        "Labels": label_pairs.join(","),
        "Label": labels,
        "CreatedAt": docker::parse_json_time(&network.created).map(human::format_local_time).unwrap_or_default(),
    })
}
