//! Flags of `build` and `builder …`.

use clap::{Args, Subcommand};

use super::deprecated::ContentTrust;
use crate::parse::filter::{self, Filter};

/// How a build may be shown.
pub(crate) const PROGRESS: [&str; 5] = ["auto", "plain", "tty", "quiet", "rawjson"];

/// `builder …`
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum Command {
    /// Build an image from a Dockerfile
    Build(Box<Build>),
    /// Remove build cache
    Prune(Prune),
}

/// `build`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] PATH | URL | -")]
pub(crate) struct Build {
    /// Add a custom host-to-IP mapping ("host:ip")
    #[arg(long, value_name = "list")]
    pub add_host: Vec<String>,
    /// Set build-time variables
    #[arg(long, value_name = "list")]
    pub build_arg: Vec<String>,
    /// Additional build contexts (e.g., name=path)
    #[arg(long, value_name = "list")]
    pub build_context: Vec<String>,
    /// External cache sources (e.g., "user/app:cache", "type=registry,ref=user/app:cache")
    #[arg(long, value_name = "strings")]
    pub cache_from: Vec<String>,
    /// Cache export destinations (e.g., "type=registry,ref=user/app:cache")
    #[arg(long, value_name = "strings")]
    pub cache_to: Vec<String>,
    /// Compress the build context (no effect: the context is not uploaded)
    #[arg(long)]
    pub compress: bool,
    /// `--disable-content-trust`
    #[command(flatten)]
    pub content_trust: ContentTrust,
    /// Limit the CPU CFS (Completely Fair Scheduler) period
    #[arg(long, value_name = "int")]
    pub cpu_period: Option<String>,
    /// Limit the CPU CFS (Completely Fair Scheduler) quota
    #[arg(long, value_name = "int")]
    pub cpu_quota: Option<String>,
    /// CPU shares (relative weight)
    #[arg(short, long, value_name = "int")]
    pub cpu_shares: Option<String>,
    /// CPUs in which to allow execution (0-3, 0,1)
    #[arg(long, value_name = "string")]
    pub cpuset_cpus: Option<String>,
    /// MEMs in which to allow execution (0-3, 0,1)
    #[arg(long, value_name = "string")]
    pub cpuset_mems: Option<String>,
    /// Name of the Dockerfile (Default is "PATH/Dockerfile")
    #[arg(short, long, value_name = "string")]
    pub file: Option<String>,
    /// Always remove intermediate containers (no effect: they are always removed)
    #[arg(long)]
    pub force_rm: bool,
    /// Write the image ID to the file
    #[arg(long, value_name = "string")]
    pub iidfile: Option<String>,
    /// Isolation technology (no effect: every "RUN" instruction runs in a container)
    #[arg(long, value_name = "string")]
    pub isolation: Option<String>,
    /// Set metadata for an image
    #[arg(long, value_name = "list")]
    pub label: Vec<String>,
    /// Load the image into the local store, even with --push
    #[arg(long)]
    pub load: bool,
    /// Memory limit
    #[arg(short, long, value_name = "bytes")]
    pub memory: Option<String>,
    /// Swap limit equal to memory plus swap: '-1' to enable unlimited swap
    #[arg(long, value_name = "bytes")]
    pub memory_swap: Option<String>,
    /// Write build result metadata to a file
    #[arg(long, value_name = "string")]
    pub metadata_file: Option<String>,
    /// Set the networking mode for the "RUN" instructions during build
    #[arg(long, value_name = "string", default_value = "default")]
    pub network: String,
    /// Do not use cache when building the image
    #[arg(long)]
    pub no_cache: bool,
    /// Output destination (format: "type=local,dest=path"), for BuildKit
    #[arg(short, long, value_name = "string")]
    pub output: Option<String>,
    /// Set target platform for build
    #[arg(long, value_name = "string")]
    pub platform: Option<String>,
    /// Set type of progress output ("auto", "plain", "tty", "quiet", "rawjson")
    #[arg(long, value_name = "string", default_value = "auto", value_parser = PROGRESS)]
    pub progress: String,
    /// Attach a provenance attestation ("true", "mode=max"), for BuildKit
    #[arg(long, value_name = "string")]
    pub provenance: Option<String>,
    /// Always attempt to pull all referenced images
    #[arg(long)]
    pub pull: bool,
    /// Push the image to its registry
    #[arg(long)]
    pub push: bool,
    /// Suppress the build output and print image ID on success
    #[arg(short, long)]
    pub quiet: bool,
    /// Remove intermediate containers after a successful build (no effect: they are always removed)
    #[arg(long)]
    pub rm: bool,
    /// Attach an SBOM attestation ("true", "generator=IMAGE"), for BuildKit
    #[arg(long, value_name = "string")]
    pub sbom: Option<String>,
    /// Secret to expose to the build (format: "id=mysecret[,src=/local/secret]")
    #[arg(long, value_name = "list")]
    pub secret: Vec<String>,
    /// Security options
    #[arg(long, value_name = "list")]
    pub security_opt: Vec<String>,
    /// Size of "/dev/shm"
    #[arg(long, value_name = "bytes")]
    pub shm_size: Option<String>,
    /// Squash newly built layers into a single new layer
    #[arg(long)]
    pub squash: bool,
    /// SSH agent socket or keys to expose to the build (format: "default|<id>[=<socket>|<key>[,<key>]]")
    #[arg(long, value_name = "list")]
    pub ssh: Vec<String>,
    /// Name and optionally a tag in the "name:tag" format
    #[arg(short, long, value_name = "list")]
    pub tag: Vec<String>,
    /// Set the target build stage to build
    #[arg(long, value_name = "string")]
    pub target: Option<String>,
    /// Ulimit options
    #[arg(long, value_name = "ulimit")]
    pub ulimit: Vec<String>,
    /// Build context: a directory, a URL, or '-' for STDIN
    #[arg(value_name = "PATH | URL | -")]
    pub context: String,
}

/// `builder prune`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct Prune {
    /// Remove all unused build cache (no effect: that is the default)
    #[arg(short, long)]
    pub all: bool,
    /// Provide filter values (e.g., "until=24h")
    #[arg(long, value_name = "filter", value_parser = filter::parse_filter)]
    pub filter: Vec<Filter>,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    pub force: bool,
}
