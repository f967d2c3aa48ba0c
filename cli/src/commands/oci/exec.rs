//! `oci exec`.

use anyhow::{Result, bail};
use skep_runtime::oci::{Containers, ExecOptions};

use super::log_warnings;
use crate::args::oci::Exec;
use crate::context::listen_fds_count;
use crate::terminal::{Signals, supervise_child};

/// Implements `skep oci exec`.
pub(super) fn exec_in_container(containers: &Containers, args: &Exec) -> Result<i32> {
    let (id, arguments) = match args.words.split_first() {
        Some((id, arguments)) if arguments.is_empty() == args.process.is_some() => (id, arguments),
        _ => bail!("either a command or --process is needed"),
    };
    let exec_process = containers.exec(id, &build_exec_options(args, arguments))?;
    log_warnings(&exec_process.warnings);
    if args.detach {
        return Ok(0);
    }
    supervise_child(exec_process.pid, exec_process.terminal, &Signals::block_with_sigchld()?)
}

fn build_exec_options(args: &Exec, arguments: &[String]) -> ExecOptions {
    ExecOptions {
        process: args.process.clone(),
        arguments: arguments.to_vec(),
        directory: args.cwd.clone(),
        environment: args.env.clone(),
        user: args.user,
        more_groups: args.additional_gids.clone(),
        terminal: args.tty,
        capabilities: args.cap.clone(),
        no_new_privileges: args.no_new_privs,
        apparmor: args.apparmor.clone(),
        label: args.process_label.clone(),
        cgroups: args.cgroup.clone(),
        ignore_paused: args.ignore_paused,
        console_socket: args.handles.console_socket.clone(),
        attended: !args.detach,
        pid_file: args.handles.pid_file.clone(),
        listening: listen_fds_count(),
        more_files: args.handles.preserve_fds,
    }
}
