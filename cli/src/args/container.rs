//! Flags of `container …` and its top-level aliases.

use clap::{Args, Subcommand};
use skep_common::{human, limits};
use skep_engine::docker::create::{DeviceRequest, Ulimit};
use skep_engine::mount::MountSpec;

use super::block::BlockFlags;
use super::deprecated::{ContentTrust, KernelMemory};
use super::{ListFlags, Prune};
use crate::parse::health::HealthFlags;
use crate::parse::network::{self, NetworkSpec};
use crate::parse::{env, gpu, mount, options};

/// `container …`
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum Command {
    /// Attach local standard input, output, and error streams to a running container
    Attach(Attach),
    /// Create a new image from a container's changes
    Commit(Commit),
    /// Copy files/folders between a container and the local filesystem
    Cp(Copy),
    /// Create a new container
    Create(Box<Create>),
    /// Inspect changes to files or directories on a container's filesystem
    Diff(Diff),
    /// Execute a command in a running container
    Exec(Exec),
    /// Export a container's filesystem as a tar archive
    Export(Export),
    /// Display detailed information on one or more containers
    Inspect(Inspect),
    /// Kill one or more running containers
    Kill(Kill),
    /// Fetch the logs of a container
    Logs(Logs),
    /// List containers
    #[command(visible_aliases = ["ps", "list"])]
    Ls(List),
    /// Pause all processes within one or more containers
    Pause(Names),
    /// List port mappings or a specific mapping for the container
    Port(Port),
    /// Remove all stopped containers
    Prune(Prune),
    /// Rename a container
    Rename(Rename),
    /// Restart one or more containers
    Restart(Stop),
    /// Remove one or more containers
    #[command(visible_alias = "remove")]
    Rm(Remove),
    /// Create and run a new container from an image
    Run(Box<Run>),
    /// Start one or more stopped containers
    Start(Start),
    /// Display a live stream of container(s) resource usage statistics
    Stats(Stats),
    /// Stop one or more running containers
    Stop(Stop),
    /// Display the running processes of a container
    Top(Top),
    /// Unpause all processes within one or more containers
    Unpause(Names),
    /// Update configuration of one or more containers
    Update(Update),
    /// Block until one or more containers stop, then print their exit codes
    Wait(Names),
}

/// `commit`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] CONTAINER [REPOSITORY[:TAG]]")]
pub(crate) struct Commit {
    /// Author (e.g., "John Hannibal Smith <hannibal@a-team.com>")
    #[arg(short, long, value_name = "string")]
    pub author: Option<String>,
    /// Apply Dockerfile instruction to the created image
    #[arg(short, long, value_name = "list")]
    pub change: Vec<String>,
    /// Commit message
    #[arg(short, long, value_name = "string")]
    pub message: Option<String>,
    /// Disable pausing container during commit
    #[arg(long)]
    pub no_pause: bool,
    /// Pause container during commit (deprecated: use --no-pause instead)
    #[arg(short, long, hide = true, num_args = 0..=1, require_equals = true, default_missing_value = "true",
          action = clap::ArgAction::Set)]
    pub pause: Option<bool>,
    /// The container
    #[arg(value_name = "CONTAINER")]
    pub container: String,
    /// The image's name
    #[arg(value_name = "REPOSITORY")]
    pub image: Option<String>,
}

/// `diff`
#[derive(Debug, Args)]
#[command(override_usage = "CONTAINER")]
pub(crate) struct Diff {
    /// The container
    #[arg(value_name = "CONTAINER")]
    pub container: String,
}

/// `export`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] CONTAINER")]
pub(crate) struct Export {
    /// Write to a file, instead of STDOUT
    #[arg(short, long, value_name = "string")]
    pub output: Option<String>,
    /// The container
    #[arg(value_name = "CONTAINER")]
    pub container: String,
}

/// `run`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] IMAGE [COMMAND] [ARG...]")]
pub(crate) struct Run {
    /// Flags shared with `create`.
    #[command(flatten)]
    pub create: ContainerFlags,
    /// Run container in background and print container ID
    #[arg(short, long)]
    pub detach: bool,
    /// Override the key sequence for detaching a container
    #[arg(long, value_name = "string", value_parser = options::parse_detach_keys)]
    pub detach_keys: Option<Bytes>,
    /// Proxy received signals to the process
    #[arg(long, default_value = "true", num_args = 0..=1, require_equals = true, default_missing_value = "true",
          action = clap::ArgAction::Set)]
    pub sig_proxy: bool,
    /// Image, command and arguments
    #[arg(required = true, trailing_var_arg = true, value_name = "IMAGE")]
    pub words: Vec<String>,
}

/// Bytes of one flag (clap would take a `Vec` for a list of values).
pub(crate) type Bytes = std::vec::Vec<u8>;

/// `create`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] IMAGE [COMMAND] [ARG...]")]
pub(crate) struct Create {
    /// Flags shared with `run`.
    #[command(flatten)]
    pub create: ContainerFlags,
    /// Image, command and arguments
    #[arg(required = true, trailing_var_arg = true, value_name = "IMAGE")]
    pub words: Vec<String>,
}

/// The flags of `create` and `run`.
#[derive(Debug, Args)]
pub(crate) struct ContainerFlags {
    /// Add a custom host-to-IP mapping (host:ip)
    #[arg(long, value_name = "list", value_parser = options::parse_extra_host)]
    pub add_host: Vec<(String, String)>,
    /// Add an annotation to the container
    #[arg(long, value_name = "map", value_parser = env::parse_key_value)]
    pub annotation: Vec<String>,
    /// Attach to STDIN, STDOUT or STDERR
    #[arg(short, long, value_name = "list", value_parser = ["stdin", "stdout", "stderr", "STDIN", "STDOUT", "STDERR"])]
    pub attach: Vec<String>,
    /// Block IO (relative weight), between 10 and 1000, or 0 to disable (default 0)
    #[arg(long, value_name = "uint16")]
    pub blkio_weight: Option<u16>,
    /// `--device-read-bps` and the other block I/O limits.
    #[command(flatten)]
    pub block_devices: BlockFlags,
    /// Add Linux capabilities
    #[arg(long, value_name = "list")]
    pub cap_add: Vec<String>,
    /// Drop Linux capabilities
    #[arg(long, value_name = "list")]
    pub cap_drop: Vec<String>,
    /// Cgroup namespace to use (host|private)
    #[arg(long, value_name = "string", value_parser = ["host", "private", ""])]
    pub cgroupns: Option<String>,
    /// Write the container ID to the file
    #[arg(long, value_name = "string")]
    pub cidfile: Option<String>,
    /// `--disable-content-trust`
    #[command(flatten)]
    pub content_trust: ContentTrust,
    /// `--cpu…`
    #[command(flatten)]
    pub processors: CpuFlags,
    /// Add a host device to the container, by path or CDI name (vendor.com/class=name)
    #[arg(long, value_name = "list")]
    pub device: Vec<String>,
    /// Add a rule to the cgroup allowed devices list
    #[arg(long, value_name = "list")]
    pub device_cgroup_rule: Vec<String>,
    /// Set custom DNS servers
    #[arg(long, value_name = "list", value_parser = options::parse_ip_address)]
    pub dns: Vec<std::net::IpAddr>,
    /// Set DNS options
    #[arg(long, value_name = "list", alias = "dns-opt")]
    pub dns_option: Vec<String>,
    /// Set custom DNS search domains
    #[arg(long, value_name = "list")]
    pub dns_search: Vec<String>,
    /// Container NIS domain name
    #[arg(long, value_name = "string")]
    pub domainname: Option<String>,
    /// Overwrite the default ENTRYPOINT of the image
    #[arg(long, value_name = "string")]
    pub entrypoint: Option<String>,
    /// `--env` and `--env-file`.
    #[command(flatten)]
    pub environment: EnvFlags,
    /// Expose a port or a range of ports
    #[arg(long, value_name = "list")]
    pub expose: Vec<String>,
    /// GPU devices to add to the container ('all' to pass all GPUs)
    #[arg(long, value_name = "gpu-request", value_parser = gpu::parse_gpu_request)]
    pub gpus: Vec<DeviceRequest>,
    /// Add additional groups to join
    #[arg(long, value_name = "list")]
    pub group_add: Vec<String>,
    /// `--health-*`
    #[command(flatten)]
    pub health: HealthFlags,
    /// Container host name
    #[arg(short = 'h', long, value_name = "string")]
    pub hostname: Option<String>,
    /// Run an init inside the container that forwards signals and reaps processes
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub init: Option<bool>,
    /// Keep STDIN open even if not attached
    #[arg(short, long)]
    pub interactive: bool,
    /// IPv4 address (e.g., 172.30.100.104)
    #[arg(long, value_name = "ip", value_parser = network::parse_ipv4_address)]
    pub ip: Option<std::net::Ipv4Addr>,
    /// IPv6 address (e.g., 2001:db8::33)
    #[arg(long, value_name = "ip", value_parser = network::parse_ipv6_address)]
    pub ip6: Option<std::net::Ipv6Addr>,
    /// IPC mode to use
    #[arg(long, value_name = "string")]
    pub ipc: Option<String>,
    /// Container isolation technology (only "default")
    #[arg(long, value_name = "string")]
    pub isolation: Option<String>,
    /// `--kernel-memory`
    #[command(flatten)]
    pub kernel_memory: KernelMemory,
    /// Set meta data on a container
    #[arg(short, long, value_name = "list", value_parser = env::parse_label)]
    pub label: Vec<String>,
    /// Read in a line delimited file of labels
    #[arg(long, value_name = "list")]
    pub label_file: Vec<String>,
    /// Add link to another container
    #[arg(long, value_name = "list")]
    pub link: Vec<String>,
    /// Container IPv4/IPv6 link-local addresses
    #[arg(long, value_name = "list")]
    pub link_local_ip: Vec<String>,
    /// Logging driver for the container
    #[arg(long, value_name = "string")]
    pub log_driver: Option<String>,
    /// Log driver options
    #[arg(long, value_name = "list", value_parser = env::parse_key_value)]
    pub log_opt: Vec<String>,
    /// Container MAC address (e.g., 92:d0:c6:0a:29:33)
    #[arg(long, value_name = "string")]
    pub mac_address: Option<String>,
    /// `--memory…`
    #[command(flatten)]
    pub memory: MemoryFlags,
    /// Tune container memory swappiness (0 to 100) (default -1)
    #[arg(long, value_name = "int")]
    pub memory_swappiness: Option<i64>,
    /// Attach a filesystem mount to the container
    #[arg(long, value_name = "mount", value_parser = mount::parse_mount)]
    pub mount: Vec<MountSpec>,
    /// Assign a name to the container
    #[arg(long, value_name = "string")]
    pub name: Option<String>,
    /// Connect a container to a network
    #[arg(long, value_name = "network", alias = "net", value_parser = network::parse_network_spec)]
    pub network: Vec<NetworkSpec>,
    /// Add network-scoped alias for the container
    #[arg(long, value_name = "list", alias = "net-alias")]
    pub network_alias: Vec<String>,
    /// Whether to disable OOM Killer for the container or not
    #[arg(long)]
    pub oom_kill_disable: bool,
    /// Tune the host's OOM preferences for containers (from -1000 to 1000)
    #[arg(long, value_name = "int")]
    pub oom_score_adj: Option<i32>,
    /// PID namespace to use
    #[arg(long, value_name = "string")]
    pub pid: Option<String>,
    /// Tune container pids limit (set -1 for unlimited)
    #[arg(long, value_name = "int")]
    pub pids_limit: Option<i64>,
    /// Set platform if server is multi-platform capable
    #[arg(long, value_name = "string")]
    pub platform: Option<String>,
    /// Give extended privileges to this container
    #[arg(long)]
    pub privileged: bool,
    /// Publish a container's port(s) to the host
    #[arg(short, long, value_name = "list")]
    pub publish: Vec<String>,
    /// Publish all exposed ports to random ports
    #[arg(short = 'P', long)]
    pub publish_all: bool,
    /// Pull image before running ("always", "missing", "never")
    #[arg(long, value_name = "string", default_value = "missing")]
    pub pull: String,
    /// Suppress the pull output
    #[arg(short, long)]
    pub quiet: bool,
    /// Mount the container's root filesystem as read only
    #[arg(long)]
    pub read_only: bool,
    /// Restart policy to apply when a container exits
    #[arg(long, value_name = "string")]
    pub restart: Option<String>,
    /// Automatically remove the container and its associated anonymous volumes when it exits
    #[arg(long)]
    pub rm: bool,
    /// Runtime to use for this container (only the built-in runtime, also accepted as "runc")
    #[arg(long, value_name = "string")]
    pub runtime: Option<String>,
    /// Security Options
    #[arg(long, value_name = "list")]
    pub security_opt: Vec<String>,
    /// Size of /dev/shm
    #[arg(long, value_name = "bytes", value_parser = human::parse_binary_size)]
    pub shm_size: Option<i64>,
    /// Signal to stop the container
    #[arg(long, value_name = "string", value_parser = options::parse_signal_name)]
    pub stop_signal: Option<String>,
    /// Timeout (in seconds) to stop a container
    #[arg(long, value_name = "int")]
    pub stop_timeout: Option<i64>,
    /// Storage driver options for the container
    #[arg(long, value_name = "list", value_parser = options::parse_storage_option)]
    pub storage_opt: Vec<(String, String)>,
    /// Sysctl options
    #[arg(long, value_name = "map", value_parser = env::parse_key_value)]
    pub sysctl: Vec<String>,
    /// Mount a tmpfs directory
    #[arg(long, value_name = "list", value_parser = mount::parse_tmpfs)]
    pub tmpfs: Vec<MountSpec>,
    /// Allocate a pseudo-TTY
    #[arg(short, long)]
    pub tty: bool,
    /// Ulimit options
    #[arg(long, value_name = "ulimit", value_parser = options::parse_ulimit)]
    pub ulimit: Vec<Ulimit>,
    /// Username or UID (format: <name|uid>[:<group|gid>])
    #[arg(short, long, value_name = "string")]
    pub user: Option<String>,
    /// User namespace to use ("host", "auto" for a private ID range, "auto:size=NUMBER")
    #[arg(long, value_name = "string")]
    pub userns: Option<String>,
    /// UTS namespace to use
    #[arg(long, value_name = "string")]
    pub uts: Option<String>,
    /// Bind mount a volume
    #[arg(short, long, value_name = "list")]
    pub volume: Vec<String>,
    /// Optional volume driver for the container (only "local")
    #[arg(long, value_name = "string")]
    pub volume_driver: Option<String>,
    /// Mount volumes from the specified container(s)
    #[arg(long, value_name = "list")]
    pub volumes_from: Vec<String>,
    /// Working directory inside the container
    #[arg(short, long, value_name = "string")]
    pub workdir: Option<String>,
}

/// Environment variable flags.
#[derive(Debug, Clone, Args)]
pub(crate) struct EnvFlags {
    /// Set environment variables
    #[arg(short, long, value_name = "list", value_parser = env::parse_env_variable)]
    pub env: Vec<String>,
    /// Read in a file of environment variables
    #[arg(long, value_name = "list")]
    pub env_file: Vec<String>,
}

/// CPU limit flags.
#[derive(Debug, Clone, Args)]
pub(crate) struct CpuFlags {
    /// Limit CPU CFS (Completely Fair Scheduler) period
    #[arg(long, value_name = "int")]
    pub cpu_period: Option<u64>,
    /// Limit CPU CFS (Completely Fair Scheduler) quota
    #[arg(long, value_name = "int")]
    pub cpu_quota: Option<i64>,
    /// Limit CPU real-time period in microseconds
    #[arg(long, value_name = "int")]
    pub cpu_rt_period: Option<i64>,
    /// Limit CPU real-time runtime in microseconds
    #[arg(long, value_name = "int")]
    pub cpu_rt_runtime: Option<i64>,
    /// CPU shares (relative weight)
    #[arg(short, long, value_name = "int")]
    pub cpu_shares: Option<u64>,
    /// Number of CPUs
    #[arg(long, value_name = "decimal", value_parser = limits::parse_cpus)]
    pub cpus: Option<i64>,
    /// CPUs in which to allow execution (0-3, 0,1)
    #[arg(long, value_name = "string")]
    pub cpuset_cpus: Option<String>,
    /// MEMs in which to allow execution (0-3, 0,1)
    #[arg(long, value_name = "string")]
    pub cpuset_mems: Option<String>,
}

/// Memory limit flags.
#[derive(Debug, Clone, Args)]
pub(crate) struct MemoryFlags {
    /// Memory limit
    #[arg(short, long, value_name = "bytes", value_parser = human::parse_binary_size)]
    pub memory: Option<i64>,
    /// Memory soft limit
    #[arg(long, value_name = "bytes", value_parser = human::parse_binary_size)]
    pub memory_reservation: Option<i64>,
    /// Swap limit equal to memory plus swap: '-1' to enable unlimited swap
    #[arg(long, value_name = "bytes", value_parser = options::parse_bytes_or_unlimited)]
    pub memory_swap: Option<i64>,
}

/// `exec`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] CONTAINER COMMAND [ARG...]")]
pub(crate) struct Exec {
    /// Flags shared with `service exec`.
    #[command(flatten)]
    pub flags: ExecFlags,
    /// Container, command and arguments
    #[arg(required = true, num_args = 2.., trailing_var_arg = true, value_name = "CONTAINER")]
    pub words: Vec<String>,
}

/// The flags of `exec` and `service exec`.
#[derive(Debug, Args)]
pub(crate) struct ExecFlags {
    /// Detached mode: run command in the background
    #[arg(short, long)]
    pub detach: bool,
    /// Override the key sequence for detaching a container
    #[arg(long, value_name = "string", value_parser = options::parse_detach_keys)]
    pub detach_keys: Option<Bytes>,
    /// `--env` and `--env-file`.
    #[command(flatten)]
    pub environment: EnvFlags,
    /// Keep STDIN open even if not attached
    #[arg(short, long)]
    pub interactive: bool,
    /// Give extended privileges to the command
    #[arg(long)]
    pub privileged: bool,
    /// Allocate a pseudo-TTY
    #[arg(short, long)]
    pub tty: bool,
    /// Username or UID (format: <name|uid>[:<group|gid>])
    #[arg(short, long, value_name = "string")]
    pub user: Option<String>,
    /// Working directory inside the container
    #[arg(short, long, value_name = "string")]
    pub workdir: Option<String>,
}

/// `ps`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct List {
    /// Show all containers (default shows just running)
    #[arg(short, long)]
    pub all: bool,
    /// Filter, format, quiet.
    #[command(flatten)]
    pub list: ListFlags,
    /// Show n last created containers (includes all states)
    #[arg(short = 'n', long, value_name = "int")]
    pub last: Option<i64>,
    /// Show the latest created container (includes all states)
    #[arg(short, long)]
    pub latest: bool,
    /// Don't truncate output
    #[arg(long)]
    pub no_trunc: bool,
    /// Display total file sizes
    #[arg(short, long)]
    pub size: bool,
}

/// `logs`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] CONTAINER")]
pub(crate) struct Logs {
    /// Show extra details provided to logs
    #[arg(long)]
    pub details: bool,
    /// Follow log output
    #[arg(short, long)]
    pub follow: bool,
    /// Show logs since timestamp (e.g. "2013-01-02T13:23:37Z") or relative (e.g. "42m")
    #[arg(long, value_name = "string")]
    pub since: Option<String>,
    /// Number of lines to show from the end of the logs
    #[arg(short = 'n', long, value_name = "string", default_value = "all")]
    pub tail: String,
    /// Show timestamps
    #[arg(short, long)]
    pub timestamps: bool,
    /// Show logs before a timestamp (e.g. "2013-01-02T13:23:37Z") or relative (e.g. "42m")
    #[arg(long, value_name = "string")]
    pub until: Option<String>,
    /// The container
    #[arg(value_name = "CONTAINER")]
    pub container: String,
}

/// `inspect`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] CONTAINER [CONTAINER...]")]
pub(crate) struct Inspect {
    /// Format output using a custom template: 'json', or a Go template
    #[arg(short, long, value_name = "string")]
    pub format: Option<String>,
    /// Display total file sizes
    #[arg(short, long)]
    pub size: bool,
    /// The containers
    #[arg(required = true, value_name = "CONTAINER")]
    pub containers: Vec<String>,
}

/// `pause`, `unpause`, `wait`
#[derive(Debug, Args)]
#[command(override_usage = "CONTAINER [CONTAINER...]")]
pub(crate) struct Names {
    /// The containers
    #[arg(required = true, value_name = "CONTAINER")]
    pub containers: Vec<String>,
}

/// `attach`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] CONTAINER")]
pub(crate) struct Attach {
    /// Flags shared with `service attach`.
    #[command(flatten)]
    pub flags: AttachFlags,
    /// The container
    #[arg(value_name = "CONTAINER")]
    pub container: String,
}

/// The flags of `attach` and `service attach`.
#[derive(Debug, Args)]
pub(crate) struct AttachFlags {
    /// Override the key sequence for detaching a container
    #[arg(long, value_name = "string", value_parser = options::parse_detach_keys)]
    pub detach_keys: Option<Bytes>,
    /// Do not attach STDIN
    #[arg(long)]
    pub no_stdin: bool,
    /// Proxy all received signals to the process
    #[arg(long, default_value = "true", num_args = 0..=1, require_equals = true, default_missing_value = "true",
          action = clap::ArgAction::Set)]
    pub sig_proxy: bool,
}

/// `cp`
#[derive(Debug, Args)]
#[command(
    override_usage = "[OPTIONS] CONTAINER:SRC_PATH DEST_PATH|-\n       skep cp [OPTIONS] SRC_PATH|- CONTAINER:DEST_PATH"
)]
pub(crate) struct Copy {
    /// Flags shared with `service cp`.
    #[command(flatten)]
    pub flags: CopyFlags,
    /// Source path
    #[arg(value_name = "SRC_PATH")]
    pub source: String,
    /// Destination path
    #[arg(value_name = "DEST_PATH")]
    pub destination: String,
}

/// The flags of `cp` and `service cp`.
#[derive(Debug, Clone, Args)]
pub(crate) struct CopyFlags {
    /// Archive mode (copy all uid/gid information)
    #[arg(short, long)]
    pub archive: bool,
    /// Always follow symbol link in SRC_PATH
    #[arg(short = 'L', long)]
    pub follow_link: bool,
    /// Suppress the message about what was copied
    #[arg(short, long)]
    pub quiet: bool,
}

/// `kill`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] CONTAINER [CONTAINER...]")]
pub(crate) struct Kill {
    /// Signal to send to the container
    #[arg(short, long, value_name = "string", default_value = "KILL")]
    pub signal: String,
    /// The containers
    #[arg(required = true, value_name = "CONTAINER")]
    pub containers: Vec<String>,
}

/// `stop` and `restart`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] CONTAINER [CONTAINER...]")]
pub(crate) struct Stop {
    /// Signal to send to the container
    #[arg(short, long, value_name = "string")]
    pub signal: Option<String>,
    /// Seconds to wait before killing the container
    #[arg(short, long, value_name = "int", alias = "time")]
    pub timeout: Option<i64>,
    /// The containers
    #[arg(required = true, value_name = "CONTAINER")]
    pub containers: Vec<String>,
}

/// `start`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] CONTAINER [CONTAINER...]")]
pub(crate) struct Start {
    /// Attach STDOUT/STDERR and forward signals
    #[arg(short, long)]
    pub attach: bool,
    /// Override the key sequence for detaching a container
    #[arg(long, value_name = "string", value_parser = options::parse_detach_keys)]
    pub detach_keys: Option<Bytes>,
    /// Attach container's STDIN
    #[arg(short, long)]
    pub interactive: bool,
    /// The containers
    #[arg(required = true, value_name = "CONTAINER")]
    pub containers: Vec<String>,
}

/// `rm`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] CONTAINER [CONTAINER...]")]
pub(crate) struct Remove {
    /// Force the removal of a running container (uses SIGKILL)
    #[arg(short, long)]
    pub force: bool,
    /// Remove the specified link
    #[arg(short, long)]
    pub link: bool,
    /// Remove anonymous volumes associated with the container
    #[arg(short, long)]
    pub volumes: bool,
    /// The containers
    #[arg(required = true, value_name = "CONTAINER")]
    pub containers: Vec<String>,
}

/// `rename`
#[derive(Debug, Args)]
#[command(override_usage = "CONTAINER NEW_NAME")]
pub(crate) struct Rename {
    /// The container
    #[arg(value_name = "CONTAINER")]
    pub container: String,
    /// The new name
    #[arg(value_name = "NEW_NAME")]
    pub name: String,
}

/// `port`
#[derive(Debug, Args)]
#[command(override_usage = "CONTAINER [PRIVATE_PORT[/PROTO]]")]
pub(crate) struct Port {
    /// The container
    #[arg(value_name = "CONTAINER")]
    pub container: String,
    /// Show only the mapping of this port
    #[arg(value_name = "PRIVATE_PORT")]
    pub port: Option<String>,
}

/// `top`
#[derive(Debug, Args)]
#[command(override_usage = "CONTAINER [ps OPTIONS]")]
pub(crate) struct Top {
    /// The container, followed by ps options: "aux", "-ef", or "-o" with column names
    #[arg(required = true, trailing_var_arg = true, value_name = "CONTAINER")]
    pub words: Vec<String>,
}

/// `stats`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] [CONTAINER...]")]
pub(crate) struct Stats {
    /// Show all containers (default shows just running)
    #[arg(short, long)]
    pub all: bool,
    /// Format output using a custom template
    #[arg(long, value_name = "string")]
    pub format: Option<String>,
    /// Disable streaming stats and only pull the first result
    #[arg(long)]
    pub no_stream: bool,
    /// Do not truncate output
    #[arg(long)]
    pub no_trunc: bool,
    /// The containers
    #[arg(value_name = "CONTAINER")]
    pub containers: Vec<String>,
}

/// `update`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] CONTAINER [CONTAINER...]")]
pub(crate) struct Update {
    /// Block IO (relative weight), between 10 and 1000, or 0 to disable (default 0)
    #[arg(long, value_name = "uint16")]
    pub blkio_weight: Option<u16>,
    /// `--cpu…`
    #[command(flatten)]
    pub processors: CpuFlags,
    /// `--kernel-memory`
    #[command(flatten)]
    pub kernel_memory: KernelMemory,
    /// `--memory…`
    #[command(flatten)]
    pub memory: MemoryFlags,
    /// Tune container pids limit (set -1 for unlimited)
    #[arg(long, value_name = "int")]
    pub pids_limit: Option<i64>,
    /// Restart policy to apply when a container exits
    #[arg(long, value_name = "string")]
    pub restart: Option<String>,
    /// The containers
    #[arg(required = true, value_name = "CONTAINER")]
    pub containers: Vec<String>,
}
