//! Decides when a release removes the services that its file no longer has.
//!
//! A service awaiting removal may hold a resource that the swarm cannot see, such as a database lock, and so block its replacement. The
//! deploy can only guess this from the replacement's behavior. It never removes a service early on that guess if the service is handing
//! over an HTTP route, or if the deploy is atomic.

use skep_common::duration::SECOND_NS;

use super::pass::Pass;
use crate::api::{ReleaseAction, ReleaseStage, ServiceCheck};
use crate::model::{Resources, Service, ServiceSpec, TaskState, constraints};

/// How long a changed service may keep crashing before the services to be pruned are removed early.
const CRASH_LOOP_NS: i64 = 30 * SECOND_NS;
/// How long a release without timeouts waits for a job or a stalled service while services are still waiting to be pruned.
const WAIT_MAX_NS: i64 = 600 * SECOND_NS;

impl Pass<'_> {
    pub(super) fn prune(&mut self) {
        for index in self.pending(ReleaseAction::Remove).collect::<Vec<_>>() {
            let goes_last = self.options.atomic
                || self.plan.route_moves.iter().any(|it| it.from_service_id == self.entry(index).service_id);
            let has_any_in_stage = |stage| {
                self.release.services.iter().filter(|it| it.stage() == stage).any(|it| match it.action() {
                    ReleaseAction::Remove => false,
                    ReleaseAction::Keep => goes_last,
                    ReleaseAction::Create | ReleaseAction::Update => true,
                })
            };
            let must_wait =
                has_any_in_stage(ReleaseStage::Waiting) || goes_last && has_any_in_stage(ReleaseStage::Applied);
            let has_failed = has_any_in_stage(ReleaseStage::Failed) || has_any_in_stage(ReleaseStage::Skipped);
            if !must_wait && has_failed {
                self.set_stage(index, ReleaseStage::Skipped, "it stays, because the release has failed".to_owned());
            } else if !self.draft.is_full()
                && (!must_wait
                    || self.suspects_lock && !has_failed && !goes_last
                    || self.may_block_placement(index, ReleaseStage::Applied))
            {
                self.remove_service(index, ReleaseStage::Done);
            }
        }
    }

    /// The limit on a service's time without progress.
    pub(super) fn progress_limit_ns(&self) -> i64 {
        match (self.options.progress_timeout_ns, self.options.timeout_ns) {
            (0, 0) if self.has_pending_removals => WAIT_MAX_NS,
            (limit_ns, _) => limit_ns,
        }
    }

    /// Records whether a service being deployed appears to be blocked by an external lock, such as a database lock, held by an old service
    /// that has not been pruned yet. The symptoms are repeated crashes, or a job that does not finish.
    pub(super) fn note_possible_lock(&mut self, service_index: usize, service: &Service, check: &ServiceCheck) {
        if !self.has_pending_removals || self.entry(service_index).action() == ReleaseAction::Keep {
            return;
        }
        let view = self.draft.view();
        let mut tasks = view.tasks_of_service(&service.id).filter(|task| !view.is_task_outdated(service, task));
        self.suspects_lock |= if service.spec.mode.is_job() {
            let since_ns =
                tasks.filter(|task| task.is_running_as_desired()).map(|task| task.status.running_at_ns).min();
            // Cap the duration by the monotonic elapsed time, in case the wall clock has jumped.
            let running_ns =
                since_ns.map(|time_ns| self.draft.now_ns().saturating_sub(time_ns).min(self.monitor.elapsed_ns).max(0));
            self.options.timeout_ns == 0
                && running_ns.is_some_and(|time_ns| self.monitor.has_reached(time_ns, WAIT_MAX_NS))
        } else {
            let limits = [self.options.progress_timeout_ns / 2, self.options.timeout_ns / 2];
            let limit_ns = limits.into_iter().filter(|time_ns| *time_ns > 0).fold(CRASH_LOOP_NS, i64::min);
            tasks.any(|task| matches!(task.state(), TaskState::Failed | TaskState::Complete))
                && self.monitor.has_stalled_for(check, limit_ns)
        };
    }

    /// Whether the obsolete service at `pruned_index` may be preventing another service's task from being scheduled, by reserving or
    /// occupying the node that the task needs. Only services in `deploy_stage` are considered.
    pub(super) fn may_block_placement(&self, pruned_index: usize, deploy_stage: ReleaseStage) -> bool {
        let Some(pruned_service) = self.service(pruned_index) else { return false };
        let has_reservations = |spec: &ServiceSpec| spec.task.resources.reservations != Resources::default();
        let has_affinity = |spec: &ServiceSpec| {
            let placement_constraints = constraints::parse_stored_constraints(&spec.task.placement.constraints);
            placement_constraints.iter().any(constraints::Constraint::is_service_constraint)
        };
        let unschedulable_tasks = self.view().unassigned_tasks().filter(|task| {
            task.state() == TaskState::Pending && !task.status.err.is_empty() && task.service_id != pruned_service.id
        });
        unschedulable_tasks.filter_map(|task| self.view().services().get(&task.service_id)).any(|service| {
            self.positions
                .get(service.name())
                .is_some_and(|service_index| self.entry(*service_index).stage() == deploy_stage)
                && (has_reservations(&pruned_service.spec) && has_reservations(&service.spec)
                    || has_affinity(&pruned_service.spec)
                    || has_affinity(&service.spec))
        })
    }
}
