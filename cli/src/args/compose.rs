//! Flags of `compose …`.

use clap::{Args, Subcommand};

use super::ListFlags;
use super::container::{CopyFlags, EnvFlags};
use crate::parse::filter::{self, Filter};
use crate::parse::options;

/// The values of `ps --status`.
pub(crate) const STATUSES: [&str; 7] = ["paused", "restarting", "removing", "running", "dead", "created", "exited"];

/// `compose`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] COMMAND")]
pub(crate) struct Compose {
    /// Which project.
    #[command(flatten)]
    pub project: ProjectFlags,
    /// When to print colours ("auto", "always", "never")
    #[arg(long, value_name = "string", default_value = "auto", value_parser = ["auto", "always", "never"], hide_possible_values = true)]
    pub ansi: String,
    /// Run in backward compatibility mode (no effect: "deploy" always applies, and names keep their hyphens)
    #[arg(long)]
    pub compatibility: bool,
    /// Control max parallelism (no effect: images are pulled and built one at a time)
    #[arg(long, value_name = "int")]
    pub parallel: Option<i64>,
    /// How to show progress.
    #[command(flatten)]
    pub progress: Progress,
    /// The Compose subcommand.
    #[command(subcommand)]
    pub command: Command,
}

/// `--progress`, which goes before the subcommand, or after `build`.
#[derive(Debug, Args)]
pub(crate) struct Progress {
    /// Set type of progress output ("auto", "plain", "tty", "quiet")
    #[arg(long, value_name = "string", value_parser = ["auto", "plain", "tty", "quiet"], hide_possible_values = true)]
    pub progress: Option<String>,
}

/// Which project is meant, and where it is described.
#[derive(Debug, Clone, Args)]
pub(crate) struct ProjectFlags {
    /// Read variables from this file instead of ".env"
    #[arg(long, value_name = "string")]
    pub env_file: Vec<String>,
    /// Compose configuration files
    #[arg(short, long, value_name = "string")]
    pub file: Vec<String>,
    /// Specify a profile to enable
    #[arg(long, value_name = "string")]
    pub profile: Vec<String>,
    /// Specify an alternate working directory (default: the path of the first Compose file)
    #[arg(long, value_name = "string")]
    pub project_directory: Option<String>,
    /// Project name
    #[arg(short, long, value_name = "string")]
    pub project_name: Option<String>,
}

/// `compose …`
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum Command {
    /// Build or rebuild services
    Build(Build),
    /// Parse, resolve and render compose file in canonical format
    Config(Config),
    /// Copy files/folders between a service container and the local filesystem
    Cp(Copy),
    /// Creates containers for a service
    Create(Create),
    /// Stop and remove containers, networks
    Down(Down),
    /// Execute a command in a running container
    Exec(Exec),
    /// List images used by the created containers
    Images(Images),
    /// Force stop service containers
    Kill(Kill),
    /// View output from containers
    Logs(Logs),
    /// List running compose projects
    Ls(Projects),
    /// Pause services
    Pause(Services),
    /// List port mappings or print the public port for a specific mapping for the service
    Port(Port),
    /// List containers
    Ps(List),
    /// Pull service images
    Pull(Pull),
    /// Push service images
    Push(Push),
    /// Restart service containers
    Restart(Restart),
    /// Removes stopped service containers
    Rm(Remove),
    /// Run a one-off command on a service
    Run(Box<Run>),
    /// Scale services
    Scale(Scale),
    /// Start services
    Start(Start),
    /// Stop services
    Stop(Stop),
    /// Display the running processes
    Top(Services),
    /// Unpause services
    Unpause(Services),
    /// Create and start containers
    Up(Box<Up>),
    /// Show the Docker Compose version that skep is compatible with
    Version(Version),
    /// Block until the containers of the services stop, and exit with their highest exit code
    Wait(Wait),
}

/// `compose version`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct Version {
    /// Format the output. Values: [pretty | json]
    #[arg(short, long, value_name = "string", default_value = "pretty", value_parser = ["pretty", "json"], hide_possible_values = true)]
    pub format: String,
    /// Show only the version number
    #[arg(long)]
    pub short: bool,
}

/// `compose build`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] [SERVICE...]")]
pub(crate) struct Build {
    /// Set build-time variables for services
    #[arg(long, value_name = "list")]
    pub build_arg: Vec<String>,
    /// Flags of Compose's first version, which have no effect
    #[arg(long = "parallel", aliases = ["compress", "force-rm", "no-rm"], hide = true)]
    pub obsolete: bool,
    /// Set the memory limit of build steps
    #[arg(short, long, value_name = "bytes")]
    pub memory: Option<String>,
    /// Do not use cache when building the image
    #[arg(long)]
    pub no_cache: bool,
    /// How to show progress.
    #[command(flatten)]
    pub progress: Progress,
    /// Always attempt to pull a newer version of the image
    #[arg(long)]
    pub pull: bool,
    /// Push the images after building them
    #[arg(long)]
    pub push: bool,
    /// Suppress the build output
    #[arg(short, long)]
    pub quiet: bool,
    /// SSH agent socket or keys to expose to the builds (format: "default|<id>[=<socket>|<key>[,<key>]]")
    #[arg(long, value_name = "list")]
    pub ssh: Vec<String>,
    /// Also build the services' dependencies
    #[arg(long)]
    pub with_dependencies: bool,
    /// The services (default: all)
    #[arg(value_name = "SERVICE")]
    pub services: Vec<String>,
}

/// `compose config`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] [SERVICE...]")]
pub(crate) struct Config {
    /// Format the output. Values: [yaml | json]
    #[arg(long, value_name = "string", value_parser = ["yaml", "json"])]
    pub format: Option<String>,
    /// Print the config hash of these comma-separated services, or of all with "*"
    #[arg(long, value_name = "string", conflicts_with_all = ["format", "images", "named", "quiet", "services"])]
    pub hash: Option<String>,
    /// Print the image names, one per line
    #[arg(long)]
    pub images: bool,
    /// Print the network names, one per line
    #[arg(long)]
    pub networks: bool,
    /// Don't interpolate environment variables
    #[arg(long)]
    pub no_interpolate: bool,
    /// Save to this file instead of printing
    #[arg(short, long, value_name = "string")]
    pub output: Option<String>,
    /// Print the profile names, one per line
    #[arg(long)]
    pub profiles: bool,
    /// Only validate the configuration, don't print anything
    #[arg(short, long)]
    pub quiet: bool,
    /// Print the service names, one per line
    #[arg(long)]
    pub services: bool,
    /// Print the volume names, one per line
    #[arg(long)]
    pub volumes: bool,
    /// Services to include regardless of their profiles
    #[arg(value_name = "SERVICE")]
    pub named: Vec<String>,
}

/// `compose cp`
#[derive(Debug, Args)]
#[command(
    override_usage = "[OPTIONS] SERVICE:SRC_PATH DEST_PATH|-\n       skep compose cp [OPTIONS] SRC_PATH|- SERVICE:DEST_PATH"
)]
pub(crate) struct Copy {
    /// Include containers created by the run command
    #[arg(long)]
    pub all: bool,
    /// How.
    #[command(flatten)]
    pub flags: CopyFlags,
    /// Index of the container if service has multiple replicas
    #[arg(long, value_name = "int")]
    pub index: Option<u64>,
    /// Source path
    #[arg(value_name = "SRC_PATH")]
    pub source: String,
    /// Destination path
    #[arg(value_name = "DEST_PATH")]
    pub destination: String,
}

/// `compose create`, all of which `compose up` has, too.
#[derive(Debug, Default, Args)]
#[command(override_usage = "[OPTIONS] [SERVICE...]")]
pub(crate) struct Create {
    /// Build images before starting containers
    #[arg(long)]
    pub build: bool,
    /// Recreate containers even if their configuration and image haven't changed
    #[arg(long)]
    pub force_recreate: bool,
    /// Don't build an image, even if it is missing
    #[arg(long)]
    pub no_build: bool,
    /// If containers already exist, don't recreate them. Incompatible with --force-recreate
    #[arg(long)]
    pub no_recreate: bool,
    /// Pull image before running ("always", "missing", "never")
    #[arg(long, value_name = "string")]
    pub pull: Option<String>,
    /// Pull without printing progress information
    #[arg(long)]
    pub quiet_pull: bool,
    /// Remove containers for services not defined in the Compose file
    #[arg(long)]
    pub remove_orphans: bool,
    /// Scale SERVICE to NUM instances. Overrides the scale setting in the Compose file if present
    #[arg(long, value_name = "SERVICE=NUM", value_parser = parse_scale_flag)]
    pub scale: Vec<(String, u64)>,
    /// Assume "yes" as the answer to all prompts (no effect: there are none)
    #[arg(short, long)]
    pub yes: bool,
    /// The services (default: all)
    #[arg(value_name = "SERVICE")]
    pub services: Vec<String>,
}

/// `compose down`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] [SERVICE...]")]
pub(crate) struct Down {
    /// Remove containers for services not defined in the Compose file
    #[arg(long)]
    pub remove_orphans: bool,
    /// Remove images used by services. "local" remove only images that don't have a custom tag ("local"|"all")
    #[arg(long, value_name = "string", value_parser = ["local", "all"])]
    pub rmi: Option<String>,
    /// Specify a shutdown timeout in seconds
    #[arg(short, long, value_name = "int")]
    pub timeout: Option<i64>,
    /// Remove named volumes declared in the "volumes" section of the Compose file and anonymous volumes
    #[arg(short, long)]
    pub volumes: bool,
    /// The services (default: all)
    #[arg(value_name = "SERVICE")]
    pub services: Vec<String>,
}

/// How `compose exec` and `compose run` connect to the command.
#[derive(Debug, Args)]
pub(crate) struct TerminalFlags {
    /// Keep STDIN open even if not attached
    #[arg(short, long, default_value = "true", num_args = 0..=1, require_equals = true, default_missing_value = "true",
          action = clap::ArgAction::Set)]
    pub interactive: bool,
    /// Disable pseudo-TTY allocation
    #[arg(short = 'T', long, alias = "no-TTY")]
    pub no_tty: bool,
    /// Allocate a pseudo-TTY, which is the default on a terminal
    #[arg(short, long, num_args = 0..=1, require_equals = true, default_missing_value = "true", action = clap::ArgAction::Set)]
    pub tty: Option<bool>,
}

/// `compose exec`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] SERVICE COMMAND [ARGS...]")]
pub(crate) struct Exec {
    /// Detached mode: run command in the background
    #[arg(short, long)]
    pub detach: bool,
    /// `--env` and its like.
    #[command(flatten)]
    pub environment: EnvFlags,
    /// Index of the container if service has multiple replicas
    #[arg(long, value_name = "int")]
    pub index: Option<u64>,
    /// `--interactive` and its like.
    #[command(flatten)]
    pub terminal: TerminalFlags,
    /// Give extended privileges to the process
    #[arg(long)]
    pub privileged: bool,
    /// Run the command as this user
    #[arg(short, long, value_name = "string")]
    pub user: Option<String>,
    /// Path to workdir directory for this command
    #[arg(short, long, value_name = "string")]
    pub workdir: Option<String>,
    /// Service, command and arguments
    #[arg(required = true, num_args = 2.., trailing_var_arg = true, value_name = "SERVICE")]
    pub words: Vec<String>,
}

/// `compose images`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] [SERVICE...]")]
pub(crate) struct Images {
    /// Format the output. Values: [table | json]
    #[arg(long, value_name = "string")]
    pub format: Option<String>,
    /// Only display IDs
    #[arg(short, long)]
    pub quiet: bool,
    /// The services (default: all)
    #[arg(value_name = "SERVICE")]
    pub services: Vec<String>,
}

/// `compose kill`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] [SERVICE...]")]
pub(crate) struct Kill {
    /// Also kill containers for services not defined in the Compose file
    #[arg(long)]
    pub remove_orphans: bool,
    /// SIGNAL to send to the container
    #[arg(short, long, value_name = "string", default_value = "SIGKILL", value_parser = options::parse_signal_name)]
    pub signal: String,
    /// The services (default: all)
    #[arg(value_name = "SERVICE")]
    pub services: Vec<String>,
}

/// `compose logs`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] [SERVICE...]")]
pub(crate) struct Logs {
    /// Follow log output
    #[arg(short, long)]
    pub follow: bool,
    /// Index of the container if service has multiple replicas
    #[arg(long, value_name = "int")]
    pub index: Option<u64>,
    /// How lines look.
    #[command(flatten)]
    pub lines: LineFlags,
    /// Show logs since timestamp (e.g. "2013-01-02T13:23:37Z") or relative (e.g. "42m" for 42 minutes)
    #[arg(long, value_name = "string")]
    pub since: Option<String>,
    /// Number of lines to show from the end of the logs for each container
    #[arg(short = 'n', long, value_name = "string", default_value = "all")]
    pub tail: String,
    /// Show timestamps
    #[arg(short, long)]
    pub timestamps: bool,
    /// Show logs before a timestamp (e.g. "2013-01-02T13:23:37Z") or relative (e.g. "42m" for 42 minutes)
    #[arg(long, value_name = "string")]
    pub until: Option<String>,
    /// The services (default: all)
    #[arg(value_name = "SERVICE")]
    pub services: Vec<String>,
}

/// How the output of several containers is told apart.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct LineFlags {
    /// Produce monochrome output
    #[arg(long)]
    pub no_color: bool,
    /// Don't print prefix in logs
    #[arg(long)]
    pub no_log_prefix: bool,
}

/// `compose ls`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct Projects {
    /// Show all stopped Compose projects
    #[arg(short, long)]
    pub all: bool,
    /// Filter, format, quiet.
    #[command(flatten)]
    pub list: ListFlags,
}

/// `compose port`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] SERVICE [PRIVATE_PORT]")]
pub(crate) struct Port {
    /// Index of the container if service has multiple replicas
    #[arg(long, value_name = "int")]
    pub index: Option<u64>,
    /// tcp or udp
    #[arg(long, value_name = "string", default_value = "tcp")]
    pub protocol: String,
    /// The service
    #[arg(value_name = "SERVICE")]
    pub service: String,
    /// Show only the mapping of this port
    #[arg(value_name = "PRIVATE_PORT")]
    pub port: Option<u16>,
}

/// `compose ps`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] [SERVICE...]")]
pub(crate) struct List {
    /// Show all stopped containers (including those created by the run command)
    #[arg(short, long)]
    pub all: bool,
    /// Filter containers by a property (supported filters: status)
    #[arg(long, value_name = "filter", value_parser = filter::parse_filter)]
    pub filter: Vec<Filter>,
    /// Format output using a custom template: 'table', 'table TEMPLATE', 'json', or a Go template
    #[arg(long, value_name = "string")]
    pub format: Option<String>,
    /// Don't truncate output
    #[arg(long)]
    pub no_trunc: bool,
    /// Include the containers of services that are not in the Compose file
    #[arg(long, default_value = "true", num_args = 0..=1, require_equals = true, default_missing_value = "true",
          action = clap::ArgAction::Set)]
    pub orphans: bool,
    /// Only display IDs
    #[arg(short, long)]
    pub quiet: bool,
    /// Display services
    #[arg(long)]
    pub services: bool,
    /// Filter containers by status
    #[arg(long, value_name = "list", value_parser = STATUSES)]
    pub status: Vec<String>,
    /// The services (default: all)
    #[arg(value_name = "SERVICE")]
    pub named: Vec<String>,
}

/// `compose pull`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] [SERVICE...]")]
pub(crate) struct Pull {
    /// Ignore images that can be built
    #[arg(long)]
    pub ignore_buildable: bool,
    /// Pull what it can and ignores images with pull failures
    #[arg(long)]
    pub ignore_pull_failures: bool,
    /// Also pull images of services declared as dependencies
    #[arg(long)]
    pub include_deps: bool,
    /// Apply this pull policy instead of the services' own
    #[arg(long, value_name = "string", value_parser = ["always", "missing"])]
    pub policy: Option<String>,
    /// Pull without printing progress information
    #[arg(short, long)]
    pub quiet: bool,
    /// The services (default: all)
    #[arg(value_name = "SERVICE")]
    pub services: Vec<String>,
}

/// `compose push`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] [SERVICE...]")]
pub(crate) struct Push {
    /// Push what it can and ignores images with push failures
    #[arg(long)]
    pub ignore_push_failures: bool,
    /// Also push images of services declared as dependencies
    #[arg(long)]
    pub include_deps: bool,
    /// Push without printing progress information
    #[arg(short, long)]
    pub quiet: bool,
    /// The services (default: all)
    #[arg(value_name = "SERVICE")]
    pub services: Vec<String>,
}

/// `compose rm`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] [SERVICE...]")]
pub(crate) struct Remove {
    /// Don't ask to confirm removal
    #[arg(short, long)]
    pub force: bool,
    /// Stop the containers, if required, before removing
    #[arg(short, long)]
    pub stop: bool,
    /// Remove any anonymous volumes attached to containers
    #[arg(short, long)]
    pub volumes: bool,
    /// The services (default: all)
    #[arg(value_name = "SERVICE")]
    pub services: Vec<String>,
}

/// `compose run`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] SERVICE [COMMAND] [ARGS...]")]
pub(crate) struct Run {
    /// Build image before starting container
    #[arg(long)]
    pub build: bool,
    /// Add Linux capabilities
    #[arg(long, value_name = "list")]
    pub cap_add: Vec<String>,
    /// Drop Linux capabilities
    #[arg(long, value_name = "list")]
    pub cap_drop: Vec<String>,
    /// Run container in background and print container ID
    #[arg(short, long)]
    pub detach: bool,
    /// Override the entrypoint of the image
    #[arg(long, value_name = "string")]
    pub entrypoint: Option<String>,
    /// `--env` and its like.
    #[command(flatten)]
    pub environment: EnvFlags,
    /// Set environment variables from a file in the syntax of ".env"
    #[arg(long, value_name = "list")]
    pub env_from_file: Vec<String>,
    /// Add or override a label
    #[arg(short, long, value_name = "list")]
    pub label: Vec<String>,
    /// Assign a name to the container
    #[arg(long, value_name = "string")]
    pub name: Option<String>,
    /// Don't start linked services
    #[arg(long)]
    pub no_deps: bool,
    /// `--interactive` and its like.
    #[command(flatten)]
    pub terminal: TerminalFlags,
    /// Publish a container's port(s) to the host
    #[arg(short, long, value_name = "list")]
    pub publish: Vec<String>,
    /// Pull image before running ("always", "missing", "never")
    #[arg(long, value_name = "string")]
    pub pull: Option<String>,
    /// Build and pull without printing progress information
    #[arg(short, long)]
    pub quiet: bool,
    /// Build without printing progress information
    #[arg(long)]
    pub quiet_build: bool,
    /// Pull without printing progress information
    #[arg(long)]
    pub quiet_pull: bool,
    /// Remove containers for services not defined in the Compose file
    #[arg(long)]
    pub remove_orphans: bool,
    /// Automatically remove the container when it exits
    #[arg(long)]
    pub rm: bool,
    /// Run command with all service's ports enabled and mapped to the host
    #[arg(short = 'P', long)]
    pub service_ports: bool,
    /// Give the container the service's name on its networks
    #[arg(long)]
    pub use_aliases: bool,
    /// Run as specified username or uid
    #[arg(short, long, value_name = "string")]
    pub user: Option<String>,
    /// Bind mount a volume
    #[arg(short, long, value_name = "list")]
    pub volume: Vec<String>,
    /// Working directory inside the container
    #[arg(short, long, value_name = "string")]
    pub workdir: Option<String>,
    /// Service, command and arguments
    #[arg(required = true, trailing_var_arg = true, value_name = "SERVICE")]
    pub words: Vec<String>,
}

/// `compose scale`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] SERVICE=NUM [SERVICE=NUM...]")]
pub(crate) struct Scale {
    /// Don't start linked services
    #[arg(long)]
    pub no_deps: bool,
    /// The services and their numbers of replicas
    #[arg(required = true, value_name = "SERVICE=NUM", value_parser = parse_scale_flag)]
    pub replicas: Vec<(String, u64)>,
}

/// The commands that take only services.
#[derive(Debug, Args)]
#[command(override_usage = "[SERVICE...]")]
pub(crate) struct Services {
    /// The services (default: all)
    #[arg(value_name = "SERVICE")]
    pub services: Vec<String>,
}

/// `compose restart`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] [SERVICE...]")]
pub(crate) struct Restart {
    /// Don't restart dependent services
    #[arg(long)]
    pub no_deps: bool,
    /// What `stop` has, too.
    #[command(flatten)]
    pub stop: Stop,
}

/// `compose start`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] [SERVICE...]")]
pub(crate) struct Start {
    /// Wait for services to be running|healthy
    #[arg(long)]
    pub wait: bool,
    /// Maximum duration in seconds to wait for a dependency, and with --wait for the project
    #[arg(long, value_name = "int")]
    pub wait_timeout: Option<u64>,
    /// The services (default: all)
    #[arg(value_name = "SERVICE")]
    pub services: Vec<String>,
}

/// `compose wait`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] SERVICE [SERVICE...]")]
pub(crate) struct Wait {
    /// Take the project down afterwards
    #[arg(long)]
    pub down_project: bool,
    /// The services
    #[arg(required = true, value_name = "SERVICE")]
    pub services: Vec<String>,
}

/// `compose stop`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] [SERVICE...]")]
pub(crate) struct Stop {
    /// Specify a shutdown timeout in seconds
    #[arg(short, long, value_name = "int")]
    pub timeout: Option<i64>,
    /// The services (default: all)
    #[arg(value_name = "SERVICE")]
    pub services: Vec<String>,
}

/// `compose up`
#[derive(Debug, Default, Args)]
#[command(override_usage = "[OPTIONS] [SERVICE...]")]
pub(crate) struct Up {
    /// Stops all containers if any container was stopped. Incompatible with -d
    #[arg(long)]
    pub abort_on_container_exit: bool,
    /// Stops all containers if any container exited with failure. Incompatible with -d
    #[arg(long)]
    pub abort_on_container_failure: bool,
    /// Recreate the dependencies of the named services. Incompatible with --no-recreate
    #[arg(long)]
    pub always_recreate_deps: bool,
    /// Show the output of only these services
    #[arg(long, value_name = "list", conflicts_with = "attach_dependencies")]
    pub attach: Vec<String>,
    /// Also show the output of the named services' dependencies
    #[arg(long)]
    pub attach_dependencies: bool,
    /// What `create` has, too.
    #[command(flatten)]
    pub create: Create,
    /// Detached mode: Run containers in the background
    #[arg(short, long)]
    pub detach: bool,
    /// Return the exit code of the selected service container. Implies --abort-on-container-exit
    #[arg(long, value_name = "string")]
    pub exit_code_from: Option<String>,
    /// How lines look.
    #[command(flatten)]
    pub lines: LineFlags,
    /// Enable interactive shortcuts (no effect: there are none)
    #[arg(long)]
    pub menu: bool,
    /// Don't show the output of these services
    #[arg(long, value_name = "list")]
    pub no_attach: Vec<String>,
    /// Don't start linked services
    #[arg(long)]
    pub no_deps: bool,
    /// Don't start the services after creating them
    #[arg(long)]
    pub no_start: bool,
    /// Build without printing progress information
    #[arg(long)]
    pub quiet_build: bool,
    /// Recreate the containers with new anonymous volumes, instead of those of the previous containers
    #[arg(short = 'V', long)]
    pub renew_anon_volumes: bool,
    /// Use this timeout in seconds for container shutdown
    #[arg(short, long, value_name = "int")]
    pub timeout: Option<i64>,
    /// Show timestamps
    #[arg(long)]
    pub timestamps: bool,
    /// Wait for services to be running|healthy. Implies detached mode
    #[arg(long)]
    pub wait: bool,
    /// Maximum duration in seconds to wait for a dependency, and with --wait for the project
    #[arg(long, value_name = "int")]
    pub wait_timeout: Option<u64>,
}

fn parse_scale_flag(text: &str) -> Result<(String, u64), String> {
    let service_and_count =
        text.split_once('=').and_then(|(service, number)| Some((service.to_owned(), number.parse().ok()?)));
    service_and_count.ok_or_else(|| format!("invalid scale {text:?}. Should be SERVICE=NUM"))
}
