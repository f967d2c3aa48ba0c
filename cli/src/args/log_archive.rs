//! Flags of `system log-archive …`.

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use skep_common::{duration, human};

/// `system log-archive …`
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum Command {
    /// Show or change how much the archive keeps
    Limits(Limits),
    /// List the services that have archived logs
    #[command(visible_alias = "list")]
    Ls(List),
    /// Delete archived logs
    #[command(visible_alias = "remove")]
    Rm(Remove),
}

/// `system log-archive ls`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct List {
    /// Show every node of the swarm
    #[arg(long)]
    pub all_nodes: bool,
    /// Format output using a custom template: 'table', 'table TEMPLATE', 'json', or a Go template
    #[arg(long, value_name = "string")]
    pub format: Option<String>,
}

/// `system log-archive limits`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct Limits {
    /// Apply to every current node of the swarm
    #[arg(long)]
    pub all_nodes: bool,
    /// Format output using a custom template: 'table', 'table TEMPLATE', 'json', or a Go template
    #[arg(long, value_name = "string")]
    pub format: Option<String>,
    /// Keep a removed task's log this long (initially 168h)
    #[arg(long, value_name = "duration", value_parser = parse_seconds)]
    pub max_age: Option<u64>,
    /// Keep at most this much on a node (initially 1GiB); 0 keeps nothing
    #[arg(long, value_name = "bytes", value_parser = parse_bytes)]
    pub max_size: Option<u64>,
}

/// `system log-archive rm`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] [SERVICE|TASK...]")]
pub(crate) struct Remove {
    /// Delete the archived logs of all services
    #[arg(short, long, conflicts_with = "names")]
    pub all: bool,
    /// Delete on every node of the swarm
    #[arg(long)]
    pub all_nodes: bool,
    /// The services or tasks
    #[arg(value_name = "SERVICE|TASK")]
    pub names: Vec<String>,
}

fn parse_seconds(text: &str) -> Result<u64> {
    let seconds = duration::parse_nanoseconds(text)? / 1_000_000_000;
    ensure!(seconds > 0, "it must be at least 1s; to keep nothing, use --max-size 0");
    Ok(seconds.unsigned_abs())
}

fn parse_bytes(text: &str) -> Result<u64> {
    u64::try_from(human::parse_binary_size(text)?).context("it must not be negative")
}
