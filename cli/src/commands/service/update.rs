//! `service update`, `service rollback`, `service promote` and `service abort`.

use anyhow::{Result, bail};
use skep_engine::services::Step;
use skep_engine::services::image::Pinning;
use skep_image::PullOptions;

use super::{converge, edit, image_pinning_options};
use crate::args::service::Rollback;
use crate::args::update::Update;
use crate::commands::stack::plan;
use crate::context::{self, Node};
use crate::format::output;

/// `service update`
pub(crate) fn update_service(node: &Node, args: &Update) -> Result<i32> {
    context::block_on(async {
        let swarm = node.engine().swarm().await?;
        let registries = || PullOptions::for_environment(&context::registry_environment());
        let with_previous_auth = args.registry_auth_from == "previous-spec";
        let pinning = Pinning { with_previous_auth, ..image_pinning_options(&args.common) };
        let edit = edit::service_edit_from_flags(args)?;
        if !args.dry_run && args.format != plan::PRETTY {
            bail!("--format requires --dry-run");
        }
        if args.dry_run {
            let plan = match args.roll_back {
                true => swarm.plan_roll_back(&args.service).await?,
                false => swarm.plan_edit(&args.service, &edit, registries, pinning).await?,
            };
            return plan::print_plan(&plan, &args.format);
        }
        let changed = match args.roll_back {
            true => swarm.step_service(&args.service, Step::RollBack).await?,
            false => swarm.edit_service(&args.service, &edit, registries, pinning).await?,
        };
        for warning in &changed.warnings {
            eprintln!("{warning}");
        }
        output::print_line(&args.service)?;
        if args.fail_on_rollback {
            let updated = [changed.id];
            converge::wait_and_fail_on_rollback(&swarm, &updated, &updated, args.common.quiet).await?;
        } else if !args.common.detach {
            converge::wait_for_convergence(&swarm, &changed.id, args.common.quiet).await?;
        }
        Ok(0)
    })
}

/// `service rollback`, `service promote` and `service abort`
pub(crate) fn apply_rollout_step(node: &Node, args: &Rollback, step: Step) -> Result<i32> {
    context::block_on(async {
        let swarm = node.engine().swarm().await?;
        let changed = swarm.step_service(&args.service, step).await?;
        changed.warnings.iter().for_each(|warning| eprintln!("WARNING: {warning}"));
        output::print_line(&args.service)?;
        if !args.detach {
            converge::wait_for_convergence(&swarm, &changed.id, args.quiet).await?;
        }
        Ok(0)
    })
}
