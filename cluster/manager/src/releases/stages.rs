//! Advances a running stack deploy: checks whether the updated services have converged, updates the services whose dependencies are
//! satisfied, and finishes the deploy when no work remains.

use skep_cluster_api::{
    ReleaseAction, ReleaseFailure, ReleaseFailureKind, ReleaseStage, ReleaseState, ServiceCheck, ServiceOutcome,
};
use skep_cluster_model::error::Error;
use skep_cluster_model::{Mode, Service, ServiceSpec, UPDATE_IN_PROGRESS, UpdateState, UpdateStatus};
use skep_cluster_store::AdmissionState;
use skep_common::duration::SECOND_NS;

use super::crashes::WARM_UP_NS;
use super::handover::{holds_endpoint, must_go_first};
use super::pass::Pass;
use super::specs::{container_fingerprint, fingerprint};
use super::{ProbeKey, probe};
use crate::orchestrator::conditions::Condition;

const CHANGED_BY_HAND: &str = "it was changed by another command during the release";
pub(super) const REMOVED_BY_HAND: &str = "it was removed by another command during the release";

impl Pass<'_> {
    pub(super) fn advance_stages(&mut self) -> Result<(), Error> {
        self.observe_starts();
        (0..self.plan.steps.len()).for_each(|service_index| self.judge(service_index));
        for service_index in self.in_stage(ReleaseStage::Waiting) {
            if self.entry(service_index).action() != ReleaseAction::Remove
                && !self.must_roll_back()
                && !self.draft.is_full()
            {
                self.try_step(service_index);
            }
        }
        if !self.must_roll_back() {
            self.move_routes();
            self.prune();
        }
        self.monitor.is_suspended = self.has_stage(ReleaseStage::Canary) && !self.has_stage(ReleaseStage::Applied);
        let is_finished = if self.is_settled() { self.has_judged_pages() } else { self.has_run_out_of_time() };
        if is_finished {
            // A service can be skipped even though no service in this deploy has failed. In that case, report the first skipped service as
            // the cause of the deploy's failure.
            self.blame_first(ReleaseStage::Skipped, ReleaseFailureKind::Refused);
        }
        if self.must_roll_back() {
            return self.begin_rollback();
        }
        if is_finished {
            let final_state =
                if self.release.failure.is_some() { ReleaseState::Failed } else { ReleaseState::Succeeded };
            self.end(final_state);
        }
        Ok(())
    }

    fn must_roll_back(&self) -> bool {
        self.options.atomic && self.release.failure.is_some()
    }

    fn is_settled(&self) -> bool {
        ![ReleaseStage::Waiting, ReleaseStage::Applied, ReleaseStage::Canary].into_iter().any(|it| self.has_stage(it))
    }

    /// Fails the release, or its rollback, for a page that is still broken after a warm-up. Returns whether that is decided.
    pub(super) fn has_judged_pages(&mut self) -> bool {
        if self.plan.working_pages.is_empty() || self.first_failure().is_some() {
            return true;
        }
        let converged = ServiceCheck { outcome: ServiceOutcome::Converged.into(), ..ServiceCheck::default() };
        let check = self.monitor.with_probe(ProbeKey::Pages(self.plan.working_pages.clone()), converged);
        if !self.monitor.has_stalled_for(&ServiceCheck { service_id: "pages".to_owned(), ..check.clone() }, WARM_UP_NS)
        {
            return check.outcome() == ServiceOutcome::Converged;
        }
        let failure = check.detail.unwrap_or_default();
        match self.positions.get(&failure.service).copied() {
            Some(index) if self.entry(index).action() != ReleaseAction::Keep && self.release.failure.is_none() => {
                self.fail(index, failure)
            }
            // Something other than the service's own spec has broken the page, such as its database.
            _ => *self.first_failure() = Some(failure),
        }
        true
    }

    fn has_run_out_of_time(&mut self) -> bool {
        // If no service is converging, the waiting steps depend on something that the release does not control.
        let no_update_running = !self.has_stage(ReleaseStage::Applied)
            && !self.has_stage(ReleaseStage::Canary)
            && !self.in_stage(ReleaseStage::Waiting).into_iter().any(|index| self.waits_for_own_run(index));
        let outcome = if no_update_running { ServiceOutcome::Stalled } else { ServiceOutcome::Working };
        let progress = self.in_stage(ReleaseStage::Done).len() as u64;
        let overall_check = ServiceCheck { outcome: outcome.into(), progress, ..ServiceCheck::default() };
        let failure_kind = if self.enforce_timeout(self.options.timeout_ns, ReleaseStage::Applied) {
            ReleaseFailureKind::Timeout
        } else if self.monitor.has_stalled_for(&overall_check, self.options.progress_timeout_ns) {
            ReleaseFailureKind::NoProgress
        } else {
            return false;
        };
        self.blame_first(ReleaseStage::Waiting, failure_kind);
        true
    }

    fn blame_first(&mut self, stage: ReleaseStage, kind: ReleaseFailureKind) {
        let first_index = self
            .in_stage(stage)
            .into_iter()
            .min_by_key(|service_index| self.entry(*service_index).action() == ReleaseAction::Remove);
        if let Some(index) = first_index {
            let cause = self.entry(index).message.clone();
            self.record_failure(index, ReleaseFailure { kind: kind.into(), cause, ..ReleaseFailure::default() });
        }
    }

    /// Checks the convergence of a service whose new spec has already been applied, and updates its `ReleaseStage` accordingly.
    fn judge(&mut self, service_index: usize) {
        let release_stage = self.entry(service_index).stage();
        let is_spec_applied =
            matches!(release_stage, ReleaseStage::Applied | ReleaseStage::Canary | ReleaseStage::Done);
        if !is_spec_applied || release_stage == ReleaseStage::Done && self.service(service_index).is_none() {
            return;
        }
        let Some(service) = self.service(service_index) else {
            return self.refuse(service_index, REMOVED_BY_HAND.to_owned());
        };
        if !self.was_rolled_back(service_index, &service) {
            let container_differs =
                |planned_spec| container_fingerprint(&planned_spec) != container_fingerprint(&service.spec);
            if service.spec_version != self.entry(service_index).spec_version
                && self.planned_spec(service_index).is_some_and(container_differs)
            {
                return self.refuse(service_index, CHANGED_BY_HAND.to_owned());
            }
            if release_stage != ReleaseStage::Done && self.is_cancelled_job(service_index, &service) {
                return self.refuse(service_index, "the job was scaled to 0 before it completed".to_owned());
            }
            if release_stage == ReleaseStage::Done && !self.has_broken_down(service_index, &service) {
                return;
            }
        }
        if let Some(failure) = self.failure_in_place(&service) {
            return self.fail(service_index, failure);
        }
        let mut service_check = self.check_service(service_index, &service);
        // The new tasks need not serve a route that the service is handing over. The route is probed after it has moved.
        if service_check.outcome() == ServiceOutcome::Converged
            && probe::needs_probe(self.view(), &service)
            && self.retained_routes(service_index).next().is_none()
        {
            let key = ProbeKey::Ports(service.id.to_string(), service.spec_version);
            service_check = self.monitor.with_probe(key, service_check);
        }
        if self.is_judged(service_index) {
            service_check = self.weigh_crash(service_index, &service, service_check);
            service_check = self.await_image_copies(service_index, service_check);
        }
        match service_check.outcome() {
            ServiceOutcome::Converged => {
                self.set_stage(service_index, ReleaseStage::Done, service_check.detail.unwrap_or_default().cause)
            }
            ServiceOutcome::Stalled | ServiceOutcome::Failed if !self.is_judged(service_index) => {
                let cause = service_check.detail.unwrap_or_default().cause;
                self.set_stage(
                    service_index,
                    ReleaseStage::Done,
                    format!("it was not changed, and does not work: {cause}"),
                )
            }
            service_outcome => {
                let release_stage = if service_outcome == ServiceOutcome::Canary {
                    ReleaseStage::Canary
                } else {
                    ReleaseStage::Applied
                };
                self.set_stage(service_index, release_stage, String::new());
                self.track_progress(service_index, service_check, self.progress_limit_ns());
            }
        }
    }

    /// Holds back a converged service until every reachable manager has its image, if no registry has that.
    fn await_image_copies(&mut self, index: usize, mut check: ServiceCheck) -> ServiceCheck {
        if check.outcome() != ServiceOutcome::Converged {
            return check;
        }
        let images = self.entry(index).mounted_images.iter().chain([&self.entry(index).image]);
        let managers =
            Vec::from_iter(images.flat_map(|image| self.validator.managers_without_image(self.view(), image)));
        if !managers.is_empty() {
            check.set_outcome(ServiceOutcome::Stalled);
            check.detail.get_or_insert_default().cause = format!(
                "no registry has its image, and {} has not copied it: see the agent's log there",
                managers.join(", ")
            );
            // The nodes' reports are not in the store.
            self.monitor.wake_after(SECOND_NS / 2);
        }
        check
    }

    /// Whether the service can fail the release. Only what a release changes can, unless it changes nothing. A service whose earlier update
    /// is rolled back meanwhile no longer has the spec that the release asks for.
    pub(super) fn is_judged(&self, index: usize) -> bool {
        self.entry(index).action() != ReleaseAction::Keep
            || self.plan.steps[index].is_first_start
            || self.service(index).is_some_and(|service| self.was_rolled_back(index, &service))
            || self.release.services.iter().all(|entry| entry.action() == ReleaseAction::Keep)
    }

    /// Whether another command has scaled a job to 0, which would otherwise count as its completion.
    fn is_cancelled_job(&self, service_index: usize, service: &Service) -> bool {
        let has_zero_completions = |mode| matches!(mode, Mode::ReplicatedJob(job) if job.total_completions == 0);
        service.is_one_time_job()
            && has_zero_completions(service.spec.mode)
            && match self.planned_spec(service_index) {
                Some(planned_spec) => !has_zero_completions(planned_spec.mode),
                None => service.spec_version != self.entry(service_index).spec_version,
            }
    }

    /// Whether a changed service has failed or keeps crashing since it converged. Always false without a progress timeout, because the wait
    /// for its recovery might never end.
    fn has_broken_down(&mut self, index: usize, service: &Service) -> bool {
        if self.options.progress_timeout_ns == 0 || self.entry(index).action() == ReleaseAction::Keep {
            return false;
        }
        match self.check_service(index, service).outcome() {
            ServiceOutcome::Failed => true,
            // Require a failure, so that a task that exits with 0 after each batch does not count as crashing.
            ServiceOutcome::Stalled => {
                self.view().tasks_of_service(&service.id).any(|task| task.is_desired_to_run() && task.failures > 0)
            }
            _ => false,
        }
    }

    fn was_rolled_back(&self, service_index: usize, service: &Service) -> bool {
        service.has_rollback_status() && service.update_start_spec_version() > self.entry(service_index).spec_version
    }

    fn try_step(&mut self, service_index: usize) {
        let awaits_creation =
            self.entry(service_index).action() == ReleaseAction::Create && self.entry(service_index).spec_version == 0;
        if !awaits_creation && self.service(service_index).is_none() {
            return self.refuse(service_index, REMOVED_BY_HAND.to_owned());
        }
        match self.check_conditions(service_index) {
            Condition::Met => {
                self.apply_step(service_index).unwrap_or_else(|error| self.refuse(service_index, error.to_string()))
            }
            Condition::Waiting(reason) => self.set_stage(service_index, ReleaseStage::Waiting, reason),
            Condition::Failed(cause) => self.set_stage(service_index, ReleaseStage::Skipped, cause),
        }
        match self.entry(service_index).stage() {
            ReleaseStage::Waiting | ReleaseStage::Skipped if awaits_creation => self.create_held(service_index),
            _ => self.judge(service_index),
        }
    }

    /// Creates a new service ahead of its deploy step, without letting its tasks start. If validation fails, for example because another
    /// service still has its port, the service is created later, when its step is applied.
    fn create_held(&mut self, service_index: usize) {
        if let Some(service) = self.planned_spec(service_index).and_then(|spec| self.validate(service_index, spec).ok())
        {
            self.start_standby(service_index);
            self.put_service(service_index, service);
        }
    }

    fn apply_step(&mut self, index: usize) -> Result<(), Error> {
        let current_service = self.service(index);
        let Some(spec) = self.planned_spec(index).or_else(|| Some(current_service.as_ref()?.spec.clone())) else {
            return Ok(());
        };
        if let Some(holder_index) = self.waiting_holder(index, &spec) {
            let reason = format!("waits for service {} to give up a port or an address", self.entry(holder_index).name);
            self.set_stage(index, ReleaseStage::Waiting, reason);
            return Ok(());
        }
        let blocking_services = self.obstacles(current_service.as_deref(), &spec);
        if self.hold_for_runs(index, &blocking_services) {
            return Ok(());
        }
        self.activate_blobs(index)?;
        // Remove the obsolete services whose ports or other resources the new spec needs. Save a checkpoint first, so that the removals can
        // be undone if the new spec is rejected.
        let checkpoint = (!blocking_services.is_empty()).then(|| (self.draft.clone(), self.release.clone()));
        blocking_services.into_iter().for_each(|other| self.remove_service(other, ReleaseStage::Done));
        let write_result = self.write_step(index, current_service.as_deref(), spec);
        if let (Err(_), Some(checkpoint)) = (&write_result, checkpoint) {
            (*self.draft, self.release) = checkpoint;
        }
        write_result.map(|()| self.set_stage(index, ReleaseStage::Applied, String::new()))
    }

    /// Whether the step would stop a running job. Half a migration is worse than a whole one, so only `stack rollback` does that, since the
    /// operator asks for it.
    fn waits_for_own_run(&self, index: usize) -> bool {
        matches!(self.entry(index).action(), ReleaseAction::Update | ReleaseAction::Remove)
            && self.options.rollback_to == 0
            && !self.job_run(index).is_empty()
    }

    /// Whether the step has to wait for a running job: its own service, or one that it removes. If so, its message says that.
    pub(super) fn hold_for_runs(&mut self, index: usize, removed: &[usize]) -> bool {
        let Some(job) = removed.iter().chain([&index]).find(|it| self.waits_for_own_run(**it)) else { return false };
        let name = &self.entry(*job).name;
        let reason = format!(
            "waits for its previous run to end; to stop that run, use `skep service rm {name}` and deploy again"
        );
        self.set_stage(index, ReleaseStage::Waiting, reason);
        true
    }

    fn write_step(&mut self, index: usize, current_service: Option<&Service>, spec: ServiceSpec) -> Result<(), Error> {
        let mut service = match (self.entry(index).action(), current_service) {
            (_, None) => self.validate(index, spec)?,
            (ReleaseAction::Update, Some(current_service)) => self.updated_service(index, current_service, spec)?,
            (ReleaseAction::Keep, _) if self.is_admitted(index) => return Ok(()),
            (_, Some(held_service)) if container_fingerprint(&held_service.spec) != container_fingerprint(&spec) => {
                return Err(Error::conflict(CHANGED_BY_HAND));
            }
            (_, Some(held_service)) => held_service.clone(),
        };
        let admission_action = match self.skips_jobs() {
            true => self.view().skip_job_run(&mut service, self.draft.now_ns()),
            false => self.view().admit_spec(&service),
        };
        self.draft.apply([admission_action]);
        self.start_standby(index);
        self.put_service(index, service);
        Ok(())
    }

    fn updated_service(
        &self,
        service_index: usize,
        current_service: &Service,
        mut spec: ServiceSpec,
    ) -> Result<Service, Error> {
        let release_step = &self.plan.steps[service_index];
        // Fail if the service's spec has changed since the deploy was planned, unless the change was a rollback. An update from an earlier,
        // superseded deploy may have failed and rolled back in the meantime.
        if fingerprint(&current_service.spec) != release_step.planned_fingerprint
            && !self.was_rolled_back(service_index, current_service)
        {
            return Err(Error::conflict(CHANGED_BY_HAND));
        }
        if release_step.keeps_replicas {
            spec.mode = current_service.spec.mode;
        }
        // If the new spec is invalid with the old routes added, the service loses those routes at once.
        let interim_spec = self.with_retained_routes(service_index, &current_service.spec, spec.clone());
        let mut service = self.validate(service_index, interim_spec).or_else(|_| self.validate(service_index, spec))?;
        if self.options.rollback_to != 0 && service.spec.update.is_some_and(|config| config.canary > 0) {
            service.update_status = Some(UpdateStatus {
                state: UpdateState::Updating,
                started_at_ns: self.draft.now_ns(),
                message: UPDATE_IN_PROGRESS.to_owned(),
                since_version: service.spec_version,
                promoted: true,
                ..UpdateStatus::default()
            });
        }
        Ok(service)
    }

    /// A service whose pending update frees a port or an address for `spec`.
    fn waiting_holder(&self, service_index: usize, spec: &ServiceSpec) -> Option<usize> {
        let mut pending_updates =
            self.pending(ReleaseAction::Update).filter(|other_index| *other_index != service_index);
        pending_updates
            .find(|other_index| self.service(*other_index).is_some_and(|holder| holds_endpoint(&holder, spec)))
    }

    /// The indexes of the services awaiting removal that must be removed before `spec` is applied.
    fn obstacles(&self, current_service: Option<&Service>, spec: &ServiceSpec) -> Vec<usize> {
        let running_spec = current_service
            .filter(|existing_service| !matches!(self.view().admission(existing_service), AdmissionState::Never))
            .map(|existing_service| &existing_service.spec);
        let must_be_removed = |other_index: &usize| {
            self.service(*other_index)
                .is_some_and(|existing_service| must_go_first(&existing_service, running_spec, spec))
        };
        self.pending(ReleaseAction::Remove).filter(must_be_removed).collect()
    }

    pub(super) fn pending(&self, action: ReleaseAction) -> impl Iterator<Item = usize> {
        self.in_stage(ReleaseStage::Waiting).into_iter().filter(move |index| self.entry(*index).action() == action)
    }
}
