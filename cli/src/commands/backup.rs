//! `skep backup …`: manages backup targets and lists their snapshots.

use anyhow::{Context, Result, bail};
use serde_json::json;
use skep_engine::swarm_volumes::{BackupPolicy, BackupRetention, BackupSnapshot, BackupTarget};
use skep_engine::time::timestamp;
use skep_engine::volume_data::RepositoryFiles;

use crate::args::backup::{Command, List as ListFlags, Output, Repository, Retention, Target, TargetSettings};
use crate::context::{self, Node};
use crate::failure::for_each_name_async;
use crate::format::human;
use crate::format::output::{self, List};

/// Runs a `backup` subcommand.
pub(super) fn dispatch(node: &Node, command: Command) -> Result<i32> {
    match command {
        Command::Ls(args) => list_snapshots(node, &args),
        Command::Target(Target::Create(args)) => put_target(node, &args, false),
        Command::Target(Target::Update(args)) => put_target(node, &args, true),
        Command::Target(Target::Ls(args)) => list_targets(node, &args),
        Command::Target(Target::Rm(args)) => context::block_on(async {
            let swarm = node.engine().swarm().await?;
            for_each_name_async(&args.names, async |name| swarm.remove_backup_target(name).await).await
        }),
    }
}

/// The repository of `--url`, if that was given.
pub(super) fn repository_files(args: &Repository) -> Option<RepositoryFiles> {
    Some(RepositoryFiles {
        url: args.url.clone()?,
        password_file: args.password_file.clone()?,
        credentials_file: args.credentials_file.clone(),
    })
}

/// `stored` with the `--keep-…` flags applied.
pub(super) fn merge_retention(args: &Retention, stored: Option<BackupRetention>) -> Option<BackupRetention> {
    let stored = stored.unwrap_or_default();
    let merged = BackupRetention {
        last: args.keep_last.unwrap_or(stored.last),
        hourly: args.keep_hourly.unwrap_or(stored.hourly),
        daily: args.keep_daily.unwrap_or(stored.daily),
        weekly: args.keep_weekly.unwrap_or(stored.weekly),
        monthly: args.keep_monthly.unwrap_or(stored.monthly),
        yearly: args.keep_yearly.unwrap_or(stored.yearly),
    };
    (merged != BackupRetention::default()).then_some(merged)
}

/// As restic abbreviates it.
pub(super) fn short_snapshot_id(id: &str) -> &str {
    id.get(..8).unwrap_or(id)
}

fn merge_target(args: &TargetSettings, stored: BackupTarget) -> Result<BackupTarget> {
    let policy = stored.swarm_snapshots.unwrap_or_default();
    let policy = BackupPolicy {
        schedule: args.swarm_schedule.clone().unwrap_or(policy.schedule),
        time_zone: args.time_zone.clone().unwrap_or(policy.time_zone),
        keep: merge_retention(&args.retention, policy.keep),
        ..BackupPolicy::default()
    };
    if policy.schedule.is_empty() && (args.time_zone.is_some() || merge_retention(&args.retention, None).is_some()) {
        bail!(
            "--time-zone and the --keep flags need --swarm-schedule; a volume's retention is part of its --volume-backup"
        );
    }
    let target = BackupTarget {
        name: args.name.clone(),
        url: args.url.clone().unwrap_or(stored.url),
        password_secret: args.password.clone().unwrap_or(stored.password_secret),
        credentials_secret: args.credentials.clone().unwrap_or(stored.credentials_secret),
        swarm_snapshots: (!policy.schedule.is_empty()).then_some(policy),
    };
    if target.url.is_empty() || target.password_secret.is_empty() {
        bail!("a backup target needs --url, and --password with the name of a secret");
    }
    Ok(target)
}

fn put_target(node: &Node, args: &TargetSettings, replace: bool) -> Result<i32> {
    context::block_on(async {
        let swarm = node.engine().swarm().await?;
        let mut stored = BackupTarget::default();
        if replace {
            let found = swarm.list_backup_targets().await?.into_iter().find(|target| target.name == args.name);
            stored =
                found.with_context(|| format!("backup target {} not found: see `skep backup target ls`", args.name))?;
        }
        Ok(swarm.put_backup_target(merge_target(args, stored)?, replace).await?)
    })?;
    output::print_line(&args.name)?;
    Ok(0)
}

fn list_targets(node: &Node, args: &Output) -> Result<i32> {
    let targets = context::block_on(async { Ok(node.engine().swarm().await?.list_backup_targets().await?) })?;
    let row = |target: BackupTarget| {
        json!({
            "Name": target.name,
            "URL": target.url,
            "Password": target.password_secret,
            "Credentials": target.credentials_secret,
            "SwarmSchedule": target.swarm_snapshots.unwrap_or_default().schedule,
        })
    };
    let list = List {
        columns: &[("NAME", "Name"), ("URL", "URL"), ("SWARM SCHEDULE", "SwarmSchedule")],
        more: &[("PASSWORD", "Password"), ("CREDENTIALS", "Credentials")],
        rows: targets.into_iter().map(row).collect(),
    };
    list.print(args.format.as_deref(), args.quiet.then_some("Name"))?;
    Ok(0)
}

fn list_snapshots(node: &Node, args: &ListFlags) -> Result<i32> {
    let target = args.target.as_deref().unwrap_or_default();
    let snapshots = match repository_files(&args.repository) {
        Some(files) => node.engine().list_backups(&files)?,
        None => context::block_on(async { Ok(node.engine().swarm().await?.list_backups(target).await?) })?,
    };
    let row = |snapshot: &BackupSnapshot| {
        json!({
            "ID": short_snapshot_id(&snapshot.id),
            "Time": timestamp(snapshot.time_ns).map(|time| format!("{time:.0}")).unwrap_or_default(),
            "Volume": if snapshot.volume.is_empty() { "<swarm>" } else { &snapshot.volume },
            "Node": snapshot.hostname,
            "Size": human::size(snapshot.bytes as f64, 4),
        })
    };
    let list = List {
        columns: &[("ID", "ID"), ("TIME", "Time"), ("VOLUME", "Volume"), ("NODE", "Node"), ("SIZE", "Size")],
        more: &[],
        rows: snapshots.iter().map(row).collect(),
    };
    list.print(args.output.format.as_deref(), args.output.quiet.then_some("ID"))?;
    Ok(0)
}
