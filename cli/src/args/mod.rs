//! The clap definitions of all commands and flags, compatible with the Docker CLI.
//!
//! Types only: commands are implemented in [`crate::commands`], and values are parsed in [`crate::parse`]. [`usage`]
//! converts clap's errors to Docker's messages and exit codes.

// Doc comments here are the `--help` text, so their brackets are not links or HTML.
#![allow(rustdoc::broken_intra_doc_links, rustdoc::invalid_html_tags, rustdoc::bare_urls)]

pub(crate) mod alert;
pub(crate) mod backup;
pub(crate) mod blob;
pub(crate) mod block;
pub(crate) mod build;
pub(crate) mod compose;
pub(crate) mod config;
pub(crate) mod container;
pub(crate) mod deprecated;
pub(crate) mod image;
pub(crate) mod log_archive;
#[cfg(test)]
mod manual_tests;
pub(crate) mod migrate;
pub(crate) mod network;
pub(crate) mod node;
pub(crate) mod oci;
pub(crate) mod route;
pub(crate) mod route_check;
pub(crate) mod secret;
pub(crate) mod service;
pub(crate) mod service_run;
pub(crate) mod stack;
pub(crate) mod status;
pub(crate) mod swarm;
pub(crate) mod system;
mod unsupported;
pub(crate) mod update;
pub(crate) mod usage;
pub(crate) mod volume;

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};

/// The whole command line.
#[derive(Debug, Parser)]
#[command(
    name = "skep",
    about = "A daemonless container runtime and swarm, in one binary",
    disable_version_flag = true,
    override_usage = "[OPTIONS] COMMAND"
)]
pub(crate) struct Cli<C: Subcommand = Command> {
    /// Flags of every command.
    #[command(flatten)]
    pub global: Global,
    /// Print version information and quit
    #[arg(short = 'v', long)]
    pub version: bool,
    /// Enable debug mode
    #[arg(short = 'D', long)]
    pub debug: bool,
    /// Run a swarm command on a manager: ssh://[USER@]HOST[:PORT], or several with commas (default: $SKEP_HOST)
    #[arg(short = 'H', long, value_name = "list")]
    pub host: Option<String>,
    /// Set the logging level ("debug", "info", "warn", "error", "fatal")
    #[arg(short = 'l', long, value_name = "string")]
    pub log_level: Option<String>,
    /// The subcommand.
    #[command(subcommand)]
    pub command: Option<C>,
}

/// Locations of this node's state; accepted before and after the command.
#[derive(Debug, Clone, Args)]
pub(crate) struct Global {
    /// Directory for persistent state
    #[arg(
        long,
        global = true,
        help_heading = "Global Options",
        env = "SKEP_ROOT",
        default_value = "/var/lib/skep",
        value_name = "directory"
    )]
    pub root: PathBuf,
    /// Directory for runtime state
    #[arg(
        long,
        global = true,
        help_heading = "Global Options",
        env = "SKEP_RUN_ROOT",
        default_value = "/run/skep",
        value_name = "directory"
    )]
    pub run_root: PathBuf,
    /// Parent cgroup for containers
    #[arg(
        long,
        global = true,
        help_heading = "Global Options",
        env = "SKEP_CGROUP_PARENT",
        default_value = "/skep",
        value_name = "string"
    )]
    pub cgroup_parent: String,
}

/// The subset of [`Command`] that scripts run most often. Registering all the other commands takes a fifth of a short
/// command's run time.
#[derive(Subcommand)]
#[command(defer = true)]
#[allow(dead_code, reason = "words are matched against these, and become a `Command`")]
enum FrequentCommand {
    Run(Box<container::Run>),
    Create(Box<container::Create>),
    Start(container::Start),
    Exec(container::Exec),
    Ps(container::List),
    Pull(image::Pull),
    Inspect(system::Inspect),
    Stop(container::Stop),
    Rm(container::Remove),
    #[command(subcommand)]
    Service(service::Command),
}

/// All commands: the management commands and Docker's top-level aliases.
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum Command {
    /// Create and run a new container from an image
    Run(Box<container::Run>),
    /// Execute a command in a running container
    Exec(container::Exec),
    /// List containers
    Ps(container::List),
    /// Build an image from a Dockerfile
    Build(Box<build::Build>),
    /// Download an image from a registry
    Pull(image::Pull),
    /// Upload an image to a registry
    Push(image::Push),
    /// List images
    Images(image::List),
    /// Search Docker Hub for images
    Search(image::Search),
    /// Authenticate to a registry
    Login(image::Login),
    /// Log out from a registry
    Logout(image::Logout),
    /// Show the skep version information
    Version(system::Version),
    /// Display system-wide information
    Info(system::Info),

    /// Manage builds
    #[command(subcommand, override_usage = "COMMAND")]
    Builder(build::Command),
    /// Manage containers
    #[command(subcommand, override_usage = "COMMAND")]
    Container(container::Command),
    /// Manage images
    #[command(subcommand, override_usage = "COMMAND")]
    Image(image::Command),
    /// Manage networks
    #[command(subcommand, override_usage = "COMMAND")]
    Network(network::Command),
    /// Manage volumes
    #[command(subcommand, override_usage = "COMMAND")]
    Volume(volume::Command),
    /// Manage backups
    #[command(subcommand, override_usage = "COMMAND")]
    Backup(backup::Command),
    /// Manage Swarm
    #[command(subcommand, override_usage = "COMMAND")]
    Swarm(swarm::Command),
    /// Manage Swarm nodes
    #[command(subcommand, override_usage = "COMMAND")]
    Node(node::Command),
    /// Manage Swarm configs
    #[command(subcommand, override_usage = "COMMAND")]
    Config(blob::Command<config::Config>),
    /// Manage Swarm secrets
    #[command(subcommand, override_usage = "COMMAND")]
    Secret(blob::Command<secret::Secret>),
    /// Manage Swarm services
    #[command(subcommand, override_usage = "COMMAND")]
    Service(service::Command),
    /// Manage HTTP routes
    #[command(subcommand, override_usage = "COMMAND")]
    Route(route::Command),
    /// Manage alerts about the swarm's problems
    #[command(subcommand, override_usage = "COMMAND")]
    Alert(alert::Command),
    /// Manage Swarm stacks
    #[command(subcommand, override_usage = "COMMAND")]
    Stack(stack::Command),
    /// Define and run multi-container applications with Compose files
    Compose(Box<compose::Compose>),
    /// Manage skep
    #[command(subcommand, override_usage = "COMMAND")]
    System(system::Command),

    /// Attach local standard input, output, and error streams to a running container
    Attach(container::Attach),
    /// Create a new image from a container's changes
    Commit(container::Commit),
    /// Copy files/folders between a container and the local filesystem
    Cp(container::Copy),
    /// Create a new container
    Create(Box<container::Create>),
    /// Inspect changes to files or directories on a container's filesystem
    Diff(container::Diff),
    /// Get real time events from this host and its swarm
    Events(system::Events),
    /// Export a container's filesystem as a tar archive
    Export(container::Export),
    /// Show the history of an image
    History(image::History),
    /// Import the contents from a tarball to create a filesystem image
    Import(image::Import),
    /// Return low-level information on objects
    Inspect(system::Inspect),
    /// Kill one or more running containers
    Kill(container::Kill),
    /// Load an image from a tar archive or STDIN
    Load(image::Load),
    /// Fetch the logs of a container
    Logs(container::Logs),
    /// Pause all processes within one or more containers
    Pause(container::Names),
    /// List port mappings or a specific mapping for the container
    Port(container::Port),
    /// Rename a container
    Rename(container::Rename),
    /// Restart one or more containers
    Restart(container::Stop),
    /// Remove one or more containers
    Rm(container::Remove),
    /// Remove one or more images
    Rmi(image::Remove),
    /// Save one or more images to a tar archive (streamed to STDOUT by default)
    Save(image::Save),
    /// Start one or more stopped containers
    Start(container::Start),
    /// Display a live stream of container(s) resource usage statistics
    Stats(container::Stats),
    /// Stop one or more running containers
    Stop(container::Stop),
    /// Create a tag TARGET_IMAGE that refers to SOURCE_IMAGE
    Tag(image::Tag),
    /// Display the running processes of a container
    Top(container::Top),
    /// Unpause all processes within one or more containers
    Unpause(container::Names),
    /// Update configuration of one or more containers
    Update(container::Update),
    /// Block until one or more containers stop, then print their exit codes
    Wait(container::Names),

    /// Run this node's swarm agent in the foreground
    Agent(system::Agent),
    /// Serve the Docker Engine API for the Docker CLI, Compose and other clients
    Api(system::Api),
    /// Serve one `skep -H` client on standard input and output
    Remote(Remote),
    /// List the swarm's problems, and exit with 1 if there is one
    Status(status::Status),
    /// Serve a web dashboard for the swarm
    Dashboard(system::Dashboard),
    /// Open a terminal UI for the swarm or this host's containers
    Ui(system::Ui),
    /// Run containers from OCI bundles (runc-compatible)
    #[command(subcommand, override_usage = "[OPTIONS] COMMAND")]
    Oci(oci::Command),
    /// Migrate from another container engine on this host
    #[command(subcommand, override_usage = "COMMAND")]
    Migrate(migrate::Command),
    /// Print a shell completion script
    Completion(system::Completion),
    /// Generate man pages for all commands
    Man(system::Man),
}

/// `remote`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct Remote {
    /// Run the command that the parent process sends over this socket
    #[arg(long, hide = true)]
    pub socket: Option<String>,
}

/// The flags that most lists have.
#[derive(Debug, Clone, Args)]
pub(crate) struct ListFlags {
    /// Filter output based on conditions provided
    #[arg(short, long, value_name = "filter", value_parser = crate::parse::filter::parse_filter)]
    pub filter: Vec<crate::parse::filter::Filter>,
    /// Format output using a custom template: 'table', 'table TEMPLATE', 'json', or a Go template
    #[arg(long, value_name = "string")]
    pub format: Option<String>,
    /// Only display IDs
    #[arg(short, long)]
    pub quiet: bool,
}

/// The flags of `events`, `service events` and `node events`.
#[derive(Debug, Clone, Args)]
pub(crate) struct EventFlags {
    /// Filter output based on conditions provided
    #[arg(short, long, value_name = "filter", value_parser = crate::parse::filter::parse_filter)]
    pub filter: Vec<crate::parse::filter::Filter>,
    /// Format output using a custom template: 'json', or a Go template
    #[arg(long, value_name = "string")]
    pub format: Option<String>,
    /// Show all events created since timestamp
    #[arg(long, value_name = "string")]
    pub since: Option<String>,
    /// Stream events until this timestamp
    #[arg(long, value_name = "string")]
    pub until: Option<String>,
}

/// The flags of `service top` and `node top`.
#[derive(Debug, Clone, Args)]
pub(crate) struct TopFlags {
    /// Format output using a custom template
    #[arg(long, value_name = "string")]
    pub format: Option<String>,
    /// Disable streaming stats and only pull the first result
    #[arg(long)]
    pub no_stream: bool,
}

/// The flags of commands that replace the tasks of several services.
#[derive(Debug, Clone, Args)]
pub(crate) struct ProgressFlags {
    /// Exit immediately instead of waiting for the services to converge
    #[arg(short, long)]
    pub detach: bool,
    /// Suppress progress output
    #[arg(short, long)]
    pub quiet: bool,
    /// Limits on the wait.
    #[command(flatten)]
    pub limits: service::WaitLimits,
}

/// The flags of `service ps` and `node ps`.
#[derive(Debug, Clone, Args)]
pub(crate) struct TaskListFlags {
    /// Filter, format, quiet.
    #[command(flatten)]
    pub list: ListFlags,
    /// Do not map IDs to Names
    #[arg(long)]
    pub no_resolve: bool,
    /// Do not truncate output
    #[arg(long)]
    pub no_trunc: bool,
}

/// The flags of `container prune` and `network prune`.
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct Prune {
    /// Prune on every node of the swarm
    #[arg(long)]
    pub all_nodes: bool,
    /// Provide filter values (e.g. "until=<timestamp>")
    #[arg(long, value_name = "filter", value_parser = crate::parse::filter::parse_filter)]
    pub filter: Vec<crate::parse::filter::Filter>,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    pub force: bool,
}
