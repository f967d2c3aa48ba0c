//! `run` and `create`.

use std::io::Write;
use std::path::Path;

use anyhow::{Context, Result, anyhow, bail};
use skep_engine::host::containers::leases::Lease;
use skep_engine::host::containers::{CreateContainer, NewContainer};
use skep_engine::host::images::{PlatformChoice, PullPolicy};
use skep_image::Reference;
use skep_runtime::Attach;

use super::lifecycle::print_warnings;
use super::request;
use crate::args::container::{ContainerFlags, Create, Run};
use crate::commands::image::pull;
use crate::context::Node;
use crate::failure::{self, Failure};
use crate::format::output;
use crate::terminal::{self, End, Forward, Signals};

/// Implements `skep run`.
pub(crate) fn run_container(node: &Node, args: Run) -> Result<i32> {
    let detach = args.detach;
    if detach && !args.create.attach.is_empty() {
        return Err(failure::to_run_command_failure(
            "run",
            &anyhow!("conflicting options: cannot specify both --attach and --detach"),
        ));
    }
    if !detach && args.create.tty && args.create.interactive && !nix::unistd::isatty(std::io::stdin()).unwrap_or(false)
    {
        return Err(Failure { message: "the input device is not a TTY".to_owned(), code: 1 }.into());
    }
    let attached_streams = streams_to_attach(&args.create, detach);
    let run_result =
        create_from_flags(node, &args.create, &args.words, attached_streams, true).and_then(|container| match detach {
            true => run_detached(&container),
            false => run_attached(&container, &args, attached_streams),
        });
    run_result.map_err(|error| failure::to_run_command_failure("run", &error))
}

/// Implements `skep create`.
pub(crate) fn create_container(node: &Node, args: Create) -> Result<i32> {
    let attached_streams = streams_to_attach(&args.create, false);
    let container = create_from_flags(node, &args.create, &args.words, attached_streams, false)
        .map_err(|error| failure::to_run_command_failure("create", &error))?;
    output::print_line(&container.id)?;
    Ok(0)
}

/// Which streams the command is attached to.
fn streams_to_attach(flags: &ContainerFlags, detach: bool) -> Attach {
    let is_listed = |name: &str| flags.attach.iter().any(|stream| stream.eq_ignore_ascii_case(name));
    match (detach, flags.attach.is_empty()) {
        (true, _) => Attach { stdin: false, stdout: false, stderr: false },
        (false, true) => Attach { stdin: flags.interactive, stdout: true, stderr: true },
        (false, false) => Attach {
            stdin: flags.interactive && is_listed("stdin"),
            stdout: is_listed("stdout"),
            stderr: is_listed("stderr"),
        },
    }
}

/// Creates the container, pulling its image if needed. `will_start` is true if the caller starts the container next.
fn create_from_flags(
    node: &Node,
    flags: &ContainerFlags,
    positionals: &[String],
    attached_streams: Attach,
    will_start: bool,
) -> Result<NewContainer> {
    flags.content_trust.warn_if_flag_set();
    flags.kernel_memory.warn_if_flag_set();
    let policy = PullPolicy::read(&flags.pull)?;
    node.runtime()?;
    let engine = node.engine();
    let size = flags.tty.then(terminal::terminal_size).flatten();
    let request = CreateContainer {
        starts: will_start,
        ..request::create_request_from_flags(flags, positionals, attached_streams, size)?
    };
    engine.check_container(&request)?;
    if let Some(path) = &flags.cidfile
        && Path::new(path).exists()
    {
        bail!("container ID file found, make sure the other container isn't running or delete {path}");
    }
    ensure_image(node, flags, policy, &request)?;
    let create_response = engine.create_container_blocking(&request)?;
    print_warnings(&create_response.warnings);
    if let Some(path) = &flags.cidfile {
        let mut file = std::fs::File::create_new(path)
            .with_context(|| format!("failed to create the container ID file {path}"))?;
        file.write_all(create_response.id.as_bytes())
            .with_context(|| format!("failed to write the container ID to {path}"))?;
    }
    Ok(create_response)
}

/// Pulls the image if the pull policy requires it.
fn ensure_image(node: &Node, flags: &ContainerFlags, policy: PullPolicy, request: &CreateContainer) -> Result<()> {
    let image = &request.body.config.image;
    let platform = PlatformChoice::read(flags.platform.as_deref())?;
    if node.engine().has_image(image, &platform, policy)? {
        return Ok(());
    }
    if policy == PullPolicy::Missing && !flags.quiet {
        let display_name = image.parse::<Reference>().map_or_else(|_| image.clone(), |name| name.familiar_reference());
        eprintln!("Unable to find image '{display_name}' locally");
    }
    pull::pull_image_for_container(node, image, &platform, flags.quiet)
}

fn run_detached(container: &NewContainer) -> Result<i32> {
    let start_result = container.start().map(|warnings| print_warnings(&warnings));
    // Docker prints the ID of a container that fails to start, too.
    output::print_line(&container.id)?;
    start_result?;
    Ok(0)
}

fn run_attached(container: &NewContainer, args: &Run, attached_streams: Attach) -> Result<i32> {
    let blocked_signals = Signals::block()?;
    let session = container.start_attached(attached_streams)?;
    print_warnings(session.warnings());
    let signal_forwarding = if args.sig_proxy { Forward::Always } else { Forward::Never };
    let options = terminal::Options { detach_keys: args.detach_keys.clone(), forward: signal_forwarding };
    match terminal::relay_session(session, blocked_signals, &options)? {
        End::Exited(code) => {
            container.release_leases_after_exit()?;
            Ok(code)
        }
        End::Left => Ok(0),
        End::Signalled(signal) => Ok(128 + signal),
    }
}

/// Releases the swarm leases of a removed container.
pub(crate) fn release_swarm_leases(node: &Node, leases: &[Lease]) -> Result<()> {
    Ok(node.engine().release_address_leases_blocking(leases)?)
}
