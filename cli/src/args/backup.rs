//! Flags of `backup …`, and those that the backup commands of `volume` and `swarm snapshot` share.

use std::path::PathBuf;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};

use super::volume::OperationFlags;

/// `backup …`
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum Command {
    /// Look for missing and damaged objects in a backup repository
    Check(Check),
    /// List the snapshots in a backup repository
    #[command(visible_alias = "list")]
    Ls(List),
    /// Free the space of removed snapshots in a backup repository
    Prune(Maintenance),
    /// Declare a restored or recovered swarm a drill, or the original's replacement
    Resume(Resume),
    /// Remove snapshots, with the others of their sets
    #[command(visible_alias = "remove")]
    Rm(Remove),
    /// Manage the repositories that the swarm backs up to
    #[command(subcommand, override_usage = "COMMAND")]
    Target(Target),
    /// Restore a backup into scratch volumes, and test it with a command
    Verify(Verify),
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

/// The output flags of a list command that has no `--filter`.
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

/// Which snapshot to take.
#[derive(Debug, Args)]
pub(crate) struct SnapshotChoice {
    /// The snapshot: "latest", an ID, or a time for the last one up to then
    #[arg(long, value_name = "string", default_value = "latest")]
    pub at: String,
    /// Choose among the snapshots of this origin, as "backup ls" shows it
    #[arg(long, value_name = "string", value_parser = NonEmptyStringValueParser::new())]
    pub origin: Option<String>,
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

/// `backup prune`, and the same flags of `backup check`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] [TARGET]")]
pub(crate) struct Maintenance {
    #[command(flatten)]
    pub repository: Repository,
    #[command(flatten)]
    pub operation: OperationFlags,
    /// The backup target
    #[arg(value_name = "TARGET", required_unless_present = "url", conflicts_with = "url")]
    pub target: Option<String>,
}

/// `backup check`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] [TARGET]")]
pub(crate) struct Check {
    /// Also download and authenticate all data
    #[arg(long)]
    pub read_data: bool,
    #[command(flatten)]
    pub maintenance: Maintenance,
}

/// `backup rm`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] [TARGET] ID [ID...]")]
pub(crate) struct Remove {
    /// Also remove the newest good snapshot of an origin, and those of other swarms, hosts or release 0.2.0
    #[arg(short, long)]
    pub force: bool,
    #[command(flatten)]
    pub repository: Repository,
    /// The backup target, unless there is --url, and then the snapshots
    #[arg(value_name = "ID", required = true)]
    pub operands: Vec<String>,
}

/// `backup resume`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] [SERVICE...]")]
pub(crate) struct Resume {
    /// The services that a drill starts
    #[arg(value_name = "SERVICE", conflicts_with = "replace_original")]
    pub services: Vec<String>,
    /// The original swarm still runs: start only the named services, write separate snapshots, and remove none of its snapshots
    #[arg(long)]
    pub drill: bool,
    /// The original swarm is gone: start all services, continue its backups, and apply the retention to its snapshots
    #[arg(long)]
    pub replace_original: bool,
}

/// `backup verify`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] VOLUME [-- COMMAND [ARG...]]")]
pub(crate) struct Verify {
    /// The backup target
    #[arg(long, value_name = "string", conflicts_with = "url")]
    pub target: Option<String>,
    #[command(flatten)]
    pub snapshot: SnapshotChoice,
    /// Among replicas, verify the one on this node; otherwise use the backups made on this host
    #[arg(long, value_name = "string")]
    pub from: Option<String>,
    /// The node to run the command on (default: the one that has the volume)
    #[arg(long, value_name = "string", conflicts_with = "url")]
    pub node: Option<String>,
    /// The service whose image and settings to use, if several mount the volume
    #[arg(long, value_name = "string", conflicts_with = "url")]
    pub service: Option<String>,
    /// With --url: the image to run the command in
    #[arg(long, value_name = "string", conflicts_with = "target")]
    pub image: Option<String>,
    /// With --url: the volume's path in the container, or VOLUME:PATH for another volume of the backup
    #[arg(long, value_name = "list", conflicts_with = "target")]
    pub mount: Vec<String>,
    #[command(flatten)]
    pub repository: Repository,
    #[command(flatten)]
    pub operation: OperationFlags,
    /// The volume that was backed up
    #[arg(value_name = "VOLUME")]
    pub volume: String,
    /// The command (default: the service's label skep.backup.verify.command)
    #[arg(last = true, value_name = "COMMAND")]
    pub command: Vec<String>,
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
    #[command(flatten)]
    pub snapshot: SnapshotChoice,
    /// The file to write; its key goes to FILE.key
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
}
