//! Flags of `service …`; those of `service update` are in [`super::update`].

use clap::{Args, Subcommand};
use skep_common::{duration, human, limits, shell_words};
use skep_engine::docker::create::Ulimit;
use skep_engine::docker::service::{Dependency, FileReference, PortConfig, Preference, VolumeBackup};
use skep_engine::mount::MountSpec;

use super::container::{AttachFlags, CopyFlags, ExecFlags};
use super::update::Update;
use super::{EventFlags, ListFlags, TaskListFlags, TopFlags};
use crate::parse::health::HealthFlags;
use crate::parse::network::{self, NetworkSpec};
use crate::parse::{blob, env, mount, options, placement, port, volume_backup};

/// `service …`
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum Command {
    /// Cancel and roll back an unfinished update
    Abort(Rollback),
    /// Attach local standard input, output, and error streams to a running task
    Attach(Attach),
    /// Copy files/folders between a running task and the local filesystem
    Cp(Copy),
    /// Create a new service
    Create(Box<Create>),
    /// Get real time events from services, their tasks and the nodes running them
    Events(Events),
    /// Execute a command in a running task
    Exec(Exec),
    /// Display detailed information on one or more services
    Inspect(Inspect),
    /// Fetch the logs of a service or task
    Logs(Logs),
    /// List services
    #[command(visible_alias = "list")]
    Ls(List),
    /// List the tasks of one or more services
    Ps(Tasks),
    /// Forward local ports to a running task
    PortForward(PortForward),
    /// Continue an update that is waiting after its canary tasks
    Promote(Rollback),
    /// Redistribute a service's tasks across the nodes
    Rebalance(Rebalance),
    /// Remove one or more services
    #[command(visible_alias = "remove")]
    Rm(Remove),
    /// Revert changes to a service's configuration
    Rollback(Rollback),
    /// Run a one-off task with a service's image, secrets and networks
    Run(super::service_run::Run),
    /// Scale one or multiple replicated services
    Scale(Scale),
    /// Display a live stream of task resource usage per service
    Top(Top),
    /// Update a service
    Update(Box<Update>),
}

/// Ports of one `--publish` (clap would take a `Vec` for a list of values).
pub(crate) type Ports = std::vec::Vec<PortConfig>;
/// Bytes of `--memory-swap`; `None` for an empty one (clap would take an `Option` for a flag without a value).
pub(crate) type Swap = Option<i64>;
/// The arguments of one command line.
pub(crate) type CommandArgs = std::vec::Vec<String>;

/// `service events`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] [SERVICE...]")]
pub(crate) struct Events {
    /// Filter and format flags.
    #[command(flatten)]
    pub flags: EventFlags,
    /// The services (default: all)
    #[arg(value_name = "SERVICE")]
    pub services: Vec<String>,
}

/// `service top`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] [SERVICE...]")]
pub(crate) struct Top {
    /// Output flags.
    #[command(flatten)]
    pub flags: TopFlags,
    /// The services (default: all)
    #[arg(value_name = "SERVICE")]
    pub services: Vec<String>,
}

/// `service create`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] IMAGE [COMMAND] [ARG...]")]
pub(crate) struct Create {
    /// Flags shared with `service update`.
    #[command(flatten)]
    pub common: Common,
    /// Specify configurations to expose to the service
    #[arg(long, value_name = "config", value_parser = blob::parse_config_reference)]
    pub config: Vec<FileReference>,
    /// Placement constraints
    #[arg(long, value_name = "list")]
    pub constraint: Vec<String>,
    /// Container labels
    #[arg(long, value_name = "list", value_parser = env::parse_label)]
    pub container_label: Vec<String>,
    /// Add a host device to each container, by path or CDI name (vendor.com/class=name)
    #[arg(long, value_name = "list")]
    pub device: Vec<String>,
    /// Set custom DNS servers
    #[arg(long, value_name = "list", value_parser = options::parse_ip_address)]
    pub dns: Vec<std::net::IpAddr>,
    /// Set DNS options
    #[arg(long, value_name = "list")]
    pub dns_option: Vec<String>,
    /// Set custom DNS search domains
    #[arg(long, value_name = "list")]
    pub dns_search: Vec<String>,
    /// Set environment variables
    #[arg(short, long, value_name = "list", value_parser = env::parse_env_variable)]
    pub env: Vec<String>,
    /// Read in a file of environment variables
    #[arg(long, value_name = "list")]
    pub env_file: Vec<String>,
    /// User defined resources, as KIND=NUMBER
    #[arg(long, value_name = "list", value_parser = placement::parse_resource_reservation)]
    pub generic_resource: Vec<(String, i64)>,
    /// Set one or more supplementary user groups for the container
    #[arg(long, value_name = "list")]
    pub group: Vec<String>,
    /// Set one or more custom host-to-IP mappings (host:ip)
    #[arg(long, value_name = "list", value_parser = options::parse_extra_host)]
    pub host: Vec<(String, String)>,
    /// Service labels
    #[arg(short, long, value_name = "list", value_parser = env::parse_label)]
    pub label: Vec<String>,
    /// Service mode ("replicated", "global", "replicated-job", "global-job", "cron")
    #[arg(long, value_name = "string", default_value = "replicated")]
    pub mode: String,
    /// Attach a filesystem mount to the service
    #[arg(long, value_name = "mount", value_parser = mount::parse_mount)]
    pub mount: Vec<MountSpec>,
    /// Service name
    #[arg(long, value_name = "string")]
    pub name: Option<String>,
    /// Network attachments
    #[arg(long, value_name = "network", value_parser = network::parse_network_spec)]
    pub network: Vec<NetworkSpec>,
    /// Add a placement preference (spread=LABEL, affinity=service:NAME, anti-affinity=service:NAME)
    #[arg(long, value_name = "pref", value_parser = placement::parse_placement_preference)]
    pub placement_pref: Vec<Preference>,
    /// Publish a port as a node port
    #[arg(short, long, value_name = "port", value_parser = port::parse_service_ports)]
    pub publish: Vec<Ports>,
    /// Route HTTP requests to a port of the service (HOST[/PATH]:PORT[,OPTION...])
    #[arg(long, value_name = "route")]
    pub route: Vec<String>,
    /// Specify secrets to expose to the service, as files or as variables (NAME,type=env,target=VAR)
    #[arg(long, value_name = "secret", value_parser = blob::parse_secret_reference)]
    pub secret: Vec<FileReference>,
    /// Security Options
    #[arg(long, value_name = "list")]
    pub security_opt: Vec<String>,
    /// Sysctl options
    #[arg(long, value_name = "list", value_parser = env::parse_key_value)]
    pub sysctl: Vec<String>,
    /// Ulimit options
    #[arg(long, value_name = "ulimit", value_parser = options::parse_ulimit)]
    pub ulimit: Vec<Ulimit>,
    /// Back up a volume on a schedule (e.g. "volume=data,target=offsite,schedule=0 3 * * *,keep-daily=7")
    #[arg(long, value_name = "backup", value_parser = volume_backup::parse_volume_backup)]
    pub volume_backup: Vec<VolumeBackup>,
    /// Image, command and arguments
    #[arg(required = true, trailing_var_arg = true, value_name = "IMAGE")]
    pub words: Vec<String>,
}

/// The flags that `service create` and `service update` share.
#[derive(Debug, Args)]
pub(crate) struct Common {
    /// Start tasks only after another service reaches a state (SERVICE=started, SERVICE=healthy, SERVICE=completed)
    #[arg(long, value_name = "list", value_parser = placement::parse_service_dependency)]
    pub after: Vec<Dependency>,
    /// `--autoscale-*`
    #[command(flatten)]
    pub autoscale: AutoscaleFlags,
    /// Add Linux capabilities
    #[arg(long, value_name = "list")]
    pub cap_add: Vec<String>,
    /// Drop Linux capabilities
    #[arg(long, value_name = "list")]
    pub cap_drop: Vec<String>,
    /// Credential spec for managed service account (Windows only)
    #[arg(long, value_name = "credential-spec")]
    pub credential_spec: Option<String>,
    /// Exit immediately instead of waiting for the service to converge
    #[arg(short, long)]
    pub detach: bool,
    /// Limits on the wait.
    #[command(flatten)]
    pub limits: WaitLimits,
    /// Load balancing method ("round-robin", "least-connections" on nodes with IPVS, or "source")
    #[arg(long, value_name = "string")]
    pub endpoint_balance: Option<String>,
    /// How long an idle connection stays routed to the same task (ns|us|ms|s|m|h)
    #[arg(long, value_name = "duration", value_parser = duration::parse_positive_nanoseconds)]
    pub endpoint_idle_timeout: Option<i64>,
    /// Endpoint mode (vip or dnsrr)
    #[arg(long, value_name = "string")]
    pub endpoint_mode: Option<String>,
    /// Overwrite the default ENTRYPOINT of the image
    #[arg(long, value_name = "command", value_parser = shell_words::split)]
    pub entrypoint: Option<CommandArgs>,
    /// `--health-*`
    #[command(flatten)]
    pub health: HealthFlags,
    /// Number of finished cron job runs to keep in addition to the latest (default equal to --task-history-limit)
    #[arg(long, value_name = "uint")]
    pub history: Option<u64>,
    /// Container hostname
    #[arg(long, value_name = "string")]
    pub hostname: Option<String>,
    /// IPC namespace of the containers ("private", "shareable", "none" or "host")
    #[arg(long, value_name = "string")]
    pub ipc: Option<String>,
    /// Service container isolation mode (Windows only)
    #[arg(long, value_name = "string")]
    pub isolation: Option<String>,
    /// Limit CPUs
    #[arg(long, value_name = "decimal", value_parser = limits::parse_cpus)]
    pub limit_cpu: Option<i64>,
    /// Limit Memory
    #[arg(long, value_name = "bytes", value_parser = human::parse_binary_size)]
    pub limit_memory: Option<i64>,
    /// Limit maximum number of processes (default 0 = unlimited)
    #[arg(long, value_name = "int")]
    pub limit_pids: Option<i64>,
    /// Logging driver for service
    #[arg(long, value_name = "string")]
    pub log_driver: Option<String>,
    /// Logging driver options
    #[arg(long, value_name = "list", value_parser = env::parse_key_value)]
    pub log_opt: Vec<String>,
    /// Number of job tasks to run concurrently (default equal to --replicas)
    #[arg(long, value_name = "uint")]
    pub max_concurrent: Option<u64>,
    /// Swap allowed in addition to the memory limit; requires a memory limit (-1 for unlimited)
    #[arg(long, value_name = "bytes", value_parser = options::parse_memory_swap)]
    pub memory_swap: Option<Swap>,
    /// Tune memory swappiness (0 to 100, -1 for the node's default)
    #[arg(long, value_name = "int")]
    pub memory_swappiness: Option<i64>,
    /// Do not query the registry to resolve image digest and supported platforms
    #[arg(long)]
    pub no_resolve_image: bool,
    /// Tune host's OOM preferences (-1000 to 1000)
    #[arg(long, value_name = "int")]
    pub oom_score_adj: Option<i64>,
    /// Policy when a cron job is due while its previous run is active ("allow", "forbid", "replace") (default "allow")
    #[arg(long, value_name = "string")]
    pub overlap: Option<String>,
    /// PID namespace of the containers ("host")
    #[arg(long, value_name = "string")]
    pub pid: Option<String>,
    /// Give extended privileges to the containers
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub privileged: Option<bool>,
    /// Suppress progress output
    #[arg(short, long)]
    pub quiet: bool,
    /// Mount the container's root filesystem as read only
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub read_only: Option<bool>,
    /// Periodically redistribute tasks across the nodes
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub rebalance: Option<bool>,
    /// Maximum number of tasks that --rebalance moves simultaneously (default 1)
    #[arg(long, value_name = "uint")]
    pub rebalance_parallelism: Option<u64>,
    /// Number of tasks
    #[arg(long, value_name = "uint")]
    pub replicas: Option<u64>,
    /// Maximum number of tasks per node (default 0 = unlimited)
    #[arg(long, value_name = "uint")]
    pub replicas_max_per_node: Option<u64>,
    /// Reserve CPUs
    #[arg(long, value_name = "decimal", value_parser = limits::parse_cpus)]
    pub reserve_cpu: Option<i64>,
    /// Reserve Memory
    #[arg(long, value_name = "bytes", value_parser = human::parse_binary_size)]
    pub reserve_memory: Option<i64>,
    /// Restart when condition is met ("none", "on-failure", "any") (default "any"; "none" for cron jobs)
    #[arg(long, value_name = "string")]
    pub restart_condition: Option<String>,
    /// Delay between restart attempts (ns|us|ms|s|m|h) (default 5s)
    #[arg(long, value_name = "duration", value_parser = duration::parse_positive_nanoseconds)]
    pub restart_delay: Option<i64>,
    /// Maximum restart delay; the delay doubles after each consecutive failure (ns|us|ms|s|m|h) (default 1m0s)
    #[arg(long, value_name = "duration", value_parser = duration::parse_positive_nanoseconds)]
    pub restart_max_delay: Option<i64>,
    /// Maximum number of restarts before giving up
    #[arg(long, value_name = "uint")]
    pub restart_max_attempts: Option<u64>,
    /// Window used to evaluate the restart policy (ns|us|ms|s|m|h)
    #[arg(long, value_name = "duration", value_parser = duration::parse_positive_nanoseconds)]
    pub restart_window: Option<i64>,
    /// `--rollback-*`
    #[command(flatten)]
    pub rollback: RollbackFlags,
    /// Cron schedule: minute, hour, day of month, month and day of week (e.g. "0 3 * * *")
    #[arg(long, value_name = "string")]
    pub schedule: Option<String>,
    /// Size of /dev/shm
    #[arg(long, value_name = "bytes", value_parser = human::parse_binary_size)]
    pub shm_size: Option<i64>,
    /// Never run two copies of a replica, even during a network partition: a node cut off from the managers stops its
    /// tasks after 15s, before replacements start (default true for the only writer on shared storage)
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub single: Option<bool>,
    /// Time to let open connections finish before stopping a task (ns|us|ms|s|m|h) (default 5s)
    #[arg(long, value_name = "duration", value_parser = duration::parse_positive_nanoseconds)]
    pub stop_drain: Option<i64>,
    /// Time to wait before force killing a container (ns|us|ms|s|m|h) (default 10s)
    #[arg(long, value_name = "duration", value_parser = duration::parse_positive_nanoseconds)]
    pub stop_grace_period: Option<i64>,
    /// Signal to stop the container
    #[arg(long, value_name = "string", value_parser = options::parse_optional_signal_name)]
    pub stop_signal: Option<String>,
    /// Time zone of the schedule, such as Europe/Berlin (default UTC)
    #[arg(long, value_name = "string")]
    pub time_zone: Option<String>,
    /// Allocate a pseudo-TTY
    #[arg(short, long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub tty: Option<bool>,
    /// `--update-*`
    #[command(flatten)]
    pub update: UpdateFlags,
    /// Use an init inside each service container to forward signals and reap processes
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub init: Option<bool>,
    /// Username or UID (format: <name|uid>[:<group|gid>])
    #[arg(short, long, value_name = "string")]
    pub user: Option<String>,
    /// User namespace of the containers ("host", "auto" for a private ID range, "auto:size=NUMBER")
    #[arg(long, value_name = "string")]
    pub userns: Option<String>,
    /// Run each task where the files of its volumes and bind mounts are (default true)
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub volume_affinity: Option<bool>,
    /// What happens to a task's volumes when its node is drained ("stay", "move") (default "stay")
    #[arg(long, value_name = "string")]
    pub volume_on_drain: Option<String>,
    /// Send registry authentication details to swarm agents
    #[arg(long)]
    pub with_registry_auth: bool,
    /// Working directory inside the container
    #[arg(short, long, value_name = "string")]
    pub workdir: Option<String>,
}

/// `--autoscale-*`
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct AutoscaleFlags {
    /// Minimum number of replicas when autoscaling (default 1)
    #[arg(long, value_name = "uint")]
    pub autoscale_min: Option<u64>,
    /// Maximum number of replicas when autoscaling (0 disables autoscaling)
    #[arg(long, value_name = "uint")]
    pub autoscale_max: Option<u64>,
    /// Target CPU usage for autoscaling, in percent of a task's limit (if unset, of its reservation or one CPU)
    #[arg(long, value_name = "percent")]
    pub autoscale_cpu: Option<u32>,
    /// Target memory usage for autoscaling, in percent of a task's limit (if unset, of its reservation)
    #[arg(long, value_name = "percent")]
    pub autoscale_memory: Option<u32>,
}

/// `--update-*`
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct UpdateFlags {
    /// Maximum number of tasks unavailable at once while nodes are drained (default 1)
    #[arg(long, value_name = "uint")]
    pub max_unavailable: Option<u64>,
    /// Number of tasks to update before waiting for "service promote" or "service abort" (default 0 = no canary)
    #[arg(long, value_name = "uint")]
    pub update_canary: Option<u64>,
    /// Delay between updates (ns|us|ms|s|m|h) (default 0s)
    #[arg(long, value_name = "duration", value_parser = duration::parse_positive_nanoseconds)]
    pub update_delay: Option<i64>,
    /// Action on update failure ("pause", "continue", "rollback") (default "pause")
    #[arg(long, value_name = "string")]
    pub update_failure_action: Option<String>,
    /// Failure rate to tolerate during an update (default 0)
    #[arg(long, value_name = "float")]
    pub update_max_failure_ratio: Option<f32>,
    /// Duration after each task update to monitor for failure (ns|us|ms|s|m|h) (default 5s)
    #[arg(long, value_name = "duration", value_parser = duration::parse_positive_nanoseconds)]
    pub update_monitor: Option<i64>,
    /// Update order ("start-first", "stop-first"); by default a stateless server starts first
    #[arg(long, value_name = "string")]
    pub update_order: Option<String>,
    /// Maximum number of tasks updated simultaneously (0 to update all at once) (default 1)
    #[arg(long, value_name = "uint")]
    pub update_parallelism: Option<u64>,
    /// Time after which a new task that makes no progress counts as failed (ns|us|ms|s|m|h) (default 0s = no deadline)
    #[arg(long, value_name = "duration", value_parser = duration::parse_positive_nanoseconds)]
    pub update_progress_deadline: Option<i64>,
}

/// `--rollback-*`
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct RollbackFlags {
    /// Delay between task rollbacks (ns|us|ms|s|m|h) (default 0s)
    #[arg(long, value_name = "duration", value_parser = duration::parse_positive_nanoseconds)]
    pub rollback_delay: Option<i64>,
    /// Action on rollback failure ("pause", "continue") (default "pause")
    #[arg(long, value_name = "string")]
    pub rollback_failure_action: Option<String>,
    /// Failure rate to tolerate during a rollback (default 0)
    #[arg(long, value_name = "float")]
    pub rollback_max_failure_ratio: Option<f32>,
    /// Duration after each task rollback to monitor for failure (ns|us|ms|s|m|h) (default 5s)
    #[arg(long, value_name = "duration", value_parser = duration::parse_positive_nanoseconds)]
    pub rollback_monitor: Option<i64>,
    /// Rollback order ("start-first", "stop-first"); by default a stateless server starts first
    #[arg(long, value_name = "string")]
    pub rollback_order: Option<String>,
    /// Maximum number of tasks rolled back simultaneously (0 to roll back all at once) (default 1)
    #[arg(long, value_name = "uint")]
    pub rollback_parallelism: Option<u64>,
    /// Time after which a rollback task that makes no progress counts as failed (ns|us|ms|s|m|h) (default 0s = no
    /// deadline)
    #[arg(long, value_name = "duration", value_parser = duration::parse_positive_nanoseconds)]
    pub rollback_progress_deadline: Option<i64>,
}

/// `service ls`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct List {
    /// Filter, format, quiet.
    #[command(flatten)]
    pub list: ListFlags,
}

/// `service ps`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] SERVICE [SERVICE...]")]
pub(crate) struct Tasks {
    /// Filter and format flags.
    #[command(flatten)]
    pub shown: TaskListFlags,
    /// The services
    #[arg(required = true, value_name = "SERVICE")]
    pub services: Vec<String>,
}

/// `service inspect`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] SERVICE [SERVICE...]")]
pub(crate) struct Inspect {
    /// Format output using a custom template: 'json', or a Go template
    #[arg(short, long, value_name = "string")]
    pub format: Option<String>,
    /// Print the information in a human friendly format
    #[arg(long)]
    pub pretty: bool,
    /// The services
    #[arg(required = true, value_name = "SERVICE")]
    pub services: Vec<String>,
}

/// `service logs`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] SERVICE|TASK")]
pub(crate) struct Logs {
    /// Flags shared with `stack logs`.
    #[command(flatten)]
    pub flags: LogFlags,
    /// The service or task
    #[arg(value_name = "SERVICE|TASK")]
    pub service: String,
}

/// Flags of `service logs` and `stack logs`.
#[derive(Debug, Args)]
pub(crate) struct LogFlags {
    /// Show extra details provided to logs
    #[arg(long)]
    pub details: bool,
    /// Take the pattern of --grep as plain text
    #[arg(short = 'F', long)]
    pub fixed_strings: bool,
    /// Follow log output
    #[arg(short, long)]
    pub follow: bool,
    /// Only show lines that match a regular expression
    #[arg(long, value_name = "pattern")]
    pub grep: Option<String>,
    /// Let --grep match upper and lower case
    #[arg(short, long)]
    pub ignore_case: bool,
    /// Do not map IDs to Names in output
    #[arg(long)]
    pub no_resolve: bool,
    /// Do not include task IDs in output
    #[arg(long)]
    pub no_task_ids: bool,
    /// Do not truncate output
    #[arg(long)]
    pub no_trunc: bool,
    /// Do not neatly format logs
    #[arg(long)]
    pub raw: bool,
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
    #[arg(long, value_name = "string", conflicts_with = "follow")]
    pub until: Option<String>,
}

/// `service exec`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] SERVICE[.SLOT] COMMAND [ARG...]")]
pub(crate) struct Exec {
    /// Flags shared with `exec`.
    #[command(flatten)]
    pub flags: ExecFlags,
    /// Service or task, command and arguments
    #[arg(required = true, num_args = 2.., trailing_var_arg = true, value_name = "SERVICE")]
    pub words: Vec<String>,
}

/// `service attach`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] SERVICE[.SLOT]")]
pub(crate) struct Attach {
    /// Flags shared with `attach`.
    #[command(flatten)]
    pub flags: AttachFlags,
    /// The service or task
    #[arg(value_name = "SERVICE")]
    pub task: String,
}

/// `service cp`
#[derive(Debug, Args)]
#[command(
    override_usage = "[OPTIONS] SERVICE[.SLOT]:SRC_PATH DEST_PATH|-\n       skep service cp [OPTIONS] SRC_PATH|- SERVICE[.SLOT]:DEST_PATH"
)]
pub(crate) struct Copy {
    /// Flags shared with `cp`.
    #[command(flatten)]
    pub flags: CopyFlags,
    /// Source path
    #[arg(value_name = "SRC_PATH")]
    pub source: String,
    /// Destination path
    #[arg(value_name = "DEST_PATH")]
    pub destination: String,
}

/// `service port-forward`
#[derive(Debug, Args)]
#[command(override_usage = "SERVICE[.SLOT] [ADDRESS:][LOCAL:]PORT [[ADDRESS:][LOCAL:]PORT...]")]
pub(crate) struct PortForward {
    /// The service or task
    #[arg(value_name = "SERVICE")]
    pub task: String,
    /// Local address (default 127.0.0.1) and port to listen on, and the task port to forward to
    #[arg(required = true, value_name = "PORT", value_parser = port::parse_port_forward)]
    pub ports: Vec<port::Forward>,
}

/// The flags that limit a wait for services.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct WaitLimits {
    /// Exit with 1 if a service makes no progress for this long; 0 for no limit (ns|us|ms|s|m|h) (default 5m)
    #[arg(long, value_name = "duration", value_parser = duration::parse_positive_nanoseconds)]
    pub progress_timeout: Option<i64>,
    /// Wait at most this long, and then exit with 1 (ns|us|ms|s|m|h)
    #[arg(long, value_name = "duration", value_parser = duration::parse_positive_nanoseconds)]
    pub timeout: Option<i64>,
}

/// `service scale`
#[derive(Debug, Args)]
#[command(override_usage = "SERVICE=REPLICAS [SERVICE=REPLICAS...]")]
pub(crate) struct Scale {
    /// Exit immediately instead of waiting for the service to converge
    #[arg(short, long)]
    pub detach: bool,
    /// Limits on the wait.
    #[command(flatten)]
    pub limits: WaitLimits,
    /// The services and their desired replica counts
    #[arg(required = true, value_name = "SERVICE=REPLICAS")]
    pub services: Vec<String>,
}

/// `service rollback`, `service promote`, `service abort`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] SERVICE")]
pub(crate) struct Rollback {
    /// Exit immediately instead of waiting for the service to converge
    #[arg(short, long)]
    pub detach: bool,
    /// Limits on the wait.
    #[command(flatten)]
    pub limits: WaitLimits,
    /// Suppress progress output
    #[arg(short, long)]
    pub quiet: bool,
    /// The service
    #[arg(value_name = "SERVICE")]
    pub service: String,
}

/// `service rebalance`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] SERVICE")]
pub(crate) struct Rebalance {
    /// Exit immediately instead of waiting until the tasks have moved
    #[arg(short, long)]
    pub detach: bool,
    /// Maximum number of tasks moved simultaneously; each starts on its new node before it stops on the old one
    #[arg(long, value_name = "uint", default_value_t = 1)]
    pub parallelism: u64,
    /// Wait at most this long, and then exit with 1 (ns|us|ms|s|m|h)
    #[arg(long, value_name = "duration", value_parser = duration::parse_positive_nanoseconds)]
    pub timeout: Option<i64>,
    /// The service
    #[arg(value_name = "SERVICE")]
    pub service: String,
}

/// `service rm`
#[derive(Debug, Args)]
#[command(override_usage = "SERVICE [SERVICE...]")]
pub(crate) struct Remove {
    /// The services
    #[arg(required = true, value_name = "SERVICE")]
    pub services: Vec<String>,
}
