//! Flags of `config create`; the others are in [`super::blob`].

use clap::Args;

use super::blob::Kind;
use crate::parse::env;

/// The kind.
#[derive(Debug)]
pub(crate) struct Config;

impl Kind for Config {
    type Create = Create;
    const NAME: &'static str = "config";
    const VALUE_NAME: &'static str = "CONFIG";
    const CREATE: &'static str = "Create a config from a file or STDIN";
}

/// `config create`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] CONFIG file|-")]
pub(crate) struct Create {
    /// Config labels
    #[arg(short, long, value_name = "list", value_parser = env::parse_label)]
    pub label: Vec<String>,
    /// Template driver
    #[arg(long, value_name = "string")]
    pub template_driver: Option<String>,
    /// The config's name
    #[arg(value_name = "CONFIG")]
    pub name: String,
    /// File with the content, or '-' for STDIN
    #[arg(value_name = "file|-")]
    pub file: String,
}
