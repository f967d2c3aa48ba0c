//! Flags of `backup …`, and those that the backup commands of `volume` and `swarm snapshot` share.

use std::path::PathBuf;

use clap::{Args, Subcommand};

/// `backup …`
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum Command {
    /// List the snapshots in a backup repository
    #[command(visible_alias = "list")]
    Ls(List),
    /// Manage the repositories that the swarm backs up to
    #[command(subcommand, override_usage = "COMMAND")]
    Target(Target),
}

/// `backup target …`
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum Target {
    /// Create a backup target, and its repository if there is none
    Create(TargetSettings),
    /// List backup targets
    #[command(visible_alias = "list")]
    Ls(Output),
    /// Remove backup targets; their repositories stay
    #[command(visible_alias = "remove")]
    Rm(TargetNames),
    /// Change a backup target
    Update(TargetSettings),
}

/// The flags of a list without filters.
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct Output {
    /// Format output using a custom template: 'table', 'table TEMPLATE', 'json', or a Go template
    #[arg(long, value_name = "string")]
    pub format: Option<String>,
    /// Only display IDs
    #[arg(short, long)]
    pub quiet: bool,
}

/// A repository that this host opens itself.
#[derive(Debug, Args)]
pub(crate) struct Repository {
    /// Use this repository from this host, without a swarm: s3:https://HOST/BUCKET, or a directory
    #[arg(long, value_name = "string", requires = "password_file")]
    #[allow(rustdoc::bare_urls, reason = "help text")]
    pub url: Option<String>,
    /// File with the repository's password
    #[arg(long, value_name = "string", requires = "url")]
    pub password_file: Option<PathBuf>,
    /// File that sets AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY
    #[arg(long, value_name = "string", requires = "url")]
    pub credentials_file: Option<PathBuf>,
}

/// How many snapshots to keep.
#[derive(Debug, Args)]
pub(crate) struct Retention {
    /// Keep this many of the latest snapshots (without any --keep flag, all are kept)
    #[arg(long, value_name = "uint")]
    pub keep_last: Option<u32>,
    /// Keep the last snapshot of this many hours
    #[arg(long, value_name = "uint")]
    pub keep_hourly: Option<u32>,
    /// Keep the last snapshot of this many days
    #[arg(long, value_name = "uint")]
    pub keep_daily: Option<u32>,
    /// Keep the last snapshot of this many weeks
    #[arg(long, value_name = "uint")]
    pub keep_weekly: Option<u32>,
    /// Keep the last snapshot of this many months
    #[arg(long, value_name = "uint")]
    pub keep_monthly: Option<u32>,
    /// Keep the last snapshot of this many years
    #[arg(long, value_name = "uint")]
    pub keep_yearly: Option<u32>,
}

/// `backup ls`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] [TARGET]")]
pub(crate) struct List {
    #[command(flatten)]
    pub output: Output,
    #[command(flatten)]
    pub repository: Repository,
    /// The backup target
    #[arg(value_name = "TARGET", required_unless_present = "url", conflicts_with = "url")]
    pub target: Option<String>,
}

/// `backup target create` and `update`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] NAME")]
pub(crate) struct TargetSettings {
    /// The restic repository: s3:https://HOST/BUCKET, or a directory that all nodes share
    #[arg(long, value_name = "string")]
    #[allow(rustdoc::bare_urls, reason = "help text")]
    pub url: Option<String>,
    /// Name of the secret with the repository's password
    #[arg(long, value_name = "string")]
    pub password: Option<String>,
    /// Name of the secret that sets AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY
    #[arg(long, value_name = "string")]
    pub credentials: Option<String>,
    /// Save the swarm's own state on this cron schedule ("" turns it off); the --keep flags apply to those snapshots
    #[arg(long, value_name = "string")]
    pub swarm_schedule: Option<String>,
    /// Time zone of the schedule (default UTC)
    #[arg(long, value_name = "string")]
    pub time_zone: Option<String>,
    #[command(flatten)]
    pub retention: Retention,
    /// The target's name
    #[arg(value_name = "NAME")]
    pub name: String,
}

/// `backup target rm`
#[derive(Debug, Args)]
#[command(override_usage = "NAME [NAME...]")]
pub(crate) struct TargetNames {
    /// The targets
    #[arg(required = true, value_name = "NAME")]
    pub names: Vec<String>,
}

/// `swarm snapshot fetch`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] FILE")]
pub(crate) struct SnapshotFetch {
    #[command(flatten)]
    pub repository: Repository,
    /// The snapshot: "latest", an ID, or a time for the last one before it
    #[arg(long, value_name = "string", default_value = "latest")]
    pub at: String,
    /// The file to write; its key goes to FILE.key
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
}
