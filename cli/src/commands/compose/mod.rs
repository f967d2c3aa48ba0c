//! `skep compose …`: runs a Compose project on this host.

mod attached;
mod images;
mod lifecycle;
mod list;
mod logs;
pub(crate) mod project;
mod run;
mod style;
mod up;
mod watch;

use std::collections::BTreeSet;
use std::slice;

use anyhow::{Context, Result, anyhow, bail};
use skep_compose::{LocalProject, Project};
use skep_engine::host::compose::{Member, service_config_hash, service_image_name};

use crate::args::compose::{Command, Compose, Config, Copy, ProjectFlags, Up};
use crate::args::container::Copy as OfContainer;
use crate::commands::container::copy::{self, Direction};
use crate::context::Node;
use crate::format::output;

/// Runs a `compose` subcommand.
pub(crate) fn dispatch(node: &Node, args: Compose) -> Result<i32> {
    style::configure(&args);
    let flags = &args.project;
    match args.command {
        Command::Build(args) => {
            images::build_project_images(node, &project::load_for_images(node, flags, &args.services)?, &args)
        }
        Command::Config(args) => print_resolved_config(flags, &args),
        Command::Cp(args) => copy_service_files(node, flags, &args),
        Command::Create(create_args) => {
            let project = project::load_to_create(node, flags, &create_args.services)?;
            up::bring_project_up(node, &project, &Up { create: create_args, no_start: true, ..Up::default() })
        }
        Command::Version(args) => super::version::run_compose_version(&args),
        Command::Down(args) => lifecycle::tear_down_project(node, flags, &args),
        Command::Exec(args) => run::exec_in_service(node, &project::load_to_inspect(node, flags, &[])?, args),
        Command::Images(args) => list::list_project_images(node, flags, &args),
        Command::Kill(args) => lifecycle::kill_services(node, flags, &args),
        Command::Logs(args) => {
            logs::print_project_logs(node, &project::load_to_inspect(node, flags, &args.services)?, &args)
        }
        Command::Ls(args) => list::list_projects(node, &args),
        Command::Pause(args) => lifecycle::set_paused(node, flags, &args.services, true),
        Command::Port(args) => list::print_published_port(node, flags, &args),
        Command::Ps(args) => list::list_project_containers(node, flags, &args),
        Command::Pull(args) => {
            images::pull_project_images(node, &project::load_for_images(node, flags, &args.services)?, &args)
        }
        Command::Push(args) => {
            images::push_project_images(node, &project::load_for_images(node, flags, &args.services)?, &args)
        }
        Command::Restart(args) => lifecycle::restart_services(node, flags, &args),
        Command::Rm(args) => lifecycle::remove_stopped_containers(node, flags, &args),
        Command::Run(args) => {
            let service = args.words.first().cloned();
            run::run_one_off_container(node, &project::load_to_create(node, flags, service.as_slice())?, *args)
        }
        Command::Scale(args) => up::scale_services(node, flags, args),
        Command::Start(args) => lifecycle::start_services(node, flags, &args),
        Command::Stop(args) => lifecycle::stop_services(node, flags, &args),
        Command::Top(args) => list::print_project_processes(node, flags, &args.services),
        Command::Unpause(args) => lifecycle::set_paused(node, flags, &args.services, false),
        Command::Up(args) => {
            up::bring_project_up(node, &project::load_to_create(node, flags, &args.create.services)?, &args)
        }
        Command::Wait(args) => lifecycle::wait_for_services(node, flags, &args),
    }
}

/// The containers of these services, or of all services if the list is empty.
fn list_service_containers(node: &Node, project: &Project, services: &[String]) -> Result<Vec<Member>> {
    project.select_services(services, false).map_err(|error| anyhow!(error))?;
    let mut containers = node.engine().list_project_containers(&project.name)?;
    containers.retain(|member| services.is_empty() || services.contains(&member.service));
    Ok(containers)
}

/// The service's running container with this index, or else its first one, which may be from `compose run`.
fn find_running_container<'a>(containers: &'a [Member], service: &str, index: Option<u64>) -> Result<&'a Member> {
    let is_requested_container = |member: &&Member| {
        member.is_running()
            && member.service == service
            && index.is_none_or(|index| member.number == index && !member.is_one_off)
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
    let text = format_config(flags, args)?;
    match &args.output {
        _ if args.quiet => {}
        Some(path) => std::fs::write(path, text).with_context(|| format!("cannot write {path}"))?,
        None => output::print_verbatim(&text)?,
    }
    Ok(0)
}

fn format_config(flags: &ProjectFlags, args: &Config) -> Result<String> {
    if let Some(service_list) = &args.hash {
        let names: Vec<String> = service_list.split(',').filter(|_| service_list != "*").map(str::to_owned).collect();
        let project = project::load_to_print(flags, &names, args.no_interpolate, LocalProject::load_selected)?;
        let keys = project.services.keys().filter(|key| names.is_empty() || names.contains(key));
        return keys.map(|key| Ok(format!("{key} {}\n", service_config_hash(&project, key)?))).collect();
    }
    if (args.services || args.images || args.networks || args.profiles || args.volumes) && !args.quiet {
        let project =
            project::load_to_print(flags, &args.named, args.no_interpolate, LocalProject::load_without_service_files)?;
        return Ok(list_names(&project, args).into_iter().map(|name| name + "\n").collect());
    }
    let config = project::config_from_flags(flags, &args.named, args.no_interpolate)?;
    Ok(if args.format.as_deref() == Some("json") { config.to_json() } else { config.to_yaml()? })
}

/// The names that a flag of `config` asks for. As in Docker Compose, networks and volumes count only if an enabled service uses them.
fn list_names(project: &Project, args: &Config) -> Vec<String> {
    let (ordered, services) = (project.services_in_dependency_order().into_iter(), project.services.values());
    let names: BTreeSet<&String> = match args {
        Config { services: true, .. } => return ordered.map(str::to_owned).collect(),
        Config { images: true, .. } => return ordered.map(|key| service_image_name(project, key)).collect(),
        Config { networks: true, .. } => services.flat_map(|service| service.networks.keys()).collect(),
        Config { profiles: true, .. } => {
            services.chain(project.inactive.values()).flat_map(|it| &it.profiles).collect()
        }
        _ => {
            let sources = services.flat_map(|service| &service.volumes).filter_map(|mount| mount.source.as_ref());
            sources.filter(|source| project.volumes.contains_key(*source)).collect()
        }
    };
    names.into_iter().cloned().collect()
}

/// `compose cp`: from the first container of a service, or into all of them.
fn copy_service_files(node: &Node, flags: &ProjectFlags, args: &Copy) -> Result<i32> {
    let direction = copy::parse_copy_direction(&args.source, &args.destination)?;
    let (Direction::Out { from: service, .. } | Direction::In { to: service, .. }) = &direction;
    let project = project::load_to_inspect(node, flags, slice::from_ref(service))?;
    let mut containers = list_service_containers(node, &project, slice::from_ref(service))?;
    containers
        .retain(|member| (args.all || !member.is_one_off) && args.index.is_none_or(|index| member.number == index));
    match &direction {
        _ if containers.is_empty() => {
            bail!("no container found for service {service:?}: start it with `skep compose up`")
        }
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
