//! Runs one reconciliation iteration of a stack deploy in progress. Also contains the helpers shared by the deploy and rollback logic.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_cluster_api::{
    Release, ReleaseAction, ReleaseData, ReleaseFailure, ReleaseFailureKind, ReleaseOptions, ReleasePlan,
    ReleaseService, ReleaseStage, ReleaseState, ServiceCheck, ServiceOutcome,
};
use skep_cluster_model::error::Error;
use skep_cluster_model::{Service, ServiceSpec, Task};
use skep_cluster_store::releases::is_active;
use skep_cluster_store::{AdmissionState, View, remove_record};
use skep_common::duration::SECOND_NS;

use super::{Draft, Monitor, Validator, history, live_service, verdict};

/// A release's elapsed time is stored this many times per timeout period, so that a leader election loses little of the elapsed time.
const CHECKPOINTS: i64 = 8;
const CAUSE_CHARS_MAX: usize = 1000;

/// One pass over an active release. Services are addressed by their index in the release, which is also the index of their step in the
/// plan.
pub(super) struct Pass<'a> {
    pub validator: &'a dyn Validator,
    pub draft: &'a mut Draft,
    pub monitor: &'a mut Monitor,
    pub plan: &'a ReleasePlan,
    pub release: Release,
    pub options: ReleaseOptions,
    /// Each service's index in the release's service list, by name.
    pub positions: BTreeMap<String, usize>,
    pub service_ids: BTreeSet<String>,
    /// Whether services were waiting to be pruned when the pass began.
    pub has_pending_removals: bool,
    /// The latest convergence status of each service that is still converging, by its index in the release.
    unfinished: BTreeMap<usize, ServiceCheck>,
}

/// Advances the stack's in-progress deploy by adding to `draft` the store changes that can be applied now. Adds nothing if every remaining
/// step has to wait.
pub(crate) fn advance(spec_validator: &dyn Validator, draft: &mut Draft, stack: &str, release_monitor: &mut Monitor) {
    let Some(stored_release) =
        draft.view().latest_release(stack).filter(|it| is_active(it) && release_monitor.is_for(it)).cloned()
    else {
        return;
    };
    if let Err(error) = run_pass(spec_validator, draft, &stored_release, release_monitor) {
        draft.apply(history::abort_release(draft.view(), &stored_release, error.message(), draft.now_ns()));
    }
}

fn run_pass(
    validator: &dyn Validator,
    draft_transaction: &mut Draft,
    stored_release: &Release,
    release_monitor: &mut Monitor,
) -> Result<(), Error> {
    let release_plan = release_monitor.plan(draft_transaction.view(), &stored_release.stack)?;
    let mut release_pass = Pass {
        validator,
        draft: draft_transaction,
        monitor: release_monitor,
        plan: &release_plan,
        release: stored_release.clone(),
        options: stored_release.options.clone().unwrap_or_default(),
        positions: stored_release.services.iter().map(|entry| entry.name.clone()).zip(0..).collect(),
        service_ids: stored_release.services.iter().map(|entry| entry.service_id.clone()).collect(),
        has_pending_removals: stored_release.services.iter().any(|service_entry| {
            service_entry.action() == ReleaseAction::Remove && service_entry.stage() == ReleaseStage::Waiting
        }),
        unfinished: BTreeMap::new(),
    };
    release_pass.monitor.observe_removals(release_pass.has_pending_removals);
    match stored_release.state() {
        ReleaseState::Running => release_pass.advance_stages()?,
        _ => release_pass.advance_rollback()?,
    }
    if release_pass.release != *stored_release {
        release_pass.store_release(stored_release.state());
    }
    Ok(())
}

impl Pass<'_> {
    fn store_release(self, earlier_state: ReleaseState) {
        let Self { mut release, draft: draft_transaction, .. } = self;
        let begins_rollback = release.state() == ReleaseState::RollingBack && earlier_state == ReleaseState::Running;
        release.elapsed_ns = if begins_rollback { 0 } else { self.monitor.elapsed_ns };
        if is_active(&release) {
            return history::put_release(draft_transaction, release);
        }
        // Until a release succeeds, the plan tells which volumes the next attempt needs.
        if release.state() == ReleaseState::Succeeded {
            draft_transaction.apply([remove_record::<ReleaseData>(&history::plan_key(&release.stack))]);
        }
        if release.state() != ReleaseState::Failed {
            (release.needed_blobs, release.baseline_images) = (Vec::new(), Vec::new());
            draft_transaction.apply([remove_record::<ReleaseData>(&history::baseline_key(&release.stack))]);
        }
        history::put_release(draft_transaction, release);
        draft_transaction.apply(self.validator.remove_unused_logins(draft_transaction.view()));
    }

    /// Ends the release, and names the tasks that still run another version although their services are finished.
    pub(super) fn end(&mut self, state: ReleaseState) {
        for index in [ReleaseStage::Done, ReleaseStage::Reverted].map(|stage| self.in_stage(stage)).concat() {
            let (view, since_ns) = (self.view(), self.release.started_at_ns);
            let reload = |service: &Service| {
                super::in_place::describe_reload(view, service, since_ns).filter(|_| state == ReleaseState::Succeeded)
            };
            let describe =
                |it: Arc<Service>| verdict::describe_other_versions(view, &it, since_ns).or_else(|| reload(&it));
            let Some(note) = self.service(index).and_then(describe) else { continue };
            let entry = self.entry(index);
            let message = if entry.message.is_empty() { note } else { format!("{note}; {}", entry.message) };
            self.set_stage(index, entry.stage(), message);
        }
        history::end_release(&mut self.release, state, self.draft.now_ns());
    }

    pub(super) fn view(&self) -> &View {
        self.draft.view()
    }

    pub(super) fn entry(&self, index: usize) -> &ReleaseService {
        &self.release.services[index]
    }

    pub(super) fn service(&self, index: usize) -> Option<Arc<Service>> {
        live_service(self.view(), &self.entry(index).service_id)
    }

    pub(super) fn planned_spec(&self, index: usize) -> Option<ServiceSpec> {
        self.plan.steps.get(index)?.spec.clone().map(ServiceSpec::from)
    }

    /// Whether the service exists, and its tasks may run its current spec.
    pub(super) fn is_admitted(&self, service_index: usize) -> bool {
        self.service(service_index)
            .is_some_and(|service| matches!(self.view().admission(&service), AdmissionState::Admitted))
    }

    /// Whether this is a `stack rollback` that runs no jobs, and so waits for no conditions.
    pub(super) fn skips_jobs(&self) -> bool {
        self.options.rollback_to != 0 && !self.options.run_jobs
    }

    /// The tasks of the service that are a job's run.
    pub(super) fn job_run(&self, index: usize) -> Vec<&Task> {
        Vec::from_iter(self.view().running_job_tasks(&self.entry(index).service_id))
    }

    pub(super) fn in_stage(&self, stage: ReleaseStage) -> Vec<usize> {
        (0..self.release.services.len()).filter(|index| self.entry(*index).stage() == stage).collect()
    }

    pub(super) fn has_stage(&self, stage: ReleaseStage) -> bool {
        self.release.services.iter().any(|entry| entry.stage() == stage)
    }

    pub(super) fn set_stage(&mut self, index: usize, stage: ReleaseStage, message: String) {
        let entry = &mut self.release.services[index];
        (entry.stage, entry.message) = (stage.into(), message.chars().take(CAUSE_CHARS_MAX).collect());
    }

    pub(super) fn validate(&self, index: usize, spec: ServiceSpec) -> Result<Service, Error> {
        self.validator.with_spec(self.view(), &self.entry(index).service_id, spec, &self.service_ids)
    }

    pub(super) fn put_service(&mut self, index: usize, service: Service) {
        self.release.services[index].spec_version = service.spec_version;
        self.draft.put_service(service);
    }

    pub(super) fn remove_service(&mut self, index: usize, stage: ReleaseStage) {
        self.draft.remove_service(&self.release.services[index].service_id);
        if stage == ReleaseStage::Reverted {
            // The service's creation is undone, even if an earlier, failed release created it.
            self.release.services[index].set_action(ReleaseAction::Create);
        }
        self.set_stage(index, stage, String::new());
    }

    /// Records the first failure of the release, or of its rollback.
    pub(super) fn record_failure(&mut self, service_index: usize, failure: ReleaseFailure) {
        let ReleaseService { name: service, service_id, .. } = self.entry(service_index).clone();
        self.first_failure().get_or_insert(ReleaseFailure { service, service_id, ..failure });
    }

    /// The failure of the release, or of its rollback while that runs.
    pub(super) fn first_failure(&mut self) -> &mut Option<ReleaseFailure> {
        let is_rolling_back = self.release.state() == ReleaseState::RollingBack;
        if is_rolling_back { &mut self.release.rollback_failure } else { &mut self.release.failure }
    }

    pub(super) fn fail(&mut self, service_index: usize, failure: ReleaseFailure) {
        self.release.services[service_index].failure_kind = Some(failure.kind);
        self.set_stage(service_index, ReleaseStage::Failed, failure.cause.clone());
        self.record_failure(service_index, failure);
    }

    pub(super) fn refuse(&mut self, service_index: usize, cause: String) {
        self.fail(
            service_index,
            ReleaseFailure { kind: ReleaseFailureKind::Refused.into(), cause, ..Default::default() },
        );
    }

    pub(super) fn check_service(&mut self, index: usize, service: &Service) -> ServiceCheck {
        let now_ns = self.draft.now_ns();
        let convergence_verdict =
            verdict::check_with_dependencies(self.view(), service, self.entry(index).spec_version, now_ns);
        if let Some(at_ns) = convergence_verdict.recheck_at_ns {
            self.monitor.wake_after(at_ns.saturating_sub(now_ns));
        }
        let mut check = convergence_verdict.check;
        // A rollback runs no job, not even one whose data was restored.
        let is_rollback = self.skips_jobs() || self.release.state() == ReleaseState::RollingBack;
        if is_rollback && service.is_one_time_job() && check.is_run_skipped {
            check.set_outcome(ServiceOutcome::Converged);
        }
        check
    }

    /// Marks a service that has not converged as failed, if `check` reports a failure or the service has made no progress for `limit_ns`.
    pub(super) fn track_progress(&mut self, index: usize, check: ServiceCheck, limit_ns: i64) {
        if check.outcome() == ServiceOutcome::Failed || self.monitor.has_stalled_for(&check, limit_ns) {
            self.fail(index, check.detail.unwrap_or_default());
        } else {
            self.unfinished.insert(index, check);
        }
    }

    /// If the timeout has expired, marks the services in `stage` as failed, stalled ones first. Returns whether the timeout has expired.
    pub(super) fn enforce_timeout(&mut self, limit_ns: i64, stage: ReleaseStage) -> bool {
        if !self.monitor.has_run_for(limit_ns) {
            let checkpoint_ns = self.release.elapsed_ns.saturating_add((limit_ns / CHECKPOINTS).max(SECOND_NS));
            if limit_ns > 0 && self.monitor.has_run_for(checkpoint_ns) {
                self.release.elapsed_ns = self.monitor.elapsed_ns;
            }
            return false;
        }
        let mut overdue_services = self.in_stage(stage);
        overdue_services.sort_by_key(|service_index| {
            self.unfinished.get(service_index).map(ServiceCheck::outcome) != Some(ServiceOutcome::Stalled)
        });
        for service_index in overdue_services {
            let failure_detail = self.unfinished.remove(&service_index).and_then(|check| check.detail);
            let failure_detail =
                failure_detail.unwrap_or(ReleaseFailure { cause: "it has not converged".into(), ..Default::default() });
            let cause = format!("timed out: {}", failure_detail.cause);
            self.fail(
                service_index,
                ReleaseFailure { kind: ReleaseFailureKind::Timeout.into(), cause, ..failure_detail },
            );
        }
        true
    }
}
