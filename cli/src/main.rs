//! The `skep` binary: the command line, which connects the other crates.
//!
//! The only crate that prints. Command logic is in the libraries; this crate has the flags, messages and tables.
//!
//! Invariant: only the panic hook comes before [`skep_engine::dispatch_hidden_commands`], which turns this process into a helper
//! while it is single-threaded; and commands that touch this machine only never start an async runtime.

// Declared first, so that all other modules get its `eprintln!`, which removes control characters.
#[macro_use]
mod format;

mod args;
mod commands;
mod context;
mod defaults;
mod docker_host;
mod failure;
mod install;
mod logging;
mod panic;
mod parse;
mod remote;
mod rootless;
mod terminal;
mod traces;

use std::process::ExitCode;

use nix::sys::stat::{Mode, umask};

fn main() -> ExitCode {
    panic::install_hook();
    if let Some(code) = skep_engine::dispatch_hidden_commands() {
        return to_process_exit_code(code);
    }
    let argv: Vec<std::ffi::OsString> = std::env::args_os().collect();
    if let Some((name, argv)) = commands::oci::detect_invocation(&argv) {
        return to_process_exit_code(commands::oci::main(name, argv));
    }
    if commands::version::is_version_only(&argv) {
        if let Some(Err(error)) = argv.first().map(|name| skep_engine::swarm::check_installing_agent(name.as_ref())) {
            return report(Err(error.into()));
        }
        return to_process_exit_code(commands::version::print_short_version().unwrap_or(1));
    }
    if let Some(remote_result) = remote::forward_to_manager(&argv) {
        return report(remote_result);
    }
    restrict_umask();
    let settings = install::environment::apply();
    if let Some(argv) = commands::completion::words_to_complete(&argv) {
        return to_process_exit_code(settings.map_or(0, |_| commands::completion::print_candidates(argv)));
    }
    let cli = match args::usage::parse_command_line(&argv) {
        Ok(cli) => cli,
        Err(usage_output) => return to_process_exit_code(usage_output.print()),
    };
    settings.iter().flatten().for_each(|warning| eprintln!("WARNING: {warning}"));
    report(settings.and_then(|_| commands::dispatch(cli)))
}

fn report(command_result: anyhow::Result<i32>) -> ExitCode {
    match command_result {
        Ok(code) => to_process_exit_code(code),
        Err(error) => {
            let failure = failure::to_printable_failure(&error);
            if !failure.message.is_empty() {
                eprintln!("{}", failure.message);
            }
            to_process_exit_code(failure.code)
        }
    }
}

/// skep trusts its state files, so only their owner may write to them, whatever the caller's umask allows.
fn restrict_umask() {
    let others_write = Mode::S_IWGRP | Mode::S_IWOTH;
    umask(umask(others_write) | others_write);
}

fn to_process_exit_code(code: i32) -> ExitCode {
    // Keep the low eight bits, as a shell does.
    ExitCode::from((code & 0xff) as u8)
}
