//! `service update`, `service rollback`, `service promote` and `service abort`.

use anyhow::{Result, bail};
use skep_engine::swarm::services::Step;
use skep_engine::swarm::services::image::Pinning;

use super::{converge, edit, image_pinning_options};
use crate::args::service::Rollback;
use crate::args::update::Update;
use crate::commands::stack::plan;
use crate::context::{self, Node};
use crate::format::output;

/// Implements `skep service update`.
pub(crate) fn update_service(node: &Node, args: &Update) -> Result<i32> {
    context::block_on(async {
        let swarm = node.engine().swarm().await?;
        let load_pull_options = context::pull_options;
        let with_previous_auth = args.registry_auth_from == "previous-spec";
        let digest_pinning = Pinning { with_previous_auth, ..image_pinning_options(&args.common) };
        let service_edit = edit::service_edit_from_flags(args)?;
        if !args.dry_run && args.format != plan::PRETTY {
            bail!("--format requires --dry-run");
        }
        if args.dry_run {
            let update_plan = match args.roll_back {
                true => swarm.plan_roll_back(&args.service).await?,
                false => swarm.plan_edit(&args.service, &service_edit, load_pull_options, digest_pinning).await?,
            };
            return plan::print_plan(&update_plan, &args.format);
        }
        let changed_service = match args.roll_back {
            true => swarm.step_service(&args.service, Step::RollBack).await?,
            false => swarm.edit_service(&args.service, &service_edit, load_pull_options, digest_pinning).await?,
        };
        for warning in &changed_service.warnings {
            eprintln!("{warning}");
        }
        output::print_line(&args.service)?;
        let options = converge::WaitOptions::new(
            args.common.quiet,
            args.fail_on_rollback && !args.roll_back,
            &args.common.limits,
        );
        let ids = [changed_service.id];
        converge::wait_unless_detached(&swarm, &ids, args.common.detach, options).await?;
        converge::warn_of_volumes(&swarm, &ids, &changed_service.warnings).await;
        Ok(0)
    })
}

/// Implements `skep service rollback`, `skep service promote` and `skep service abort`.
pub(crate) fn apply_rollout_step(node: &Node, args: &Rollback, rollout_step: Step) -> Result<i32> {
    context::block_on(async {
        let swarm = node.engine().swarm().await?;
        let changed_service = swarm.step_service(&args.service, rollout_step).await?;
        changed_service.warnings.iter().for_each(|warning| eprintln!("WARNING: {warning}"));
        output::print_line(&args.service)?;
        let options = converge::WaitOptions::new(args.quiet, matches!(rollout_step, Step::Promote), &args.limits);
        let ids = [changed_service.id];
        converge::wait_unless_detached(&swarm, &ids, args.detach, options).await?;
        converge::warn_of_volumes(&swarm, &ids, &changed_service.warnings).await;
        Ok(0)
    })
}
