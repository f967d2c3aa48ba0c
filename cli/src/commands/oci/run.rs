//! `oci create` and `oci run`.

use std::path::PathBuf;

use anyhow::Result;
use skep_runtime::oci::{Containers, CreateOptions};

use super::log_warnings;
use crate::args::oci::{Create, Run};
use crate::context::listen_fds_count;
use crate::terminal::{Signals, supervise_child};

/// Implements `skep oci create`.
pub(super) fn create_container(containers: &Containers, args: &Create, use_systemd_cgroup: bool) -> Result<i32> {
    log_warnings(
        &containers
            .create(&args.id, &CreateOptions { systemd: use_systemd_cgroup, ..build_create_options(args, false) })?
            .warnings,
    );
    Ok(0)
}

fn build_create_options(args: &Create, is_foreground: bool) -> CreateOptions {
    CreateOptions {
        bundle: args.bundle.clone().unwrap_or_else(|| PathBuf::from(".")),
        console_socket: args.handles.console_socket.clone(),
        attended: is_foreground,
        pid_file: args.handles.pid_file.clone(),
        listening: listen_fds_count(),
        more_files: args.handles.preserve_fds,
        no_pivot: args.no_pivot,
        no_new_keyring: args.no_new_keyring,
        systemd: false,
    }
}

/// Implements `skep oci run`.
pub(super) fn run_container(containers: &Containers, args: &Run, use_systemd_cgroup: bool) -> Result<i32> {
    let id = &args.create.id;
    let created_container = containers.create(
        id,
        &CreateOptions { systemd: use_systemd_cgroup, ..build_create_options(&args.create, !args.detach) },
    )?;
    log_warnings(&created_container.warnings);
    if !args.detach && !args.no_subreaper {
        nix::sys::prctl::set_child_subreaper(true)?;
    }
    // Signals are not blocked earlier, because creating the container may re-execute this process. From here on, signals are forwarded to
    // the container.
    let signals = if args.detach { None } else { Some(Signals::block_with_sigchld()?) };
    let exit_result = match (containers.start(id), signals) {
        (Ok(()), None) => return Ok(0),
        (Ok(()), Some(signals)) => supervise_child(created_container.pid, created_container.terminal, &signals),
        (Err(error), _) => Err(error.into()),
    };
    if !args.keep {
        containers.delete(id, true)?;
    }
    exit_result
}
