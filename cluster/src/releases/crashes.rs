//! Decides when a crash fails a release.
//!
//! Many programs crash until their database is up. So a crash counts only once the release's other services are ready, or crashing too.

use skep_common::duration::SECOND_NS;

use super::pass::Pass;
use crate::api::{ReleaseFailureKind, ReleaseStage, ServiceCheck, ServiceOutcome};
use crate::model::{Service, TaskState, UpdateState};

/// For how long a service without a health check may still refuse its clients after it has converged.
const WARM_UP_NS: i64 = 30 * SECOND_NS;

impl Pass<'_> {
    /// Notes when each service that is starting can be ready at the earliest. Nothing waits for a service that crashes.
    pub(super) fn observe_starts(&mut self) {
        for index in self.in_stage(ReleaseStage::Applied).into_iter().filter(|it| *it < self.plan.steps.len()) {
            let entry = self.entry(index);
            let tasks =
                || self.view().tasks_of_service(&entry.service_id).filter(|it| it.spec_version >= entry.spec_version);
            if !self.is_judged(index) || tasks().any(|task| task.has_failed()) {
                self.monitor.ready_at_ns.remove(&index);
                continue;
            }
            let shows_readiness = tasks().all(|task| task.has_health_check() || task.job_iteration.is_some());
            let warm_up_ns = if shows_readiness { 0 } else { WARM_UP_NS };
            self.monitor.ready_at_ns.insert(index, self.draft.now_ns().saturating_add(warm_up_ns));
        }
    }

    /// Turns the verdict on a crash into a failure if the crash counts, and otherwise into more waiting.
    pub(super) fn weigh_crash(&mut self, index: usize, service: &Service, mut check: ServiceCheck) -> ServiceCheck {
        let detail = check.detail.clone().unwrap_or_default();
        let is_paused = check.outcome() == ServiceOutcome::Failed && service.update_state() == UpdateState::Paused;
        let is_crash_loop =
            check.outcome() == ServiceOutcome::Stalled && detail.kind() == ReleaseFailureKind::TasksFailed;
        let task = self.view().tasks().get(detail.task_id.as_str()).filter(|_| is_paused || is_crash_loop);
        let Some(task) = task.cloned() else { return check };
        let others = Vec::from_iter(self.monitor.ready_at_ns.iter().filter(|(other, _)| **other != index));
        let is_other_starting = others.iter().any(|(other, _)| self.entry(**other).stage() == ReleaseStage::Applied);
        let ready_ns = others.iter().map(|(_, at_ns)| **at_ns).max().unwrap_or(0);
        // A task that has never started has not looked for another service.
        let has_started = task.has_started() && task.state() != TaskState::Rejected;
        let was_too_early = has_started && (is_other_starting || task.meta.created_at_ns < ready_ns);
        let remaining_ns = ready_ns.saturating_sub(self.draft.now_ns());
        let may_recover = if was_too_early && (is_other_starting || remaining_ns > 0) {
            self.monitor.wake_after(remaining_ns.max(SECOND_NS));
            true
        } else {
            // A crash loop tries again by itself.
            was_too_early && (is_crash_loop || self.resume(index, service))
        };
        check.set_outcome(if may_recover { ServiceOutcome::Working } else { ServiceOutcome::Failed });
        check
    }

    /// Lets a paused update try again. Returns whether it does.
    fn resume(&mut self, index: usize, service: &Service) -> bool {
        let resumed =
            self.validate(index, service.spec.clone()).ok().filter(|it| it.update_state() != UpdateState::Paused);
        resumed.map(|resumed| self.put_service(index, resumed)).is_some()
    }
}
