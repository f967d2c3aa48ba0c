//! `service create`.

use anyhow::Result;
use skep_engine::swarm::services;

use super::{converge, image_pinning_options, spec};
use crate::args::service::Create;
use crate::context::{self, Node};
use crate::format::output;

/// Implements `skep service create`.
pub(crate) fn create_service(node: &Node, args: Create) -> Result<i32> {
    let request = services::ValidatedSpec::new(&spec::service_spec_from_flags(&args)?)?;
    context::block_on(async {
        let swarm = node.engine().swarm().await?;
        let registry_options = context::pull_options()?;
        let created_service =
            swarm.create_validated_service(request, &registry_options, image_pinning_options(&args.common)).await?;
        for warning in created_service.warnings.iter().flatten() {
            eprintln!("{warning}");
        }
        output::print_line(&created_service.id)?;
        let options = converge::WaitOptions::new(args.common.quiet, false, &args.common.limits);
        let ids = [created_service.id];
        converge::wait_unless_detached(&swarm, &ids, args.common.detach, options).await?;
        converge::warn_of_volumes(&swarm, &ids, &created_service.warnings.unwrap_or_default()).await;
        Ok(0)
    })
}
