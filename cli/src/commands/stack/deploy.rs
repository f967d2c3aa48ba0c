//! `stack deploy` and `stack rm`.

use std::path::Path;

use anyhow::{Context as _, Result, bail};
use skep_compose::Project;
use skep_engine::stacks::{self, DeployStack, Prepared, ResolveImage, StepNotice};
use skep_image::PullOptions;

use super::{load_stack_project, plan};
use crate::args::stack::{Deploy, DeployFlags, Remove};
use crate::commands::compose::project::print_warnings;
use crate::commands::service::converge;
use crate::context::{self, Node};
use crate::failure;
use crate::format::output;

/// Converts the flags to deploy options.
pub(super) fn deploy_options(flags: &DeployFlags, with_registry_auth: bool) -> Result<DeployStack> {
    Ok(DeployStack { resolve: ResolveImage::read(&flags.resolve_image)?, prune: flags.prune, with_registry_auth })
}

/// What to deploy: Compose files or a saved plan.
enum DeploySource {
    Files(Box<Project>),
    /// A saved plan and its check index.
    Plan(Box<Prepared>, String),
}

/// Prints a progress line; a closed pipe does not stop the operation.
fn print_progress(told: StepNotice) {
    output::print_line(told).ok();
}

/// `stack deploy`
pub(super) fn deploy_stack(node: &Node, args: &Deploy) -> Result<i32> {
    stacks::check_name(&args.stack)?;
    if !args.plan && args.format != plan::PRETTY {
        bail!("--format requires --plan");
    }
    let how = deploy_options(&args.deploy, args.with_registry_auth)?;
    let source = match &args.apply {
        Some(file) => load_saved_plan(file, args)?,
        None => DeploySource::Files(Box::new(load_stack_project(&args.deploy.files, &args.stack)?)),
    };
    context::block_on(async {
        let swarm = node.engine().swarm().await?;
        let registries = PullOptions::for_environment(&context::registry_environment())?;
        let (prepared, index) = match source {
            DeploySource::Files(project) => {
                (swarm.prepare_stack(&project, how, &registries).await?, args.check_index.clone())
            }
            DeploySource::Plan(prepared, index) => (*prepared, Some(index)),
        };
        let plan = swarm.plan_stack(&prepared).await?;
        if let Some(index) = index.filter(|index| *index != plan.index) {
            bail!(
                "the plan with the index {index} no longer holds: the stack, its files, its images or what --prune \
                 removes have changed, and the index is {} now. Run `skep stack plan` again",
                plan.index
            );
        }
        if args.plan {
            return plan::print_plan(&plan, &args.format);
        }
        print_warnings(&plan.warnings);
        let deployed = swarm.deploy_stack(plan, how, &registries, &mut print_progress).await?;
        print_warnings(&deployed.warnings);
        if !args.detach || args.fail_on_rollback {
            let awaited = [deployed.services.clone(), swarm.unsettled_services(&deployed.unchanged).await?].concat();
            match args.fail_on_rollback {
                true => converge::wait_and_fail_on_rollback(&swarm, &awaited, &deployed.services, args.quiet).await?,
                false => converge::wait_for_services(&swarm, &awaited, args.quiet).await?,
            }
        }
        Ok(0)
    })
}

/// Loads a plan saved by `stack plan --out`.
fn load_saved_plan(file: &Path, args: &Deploy) -> Result<DeploySource> {
    let DeployFlags { files, prune, resolve_image } = &args.deploy;
    let is_described = !files.compose_file.is_empty() || !files.env_file.is_empty() || !files.profile.is_empty();
    if is_described || *prune || resolve_image != "always" || args.check_index.is_some() {
        bail!(
            "--apply deploys the plan as saved: pass Compose files and deploy options to `skep stack plan --out` \
               instead"
        );
    }
    let read = || -> Result<_> { Ok(Prepared::read(&std::fs::read_to_string(file)?)?) };
    let (prepared, index) = read().with_context(|| format!("cannot apply {}", file.display()))?;
    if prepared.stack() != args.stack {
        bail!("{} is a plan for the stack {}, not for {}", file.display(), prepared.stack(), args.stack);
    }
    Ok(DeploySource::Plan(Box::new(prepared), index))
}

/// `stack rm`
pub(super) fn remove_stacks(node: &Node, args: &Remove) -> Result<i32> {
    let mut code = 0;
    context::block_on(async {
        let swarm = node.engine().swarm().await?;
        for stack in &args.stacks {
            stacks::check_name(stack)?;
            let removed = swarm.remove_stack(stack, &mut print_progress).await?;
            if removed.count == 0 {
                eprintln!("Nothing found in stack: {stack}");
            }
            for error in removed.failures {
                eprintln!("{}", failure::to_printable_failure(&error.into()).message);
                code = 1;
            }
            if !args.detach {
                swarm.wait_for_tasks_to_stop(&removed.services).await?;
            }
        }
        Ok(code)
    })
}
