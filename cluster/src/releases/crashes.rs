//! Decides when a crash fails a release.
//!
//! Many programs crash until their database is up. So a crash counts only once the release's other services are ready, or crashing too.

use skep_common::duration::SECOND_NS;

use super::pass::Pass;
use crate::api::{ReleaseAction, ReleaseFailureKind, ReleaseStage, ServiceCheck, ServiceOutcome};
use crate::model::{Service, Task, TaskState, UpdateState};

/// How long after it is ready another service may still refuse its clients. One without a health check is ready once it runs.
const WARM_UP_NS: i64 = 30 * SECOND_NS;

impl Pass<'_> {
    /// Notes the time for each service that is starting, and has not crashed.
    pub(super) fn observe_starts(&mut self) {
        for index in 0..self.plan.steps.len() {
            if self.is_starting(index) {
                self.monitor.starting_at_ns.insert(index, self.draft.now_ns());
            }
        }
    }

    fn is_starting(&self, index: usize) -> bool {
        let entry = self.entry(index);
        let has_crashed = |task: &Task| task.spec_version >= entry.spec_version && task.has_failed();
        entry.stage() == ReleaseStage::Applied
            && (entry.action() != ReleaseAction::Keep || self.is_judged(index))
            && !self.view().tasks_of_service(&entry.service_id).any(|task| has_crashed(task))
    }

    /// Turns the verdict on a crash into a failure if the crash counts, and otherwise into more waiting.
    pub(super) fn weigh_crash(&mut self, index: usize, service: &Service, mut check: ServiceCheck) -> ServiceCheck {
        let detail = check.detail.clone().unwrap_or_default();
        let is_paused = check.outcome() == ServiceOutcome::Failed && service.update_state() == UpdateState::Paused;
        let is_crash_loop =
            check.outcome() == ServiceOutcome::Stalled && detail.kind() == ReleaseFailureKind::TasksFailed;
        let task = self.view().tasks().get(detail.task_id.as_str()).filter(|_| is_paused || is_crash_loop);
        let Some(task) = task.cloned() else { return check };
        let others = || self.monitor.starting_at_ns.iter().filter(|(other, _)| **other != index);
        // A task that has never started has not looked for another service.
        let others_ready_ns = others()
            .map(|(_, at_ns)| *at_ns)
            .max()
            .filter(|_| task.has_started() && task.state() != TaskState::Rejected);
        let outcome = match others_ready_ns {
            None => ServiceOutcome::Failed,
            Some(_) if others().any(|(other, _)| self.is_starting(*other)) => ServiceOutcome::Working,
            Some(ready_ns) if is_paused && task.meta.created_at_ns < ready_ns && self.resume(index, service) => {
                ServiceOutcome::Working
            }
            Some(ready_ns) if is_crash_loop && task.applied_at_ns() < ready_ns.saturating_add(WARM_UP_NS) => {
                ServiceOutcome::Stalled
            }
            Some(_) => ServiceOutcome::Failed,
        };
        check.set_outcome(outcome);
        check
    }

    /// Lets a paused update try again. Returns whether it does.
    fn resume(&mut self, index: usize, service: &Service) -> bool {
        let resumed =
            self.validate(index, service.spec.clone()).ok().filter(|it| it.update_state() != UpdateState::Paused);
        resumed.map(|resumed| self.put_service(index, resumed)).is_some()
    }
}
