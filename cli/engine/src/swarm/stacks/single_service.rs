//! Dry run of a change to a single service, as a plan with one step.

use skep_image::{PullError, PullOptions};

use super::plan::{self, Plan};
use crate::client::Swarm;
use crate::error::Result;
use crate::swarm::services::compare::Comparison;
use crate::swarm::services::edit::Edit;
use crate::swarm::services::image::Pinning;

impl Swarm {
    /// Plans [`Swarm::edit_service`]. Queries a registry, but changes nothing.
    ///
    /// # Errors
    /// As `edit_service`; a rejection by the managers is recorded in the plan.
    pub async fn plan_edit(
        &self,
        name: &str,
        service_edit: &Edit,
        load_pull_options: impl Fn() -> Result<PullOptions, PullError>,
        digest_pinning: Pinning,
    ) -> Result<Plan> {
        let (service_id, spec_comparison, warnings) =
            self.preview_service_edit(name, service_edit, load_pull_options, digest_pinning).await?;
        self.plan_single_service_change(service_id, spec_comparison, warnings).await
    }

    /// Plans a service's rollback to its previous specification.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`], or [`crate::ErrorKind::BadArgument`] if the service was never updated.
    pub async fn plan_roll_back(&self, name: &str) -> Result<Plan> {
        let (id, spec_comparison, warnings) = self.preview_service_rollback(name).await?;
        self.plan_single_service_change(id, spec_comparison, warnings).await
    }

    async fn plan_single_service_change(
        &self,
        service_id: String,
        spec_comparison: Comparison,
        warnings: Vec<String>,
    ) -> Result<Plan> {
        let stored = self.find_service(&service_id).await?;
        let mut plan = plan::single_service_plan(service_id, spec_comparison, warnings);
        plan.set_replaced_tasks(self.tasks_replaced_by(&plan.changed).await?);
        self.dry_run_plan(&mut plan, &[stored]).await?;
        Ok(plan)
    }
}
