//! `skep volume move`, `backup`, `restore`, `ps` and `cancel`.

use anyhow::{Result, bail};
use jiff::Timestamp;
use serde_json::json;
use skep_common::names::short_id;
use skep_engine::swarm_volumes::{
    BackupConsistency, BackupPolicy, Operation, StartOperationRequest, VolumeOperationKind,
};
use skep_engine::volume_data::RepositoryFiles;

use crate::args::backup::{Output, Repository};
use crate::args::volume::{Backup, Move, Names, OperationFlags, Restore};
use crate::commands::backup::{merge_retention, repository_files, short_snapshot_id};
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
    run_operation(node, request, &args.operation)
}

pub(super) fn back_up_volume(node: &Node, args: Backup) -> Result<i32> {
    let local = local_repository(args.target.as_deref(), &args.repository, &args.operation)?;
    let inherit_consistency = args.consistency.is_none();
    let shell =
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
        pre_hook: shell(args.pre_hook),
        post_hook: shell(args.post_hook),
        ..BackupPolicy::default()
    };
    if let Some(files) = local {
        let (snapshot, note) = node.engine().back_up_volume_with_note(&args.volume, &files, &policy)?;
        return print_outcome(short_snapshot_id(&snapshot.id), &note);
    }
    let request = StartOperationRequest {
        kind: VolumeOperationKind::Backup.into(),
        volume: args.volume,
        from: args.from.unwrap_or_default(),
        backup: Some(policy),
        inherit_consistency,
        ..StartOperationRequest::default()
    };
    run_operation(node, request, &args.operation)
}

pub(super) fn restore_volume(node: &Node, args: Restore) -> Result<i32> {
    let (from, restore_as) = (args.from.unwrap_or_default(), args.restore_as.unwrap_or_else(|| args.volume.clone()));
    // An unset variable in `--as "$NAME"` must not restore over the volume itself.
    skep_common::names::check_volume_name(&restore_as)?;
    if let Some(files) = local_repository(args.target.as_deref(), &args.repository, &args.operation)? {
        if restore_as != args.volume && !args.replace && node.engine().inspect_volume(&restore_as).is_ok() {
            bail!("volume {restore_as} already exists: choose another name, or pass --replace");
        }
        let note = node.engine().restore_volume(&args.volume, &restore_as, &args.at, &from, &files)?;
        return print_outcome(&restore_as, &note);
    }
    let request = StartOperationRequest {
        kind: VolumeOperationKind::Restore.into(),
        volume: args.volume,
        from,
        to: args.node.unwrap_or_default(),
        backup: args.target.map(|target| BackupPolicy { target, ..BackupPolicy::default() }),
        snapshot: args.at,
        replace: args.replace,
        restore_as,
        ..StartOperationRequest::default()
    };
    run_operation(node, request, &args.operation)
}

/// `swarm snapshot save --target`.
pub(in crate::commands) fn back_up_swarm(node: &Node, target: String) -> Result<i32> {
    let request = StartOperationRequest {
        kind: VolumeOperationKind::SwarmBackup.into(),
        backup: Some(BackupPolicy { target, ..BackupPolicy::default() }),
        ..StartOperationRequest::default()
    };
    run_operation(node, request, &OperationFlags { quiet: true, ..OperationFlags::default() })
}

/// The repository of `--url`; `None` with `--target`.
fn local_repository(
    target: Option<&str>,
    repository: &Repository,
    flags: &OperationFlags,
) -> Result<Option<RepositoryFiles>> {
    match repository_files(repository) {
        None if target.is_none() => {
            bail!("pass --target with a name from `skep backup target ls`, or --url and --password-file")
        }
        Some(_) if flags.detach || flags.timeout.is_some() => bail!("--detach and --timeout need --target"),
        files => Ok(files),
    }
}

pub(super) fn print_outcome(name: &str, note: &str) -> Result<i32> {
    if !note.is_empty() {
        eprintln!("{note}");
    }
    output::print_line(name)?;
    Ok(0)
}

/// Prints the snapshot of a backup, and the volumes of other operations.
fn run_operation(node: &Node, request: StartOperationRequest, flags: &OperationFlags) -> Result<i32> {
    let is_backup = matches!(request.kind(), VolumeOperationKind::Backup | VolumeOperationKind::SwarmBackup);
    let request = StartOperationRequest { timeout_ns: flags.timeout.unwrap_or_default(), ..request };
    let report = |Operation { volume, node, destination, state, message, bytes, .. }: &Operation| {
        if !flags.quiet {
            let size = if *bytes == 0 { String::new() } else { format!(" ({})", human::size(*bytes as f64, 4)) };
            let separator = if message.is_empty() { "" } else { ": " };
            eprintln!("{volume}, {node} to {destination}: {state}{size}{separator}{message}");
        }
    };
    context::block_on(async {
        let swarm = node.engine().swarm().await?;
        let mut errors = Vec::new();
        for id in swarm.start_volume_operation(request).await? {
            if flags.detach {
                output::print_line(id)?;
                continue;
            }
            match swarm.wait_for_volume_operation(&id, report).await {
                Ok(done) => {
                    _ = print_outcome(
                        if is_backup { short_snapshot_id(&done.snapshot) } else { &done.volume },
                        &done.message,
                    )?
                }
                Err(error) => errors.push(format!("{:#}", anyhow::Error::from(error))),
            }
        }
        if errors.is_empty() { Ok(0) } else { bail!(errors.join("\n")) }
    })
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
    let row = |operation: &Operation| {
        let time = match operation.time.as_second() - now.as_second() {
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
            "Time": time,
            "Size": human::size(operation.bytes as f64, 4),
            "Snapshot": operation.snapshot,
            "Message": operation.message.replace(char::is_control, " "),
        })
    };
    let list = List {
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
        more: &[("SNAPSHOT", "Snapshot")],
        rows: operations.iter().map(row).collect(),
    };
    list.print(args.format.as_deref(), args.quiet.then_some("ID"))?;
    Ok(0)
}
