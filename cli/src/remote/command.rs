//! The child of `skep remote`, which runs the client's command.
//!
//! The arguments arrive over a socket, so they do not appear in the process list and cannot invoke skep's hidden commands.

use std::ffi::OsString;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixStream};
use std::sync::atomic::Ordering;

use anyhow::{Context, Result};
use rustix::process::{Signal, set_parent_process_death_signal};
use skep_client::message::{self, Request};

use super::policy::ParsedCommand;
use super::requests;
use crate::args::{Cli, Command, Global, stack, usage};
use crate::commands;
use crate::format::output;

/// `skep remote --socket NAME`
pub(crate) fn run_client_command(socket_name: &str, global_flags: Global) -> Result<i32> {
    // If the parent died before the death signal was set, the connection below fails.
    set_parent_process_death_signal(Some(Signal::KILL))?;
    let address = SocketAddr::from_abstract_name(socket_name)?;
    let parent = UnixStream::connect_addr(requests::PARENT.get_or_init(|| address));
    let parent = parent.context("cannot reach `skep remote`")?;
    let client_args: Vec<String> = message::receive(&parent)?;
    let arguments: Vec<OsString> = ["skep".to_owned()].into_iter().chain(client_args).map(OsString::from).collect();
    let (cli, matches) = match usage::parse_with_matches(&arguments) {
        Ok(parsed_args) => parsed_args,
        Err(usage_error) => return Ok(usage_error.print()),
    };
    let command = ParsedCommand::new(&matches);
    command.check()?;
    requests::WITH_REGISTRY_AUTH.store(command.is_set("with_registry_auth"), Ordering::Relaxed);
    if command.reads_stdin() {
        requests::call::<()>(&Request::Stdin)?;
    }
    if let Some(Command::Stack(stack::Command::Config(args))) = &cli.command {
        let request = Request::StackConfig(requests::stack_files(&args.files), args.skip_interpolation);
        return output::print_verbatim(&requests::call::<String>(&request)?).map(|()| 0);
    }
    commands::dispatch(Cli { global: global_flags, ..cli })
}
