//! Flags of `alert …`.

use clap::{Args, Subcommand};
use skep_common::duration::parse_nanoseconds;

/// `alert …`
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum Command {
    /// List the kinds of problems, with their delays and thresholds
    Kinds(List),
    /// Change the delay or threshold of a kind of problem
    Set(Set),
    /// Show or change how alerts are grouped, resolved and repeated
    Settings(Settings),
    /// Hold back alerts for a time
    Silence(Silence),
    /// List the active silences
    Silences(List),
    /// Manage the webhooks that receive alerts
    #[command(subcommand, override_usage = "COMMAND")]
    Target(TargetCommand),
    /// Send a test message from the leader
    Test(Targets),
    /// End one or more silences
    Unsilence(Unsilence),
}

/// `alert target …`
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum TargetCommand {
    /// Create an alert target
    Create(Create),
    /// List alert targets
    #[command(visible_alias = "list")]
    Ls(List),
    /// Use alert targets again after the swarm was restored or recovered
    Resume(Targets),
    /// Remove one or more alert targets
    #[command(visible_alias = "remove")]
    Rm(Targets),
}

/// `alert kinds`, `alert silences` and `alert target ls`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct List {
    /// Format output using a custom template: 'table', 'table TEMPLATE', 'json', or a Go template
    #[arg(long, value_name = "string")]
    pub format: Option<String>,
    /// Only display the first column
    #[arg(short, long)]
    pub quiet: bool,
}

/// `alert set`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] KIND")]
pub(crate) struct Set {
    /// How long the problem must last before its alert opens
    #[arg(long, value_name = "duration", value_parser = parse_nanoseconds)]
    pub delay: Option<i64>,
    /// Restore the default delay and threshold
    #[arg(long)]
    pub reset: bool,
    /// The value at which it is a problem, in the unit that "alert kinds" shows
    #[arg(long, value_name = "uint")]
    pub threshold: Option<u64>,
    /// The kind of problem
    #[arg(value_name = "KIND")]
    pub kind: String,
}

/// `alert settings`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct Settings {
    /// Collect changes for this long into one message (default 30s)
    #[arg(long, value_name = "duration", value_parser = parse_nanoseconds)]
    pub group_interval: Option<i64>,
    /// Send a reminder of open alerts at this interval; 0 for never (default 4h)
    #[arg(long, value_name = "duration", value_parser = parse_nanoseconds)]
    pub repeat_interval: Option<i64>,
    /// Resolve an alert once its problem has been gone for this long (default 2m)
    #[arg(long, value_name = "duration", value_parser = parse_nanoseconds)]
    pub resolve_after: Option<i64>,
    /// The name of this swarm in messages (default: its ID)
    #[arg(long, value_name = "string")]
    pub swarm_name: Option<String>,
}

/// `alert silence`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct Silence {
    /// Silence every problem
    #[arg(long)]
    pub all: bool,
    /// The reason for the silence
    #[arg(long, value_name = "string")]
    pub comment: Option<String>,
    /// How long the silence lasts
    #[arg(long = "for", value_name = "duration", value_parser = parse_nanoseconds, default_value = "1h")]
    pub duration: i64,
    /// Only problems of this kind
    #[arg(long, value_name = "string")]
    pub kind: Vec<String>,
    /// Only problems of this node, and those that it causes
    #[arg(long, value_name = "string")]
    pub node: Vec<String>,
    /// Only problems of this service
    #[arg(long, value_name = "string")]
    pub service: Vec<String>,
    /// Only problems of this stack
    #[arg(long, value_name = "string")]
    pub stack: Vec<String>,
}

/// `alert unsilence`
#[derive(Debug, Args)]
#[command(override_usage = "SILENCE [SILENCE...]")]
pub(crate) struct Unsilence {
    /// The IDs of the silences
    #[arg(value_name = "SILENCE", required = true)]
    pub ids: Vec<String>,
}

/// `alert target create`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] TARGET")]
pub(crate) struct Create {
    /// Format of the messages ("json", "slack", "discord", "ntfy") (default json)
    #[arg(long, value_name = "string")]
    pub format: Option<String>,
    /// Send no alerts, but a GET request at this interval while alerting works
    #[arg(long, value_name = "duration", value_parser = parse_nanoseconds)]
    pub heartbeat: Option<i64>,
    /// Also send a message for each release of a stack
    #[arg(long)]
    pub releases: bool,
    /// Only send what concerns this stack
    #[arg(long, value_name = "string")]
    pub stack: Option<String>,
    /// The secret that holds the webhook's URL (required)
    #[arg(long, value_name = "string")]
    pub url_secret: Option<String>,
    /// The target's name
    #[arg(value_name = "TARGET")]
    pub name: String,
}

/// `alert test`, `alert target resume` and `alert target rm`
#[derive(Debug, Args)]
#[command(override_usage = "TARGET [TARGET...]")]
pub(crate) struct Targets {
    /// The names of the targets
    #[arg(value_name = "TARGET", required = true)]
    pub names: Vec<String>,
}
