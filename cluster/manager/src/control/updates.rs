//! Pure functions that compute a service's update status and rollback spec when it gets a new spec, or is promoted,
//! aborted or rolled back.
//!
//! Invariant: while an update is paused by a failure, has an unpromoted canary, or waits for its dependencies, its spec never becomes the
//! service's `previous_spec` (the rollback target).

use std::collections::BTreeSet;

use skep_cluster_model::error::Error;
use skep_cluster_model::{
    AutoscaleStatus, BlobReference, Phase, PortConfig, Service, ServiceSpec, Task, UpdateState, UpdateStatus,
    requires_replacement,
};
use skep_cluster_store::{AdmissionState, View};

use super::spec;

/// Returns the service with a new, already validated specification; `now_ns` is in nanoseconds since the epoch.
pub(super) fn with_new_spec(view: &View, stored_service: &Service, new_spec: ServiceSpec, now_ns: i64) -> Service {
    let has_failed = view.has_failed_update(stored_service, now_ns);
    let mut service = Service { spec: new_spec, spec_version: view.version() + 1, ..stored_service.clone() };
    let (current_spec, new_spec) = (&stored_service.spec, &service.spec);
    let is_redeploy = starts_new_update(view, stored_service, &service);
    let is_failed_or_held = has_failed || is_held_back(view, stored_service);
    match &stored_service.previous_spec {
        // A rollback undoes the unfinished update, not other changes made meanwhile.
        Some(prior_spec) if is_failed_or_held || stored_service.phase() != Phase::Idle && !is_redeploy => {
            let mut rollback_spec = prior_spec.clone();
            copy_if_changed(&mut rollback_spec.mode, &current_spec.mode, &new_spec.mode);
            if !is_redeploy {
                carry_into_rollback_spec(&mut rollback_spec, current_spec, new_spec);
                let with_settings = carry_service_settings_into_rollback(rollback_spec.clone(), current_spec, new_spec);
                // Validate the settings that were copied into the rollback spec, because they may depend on a limit or volume that only the
                // updated spec has.
                if with_settings != rollback_spec
                    && spec::check_service(view, &mut with_settings.clone(), Some(&stored_service.id)).is_ok()
                {
                    rollback_spec = with_settings;
                }
            }
            service.previous_spec = Some(rollback_spec);
        }
        None if has_only_held_tasks(view, stored_service) => {}
        // Submitting the same spec again must not overwrite the previous spec.
        _ if !current_spec.has_same_settings(new_spec) => {
            service.previous_spec_version = stored_service.spec_version;
            service.previous_spec = Some(current_spec.clone());
        }
        _ => {}
    }
    if let Some(rollback_spec) = &mut service.previous_spec {
        keep_backup_policies(view, &stored_service.id, rollback_spec, new_spec);
    }
    // Volume affinity (scheduling tasks on the nodes that hold their volumes) is being turned on. Clear the old volume locations, which
    // were retained only for a rollback, because tasks may have written on other nodes since.
    if service.has_volume_affinity() && !stored_service.has_volume_affinity() {
        service.volume_nodes.clear();
    }
    // A replica count that the user sets holds until the autoscaler's next measurement.
    if current_spec.mode != new_spec.mode || new_spec.autoscale.is_none() {
        service.autoscale = None;
    } else if current_spec.autoscale != new_spec.autoscale {
        // The load has not changed, so keep the replica count.
        let keep_replicas = |status: AutoscaleStatus| AutoscaleStatus {
            replicas: stored_service.effective_replicas(status.replicas),
            ..status
        };
        service.autoscale = stored_service.autoscale.map(keep_replicas);
    }
    // Clear the status on a redeploy, or clients would mistake the previous update's completion for the new one's.
    let update_status =
        if is_redeploy { None } else { continued_update_status(view, stored_service, &service, has_failed, now_ns) };
    Service { update_status, ..service }
}

/// Gives the rollback spec the policies of the volumes for which it has none, so that no rollback ends a volume's backups.
fn keep_backup_policies(view: &View, service_id: &str, rollback_spec: &mut ServiceSpec, new_spec: &ServiceSpec) {
    let is_unprotected = |volume: &String| {
        rollback_spec.task.data_mounts().any(|mount| mount.source == *volume)
            && rollback_spec.backups.iter().all(|policy| policy.volume != *volume)
    };
    let missing = Vec::from_iter(new_spec.backups.iter().filter(|policy| is_unprotected(&policy.volume)).cloned());
    if missing.is_empty() {
        return;
    }
    let protected_spec =
        ServiceSpec { backups: [rollback_spec.backups.clone(), missing].concat(), ..rollback_spec.clone() };
    if spec::check_service(view, &mut protected_spec.clone(), Some(service_id)).is_ok() {
        *rollback_spec = protected_spec;
    }
}

/// Whether changing `stored_service` to `updated_service` starts a new rolling update. While a rolling update is unfinished, a change to
/// the placement rules starts a new one only if it requires replacing a task.
fn starts_new_update(view: &View, stored_service: &Service, updated_service: &Service) -> bool {
    if stored_service.phase() == Phase::Idle {
        return requires_replacement(&stored_service.spec, &updated_service.spec);
    }
    let mut spec_with_old_placement = updated_service.spec.clone();
    spec_with_old_placement.task.placement.clone_from(&stored_service.spec.task.placement);
    let becomes_outdated = |task: &Task| {
        task.is_desired_to_run()
            && !view.is_task_outdated(stored_service, task)
            && view.is_task_outdated(updated_service, task)
    };
    requires_replacement(&stored_service.spec, &spec_with_old_placement)
        || spec_with_old_placement != updated_service.spec
            && view.tasks_of_service(&stored_service.id).any(|task| becomes_outdated(task))
}

/// Copies a setting's new value into the rollback spec, if this update changes the setting.
fn copy_if_changed<T: PartialEq + Clone>(rollback_value: &mut T, current_value: &T, new_value: &T) {
    if current_value != new_value {
        rollback_value.clone_from(new_value);
    }
}

/// Applies the difference between `current_ports` and `updated_ports` to `rollback_ports`, so that the change survives a rollback of the
/// unfinished rolling update. Skips a new port whose target port that update introduced, because the old tasks do not listen on it.
fn copy_changed_ports(
    rollback_ports: &mut Vec<PortConfig>,
    current_ports: &[PortConfig],
    updated_ports: &[PortConfig],
) {
    let has_same_target = |ports: &[PortConfig], new_port: &PortConfig| {
        ports.iter().any(|port| (port.protocol, port.target_port) == (new_port.protocol, new_port.target_port))
    };
    let has_ingress_ports = rollback_ports.iter().any(PortConfig::is_ingress);
    let should_copy = |new_port: &&PortConfig| {
        has_ingress_ports
            && !current_ports.contains(new_port)
            && (has_same_target(rollback_ports, new_port) || !has_same_target(current_ports, new_port))
    };
    let added_ports: Vec<&PortConfig> = updated_ports.iter().filter(should_copy).collect();
    rollback_ports.retain(|port| updated_ports.contains(port) || !current_ports.contains(port));
    for new_port in added_ports {
        if !rollback_ports.iter().any(|existing_port| {
            existing_port == new_port || new_port.published_port != 0 && existing_port.is_same_port(new_port)
        }) {
            rollback_ports.push(new_port.clone());
        }
    }
}

/// Applies the difference between the proxy routes `current` and `updated_routes` to `rollback`, so that the change survives a rollback of
/// the unfinished rolling update. Skips routes that the rolling update itself added, changed or removed.
fn copy_changed_routes(rollback: &mut Vec<String>, current: &[String], updated_routes: &[String]) {
    if current == updated_routes {
        return;
    }
    let name_of = |route: &String| skep_routes::route_name(route).ok();
    let (rollback_routes, current_routes) = (BTreeSet::from_iter(rollback.iter()), BTreeSet::from_iter(current));
    let changed_by_update: BTreeSet<_> =
        rollback_routes.symmetric_difference(&current_routes).copied().map(name_of).collect();
    rollback.retain(|route| changed_by_update.contains(&name_of(route)));
    rollback.extend(updated_routes.iter().filter(|route| !changed_by_update.contains(&name_of(route))).cloned());
}

/// Copies the service-level settings that differ between `current_spec` and `new_spec` into `rollback_spec`. A rollback then undoes the
/// rolling update, but preserves settings that the user changed while that update was in progress.
fn carry_service_settings_into_rollback(
    mut rollback_spec: ServiceSpec,
    current_spec: &ServiceSpec,
    new_spec: &ServiceSpec,
) -> ServiceSpec {
    copy_if_changed(&mut rollback_spec.update, &current_spec.update, &new_spec.update);
    copy_if_changed(&mut rollback_spec.rollback, &current_spec.rollback, &new_spec.rollback);
    copy_if_changed(&mut rollback_spec.autoscale, &current_spec.autoscale, &new_spec.autoscale);
    copy_if_changed(&mut rollback_spec.rebalance, &current_spec.rebalance, &new_spec.rebalance);
    copy_if_changed(
        &mut rollback_spec.rebalance_parallelism,
        &current_spec.rebalance_parallelism,
        &new_spec.rebalance_parallelism,
    );
    copy_if_changed(&mut rollback_spec.after, &current_spec.after, &new_spec.after);
    copy_if_changed(&mut rollback_spec.volume_affinity, &current_spec.volume_affinity, &new_spec.volume_affinity);
    copy_if_changed(
        &mut rollback_spec.no_volume_affinity,
        &current_spec.no_volume_affinity,
        &new_spec.no_volume_affinity,
    );
    copy_if_changed(
        &mut rollback_spec.move_volumes_on_drain,
        &current_spec.move_volumes_on_drain,
        &new_spec.move_volumes_on_drain,
    );
    copy_if_changed(&mut rollback_spec.no_single, &current_spec.no_single, &new_spec.no_single);
    copy_if_changed(&mut rollback_spec.backups, &current_spec.backups, &new_spec.backups);
    copy_changed_routes(&mut rollback_spec.routes, &current_spec.routes, &new_spec.routes);
    copy_changed_ports(&mut rollback_spec.endpoint.ports, &current_spec.endpoint.ports, &new_spec.endpoint.ports);
    let (old_labels, new_labels) = (&current_spec.annotations.labels, &new_spec.annotations.labels);
    let labels = &mut rollback_spec.annotations.labels;
    labels.retain(|key, _| new_labels.contains_key(key) || !old_labels.contains_key(key));
    labels.extend(new_labels.clone().into_iter().filter(|(key, value)| old_labels.get(key) != Some(value)));
    rollback_spec
}

/// Whether the service's spec must wait for a canary promotion or for its dependencies before all tasks may get it.
fn is_held_back(view: &View, service: &Service) -> bool {
    has_unpromoted_canary(service)
        || view.admission(service) == AdmissionState::Withheld
        || has_only_held_tasks(view, service)
}

/// Whether the service's tasks still wait for their first start. A rollback to this spec would bypass their start conditions.
fn has_only_held_tasks(view: &View, service: &Service) -> bool {
    !service.spec.mode.is_job()
        && view.admission(service) == AdmissionState::Never
        && view.tasks_of_service(&service.id).next().is_some()
}

/// Whether the service's running or paused update has an unpromoted canary.
fn has_unpromoted_canary(service: &Service) -> bool {
    let is_unpromoted = |status: &UpdateStatus| {
        matches!(status.state, UpdateState::Updating | UpdateState::Canary | UpdateState::Paused) && !status.promoted
    };
    canary_count(&service.spec) > 0 && service.update_status.as_ref().is_some_and(is_unpromoted)
}

/// Ports and secret or config versions that change during an update survive its rollback, because the new ports and passwords are already
/// in use. Resource limits do not, because only the update's own tasks get them.
fn carry_into_rollback_spec(rollback_spec: &mut ServiceSpec, current_spec: &ServiceSpec, new_spec: &ServiceSpec) {
    if rollback_spec.endpoint == current_spec.endpoint && rollback_spec.task.networks == current_spec.task.networks {
        rollback_spec.endpoint.clone_from(&new_spec.endpoint);
    }
    fn files(spec: &ServiceSpec) -> impl Iterator<Item = &BlobReference> {
        spec.task.container.secrets.iter().chain(&spec.task.container.configs)
    }
    let container = &mut rollback_spec.task.container;
    for (_, new) in
        files(current_spec).zip(files(new_spec)).filter(|(old_reference, new)| old_reference.version != new.version)
    {
        let reference = container.secrets.iter_mut().chain(&mut container.configs);
        for reference in
            reference.filter(|reference| reference.blob_id == new.blob_id && !reference.updates_in_running_task())
        {
            (reference.version, reference.in_place) = (new.version, new.in_place);
        }
    }
}

/// The update status of `stored_service` after a change that replaces no task.
fn continued_update_status(
    view: &View,
    stored_service: &Service,
    updated_service: &Service,
    update_failed: bool,
    now_ns: i64,
) -> Option<UpdateStatus> {
    let (status, current_spec, new_spec) =
        (stored_service.update_status.clone()?, &stored_service.spec, &updated_service.spec);
    // Scaling alone does not resume a failed update, because the user needs the added tasks to work.
    let only_scales = current_spec.mode != new_spec.mode
        && ServiceSpec { mode: new_spec.mode, ..current_spec.clone() }.has_same_settings(new_spec);
    let has_old_tasks = || {
        view.tasks_of_service(&stored_service.id)
            .any(|task| task.is_desired_to_run() && view.is_task_outdated(updated_service, task))
    };
    match status.state {
        // Existing canary tasks count towards the new canary count.
        UpdateState::Canary if canary_count(current_spec) != canary_count(new_spec) => Some(status.in_progress(false)),
        UpdateState::Canary | UpdateState::Updating | UpdateState::RollbackStarted => Some(status),
        UpdateState::Paused if update_failed => {
            if only_scales || current_spec.task == new_spec.task && !has_old_tasks() {
                return Some(status);
            }
            let since_version = updated_service.spec_version;
            Some(UpdateStatus { started_at_ns: now_ns, completed_at_ns: 0, since_version, ..status.in_progress(false) })
        }
        UpdateState::RollbackPaused if only_scales && has_old_tasks() => Some(status),
        _ => None,
    }
}

fn canary_count(spec: &ServiceSpec) -> u64 {
    spec.update.map_or(0, |config| config.canary)
}

/// Returns the service with its update resumed after the canary stage.
pub(super) fn promote_canary(stored_service: &Service) -> Result<Service, Error> {
    let status = stored_service
        .update_status
        .clone()
        .filter(|_| stored_service.unpromoted_canary_count().is_some())
        .ok_or_else(|| {
            let name = stored_service.name();
            let error_hint = match stored_service.update_state() {
                UpdateState::Paused => "its update has failed, and `service update` takes it up",
                _ => "`service update --update-canary` makes one",
            };
            Error::conflict(format!("service {name} has no canary to promote: {error_hint}"))
        })?;
    let status = UpdateStatus { promoted: true, ..status.in_progress(false) };
    Ok(Service { update_status: Some(status), ..stored_service.clone() })
}

/// The service with its unfinished update rolled back.
pub(super) fn abort_update(view: &View, stored_service: &Service, now_ns: i64) -> Result<Service, Error> {
    match stored_service.update_state() {
        UpdateState::Updating | UpdateState::Paused | UpdateState::Canary => {
            start_rollback(view, stored_service, now_ns, "update aborted")
        }
        _ => {
            let name = stored_service.name();
            Err(Error::conflict(format!(
                "service {name} has no update to abort: `service rollback` reverts the last one"
            )))
        }
    }
}

/// The service with a rollback started that changes only code: it keeps its secrets' values, and the data of a completed update.
pub(super) fn roll_back_code(view: &View, stored_service: &Service, now_ns: i64) -> Result<Service, Error> {
    let (mut service, name) = (stored_service.clone(), stored_service.name());
    let (current, is_completed) = (&stored_service.spec, stored_service.phase() == Phase::Idle);
    if let Some(previous) = &mut service.previous_spec {
        let was_changed = *previous != *current;
        // Docker's way to rotate a secret is another one at the same target.
        for reference in previous.task.container.secrets.iter_mut().filter(|_| is_completed) {
            let mut in_use = current.task.container.secrets.iter();
            if let Some(successor) = in_use.find(|it| it.target == reference.target && it.blob_id != reference.blob_id)
            {
                reference.clone_from(successor);
            }
        }
        for reference in previous.task.container.secrets.iter_mut().filter(|it| !it.updates_in_running_task()) {
            let in_use = current.task.container.secrets.iter().find(|it| it.blob_id == reference.blob_id);
            let stored_version = || view.blobs().get(reference.blob_id.as_str()).map(|blob| blob.version);
            let version = in_use.map(|it| it.version).filter(|it| *it != 0).or_else(stored_version);
            reference.version = version.unwrap_or(reference.version);
        }
        if was_changed && previous.has_same_settings(current) {
            return Err(Error::conflict(format!(
                "the last update of service {name} changed only a secret's value, which a rollback keeps: use `skep secret rollback`, \
                 or `service update` with --secret-rm and --secret-add"
            )));
        }
        if let Some(refusal) = view.rollback_refusal(stored_service, previous).filter(|_| is_completed) {
            return Err(Error::conflict(refusal));
        }
    }
    start_rollback(view, &service, now_ns, "manually requested rollback")
}

/// The service with a rollback to its previous spec started.
fn start_rollback(view: &View, stored_service: &Service, now_ns: i64, message: &str) -> Result<Service, Error> {
    let Some(mut previous_spec) = stored_service.previous_spec.clone() else {
        return Err(Error::conflict(format!(
            "service {} does not have a previous spec: it was never updated, or its update was rolled back",
            stored_service.name()
        )));
    };
    spec::check_service(view, &mut previous_spec, Some(&stored_service.id))
        .map_err(|error| rollback_error(stored_service, &error))?;
    view.force_update_to_change_egress(&stored_service.spec, &mut previous_spec);
    let mut service = stored_service.clone();
    // Do not keep a held-back spec as the previous one. A second rollback would give it to all tasks, bypassing its canary and its
    // dependencies.
    (service.previous_spec, service.previous_spec_version) = match is_held_back(view, stored_service) {
        true => (None, 0),
        false => (Some(stored_service.spec.clone()), stored_service.spec_version),
    };
    if previous_spec.mode != stored_service.spec.mode || previous_spec.autoscale.is_none() {
        service.autoscale = None;
    }
    service.spec = previous_spec;
    service.spec_version = view.version() + 1;
    service.update_status = Some(UpdateStatus {
        state: UpdateState::RollbackStarted,
        started_at_ns: now_ns,
        since_version: service.spec_version,
        message: message.into(),
        ..UpdateStatus::default()
    });
    Ok(service)
}

/// The error for an invalid previous spec. It adds context, since the cause is not in the user's request.
pub(super) fn rollback_error(service: &Service, error: &Error) -> Error {
    let name = service.name();
    let message = format!(
        "service {name} cannot go back to its previous spec: {error}. `skep service update` can take back the rest: see \
         PreviousSpec in `skep service inspect {name}`"
    );
    Error::new(error.kind(), message)
}

#[cfg(test)]
mod tests {
    use skep_cluster_model::{Annotations, ContainerSpec, TaskSpec, UpdateConfig};

    use super::*;

    fn spec(image: &str) -> ServiceSpec {
        let container = ContainerSpec { image: image.into(), ..ContainerSpec::default() };
        ServiceSpec {
            annotations: Annotations { name: "web".into(), ..Annotations::default() },
            task: TaskSpec { container, ..TaskSpec::default() },
            ..ServiceSpec::default()
        }
    }

    #[test]
    fn identical_spec_keeps_a_running_update_and_the_rollback_spec() {
        for (state, keeps_status) in [
            (UpdateState::Paused, true),
            (UpdateState::RollbackPaused, false),
            (UpdateState::Updating, true),
            (UpdateState::Completed, false),
        ] {
            let stored = Service {
                id: "w".into(),
                spec: spec("new"),
                previous_spec: Some(spec("old")),
                update_status: Some(UpdateStatus { state, ..UpdateStatus::default() }),
                ..Service::default()
            };
            let reapplied = with_new_spec(&View::default(), &stored, spec("new"), 0);
            assert_eq!(reapplied.update_status.is_some(), keeps_status, "{state:?}");
            assert_eq!(reapplied.previous_spec, Some(spec("old")));
            let other = with_new_spec(&View::default(), &stored, spec("newer"), 0);
            let rollback_image = if state == UpdateState::Paused { "old" } else { "new" };
            assert_eq!((other.update_status, other.previous_spec), (None, Some(spec(rollback_image))));
        }
    }

    #[test]
    fn service_update_during_canary_rollback_keeps_last_good_spec_as_previous_spec() {
        let careful =
            |image| ServiceSpec { update: Some(UpdateConfig { canary: 1, ..UpdateConfig::default() }), ..spec(image) };
        let stored = Service {
            spec: careful("good"),
            previous_spec: Some(careful("bad")),
            update_status: Some(UpdateStatus { state: UpdateState::RollbackStarted, ..UpdateStatus::default() }),
            ..Service::default()
        };
        assert_eq!(with_new_spec(&View::default(), &stored, careful("mended"), 0).previous_spec, Some(careful("good")));
    }

    #[test]
    fn changing_autoscale_limits_keeps_the_replica_count_within_them() {
        let up_to = |max_replicas| ServiceSpec {
            autoscale: Some(skep_cluster_model::Autoscale { min_replicas: 1, max_replicas, ..Default::default() }),
            ..spec("web")
        };
        let autoscale = Some(AutoscaleStatus { replicas: 3, ..AutoscaleStatus::default() });
        let stored = Service { spec: up_to(3), autoscale, ..Service::default() };
        assert_eq!(
            [4, 2].map(|limit| with_new_spec(&View::default(), &stored, up_to(limit), 0).effective_replicas(1)),
            [3, 2]
        );
    }
}
