//! Flags of `secret create`; the others are in [`super::blob`].

use clap::Args;

use super::blob::Kind;
use crate::parse::env;

/// Marker type that selects secrets in the commands shared with configs.
#[derive(Debug)]
pub(crate) struct Secret;

impl Kind for Secret {
    type Create = Create;
    const NAME: &'static str = "secret";
    const VALUE_NAME: &'static str = "SECRET";
    const CREATE: &'static str = "Create a secret from a file or STDIN as content";
}

/// `secret create`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] SECRET [file|-]")]
pub(crate) struct Create {
    /// Secret driver
    #[arg(short, long, value_name = "string")]
    pub driver: Option<String>,
    /// Secret labels
    #[arg(short, long, value_name = "list", value_parser = env::parse_label)]
    pub label: Vec<String>,
    /// Template driver
    #[arg(long, value_name = "string")]
    pub template_driver: Option<String>,
    /// The secret's name
    #[arg(value_name = "SECRET")]
    pub name: String,
    /// File with the secret's value, or "-" to read from STDIN
    #[arg(value_name = "file|-")]
    pub file: Option<String>,
}
