//! `compose run` and `compose exec`: run a command in a new one-off container of a service, or in a running one.

use std::io::IsTerminal;

use anyhow::{Error, Result, anyhow, bail};
use skep_common::mount_point::same_place;
use skep_common::{names, shell_words};
use skep_compose::Project;
use skep_engine::docker::create::{HostConfig, RestartPolicy};
use skep_engine::host::compose::Up;
use skep_engine::host::containers::CreateContainer;
use skep_engine::host::containers::mounts::{format_as_bind_string, to_docker};
use skep_engine::swarm::services::edit::dedup_env;
use skep_runtime::Attach;

use super::find_running_container;
use super::images::{self, ImageOptions};
use super::style::print_progress;
use crate::args::compose::{Exec, Run, TerminalFlags};
use crate::args::container::{EnvFlags, Exec as OfContainer, ExecFlags};
use crate::commands::container;
use crate::commands::container::lifecycle::print_warnings;
use crate::commands::container::request::parse_port_bindings;
use crate::commands::container::run::release_swarm_leases;
use crate::context::{self, Node};
use crate::failure;
use crate::format::output;
use crate::parse::{env, mount};
use crate::terminal::{self, End, Forward, Signals};

/// Whether the command gets a terminal. By default it does if both stdin and stdout are terminals.
fn has_terminal(flags: &TerminalFlags) -> bool {
    let is_on_terminal = std::io::stdin().is_terminal() && std::io::stdout().is_terminal();
    !flags.no_tty && flags.tty != Some(false) && is_on_terminal
}

/// Gives each `--env NAME` its value from the project's variables, which include those of `.env`.
fn with_project_variables(project: &Project, flags: &EnvFlags) -> EnvFlags {
    let resolve =
        |text: &String| project.variable(text).map_or_else(|| text.clone(), |value| format!("{text}={value}"));
    EnvFlags { env: flags.env.iter().map(resolve).collect(), env_file: flags.env_file.clone() }
}

/// Implements `skep compose exec`.
pub(super) fn exec_in_service(node: &Node, project: &Project, args: Exec) -> Result<i32> {
    let mut argv = args.words;
    let service = argv.first().cloned().unwrap_or_default();
    let containers = node.engine().list_project_containers(&project.name)?;
    let member = find_running_container(&containers, &service, args.index)?;
    if let Some(first_arg) = argv.first_mut() {
        first_arg.clone_from(&member.container.id);
    }
    let flags = ExecFlags {
        detach: args.detach,
        detach_keys: None,
        environment: with_project_variables(project, &args.environment),
        interactive: args.terminal.interactive && !args.detach,
        privileged: args.privileged,
        tty: has_terminal(&args.terminal) && !args.detach,
        user: args.user,
        workdir: args.workdir,
    };
    container::exec::exec_in_container(node, OfContainer { flags, words: argv })
}

/// Implements `skep compose run`.
pub(super) fn run_one_off_container(node: &Node, project: &Project, args: Run) -> Result<i32> {
    if args.service_ports && !args.publish.is_empty() {
        bail!("--service-ports and --publish are incompatible");
    }
    if args.terminal.tty == Some(true) && args.terminal.no_tty {
        bail!("--tty and --no-tty are incompatible");
    }
    if args.terminal.tty == Some(true) && args.terminal.interactive && !std::io::stdin().is_terminal() {
        bail!("the input device is not a TTY: omit --tty");
    }
    let service = args.words.first().cloned().unwrap_or_default();
    let services =
        project.select_services(std::slice::from_ref(&service), !args.no_deps).map_err(|error| anyhow!(error))?;
    let (pulls_quietly, builds_quietly) = (args.quiet || args.quiet_pull, args.quiet || args.quiet_build);
    let image_options = ImageOptions {
        builds: args.build,
        never_builds: false,
        pull: args.pull.as_deref(),
        pulls_quietly,
        builds_quietly,
    };
    images::ensure_images(node, project, &services, &image_options)?;
    let attached_streams =
        Attach { stdin: args.terminal.interactive && !args.detach, stdout: !args.detach, stderr: !args.detach };
    let created_container = context::block_on(async {
        let engine = node.engine();
        let options = Up { no_deps: args.no_deps, remove_orphans: args.remove_orphans, ..Up::default() };
        engine.prepare_one_off(project, &service, &options, &print_progress).await?;
        let mut request = engine.one_off_container(project, &service, args.service_ports)?;
        apply_run_flags(&mut request, &args, project, &service)?;
        Ok(engine.create_one_off(project, &service, request).await?)
    })?;
    print_warnings(&created_container.warnings);
    let (runtime, leases) = (node.runtime()?, node.engine().container_address_leases(&created_container.id)?);
    let engine = node.engine();
    let run_hooks = || {
        context::block_on_current_thread(async {
            Ok(engine.run_one_off_hooks(project, &service, &created_container.id, &print_progress).await?)
        })
    };
    if args.detach {
        print_warnings(&runtime.start(&created_container.id)?);
        run_hooks()?;
        output::print_line(&created_container.id)?;
        return Ok(0);
    }
    let blocked_signals = Signals::block()?;
    let session = runtime
        .start_attached(&created_container.id, attached_streams)
        .map_err(|error| failure::to_run_command_failure("compose run", &error.into()))?;
    let options = terminal::Options { detach_keys: None, forward: Forward::Always };
    // Run the hooks on another thread. A hook may wait for the command, which may block until its input or output is relayed.
    let (session_end, hooks) = std::thread::scope(|scope| {
        let hooks = scope.spawn(run_hooks);
        (terminal::relay_session(session, blocked_signals, &options), hooks.join())
    });
    if args.rm && matches!(session_end, Ok(End::Exited(_))) {
        release_swarm_leases(node, &leases)?;
    }
    hooks.map_err(|_| anyhow!("the post_start hooks were interrupted"))??;
    match session_end? {
        End::Exited(code) => Ok(code),
        End::Left => Ok(0),
        End::Signalled(signal) => Ok(128 + signal),
    }
}

/// Overrides the service's settings with the flags of `compose run`.
fn apply_run_flags(request: &mut CreateContainer, args: &Run, project: &Project, service: &str) -> Result<()> {
    let generate_name = || format!("{}-{service}-run-{}", project.name, names::short_id(&names::random_id()));
    request.name = Some(args.name.clone().unwrap_or_else(generate_name));
    let config = &mut request.body.config;
    if args.words.len() > 1 {
        config.cmd = Some(args.words.iter().skip(1).cloned().collect());
    }
    if let Some(entrypoint) = &args.entrypoint {
        // The service's command is meant for the service's entrypoint.
        config.cmd = Some(args.words.iter().skip(1).cloned().collect());
        config.entrypoint = Some(shell_words::split(entrypoint).map_err(|error| anyhow!("--entrypoint: {error}"))?);
    }
    let EnvFlags { env, env_file } = with_project_variables(project, &args.environment);
    let env_overrides = env::merge_env_files_and_flags(&env_file, &env).map_err(Error::msg)?;
    // A variable without a value keeps the service's value.
    let env_overrides = env_overrides.into_iter().filter(|variable| variable.contains('='));
    let from_files =
        project.read_variable_files(&args.env_from_file)?.into_iter().map(|(name, value)| format!("{name}={value}"));
    config.env = Some(dedup_env(config.env.take().into_iter().flatten().chain(from_files).chain(env_overrides)));
    let labels = args.label.iter().map(|label| label.split_once('=').unwrap_or((label, "")));
    config.labels.get_or_insert_default().extend(labels.map(|(name, value)| (name.to_owned(), value.to_owned())));
    config.user = args.user.clone().unwrap_or_else(|| config.user.clone());
    config.working_dir = args.workdir.clone().unwrap_or_else(|| config.working_dir.clone());
    let (is_attached, has_input) = (!args.detach, args.terminal.interactive && !args.detach);
    (config.attach_stdin, config.attach_stdout, config.attach_stderr) = (has_input, is_attached, is_attached);
    (config.open_stdin, config.stdin_once) = (args.terminal.interactive, has_input);
    config.tty = args.terminal.tty == Some(true) || has_terminal(&args.terminal);
    let host = request.body.host_config.get_or_insert_default();
    (host.auto_remove, host.restart_policy) = (args.rm, RestartPolicy::default());
    // A flag overrides what the service says about the same capability.
    for (list, added, removed) in
        [(&mut host.cap_add, &args.cap_add, &args.cap_drop), (&mut host.cap_drop, &args.cap_drop, &args.cap_add)]
    {
        let kept = list.iter().flatten().flatten().filter(|name| !removed.contains(name));
        *list = Some(Some(kept.chain(added).cloned().collect()));
    }
    if !args.publish.is_empty() {
        host.port_bindings = Some(parse_port_bindings(&args.publish)?);
    }
    args.volume.iter().try_for_each(|text| override_mount(host, project, text))?;
    let endpoints = request.body.networking_config.iter_mut().flat_map(|config| &mut config.endpoints_config);
    for (_, endpoint) in endpoints.flat_map(|named| &mut named.0).filter(|_| args.use_aliases) {
        endpoint.aliases.get_or_insert_default().push(service.to_owned());
    }
    Ok(())
}

/// Adds a `--volume` mount, replacing the service's mount at the same target.
fn override_mount(host_config: &mut HostConfig, project: &Project, text: &str) -> Result<()> {
    let mut new_mount = mount::parse_volume(text).map_err(Error::msg)?;
    if let Some(volume) = project.volumes.get(&new_mount.source) {
        new_mount.source.clone_from(&volume.name);
    }
    let binds = host_config.binds.get_or_insert_default().get_or_insert_default();
    binds.retain(|bind| {
        !mount::parse_volume(bind).is_ok_and(|existing_mount| same_place(&existing_mount.target, &new_mount.target))
    });
    let mounts = host_config.mounts.get_or_insert_default();
    mounts.retain(|mount| !same_place(&mount.target, &new_mount.target));
    match format_as_bind_string(&new_mount) {
        Some(bind) => binds.push(bind),
        // The `-v` syntax cannot express the mount if the working directory's name has a colon.
        None => mounts.push(to_docker(&new_mount)),
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::super::images::tests::project;
    use super::*;

    #[test]
    fn compose_run_volume_flag_replaces_the_mount_with_the_same_target() {
        let binds = |texts: &[&str]| Some(Some(texts.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>()));
        let mut host = HostConfig { binds: binds(&["/a:/x:z", "/b:/y:z"]), ..HostConfig::default() };
        override_mount(&mut host, &project("image: app"), "/c:/x").unwrap();
        assert_eq!(host.binds, binds(&["/b:/y:z", "/c:/x"]));
    }
}
