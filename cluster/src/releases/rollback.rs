//! Returns a failed atomic release to its baseline. No job runs, no condition is awaited, and no volume is touched.

use std::collections::BTreeMap;

use skep_common::duration::SECOND_NS;

use super::baseline::{saved_service, service_named, was_changed_by_hand, with_volumes_of};
use super::handover::must_go_first;
use super::pass::Pass;
use super::stages::REMOVED_BY_HAND;
use super::{history, specs};
use crate::api::{
    ReleaseAction, ReleaseBaseline, ReleaseBaselineService, ReleaseBlob, ReleaseFailure, ReleaseService, ReleaseStage,
    ReleaseState, ServiceOutcome,
};
use crate::error::Error;
use crate::model::{Service, UpdateState, UpdateStatus};

/// A new service that has failed stays this long, so that a waiting client can read its log.
const LOG_GRACE_NS: i64 = 3 * SECOND_NS;
/// The release's limits may be too short for a rollback, or absent.
const PROGRESS_TIMEOUT_MIN_NS: i64 = 60 * SECOND_NS;
const TIMEOUT_MIN_NS: i64 = 600 * SECOND_NS;
/// The spec version of a reverting service whose old spec has yet to be written.
const UNWRITTEN: u64 = 0;

impl Pass<'_> {
    fn baseline(&self) -> Result<ReleaseBaseline, Error> {
        history::read_message(self.view(), &history::baseline_key(&self.release.stack))
    }

    /// Marks the services that differ from the baseline. The next pass changes them.
    pub(super) fn begin_rollback(&mut self) -> Result<(), Error> {
        let baseline = self.baseline()?;
        self.release.set_state(ReleaseState::RollingBack);
        history::skip_waiting_steps(&mut self.release);
        let blobs = self.blobs_to_restore(&baseline);
        for saved in &baseline.services {
            let current = service_named(self.view(), &saved.name).cloned();
            let entry = self.positions.get(&saved.name).map(|index| self.entry(*index));
            let was_written =
                entry.is_some_and(|it| it.action() != ReleaseAction::Keep && it.stage() != ReleaseStage::Skipped);
            let was_spared = entry.is_some_and(|it| it.action() == ReleaseAction::Remove) && !was_written;
            let obstacle = if saved.was_never_good {
                Some("it has no earlier state that is known to work")
            } else if was_changed_by_hand(saved, current.as_ref()) || was_spared && current.is_none() {
                Some("it was changed or removed by another command, and stays as it is")
            } else {
                None
            };
            let goal = self.goal(saved, current.as_ref(), &blobs);
            let differs = goal.as_ref().map(|it| &it.spec) != current.as_ref().map(|it| &it.spec);
            if was_written || differs && obstacle.is_none() {
                self.mark_reverting(&saved.name, current.as_ref(), obstacle);
            }
        }
        for index in [ReleaseStage::Applied, ReleaseStage::Canary].map(|stage| self.in_stage(stage)).concat() {
            self.set_stage(index, ReleaseStage::Skipped, "the release failed before it converged".to_owned());
        }
        Ok(())
    }

    fn mark_reverting(&mut self, name: &str, current: Option<&Service>, obstacle: Option<&str>) {
        let index = self.positions.get(name).copied().unwrap_or_else(|| {
            // A failed predecessor has changed it, and this release's file does not have it.
            self.release.services.push(ReleaseService { name: name.to_owned(), ..ReleaseService::default() });
            self.release.services.len() - 1
        });
        if let Some(cause) = obstacle {
            return self.refuse(index, cause.to_owned());
        }
        let entry = &mut self.release.services[index];
        entry.service_id = current.map(|service| service.id.to_string()).unwrap_or_default();
        entry.spec_version = UNWRITTEN;
        self.set_stage(index, ReleaseStage::Reverting, "the release is being rolled back".to_owned());
    }

    /// The secrets and configs that still have the version that releases gave them.
    fn blobs_to_restore(&self, baseline: &ReleaseBaseline) -> Vec<ReleaseBlob> {
        let is_due = |saved: &&ReleaseBlob| {
            let current = self.view().blobs().get(saved.id.as_str()).map(|blob| specs::current_version(blob));
            current.is_some_and(|current| current != **saved && self.release.blobs.contains(&current))
        };
        baseline.blobs.iter().filter(is_due).cloned().collect()
    }

    /// The saved service, with the versions that are current once `blobs` are restored.
    fn goal(
        &self,
        saved: &ReleaseBaselineService,
        current: Option<&Service>,
        blobs: &[ReleaseBlob],
    ) -> Option<Service> {
        let mut goal = saved_service(saved, current)?;
        for reference in specs::pinned_references(&mut goal.spec).filter(|reference| reference.version == 0) {
            let restored = blobs.iter().find(|blob| blob.id == reference.blob_id).map(|blob| blob.version);
            let stored = self.view().blobs().get(reference.blob_id.as_str()).map(|blob| blob.version);
            reference.version = restored.or(stored).unwrap_or_default();
        }
        // A forced restart or a new login is nothing to undo.
        if let Some(current) = current.filter(|it| specs::fingerprint(&it.spec) == specs::fingerprint(&goal.spec)) {
            goal.spec.task.force_update = current.spec.task.force_update;
            goal.spec.task.container.registry_login.clone_from(&current.spec.task.container.registry_login);
        }
        Some(goal)
    }

    pub(super) fn advance_rollback(&mut self) -> Result<(), Error> {
        let baseline = self.baseline()?;
        if !self.restore_blobs(&baseline) {
            return Ok(());
        }
        let saved: BTreeMap<&str, _> = baseline.services.iter().map(|saved| (saved.name.as_str(), saved)).collect();
        let (mut unwritten, mut added) = (Vec::new(), Vec::new());
        for index in self.in_stage(ReleaseStage::Reverting) {
            if self.entry(index).spec_version != UNWRITTEN {
                self.judge_reverting(index);
                continue;
            }
            let saved = saved.get(self.entry(index).name.as_str());
            match saved.and_then(|saved| self.goal(saved, self.service(index).as_deref(), &[])) {
                Some(goal) => unwritten.push((index, goal)),
                None => added.push(index),
            }
        }
        self.restore_services(unwritten, &added);
        self.remove_added_services(&added);
        if self.options.timeout_ns > 0 {
            self.enforce_timeout(self.options.timeout_ns.max(TIMEOUT_MIN_NS), ReleaseStage::Reverting);
        }
        if !self.has_stage(ReleaseStage::Reverting) && !self.draft.is_full() {
            let has_failed = self.release.rollback_failure.is_some();
            let state = if has_failed { ReleaseState::Failed } else { ReleaseState::RolledBack };
            history::end_release(&mut self.release, state, self.draft.now_ns());
        }
        Ok(())
    }

    /// Returns whether all have fitted into this commit.
    fn restore_blobs(&mut self, baseline: &ReleaseBaseline) -> bool {
        let reverting = self.in_stage(ReleaseStage::Reverting);
        let except: Vec<String> = reverting.iter().map(|index| self.entry(*index).service_id.clone()).collect();
        for blob in self.blobs_to_restore(baseline) {
            match self.validator.restore_blob(self.view(), &blob, &except) {
                Ok(actions) if !self.draft.has_capacity_for(&actions) => return false,
                Ok(actions) => self.draft.apply(actions),
                Err(error) => {
                    let cause = format!("{} cannot return to version {}: {error}", blob.name, blob.version);
                    self.release.rollback_failure.get_or_insert(ReleaseFailure { cause, ..ReleaseFailure::default() });
                }
            }
        }
        true
    }

    /// Repeats while any service succeeds, since one may need the port or the existence of another.
    fn restore_services(&mut self, mut unwritten: Vec<(usize, Service)>, added: &[usize]) {
        while !unwritten.is_empty() && !self.draft.is_full() {
            let (count, mut errors) = (unwritten.len(), Vec::new());
            unwritten.retain(|(index, goal)| {
                self.draft.is_full()
                    || self.restore_service(*index, goal, added).map_err(|error| errors.push((*index, error))).is_err()
            });
            if errors.len() == count {
                return errors.into_iter().for_each(|(index, error)| self.refuse(index, error.to_string()));
            }
        }
    }

    fn restore_service(&mut self, index: usize, goal: &Service, added: &[usize]) -> Result<(), Error> {
        let current = self.service(index);
        for &other in added {
            if self.service(other).is_some_and(|it| must_go_first(&it, current.as_ref().map(|it| &it.spec), &goal.spec))
            {
                self.remove_service(other, ReleaseStage::Reverted);
            }
        }
        let mut service = match current {
            // The service's update was rolled back already.
            Some(current) if current.spec == goal.spec => Service::clone(&current),
            Some(_) => self.with_rollback_status(self.validate(index, goal.spec.clone())?),
            None if self.entry(index).service_id.is_empty() => {
                let id = self.validator.new_id();
                with_volumes_of(goal, self.validator.with_spec(self.view(), &id, goal.spec.clone(), &self.service_ids)?)
            }
            None => return Err(Error::conflict(REMOVED_BY_HAND)),
        };
        self.release.services[index].service_id = service.id.to_string();
        self.service_ids.insert(service.id.to_string());
        self.draft.apply(self.view().skip_job_run(&mut service, self.draft.now_ns()));
        self.put_service(index, service);
        Ok(())
    }

    /// A rollback has no canary, and its failure does not lead back to the failed spec.
    fn with_rollback_status(&self, service: Service) -> Service {
        let status = UpdateStatus {
            state: UpdateState::RollbackStarted,
            started_at_ns: self.draft.now_ns(),
            since_version: service.spec_version,
            message: format!("release {} has failed", self.release.number),
            ..UpdateStatus::default()
        };
        let update_status = (!service.spec.mode.is_job()).then_some(status);
        Service { update_status, previous_spec: None, previous_spec_version: 0, ..service }
    }

    fn judge_reverting(&mut self, index: usize) {
        let Some(service) = self.service(index) else { return self.refuse(index, REMOVED_BY_HAND.to_owned()) };
        let check = self.check_service(index, &service);
        match check.outcome() {
            ServiceOutcome::Converged | ServiceOutcome::Canary => {
                self.set_stage(index, ReleaseStage::Reverted, String::new())
            }
            _ => self.track_progress(index, check, self.options.progress_timeout_ns.max(PROGRESS_TIMEOUT_MIN_NS)),
        }
    }

    /// Running services go last, because the tasks that are being replaced may use them.
    fn remove_added_services(&mut self, added: &[usize]) {
        let are_others_back = self.in_stage(ReleaseStage::Reverting).iter().all(|it| added.binary_search(it).is_ok());
        for &index in added {
            let is_culprit =
                self.release.failure.as_ref().is_some_and(|it| it.service_id == self.entry(index).service_id);
            let may_serve = self.is_admitted(index) && self.service(index).is_some_and(|it| !it.spec.mode.is_job());
            let is_due = are_others_back || !may_serve || self.may_block_placement(index, ReleaseStage::Reverting);
            if is_due && !self.draft.is_full() && (!is_culprit || self.monitor.has_run_for(LOG_GRACE_NS)) {
                self.remove_service(index, ReleaseStage::Reverted);
            }
        }
    }
}
