//! `skep volume move`, `backup`, `ps` and `cancel`.

use anyhow::{Result, bail};
use jiff::Timestamp;
use serde_json::json;
use skep_common::names::short_id;
use skep_engine::swarm::volumes::{
    BackupConsistency, BackupPolicy, Operation, Outcome, SnapshotSummary, StartOperationRequest, VolumeOperationKind,
};

use super::follow::{Follower, print_notes};
use crate::args::backup::Output;
use crate::args::volume::{Backup, Move, Names, OperationFlags};
use crate::commands::backup::snapshots::{describe_snapshot, short_snapshot_id};
use crate::commands::backup::{local_repository, merge_retention};
use crate::context::{self, Node};
use crate::failure::for_each_name_async;
use crate::format::human;
use crate::format::output::{self, List};

pub(super) fn move_volume(node: &Node, args: Move) -> Result<i32> {
    let request = StartOperationRequest {
        kind: VolumeOperationKind::Move.into(),
        volume: args.volume,
        from: args.from.unwrap_or_default(),
        to: args.to,
        replace: args.replace,
        ..StartOperationRequest::default()
    };
    Follower::new(&args.operation).run(node, request, |outcome| output::print_line(&outcome.operation.volume))
}

pub(super) fn back_up_volume(node: &Node, args: Backup) -> Result<i32> {
    let local_repo = local_repository(args.target.as_deref(), &args.repository, &args.operation)?;
    let inherit_consistency = args.consistency.is_none();
    let to_shell_command =
        |hook: Option<String>| hook.map(|hook| vec!["/bin/sh".to_owned(), "-c".to_owned(), hook]).unwrap_or_default();
    let consistency = match args.consistency.as_deref() {
        Some("stop") => BackupConsistency::Stop,
        Some("none") => BackupConsistency::None,
        _ => BackupConsistency::Pause,
    };
    let policy = BackupPolicy {
        target: args.target.unwrap_or_default(),
        keep: merge_retention(&args.retention, None),
        consistency: consistency.into(),
        pre_hook: to_shell_command(args.pre_hook),
        post_hook: to_shell_command(args.post_hook),
        ..BackupPolicy::default()
    };
    if let Some(files) = local_repo {
        let backup_result = node.engine().back_up_volumes(&args.volumes, &files, &policy)?;
        print_notes(&backup_result.notes);
        backup_result.entries.iter().try_for_each(|entry| output::print_line(short_snapshot_id(&entry.id)))?;
        return Ok(0);
    }
    let [volume] = args.volumes.as_slice() else {
        bail!("with --target, name one volume: the other volumes of its task are saved with it");
    };
    let request = StartOperationRequest {
        kind: VolumeOperationKind::Backup.into(),
        volume: volume.clone(),
        from: args.from.unwrap_or_default(),
        backup: Some(policy),
        inherit_consistency,
        ..StartOperationRequest::default()
    };
    Follower::new(&args.operation).run(node, request, |outcome| print_saved(outcome, volume, args.operation.quiet))
}

/// Prints the snapshots that a backup saved. Only the snapshot ID of `volume` goes to standard output, so that scripts can pass it to
/// `--at`.
fn print_saved(outcome: &Outcome, volume: &str, is_quiet: bool) -> Result<()> {
    let saved_snapshots = &outcome.details.saved;
    if !is_quiet {
        saved_snapshots.iter().for_each(|entry| eprintln!("Saved {}", describe_snapshot(entry)));
    }
    let named_snapshot =
        saved_snapshots.iter().find(|entry| SnapshotSummary::from(*entry).volume == volume).map(|entry| &entry.id);
    let single_snapshot = (outcome.operation.volume == volume).then_some(&outcome.operation.snapshot);
    named_snapshot.or(single_snapshot).map_or(Ok(()), |id| output::print_line(short_snapshot_id(id)))
}

/// Runs `swarm snapshot save --target`, which backs up the swarm's state to a backup target.
pub(in crate::commands) fn back_up_swarm(node: &Node, target: String) -> Result<i32> {
    let request = StartOperationRequest {
        kind: VolumeOperationKind::SwarmBackup.into(),
        backup: Some(BackupPolicy { target, ..BackupPolicy::default() }),
        ..StartOperationRequest::default()
    };
    let flags = OperationFlags { quiet: true, ..OperationFlags::default() };
    Follower::new(&flags)
        .run(node, request, |outcome| output::print_line(short_snapshot_id(&outcome.operation.snapshot)))
}

pub(super) fn cancel_operations(node: &Node, args: &Names) -> Result<i32> {
    context::block_on(async {
        let swarm = node.engine().swarm().await?;
        for_each_name_async(&args.volumes, async |name| swarm.cancel_volume_operation(name).await.map(drop)).await
    })
}

pub(super) fn list_operations(node: &Node, args: &Output) -> Result<i32> {
    let operations = context::block_on(async { Ok(node.engine().swarm().await?.list_volume_operations().await?) })?;
    let now = Timestamp::now();
    let to_row = |operation: &Operation| {
        let relative_time = match operation.time.as_second() - now.as_second() {
            seconds @ 1.. => format!("in {}", skep_common::human::duration(seconds).to_lowercase()),
            _ => human::format_time_ago(operation.time, now),
        };
        json!({
            "ID": if args.quiet || args.format.is_some() { &operation.id } else { short_id(&operation.id) },
            "Kind": operation.kind,
            "Volume": operation.volume,
            "Node": operation.node,
            "Destination": operation.destination,
            "State": operation.state,
            "Time": relative_time,
            "Size": human::size(operation.bytes as f64, 4),
            "Snapshot": operation.snapshot,
            "Message": operation.message,
        })
    };
    let operation_table = List {
        columns: &[
            ("ID", "ID"),
            ("KIND", "Kind"),
            ("VOLUME", "Volume"),
            ("FROM", "Node"),
            ("TO", "Destination"),
            ("STATE", "State"),
            ("TIME", "Time"),
            ("SIZE", "Size"),
            ("MESSAGE", "Message"),
        ],
        extra_columns: &[("SNAPSHOT", "Snapshot")],
        rows: operations.iter().map(to_row).collect(),
    };
    operation_table.print(args.format.as_deref(), args.quiet.then_some("ID"))?;
    Ok(0)
}
