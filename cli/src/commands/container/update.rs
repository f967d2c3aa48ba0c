//! `update`: changes the resource limits and restart policy of containers.

use anyhow::{Result, anyhow, bail};
use skep_engine::docker::create::{Resources, UpdateRequest};
use skep_engine::host::containers::UpdateContainer;

use super::request::cpu_and_memory_limits;
use crate::args::container::Update as Flags;
use crate::context::Node;
use crate::failure::for_each_name;
use crate::parse::options;

/// Implements `skep update`.
pub(crate) fn update_containers(node: &Node, args: &Flags) -> Result<i32> {
    args.kernel_memory.warn_if_flag_set();
    let resources = Resources {
        blkio_weight: args.blkio_weight,
        pids_limit: args.pids_limit.map(Some),
        ..cpu_and_memory_limits(&args.processors, &args.memory)
    };
    let restart_policy =
        args.restart.as_deref().map(options::parse_restart_policy).transpose().map_err(|error| anyhow!(error))?;
    if resources == Resources::default() && restart_policy.is_none() && args.kernel_memory.kernel_memory.is_none() {
        bail!("you must provide one or more flags when using this command");
    }
    let request = UpdateRequest { resources, restart_policy, ..UpdateRequest::default() };
    let container_update = UpdateContainer::read(&request)?;
    node.runtime()?;
    for_each_name(&args.containers, |name| {
        node.engine().update_container(name, &container_update)?;
        Ok(name.to_owned())
    })
}
