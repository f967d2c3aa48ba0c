//! `start`, `stop`, `kill`, `restart`, `rm`, `pause`, `unpause`, `rename` and `wait`, which call the runtime once for each container.

use anyhow::{Result, bail};
use skep_common::signal;
use skep_engine::ErrorKind;
use skep_engine::host::containers::RemoveContainer;
use skep_runtime::{Attach, StopOptions};

use super::run::release_swarm_leases;
use crate::args::container::{Kill, Names, Remove, Rename, Start, Stop};
use crate::context::Node;
use crate::failure::{self, for_each_name, for_each_name_parallel};
use crate::parse::options;
use crate::terminal::{self, End, Forward, Signals};

/// Implements `skep start`.
pub(crate) fn start_containers(node: &Node, args: &Start) -> Result<i32> {
    let runtime = node.runtime()?;
    if !args.attach && !args.interactive {
        return for_each_name(&args.containers, |name| {
            print_warnings(&node.engine().start_container(name)?);
            Ok(name.to_owned())
        });
    }
    let [name] = args.containers.as_slice() else {
        bail!("you cannot start and attach multiple containers at once");
    };
    let (record, _) = runtime.record(name)?;
    let attached_streams = Attach { stdin: args.interactive && record.config.stdin_open, stdout: true, stderr: true };
    let blocked_signals = Signals::block()?;
    let session = runtime.start_attached(name, attached_streams)?;
    print_warnings(session.warnings());
    let options = terminal::Options { detach_keys: args.detach_keys.clone(), forward: Forward::UnlessRaw };
    Ok(match terminal::relay_session(session, blocked_signals, &options)? {
        End::Exited(code) => code,
        End::Left => 0,
        End::Signalled(signal) => 128 + signal,
    })
}

/// Prints warnings to stderr, as Docker does.
pub(crate) fn print_warnings(warnings: &[String]) {
    for warning in warnings {
        eprintln!("WARNING: {warning}");
    }
}

fn stop_options(args: &Stop) -> Result<StopOptions> {
    if let Some(signal) = &args.signal {
        signal::parse(signal)?;
    }
    Ok(StopOptions { signal: args.signal.clone(), timeout: args.timeout })
}

/// Implements `skep stop`.
pub(crate) fn stop_containers(node: &Node, args: &Stop) -> Result<i32> {
    node.runtime()?;
    let options = stop_options(args)?;
    for_each_name_parallel(&args.containers, &|name| {
        node.engine().stop_container(name, &options)?;
        Ok(name.to_owned())
    })
}

/// Implements `skep restart`.
pub(crate) fn restart_containers(node: &Node, args: &Stop) -> Result<i32> {
    node.runtime()?;
    let options = stop_options(args)?;
    for_each_name(&args.containers, |name| {
        print_warnings(&node.engine().restart_container(name, &options)?);
        Ok(name.to_owned())
    })
}

/// Implements `skep kill`.
pub(crate) fn kill_containers(node: &Node, args: &Kill) -> Result<i32> {
    node.runtime()?;
    signal::parse(&args.signal)?;
    for_each_name_parallel(&args.containers, &|name| {
        node.engine().kill_container(name, &args.signal)?;
        Ok(name.to_owned())
    })
}

/// Implements `skep rm`.
pub(crate) fn remove_containers(node: &Node, args: &Remove) -> Result<i32> {
    node.runtime()?;
    if args.link {
        return for_each_name_parallel(&args.containers, &|name| {
            node.engine().remove_link(name)?;
            Ok(name.to_owned())
        });
    }
    let options = RemoveContainer { force: args.force, volumes: args.volumes };
    for_each_name_parallel(&args.containers, &|name| match remove_container_and_leases(node, name, options) {
        Ok(()) => Ok(name.to_owned()),
        Err(error) if args.force && failure::engine_error_kind(&error) == Some(ErrorKind::NotFound) => {
            // As in Docker: print the error but succeed, since the container is gone.
            eprintln!("Error: {error}");
            Ok(String::new())
        }
        Err(error) => Err(error),
    })
}

fn remove_container_and_leases(node: &Node, name: &str, options: RemoveContainer) -> Result<()> {
    let leases = node.engine().begin_container_removal(name, options)?;
    release_swarm_leases(node, &leases)
}

/// Implements `skep pause`.
pub(crate) fn pause_containers(node: &Node, args: &Names) -> Result<i32> {
    node.runtime()?;
    for_each_name_parallel(&args.containers, &|name| {
        node.engine().pause_container(name)?;
        Ok(name.to_owned())
    })
}

/// Implements `skep unpause`.
pub(crate) fn unpause_containers(node: &Node, args: &Names) -> Result<i32> {
    node.runtime()?;
    for_each_name_parallel(&args.containers, &|name| {
        node.engine().unpause_container(name)?;
        Ok(name.to_owned())
    })
}

/// Implements `skep rename`.
pub(crate) fn rename_container(node: &Node, args: &Rename) -> Result<i32> {
    if args.name.is_empty() {
        bail!("neither old nor new names may be empty");
    }
    let name = options::parse_container_name(&args.name).map_err(anyhow::Error::msg)?;
    node.engine().rename_container(&args.container, &name)?;
    Ok(0)
}

/// Implements `skep wait`.
pub(crate) fn wait_for_containers(node: &Node, args: &Names) -> Result<i32> {
    node.runtime()?;
    for_each_name(&args.containers, |name| Ok(node.engine().wait_container(name)?.to_string()))
}
