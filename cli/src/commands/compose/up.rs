//! `compose up`, `compose create` and `compose scale`: create a project's containers; all but `create` also start them.

use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use skep_compose::Project;
use skep_engine::host::compose::{AnonymousVolumes, Member, Recreate, Start, Up, Wait};

use super::attached::run_attached;
use super::images::{self, ImageOptions};
use super::project::{self, print_warnings};
use super::style::print_progress;
use crate::args::compose::{Create, ProjectFlags, Scale, Up as Flags};
use crate::context::{self, Node};

/// Implements `skep compose up`.
pub(super) fn bring_project_up(node: &Node, project: &Project, args: &Flags) -> Result<i32> {
    let is_detached = args.detach || args.wait || args.no_start;
    reject_incompatible_flags(args, is_detached)?;
    let mut options = up_options(args);
    options.remove_orphans |= project::is_enabled(project, "COMPOSE_REMOVE_ORPHANS");
    print_warnings(&node.engine().check_project(project)?);
    let services = project.select_services(&options.services, !options.no_deps).map_err(|error| anyhow!(error))?;
    if services.is_empty() {
        bail!("no service selected: name one, or enable a profile with --profile");
    }
    if let Some(name) = args.exit_code_from.iter().chain(&args.attach).find(|name| !services.contains(&name.as_str())) {
        bail!("no such service: {name}");
    }
    let Create { build, no_build, pull, quiet_pull, .. } = &args.create;
    let image_options = ImageOptions {
        builds: *build,
        never_builds: *no_build,
        pull: pull.as_deref(),
        pulls_quietly: *quiet_pull,
        builds_quietly: args.quiet_build,
    };
    images::ensure_images(node, project, &services, &image_options)?;
    if !options.remove_orphans && !project::is_enabled(project, "COMPOSE_IGNORE_ORPHANS") {
        warn_about_orphans(node, project)?;
    }
    let start = start_options(args.wait, args.wait_timeout, is_detached);
    context::block_on(async {
        let containers = node.engine().compose_create(project, &options, &print_progress).await?;
        if !is_detached {
            return run_attached(node.engine(), project, &containers, &start, args).await;
        }
        if !args.no_start {
            node.engine().start_services(project, &containers, &start, &print_progress).await?;
        }
        Ok(0)
    })
}

/// Converts `--wait` and `--wait-timeout`. A detached command has to notice by itself that a container has failed.
pub(super) fn start_options(waits: bool, timeout_seconds: Option<u64>, is_detached: bool) -> Start {
    let wait = match (waits, is_detached) {
        (true, _) => Wait::Readiness,
        (false, true) => Wait::Survival,
        (false, false) => Wait::Nothing,
    };
    Start {
        wait,
        wait_timeout: timeout_seconds.filter(|seconds| *seconds > 0).map(Duration::from_secs),
        ..Start::default()
    }
}

/// Implements `skep compose scale`.
pub(super) fn scale_services(node: &Node, flags: &ProjectFlags, args: Scale) -> Result<i32> {
    let services: Vec<String> = args.replicas.iter().map(|(service, _)| service.clone()).collect();
    let project = project::load_to_create(node, flags, &services)?;
    let create = Create { services, scale: args.replicas, no_build: true, ..Create::default() };
    bring_project_up(node, &project, &Flags { create, detach: true, no_deps: args.no_deps, ..Flags::default() })
}

/// The container of a service that was renamed or deleted keeps running, perhaps on the same volume as its successor.
fn warn_about_orphans(node: &Node, project: &Project) -> Result<()> {
    let containers = node.engine().list_project_containers(&project.name)?;
    let orphans: Vec<&str> = containers.iter().filter(|member| member.is_orphan(project)).map(Member::name).collect();
    if !orphans.is_empty() {
        print_warnings(&[format!(
            "found orphan containers ({}): remove them with --remove-orphans",
            orphans.join(", ")
        )]);
    }
    Ok(())
}

fn reject_incompatible_flags(args: &Flags, is_detached: bool) -> Result<()> {
    let Flags { abort_on_container_exit: on_exit, abort_on_container_failure: on_failure, create, .. } = args;
    if is_detached && (*on_exit || *on_failure || args.exit_code_from.is_some()) {
        bail!(
            "--abort-on-container-exit, --abort-on-container-failure and --exit-code-from cannot be combined with --detach, --wait or \
             --no-start"
        );
    }
    for (are_set, flags) in [
        (*on_exit && *on_failure, "--abort-on-container-exit and --abort-on-container-failure"),
        (create.build && create.no_build, "--build and --no-build"),
        (create.force_recreate && create.no_recreate, "--force-recreate and --no-recreate"),
        (args.always_recreate_deps && create.no_recreate, "--always-recreate-deps and --no-recreate"),
        (args.renew_anon_volumes && create.no_recreate, "--renew-anon-volumes and --no-recreate"),
    ] {
        if are_set {
            bail!("{flags} are incompatible");
        }
    }
    Ok(())
}

fn up_options(args: &Flags) -> Up {
    let create_flags = &args.create;
    Up {
        services: create_flags.services.clone(),
        no_deps: args.no_deps,
        volumes: if args.renew_anon_volumes { AnonymousVolumes::Renew } else { AnonymousVolumes::Inherit },
        recreate: match (create_flags.force_recreate || args.renew_anon_volumes, create_flags.no_recreate) {
            (true, _) => Recreate::Always,
            (_, true) => Recreate::Never,
            _ => Recreate::Changed,
        },
        recreates_dependencies: args.always_recreate_deps,
        scale: create_flags.scale.iter().cloned().collect(),
        remove_orphans: create_flags.remove_orphans,
        timeout: args.timeout,
    }
}
