//! Decides when a crash fails a release.
//!
//! Many programs crash until their database is up. So a crash counts only once the release's other services are ready, or crashing too.

use skep_cluster_api::{
    Release, ReleaseAction, ReleaseFailure, ReleaseFailureKind, ReleaseStage, ReleaseState, ServiceCheck,
    ServiceOutcome, StoreAction,
};
use skep_cluster_model::{Service, TaskState, UpdateState};
use skep_cluster_store::View;
use skep_cluster_store::releases::release_key;
use skep_common::duration::SECOND_NS;

use super::live_service;
use super::pass::Pass;
use crate::orchestrator::update::CRASH_WATCH_NS;

/// For how long a service without a health check may still refuse its clients after it has converged.
pub(super) const WARM_UP_NS: i64 = 30 * SECOND_NS;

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

/// Fails a release that has just succeeded, if a crash loop has since paused or rolled back one of its updates.
pub(crate) fn fail_after_late_crash(view: &View, release: &Release, now_ns: i64) -> Option<StoreAction> {
    if release.state() != ReleaseState::Succeeded || now_ns.saturating_sub(release.ended_at_ns) > 2 * CRASH_WATCH_NS {
        return None;
    }
    let (index, cause) = release.services.iter().enumerate().find_map(|(index, entry)| {
        let service = live_service(view, &entry.service_id).filter(|_| entry.action() == ReleaseAction::Update)?;
        let task = view.tasks().get(service.update_details()?.failed_task_id.as_deref()?)?;
        (task.spec_version == entry.spec_version).then_some((index, service.update_status.as_ref()?.message.clone()))
    })?;
    let mut release = release.clone();
    let entry = &mut release.services[index];
    (entry.stage, entry.message) = (ReleaseStage::Failed.into(), cause.clone());
    let (service, service_id, kind) = (entry.name.clone(), entry.service_id.clone(), ReleaseFailureKind::Paused.into());
    release.failure = Some(ReleaseFailure { service, service_id, kind, cause, ..ReleaseFailure::default() });
    super::history::end_release(&mut release, ReleaseState::Failed, now_ns);
    Some(view.put_record(&release_key(&release.stack, release.number), release))
}
