//! Sorts the per-service steps of a stack deploy by their dependencies, and checks each step's start conditions against the service
//! versions being deployed.

use std::collections::{BTreeMap, BTreeSet};

use skep_cluster_api::{ReleaseAction, ReleaseFailureKind, ReleaseService, ReleaseStage, ReleaseStep};
use skep_cluster_model::{Dependency, DependencyCondition, Phase};
use skep_cluster_store::View;

use super::live_service;
use super::pass::Pass;
use crate::orchestrator::conditions::{ANY_VERSION, Condition, check_dependency};

type Step = (ReleaseService, ReleaseStep);

/// Sorts the per-service steps of a stack deploy so that dependencies come first. Before sorting, makes each cron service depend on the
/// deployed jobs that use the same image. `resulting_view` is the swarm state after all steps.
pub(super) fn order_steps(mut steps: Vec<Step>, resulting_view: &View) -> Vec<Step> {
    add_cron_conditions(&mut steps, resulting_view);
    let index_by_name: BTreeMap<String, usize> = steps.iter().map(|(entry, _)| entry.name.clone()).zip(0..).collect();
    let (mut sorted_indexes, mut visited_steps) = (Vec::new(), BTreeSet::new());
    let mut stack: Vec<_> = (0..steps.len()).rev().map(|index| (index, false)).collect();
    while let Some((index, is_expanded)) = stack.pop() {
        if is_expanded {
            sorted_indexes.push(index);
        } else if visited_steps.insert(index) {
            stack.push((index, true));
            stack.extend(
                steps[index]
                    .1
                    .conditions
                    .iter()
                    .filter_map(|dependency| Some((*index_by_name.get(&dependency.service)?, false))),
            );
        }
    }
    sorted_indexes.into_iter().map(|index| std::mem::take(&mut steps[index])).collect()
}

/// Makes a cron service wait for a job of this release that has the same image, since it needs the same schema. A cron service that has
/// dependents does not wait, because that could create a cycle.
fn add_cron_conditions(steps: &mut [Step], resulting_view: &View) {
    let awaited_services: BTreeSet<String> =
        steps.iter().flat_map(|it| &it.1.conditions).map(|it| it.service.clone()).collect();
    let mut job_conditions = BTreeMap::<String, Vec<Dependency>>::new();
    for (entry, _) in steps.iter() {
        let Some(job) = live_service(resulting_view, &entry.service_id).filter(|it| it.is_one_time_job()) else {
            continue;
        };
        // Also wait for a job that this deploy does not change if it is still running, as an earlier, superseded deploy may have started
        // it.
        if entry.action() != ReleaseAction::Keep || resulting_view.has_job_run_in_progress(&job) {
            let completion_dependency =
                Dependency { service: entry.name.clone(), condition: DependencyCondition::Completed.into() };
            job_conditions.entry(entry.image.clone()).or_default().push(completion_dependency);
        }
    }
    for (entry, step) in steps.iter_mut().filter(|(entry, _)| !awaited_services.contains(&entry.name)) {
        if live_service(resulting_view, &entry.service_id).is_some_and(|service| service.spec.schedule.is_some()) {
            step.conditions.extend(job_conditions.get(&entry.image).into_iter().flatten().cloned());
        }
    }
}

impl Pass<'_> {
    /// Evaluates the dependency conditions of one step of the release. A failed condition takes precedence over one that is not met yet.
    pub(super) fn check_conditions(&self, service_index: usize) -> Condition {
        let mut overall_status = Condition::Met;
        for dependency in self.plan.steps[service_index].conditions.iter().filter(|_| !self.skips_jobs()) {
            match self.check_condition(service_index, dependency) {
                failed_condition @ Condition::Failed(_) => return failed_condition,
                other if matches!(overall_status, Condition::Met) => overall_status = other,
                _ => {}
            }
        }
        overall_status
    }

    fn check_condition(&self, index: usize, dependency: &Dependency) -> Condition {
        let name = &dependency.service;
        // A running service that this deploy leaves unchanged waits only for those of its dependencies that are being changed. It has
        // nothing to apply, but waiting makes its own dependents wait for those changes too.
        let is_running_unchanged = self.entry(index).action() == ReleaseAction::Keep && self.is_admitted(index);
        let position = self
            .positions
            .get(name)
            .filter(|dependency_index| self.entry(**dependency_index).action() != ReleaseAction::Remove);
        let Some(&position) = position else {
            return if is_running_unchanged {
                Condition::Met
            } else {
                check_dependency(self.view(), dependency, ANY_VERSION)
            };
        };
        let dependency_entry = self.entry(position);
        let has_failed = dependency_entry.stage() == ReleaseStage::Failed;
        let dependency_failed = || Condition::Failed(format!("its dependency {name} has failed"));
        match dependency_entry.stage() {
            ReleaseStage::Waiting => return Condition::Waiting(wait_reason(dependency)),
            ReleaseStage::Skipped => return Condition::Failed(format!("its dependency {name} was skipped")),
            _ if has_failed && !may_still_meet_conditions(dependency_entry.failure_kind()) => {
                return dependency_failed();
            }
            _ if is_running_unchanged && !self.is_changing(position) => return Condition::Met,
            _ => {}
        }
        // New services and jobs may start while a dependency is in its canary stage, because evaluating the canary may require them.
        let accepts_canary = dependency_entry.stage() == ReleaseStage::Canary
            && (!self.is_admitted(index) || self.service(index).is_some_and(|service| service.spec.mode.is_job()));
        let min_version =
            if self.is_changing(position) && !accepts_canary { dependency_entry.spec_version } else { ANY_VERSION };
        match check_dependency(self.view(), dependency, min_version) {
            Condition::Waiting(_) if has_failed => dependency_failed(),
            // The release may still let it try again.
            Condition::Failed(_) if dependency_entry.stage() == ReleaseStage::Applied => {
                Condition::Waiting(wait_reason(dependency))
            }
            condition_status => condition_status,
        }
    }

    /// Whether this release changes the service, or an earlier change is still unfinished.
    fn is_changing(&self, service_index: usize) -> bool {
        let service_entry = self.entry(service_index);
        let is_service_unfinished = || {
            self.service(service_index).is_some_and(|service| {
                let mut desired = self.view().tasks_of_service(&service.id).filter(|task| task.is_desired_to_run());
                service.is_one_time_job()
                    || service.phase() != Phase::Idle
                    || desired.any(|task| self.view().is_task_outdated(&service, task))
            })
        };
        service_entry.action() != ReleaseAction::Keep
            || service_entry.stage() != ReleaseStage::Done && is_service_unfinished()
    }
}

/// Whether a service whose deploy failed with `kind` can still satisfy the start conditions of the services that depend on it. After these
/// kinds of failure the service keeps its new spec, so it may have started or even be healthy.
fn may_still_meet_conditions(kind: ReleaseFailureKind) -> bool {
    use ReleaseFailureKind::{JobFailed, Paused, RouteRefused, TasksFailed};
    matches!(kind, RouteRefused | JobFailed | TasksFailed | Paused)
}

fn wait_reason(dependency: &Dependency) -> String {
    let awaited_action = match dependency.condition() {
        DependencyCondition::Started => "start",
        DependencyCondition::Healthy => "be healthy",
        DependencyCondition::Completed => "complete",
    };
    format!("waits for service {} to {awaited_action}", dependency.service)
}
