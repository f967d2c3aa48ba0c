//! `stack rm`.

use anyhow::{Result, bail};
use skep_common::duration::positive_duration;
use skep_engine::swarm::Swarm;
use skep_engine::swarm::stacks::{self, StackVolume, StackVolumes};

use super::deploy::print_progress;
use crate::args::stack::Remove;
use crate::commands::compose::project::print_warnings;
use crate::commands::container::prune::prompt_confirmation;
use crate::commands::service::converge::expiry;
use crate::context::{self, Node};
use crate::failure;
use crate::format::output::{self, List};
use crate::format::{human, printable};

/// Implements `skep stack rm`.
pub(super) fn remove_stacks(node: &Node, args: &Remove) -> Result<i32> {
    let volumes = if args.volumes { confirm_volumes(node, args)? } else { StackVolumes::default() };
    context::block_on(async {
        let (swarm, mut code) = (node.engine().swarm().await?, 0);
        let mut stopping_services = Vec::new();
        for stack in &args.stacks {
            stacks::check_name(stack)?;
            print_warnings(&swarm.stack_removal_warnings(stack).await);
            let removed_stack = swarm.remove_stack(stack, &mut print_progress).await?;
            if removed_stack.count == 0 && volumes.removable.is_empty() {
                eprintln!("Nothing found in stack: {stack}");
            }
            code |= print_failures(removed_stack.failures);
            stopping_services.extend(removed_stack.services);
            // With `--timeout`, do not wait here: a timeout must not prevent the remaining stacks from being removed.
            if !args.detach && args.timeout.is_none() {
                swarm.wait_for_tasks_to_stop(&stopping_services).await?;
            }
        }
        if args.volumes || args.timeout.is_some() {
            tokio::select! {
                result = swarm.wait_for_tasks_to_stop(&stopping_services) => result?,
                () = expiry(args.timeout.and_then(positive_duration)) => {
                    let volumes = if args.volumes { ", so no volume was removed" } else { "" };
                    bail!("timed out: tasks are still stopping{volumes}: see `skep stack ps`")
                }
            }
        }
        if args.volumes {
            code |= remove_volumes(&swarm, args, volumes).await?;
        }
        Ok(code)
    })
}

/// Lists the volumes and prompts for confirmation before anything is removed.
fn confirm_volumes(node: &Node, args: &Remove) -> Result<StackVolumes> {
    let volumes =
        context::block_on(async { Ok(node.engine().swarm().await?.list_stack_volumes(&args.stacks).await?) })?;
    let retention_notes =
        volumes.kept.iter().map(|(volume, reason)| format!("volume {} is kept: {reason}", describe(volume)));
    print_warnings(&Vec::from_iter(retention_notes));
    if args.force || volumes.removable.is_empty() {
        return Ok(volumes);
    }
    print_warnings(&volumes.failures);
    #[allow(clippy::cast_precision_loss)]
    let to_row = |volume: &StackVolume| {
        let size = volume.size.map_or_else(|| "N/A".to_owned(), |bytes| human::size(bytes as f64, 3));
        serde_json::json!({ "Node": volume.node, "Name": volume.name, "Size": size })
    };
    let columns = [("NODE", "Node"), ("VOLUME", "Name"), ("SIZE", "Size")];
    List { columns: &columns, extra_columns: &[], rows: volumes.removable.iter().map(to_row).collect() }
        .print(None, None)?;
    if !prompt_confirmation("WARNING! This will remove these volumes and their data.")? {
        bail!("nothing was removed: answer y, or use --force");
    }
    Ok(volumes)
}

/// Removes the stacks' volumes and returns the exit code.
async fn remove_volumes(swarm: &Swarm, args: &Remove, mut volumes: StackVolumes) -> Result<i32> {
    // List the stack's volumes again, because a task that was still starting may have created a volume after they were first listed.
    let StackVolumes { removable: mut new_volumes, mut failures, .. } = swarm.list_stack_volumes(&args.stacks).await?;
    new_volumes.retain(|volume| !volumes.has_listed(volume));
    if args.force {
        volumes.removable.append(&mut new_volumes);
    }
    for volume in &new_volumes {
        eprintln!("Volume {} was not listed, and is kept: run the command again", describe(volume));
    }
    for (volume, result) in volumes.removable.iter().zip(swarm.remove_stack_volumes(&volumes.removable).await?) {
        match result {
            Ok(()) => output::print_line(format!("Removed volume {}", describe(volume)))?,
            Err(error) => failures.push(error),
        }
    }
    Ok(print_failures(failures) | i32::from(!new_volumes.is_empty()))
}

fn describe(volume: &StackVolume) -> String {
    printable::line(&format!("{} on {}", volume.name, volume.node))
}

/// Prints the failures and returns the exit code.
fn print_failures(failures: Vec<skep_engine::Error>) -> i32 {
    let exit_code = i32::from(!failures.is_empty());
    for error in failures {
        eprintln!("{}", failure::to_printable_failure(&error.into()).message);
    }
    exit_code
}
