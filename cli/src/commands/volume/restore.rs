//! `skep volume restore` and `accept-loss`.

use anyhow::{Result, bail};
use skep_engine::host::volume_data::{RepositoryFiles, RestoreOptions};
use skep_engine::swarm::volumes::{
    BackupPolicy, StartOperationRequest, StartRestoreRequest, StartRestoreResponse, VolumeOperationKind,
};

use super::follow::{Follower, print_notes};
use crate::args::volume::{AcceptLoss, Restore, UseExisting};
use crate::commands::backup::local_repository;
use crate::commands::backup::snapshots::{describe_snapshot, short_snapshot_id};
use crate::context::{self, Node};
use crate::format::output;

pub(super) fn restore_volume(node: &Node, args: &Restore) -> Result<i32> {
    let name = args.restore_as.as_ref().unwrap_or(&args.volume);
    // An unset variable in `--as "$NAME"` must not restore over the volume itself.
    skep_common::names::check_volume_name(name)?;
    match local_repository(args.target.as_deref(), &args.repository, &args.operation)? {
        Some(repo_files) => restore_on_this_host(node, args, name, &repo_files)?,
        None => context::block_on(restore_in_swarm(node, args, name))?,
    }
    Ok(0)
}

fn restore_on_this_host(node: &Node, args: &Restore, name: &str, files: &RepositoryFiles) -> Result<()> {
    if name != args.volume && !args.replace && node.engine().inspect_volume(name).is_ok() {
        bail!("volume {name} already exists: choose another name, or pass --replace");
    }
    let mut options = RestoreOptions::default();
    options.volume.clone_from(&args.volume);
    options.restore_as = args.restore_as.clone().unwrap_or_default();
    options.at.clone_from(&args.snapshot.at);
    options.origin = args.snapshot.origin.clone().unwrap_or_default();
    options.from_host = args.from.clone().unwrap_or_default();
    options.is_single_volume = args.only;
    options.is_dry_run = args.dry_run;
    let restore_plan = node.engine().restore_volumes(&options, files)?;
    if args.dry_run {
        return print_dry_run(&restore_plan);
    }
    describe_items(&restore_plan).for_each(|description| eprintln!("Restored {description}"));
    print_notes(&restore_plan.notes);
    output::print_line(name)
}

async fn restore_in_swarm(node: &Node, args: &Restore, name: &str) -> Result<()> {
    let swarm = node.engine().swarm().await?;
    let restore_plan = swarm.start_restore(build_request(args, name)).await?;
    if args.dry_run {
        return print_dry_run(&restore_plan);
    }
    describe_items(&restore_plan).for_each(|description| eprintln!("Restoring {description}"));
    let mut operation_follower = Follower::new(&args.operation);
    restore_plan.notes.iter().for_each(|note| operation_follower.print_note(note));
    let Some(outcome) = operation_follower.follow(&swarm, &restore_plan.id).await? else { return Ok(()) };
    outcome.check()?;
    if restore_plan.items.is_empty() {
        eprintln!("Restored snapshot {}", short_snapshot_id(&outcome.operation.snapshot));
    }
    for slot in &restore_plan.slots {
        super::restarted::wait_for_slot(&swarm, slot).await?;
    }
    output::print_line(name)
}

fn build_request(args: &Restore, name: &str) -> StartRestoreRequest {
    let restore_request = StartOperationRequest {
        kind: VolumeOperationKind::Restore.into(),
        volume: args.volume.clone(),
        from: args.from.clone().unwrap_or_default(),
        to: args.node.clone().unwrap_or_default(),
        backup: args.target.clone().map(|target| BackupPolicy { target, ..BackupPolicy::default() }),
        snapshot: args.snapshot.at.clone(),
        replace: args.replace,
        restore_as: name.to_owned(),
        timeout_ns: args.operation.timeout.unwrap_or_default(),
        ..StartOperationRequest::default()
    };
    StartRestoreRequest {
        restore: Some(restore_request),
        origin: args.snapshot.origin.clone().unwrap_or_default(),
        is_single_volume: args.only,
        is_dry_run: args.dry_run,
    }
}

fn describe_items(restore_plan: &StartRestoreResponse) -> impl Iterator<Item = String> {
    restore_plan.items.iter().filter_map(|item| {
        Some(format!("{} on {} from {}", item.volume, restore_plan.node, describe_snapshot(item.snapshot.as_ref()?)))
    })
}

fn print_dry_run(restore_plan: &StartRestoreResponse) -> Result<()> {
    describe_items(restore_plan)
        .try_for_each(|description| output::print_line(format!("Would restore {description}")))?;
    if !restore_plan.slots.is_empty() {
        output::print_line(format!("Would restart {}", restore_plan.slots.join(", ")))?;
    }
    print_notes(&restore_plan.notes);
    Ok(())
}

pub(super) fn accept_loss(node: &Node, args: &AcceptLoss) -> Result<i32> {
    let source_node = args.from.as_deref().unwrap_or_default();
    let result_messages = context::block_on(async {
        Ok(node.engine().swarm().await?.accept_volume_loss(&args.volume, source_node).await?)
    })?;
    print_notes(&result_messages);
    output::print_line(&args.volume)?;
    Ok(0)
}

pub(super) fn use_existing(node: &Node, args: &UseExisting) -> Result<i32> {
    let source_node = args.from.as_deref().unwrap_or_default();
    let notes = context::block_on(async {
        Ok(node.engine().swarm().await?.use_existing_volume(&args.volume, source_node).await?)
    })?;
    print_notes(&notes);
    output::print_line(&args.volume)?;
    Ok(0)
}
