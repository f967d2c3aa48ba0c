//! Flags of `route check` and `route import`.

use clap::Args;

/// Where the services and Traefik's configuration come from.
#[derive(Debug, Default, PartialEq, Args)]
pub(crate) struct Inputs {
    /// Read a stack from this Compose file instead of the swarm; repeat it for more stacks, and add overrides after commas
    #[arg(short, long, value_name = "list")]
    pub compose_file: Vec<String>,
    /// Read the stacks' variables from this file instead of ".env"
    #[arg(long, value_name = "list")]
    pub env_file: Vec<String>,
    /// Specify a profile to enable
    #[arg(long, value_name = "list")]
    pub profile: Vec<String>,
    /// Name of each stack, in the order of -c
    #[arg(long, value_name = "list")]
    pub stack: Vec<String>,
    /// File or directory with Traefik's dynamic configuration (default: that of its service)
    #[arg(long, value_name = "list")]
    pub traefik_dynamic: Vec<String>,
    /// Service that runs Traefik (default: found by its image and arguments)
    #[arg(long, value_name = "string")]
    pub traefik_service: Option<String>,
    /// File with Traefik's static configuration (default: that of its service)
    #[arg(long, value_name = "string")]
    pub traefik_static: Option<String>,
}

/// `route check`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct Check {
    /// The Traefik configuration to read.
    #[command(flatten)]
    pub inputs: Inputs,
    /// Format the report as "json", or with a Go template
    #[arg(long, value_name = "string")]
    pub format: Option<String>,
}

/// `route import`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct Import {
    /// The Traefik configuration to read.
    #[command(flatten)]
    pub inputs: Inputs,
    /// Remove the imported configuration
    #[arg(long)]
    pub clear: bool,
    /// Go on although the configuration is incomplete, or a route would be opened or stop being served
    #[arg(short, long)]
    pub force: bool,
    /// Print the imported configuration without its credentials, and change nothing
    #[arg(long)]
    pub show: bool,
}
