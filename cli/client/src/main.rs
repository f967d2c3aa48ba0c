//! `skep-client`: skep's swarm commands, for a machine that runs no containers.

use std::ffi::OsString;
use std::io::{self, Write};
use std::process::ExitCode;

use anyhow::{Context, Result};
use skep_client::message::PROTOCOL;
use skep_client::{HOST_VARIABLE, Invocation, VERSION};

const USAGE: &str = "\
Run skep's swarm commands on a manager, over SSH

Usage: skep-client -H ssh://[USER@]HOST[:PORT][,...] COMMAND

SKEP_HOST is the default of -H. With a host, --help lists the commands.";

fn main() -> ExitCode {
    let code = run(&std::env::args_os().skip(1).collect::<Vec<_>>()).unwrap_or_else(|error| {
        writeln!(io::stderr(), "Error: {error:#}").ok();
        1
    });
    ExitCode::from((code & 0xff) as u8)
}

fn run(arguments: &[OsString]) -> Result<i32> {
    let is_sole_argument = |flags: &[&str]| matches!(arguments, [only] if flags.iter().any(|flag| only == flag));
    let invocation = Invocation::detect(arguments, std::env::var_os(HOST_VARIABLE));
    if is_sole_argument(&["-v", "--version"]) {
        writeln!(io::stdout(), "skep version {VERSION} (client only, remote protocol {PROTOCOL})")?;
    } else if invocation.is_none() && (arguments.is_empty() || is_sole_argument(&["-h", "--help", "help"])) {
        writeln!(io::stdout(), "{USAGE}")?;
    } else {
        let missing_host_message =
            "this client needs a manager: put -H ssh://[USER@]HOST before the command, or set SKEP_HOST";
        return skep_client::run(&invocation.context(missing_host_message)?, None);
    }
    Ok(0)
}
