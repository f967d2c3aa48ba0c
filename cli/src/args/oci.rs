//! Flags of `oci …`. They match runc's, so that any caller of runc can use skep instead.

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand, ValueEnum};

use crate::parse::options;

/// The OCI runtime's command line: `skep oci …`, or the whole command line if the binary is invoked as `skep-oci` or
/// `runc`.
#[derive(Debug, Parser)]
#[command(
    about = "Run containers from OCI bundles (runc-compatible)",
    disable_version_flag = true,
    override_usage = "[OPTIONS] COMMAND"
)]
pub(crate) struct Oci {
    /// Enable debug logging
    #[arg(long)]
    pub debug: bool,
    /// Log to a file instead of STDERR
    #[arg(long, value_name = "file")]
    pub log: Option<PathBuf>,
    /// Set the log format: 'text', 'json'
    #[arg(long, value_name = "string", default_value = "text", hide_possible_values = true)]
    pub log_format: LogFormat,
    /// Directory for container state (should be cleared on reboot, e.g. a tmpfs)
    #[arg(long, value_name = "directory", default_value = "/run/skep/oci")]
    pub root: PathBuf,
    /// Manage cgroups through systemd
    #[arg(long)]
    pub systemd_cgroup: bool,
    /// Ignore cgroup permission errors: only 'false' and 'auto' are supported
    #[arg(long, value_name = "string", default_value = "auto", value_parser = ["false", "auto"], hide_possible_values = true)]
    pub rootless: String,
    /// Print version information and quit
    #[arg(short, long)]
    pub version: bool,
    /// The subcommand.
    #[command(subcommand)]
    pub command: Option<Command>,
}

/// The log format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum LogFormat {
    /// Human-readable text.
    Text,
    /// JSON, for container engines.
    Json,
}

/// `oci …`
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a container from a bundle
    Create(Create),
    /// Delete a container and its resources
    Delete(Delete),
    /// Display a container's resource usage and out-of-memory events
    Events(Events),
    /// Execute a new process in a container
    Exec(Box<Exec>),
    /// Show the features this runtime supports
    Features,
    /// Send a signal to a container's init process
    Kill(Kill),
    /// List containers
    List(List),
    /// Suspend all processes of a container
    Pause(Id),
    /// Display the processes of a container
    Ps(Ps),
    /// Resume all processes of a paused container
    Resume(Id),
    /// Create and run a container
    Run(Run),
    /// Create a new specification file
    Spec(Spec),
    /// Start the process of a created container
    Start(Id),
    /// Output the state of a container
    State(Id),
    /// Update a container's resource limits
    Update(Box<Update>),
}

/// A container.
#[derive(Debug, Args)]
#[command(override_usage = "CONTAINER")]
pub(crate) struct Id {
    /// The container
    #[arg(value_name = "CONTAINER")]
    pub id: String,
}

/// Flags for a process's console socket, PID file and extra file descriptors.
#[derive(Debug, Args)]
pub(crate) struct ProcessFlags {
    /// Unix socket that receives the master end of the process's pseudo-terminal
    #[arg(long, value_name = "file")]
    pub console_socket: Option<PathBuf>,
    /// Write the process ID to a file
    #[arg(long, value_name = "file")]
    pub pid_file: Option<PathBuf>,
    /// Number of extra file descriptors to pass, in addition to stdio and $LISTEN_FDS
    #[arg(long, value_name = "uint", default_value_t = 0)]
    pub preserve_fds: u32,
}

/// `oci create`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] CONTAINER")]
pub(crate) struct Create {
    /// Directory of the bundle (default: the working directory)
    #[arg(short, long, value_name = "directory")]
    pub bundle: Option<PathBuf>,
    /// Console socket, PID file and extra file descriptors.
    #[command(flatten)]
    pub handles: ProcessFlags,
    /// Move the root filesystem to / instead of using pivot_root (for running from a ramdisk)
    #[arg(long)]
    pub no_pivot: bool,
    /// Share the caller's session keyring with the container
    #[arg(long)]
    pub no_new_keyring: bool,
    /// ID of the new container
    #[arg(value_name = "CONTAINER")]
    pub id: String,
}

/// `oci run`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] CONTAINER")]
pub(crate) struct Run {
    /// Detach once the process has started
    #[arg(short, long)]
    pub detach: bool,
    /// Do not delete the container after it exits
    #[arg(long)]
    pub keep: bool,
    /// Do not act as a subreaper for orphaned container processes
    #[arg(long)]
    pub no_subreaper: bool,
    /// Flags shared with `oci create`.
    #[command(flatten)]
    pub create: Create,
}

/// `oci delete`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] CONTAINER")]
pub(crate) struct Delete {
    /// Kill the container if it is still running
    #[arg(short, long)]
    pub force: bool,
    /// The container
    #[arg(value_name = "CONTAINER")]
    pub id: String,
}

/// `oci kill`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] CONTAINER [SIGNAL]")]
pub(crate) struct Kill {
    /// Send the signal to all processes of the container
    #[arg(short, long)]
    pub all: bool,
    /// The container
    #[arg(value_name = "CONTAINER")]
    pub id: String,
    /// The signal
    #[arg(value_name = "SIGNAL", default_value = "SIGTERM", hide_default_value = true)]
    pub signal: String,
}

/// The output format of a list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// A table.
    Table,
    /// A single JSON document.
    Json,
}

/// `oci list`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct List {
    /// Select one of: 'table', 'json'
    #[arg(short, long, value_name = "string", default_value = "table", hide_possible_values = true)]
    pub format: Format,
    /// Display only container IDs
    #[arg(short, long)]
    pub quiet: bool,
}

/// `oci ps`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] CONTAINER")]
pub(crate) struct Ps {
    /// Select one of: 'table', 'json'
    #[arg(short, long, value_name = "string", default_value = "table", hide_possible_values = true)]
    pub format: Format,
    /// The container
    #[arg(value_name = "CONTAINER")]
    pub id: String,
}

/// `oci spec`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct Spec {
    /// Directory of the bundle (default: the working directory)
    #[arg(short, long, value_name = "directory")]
    pub bundle: Option<PathBuf>,
}

/// `oci events`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] CONTAINER")]
pub(crate) struct Events {
    /// Display the container's resource usage once, then exit
    #[arg(long)]
    pub stats: bool,
    /// Interval between resource usage samples
    #[arg(long, value_name = "duration", default_value = "5s", value_parser = skep_common::duration::parse_positive_nanoseconds)]
    pub interval: i64,
    /// The container
    #[arg(value_name = "CONTAINER")]
    pub id: String,
}

/// `oci exec`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] CONTAINER COMMAND [ARG...]\n  [OPTIONS] --process FILE CONTAINER")]
pub(crate) struct Exec {
    /// Console socket, PID file and extra file descriptors.
    #[command(flatten)]
    pub handles: ProcessFlags,
    /// Path to a process.json file that describes the process
    #[arg(short, long, value_name = "file")]
    pub process: Option<PathBuf>,
    /// Detach once the process has started
    #[arg(short, long)]
    pub detach: bool,
    /// Allocate a pseudo-TTY
    #[arg(short, long)]
    pub tty: bool,
    /// Working directory inside the container
    #[arg(long, value_name = "string")]
    pub cwd: Option<PathBuf>,
    /// Set environment variables
    #[arg(short, long, value_name = "list")]
    pub env: Vec<String>,
    /// User ID (format: "<uid>[:<gid>]")
    #[arg(short, long, value_name = "string", value_parser = parse_uid_gid)]
    pub user: Option<(u32, Option<u32>)>,
    /// Add additional groups to join
    #[arg(short = 'g', long, value_name = "list")]
    pub additional_gids: Vec<u32>,
    /// Add Linux capabilities
    #[arg(short, long, value_name = "list")]
    pub cap: Vec<String>,
    /// Set the AppArmor profile of the process
    #[arg(long, value_name = "string")]
    pub apparmor: Option<String>,
    /// Set the SELinux label of the process
    #[arg(long, value_name = "string")]
    pub process_label: Option<String>,
    /// Prevent the process from gaining new privileges
    #[arg(long)]
    pub no_new_privs: bool,
    /// Run the process in a sub-cgroup of the container (format: "[<controller>,...:]<path>")
    #[arg(long, value_name = "list")]
    pub cgroup: Vec<String>,
    /// Allow exec in a paused container
    #[arg(long)]
    pub ignore_paused: bool,
    /// Container, command and arguments
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true, value_name = "CONTAINER")]
    pub words: Vec<String>,
}

fn parse_uid_gid(text: &str) -> Result<(u32, Option<u32>), String> {
    let parse_id = |text: &str| text.parse::<u32>().map_err(|_| format!("{text:?} is not a numeric user or group ID"));
    match text.split_once(':') {
        Some((uid, gid)) => Ok((parse_id(uid)?, Some(parse_id(gid)?))),
        None => Ok((parse_id(text)?, None)),
    }
}

/// `oci update`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] CONTAINER")]
pub(crate) struct Update {
    /// JSON file of resource limits in OCI format ('-' for STDIN); other flags override it
    #[arg(short, long, value_name = "file")]
    pub resources: Option<PathBuf>,
    /// Block IO weight, between 10 and 1000
    #[arg(long, value_name = "uint16")]
    pub blkio_weight: Option<u16>,
    /// CPU CFS period (microseconds)
    #[arg(long, value_name = "uint")]
    pub cpu_period: Option<u64>,
    /// CPU CFS quota per period (microseconds)
    #[arg(long, value_name = "int")]
    pub cpu_quota: Option<i64>,
    /// Unused CPU quota that can accumulate for bursts (microseconds)
    #[arg(long, value_name = "uint")]
    pub cpu_burst: Option<u64>,
    /// CPU real-time runtime per period (microseconds)
    #[arg(long, value_name = "int")]
    pub cpu_rt_runtime: Option<i64>,
    /// CPU real-time period (microseconds)
    #[arg(long, value_name = "uint")]
    pub cpu_rt_period: Option<u64>,
    /// CPU shares (relative weight)
    #[arg(long, value_name = "uint")]
    pub cpu_share: Option<u64>,
    /// Set to 1 to run only when the CPUs are otherwise idle, or 0 for normal scheduling
    #[arg(long, value_name = "int")]
    pub cpu_idle: Option<i64>,
    /// CPUs in which to allow execution (0-3, 0,1)
    #[arg(long, value_name = "string")]
    pub cpuset_cpus: Option<String>,
    /// MEMs in which to allow execution (0-3, 0,1)
    #[arg(long, value_name = "string")]
    pub cpuset_mems: Option<String>,
    /// Memory limit ('-1' for none)
    #[arg(long, value_name = "bytes", value_parser = options::parse_bytes_or_unlimited)]
    pub memory: Option<i64>,
    /// Memory soft limit ('-1' for none)
    #[arg(long, value_name = "bytes", value_parser = options::parse_bytes_or_unlimited)]
    pub memory_reservation: Option<i64>,
    /// Limit of memory plus swap: '-1' to enable unlimited swap
    #[arg(long, value_name = "bytes", value_parser = options::parse_bytes_or_unlimited)]
    pub memory_swap: Option<i64>,
    /// Maximum number of processes (set -1 for unlimited)
    #[arg(long, value_name = "int")]
    pub pids_limit: Option<i64>,
    /// The container
    #[arg(value_name = "CONTAINER")]
    pub id: String,
}
