//! `skep compose …`: runs a Compose project on this host.

mod images;
mod list;
mod logs;
pub(crate) mod project;
mod run;
mod up;

use std::{iter, slice};

use anyhow::{Context, Result, anyhow, bail};
use skep_compose::Project;
use skep_compose::model::Service;
use skep_engine::compose::{Down, Member, ProgressEvent, service_config_hash, service_image_name};
use skep_engine::containers::RemoveContainer;

use crate::args::compose::{
    Command, Compose, Config, Copy, Down as DownFlags, Kill, ProjectFlags, Push, Remove, Stop, Up,
};
use crate::args::container::Copy as OfContainer;
use crate::args::deprecated::ContentTrust;
use crate::args::image::Push as OfImage;
use crate::commands::container::copy::{self, Direction};
use crate::commands::container::prune::prompt_confirmation;
use crate::commands::image;
use crate::context::{self, Node};
use crate::failure;
use crate::format::output;

/// Runs a `compose` subcommand.
pub(crate) fn dispatch(node: &Node, args: Compose) -> Result<i32> {
    let flags = &args.project;
    match args.command {
        Command::Build(args) => {
            images::build_project_images(node, &project::load_definitions(flags, &args.services, false)?, &args)
        }
        Command::Config(args) => print_resolved_config(flags, &args),
        Command::Cp(args) => copy_service_files(node, flags, &args),
        Command::Create(create_args) => {
            let project = project::load_from_flags(flags, &create_args.services, false)?;
            up::bring_project_up(node, &project, &Up { create: create_args, no_start: true, ..Up::default() })
        }
        Command::Version(args) => super::version::run_compose_version(&args),
        Command::Down(args) => tear_down_project(node, flags, &args),
        Command::Exec(args) => run::exec_in_service(node, &project::load_to_inspect(node, flags, &[])?, args),
        Command::Images(args) => list::list_project_images(node, flags, &args),
        Command::Kill(args) => kill_services(node, flags, &args),
        Command::Logs(args) => {
            logs::print_project_logs(node, &project::load_to_inspect(node, flags, &args.services)?, &args)
        }
        Command::Ls(args) => list::list_projects(node, &args),
        Command::Port(args) => list::print_published_port(node, flags, &args),
        Command::Ps(args) => list::list_project_containers(node, flags, &args),
        Command::Pull(args) => {
            images::pull_project_images(node, &project::load_definitions(flags, &args.services, false)?, &args)
        }
        Command::Push(args) => push_service_images(node, flags, &args),
        Command::Restart(args) => stop_or_restart_services(node, flags, &args, true),
        Command::Rm(args) => remove_stopped_containers(node, flags, &args),
        Command::Run(args) => {
            let service = args.words.first().cloned();
            run::run_one_off_container(node, &project::load_from_flags(flags, service.as_slice(), false)?, args)
        }
        Command::Start(args) => start_services(node, flags, &args.services),
        Command::Stop(args) => stop_or_restart_services(node, flags, &args, false),
        Command::Top(args) => list::print_project_processes(node, flags, &args.services),
        Command::Up(args) => {
            up::bring_project_up(node, &project::load_from_flags(flags, &args.create.services, false)?, &args)
        }
    }
}

/// Prints a progress event to stderr; stdout is reserved for container output.
fn print_progress(event: ProgressEvent) {
    eprintln!(" {event}");
}

/// The containers of these services, or of all services if the list is empty.
fn list_service_containers(node: &Node, project: &Project, services: &[String]) -> Result<Vec<Member>> {
    project.select_services(services, false).map_err(|error| anyhow!(error))?;
    let mut containers = node.engine().list_project_containers(&project.name)?;
    containers.retain(|member| services.is_empty() || services.contains(&member.service));
    Ok(containers)
}

/// The service's running container with this index, or its first one. Falls back to a one-off container of `compose
/// run`.
fn find_running_container<'a>(containers: &'a [Member], service: &str, index: Option<u64>) -> Result<&'a Member> {
    let is_requested_container = |member: &&Member| {
        member.is_running() && member.service == service && index.is_none_or(|index| member.number == index)
    };
    let best_match =
        containers.iter().filter(is_requested_container).min_by_key(|member| (member.is_one_off, member.number));
    best_match.with_context(|| match index {
        Some(index) => format!("service {service:?} is not running container #{index}"),
        None => format!("service {service:?} is not running"),
    })
}

/// Implements `skep compose config`.
fn print_resolved_config(flags: &ProjectFlags, args: &Config) -> Result<i32> {
    if let Some(service_list) = &args.hash {
        let names: Vec<String> = service_list.split(',').filter(|_| service_list != "*").map(str::to_owned).collect();
        let project = project::load_from_flags(flags, &names, args.no_interpolate)?;
        for key in project.services.keys().filter(|key| names.is_empty() || names.contains(key)) {
            output::print_line(format!("{key} {}", service_config_hash(&project, key)?))?;
        }
        return Ok(0);
    }
    if (args.services || args.images) && !args.quiet {
        let project = project::load_definitions(flags, &args.named, args.no_interpolate)?;
        let display_name =
            |name: &&str| if args.services { (*name).to_owned() } else { service_image_name(&project, name) };
        project.services_in_dependency_order().iter().map(display_name).try_for_each(output::print_line)?;
        return Ok(0);
    }
    let config = project::config_from_flags(flags, &args.named, args.no_interpolate)?;
    if !args.quiet {
        let text = if args.format.as_deref() == Some("json") { Ok(config.to_json()) } else { config.to_yaml() };
        output::print_verbatim(&text.map_err(|error| anyhow!(error))?)?;
    }
    Ok(0)
}

/// Implements `skep compose down`.
fn tear_down_project(node: &Node, flags: &ProjectFlags, args: &DownFlags) -> Result<i32> {
    // Skip this check with `--file`: the project is then never rebuilt from container labels, and standard input can be read only once.
    if args.volumes && flags.file.is_empty() {
        project::check_files_for_volume_removal(flags)?;
    }
    let project = project::load_to_manage(node, flags, &[])?;
    let should_remove_image = |service: &Service| match args.rmi.as_deref() {
        Some("local") => service.image.is_none(),
        image_scope => image_scope.is_some(),
    };
    let services_losing_image = project.services.iter().filter(|(_, service)| should_remove_image(service));
    let options = Down {
        images: services_losing_image.map(|(key, _)| service_image_name(&project, key)).collect(),
        volumes: args.volumes,
        remove_orphans: args.remove_orphans,
        timeout: args.timeout,
    };
    context::block_on(async { Ok(node.engine().compose_down(&project, &options, &print_progress).await?) })?;
    Ok(0)
}

/// Implements `skep compose stop` and `skep compose restart`.
fn stop_or_restart_services(node: &Node, flags: &ProjectFlags, args: &Stop, is_restart: bool) -> Result<i32> {
    let project = project::load_to_manage(node, flags, &args.services)?;
    let services = if is_restart { project.with_restarted_dependents(&args.services) } else { args.services.clone() };
    let containers = list_service_containers(node, &project, &services)?;
    // A restart does not revive an orphan, or a service whose profile is not enabled.
    let is_stopped_orphan = |member: &Member| member.has_ended() && !project.services.contains_key(&member.service);
    let selected_members: Vec<&Member> =
        containers.iter().filter(|member| !member.is_one_off && !is_stopped_orphan(member)).collect();
    let _restart_locks = selected_members
        .iter()
        .filter(|_| is_restart)
        .map(|member| node.engine().lock_container_for_restart(&member.container.id))
        .collect::<Result<Vec<_>, _>>()?;
    context::block_on(async {
        node.engine().stop_members(&project, &selected_members, args.timeout, &print_progress).await?;
        if is_restart {
            node.engine().start_members(&project, &selected_members, &print_progress).await?;
        }
        Ok(0)
    })
}

/// Implements `skep compose start`.
fn start_services(node: &Node, flags: &ProjectFlags, services: &[String]) -> Result<i32> {
    let project = project::load_to_manage(node, flags, services)?;
    let containers = list_service_containers(node, &project, services)?;
    let is_service_container = |member: &&Member| !member.is_one_off && project.services.contains_key(&member.service);
    let service_containers: Vec<&Member> = containers.iter().filter(is_service_container).collect();
    // Only the services named on the command line must have a container. Others may have been scaled to zero or never started.
    if let Some(service) =
        services.iter().find(|service| !service_containers.iter().any(|member| member.service == **service))
    {
        bail!("service {service:?} has no container to start: see `skep compose up`");
    }
    if project.services.is_empty() {
        bail!("project {:?} has no container to start: see `skep compose up`", project.name);
    }
    let selected_services = project.select_services(services, true)?;
    context::block_on(async { Ok(node.engine().compose_start(&project, &selected_services, &print_progress).await?) })?;
    Ok(0)
}

/// Implements `skep compose kill`.
fn kill_services(node: &Node, flags: &ProjectFlags, args: &Kill) -> Result<i32> {
    let project = project::load_to_manage(node, flags, &args.services)?;
    let containers = list_service_containers(node, &project, &args.services)?;
    let is_selected = |member: &Member| args.remove_orphans || project.services.contains_key(&member.service);
    let to_kill: Vec<&Member> = containers.iter().filter(|member| !member.has_ended() && is_selected(member)).collect();
    if to_kill.is_empty() {
        eprintln!("No container to kill");
        return Ok(0);
    }
    context::block_on(async { Ok(node.engine().kill_members(&to_kill, &args.signal, &print_progress).await?) })?;
    Ok(0)
}

/// Implements `skep compose rm`.
fn remove_stopped_containers(node: &Node, flags: &ProjectFlags, args: &Remove) -> Result<i32> {
    let project = project::load_to_manage(node, flags, &args.services)?;
    let list_containers = || -> Result<Vec<Member>> {
        let mut containers = list_service_containers(node, &project, &args.services)?;
        containers.retain(|project_container| {
            !project_container.is_one_off && project.services.contains_key(&project_container.service)
        });
        Ok(containers)
    };
    let mut containers = list_containers()?;
    if args.stop {
        let to_stop: Vec<&Member> = containers.iter().collect();
        context::block_on(async { Ok(node.engine().stop_members(&project, &to_stop, None, &print_progress).await?) })?;
        containers = list_containers()?;
    }
    containers.retain(Member::has_ended);
    if containers.is_empty() {
        eprintln!("No stopped containers");
        return Ok(0);
    }
    let message = format!("Going to remove {}", containers.iter().map(Member::name).collect::<Vec<_>>().join(", "));
    if args.force {
        output::print_line(message)?;
    } else if !prompt_confirmation(&message)? {
        return Ok(0);
    }
    // `--force` only skips the prompt. A container that has started since it was listed, or is being restarted, must stay.
    let options = RemoveContainer { force: false, volumes: args.volumes };
    context::block_on(async {
        let mut exit_code = 0;
        for member in &containers {
            match node.engine().remove_member(&project, member, options, &print_progress).await {
                Err(skep_engine::Error::Runtime(skep_runtime::Error::RemoveRunning(name))) => {
                    eprintln!(
                        "Error: container {name} has started or is being restarted: stop it before you remove it"
                    );
                    exit_code = 1;
                }
                removal_result => removal_result?,
            }
        }
        Ok(exit_code)
    })
}

/// `compose cp`: from the first container of a service, or into all of them.
fn copy_service_files(node: &Node, flags: &ProjectFlags, args: &Copy) -> Result<i32> {
    let direction = copy::parse_copy_direction(&args.source, &args.destination)?;
    let (Direction::Out { from: service, .. } | Direction::In { to: service, .. }) = &direction;
    let project = project::load_to_inspect(node, flags, slice::from_ref(service))?;
    let mut containers = list_service_containers(node, &project, slice::from_ref(service))?;
    containers.retain(|member| !member.is_one_off && args.index.is_none_or(|index| member.number == index));
    match &direction {
        _ if containers.is_empty() => bail!("no container found for service {service:?}"),
        Direction::Out { .. } => containers.truncate(1),
        Direction::In { from, .. } if from == "-" && containers.len() > 1 => {
            bail!("STDIN can be copied to only one container: select it with --index")
        }
        Direction::In { .. } => {}
    }
    for member in &containers {
        let (source, destination) = match &direction {
            Direction::Out { path, to, .. } => (format!("{}:{path}", member.name()), to.clone()),
            Direction::In { from, path, .. } => (from.clone(), format!("{}:{path}", member.name())),
        };
        copy::copy_container_files(node, &OfContainer { flags: args.flags.clone(), source, destination })?;
    }
    Ok(0)
}

/// `compose push`: pushes the images of services that have both `build` and `image`.
fn push_service_images(node: &Node, flags: &ProjectFlags, args: &Push) -> Result<i32> {
    let project = project::load_definitions(flags, &args.services, false)?;
    for key in project.select_services(&args.services, args.include_deps).map_err(|error| anyhow!(error))? {
        let Some(Service { image: Some(name), build: Some(build), .. }) = project.services.get(key) else {
            eprintln!(" {key}  Skipped");
            continue;
        };
        for image in iter::once(name).chain(&build.tags) {
            let push_args = OfImage {
                all_tags: false,
                to_host: false,
                content_trust: ContentTrust { disable_content_trust: None },
                platform: None,
                quiet: args.quiet,
                image: image.clone(),
            };
            match image::push::push_images(node, &push_args) {
                Err(error) if args.ignore_push_failures => {
                    eprintln!("Pushing {key}: {}", failure::format_error_chain(&error));
                }
                push_result => _ = push_result?,
            }
        }
    }
    Ok(0)
}
