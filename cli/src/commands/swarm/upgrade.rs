//! `swarm upgrade`: shows the plan, saves a snapshot, and upgrades the nodes in order until one fails.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use futures::future::join_all;
use skep_common::files::FileLock;
use skep_engine::installation::release::{Release, ReleaseKey};
use skep_engine::installation::upgrade::{Action, Plan, Rank, Step};
use skep_engine::swarm::Swarm;

use crate::args::swarm::Upgrade;
use crate::context::{self, Node};
use crate::format::{output, table};

/// How many upgraded nodes are checked at once.
const CONFIRMATIONS_MAX: usize = 32;

pub(super) fn upgrade_swarm(node: &Node, args: &Upgrade) -> Result<i32> {
    let release = Release::open(&args.from, ReleaseKey::load(args.key.as_deref())?.as_ref())?;
    release.signature_warning().iter().for_each(|warning| eprintln!("WARNING: {warning}"));
    let version = release.version();
    context::block_on(async {
        let swarm = node.engine().swarm().await?;
        let lock = FileLock::try_exclusive(&node.engine().roots().run_root.join("upgrade.lock"))?;
        let _lock = lock.context("another `skep swarm upgrade` is running on this node")?;
        let Plan { steps: upgrade_steps, warnings, .. } = swarm.plan_upgrade(&release).await?;
        print_plan(&upgrade_steps, version)?;
        warnings.iter().for_each(|warning| eprintln!("WARNING: {warning}"));
        let pending_steps: Vec<&Step> = upgrade_steps
            .iter()
            .filter(|step| matches!(step.action, Action::Install(_) | Action::Restart(_)))
            .collect();
        if !args.dry_run && !pending_steps.is_empty() {
            save_snapshot(node, &swarm).await?;
            upgrade_nodes_in_batches(&swarm, &pending_steps, args, version).await?;
        }
        let skipped_nodes = upgrade_steps.iter().filter(|step| matches!(step.action, Action::Skip(_)));
        let skipped_nodes: Vec<&str> = skipped_nodes.map(|step| step.hostname.as_str()).collect();
        if !skipped_nodes.is_empty() {
            bail!("cannot upgrade {}: the plan above gives the reason and the remedy", skipped_nodes.join(", "));
        }
        if !args.dry_run {
            output::print_line(format!("All {} nodes run skep {version}.", upgrade_steps.len()))?;
        }
        Ok(0)
    })
}

fn print_plan(upgrade_steps: &[Step], version: &str) -> Result<()> {
    let to_row = |step: &Step| {
        let role = match step.rank {
            Rank::Worker => "worker",
            Rank::Follower => "manager",
            Rank::Leader => "leader",
        };
        let action = match &step.action {
            Action::None => "up to date".to_owned(),
            Action::Install(_) => format!("install {version}, restart the agent"),
            Action::Restart(_) => format!("restart the agent into {version}"),
            Action::Skip(reason) => format!("skip: {reason}"),
        };
        vec![step.hostname.clone(), role.to_owned(), step.version.clone(), action]
    };
    let header = ["HOSTNAME", "ROLE", "VERSION", "ACTION"].map(str::to_owned).to_vec();
    output::print(&table::format_aligned_rows(
        &std::iter::once(header).chain(upgrade_steps.iter().map(to_row)).collect::<Vec<_>>(),
    ))
}

async fn save_snapshot(node: &Node, swarm: &Swarm) -> Result<()> {
    let save_result = swarm.save_upgrade_snapshot(&node.engine().roots().root).await;
    let path = save_result.context("cannot save a snapshot of the swarm; no node was changed")?;
    output::print_line(format!("Saved a snapshot of the swarm: {}", path.display()))
}

async fn upgrade_nodes_in_batches(swarm: &Swarm, pending_steps: &[&Step], args: &Upgrade, version: &str) -> Result<()> {
    let limit = Duration::from_nanos(args.timeout.unsigned_abs());
    let (workers, managers) = pending_steps.split_at(pending_steps.partition_point(|step| step.rank == Rank::Worker));
    let mut upgraded = Vec::new();
    for batch in workers.chunks(args.parallelism.get()).chain(managers.chunks(1)) {
        confirm_upgraded_nodes(swarm, &mut upgraded).await?;
        let upgrade_results = join_all(batch.iter().map(|step| swarm.upgrade_node(step, limit))).await;
        let mut failures = Vec::new();
        for (step, upgrade_result) in batch.iter().zip(upgrade_results) {
            match upgrade_result {
                Ok(()) => output::print_line(format!("{}: runs {version}", step.hostname))?,
                Err(error) => {
                    failures.push(format!("{}: {}", step.hostname, crate::failure::format_error_chain(&error.into())))
                }
            }
        }
        if !failures.is_empty() {
            bail!("the upgrade stopped at {}. Fix the cause and run it again", failures.join("; "));
        }
        let mut finished = Vec::from_iter(batch.iter().map(|step| (*step, None)));
        confirm_upgraded_nodes(swarm, &mut finished).await?;
        upgraded.extend(finished);
    }
    confirm_upgraded_nodes(swarm, &mut upgraded).await
}

/// Fails if the new release has stopped working on a node, before it reaches the next one. Each node comes with its agent's process ID.
async fn confirm_upgraded_nodes(swarm: &Swarm, upgraded: &mut [(&Step, Option<u32>)]) -> Result<()> {
    for chunk in upgraded.chunks_mut(CONFIRMATIONS_MAX) {
        let results = join_all(chunk.iter().map(|(step, pid)| swarm.confirm_upgraded(step, *pid))).await;
        for ((step, pid), result) in chunk.iter_mut().zip(results) {
            *pid = result.with_context(|| {
                format!("the upgrade stopped, because {} has failed since its upgrade", step.hostname)
            })?;
        }
    }
    Ok(())
}
