//! Flags of `service run`.

use clap::{Args, ValueEnum};

use super::container::EnvFlags;

/// `service run`
#[derive(Debug, Args)]
#[command(override_usage = "[OPTIONS] SERVICE [COMMAND] [ARG...]")]
pub(crate) struct Run {
    /// Overwrite the entrypoint of the service or its image
    #[arg(long, value_name = "string")]
    pub entrypoint: Option<String>,
    /// `--env` and `--env-file`.
    #[command(flatten)]
    pub environment: EnvFlags,
    /// Pass STDIN to the command
    #[arg(short, long)]
    pub interactive: bool,
    /// Give up if the task has not started after this time
    #[arg(long, value_name = "duration", value_parser = skep_common::duration::parse_positive_nanoseconds)]
    pub timeout: Option<i64>,
    /// Allocate a pseudo-TTY
    #[arg(short, long)]
    pub tty: bool,
    /// Username or UID (format: <name|uid>[:<group|gid>])
    #[arg(short, long, value_name = "string")]
    pub user: Option<String>,
    /// Access to the service's named volumes and bind mounts (default: ro)
    #[arg(long, value_name = "string")]
    pub volumes: Option<Volumes>,
    /// Working directory inside the container
    #[arg(short, long, value_name = "string")]
    pub workdir: Option<String>,
    /// Service, command and arguments
    #[arg(required = true, trailing_var_arg = true, value_name = "SERVICE")]
    pub arguments: Vec<String>,
}

/// `--volumes`
#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum Volumes {
    Ro,
    Rw,
    None,
}
