//! `compose up` and `compose create`: create a project's containers; `up` also starts them.

use anyhow::{Result, anyhow, bail};
use futures::stream::FuturesUnordered;
use futures::{StreamExt, TryStreamExt};
use jiff::Timestamp;
use skep_compose::Project;
use skep_compose::model::{Condition, Dependency};
use skep_engine::Engine;
use skep_engine::compose::{Member, Recreate, Up};
use skep_engine::docker::container::State;
use skep_engine::docker::parse_json_time;
use skep_engine::streams::WaitCondition;
use skep_runtime::LogOptions;

use super::images::{self, ImageOptions};
use super::logs::{LogPrinter, merge_logs};
use super::print_progress;
use super::project::print_warnings;
use crate::args::compose::{Create, Up as Flags};
use crate::context::{self, Node};
use crate::format::output;

/// Implements `skep compose up`.
pub(super) fn bring_project_up(node: &Node, project: &Project, args: &Flags) -> Result<i32> {
    let aborts_on_exit = args.abort_on_container_exit || args.exit_code_from.is_some();
    let is_detached = args.detach || args.wait || args.no_start;
    if is_detached && aborts_on_exit {
        bail!("--abort-on-container-exit and --exit-code-from cannot be combined with --detach, --wait or --no-start");
    }
    if args.create.force_recreate && args.create.no_recreate {
        bail!("--force-recreate and --no-recreate are incompatible");
    }
    let up_request = up_options(args);
    print_warnings(&node.engine().check_project(project)?);
    let services =
        project.select_services(&up_request.services, !up_request.is_alone).map_err(|error| anyhow!(error))?;
    let unknown_service = args.exit_code_from.as_ref().filter(|name| !services.contains(&name.as_str()));
    if let Some(name) = unknown_service {
        bail!("no such service: {name}");
    }
    let Create { build, pull, quiet_pull, .. } = &args.create;
    let image_options = ImageOptions { builds: *build, pull: pull.as_deref(), is_quiet: *quiet_pull };
    images::ensure_images(node, project, &services, &image_options)?;
    let logs_since = Timestamp::now();
    context::block_on(async {
        let containers = node.engine().compose_up(project, &up_request, &print_progress).await?;
        if is_detached {
            return Ok(0);
        }
        run_attached(node.engine(), project, containers, logs_since, args).await
    })
}

fn up_options(args: &Flags) -> Up {
    let create_flags = &args.create;
    Up {
        services: create_flags.services.clone(),
        is_alone: args.no_deps,
        recreate: match (create_flags.force_recreate, create_flags.no_recreate) {
            (true, _) => Recreate::Always,
            (_, true) => Recreate::Never,
            _ => Recreate::Changed,
        },
        scale: create_flags.scale.iter().cloned().collect(),
        remove_orphans: create_flags.remove_orphans,
        is_only_made: args.no_start,
        waits: args.wait,
        timeout: args.timeout,
    }
}

/// Streams the logs of the watched containers until they exit or the user interrupts.
async fn run_attached(
    engine: &Engine,
    project: &Project,
    containers: Vec<Member>,
    logs_since: Timestamp,
    args: &Flags,
) -> Result<i32> {
    let options = LogOptions { follow: true, since: Some(logs_since), ..LogOptions::default() };
    let watched_containers = select_watched(project, &containers, args);
    let attached_containers: Vec<Member> =
        watched_containers.iter().copied().filter(|member| shows_logs(project, member)).cloned().collect();
    let log_printer = LogPrinter::new(&attached_containers, &args.lines);
    let mut entries = merge_logs(engine, &attached_containers, options).await?;
    let aborts_on_exit = args.abort_on_container_exit || args.exit_code_from.is_some();
    let start_result =
        if aborts_on_exit { check_start(engine, project, &containers, &watched_containers) } else { Ok(()) };
    let mut pending_exits = FuturesUnordered::new();
    for member in watched_containers {
        let exit_future = engine.wait(&member.container.id, WaitCondition::NotRunning).await?;
        pending_exits.push(async move { (member, exit_future.await) });
    }
    let is_exit_code_source = |member: &Member| args.exit_code_from.as_ref() == Some(&member.service);
    let mut ctrl_c_signal = std::pin::pin!(tokio::signal::ctrl_c());
    let (mut code, mut logs_ended) = (None, false);
    while start_result.is_ok() {
        if logs_ended && pending_exits.is_empty() {
            return Ok(code.unwrap_or_default());
        }
        tokio::select! {
            // All branches are cancel-safe: an item that is not taken stays in its stream.
            line = entries.try_next(), if !logs_ended => match line? {
                Some((index, entry)) => {
                    if !log_printer.write_entry(index, &entry)? {
                        break;
                    }
                }
                // Containers whose logs cannot be read may still be running.
                None => logs_ended = true,
            },
            Some((member, exit_status)) = pending_exits.next() => {
                let exit_status = exit_status?;
                output::print_line(format!("{} exited with code {exit_status}", member.name()))?;
                if aborts_on_exit && (is_exit_code_source(member) || !has_completed_as_awaited(project, &containers, member, exit_status)) {
                    code = (is_exit_code_source(member) || !containers.iter().any(is_exit_code_source)).then_some(exit_status);
                    break;
                }
            }
            _ = &mut ctrl_c_signal => {
                eprintln!("Gracefully stopping... (press Ctrl+C again to force)");
                code = Some(130);
                break;
            }
        }
    }
    stop_or_kill_containers(engine, project, &containers, args.timeout).await?;
    // Print the remaining log lines.
    while let Some((index, entry)) = entries.try_next().await? {
        log_printer.write_entry(index, &entry)?;
    }
    // Collect the selected service's exit code if another container exited first.
    while let Some((member, exit_status)) = pending_exits.next().await {
        let exit_status = exit_status?;
        code = code.or_else(|| is_exit_code_source(member).then_some(exit_status));
    }
    start_result.map(|()| code.unwrap_or_default())
}

/// Fails if a watched container ended while another one still waited for its dependencies. That one was cut short before it began, so no
/// exit code is the result of the project.
fn check_start(engine: &Engine, project: &Project, containers: &[Member], watched: &[&Member]) -> Result<()> {
    let state_of = |member: &Member| engine.inspect_container(&member.container.id, false).map(|it| it.state);
    let has_waited = |member: &&Member| dependencies(project, member).any(|(_, it)| it.condition != Condition::Started);
    let mut last_start = None;
    for member in containers.iter().filter(has_waited) {
        last_start = last_start.max(parse_json_time(&state_of(member)?.started_at));
    }
    for member in watched {
        let State { running, exit_code, finished_at, .. } = state_of(member)?;
        if !running
            && parse_json_time(&finished_at) < last_start
            && !has_completed_as_awaited(project, containers, member, exit_code)
        {
            bail!("{} exited with code {exit_code} before all services had started", member.name());
        }
    }
    Ok(())
}

/// The containers whose exit can end `up`. As in Docker Compose, they are those of the named services, or else those whose logs it shows.
fn select_watched<'a>(project: &Project, containers: &'a [Member], args: &Flags) -> Vec<&'a Member> {
    let is_watched = |member: &&Member| match args.create.services.as_slice() {
        _ if args.exit_code_from.as_ref() == Some(&member.service) => true,
        [] => shows_logs(project, member) || !containers.iter().any(|other| shows_logs(project, other)),
        named_services => named_services.contains(&member.service),
    };
    containers.iter().filter(is_watched).collect()
}

fn shows_logs(project: &Project, member: &Member) -> bool {
    project.services.get(&member.service).is_none_or(|definition| definition.attach != Some(false))
}

/// Stops the containers, and kills them on another Ctrl+C.
async fn stop_or_kill_containers(
    engine: &Engine,
    project: &Project,
    containers: &[Member],
    timeout: Option<i64>,
) -> Result<()> {
    let containers: Vec<&Member> = containers.iter().collect();
    tokio::select! {
        stopped = engine.stop_members(project, &containers, timeout, &print_progress) => Ok(stopped?),
        _ = tokio::signal::ctrl_c() => Ok(engine.kill_members(&containers, "KILL", &print_progress).await?),
    }
}

/// Whether the container has succeeded and another one waits for that, in which case its exit does not abort the project.
fn has_completed_as_awaited(project: &Project, containers: &[Member], member: &Member, exit_code: i32) -> bool {
    let mut dependencies = containers.iter().flat_map(|other| dependencies(project, other));
    exit_code == 0 && dependencies.any(|(name, it)| *name == member.service && it.condition == Condition::Completed)
}

fn dependencies<'a>(
    project: &'a Project,
    member: &Member,
) -> impl Iterator<Item = (&'a String, &'a Dependency)> + use<'a> {
    project.services.get(&member.service).into_iter().flat_map(|service| &service.depends_on)
}
