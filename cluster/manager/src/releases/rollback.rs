//! Rolls a failed `stack deploy` back to the stack's saved earlier state (the baseline). The rollback runs no jobs, does not wait
//! for service dependencies, and does not change volumes.

use std::collections::BTreeMap;

use skep_cluster_api::{
    ReleaseAction, ReleaseBaseline, ReleaseBaselineService, ReleaseBlob, ReleaseFailure, ReleaseFailureKind,
    ReleaseService, ReleaseStage, ReleaseState, ServiceOutcome,
};
use skep_cluster_model::error::Error;
use skep_cluster_model::{
    Resources, Service, ServiceSpec, Task, TaskState, UpdateDetails, UpdateState, UpdateStatus, constraints,
};
use skep_common::duration::SECOND_NS;

use super::baseline::{saved_service, service_named, was_changed_by_hand, with_volumes_of};
use super::handover::must_go_first;
use super::pass::Pass;
use super::stages::REMOVED_BY_HAND;
use super::{history, specs};
use crate::orchestrator::update::KEEPS_NEW_VERSION;

/// A new service that has failed stays this long, so that a waiting client can read its log.
const LOG_GRACE_NS: i64 = 3 * SECOND_NS;
/// The minimum progress timeout of a rollback, because the release's own timeouts may be too short or unset.
const PROGRESS_TIMEOUT_MIN_NS: i64 = 60 * SECOND_NS;
const TIMEOUT_MIN_NS: i64 = 600 * SECOND_NS;
/// A placeholder spec version for a service that is being rolled back, used until its old spec has been written to the store.
const UNWRITTEN: u64 = 0;

impl Pass<'_> {
    pub(super) fn baseline(&self) -> Result<ReleaseBaseline, Error> {
        history::read_message(self.view(), &history::baseline_key(&self.release.stack))
    }

    /// Marks the services that differ from the rollback baseline. They are reverted when the release is next evaluated.
    pub(super) fn begin_rollback(&mut self) -> Result<(), Error> {
        let baseline = self.baseline()?;
        self.release.set_state(ReleaseState::RollingBack);
        history::skip_waiting_steps(&mut self.release);
        let versions_to_restore = self.blobs_to_restore(&baseline);
        for baseline_entry in &baseline.services {
            let current_service = service_named(self.view(), &baseline_entry.name).cloned();
            let entry = self.positions.get(&baseline_entry.name).map(|service_index| self.entry(*service_index));
            let was_written =
                entry.is_some_and(|it| it.action() != ReleaseAction::Keep && it.stage() != ReleaseStage::Skipped);
            let was_spared = entry.is_some_and(|it| it.action() == ReleaseAction::Remove) && !was_written;
            let target_service = self.goal(baseline_entry, current_service.as_ref(), &versions_to_restore);
            let specs = current_service.as_ref().zip(target_service.as_ref());
            let skip_reason = if baseline_entry.was_never_good {
                Some("it has no earlier state that is known to work")
            } else if was_changed_by_hand(baseline_entry, current_service.as_ref())
                || was_spared && current_service.is_none()
            {
                Some("it was changed or removed by another command, and stays as it is")
            } else if specs.is_some_and(|(current, target)| self.view().may_have_upgraded_data(current, &target.spec)) {
                Some(KEEPS_NEW_VERSION)
            } else {
                None
            };
            let spec_differs =
                target_service.as_ref().map(|it| &it.spec) != current_service.as_ref().map(|it| &it.spec);
            if was_written || spec_differs && skip_reason.is_none() {
                self.mark_reverting(&baseline_entry.name, current_service.as_ref(), skip_reason);
            }
        }
        for service_index in [ReleaseStage::Applied, ReleaseStage::Canary].map(|stage| self.in_stage(stage)).concat() {
            self.set_stage(service_index, ReleaseStage::Skipped, "the release failed before it converged".to_owned());
        }
        Ok(())
    }

    fn mark_reverting(&mut self, name: &str, current_service: Option<&Service>, blocking_reason: Option<&str>) {
        let index = self.positions.get(name).copied().unwrap_or_else(|| {
            // A stored release may also have saved the services that only a failed predecessor had changed.
            self.release.services.push(ReleaseService { name: name.to_owned(), ..ReleaseService::default() });
            self.release.services.len() - 1
        });
        if let Some(cause) = blocking_reason {
            return self.refuse(index, cause.to_owned());
        }
        let entry = &mut self.release.services[index];
        entry.service_id = current_service.map(|service| service.id.to_string()).unwrap_or_default();
        entry.spec_version = UNWRITTEN;
        self.set_stage(index, ReleaseStage::Reverting, "rolling back".to_owned());
    }

    /// Returns the saved versions of the secrets and configs that the rollback must restore. A secret or config is restored only if its
    /// current version was set by a stack deploy, so manual changes are preserved.
    fn blobs_to_restore(&self, baseline: &ReleaseBaseline) -> Vec<ReleaseBlob> {
        let needs_restore = |saved_version: &&ReleaseBlob| {
            let live_version =
                self.view().blobs().get(saved_version.id.as_str()).map(|blob| specs::current_version(blob));
            live_version.is_some_and(|live_version| {
                live_version != **saved_version && self.release.blobs.contains(&live_version)
            })
        };
        baseline.blobs.iter().filter(needs_restore).cloned().collect()
    }

    /// The service as the rollback should restore it, with the secret and config versions that are current once `blobs` are restored.
    fn goal(
        &self,
        baseline_entry: &ReleaseBaselineService,
        current_service: Option<&Service>,
        blobs: &[ReleaseBlob],
    ) -> Option<Service> {
        let mut target_service = saved_service(baseline_entry, current_service)?;
        for reference in specs::pinned_references(&mut target_service.spec).filter(|reference| reference.version == 0) {
            let restored_version = blobs.iter().find(|blob| blob.id == reference.blob_id).map(|blob| blob.version);
            let stored_version = self.view().blobs().get(reference.blob_id.as_str()).map(|blob| blob.version);
            reference.version = restored_version.or(stored_version).unwrap_or_default();
        }
        // A forced restart or a new registry login does not need to be rolled back.
        if let Some(current_service) = current_service.filter(|existing_service| {
            specs::fingerprint(&existing_service.spec) == specs::fingerprint(&target_service.spec)
        }) {
            target_service.spec.task.force_update = current_service.spec.task.force_update;
            target_service
                .spec
                .task
                .container
                .registry_login
                .clone_from(&current_service.spec.task.container.registry_login);
        }
        Some(target_service)
    }

    pub(super) fn advance_rollback(&mut self) -> Result<(), Error> {
        let baseline = self.baseline()?;
        if !self.restore_blobs(&baseline) {
            return Ok(());
        }
        let baseline_by_name: BTreeMap<&str, _> = baseline
            .services
            .iter()
            .map(|pre_deploy_state| (pre_deploy_state.name.as_str(), pre_deploy_state))
            .collect();
        let (mut to_restore, mut added_services) = (Vec::new(), Vec::new());
        let has_timed_out = self.release.failure.as_ref().is_some_and(|it| it.kind() == ReleaseFailureKind::Timeout)
            || self.monitor.has_run_for(self.options.timeout_ns);
        for index in self.in_stage(ReleaseStage::Reverting) {
            if self.entry(index).spec_version != UNWRITTEN {
                self.judge_reverting(index);
                continue;
            }
            // The time limit ends only a run that this release has started.
            let may_stop = |task: &&Task| has_timed_out && task.meta.created_at_ns >= self.release.started_at_ns;
            if !self.job_run(index).iter().all(may_stop) {
                if has_timed_out {
                    let name = &self.entry(index).name;
                    let cause = format!("the run of an earlier release goes on; `skep service rm {name}` stops it");
                    let kind = ReleaseFailureKind::Timeout.into();
                    self.fail(index, ReleaseFailure { kind, cause, ..ReleaseFailure::default() });
                } else {
                    self.set_stage(index, ReleaseStage::Reverting, "rolling back once its run has ended".to_owned());
                }
                continue;
            }
            let pre_deploy_state = baseline_by_name.get(self.entry(index).name.as_str());
            match pre_deploy_state
                .and_then(|pre_deploy_state| self.goal(pre_deploy_state, self.service(index).as_deref(), &[]))
            {
                Some(target_service) => to_restore.push((index, target_service)),
                None => added_services.push(index),
            }
        }
        self.restore_services(to_restore, &added_services);
        self.remove_added_services(&added_services);
        if self.options.timeout_ns > 0 {
            self.enforce_timeout(self.options.timeout_ns.max(TIMEOUT_MIN_NS), ReleaseStage::Reverting);
        }
        if !self.has_stage(ReleaseStage::Reverting) && !self.draft.is_full() && self.has_judged_pages() {
            let has_failed = self.release.rollback_failure.is_some();
            let final_state = if has_failed { ReleaseState::Failed } else { ReleaseState::RolledBack };
            self.end(final_state);
        }
        Ok(())
    }

    /// Restores secrets and configs to their versions from before the failed deploy. Returns false if some did not fit into the current
    /// store transaction.
    fn restore_blobs(&mut self, baseline: &ReleaseBaseline) -> bool {
        let reverting_indexes = self.in_stage(ReleaseStage::Reverting);
        let excluded_ids: Vec<String> =
            reverting_indexes.iter().map(|index| self.entry(*index).service_id.clone()).collect();
        for blob in self.blobs_to_restore(baseline) {
            match self.validator.restore_blob(self.view(), &blob, &excluded_ids) {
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

    /// Restores the services in repeated passes while any restore succeeds, because one service may need another to exist or to free a
    /// port.
    fn restore_services(&mut self, mut to_restore: Vec<(usize, Service)>, added_services: &[usize]) {
        while !to_restore.is_empty() && !self.draft.is_full() {
            let (count, mut errors) = (to_restore.len(), Vec::new());
            to_restore.retain(|(index, target_service)| {
                self.draft.is_full()
                    || self
                        .restore_service(*index, target_service, added_services)
                        .map_err(|error| errors.push((*index, error)))
                        .is_err()
            });
            if errors.len() == count {
                return errors.into_iter().for_each(|(index, error)| self.refuse(index, error.to_string()));
            }
        }
    }

    fn restore_service(
        &mut self,
        service_index: usize,
        target_service: &Service,
        added_services: &[usize],
    ) -> Result<(), Error> {
        let current_service = self.service(service_index);
        for &added_index in added_services {
            if self.service(added_index).is_some_and(|existing_service| {
                must_go_first(
                    &existing_service,
                    current_service.as_ref().map(|existing_service| &existing_service.spec),
                    &target_service.spec,
                )
            }) {
                self.remove_service(added_index, ReleaseStage::Reverted);
            }
        }
        let mut service = match current_service {
            // The service's update was rolled back already.
            Some(current_service) if current_service.spec == target_service.spec => Service::clone(&current_service),
            Some(failed) => {
                self.with_rollback_status(self.validate(service_index, target_service.spec.clone())?, &failed.spec)
            }
            None if self.entry(service_index).service_id.is_empty() => {
                let id = self.validator.new_id();
                with_volumes_of(
                    target_service,
                    self.validator.with_spec(self.view(), &id, target_service.spec.clone(), &self.service_ids)?,
                )
            }
            None => return Err(Error::conflict(REMOVED_BY_HAND)),
        };
        self.release.services[service_index].service_id = service.id.to_string();
        self.service_ids.insert(service.id.to_string());
        self.draft.apply([self.view().skip_job_run(&mut service, self.draft.now_ns())]);
        self.put_service(service_index, service);
        Ok(())
    }

    /// Marks the service as rolling back. A rollback has no canary. The previous spec is cleared, so that a failed rollback does not return
    /// to the failed spec.
    fn with_rollback_status(&self, service: Service, failed_spec: &ServiceSpec) -> Service {
        let status = UpdateStatus {
            state: UpdateState::RollbackStarted,
            started_at_ns: self.draft.now_ns(),
            since_version: service.spec_version,
            message: format!("release {} has failed", self.release.number),
            details: UpdateDetails { starts_first: failed_spec.starts_first(), ..UpdateDetails::default() },
            ..UpdateStatus::default()
        };
        let update_status = (!service.spec.mode.is_job()).then_some(status);
        Service { update_status, previous_spec: None, previous_spec_version: 0, ..service }
    }

    fn judge_reverting(&mut self, service_index: usize) {
        let Some(service) = self.service(service_index) else {
            return self.refuse(service_index, REMOVED_BY_HAND.to_owned());
        };
        let check = self.check_service(service_index, &service);
        match check.outcome() {
            ServiceOutcome::Converged | ServiceOutcome::Canary => {
                self.set_stage(service_index, ReleaseStage::Reverted, String::new())
            }
            _ => {
                // A version that was crashing before the release is not worth a long wait.
                let is_crashing = check.detail.as_ref().is_some_and(|it| it.kind() == ReleaseFailureKind::TasksFailed);
                let limit_ns = if is_crashing { 0 } else { self.options.progress_timeout_ns };
                self.track_progress(service_index, check, limit_ns.max(PROGRESS_TIMEOUT_MIN_NS));
            }
        }
    }

    /// Removes the services that the release added. Running services are removed last, because the tasks that are being replaced may use
    /// them.
    fn remove_added_services(&mut self, added_services: &[usize]) {
        let are_others_restored = self
            .in_stage(ReleaseStage::Reverting)
            .iter()
            .all(|service_index| added_services.binary_search(service_index).is_ok());
        for &index in added_services {
            let caused_failure =
                self.release.failure.as_ref().is_some_and(|failure| failure.service_id == self.entry(index).service_id);
            let may_serve =
                self.is_admitted(index) && self.service(index).is_some_and(|service| !service.spec.mode.is_job());
            let can_remove =
                are_others_restored || !may_serve || self.may_block_placement(index) || self.has_predecessor(index);
            if can_remove && !self.draft.is_full() && (!caused_failure || self.monitor.has_run_for(LOG_GRACE_NS)) {
                self.remove_service(index, ReleaseStage::Reverted);
            }
        }
    }

    /// Whether a service that the release added writes to the files of one that the rollback brings back.
    fn has_predecessor(&self, added_index: usize) -> bool {
        let is_restored = |it: &usize| self.entry(*it).action() == ReleaseAction::Remove;
        let mut restored =
            self.in_stage(ReleaseStage::Reverting).into_iter().filter(is_restored).filter_map(|it| self.service(it));
        self.service(added_index)
            .is_some_and(|added| restored.any(|old| self.view().find_contested_mount(&added, &old).is_some()))
    }

    /// Whether a service that the release added may keep a restored service's task from being scheduled, by reserving or occupying the
    /// node that the task needs.
    fn may_block_placement(&self, added_index: usize) -> bool {
        let Some(added_service) = self.service(added_index) else { return false };
        let has_reservations = |spec: &ServiceSpec| spec.task.resources.reservations != Resources::default();
        let has_affinity = |spec: &ServiceSpec| {
            let placement_constraints = constraints::parse_stored_constraints(&spec.task.placement.constraints);
            placement_constraints.iter().any(constraints::Constraint::is_service_constraint)
        };
        let unschedulable_tasks = self.view().unassigned_tasks().filter(|task| {
            task.state() == TaskState::Pending && !task.status.err.is_empty() && task.service_id != added_service.id
        });
        unschedulable_tasks.filter_map(|task| self.view().services().get(&task.service_id)).any(|service| {
            self.positions
                .get(service.name())
                .is_some_and(|service_index| self.entry(*service_index).stage() == ReleaseStage::Reverting)
                && (has_reservations(&added_service.spec) && has_reservations(&service.spec)
                    || has_affinity(&added_service.spec)
                    || has_affinity(&service.spec))
        })
    }
}
