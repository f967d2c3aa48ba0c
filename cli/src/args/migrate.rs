//! Flags of `migrate …`.

use clap::{Args, Subcommand};

/// `migrate …`
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum Command {
    /// Import images, volumes, networks, containers and the swarm from a Docker daemon on this host
    Docker(Docker),
}

/// `migrate docker`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct Docker {
    /// Accept these differences from Docker, by the names under which they were reported
    #[arg(long, value_name = "list", value_delimiter = ',')]
    pub accept: Vec<String>,
    /// Stop what skep runs in Docker's place, and return the volumes that have changed
    #[arg(long, conflicts_with_all = ["switch", "start", "live", "only"])]
    pub back: bool,
    /// Print the migration plan without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// Has no effect: nothing is asked
    #[arg(short, long, hide = true)]
    pub force: bool,
    /// Format the plan of a dry run using a custom template: 'table', 'table TEMPLATE', 'json', or a Go template
    #[arg(long, value_name = "string")]
    pub format: Option<String>,
    /// Socket of the Docker daemon
    #[arg(long, value_name = "string", default_value = "unix:///var/run/docker.sock")]
    pub from: String,
    /// Copy volumes even if running containers are writing to them
    #[arg(long)]
    pub live: bool,
    /// Migrate only these types: "images", "volumes", "networks", "containers", "swarm"
    #[arg(long, value_name = "list", value_delimiter = ',')]
    pub only: Vec<String>,
    /// Start the containers and services that an earlier run saw running, and that Docker no longer runs
    #[arg(long)]
    pub start: bool,
    /// After dockerd has stopped, copy what has changed and start what was running
    #[arg(long, conflicts_with = "live")]
    pub switch: bool,
    /// Copy volume data ("copy"), or mount it from Docker's directory ("reference")
    #[arg(long, value_name = "string", default_value = "copy")]
    pub volumes: String,
}
