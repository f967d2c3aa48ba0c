//! The commands that change a project's existing containers: `start`, `stop`, `restart`, `pause`, `kill`, `rm` and `down`.

use anyhow::{Result, bail};
use skep_compose::Project;
use skep_compose::model::Service;
use skep_engine::host::compose::{Down, Member, ProgressEvent, project_from_containers, service_image_name};
use skep_engine::host::containers::RemoveContainer;
use skep_engine::host::streams::WaitCondition;

use super::style::print_progress;
use super::{list_service_containers, project, up};
use crate::args::compose::{Down as DownFlags, Kill, ProjectFlags, Remove, Restart, Start, Stop, Wait};
use crate::commands::container::prune::prompt_confirmation;
use crate::context::{self, Node};
use crate::format::output;

/// The containers of the named services, or else of all enabled ones. Orphans and those of `compose run` are not among them.
fn list_managed_containers(node: &Node, project: &Project, services: &[String]) -> Result<Vec<Member>> {
    let mut containers = list_service_containers(node, project, services)?;
    containers.retain(|member| !member.is_one_off && project.services.contains_key(&member.service));
    Ok(containers)
}

/// Implements `skep compose down`.
pub(super) fn tear_down_project(node: &Node, flags: &ProjectFlags, args: &DownFlags) -> Result<i32> {
    let project = project::load_to_remove(node, flags, &args.services, args.volumes)?;
    // Without files, a typo cannot be told from a service that is already down.
    if !project::is_selected_by_name(flags) {
        project.select_services(&args.services, false)?;
    }
    let should_remove_image = |service: &Service| match args.rmi.as_deref() {
        Some("local") => service.image.is_none(),
        image_scope => image_scope.is_some(),
    };
    // By name, the containers say which images are the project's. The files may be filled in with other variables than they were.
    let image_users = match project::is_selected_by_name(flags) {
        true => project_from_containers(&project.name, &list_managed_containers(node, &project, &[])?)?,
        false => project.clone(),
    };
    let services_losing_image = (image_users.services.iter()).filter(|(key, service)| {
        (args.services.is_empty() || args.services.contains(key)) && should_remove_image(service)
    });
    let options = Down {
        images: services_losing_image.map(|(key, _)| service_image_name(&image_users, key)).collect(),
        volumes: args.volumes,
        remove_orphans: args.remove_orphans || project::is_enabled(&project, "COMPOSE_REMOVE_ORPHANS"),
        timeout: args.timeout,
    };
    context::block_on(async {
        Ok(node.engine().compose_down(&project, &args.services, &options, &print_progress).await?)
    })?;
    Ok(0)
}

/// Implements `skep compose stop`.
pub(super) fn stop_services(node: &Node, flags: &ProjectFlags, args: &Stop) -> Result<i32> {
    let project = project::load_to_manage(node, flags, &args.services)?;
    let containers = list_managed_containers(node, &project, &args.services)?;
    let members: Vec<&Member> = containers.iter().collect();
    context::block_on(async {
        Ok(node.engine().stop_members(&project, &members, args.timeout, &print_progress).await?)
    })?;
    Ok(0)
}

/// Implements `skep compose restart`.
pub(super) fn restart_services(
    node: &Node,
    flags: &ProjectFlags,
    Restart { no_deps, stop: args }: &Restart,
) -> Result<i32> {
    let project = project::load_to_manage(node, flags, &args.services)?;
    let services = if *no_deps { args.services.clone() } else { project.with_restarted_dependents(&args.services) };
    let containers = list_managed_containers(node, &project, &services)?;
    let members: Vec<&Member> = containers.iter().collect();
    let _restart_locks = members
        .iter()
        .map(|member| node.engine().lock_container_for_restart(&member.container.id))
        .collect::<Result<Vec<_>, _>>()?;
    context::block_on(async {
        Ok(node.engine().restart_members(&project, &members, args.timeout, &print_progress).await?)
    })?;
    Ok(0)
}

/// Implements `skep compose start`.
pub(super) fn start_services(
    node: &Node,
    flags: &ProjectFlags,
    Start { wait, wait_timeout, services }: &Start,
) -> Result<i32> {
    let project = project::load_to_manage(node, flags, services)?;
    let containers = list_managed_containers(node, &project, services)?;
    // Only the services named on the command line must have a container. Others may have been scaled to zero or never started.
    if let Some(service) = services.iter().find(|service| !containers.iter().any(|member| member.service == **service))
    {
        bail!("service {service:?} has no container to start: see `skep compose up`");
    }
    if containers.is_empty() {
        bail!("project {:?} has no container to start: see `skep compose up`", project.name);
    }
    let selected_services = project.select_services(services, true)?;
    let options = up::start_options(*wait, *wait_timeout, true);
    context::block_on(async {
        Ok(node.engine().compose_start(&project, &selected_services, &options, &print_progress).await?)
    })?;
    Ok(0)
}

/// Implements `skep compose wait`: waits for all containers of the services, and returns the highest exit code.
pub(super) fn wait_for_services(node: &Node, flags: &ProjectFlags, args: &Wait) -> Result<i32> {
    let project = project::load_to_manage(node, flags, &args.services)?;
    let mut containers = list_managed_containers(node, &project, &args.services)?;
    containers.retain(|member| member.container.state != "created");
    if let Some(service) = args.services.iter().find(|service| !containers.iter().any(|it| it.service == **service)) {
        bail!("service {service:?} has no container to wait for: see `skep compose up`");
    }
    let exit_code = context::block_on(async {
        let mut highest = 0;
        for Member { container, .. } in &containers {
            let code = node.engine().wait(&container.id, WaitCondition::NotRunning).await?.await?;
            output::print_line(format!("container {:?} exited with status code {code}", container.id))?;
            highest = highest.max(code);
        }
        Ok(highest)
    })?;
    if args.down_project {
        context::block_on(async {
            Ok(node.engine().compose_down(&project, &[], &Down::default(), &print_progress).await?)
        })?;
    }
    Ok(exit_code)
}

/// Implements `skep compose pause` and `skep compose unpause`. A container that fails does not keep the others from their turn.
pub(super) fn set_paused(node: &Node, flags: &ProjectFlags, services: &[String], is_paused: bool) -> Result<i32> {
    let project = project::load_to_manage(node, flags, services)?;
    let mut outcome = Ok(());
    for member in list_managed_containers(node, &project, services)?.iter().filter(|member| !member.has_ended()) {
        let (result, state) = match is_paused {
            true => (node.engine().pause_container(member.name()), "Paused"),
            false => (node.engine().unpause_container(member.name()), "Unpaused"),
        };
        let event = ProgressEvent { kind: "Container", name: member.name().to_owned(), state };
        outcome = outcome.and(result.map(|()| print_progress(event)));
    }
    Ok(outcome.map(|()| 0)?)
}

/// Implements `skep compose kill`.
pub(super) fn kill_services(node: &Node, flags: &ProjectFlags, args: &Kill) -> Result<i32> {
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
pub(super) fn remove_stopped_containers(node: &Node, flags: &ProjectFlags, args: &Remove) -> Result<i32> {
    let project = project::load_to_manage(node, flags, &args.services)?;
    let list_containers = || list_managed_containers(node, &project, &args.services);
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
                Err(error) if matches!(error.downcast_ref(), Some(skep_runtime::Error::RemoveRunning(_))) => {
                    let name = member.name();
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
