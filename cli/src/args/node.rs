//! Flags of `node …`.

use clap::{Args, Subcommand};

use super::{EventFlags, ListFlags, TaskListFlags, TopFlags};
use crate::parse::env;

/// `node …`
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum Command {
    /// Install skep on a host over SSH and join it to the swarm
    Add(Add),
    /// Demote one or more nodes from manager in the swarm
    Demote(Names),
    /// Get real time events from nodes and their tasks
    Events(Events),
    /// Display detailed information on one or more nodes
    Inspect(Inspect),
    /// List nodes in the swarm
    #[command(visible_alias = "list")]
    Ls(List),
    /// Promote one or more nodes to manager in the swarm
    Promote(Names),
    /// List tasks running on one or more nodes, defaults to current node
    Ps(Tasks),
    /// Remove one or more nodes from the swarm
    #[command(visible_alias = "remove")]
    Rm(Remove),
    /// Display a live stream of task resource usage per node
    Top(Top),
    /// Update a node
    Update(Update),
}

/// `node add`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] ssh://[USER@]HOST[:PORT]")]
pub(crate) struct Add {
    /// Advertised address of the new node (format: <ip|interface>[:port])
    #[arg(long, value_name = "string")]
    pub advertise_addr: Option<String>,
    /// Install the release in this directory instead of the running binary
    #[arg(long, value_name = "directory")]
    pub from: Option<std::path::PathBuf>,
    /// OpenPGP public key that must have signed the release (default: /etc/skep/release-key.asc, if it exists)
    #[arg(long, value_name = "file", requires = "from")]
    pub key: Option<std::path::PathBuf>,
    /// Leave the host's firewall alone, now and later
    #[arg(long)]
    pub no_firewall: bool,
    /// How long to wait for the new node's connections.
    #[command(flatten)]
    pub check: super::swarm::CheckFlags,
    /// Role of the node
    #[arg(long, value_name = "string", default_value = "worker", value_parser = ["worker", "manager"])]
    pub role: String,
    /// Option to pass to ssh -o (e.g. "IdentityFile=~/.ssh/deploy")
    #[arg(short = 'o', long, value_name = "list")]
    pub ssh_option: Vec<String>,
    /// The host to add; the user must be root or have passwordless sudo
    #[arg(value_name = "ssh://[USER@]HOST[:PORT]", value_parser = crate::parse::ssh::parse_ssh_destination)]
    pub destination: crate::parse::ssh::Destination,
}

/// `node events`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] [self|NODE...]")]
pub(crate) struct Events {
    /// Filter and format flags.
    #[command(flatten)]
    pub flags: EventFlags,
    /// The nodes (default: all)
    #[arg(value_name = "NODE")]
    pub nodes: Vec<String>,
}

/// `node promote` and `node demote`
#[derive(Debug, Args)]
#[command(override_usage = "NODE [NODE...]")]
pub(crate) struct Names {
    /// The nodes
    #[arg(required = true, value_name = "NODE")]
    pub nodes: Vec<String>,
}

/// `node ls`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct List {
    /// Filter, format, quiet.
    #[command(flatten)]
    pub list: ListFlags,
}

/// `node inspect`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] self|NODE [NODE...]")]
pub(crate) struct Inspect {
    /// Format output using a custom template: 'json', or a Go template
    #[arg(short, long, value_name = "string")]
    pub format: Option<String>,
    /// Print the information in a human friendly format
    #[arg(long)]
    pub pretty: bool,
    /// The nodes
    #[arg(required = true, value_name = "NODE")]
    pub nodes: Vec<String>,
}

/// `node ps`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] [NODE...]")]
pub(crate) struct Tasks {
    /// Filter and format flags.
    #[command(flatten)]
    pub shown: TaskListFlags,
    /// The nodes
    #[arg(value_name = "NODE")]
    pub nodes: Vec<String>,
}

/// `node rm`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] NODE [NODE...]")]
pub(crate) struct Remove {
    /// Force remove a node from the swarm
    #[arg(short, long)]
    pub force: bool,
    /// The nodes
    #[arg(required = true, value_name = "NODE")]
    pub nodes: Vec<String>,
}

/// `node top`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] [self|NODE...]")]
pub(crate) struct Top {
    /// Output flags.
    #[command(flatten)]
    pub flags: TopFlags,
    /// The nodes (default: all)
    #[arg(value_name = "NODE")]
    pub nodes: Vec<String>,
}

/// `node update`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] NODE")]
pub(crate) struct Update {
    /// Availability of the node ("active", "pause", "drain")
    #[arg(long, value_name = "string")]
    pub availability: Option<String>,
    /// Add or update a node label (key=value)
    #[arg(long, value_name = "list", value_parser = env::parse_label)]
    pub label_add: Vec<String>,
    /// Remove a node label if exists
    #[arg(long, value_name = "list")]
    pub label_rm: Vec<String>,
    /// With --availability drain, move the volumes of the node's tasks to other nodes (implies --wait)
    #[arg(long, conflicts_with = "stop_tasks")]
    pub move_volumes: bool,
    /// Role of the node ("worker", "manager")
    #[arg(long, value_name = "string")]
    pub role: Option<String>,
    /// With --availability drain, stop the tasks that cannot run elsewhere (implies --wait)
    #[arg(long)]
    pub stop_tasks: bool,
    /// Stop waiting and fail after this time (implies --wait)
    #[arg(long, value_name = "duration", value_parser = skep_common::duration::parse_positive_nanoseconds)]
    pub timeout: Option<i64>,
    /// With --availability drain, wait until the node's tasks run elsewhere (default true)
    #[arg(long, value_name = "bool", num_args = 0..=1, require_equals = true, default_missing_value = "true",
          action = clap::ArgAction::Set)]
    pub wait: Option<bool>,
    /// The node
    #[arg(value_name = "NODE")]
    pub node: String,
}
