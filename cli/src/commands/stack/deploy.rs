//! `stack deploy`, and the parts that `stack rollback` shares with it.

use std::path::Path;

use anyhow::{Context as _, Result, bail};
use nix::unistd::getuid;
use skep_compose::Project;
use skep_engine::ErrorKind;
use skep_engine::swarm::Swarm;
use skep_engine::swarm::stacks::{
    self, DeployStack, Plan, Prepared, ReleaseOptions, ResolveImage, StartedRelease, StepNotice,
};
use skep_image::PullOptions;

use super::{build, load_stack_project, plan, refused, wait};
use crate::args::stack::{Deploy, DeployFlags};
use crate::commands::compose::project::print_warnings;
use crate::commands::service::converge::{self, WaitOptions};
use crate::context::{self, Node};
use crate::format::output;
use crate::remote;

/// The maximum number of planning attempts if the stack keeps changing before its release starts.
const PLAN_ATTEMPTS_MAX: usize = 5;

/// Converts the flags to deploy options.
pub(super) fn deploy_options(flags: &DeployFlags, with_registry_auth: bool) -> Result<DeployStack> {
    Ok(DeployStack {
        resolve: ResolveImage::read(&flags.resolve_image)?,
        prune: flags.prune,
        with_registry_auth,
        is_strict: true,
    })
}

/// What to deploy: Compose files or a saved plan.
enum DeploySource {
    Files(Box<Project>),
    /// A saved deployment plan, and the hash that detects whether the stack has changed since planning.
    Plan(Box<Prepared>, String),
}

/// Prints a progress line; a closed pipe does not stop the operation.
pub(super) fn print_progress(notice: StepNotice) {
    output::print_line(notice).ok();
}

/// Implements `skep stack deploy`.
pub(super) fn deploy_stack(node: &Node, args: &Deploy) -> Result<i32> {
    stacks::check_name(&args.stack)?;
    let mut has_started = false;
    let result = plan_and_release(node, args, &mut has_started);
    if !args.plan && !has_started {
        refused::record(node, &args.stack, true);
    }
    result
}

fn plan_and_release(node: &Node, args: &Deploy, has_started: &mut bool) -> Result<i32> {
    if !args.plan && args.format != plan::PRETTY {
        bail!("--format requires --plan");
    }
    let settings = deploy_options(&args.deploy, args.with_registry_auth)?;
    let deploy_source = match &args.apply {
        Some(file) => load_saved_plan(file, args)?,
        None => DeploySource::Files(Box::new(load_stack_project(&args.deploy.files, &args.stack)?)),
    };
    // `built_images` is a guard that prevents the newly built images from being pruned. Keep it alive until the stack release exists, which
    // then protects the images itself.
    let built_images = match &deploy_source {
        DeploySource::Files(project) if args.build => Some(build::build_images(node, project, args.quiet)?),
        _ => None,
    };
    let images = built_images.as_ref().map(|built_images| built_images.images.clone()).unwrap_or_default();
    let mut wait_options = WaitOptions::new(args.quiet, args.fail_on_rollback, &args.limits);
    // Nobody waits for a detached release, so its services may wait for a node for as long as it takes.
    wait_options.progress_timeout.take_if(|_| args.detach && args.limits.progress_timeout.is_none());
    let options = ReleaseOptions { atomic: args.atomic, ..release_options(args.message.as_deref(), wait_options) };
    let pull_options = context::registry_options()?;
    context::block_on(async {
        let swarm = node.engine().swarm().await?;
        let (prepared_stack, plan_hash) = match deploy_source {
            DeploySource::Files(project) => {
                (swarm.prepare_stack(&project, settings, &pull_options, &images).await?, args.check_index.clone())
            }
            DeploySource::Plan(prepared_stack, plan_hash) => (*prepared_stack, Some(plan_hash)),
        };
        let make_plan = async || check_index(swarm.plan_stack(&prepared_stack).await?, plan_hash.as_deref());
        let first_plan = make_plan().await?;
        if args.plan {
            return plan::print_plan(&first_plan, &args.format);
        }
        let plan_warnings = first_plan.warnings.clone();
        let started_release = start_release(&swarm, first_plan, make_plan, settings, &options, &pull_options).await?;
        *has_started = true;
        refused::record(node, &args.stack, false);
        if args.detach {
            wait::warn_of_blocked_services(&started_release.release);
        } else {
            wait::wait_for_release(&swarm, &started_release, wait_options).await?;
        }
        converge::warn_of_volumes(&swarm, &started_release.deployed.services, &plan_warnings).await;
        Ok(0)
    })
}

fn check_index(plan: Plan, expected_plan_index: Option<&str>) -> Result<Plan> {
    if let Some(expected_plan_index) =
        expected_plan_index.filter(|expected_plan_index| *expected_plan_index != plan.index)
    {
        bail!(
            "the plan with the index {expected_plan_index} no longer holds: the stack, its files, its images or what --prune \
             removes have changed, and the index is {} now. Run `skep stack plan` again",
            plan.index
        );
    }
    Ok(plan)
}

pub(super) fn release_options(message: Option<&str>, wait_options: WaitOptions) -> ReleaseOptions {
    let sudo_user = std::env::var("SUDO_USER").ok().filter(|name| !name.is_empty());
    let current_user = if getuid().is_root() { "root".to_owned() } else { getuid().to_string() };
    ReleaseOptions {
        message: message.unwrap_or_default().to_owned(),
        account: sudo_user.unwrap_or(current_user),
        timeout_ns: wait_options.timeout_ns(),
        progress_timeout_ns: wait_options.progress_timeout_ns(),
        ..ReleaseOptions::default()
    }
}

/// Starts the stack release and prints its steps. If an earlier release has changed the stack since `deploy_plan` was computed, it calls `replan`
/// and tries again.
pub(super) async fn start_release(
    swarm: &Swarm,
    mut deploy_plan: Plan,
    replan: impl AsyncFn() -> Result<Plan>,
    settings: DeployStack,
    options: &ReleaseOptions,
    pull_options: &PullOptions,
) -> Result<StartedRelease> {
    let (mut attempt, mut printed_warnings) = (0, Vec::new());
    loop {
        attempt += 1;
        deploy_plan.warnings.retain(|warning| !printed_warnings.contains(warning));
        print_warnings(&deploy_plan.warnings);
        printed_warnings.append(&mut deploy_plan.warnings);
        match swarm.release_stack(deploy_plan, settings, options, pull_options, &mut print_progress).await {
            Err(error) if error.kind() == ErrorKind::OutOfSequence && attempt < PLAN_ATTEMPTS_MAX => {
                deploy_plan = replan().await?
            }
            started_release => {
                return Ok(
                    started_release.inspect(|started_release| print_warnings(&started_release.deployed.warnings))?
                );
            }
        }
    }
}

/// Loads a plan saved by `stack plan --out`.
fn load_saved_plan(file: &Path, args: &Deploy) -> Result<DeploySource> {
    let DeployFlags { files, prune, resolve_image } = &args.deploy;
    let has_compose_flags = !files.compose_file.is_empty() || !files.env_file.is_empty() || !files.profile.is_empty();
    if has_compose_flags || *prune || resolve_image != "always" || args.check_index.is_some() {
        bail!(
            "--apply deploys the plan as saved: pass Compose files and deploy options to `skep stack plan --out` \
               instead"
        );
    }
    let read_plan_file = || -> Result<_> { Ok(Prepared::read(&remote::read_text(file)?)?) };
    let (prepared_stack, plan_hash) = read_plan_file().with_context(|| format!("cannot apply {}", file.display()))?;
    if prepared_stack.stack() != args.stack {
        bail!("{} is a plan for the stack {}, not for {}", file.display(), prepared_stack.stack(), args.stack);
    }
    Ok(DeploySource::Plan(Box::new(prepared_stack), plan_hash))
}
