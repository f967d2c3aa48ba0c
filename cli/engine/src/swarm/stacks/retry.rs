//! Adds the services to a plan that match their file but have failed, so that deploying the same file tries again.

use std::collections::BTreeMap;

use skep_cluster_api::{CheckServicesRequest, ReleaseFailureKind, ServiceOutcome};

use super::order::sort_plan_steps;
use super::plan::{Action, Kind, Plan, StepRequest, is_job, new_step};
use crate::client::Swarm;
use crate::error::Result;

impl Swarm {
    /// Adds steps that retry failed services. A rolled-back update needs no such step, because its service differs from the Compose file
    /// again.
    pub(super) async fn plan_retries(&self, plan: &mut Plan) -> Result<()> {
        let (mut names_by_id, has_changes) =
            (BTreeMap::new(), plan.steps.iter().any(|step| step.kind == Kind::Service));
        for (name, request) in &plan.dormant {
            // A cron job's next run is its retry. Beside other changes only jobs are retried, so that a broken service undoes no hotfix.
            if let StepRequest::Service(_, Some(service)) = request
                && service.spec.schedule.is_none()
                && (!has_changes || is_job(&service.spec))
            {
                names_by_id.insert(service.id.clone(), name.clone());
            }
        }
        if names_by_id.is_empty() {
            return Ok(());
        }
        let request = CheckServicesRequest { service_ids: names_by_id.keys().cloned().collect(), ..Default::default() };
        let service_checks = self.client().check_services(request).await?.checks;
        for service_check in
            service_checks.into_iter().filter(|service_check| service_check.outcome() == ServiceOutcome::Failed)
        {
            let (Some(name), Some(failure)) = (names_by_id.get(&service_check.service_id), service_check.detail) else {
                continue;
            };
            if failure.kind() != ReleaseFailureKind::RolledBack && failure.kind() != ReleaseFailureKind::RouteRefused {
                plan.retry(name, &failure.cause);
            }
        }
        sort_plan_steps(plan);
        Ok(())
    }
}

impl Plan {
    fn retry(&mut self, name: &str, cause: &str) {
        let Some(StepRequest::Service(mut spec, Some(service))) = self.dormant.remove(name) else { return };
        // A job needs no forced update, because any update runs it again.
        let force_update = spec.task_template.force_update.wrapping_add(u64::from(!is_job(&spec)));
        spec.task_template.force_update = force_update;
        self.changed.entry(service.id.clone()).or_insert_with(|| service.spec.clone()).task_template.force_update =
            force_update;
        self.unchanged.retain(|other| other != name);
        self.warnings.push(format!("{name} is deployed again: {cause}"));
        let request = StepRequest::Service(spec, Some(service));
        self.steps.push(new_step(Kind::Service, name.to_owned(), Action::Update, request));
    }
}
