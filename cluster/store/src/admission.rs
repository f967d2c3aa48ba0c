//! Which spec of a service may run. A spec is *admitted* once its `--after` conditions have been met.
//!
//! **Invariant:** while a service's new spec waits for its `--after` dependencies, `previous_spec` is a spec that is allowed to run.
//! Replacement tasks use that spec, so the images, secrets and registry logins retained for a rollback also cover those tasks.
//!
//! If a task was allowed to start, its spec's `--after` conditions must have been met. For services without tasks, an `Admission` record
//! stores this fact, provided that every manager supports such records.

use std::borrow::Cow;

use skep_cluster_api::{Admission, StoreAction};
use skep_cluster_model::{Service, Task, UpdateState, UpdateStatus, requires_replacement};

use super::View;

/// Whether a service's current spec may run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AdmissionState {
    Admitted,
    /// Only the previous spec may run.
    Withheld,
    /// No spec has been admitted yet, so the service has nothing to run while it waits for any `--after` dependencies. Either no task of
    /// the service has been allowed to start yet, or this is a new run of a one-time job.
    Never,
}

impl View {
    /// Whether the service's current spec may run.
    pub fn admission(&self, service: &Service) -> AdmissionState {
        if self.current_admission(service).is_some() {
            return AdmissionState::Admitted;
        }
        if service.is_one_time_job() {
            let has_started = self.admitted_tasks(service).any(|task| task.job_iteration == service.job_iteration());
            return if has_started { AdmissionState::Admitted } else { AdmissionState::Never };
        }
        if !self.was_ever_admitted(service) {
            return AdmissionState::Never;
        }
        let awaits_dependencies = !service.spec.after.is_empty()
            && !service.has_rollback_status()
            && service.previous_spec.as_ref().is_some_and(|old_spec| requires_replacement(old_spec, &service.spec))
            && !self.has_started_current_spec(service);
        if awaits_dependencies { AdmissionState::Withheld } else { AdmissionState::Admitted }
    }

    /// Returns the service definition from which to create tasks. While the new spec waits for its `--after` dependencies, this is a
    /// temporary copy with the previous spec and a paused update. That copy must never be written to the store.
    pub fn admitted_service<'a>(&self, service: &'a Service) -> Cow<'a, Service> {
        if self.admission(service) != AdmissionState::Withheld {
            return Cow::Borrowed(service);
        }
        let mut effective_service = service.clone();
        let old_spec = effective_service.previous_spec.take().unwrap_or_default();
        let spec = &mut effective_service.spec;
        (spec.task, spec.endpoint, spec.routes) = (old_spec.task, old_spec.endpoint, old_spec.routes);
        (spec.annotations, spec.after) = (old_spec.annotations, old_spec.after);
        effective_service.spec_version = service.previous_spec_version;
        effective_service.update_status = Some(UpdateStatus { state: UpdateState::Paused, ..UpdateStatus::default() });
        // Fall back to the spec of the newest task that was allowed to start. A service without a record may have had two successive
        // updates that both wait for `--after` dependencies. Then `previous_spec` is not allowed to run either.
        if self.record::<Admission>(&service.id).is_none()
            && self.admitted_tasks(service).all(|task| self.is_task_outdated(&effective_service, task))
            && let Some(task) = self.admitted_tasks(service).max_by_key(|task| task.spec_version)
            && !effective_service.spec.after.is_empty()
        {
            (effective_service.spec.task, effective_service.spec_version) = (task.spec.clone(), task.spec_version);
        }
        Cow::Owned(effective_service)
    }

    /// Returns the service's stored `Admission` record, which lets its tasks start. Returns `None` unless the record applies to the current
    /// spec or, for a one-time job, to the current run.
    pub fn current_admission(&self, service: &Service) -> Option<&Admission> {
        self.record::<Admission>(&service.id).filter(|admission_record| match service.is_one_time_job() {
            true => admission_record.job_iteration == service.job_iteration(),
            false => {
                (service.update_start_spec_version()..=service.spec_version).contains(&admission_record.spec_version)
            }
        })
    }

    /// The service's tasks, including ended ones, that are not held back by a dependency. Placeholder tasks for missed runs are excluded.
    pub fn admitted_tasks<'a>(&'a self, service: &'a Service) -> impl Iterator<Item = &'a Task> {
        let is_job = service.spec.mode.is_job();
        let tasks = self.tasks_of_service(&service.id).map(AsRef::as_ref);
        tasks.filter(move |task: &&Task| task.waits_for.is_empty() && (!is_job || task.job_iteration.is_some()))
    }

    fn was_ever_admitted(&self, service: &Service) -> bool {
        self.record::<Admission>(&service.id).is_some() || self.admitted_tasks(service).next().is_some()
    }

    fn has_started_current_spec(&self, service: &Service) -> bool {
        let is_current = |task: &Task| !self.is_task_outdated(service, task);
        // A service without a record may have replacement tasks with the new spec, although its update waits.
        let waits_for_dependency =
            |task: &Task| task.is_desired_to_run() && !task.waits_for.is_empty() && is_current(task);
        let is_waiting = service.dependency_wait().is_some()
            || service.phase().is_active() && self.tasks_of_service(&service.id).any(|task| waits_for_dependency(task));
        let is_active_or_from_update =
            |task: &Task| task.is_desired_to_run() || task.spec_version >= service.update_start_spec_version();
        !is_waiting && self.admitted_tasks(service).any(|task| is_active_or_from_update(task) && is_current(task))
    }

    /// Returns the store action that records that the `--after` conditions are met for the service's current spec and, for a one-time job,
    /// its current run.
    pub fn admit_spec(&self, service: &Service) -> StoreAction {
        let job_admission = self.current_admission(service).filter(|_| service.is_one_time_job());
        self.put_admission(service, job_admission.copied().unwrap_or_default())
    }

    /// Returns the store action that lets a rolled-back service run without waiting for its `--after` dependencies.
    pub(crate) fn admit_rollback(&self, service: &Service) -> StoreAction {
        self.put_admission(service, Admission { is_rollback: true, ..Admission::default() })
    }

    /// Records `service rollback` of a job, which has no update status that would show it.
    pub fn record_job_rollback(&self, service: &Service) -> Option<StoreAction> {
        (service.spec.mode.is_job() && self.was_ever_admitted(service)).then(|| self.admit_rollback(service))
    }

    /// Like `admit_rollback`, but prevents a rolled-back one-time job from running again. The job gets a new iteration with no
    /// tasks, which stops the previous iteration and counts as completed. The caller must commit the modified `service` together with the
    /// returned action.
    pub fn skip_job_run(&self, service: &mut Service, now_ns: i64) -> StoreAction {
        if !service.is_one_time_job() {
            return self.admit_rollback(service);
        }
        // A job that does not run still has to run on restored data, at the next deploy.
        let is_data_restored = self.record::<Admission>(&service.id).is_some_and(|record| record.is_data_restored);
        service.start_job(now_ns);
        service.job_status.get_or_insert_default().completions = 0;
        self.put_admission(
            service,
            Admission { is_rollback: true, is_run_skipped: true, is_data_restored, ..Admission::default() },
        )
    }

    /// Whether the job's current iteration was created by [`Self::skip_job_run`].
    pub fn is_job_run_skipped(&self, service: &Service) -> bool {
        self.current_admission(service).is_some_and(|record| record.is_run_skipped)
    }

    /// The one-time jobs that have started, and that mount one of these volumes or depend on a service that does.
    pub fn jobs_depending_on(&self, volumes: &[String]) -> Vec<&Service> {
        let mounts_volume =
            |service: &Service| volumes.iter().any(|name| service.mounts_volume(&service.spec.task, 1, name, None));
        let is_dependent = |job: &&Service| {
            let dependencies = job.spec.after.iter().filter_map(|it| self.existing_service(&it.service));
            dependencies.chain([*job]).any(mounts_volume)
        };
        let jobs = self
            .services()
            .values()
            .map(AsRef::as_ref)
            .filter(|it: &&Service| it.is_one_time_job() && !it.pending_delete);
        jobs.filter(|job| self.admission(job) == AdmissionState::Admitted).filter(is_dependent).collect()
    }

    /// Marks the jobs that depend on these restored volumes as not run. A manager of the previous release could not read the mark.
    pub fn mark_jobs_as_not_run(&self, volumes: &[String]) -> Vec<StoreAction> {
        let mark = |job: &Service| {
            let record = self.current_admission(job).copied().unwrap_or_default();
            self.put_admission(job, Admission { is_data_restored: true, ..record })
        };
        let jobs = self.jobs_depending_on(volumes).into_iter();
        jobs.filter(|_| super::schema_level(self) == skep_cluster_model::version::LEVEL).map(mark).collect()
    }

    fn put_admission(&self, service: &Service, admission_flags: Admission) -> StoreAction {
        let admission_record =
            Admission { spec_version: service.spec_version, job_iteration: service.job_iteration(), ..admission_flags };
        self.put_record(&service.id, admission_record)
    }
}
