//! `network connect` and `network disconnect`.

use anyhow::Result;
use skep_engine::docker::create::EndpointSettings;
use skep_engine::docker::network::{ConnectRequest, DisconnectRequest};

use crate::args::network::{Connect, Disconnect};
use crate::commands::container::request;
use crate::context::{self, Node};
use crate::parse::env;
use crate::parse::network::NetworkSpec;

/// Implements `skep network connect`.
pub(crate) fn connect_container(node: &Node, args: &Connect) -> Result<i32> {
    let spec = NetworkSpec {
        aliases: args.alias.clone(),
        address: args.ip,
        ipv6_address: args.ip6,
        link_local: args.link_local_ip.clone(),
        driver_options: env::key_values_to_map(&args.driver_opt),
        gateway_priority: args.gw_priority.unwrap_or_default(),
        ..NetworkSpec::default()
    };
    let endpoint = EndpointSettings { links: Some(args.link.clone()), ..request::to_endpoint_settings(&spec) };
    let request = ConnectRequest {
        container: args.container.clone(),
        endpoint_config: Some(endpoint),
        ..ConnectRequest::default()
    };
    let engine = node.engine();
    if let Some(pending_connection) = engine.begin_connection(&args.network, &request)? {
        context::block_on(async { Ok(engine.finish_connection(pending_connection).await?) })?;
    }
    Ok(0)
}

/// Implements `skep network disconnect`.
pub(crate) fn disconnect_container(node: &Node, args: &Disconnect) -> Result<i32> {
    let request = DisconnectRequest { container: args.container.clone(), force: args.force };
    context::block_on_current_thread(async { Ok(node.engine().disconnect_network(&args.network, &request).await?) })?;
    Ok(0)
}
