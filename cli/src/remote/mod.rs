//! Implements `--host`, which runs a command on a remote swarm manager. The local CLI passes the command to [`skep_client`]; this module
//! also contains the server side, which runs on the manager.
//!
//! `skep remote` ([`server`]) runs the command in a child process ([`command`]). There, whatever would read the user's files or
//! variables requests them from the client ([`requests`]), or is refused ([`policy`]).

mod command;
pub(crate) mod images;
mod policy;
mod requests;
mod server;
mod stdio;

use std::ffi::OsString;

use anyhow::Result;
use skep_client::{HOST_VARIABLE, Invocation};

pub(crate) use command::run_client_command;
pub(crate) use requests::{
    accept, find_credentials, is_active, listen, load_stack_project, open_image_stream, read_beginning, read_file,
    read_text, read_variable, set_raw_terminal, uses_client_credentials, write_private_file,
};
pub(crate) use server::serve;

/// Commands that run on this machine although `SKEP_HOST` is set.
const LOCAL_COMMANDS: &[&[&str]] = &[
    &["__complete"],
    &["agent"],
    &["api"],
    &["build"],
    &["completion"],
    &["image", "build"],
    &["login"],
    &["logout"],
    &["man"],
    &["remote"],
    &["stack", "config"],
];

/// Runs the command on a manager, if `--host` or `SKEP_HOST` names one. `arguments` begins with the program's name.
pub(crate) fn forward_to_manager(arguments: &[OsString]) -> Option<Result<i32>> {
    let invocation = Invocation::detect(arguments.get(1..)?, std::env::var_os(HOST_VARIABLE))?;
    let matches_command =
        |path: &&[&str]| invocation.command().get(..path.len()).is_some_and(|command_prefix| command_prefix == *path);
    let is_help = || crate::args::usage::parse_command_line(arguments).is_err_and(|usage| usage.is_requested);
    let is_local = || invocation.command().is_empty() || LOCAL_COMMANDS.iter().any(matches_command) || is_help();
    (invocation.has_host_flag() || !is_local())
        .then(|| skep_client::run(&invocation, Some(vec![crate::context::current_binary()?.into()])))
}
