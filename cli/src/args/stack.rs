//! Flags of `stack …`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use skep_common::duration;

use super::service::{LogFlags, WaitLimits};
use super::{ListFlags, TaskListFlags};

/// `stack …`
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum Command {
    /// Outputs the final config file, after doing merges and interpolations
    Config(Config),
    /// Deploy a new stack or update an existing stack
    #[command(visible_alias = "up")]
    Deploy(Deploy),
    /// Show what differs between two releases of a stack
    Diff(Diff),
    /// List the releases of a stack
    History(History),
    /// Fetch the logs of all services of a stack
    Logs(Logs),
    /// List stacks
    #[command(visible_alias = "list")]
    Ls(List),
    /// Show what deploying a stack would change
    Plan(Plan),
    /// List the tasks in the stack
    Ps(Tasks),
    /// Remove one or more stacks
    #[command(visible_aliases = ["remove", "down"])]
    Rm(Remove),
    /// Return a stack to an earlier release
    Rollback(Rollback),
    /// List the services in the stack
    Services(Services),
}

/// Flags that select a stack's Compose files, env files and profiles.
#[derive(Debug, Clone, Args)]
pub(crate) struct FileFlags {
    /// Path to a Compose file, or "-" to read from stdin
    #[arg(short, long, value_name = "stringSlice", value_delimiter = ',')]
    pub compose_file: Vec<String>,
    /// Read variables from this file instead of ".env"
    #[arg(long, value_name = "string")]
    pub env_file: Vec<String>,
    /// Specify a profile to enable
    #[arg(long, value_name = "string")]
    pub profile: Vec<String>,
}

/// Flags shared by `stack deploy` and `stack plan`.
#[derive(Debug, Clone, Args)]
pub(crate) struct DeployFlags {
    /// The stack's input files.
    #[command(flatten)]
    pub files: FileFlags,
    /// Prune services that are no longer referenced
    #[arg(long)]
    pub prune: bool,
    /// Query the registry to resolve image digest and supported platforms ("always", "changed", "never")
    #[arg(long, value_name = "string", default_value = "always")]
    pub resolve_image: String,
}

/// `stack logs`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] STACK")]
pub(crate) struct Logs {
    /// Flags shared with `service logs`.
    #[command(flatten)]
    pub flags: LogFlags,
    /// The stack
    #[arg(value_name = "STACK")]
    pub stack: String,
}

/// `stack config`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct Config {
    /// The stack's input files.
    #[command(flatten)]
    pub files: FileFlags,
    /// Skip interpolation and output only merged config
    #[arg(long)]
    pub skip_interpolation: bool,
}

/// `stack deploy`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] STACK")]
pub(crate) struct Deploy {
    /// Flags shared with `stack plan`.
    #[command(flatten)]
    pub deploy: DeployFlags,
    /// Apply a plan saved by `stack plan --out`, if nothing has changed since
    #[arg(long, value_name = "file")]
    pub apply: Option<PathBuf>,
    /// Undo the release if it fails
    #[arg(long, value_name = "bool", default_value = "true", num_args = 0..=1, require_equals = true,
          default_missing_value = "true", action = clap::ArgAction::Set)]
    pub atomic: bool,
    /// Build the images of services with a "build" section, and deploy them without a registry
    #[arg(long, conflicts_with_all = ["apply", "plan"])]
    pub build: bool,
    /// Deploy only if the plan still matches this index from `stack plan`
    #[arg(long, value_name = "string")]
    pub check_index: Option<String>,
    /// Exit immediately instead of waiting for the stack services to converge
    #[arg(short, long, value_name = "bool", default_value = "false", num_args = 0..=1, require_equals = true,
          default_missing_value = "true", action = clap::ArgAction::Set)]
    pub detach: bool,
    /// Exit with 1 if an update is rolled back by its failure action
    #[arg(long, value_name = "bool", default_value = "true", num_args = 0..=1, require_equals = true,
          default_missing_value = "true", action = clap::ArgAction::Set)]
    pub fail_on_rollback: bool,
    /// Output format for --plan ("pretty", "json")
    #[arg(long, value_name = "string", default_value = "pretty", value_parser = ["pretty", "json"])]
    pub format: String,
    /// Time limits.
    #[command(flatten)]
    pub limits: WaitLimits,
    /// Describe the release in the stack's history
    #[arg(short, long, value_name = "string")]
    pub message: Option<String>,
    /// Show what would change without deploying
    #[arg(long)]
    pub plan: bool,
    /// Suppress progress output
    #[arg(short, long)]
    pub quiet: bool,
    /// Send registry authentication details to Swarm agents
    #[arg(long)]
    pub with_registry_auth: bool,
    /// The stack
    #[arg(value_name = "STACK")]
    pub stack: String,
}

/// `stack plan`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] STACK")]
pub(crate) struct Plan {
    /// Flags shared with `stack deploy`.
    #[command(flatten)]
    pub deploy: DeployFlags,
    /// Format output ("pretty", "json")
    #[arg(long, value_name = "string", default_value = "pretty", value_parser = ["pretty", "json"])]
    pub format: String,
    /// Save the plan to a file for `stack deploy --apply`; the file contains secret values
    #[arg(long, value_name = "file")]
    pub out: Option<PathBuf>,
    /// The stack
    #[arg(value_name = "STACK")]
    pub stack: String,
}

/// `stack history`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] STACK")]
pub(crate) struct History {
    /// Format output using a custom template: 'table', 'table TEMPLATE', 'json', or a Go template
    #[arg(long, value_name = "string")]
    pub format: Option<String>,
    /// Do not truncate output
    #[arg(long)]
    pub no_trunc: bool,
    /// Only display release numbers
    #[arg(short, long)]
    pub quiet: bool,
    /// The stack
    #[arg(value_name = "STACK")]
    pub stack: String,
}

/// `stack diff`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] STACK FROM [TO]")]
pub(crate) struct Diff {
    /// Format output ("pretty", "json")
    #[arg(long, value_name = "string", default_value = "pretty", value_parser = ["pretty", "json"])]
    pub format: String,
    /// The stack
    #[arg(value_name = "STACK")]
    pub stack: String,
    /// The number of a release
    #[arg(value_name = "FROM", value_parser = parse_release_number)]
    pub from: u64,
    /// The release to compare it with; the latest by default
    #[arg(value_name = "TO", value_parser = parse_release_number)]
    pub to: Option<u64>,
}

/// `stack rollback`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] STACK")]
pub(crate) struct Rollback {
    /// Exit immediately instead of waiting for the stack services to converge
    #[arg(short, long)]
    pub detach: bool,
    /// Output format for --plan ("pretty", "json")
    #[arg(long, value_name = "string", default_value = "pretty", value_parser = ["pretty", "json"])]
    pub format: String,
    /// Time limits.
    #[command(flatten)]
    pub limits: WaitLimits,
    /// Describe the rollback in the stack's history
    #[arg(short, long, value_name = "string")]
    pub message: Option<String>,
    /// Show what would change without rolling back
    #[arg(long)]
    pub plan: bool,
    /// Suppress progress output
    #[arg(short, long)]
    pub quiet: bool,
    /// Run the jobs that the rollback changes, such as migrations
    #[arg(long)]
    pub run_jobs: bool,
    /// The release to return to; by default the last good one that differs from what runs
    #[arg(long, value_name = "uint", value_parser = parse_release_number)]
    pub to: Option<u64>,
    /// Send registry authentication details to Swarm agents
    #[arg(long)]
    pub with_registry_auth: bool,
    /// Also restore the values that the stack's secrets had
    #[arg(long)]
    pub with_secrets: bool,
    /// The stack
    #[arg(value_name = "STACK")]
    pub stack: String,
}

fn parse_release_number(text: &str) -> Result<u64, &'static str> {
    text.parse().ok().filter(|number| *number > 0).ok_or("use a release number from `skep stack history`")
}

/// `stack ls`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct List {
    /// Format output using a custom template: 'table', 'table TEMPLATE', 'json', or a Go template
    #[arg(long, value_name = "string")]
    pub format: Option<String>,
}

/// `stack ps`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] STACK")]
pub(crate) struct Tasks {
    /// Filter and format flags.
    #[command(flatten)]
    pub shown: TaskListFlags,
    /// The stack
    #[arg(value_name = "STACK")]
    pub stack: String,
}

/// `stack services`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] STACK")]
pub(crate) struct Services {
    /// Filter, format, quiet.
    #[command(flatten)]
    pub list: ListFlags,
    /// The stack
    #[arg(value_name = "STACK")]
    pub stack: String,
}

/// `stack rm`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] STACK [STACK...]")]
pub(crate) struct Remove {
    /// Do not wait for stack removal
    #[arg(short, long, value_name = "bool", default_value = "false", num_args = 0..=1, require_equals = true,
          default_missing_value = "true", action = clap::ArgAction::Set)]
    pub detach: bool,
    /// Do not ask before removing volumes
    #[arg(short, long, requires = "volumes")]
    pub force: bool,
    /// Wait at most this long for the tasks to stop, and then exit with 1 (ns|us|ms|s|m|h)
    #[arg(long, value_name = "duration", value_parser = duration::parse_positive_nanoseconds)]
    pub timeout: Option<i64>,
    /// Also remove the stack's volumes on all nodes, once its tasks have stopped
    #[arg(short, long)]
    pub volumes: bool,
    /// The stacks
    #[arg(required = true, value_name = "STACK")]
    pub stacks: Vec<String>,
}
