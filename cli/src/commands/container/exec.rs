//! `exec`: runs a command in a running container.

use anyhow::Result;
use skep_runtime::ExecOptions;

use crate::args::container::{Exec, ExecFlags};
use crate::context::Node;
use crate::failure::{self, Failure};
use crate::parse::env;
use crate::terminal::{self, End, Forward, Signals};

/// Implements `skep exec`.
pub(crate) fn exec_in_container(node: &Node, args: Exec) -> Result<i32> {
    let mut positionals = args.words.into_iter();
    let container = positionals.next().unwrap_or_default();
    let options = build_exec_options(&args.flags, positionals.collect())?;
    let exec_result = match args.flags.detach {
        true => node.runtime()?.exec_detached(&container, &options).map(|()| 0).map_err(anyhow::Error::from),
        false => exec_attached(node, &container, &options, args.flags.detach_keys),
    };
    exec_result.map_err(|error| {
        let code = error.downcast_ref::<skep_runtime::Error>().map(skep_runtime::Error::exit_code);
        to_exec_failure(&error, code)
    })
}

/// Converts the flags to exec options.
///
/// # Errors
/// An env file cannot be read, or an interactive TTY is requested and stdin is not a terminal.
pub(crate) fn build_exec_options(flags: &ExecFlags, command: Vec<String>) -> Result<ExecOptions> {
    let options = ExecOptions {
        args: command,
        env: env::merge_env_files_and_flags(&flags.environment.env_file, &flags.environment.env)
            .map_err(anyhow::Error::msg)?,
        user: flags.user.clone(),
        working_dir: flags.workdir.clone(),
        tty: flags.tty,
        terminal_size: flags.tty.then(terminal::terminal_size).flatten(),
        stdin: flags.interactive && !flags.detach,
        privileged: flags.privileged,
        hangs_up: false,
        id: None,
    };
    if options.tty && options.stdin && !nix::unistd::isatty(std::io::stdin()).unwrap_or(false) {
        return Err(Failure { message: "the input device is not a TTY".to_owned(), code: 1 }.into());
    }
    Ok(options)
}

/// The error for a command that could not be run; `code` is the underlying error's exit code.
pub(crate) fn to_exec_failure(error: &anyhow::Error, code: Option<i32>) -> anyhow::Error {
    // The Docker CLI exits with 1 for engine errors, such as an unknown container.
    let code = code.filter(|code| *code != 125).unwrap_or(1);
    Failure { message: format!("Error: {}", failure::format_error_chain(error)), code }.into()
}

fn exec_attached(node: &Node, container: &str, options: &ExecOptions, detach_keys: Option<Vec<u8>>) -> Result<i32> {
    let runtime = node.runtime()?;
    let blocked_signals = Signals::block()?;
    let session = runtime.exec(container, options)?;
    let options = terminal::Options { detach_keys, forward: Forward::Always };
    Ok(exec_exit_code(terminal::relay_session(session, blocked_signals, &options)?))
}

/// The client's exit code after an exec process was started.
pub(crate) fn exec_exit_code(end: End) -> i32 {
    match end {
        End::Exited(code) => code,
        End::Left => 0,
        End::Signalled(signal) => 128 + signal,
    }
}
