//! Flags of `system …`, `info`, `version`, `inspect`, `agent`, `api`, `dashboard`, `ui`, `completion`, `man`.

use clap::{Args, Subcommand};
use skep_common::duration;
use skep_engine::swarm::membership::metrics::MetricsAddress;

use super::EventFlags;
use crate::parse::filter::{self, Filter};
use crate::parse::placement::AdvertisedFlags;
use crate::parse::{listen, options};

/// `system …`
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum Command {
    /// Check this host's agent, firewall and system limits for problems
    Check(Check),
    /// Show disk usage
    Df(Df),
    /// Connect the standard streams to the Engine API (for docker -H ssh://HOST)
    #[command(override_usage = "[OPTIONS]")]
    DialStdio,
    /// Show what the agent waits for, without secrets, for a bug report
    Dump(Dump),
    /// Get real time events from this host and its swarm
    Events(Events),
    /// Stop all containers until the next boot (for init systems)
    Halt(Halt),
    /// Display system-wide information
    Info(Info),
    /// Install this binary with its systemd units, and prepare the host
    Install(Install),
    /// Manage the logs of removed tasks
    #[command(subcommand, override_usage = "COMMAND")]
    LogArchive(super::log_archive::Command),
    /// Remove unused data
    Prune(Prune),
    /// Stop all containers and remove skep from this host
    Uninstall(Uninstall),
}

/// `system halt`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct Halt {
    /// Also stop skep's services and remove the runtime state, so that the data root can be moved
    #[arg(long)]
    pub release: bool,
}

/// `system install`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct Install {
    /// Only write the files under this directory, without changing the running system
    #[arg(long, value_name = "directory")]
    pub destdir: Option<std::path::PathBuf>,
    /// Also provide the docker command and /var/run/docker.sock
    #[arg(long)]
    pub docker: bool,
    /// Apply the rules of firewalld and ufw to the published ports that an upgrade has left open
    #[arg(long)]
    pub enforce_firewall: bool,
    /// Never open a port in firewalld or ufw on this host
    #[arg(long, env = "SKEP_NO_FIREWALL", value_parser = clap::builder::FalseyValueParser::new())]
    pub no_firewall: bool,
    /// Do not open the HTTP proxy's ports in firewalld or ufw on this host; =false opens them again
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "bool")]
    pub no_proxy_firewall: Option<bool>,
    /// Do not start or restart any service
    #[arg(long)]
    pub no_start: bool,
    /// Installation prefix (default: the prefix this binary is installed in, or /usr/local)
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

/// `system dump`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct Dump {
    /// Write to a file, instead of STDOUT
    #[arg(short, long, value_name = "file")]
    pub output: Option<std::path::PathBuf>,
}

/// `system df`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct Df {
    /// Show every node of the swarm
    #[arg(long)]
    pub all_nodes: bool,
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
    /// Prune on every node of the swarm, keeping services' images and data
    #[arg(long)]
    pub all_nodes: bool,
    /// Provide filter values (e.g. "label=<key>=<value>")
    #[arg(long, value_name = "filter", value_parser = filter::parse_filter)]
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
    /// Filter and format flags.
    #[command(flatten)]
    pub flags: EventFlags,
    /// Show all swarm events, including tasks and their errors, instead of this host's events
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
    /// Also serve the Docker Engine API, in a separate process
    #[arg(long)]
    pub api: bool,
    /// Group of the API's Unix socket (default: docker, if that group exists)
    #[arg(long, value_name = "string")]
    pub api_group: Option<String>,
    /// File mode of the API's Unix socket (default: 0660)
    #[arg(long, value_name = "string", value_parser = listen::parse_socket_mode)]
    pub api_mode: Option<u32>,
    /// Remove unused images when the disk is fuller than this, in bytes or inodes
    #[arg(long, value_name = "percent", env = "SKEP_IMAGE_GC_HIGH", default_value = "85")]
    pub image_gc_high: u8,
    /// Stop removing images when the disk is this full
    #[arg(long, value_name = "percent", env = "SKEP_IMAGE_GC_LOW", default_value = "80")]
    pub image_gc_low: u8,
    /// Keep images that were pulled or used within this time
    #[arg(long, value_name = "duration", env = "SKEP_IMAGE_GC_MIN_AGE", default_value = "5m",
          value_parser = duration::parse_positive_nanoseconds)]
    pub image_gc_min_age: i64,
    /// Never remove images automatically
    #[arg(long, env = "SKEP_NO_IMAGE_GC", value_parser = clap::builder::BoolishValueParser::new())]
    pub no_image_gc: bool,
    /// Log to this file instead of STDERR
    #[arg(long, value_name = "file")]
    pub log_file: Option<std::path::PathBuf>,
    /// Exit if no swarm is created or joined within 15 seconds
    #[arg(long)]
    pub exit_when_idle: bool,
    /// Serve /metrics and /health over plain HTTP at ADDRESS:PORT or unix://PATH
    #[arg(long, value_name = "address", value_parser = listen::parse_metrics_address)]
    pub metrics: Option<MetricsAddress>,
    /// Time without progress after which the agent counts as hung (default: 1m; 0 turns restarts off)
    #[arg(long, value_name = "duration", env = "SKEP_WATCHDOG_TIMEOUT")]
    pub watchdog_timeout: Option<String>,
    /// What this node advertises to the swarm.
    #[command(flatten)]
    pub advertised: AdvertisedFlags,
}

/// `api`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct Api {
    /// PID of the parent agent; the API exits when the agent does
    #[arg(long, value_name = "pid", hide = true)]
    pub agent: Option<i32>,
    /// Group of the Unix sockets (default: docker, if that group exists)
    #[arg(long, value_name = "string")]
    pub group: Option<String>,
    /// Exit after this long without a client (default: 1m with systemd socket activation, otherwise never)
    #[arg(long, value_name = "duration", value_parser = duration::parse_positive_nanoseconds)]
    pub idle: Option<i64>,
    /// Accept TCP clients without authentication; anyone who can reach the port gets root access
    #[arg(long)]
    pub insecure_tcp: bool,
    /// Address to listen on: unix://PATH or tcp://ADDRESS:PORT
    #[arg(long, value_name = "list", value_parser = listen::parse_listen_address)]
    pub listen: Vec<listen::Address>,
    /// Serve on the listening socket passed as STDIN. Running containers rely on this flag after an upgrade
    #[arg(long, hide = true)]
    pub listen_stdin: bool,
    /// File mode of the Unix sockets
    #[arg(long, value_name = "string", default_value = "0660", value_parser = listen::parse_socket_mode)]
    pub mode: u32,
    /// Accept only TCP clients with a certificate signed by this CA
    #[arg(long, value_name = "file")]
    pub tlscacert: Option<std::path::PathBuf>,
    /// Path to the TLS server certificate
    #[arg(long, value_name = "file")]
    pub tlscert: Option<std::path::PathBuf>,
    /// Path to the TLS private key
    #[arg(long, value_name = "file")]
    pub tlskey: Option<std::path::PathBuf>,
}

/// `dashboard`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct Dashboard {
    /// Allow dashboard users to change the swarm and run commands in its containers
    #[arg(long)]
    pub allow_changes: bool,
    /// Group of the Unix socket (default: docker, if that group exists)
    #[arg(long, value_name = "string")]
    pub group: Option<String>,
    /// Address to listen on: tcp://ADDRESS:PORT or unix://PATH (default: dashboard.sock in --run-root)
    #[arg(long, value_name = "address", value_parser = listen::parse_listen_address)]
    pub listen: Option<listen::Address>,
    /// Path to the TLS server certificate (default: a self-signed certificate)
    #[arg(long, value_name = "file")]
    pub tlscert: Option<std::path::PathBuf>,
    /// Path to the TLS private key
    #[arg(long, value_name = "file")]
    pub tlskey: Option<std::path::PathBuf>,
}

/// `ui`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct Ui {
    /// Allow opening shells in containers and making changes after confirmation
    #[arg(long)]
    pub allow_changes: bool,
    /// Show this host's containers, even on a swarm manager
    #[arg(long)]
    pub local: bool,
}

/// `completion`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] SHELL")]
pub(crate) struct Completion {
    /// Command name to complete, e.g. that of an alias or symlink
    #[arg(long, value_name = "string", default_value = "skep", value_parser = options::parse_program_name)]
    pub name: String,
    /// bash, elvish, fish, powershell or zsh
    #[arg(value_name = "SHELL")]
    pub shell: clap_complete::Shell,
}

/// `man`
#[derive(Debug, Args)]
#[command(override_usage = "DIRECTORY")]
pub(crate) struct Man {
    /// Directory to write the man pages to
    #[arg(value_name = "DIRECTORY")]
    pub directory: std::path::PathBuf,
}
