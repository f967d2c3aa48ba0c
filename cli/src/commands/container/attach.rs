//! `attach`: connects the terminal to a running container.

use anyhow::{Result, bail};
use skep_runtime::Attach;
use skep_runtime::state::Status;

use crate::args::container::{Attach as Args, AttachFlags};
use crate::context::Node;
use crate::terminal::{self, End, Forward, Signals};

/// Implements `skep attach`.
pub(crate) fn attach_to_container(node: &Node, args: &Args) -> Result<i32> {
    let runtime = node.runtime()?;
    let (record, state) = runtime.record(&args.container)?;
    match state.status {
        Status::Running => {}
        Status::Paused => bail!("You cannot attach to a paused container, unpause it first"),
        Status::Restarting => bail!("You cannot attach to a restarting container, wait until it is running"),
        _ => bail!("You cannot attach to a stopped container, start it first"),
    }
    let attached_streams =
        Attach { stdin: record.config.stdin_open && !args.flags.no_stdin, stdout: true, stderr: true };
    let blocked_signals = Signals::block()?;
    let session = runtime.attach(&args.container, attached_streams)?;
    Ok(attach_exit_code(terminal::relay_session(session, blocked_signals, &terminal_options(&args.flags))?))
}

/// Converts the flags to terminal options.
pub(crate) fn terminal_options(flags: &AttachFlags) -> terminal::Options {
    let signal_forwarding = if flags.sig_proxy { Forward::UnlessRaw } else { Forward::Never };
    terminal::Options { detach_keys: flags.detach_keys.clone(), forward: signal_forwarding }
}

/// The exit code of a client that was attached.
pub(crate) fn attach_exit_code(end: End) -> i32 {
    match end {
        End::Exited(code) => code,
        End::Left => {
            eprintln!("read escape sequence");
            0
        }
        End::Signalled(signal) => 128 + signal,
    }
}
