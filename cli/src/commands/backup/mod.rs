//! `skep backup …`: manages backup targets, and converts the flags that all backup commands share.

mod maintenance;
pub(super) mod snapshots;
mod verify;

use std::path::Path;

use anyhow::{Context, Result, bail};
use serde_json::json;
use skep_engine::host::volume_data::RepositoryFiles;
use skep_engine::swarm::volumes::{BackupPolicy, BackupRetention, BackupTarget};

use crate::args::backup::{Command, Output, Repository, Resume, Retention, Target, TargetSettings};
use crate::args::volume::OperationFlags;
use crate::context::{self, Node};
use crate::failure::for_each_name_async;
use crate::format::output::{self, List};

/// Runs a `backup` subcommand.
pub(super) fn dispatch(node: &Node, command: Command) -> Result<i32> {
    match command {
        Command::Check(args) => maintenance::check_repository(node, args),
        Command::Ls(args) => snapshots::list_snapshots(node, &args),
        Command::Prune(args) => maintenance::prune_repository(node, args),
        Command::Resume(args) => resume_backups(node, &args),
        Command::Rm(args) => snapshots::remove_snapshots(node, &args),
        Command::Verify(args) => verify::verify_backup(node, args),
        Command::Target(Target::Create(args)) => put_target(node, &args, false),
        Command::Target(Target::Update(args)) => put_target(node, &args, true),
        Command::Target(Target::Ls(args)) => list_targets(node, &args),
        Command::Target(Target::Rm(args)) => context::block_on(async {
            let swarm = node.engine().swarm().await?;
            for_each_name_async(&args.names, async |name| swarm.remove_backup_target(name).await).await
        }),
    }
}

/// The backup repository that `--url` specifies, if that flag was given.
pub(super) fn repository_files(args: &Repository) -> Option<RepositoryFiles> {
    Some(RepositoryFiles {
        url: args.url.clone()?,
        password_file: args.password_file.clone()?,
        credentials_file: args.credentials_file.clone(),
    })
}

/// The repository given by `--url`; `None` if a backup target is used instead.
pub(super) fn local_repository(
    target: Option<&str>,
    repository: &Repository,
    flags: &OperationFlags,
) -> Result<Option<RepositoryFiles>> {
    match repository_files(repository) {
        None if target.is_none() => {
            bail!("pass --target with a name from `skep backup target ls`, or --url and --password-file")
        }
        Some(_) if flags.detach => bail!("--detach needs a backup target instead of --url"),
        Some(_) if flags.timeout.is_some() => bail!("--timeout needs a backup target instead of --url"),
        repo_files => Ok(repo_files),
    }
}

pub(super) fn print_warning(warning: Option<String>) {
    if let Some(warning) = warning {
        eprintln!("WARNING: {warning}");
    }
}

/// Returns `stored_retention` with the `--keep-…` flags applied.
pub(super) fn merge_retention(args: &Retention, stored_retention: Option<BackupRetention>) -> Option<BackupRetention> {
    let stored_retention = stored_retention.unwrap_or_default();
    let merged_retention = BackupRetention {
        last: args.keep_last.unwrap_or(stored_retention.last),
        hourly: args.keep_hourly.unwrap_or(stored_retention.hourly),
        daily: args.keep_daily.unwrap_or(stored_retention.daily),
        weekly: args.keep_weekly.unwrap_or(stored_retention.weekly),
        monthly: args.keep_monthly.unwrap_or(stored_retention.monthly),
        yearly: args.keep_yearly.unwrap_or(stored_retention.yearly),
    };
    (merged_retention != BackupRetention::default()).then_some(merged_retention)
}

fn merge_target(args: &TargetSettings, stored_target: BackupTarget) -> Result<BackupTarget> {
    let snapshot_policy = stored_target.swarm_snapshots.unwrap_or_default();
    let snapshot_policy = BackupPolicy {
        schedule: args.swarm_schedule.clone().unwrap_or(snapshot_policy.schedule),
        time_zone: args.time_zone.clone().unwrap_or(snapshot_policy.time_zone),
        keep: merge_retention(&args.retention, snapshot_policy.keep),
        ..BackupPolicy::default()
    };
    if snapshot_policy.schedule.is_empty()
        && (args.time_zone.is_some() || merge_retention(&args.retention, None).is_some())
    {
        bail!(
            "--time-zone and the --keep flags need --swarm-schedule; a volume's retention is part of its --volume-backup"
        );
    }
    let target = BackupTarget {
        name: args.name.clone(),
        url: args.url.clone().unwrap_or(stored_target.url),
        password_secret: args.password.clone().unwrap_or(stored_target.password_secret),
        credentials_secret: args.credentials.clone().unwrap_or(stored_target.credentials_secret),
        swarm_snapshots: (!snapshot_policy.schedule.is_empty()).then_some(snapshot_policy),
    };
    if target.url.is_empty() || target.password_secret.is_empty() {
        bail!("a backup target needs --url, and --password with the name of a secret");
    }
    Ok(target)
}

fn put_target(node: &Node, args: &TargetSettings, replace_existing: bool) -> Result<i32> {
    context::block_on(async {
        let swarm = node.engine().swarm().await?;
        let mut stored_target = BackupTarget::default();
        if replace_existing {
            let existing_target =
                swarm.list_backup_targets().await?.into_iter().find(|target| target.name == args.name);
            stored_target = existing_target
                .with_context(|| format!("backup target {} not found: see `skep backup target ls`", args.name))?;
        }
        let target = merge_target(args, stored_target)?;
        swarm.put_backup_target(target, replace_existing).await?;
        print_warning(args.url.as_deref().and_then(|url| own_disk_warning(node, url)));
        Ok(())
    })?;
    output::print_line(&args.name)?;
    Ok(0)
}

fn own_disk_warning(node: &Node, url: &str) -> Option<String> {
    skep_common::files::is_on_own_disk(Path::new(url), &node.engine().roots().root).then(|| {
        format!(
            "{url} is on this node's own disk, so its backups are lost with the node, and other nodes cannot read them: \
             mount the same share there on every node, or use S3"
        )
    })
}

fn list_targets(node: &Node, args: &Output) -> Result<i32> {
    let targets = context::block_on(async { Ok(node.engine().swarm().await?.list_backup_targets().await?) })?;
    let to_row = |target: BackupTarget| {
        json!({
            "Name": target.name,
            "URL": target.url,
            "Password": target.password_secret,
            "Credentials": target.credentials_secret,
            "SwarmSchedule": target.swarm_snapshots.unwrap_or_default().schedule,
        })
    };
    let table = List {
        columns: &[("NAME", "Name"), ("URL", "URL"), ("SWARM SCHEDULE", "SwarmSchedule")],
        extra_columns: &[("PASSWORD", "Password"), ("CREDENTIALS", "Credentials")],
        rows: targets.into_iter().map(to_row).collect(),
    };
    table.print(args.format.as_deref(), args.quiet.then_some("Name"))?;
    Ok(0)
}

fn resume_backups(node: &Node, args: &Resume) -> Result<i32> {
    if args.drill == args.replace_original {
        bail!("pass either --replace-original if the original swarm is gone, or --drill if it still runs");
    }
    context::block_on(async {
        Ok(node.engine().swarm().await?.resume_backups(args.drill, args.services.clone()).await?)
    })?;
    output::print_line(match args.drill {
        true => {
            "Resumed as a drill: only the services that you name start. The original swarm's snapshots stay as they are."
        }
        false => {
            "Services and backups resumed. This swarm's retention now also applies to the original swarm's snapshots."
        }
    })?;
    Ok(0)
}
