//! `service rebalance`.

use anyhow::{Result, bail, ensure};
use skep_common::duration;

use super::converge;
use crate::args::service::Rebalance;
use crate::context::{self, Node};
use crate::format::output;

/// Implements `skep service rebalance`.
pub(crate) fn rebalance_service(node: &Node, args: &Rebalance) -> Result<i32> {
    let name = &args.service;
    context::block_on(async {
        let swarm = node.engine().swarm().await?;
        let started_rebalance = swarm.rebalance_service(name, args.parallelism).await?;
        let timeout = args.timeout.and_then(duration::positive_duration);
        if args.detach && timeout.is_none() {
            output::print_line(name)?;
            return Ok(0);
        }
        tokio::select! {
            moved = swarm.wait_for_rebalance(&started_rebalance.id) => match moved? {
                0 => output::print_line(format!("{name}: no task moved: each is where a new one would go, or failed there"))?,
                1 => output::print_line(format!("{name}: 1 task moved"))?,
                moved => output::print_line(format!("{name}: {moved} tasks moved"))?,
            },
            () = converge::expiry(timeout) => {
                bail!("timed out: the tasks of service {name} are still moving: see `skep service ps {name}`")
            }
            _ = tokio::signal::ctrl_c() => {
                output::print_line(format!(
                    "Operation continuing in background.\nUse `skep service ps {name}` to check progress."
                ))?;
                ensure!(timeout.is_none(), "interrupted before the tasks had moved");
            }
        }
        Ok(0)
    })
}
