//! `skep backup check` and `prune`.

use anyhow::{Result, ensure};
use skep_engine::swarm::volumes::{
    BackupPolicy, CheckReport, StartCheckRequest, StartOperationRequest, VolumeOperationKind,
};

use super::local_repository;
use super::snapshots::short_snapshot_id;
use crate::args::backup::{Check, Maintenance};
use crate::commands::volume::follow::{Follower, print_notes};
use crate::context::{self, Node};
use crate::format::{human, output};

pub(super) fn check_repository(node: &Node, args: Check) -> Result<i32> {
    let Maintenance { repository, operation: operation_flags, target } = args.maintenance;
    if let Some(files) = local_repository(target.as_deref(), &repository, &operation_flags)? {
        let check_report = node.engine().check_backups(&files, args.read_data)?;
        print_report(&check_report, args.read_data)?;
        ensure!(
            is_clean(&check_report),
            "the repository is damaged: make a new backup, check again, and remove the snapshots that stay damaged with \
             `skep backup rm`"
        );
        return Ok(0);
    }
    let request = StartCheckRequest {
        target: target.unwrap_or_default(),
        reads_data: args.read_data,
        timeout_ns: operation_flags.timeout.unwrap_or_default(),
    };
    context::block_on(async {
        let swarm = node.engine().swarm().await?;
        let id = swarm.start_backup_check(request).await?;
        let Some(outcome) = Follower::new(&operation_flags).follow(&swarm, &id).await? else { return Ok(0) };
        outcome.details.check.iter().try_for_each(|check_report| print_report(check_report, args.read_data))?;
        outcome.check()?;
        Ok(0)
    })
}

fn is_clean(report: &CheckReport) -> bool {
    report.problems.is_empty() && report.damaged_snapshots.is_empty()
}

fn print_report(report: &CheckReport, has_read_data: bool) -> Result<()> {
    print_notes(&report.problems);
    for id in &report.damaged_snapshots {
        eprintln!("snapshot {} cannot be restored", short_snapshot_id(id));
    }
    let summary_text = if is_clean(report) { "No damage found" } else { "Damage found" };
    let read_summary = match has_read_data {
        true => human::size(report.bytes_read as f64, 4),
        false => "none (see --read-data)".to_owned(),
    };
    output::print_line(format!(
        "{summary_text}. Snapshots: {}, packs: {}, data read: {read_summary}",
        report.snapshots, report.packs
    ))
}

pub(super) fn prune_repository(node: &Node, args: Maintenance) -> Result<i32> {
    const PRUNED: &str = "Pruned. Unreferenced data is deleted, unless a snapshot is damaged.";
    if let Some(files) = local_repository(args.target.as_deref(), &args.repository, &args.operation)? {
        node.engine().prune_backups(&files)?;
        output::print_line(PRUNED)?;
        return Ok(0);
    }
    let request = StartOperationRequest {
        kind: VolumeOperationKind::Prune.into(),
        backup: args.target.map(|target| BackupPolicy { target, ..BackupPolicy::default() }),
        ..StartOperationRequest::default()
    };
    Follower::new(&args.operation).run(node, request, |_| output::print_line(PRUNED))
}
