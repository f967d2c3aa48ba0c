//! Flags of `image …`, its top-level aliases, `login` and `logout`.

use clap::{Args, Subcommand};

use super::ListFlags;
use super::build::Build;
use super::deprecated::ContentTrust;
use crate::parse::filter::{self, Filter};

/// `image …`
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum Command {
    /// Build an image from a Dockerfile
    Build(Box<Build>),
    /// Show which swarm nodes have each service image
    Distribution(Distribution),
    /// Show the history of an image
    History(History),
    /// Import the contents from a tarball to create a filesystem image
    Import(Import),
    /// Display detailed information on one or more images
    Inspect(Inspect),
    /// Load an image from a tar archive or STDIN
    Load(Load),
    /// List images
    #[command(visible_alias = "list")]
    Ls(List),
    /// Remove unused images
    Prune(Prune),
    /// Download an image from a registry
    Pull(Pull),
    /// Upload an image to a registry
    Push(Push),
    /// Remove one or more images
    #[command(visible_alias = "remove")]
    Rm(Remove),
    /// Save one or more images to a tar archive (streamed to STDOUT by default)
    Save(Save),
    /// Create a tag TARGET_IMAGE that refers to SOURCE_IMAGE
    Tag(Tag),
}

/// `pull`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] NAME[:TAG|@DIGEST]")]
pub(crate) struct Pull {
    /// Download all tagged images in the repository
    #[arg(short, long)]
    pub all_tags: bool,
    /// `--disable-content-trust`
    #[command(flatten)]
    pub content_trust: ContentTrust,
    /// Set platform if server is multi-platform capable
    #[arg(long, value_name = "string")]
    pub platform: Option<String>,
    /// Suppress verbose output
    #[arg(short, long)]
    pub quiet: bool,
    /// The image
    #[arg(value_name = "NAME")]
    pub image: String,
}

/// `push`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] NAME[:TAG]")]
pub(crate) struct Push {
    /// Push all tags of an image to the repository
    #[arg(short, long)]
    pub all_tags: bool,
    /// `--disable-content-trust`
    #[command(flatten)]
    pub content_trust: ContentTrust,
    /// Send the image to the manager that -H or SKEP_HOST names, instead of a registry
    #[arg(long, conflicts_with_all = ["all_tags", "platform"])]
    pub to_host: bool,
    /// Push the image only if it matches this platform: 'os[/arch[/variant]]' (e.g., linux/amd64)
    #[arg(long, value_name = "string")]
    pub platform: Option<String>,
    /// Suppress verbose output
    #[arg(short, long)]
    pub quiet: bool,
    /// The image
    #[arg(value_name = "NAME")]
    pub image: String,
}

/// `search`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] TERM")]
pub(crate) struct Search {
    /// Filter output based on conditions provided
    #[arg(short, long, value_name = "filter", value_parser = filter::parse_filter)]
    pub filter: Vec<Filter>,
    /// Pretty-print search using a Go template
    #[arg(long, value_name = "string")]
    pub format: Option<String>,
    /// Max number of search results
    #[arg(long, value_name = "int", default_value = "0", hide_default_value = true)]
    pub limit: i64,
    /// Don't truncate output
    #[arg(long)]
    pub no_trunc: bool,
    /// Search term; prefix it with a registry to search outside Docker Hub
    #[arg(value_name = "TERM")]
    pub term: String,
}

/// `save`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] IMAGE [IMAGE...]")]
pub(crate) struct Save {
    /// Write to a file, instead of STDOUT
    #[arg(short, long, value_name = "string")]
    pub output: Option<String>,
    /// Leave out the layer with this diff ID
    #[arg(long, hide = true, value_name = "digest")]
    pub omit_layer: Vec<skep_image::Digest>,
    /// Save only the given platform variant. Formatted as "os[/arch[/variant]]" (e.g., "linux/amd64")
    #[arg(long, value_name = "strings", value_delimiter = ',')]
    pub platform: Vec<String>,
    /// The images
    #[arg(required = true, value_name = "IMAGE")]
    pub images: Vec<String>,
}

/// `load`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct Load {
    /// Read from tar archive file, instead of STDIN
    #[arg(short, long, value_name = "string")]
    pub input: Option<String>,
    /// Load only the given platform variant. Formatted as "os[/arch[/variant]]" (e.g., "linux/amd64")
    #[arg(long, value_name = "strings", value_delimiter = ',')]
    pub platform: Vec<String>,
    /// Suppress the load output
    #[arg(short, long)]
    pub quiet: bool,
}

/// `image distribution`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct Distribution {
    /// Format output using a custom template: 'table', 'table TEMPLATE', 'json', or a Go template
    #[arg(long, value_name = "string")]
    pub format: Option<String>,
    /// Don't truncate output
    #[arg(long)]
    pub no_trunc: bool,
}

/// `history`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] IMAGE")]
pub(crate) struct History {
    /// Format output using a custom template: 'table', 'table TEMPLATE', 'json', or a Go template
    #[arg(long, value_name = "string")]
    pub format: Option<String>,
    /// Print sizes and dates in human readable format
    #[arg(short = 'H', long, default_value = "true", num_args = 0..=1, require_equals = true, default_missing_value = "true", action = clap::ArgAction::Set)]
    pub human: bool,
    /// Don't truncate output
    #[arg(long)]
    pub no_trunc: bool,
    /// Show history for the given platform. Formatted as "os[/arch[/variant]]" (e.g., "linux/amd64")
    #[arg(long, value_name = "string")]
    pub platform: Option<String>,
    /// Only show image IDs
    #[arg(short, long)]
    pub quiet: bool,
    /// The image
    #[arg(value_name = "IMAGE")]
    pub image: String,
}

/// `import`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] file|URL|- [REPOSITORY[:TAG]]")]
pub(crate) struct Import {
    /// Apply Dockerfile instruction to the created image
    #[arg(short, long, value_name = "list")]
    pub change: Vec<String>,
    /// Set commit message for imported image
    #[arg(short, long, value_name = "string")]
    pub message: Option<String>,
    /// Set platform if server is multi-platform capable
    #[arg(long, value_name = "string")]
    pub platform: Option<String>,
    /// Archive file or URL, or "-" to read from STDIN
    #[arg(value_name = "file|URL|-")]
    pub source: String,
    /// The image's name
    #[arg(value_name = "REPOSITORY")]
    pub image: Option<String>,
}

/// `images`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] [REPOSITORY[:TAG]]")]
pub(crate) struct List {
    /// Show all images
    #[arg(short, long)]
    pub all: bool,
    /// Show digests
    #[arg(long)]
    pub digests: bool,
    /// Filter, format, quiet.
    #[command(flatten)]
    pub list: ListFlags,
    /// Don't truncate output
    #[arg(long)]
    pub no_trunc: bool,
    /// Show only images from this repository
    #[arg(value_name = "REPOSITORY")]
    pub repository: Option<String>,
}

/// `rmi`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] IMAGE [IMAGE...]")]
pub(crate) struct Remove {
    /// Force removal of the image
    #[arg(short, long)]
    pub force: bool,
    /// Do not delete untagged parents
    #[arg(long)]
    pub no_prune: bool,
    /// Remove the image only if it matches the given platform. Formatted as "os[/arch[/variant]]" (e.g., "linux/amd64")
    #[arg(long, value_name = "strings", value_delimiter = ',')]
    pub platform: Vec<String>,
    /// The images
    #[arg(required = true, value_name = "IMAGE")]
    pub images: Vec<String>,
}

/// `image inspect`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] IMAGE [IMAGE...]")]
pub(crate) struct Inspect {
    /// Format output using a custom template: 'json', or a Go template
    #[arg(short, long, value_name = "string")]
    pub format: Option<String>,
    /// Inspect a specific platform of the image. Formatted as "os[/arch[/variant]]" (e.g., "linux/amd64")
    #[arg(long, value_name = "string")]
    pub platform: Option<String>,
    /// The images
    #[arg(required = true, value_name = "IMAGE")]
    pub images: Vec<String>,
}

/// `tag`
#[derive(Debug, Args)]
#[command(override_usage = "SOURCE_IMAGE[:TAG] TARGET_IMAGE[:TAG]")]
pub(crate) struct Tag {
    /// The image
    #[arg(value_name = "SOURCE_IMAGE")]
    pub source: String,
    /// The new name and tag
    #[arg(value_name = "TARGET_IMAGE")]
    pub target: String,
}

/// `image prune`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct Prune {
    /// Remove all unused images, not just dangling ones
    #[arg(short, long)]
    pub all: bool,
    /// Prune on every node of the swarm, keeping services' current and previous images
    #[arg(long)]
    pub all_nodes: bool,
    /// Provide filter values
    #[arg(long, value_name = "filter", value_parser = filter::parse_filter)]
    pub filter: Vec<Filter>,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    pub force: bool,
}

/// `login`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] [SERVER]")]
pub(crate) struct Login {
    /// Password or Personal Access Token (PAT), or "-" to read it from stdin
    #[arg(short, long, value_name = "string")]
    pub password: Option<String>,
    /// Take the Password or Personal Access Token (PAT) from stdin
    #[arg(long)]
    pub password_stdin: bool,
    /// Username
    #[arg(short, long, value_name = "string")]
    pub username: Option<String>,
    /// The registry
    #[arg(value_name = "SERVER")]
    pub server: Option<String>,
}

/// `logout`
#[derive(Debug, Args)]
#[command(override_usage = "[SERVER]")]
pub(crate) struct Logout {
    /// The registry
    #[arg(value_name = "SERVER")]
    pub server: Option<String>,
}
