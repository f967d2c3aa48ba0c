//! Flags shared by `secret …` and `config …`, which differ only in their help texts and in `create`.

use std::fmt::Debug;
use std::marker::PhantomData;

use clap::{Args, Subcommand};

use super::{ListFlags, ProgressFlags};

/// Secrets or configs.
pub(crate) trait Kind: Debug + Send + Sync + 'static {
    /// Flags of `create`.
    type Create: Args + Debug;
    /// The noun in help texts: `secret` or `config`.
    const NAME: &'static str;
    /// The placeholder in usage lines: `SECRET` or `CONFIG`.
    const VALUE_NAME: &'static str;
    /// The help text of `create`.
    const CREATE: &'static str;
}

/// `secret …`, `config …`
#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum Command<K: Kind> {
    /// `create`
    #[command(about = K::CREATE)]
    Create(K::Create),
    /// `history`
    #[command(about = format!("List the versions of a {} and the services that use them", K::NAME))]
    History(History<K>),
    /// `inspect`
    #[command(about = format!("Display detailed information on one or more {}s", K::NAME))]
    Inspect(Inspect<K>),
    /// `ls`
    #[command(about = format!("List {}s", K::NAME), visible_alias = "list")]
    Ls(List),
    /// `rm`
    #[command(about = format!("Remove one or more {}s", K::NAME), visible_alias = "remove")]
    Rm(Remove<K>),
    /// `rollback`
    #[command(about = format!("Return to an earlier version of a {}", K::NAME))]
    Rollback(Rollback<K>),
    /// `update`
    #[command(about = format!("Update the content of a {} and the services that use it", K::NAME))]
    Update(Update<K>),
}

/// `ls`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS]")]
pub(crate) struct List {
    /// Filter, format, quiet.
    #[command(flatten)]
    pub list: ListFlags,
}

/// `inspect`
#[derive(Debug, Args)]
#[command(override_usage = format!("[OPTIONS] {0} [{0}...]", K::VALUE_NAME))]
pub(crate) struct Inspect<K: Kind> {
    /// Format output using a custom template: 'json', or a Go template
    #[arg(short, long, value_name = "string")]
    pub format: Option<String>,
    /// Print the information in a human friendly format
    #[arg(long)]
    pub pretty: bool,
    /// Which.
    #[arg(required = true, value_name = K::VALUE_NAME, help = format!("The {}s", K::NAME))]
    pub names: Vec<String>,
    #[arg(skip)]
    _kind: PhantomData<K>,
}

/// `rm`
#[derive(Debug, Args)]
#[command(override_usage = format!("{0} [{0}...]", K::VALUE_NAME))]
pub(crate) struct Remove<K: Kind> {
    /// Which.
    #[arg(required = true, value_name = K::VALUE_NAME, help = format!("The {}s", K::NAME))]
    pub names: Vec<String>,
    #[arg(skip)]
    _kind: PhantomData<K>,
}

/// `update`
#[derive(Debug, Args)]
#[command(override_usage = format!("[OPTIONS] {} file|-", K::VALUE_NAME))]
pub(crate) struct Update<K: Kind> {
    /// How to wait.
    #[command(flatten)]
    pub progress: ProgressFlags,
    /// Action for running tasks in this update, overriding their services' setting ("restart", "signal=NAME", "none")
    #[arg(long, value_name = "string")]
    pub on_change: Option<String>,
    /// Which.
    #[arg(value_name = K::VALUE_NAME, help = format!("The {}", K::NAME))]
    pub name: String,
    /// File with the new content, or '-' for STDIN
    #[arg(value_name = "file|-")]
    pub file: String,
    #[arg(skip)]
    _kind: PhantomData<K>,
}

/// `rollback`
#[derive(Debug, Args)]
#[command(override_usage = format!("[OPTIONS] {} [VERSION]", K::VALUE_NAME))]
pub(crate) struct Rollback<K: Kind> {
    /// How to wait.
    #[command(flatten)]
    pub progress: ProgressFlags,
    /// Which.
    #[arg(value_name = K::VALUE_NAME, help = format!("The {}", K::NAME))]
    pub name: String,
    /// Version to restore (default: the previous one)
    #[arg(value_name = "VERSION")]
    pub version: Option<u64>,
    #[arg(skip)]
    _kind: PhantomData<K>,
}

/// `history`
#[derive(Debug, Args)]
#[command(override_usage = format!("[OPTIONS] {}", K::VALUE_NAME))]
pub(crate) struct History<K: Kind> {
    /// Format output using a custom template: 'table', 'table TEMPLATE', 'json', or a Go template
    #[arg(long, value_name = "string")]
    pub format: Option<String>,
    /// Only display version numbers
    #[arg(short, long)]
    pub quiet: bool,
    /// Which.
    #[arg(value_name = K::VALUE_NAME, help = format!("The {}", K::NAME))]
    pub name: String,
    #[arg(skip)]
    _kind: PhantomData<K>,
}
