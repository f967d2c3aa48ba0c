//! Makes new content of a secret or config a stage of the release, for the services whose running tasks get it in place.
//!
//! The release's first commit stores the new version, but the old one stays current until the first such service has its turn.

use skep_cluster_api::{ReleaseAction, ReleaseBlob, ReleaseFailure, ReleaseFailureKind};
use skep_cluster_model::error::Error;
use skep_cluster_model::{Blob, Service, ServiceSpec, Task, blob_references};
use skep_cluster_store::{View, update};
use skep_common::duration::SECOND_NS;

use super::pass::Pass;
use super::{Draft, ServiceChange, live_service, specs};

const HEALTH_INTERVAL_DEFAULT_NS: i64 = 30 * SECOND_NS;
const HEALTH_RETRIES_DEFAULT: u32 = 3;

/// The secrets and configs of which the running tasks of this spec get each new version.
pub(super) fn followed_blobs<'a>(view: &'a View, spec: &'a ServiceSpec) -> impl Iterator<Item = &'a Blob> {
    let references = blob_references(&spec.task.container).map(|(_, reference)| reference);
    references
        .filter(|it| it.updates_in_running_task())
        .filter_map(|it| Some(&**view.blobs().get(it.blob_id.as_str())?))
}

/// When a task's node confirmed the current version of a secret or config that changes in place; `None` while it has another.
pub(super) fn received_at_ns(task: &Task, blob: &Blob) -> Option<i64> {
    let details = &task.status.details;
    match details.blob_versions.get(blob.id.as_str()) {
        Some(version) => (*version == blob.version).then_some(details.blob_versions_at_ns.max(blob.meta.updated_at_ns)),
        // The node has reported no versions for this task.
        None => Some(blob.meta.updated_at_ns),
    }
}

/// How long a task is watched after it has got new content: the monitor period, and the time that its health check needs to fail.
pub(super) fn watch_period_ns(service: &Service, task: &Task) -> i64 {
    let check = task.spec.container.health_check.clone().unwrap_or_default();
    let interval_ns = if check.interval_ns > 0 { check.interval_ns } else { HEALTH_INTERVAL_DEFAULT_NS };
    let retries = if check.retries > 0 { check.retries } else { HEALTH_RETRIES_DEFAULT };
    let health_ns = if task.has_health_check() { interval_ns.saturating_mul(retries.into()) } else { 0 };
    service.monitor_period_ns(false).saturating_add(health_ns)
}

/// Says that running tasks have got new content since `since_ns`. A server such as nginx keeps its old configuration if the new one has an
/// error, which no one outside can see.
pub(super) fn describe_reload(view: &View, service: &Service, since_ns: i64) -> Option<String> {
    let was_running = |blob: &Blob| {
        let mut tasks = view.tasks_of_service(&service.id).filter(|task| task.is_running_as_desired());
        tasks.any(|task| task.status.running_at_ns < blob.meta.updated_at_ns)
    };
    let blob =
        followed_blobs(view, &service.spec).find(|blob| blob.meta.updated_at_ns >= since_ns && was_running(blob))?;
    Some(format!(
        "its running tasks have the new {} {}, but only `skep service logs {}` shows whether the program has loaded it",
        blob.kind,
        blob.name(),
        service.name()
    ))
}

/// Turns the unchanged services that get new content into updates. Returns the old versions of that content.
pub(super) fn mark_followers(before: &View, view: &View, changes: &mut [ServiceChange]) -> Vec<ReleaseBlob> {
    let mut old_versions = Vec::new();
    for change in changes.iter_mut().filter(|change| change.action != ReleaseAction::Remove) {
        let Some(service) = live_service(before, &change.id).filter(|it| !it.spec.mode.is_job()) else { continue };
        for old in followed_blobs(before, &service.spec) {
            if view.blobs().get(&old.id).is_some_and(|new| new.version != old.version) {
                change.action = ReleaseAction::Update;
                old_versions.push(specs::current_version(old));
            }
        }
    }
    old_versions
}

pub(super) fn postpone(draft: &mut Draft, old_versions: &[ReleaseBlob]) {
    for old in old_versions {
        let blob =
            draft.view().blobs().get(old.id.as_str()).map(|blob| Blob { version: old.version, ..Blob::clone(blob) });
        draft.apply(blob.map(update));
    }
}

impl Pass<'_> {
    /// Makes the release's versions current for what this service follows, unless another command has changed them.
    pub(super) fn activate_blobs(&mut self, index: usize) -> Result<(), Error> {
        let specs =
            Vec::from_iter(self.service(index).map(|it| it.spec.clone()).into_iter().chain(self.planned_spec(index)));
        let current =
            Vec::from_iter(specs.iter().flat_map(|spec| followed_blobs(self.view(), spec)).map(specs::current_version));
        for new in self.release.blobs.clone() {
            let Some(old) = current.iter().find(|old| old.id == new.id && old.version != new.version) else { continue };
            if self.baseline()?.blobs.contains(old) {
                let excluded_ids = Vec::from_iter(self.service_ids.iter().cloned());
                self.draft.apply(self.validator.restore_blob(self.view(), &new, &excluded_ids)?);
            }
        }
        Ok(())
    }

    /// The failure of a stable task that has ended right after this release gave it new content.
    pub(super) fn failure_in_place(&self, service: &Service) -> Option<ReleaseFailure> {
        let monitor_ns = service.monitor_period_ns(false);
        let mut blobs =
            followed_blobs(self.view(), &service.spec).filter(|it| it.meta.updated_at_ns >= self.release.started_at_ns);
        blobs.find_map(|blob| {
            let changed_ns = blob.meta.updated_at_ns;
            let task = self.view().tasks_of_service(&service.id).find(|task| {
                let received_ns = received_at_ns(task, blob).unwrap_or(changed_ns);
                super::verdict::exited_by_itself(task)
                    && (1..=changed_ns.saturating_sub(monitor_ns)).contains(&task.status.running_at_ns)
                    && (changed_ns..=received_ns.saturating_add(watch_period_ns(service, task)))
                        .contains(&task.applied_at_ns())
            })?;
            Some(ReleaseFailure {
                kind: ReleaseFailureKind::TasksFailed.into(),
                cause: format!("a task ended when it got the new {} {}: {}", blob.kind, blob.name(), task.end_reason()),
                task_id: task.id.to_string(),
                ..ReleaseFailure::default()
            })
        })
    }
}
