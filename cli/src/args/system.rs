//! Flags of `system …`, `info`, `version`, `inspect`, `agent`, `api`, `dashboard`, `ui`, `completion`, `man`.

use clap::{Args, Subcommand};
use skep_common::duration;
use skep_engine::swarm::metrics::MetricsAddress;

use super::EventFlags;
use crate::parse::filter::{self, Filter};
use crate::parse::placement::AdvertisedFlags;
use crate::parse::{listen, options};

/// `system …`
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum Command {
    /// Say what is wrong with the firewall and the limits of this machine
    Check(Check),
    /// Show disk usage
    Df(Df),
    /// Connect the standard streams to the Engine API (for docker -H ssh://HOST)
    #[command(override_usage = "[OPTIONS]")]
    DialStdio,
    /// Get real time events from this machine and its swarm
    Events(Events),
    /// Stop all containers until the next boot (for init systems)
    #[command(override_usage = "[OPTIONS]")]
    Halt,
    /// Display system-wide information
    Info(Info),
    /// Install this binary with its systemd units, and prepare the host
    Install(Install),
    /// Remove unused data
    Prune(Prune),
    /// Stop all containers and remove skep from this host
    Uninstall(Uninstall),
}

/// `system install`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct Install {
    /// Only write the files, below this directory; leave the running host alone
    #[arg(long, value_name = "directory")]
    pub destdir: Option<std::path::PathBuf>,
    /// Also provide the docker command and /var/run/docker.sock
    #[arg(long)]
    pub docker: bool,
    /// Do not open the swarm's ports in firewalld or ufw, now or at later upgrades
    #[arg(long, env = "SKEP_NO_FIREWALL", value_parser = clap::builder::FalseyValueParser::new())]
    pub no_firewall: bool,
    /// Do not start or restart any service
    #[arg(long)]
    pub no_start: bool,
    /// Where to install (default: where this binary is installed, or /usr/local)
    #[arg(long, value_name = "directory", value_parser = ["/usr/local", "/usr"])]
    pub prefix: Option<String>,
}

/// `system uninstall`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct Uninstall {
    /// Do not prompt for confirmation
    #[arg(short, long)]
    pub force: bool,
    /// Also leave the swarm and delete all containers, images, volumes and settings
    #[arg(long)]
    pub purge: bool,
}

/// `system check`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct Check {
    /// Format output using a custom template: 'json', or a Go template
    #[arg(long, value_name = "string")]
    pub format: Option<String>,
}

/// `system df`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct Df {
    /// Format output using a custom template: 'table', 'table TEMPLATE', 'json', or a Go template
    #[arg(long, value_name = "string")]
    pub format: Option<String>,
    /// Show detailed information on space usage
    #[arg(short, long)]
    pub verbose: bool,
}

/// `system prune`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct Prune {
    /// Remove all unused images not just dangling ones
    #[arg(short, long)]
    pub all: bool,
    /// Provide filter values (e.g. "label=<key>=<value>")
    #[arg(long, value_name = "filter", value_parser = filter::filter)]
    pub filter: Vec<Filter>,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    pub force: bool,
    /// Prune anonymous volumes
    #[arg(long)]
    pub volumes: bool,
}

/// `info`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct Info {
    /// Format output using a custom template: 'json', or a Go template
    #[arg(short, long, value_name = "string")]
    pub format: Option<String>,
}

/// `events`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct Events {
    /// Which, and how they look.
    #[command(flatten)]
    pub flags: EventFlags,
    /// Show all that happens in the swarm, tasks and their errors included, and nothing of this machine alone
    #[arg(long)]
    pub swarm: bool,
}

/// `version`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct Version {
    /// Format output using a custom template: 'json', or a Go template
    #[arg(short, long, value_name = "string")]
    pub format: Option<String>,
}

/// `inspect`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] NAME|ID [NAME|ID...]")]
pub(crate) struct Inspect {
    /// Format output using a custom template: 'json', or a Go template
    #[arg(short, long, value_name = "string")]
    pub format: Option<String>,
    /// Display total file sizes if the type is container
    #[arg(short, long)]
    pub size: bool,
    /// Only inspect objects of the given type
    #[arg(long, value_name = "string",
          value_parser = ["config", "container", "image", "network", "node", "secret", "service", "task", "volume"])]
    pub r#type: Option<String>,
    /// The objects
    #[arg(required = true, value_name = "NAME|ID")]
    pub names: Vec<String>,
}

/// `agent`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct Agent {
    /// Serve docker's Engine API, too, in a process beside this one
    #[arg(long)]
    pub api: bool,
    /// Group of the API's unix socket (default: docker, where there is one)
    #[arg(long, value_name = "string")]
    pub api_group: Option<String>,
    /// Mode of the API's unix socket (default: 0660)
    #[arg(long, value_name = "string", value_parser = listen::mode)]
    pub api_mode: Option<u32>,
    /// Log to this file instead of the standard error
    #[arg(long, value_name = "file")]
    pub log_file: Option<std::path::PathBuf>,
    /// End if no swarm is made or joined within 15 seconds
    #[arg(long)]
    pub exit_when_idle: bool,
    /// Serve /metrics and /health over plain HTTP at ADDRESS:PORT or unix://PATH
    #[arg(long, value_name = "address", value_parser = listen::metrics)]
    pub metrics: Option<MetricsAddress>,
    /// What this machine says of itself.
    #[command(flatten)]
    pub advertised: AdvertisedFlags,
}

/// `api`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct Api {
    /// The agent that has started it, and with which it ends
    #[arg(long, value_name = "pid", hide = true)]
    pub agent: Option<i32>,
    /// Group of the unix sockets (default: docker, where there is one)
    #[arg(long, value_name = "string")]
    pub group: Option<String>,
    /// End after so long without a client (default: 1m for sockets that systemd has opened, else never)
    #[arg(long, value_name = "duration", value_parser = duration::parse_positive_nanoseconds)]
    pub idle: Option<i64>,
    /// Let everybody who reaches a TCP port have this machine
    #[arg(long)]
    pub insecure_tcp: bool,
    /// Where to listen: unix://PATH or tcp://ADDRESS:PORT
    #[arg(long, value_name = "list", value_parser = listen::address)]
    pub listen: Vec<listen::Address>,
    /// Serve the listening socket on the standard input. Running containers rely on this flag after an upgrade
    #[arg(long, hide = true)]
    pub listen_stdin: bool,
    /// Mode of the unix sockets
    #[arg(long, value_name = "string", default_value = "0660", value_parser = listen::mode)]
    pub mode: u32,
    /// Let in over TCP whose certificate this authority has signed
    #[arg(long, value_name = "file")]
    pub tlscacert: Option<std::path::PathBuf>,
    /// Certificate that is shown over TCP
    #[arg(long, value_name = "file")]
    pub tlscert: Option<std::path::PathBuf>,
    /// Key of that certificate
    #[arg(long, value_name = "file")]
    pub tlskey: Option<std::path::PathBuf>,
}

/// `dashboard`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct Dashboard {
    /// Let its pages change the swarm, and run programs in its containers
    #[arg(long)]
    pub allow_changes: bool,
    /// Group of the unix socket (default: docker, where there is one)
    #[arg(long, value_name = "string")]
    pub group: Option<String>,
    /// Where to listen: tcp://ADDRESS:PORT or unix://PATH (default: dashboard.sock beside skep's live state)
    #[arg(long, value_name = "address", value_parser = listen::address)]
    pub listen: Option<listen::Address>,
    /// Certificate that is shown over TCP (default: one that no authority vouches for)
    #[arg(long, value_name = "file")]
    pub tlscert: Option<std::path::PathBuf>,
    /// Key of that certificate
    #[arg(long, value_name = "file")]
    pub tlskey: Option<std::path::PathBuf>,
}

/// `ui`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct Ui {
    /// Allow shells in containers, and changes after a confirmation
    #[arg(long)]
    pub allow_changes: bool,
    /// Show this machine's containers, also on a manager of a swarm
    #[arg(long)]
    pub local: bool,
}

/// `completion`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] SHELL")]
pub(crate) struct Completion {
    /// Complete it under another name: that of an alias or a link
    #[arg(long, value_name = "string", default_value = "skep", value_parser = options::program_name)]
    pub name: String,
    /// bash, elvish, fish, powershell or zsh
    #[arg(value_name = "SHELL")]
    pub shell: clap_complete::Shell,
}

/// `man`
#[derive(Debug, Args)]
#[command(override_usage = "DIRECTORY")]
pub(crate) struct Man {
    /// Where to write them
    #[arg(value_name = "DIRECTORY")]
    pub directory: std::path::PathBuf,
}
