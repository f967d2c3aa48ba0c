//! Decides when a release removes the services that its file no longer has.

use skep_cluster_api::{ReleaseAction, ReleaseStage};
use skep_common::duration::SECOND_NS;

use super::pass::Pass;

/// How long a release without timeouts waits for a stalled service while services are still waiting to be pruned.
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
            let must_wait = !self.has_successor(index)
                && (has_any_in_stage(ReleaseStage::Waiting) || goes_last && has_any_in_stage(ReleaseStage::Applied));
            let has_failed = has_any_in_stage(ReleaseStage::Failed) || has_any_in_stage(ReleaseStage::Skipped);
            if !must_wait && has_failed {
                self.set_stage(index, ReleaseStage::Skipped, "it stays, because the release has failed".to_owned());
            } else if !must_wait && !self.draft.is_full() && !self.hold_for_runs(index, &[]) {
                self.remove_service(index, ReleaseStage::Done);
            }
        }
    }

    /// Whether a service that the release has just created writes to the files of one that it removes. That must then go at once.
    fn has_successor(&self, index: usize) -> bool {
        let is_new = |it: &usize| self.entry(*it).action() == ReleaseAction::Create;
        let mut successors =
            self.in_stage(ReleaseStage::Applied).into_iter().filter(is_new).filter_map(|it| self.service(it));
        self.service(index)
            .is_some_and(|old| successors.any(|new| self.view().find_contested_mount(&old, &new).is_some()))
    }

    /// The limit on a service's time without progress.
    pub(super) fn progress_limit_ns(&self) -> i64 {
        match (self.options.progress_timeout_ns, self.options.timeout_ns) {
            (0, 0) if self.has_pending_removals => WAIT_MAX_NS,
            (limit_ns, _) => limit_ns,
        }
    }
}
