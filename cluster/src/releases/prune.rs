//! Decides when a release removes the services that its file no longer has.
//!
//! A service that is to be pruned may hold something that the swarm cannot see, such as a lock in a database. The release can only guess
//! this, so it never removes a service on that suspicion if the service hands over a route or the release is atomic.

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

    /// Records whether an unfinished service behaves as if a service awaiting pruning held a lock that it needs. The signs are repeated
    /// crashes, or a job that does not end.
    pub(super) fn note_possible_lock(&mut self, index: usize, service: &Service, check: &ServiceCheck) {
        if !self.has_pending_removals || self.entry(index).action() == ReleaseAction::Keep {
            return;
        }
        let view = self.draft.view();
        let mut tasks = view.tasks_of_service(&service.id).filter(|task| !view.is_task_outdated(service, task));
        self.suspects_lock |= if service.spec.mode.is_job() {
            let since_ns =
                tasks.filter(|task| task.is_running_as_desired()).map(|task| task.status.running_at_ns).min();
            // Cap the duration by the monotonic elapsed time, in case the wall clock has jumped.
            let running_ns =
                since_ns.map(|it| self.draft.now_ns().saturating_sub(it).min(self.monitor.elapsed_ns).max(0));
            self.options.timeout_ns == 0 && running_ns.is_some_and(|it| self.monitor.has_reached(it, WAIT_MAX_NS))
        } else {
            let limits = [self.options.progress_timeout_ns / 2, self.options.timeout_ns / 2];
            let limit_ns = limits.into_iter().filter(|it| *it > 0).fold(CRASH_LOOP_NS, i64::min);
            tasks.any(|task| matches!(task.state(), TaskState::Failed | TaskState::Complete))
                && self.monitor.has_stalled_for(check, limit_ns)
        };
    }

    /// Whether a service in `stage` has an unscheduled task, possibly because the service at `index` reserves or occupies the node that the
    /// task needs.
    pub(super) fn may_block_placement(&self, index: usize, stage: ReleaseStage) -> bool {
        let Some(pruned_service) = self.service(index) else { return false };
        let has_reservations = |spec: &ServiceSpec| spec.task.resources.reservations != Resources::default();
        let has_affinity = |spec: &ServiceSpec| {
            let placement_constraints = constraints::parse_stored_constraints(&spec.task.placement.constraints);
            placement_constraints.iter().any(constraints::Constraint::is_service_constraint)
        };
        let unschedulable_tasks = self.view().unassigned_tasks().filter(|task| {
            task.state() == TaskState::Pending && !task.status.err.is_empty() && task.service_id != pruned_service.id
        });
        unschedulable_tasks.filter_map(|task| self.view().services().get(&task.service_id)).any(|service| {
            self.positions.get(service.name()).is_some_and(|it| self.entry(*it).stage() == stage)
                && (has_reservations(&pruned_service.spec) && has_reservations(&service.spec)
                    || has_affinity(&pruned_service.spec)
                    || has_affinity(&service.spec))
        })
    }
}
