//! `service inspect`.

use anyhow::Result;
use serde_json::Value;
use skep_engine::docker::service::Service;
use skep_engine::swarm::services::insert_defaults;

use super::{find_service, pretty};
use crate::args::service::Inspect;
use crate::context::{self, Node};
use crate::failure;
use crate::format::output;

/// Implements `skep service inspect`.
pub(crate) fn inspect_services(node: &Node, args: &Inspect) -> Result<i32> {
    let mut exit_code = 0;
    let (services, networks) = context::block_on(async {
        let swarm = node.engine().swarm().await?;
        let mut found_services = Vec::new();
        for name in &args.services {
            match find_service(&swarm, name).await {
                Ok(service) => found_services.push(service),
                Err(error) => {
                    eprintln!("{}", failure::to_printable_failure(&error).message);
                    exit_code = 1;
                }
            }
        }
        let networks = if args.pretty { swarm.networks().await? } else { Vec::new() };
        Ok((found_services, networks))
    })?;
    if args.pretty {
        let formatted_services: Vec<String> =
            services.iter().map(|service| pretty::format_service(service, &networks)).collect();
        output::print(&formatted_services.join("\n"))?;
    } else {
        output::print_inspect_output(
            &services.into_iter().map(to_json_with_defaults).collect::<Result<Vec<_>>>()?,
            args.format.as_deref(),
        )?;
    }
    Ok(exit_code)
}

/// The service as JSON with defaults filled in, as the Docker CLI requests it.
fn to_json_with_defaults(mut service: Service) -> Result<Value> {
    insert_defaults(&mut service.spec);
    Ok(serde_json::to_value(service)?)
}

/// A service as Docker's inspect JSON.
pub(crate) fn inspect_json(node: &Node, name: &str) -> Result<Value> {
    context::block_on(async {
        let swarm = node.engine().swarm().await?;
        to_json_with_defaults(find_service(&swarm, name).await?)
    })
}

/// A task as Docker's inspect JSON.
pub(crate) fn inspect_task_json(node: &Node, name: &str) -> Result<Value> {
    context::block_on(async {
        let swarm = node.engine().swarm().await?;
        Ok(serde_json::to_value(swarm.task(name).await?)?)
    })
}
