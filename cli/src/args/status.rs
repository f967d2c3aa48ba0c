//! Flags of `status`.

use clap::Args;
use skep_engine::swarm::status::Kind;

/// `status`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct Status {
    /// Format output using a custom template: 'table', 'table TEMPLATE', 'json', or a Go template
    #[arg(long, value_name = "string")]
    pub format: Option<String>,
    /// Only problems of this kind (see "skep alert kinds")
    #[arg(long, value_name = "list")]
    pub kind: Vec<Kind>,
    /// Only problems that this node has or causes
    #[arg(long, value_name = "list")]
    pub node: Vec<String>,
    /// Do not print the problems. The exit code is 1 if there is one, and 2 if not everything could be checked
    #[arg(short, long, conflicts_with = "format")]
    pub quiet: bool,
    /// Only problems of this stack
    #[arg(long, value_name = "list")]
    pub stack: Vec<String>,
}
