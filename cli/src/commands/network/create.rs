//! `network create`.

use std::net::IpAddr;

use anyhow::{Context, Result};
use ipnet::IpNet;
use skep_engine::docker::network::{ConfigReference, CreateRequest, Ipam, IpamConfig};

use crate::args::network::Create;
use crate::context::{self, Node};
use crate::format::output;
use crate::parse::env;

/// Implements `skep network create`.
pub(crate) fn create_network(node: &Node, args: &Create) -> Result<i32> {
    let (engine, request) = (node.engine(), create_request_from_flags(args)?);
    let local_network_id = if engine.is_in_swarm() { None } else { engine.create_network_blocking(&request)? };
    let id = match local_network_id {
        Some(id) => id,
        None => context::block_on(async { Ok(engine.create_network(&request).await?) })?,
    };
    output::print_line(id)?;
    Ok(0)
}

fn create_request_from_flags(args: &Create) -> Result<CreateRequest> {
    Ok(CreateRequest {
        name: args.network.clone(),
        driver: args.driver.clone(),
        scope: args.scope.clone(),
        ipam: Some(Ipam {
            driver: args.ipam_driver.clone(),
            options: Some(env::key_values_to_map(&args.ipam_opt)).filter(|options| !options.is_empty()),
            config: Some(ipam_pools_from_flags(args)?),
        }),
        config_only: args.config_only.then_some(true),
        config_from: args.config_from.clone().map(|network| Some(ConfigReference { network })),
        enable_ipv4: args.ipv4,
        enable_ipv6: args.ipv6.map(Some),
        internal: args.internal,
        attachable: args.attachable,
        ingress: args.ingress,
        options: Some(env::key_values_to_map(&args.opt)),
        labels: Some(env::key_values_to_map(&args.label)),
        ..CreateRequest::default()
    })
}

/// The subnets, each with the gateway, the range and the reserved addresses that are in it.
fn ipam_pools_from_flags(args: &Create) -> Result<Vec<IpamConfig>> {
    let mut pools: Vec<(IpNet, IpamConfig)> = args
        .subnet
        .iter()
        .map(|subnet| (*subnet, IpamConfig { subnet: Some(subnet.to_string()), ..IpamConfig::default() }))
        .collect();
    for gateway in &args.gateway {
        find_pool_containing(&mut pools, "gateway", *gateway)?.gateway = Some(gateway.to_string());
    }
    for range in &args.ip_range {
        find_pool_containing(&mut pools, "range", range.network())?.ip_range = Some(range.to_string());
    }
    for (name, address) in env::key_values_to_map(&args.aux_address) {
        let aux_ip = address.parse().with_context(|| format!("invalid aux-address {address}"))?;
        find_pool_containing(&mut pools, "aux-address", aux_ip)?
            .auxiliary_addresses
            .get_or_insert_default()
            .insert(name, address);
    }
    Ok(pools.into_iter().map(|(_, pool)| pool).collect())
}

fn find_pool_containing<'a>(
    pools: &'a mut [(IpNet, IpamConfig)],
    address_label: &str,
    address: IpAddr,
) -> Result<&'a mut IpamConfig> {
    let matching_pool = pools.iter_mut().find(|(subnet, _)| subnet.contains(&address)).map(|(_, pool)| pool);
    matching_pool.with_context(|| format!("no matching subnet for {address_label} {address}"))
}
