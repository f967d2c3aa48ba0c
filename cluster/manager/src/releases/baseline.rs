//! Records what serves when a release begins, which is the state to which an atomic release returns.

use prost::Message;
use skep_cluster_api::{MountType, Release, ReleaseAction, ReleaseBaseline, ReleaseBaselineService, ReleasePlan};
use skep_cluster_model::{
    BlobReference, Dependency, DependencyCondition, Mode, Phase, Service, ServiceSpec, SlotState, Task,
};
use skep_cluster_store::releases::STACK_LABEL;
use skep_cluster_store::{AdmissionState, View};
use skep_routes::route_name;

use super::handover::copy_traefik_labels;
use super::specs::{self, container_fingerprint, replicas_fingerprint};
use super::{history, live_service};
use crate::orchestrator::conditions::{ANY_VERSION, Condition, check_dependency};

/// The fingerprint of a service that does not exist.
const ABSENT: Vec<u8> = Vec::new();
/// Marks the entry in a rollback baseline's `fingerprints` that lists a service's protective settings. The prefix is followed by one hash
/// for each proxy route, the Traefik labels, each backup policy, and each of `single` and `volume_affinity` that is enabled.
const PROTECTIONS: &[u8] = b"protections:";
const SINGLE: &[u8] = b"single";
const VOLUME_AFFINITY: &[u8] = b"volume affinity";

/// Captures the state that a release starting in `view` would roll back to.
pub(super) fn capture(view: &View, release: &Release, plan: &ReleasePlan, now_ns: i64) -> ReleaseBaseline {
    let earlier =
        history::read_message::<ReleaseBaseline>(view, &history::baseline_key(&release.stack)).unwrap_or_default();
    let mut services = Vec::new();
    for (entry, step) in release.services.iter().zip(&plan.steps).filter(|(entry, _)| !entry.is_external) {
        let current_service = live_service(view, &entry.service_id);
        let saved =
            current_service.as_ref().and_then(|service| save_service(view, service, &earlier, entry.action(), now_ns));
        let mut baseline_entry = saved.unwrap_or_else(|| ReleaseBaselineService {
            name: entry.name.clone(),
            ..ReleaseBaselineService::default()
        });
        add_fingerprints(&mut baseline_entry, current_service.as_ref().map(|service| &service.spec));
        if entry.action() != ReleaseAction::Keep {
            add_fingerprints(&mut baseline_entry, step.spec.clone().map(ServiceSpec::from).as_ref());
        }
        services.push(baseline_entry);
    }
    let blobs =
        release.blobs.iter().filter_map(|blob| Some(specs::current_version(view.blobs().get(blob.id.as_str())?)));
    ReleaseBaseline { services, blobs: blobs.collect() }
}

/// The spec that a service had before a failed or unfinished predecessor; `None` if it did not exist.
fn earlier_spec(earlier: &ReleaseBaseline, entry: &ReleaseBaselineService, service: &Service) -> Option<ServiceSpec> {
    let mut spec = saved_service(entry, Some(service))?.spec;
    for reference in specs::pinned_references(&mut spec).filter(|reference| reference.version == 0) {
        reference.version =
            earlier.blobs.iter().find(|blob| blob.id == reference.blob_id).map_or(0, |blob| blob.version);
    }
    Some(spec)
}

/// The spec that the service's serving tasks have. If they differ, it is the older one.
fn serving_spec(view: &View, service: &Service, older_specs: &[&ServiceSpec], now_ns: i64) -> Option<ServiceSpec> {
    let tasks = Vec::from_iter(view.tasks_of_service(&service.id).map(AsRef::as_ref));
    let is_serving = |task: &&Task| {
        let slot_tasks = Vec::from_iter(tasks.iter().copied().filter(|other| other.task_slot() == task.task_slot()));
        task.is_running_as_desired() && SlotState::of(task, &slot_tasks, now_ns).is_serving()
    };
    let (outdated, current): (Vec<&Task>, Vec<&Task>) =
        tasks.iter().partition(|task| view.is_task_outdated(service, task));
    // An update that has completed leaves outdated tasks only on nodes that take no new ones.
    let is_updated = service.phase() == Phase::Idle && view.admission(service) != AdmissionState::Withheld;
    let is_current = current.iter().any(is_serving);
    let outdated = Vec::from_iter(outdated.into_iter().filter(is_serving).filter(|_| !(is_updated && is_current)));
    let has_tasks = |spec: &&ServiceSpec| {
        let candidate = Service { spec: ServiceSpec::clone(spec), ..service.clone() };
        outdated.iter().any(|task| !view.is_task_outdated(&candidate, task))
    };
    older_specs.iter().copied().find(has_tasks).or(is_current.then_some(&service.spec)).cloned()
}

/// `None` for a service that a failed predecessor has added to a working stack, and that has not served.
fn save_service(
    view: &View,
    service: &Service,
    earlier: &ReleaseBaseline,
    action: ReleaseAction,
    now_ns: i64,
) -> Option<ReleaseBaselineService> {
    let name = service.name().to_owned();
    let earlier_entry = earlier
        .services
        .iter()
        .find(|it| it.name == name && !it.was_never_good && !was_changed_by_hand(it, Some(service)));
    let earlier_spec = earlier_entry.and_then(|entry| earlier_spec(earlier, entry, service));
    let is_new =
        earlier_entry.is_some_and(|it| it.service.is_none()) && earlier.services.iter().any(|it| it.service.is_some());
    let completion_dependency = Dependency { service: name.clone(), condition: DependencyCondition::Completed.into() };
    // A rollback treats every job that it restores as completed, so it cannot restore one that has not.
    let is_unproven = super::is_held(view, service)
        || service.is_one_time_job()
            && !matches!(check_dependency(view, &completion_dependency, ANY_VERSION), Condition::Met);
    let is_data_restored = view.current_admission(service).is_some_and(|record| record.is_data_restored);
    let mut was_never_good = is_unproven && earlier_spec.is_none() || is_data_restored;
    let before_update = match view.admission(service) {
        AdmissionState::Withheld => Some(view.admitted_service(service).spec.clone()),
        _ => service.with_pre_update_spec(view.has_failed_update(service, now_ns)).map(|it| it.spec),
    };
    let older_specs = Vec::from_iter(earlier_spec.iter().chain(&before_update).chain(&service.previous_spec));
    let is_idle = !is_unproven && (service.spec.mode.is_job() || service.spec.mode == Mode::Replicated(0));
    let spec = match serving_spec(view, service, &older_specs, now_ns) {
        _ if is_idle => service.spec.clone(),
        Some(spec) if !service.spec.mode.is_job() => spec,
        _ if is_new => return None,
        // Nothing serves, so the last spec that did is the best one.
        _ => earlier_spec.or(before_update.filter(|_| action != ReleaseAction::Keep)).unwrap_or_else(|| {
            // In a stack whose first deploy has failed, no spec has.
            let stack = service.spec.annotations.labels.get(STACK_LABEL);
            was_never_good |=
                stack.is_some_and(|it| view.latest_release(it).is_some() && view.restorable_releases(it).is_empty());
            service.spec.clone()
        }),
    };
    let spec = specs::following_current_versions(view, with_rotated_secrets(view, service, spec));
    let service_snapshot = with_volumes_of(service, Service { spec, ..Service::default() });
    Some(ReleaseBaselineService {
        name,
        service: Some(service_snapshot.into()),
        fingerprints: Vec::new(),
        was_never_good,
    })
}

/// Gives `spec` the values that `secret update` has given to the service, unless that has failed. An undo must not take those back.
fn with_rotated_secrets(view: &View, service: &Service, mut spec: ServiceSpec) -> ServiceSpec {
    let predecessor = service.spec.annotations.labels.get(STACK_LABEL).and_then(|stack| view.latest_release(stack));
    let is_deployed = |secret: &BlobReference| {
        predecessor.iter().flat_map(|it| &it.blobs).any(|it| (&it.id, it.version) == (&secret.blob_id, secret.version))
    };
    let rotated =
        service.spec.task.container.secrets.iter().filter(|it| !is_deployed(it) && service.phase() != Phase::Paused);
    for secret in rotated {
        let saved = spec
            .task
            .container
            .secrets
            .iter_mut()
            .filter(|it| it.blob_id == secret.blob_id && !it.updates_in_running_task());
        saved.for_each(|it| it.version = secret.version);
    }
    spec
}

/// Returns `service` with the volume placement state of `source`, such as which nodes hold its volumes.
pub(super) fn with_volumes_of(source: &Service, service: Service) -> Service {
    Service {
        volume_nodes: source.volume_nodes.clone(),
        volume_order: source.volume_order.clone(),
        no_default_volume_affinity: source.no_default_volume_affinity,
        image_volumes: source.image_volumes.clone(),
        host_names: source.host_names.clone(),
        ..service
    }
}

fn add_fingerprints(baseline_entry: &mut ReleaseBaselineService, spec: Option<&ServiceSpec>) {
    let new_fingerprints = spec.map_or(vec![ABSENT], |spec| {
        vec![container_fingerprint(spec), replicas_fingerprint(spec), protections_fingerprint(spec)]
    });
    baseline_entry.fingerprints.retain(|known_fingerprint| !new_fingerprints.contains(known_fingerprint));
    baseline_entry.fingerprints.splice(0..0, new_fingerprints);
}

/// Finds a service by name, unless it is being removed. Rollback baselines use names because one release can remove a service and the next
/// can create it again.
pub(super) fn service_named<'a>(view: &'a View, name: &str) -> Option<&'a Service> {
    view.services_named(name).map(AsRef::as_ref).find(|service| !service.pending_delete)
}

/// Whether the service's container spec was changed, or the service removed, outside the release.
pub(super) fn was_changed_by_hand(baseline_entry: &ReleaseBaselineService, current_service: Option<&Service>) -> bool {
    let fingerprint_of =
        |service: Option<&Service>| service.map_or(ABSENT, |service| container_fingerprint(&service.spec));
    let current_fingerprint = fingerprint_of(current_service);
    !baseline_entry.fingerprints.contains(&current_fingerprint)
        && current_fingerprint != fingerprint_of(saved_service(baseline_entry, None).as_ref())
}

/// The service to roll back to. It keeps the replica count and the protections (routes, backup policies and flags) that were set manually.
pub(super) fn saved_service(
    baseline_entry: &ReleaseBaselineService,
    current_service: Option<&Service>,
) -> Option<Service> {
    let mut service = Service::from(baseline_entry.service.clone()?);
    if let Some(current_service) = current_service
        .filter(|live_service| !baseline_entry.fingerprints.contains(&replicas_fingerprint(&live_service.spec)))
    {
        service.spec.mode = current_service.spec.mode;
    }
    if let Some(current_service) = current_service {
        keep_added_protections(baseline_entry, &current_service.spec, &mut service.spec);
    }
    Some(service)
}

fn protections_fingerprint(spec: &ServiceSpec) -> Vec<u8> {
    let mut setting_hashes = PROTECTIONS.to_vec();
    setting_hashes.extend(spec.routes.iter().flat_map(|route| specs::hash(route.as_bytes())));
    setting_hashes.extend(spec.backups.iter().flat_map(|policy| specs::hash(&policy.encode_to_vec())));
    let flags = [spec.task.single.then_some(SINGLE), spec.volume_affinity.then_some(VOLUME_AFFINITY)];
    setting_hashes.extend(flags.into_iter().flatten().flat_map(specs::hash));
    setting_hashes.extend(specs::hash(&traefik_labels(spec)));
    setting_hashes
}

fn traefik_labels(spec: &ServiceSpec) -> Vec<u8> {
    let mut only_labels = ServiceSpec::default();
    copy_traefik_labels(spec, &mut only_labels);
    only_labels.annotations.encode_to_vec()
}

/// Copies the routes, Traefik labels, backup policies and protective flags that were added outside any release from `current_spec` to `target_spec`, so
/// that a rollback keeps them.
fn keep_added_protections(
    baseline_entry: &ReleaseBaselineService,
    current_spec: &ServiceSpec,
    target_spec: &mut ServiceSpec,
) {
    let mut hash_lists =
        Vec::from_iter(baseline_entry.fingerprints.iter().filter_map(|it| it.strip_prefix(PROTECTIONS)));
    // The first fingerprints are of the release's spec. A service that does not have that spec has its settings from elsewhere.
    if hash_lists.len() > 1 && baseline_entry.fingerprints.first() != Some(&container_fingerprint(current_spec)) {
        hash_lists.remove(0);
    }
    let added_outside_release = |setting_bytes: &[u8]| {
        let hash = specs::hash(setting_bytes);
        hash_lists.iter().flat_map(|list| list.chunks(hash.len())).all(|known_hash| known_hash != hash.as_slice())
    };
    for route in current_spec.routes.iter().filter(|route| added_outside_release(route.as_bytes())) {
        target_spec.routes.retain(|old| route_name(old).ok() != route_name(route).ok());
        target_spec.routes.push(route.clone());
    }
    if current_spec.has_traefik_labels() && added_outside_release(&traefik_labels(current_spec)) {
        copy_traefik_labels(current_spec, target_spec);
    }
    for policy in current_spec.backups.iter().filter(|policy| added_outside_release(&policy.encode_to_vec())) {
        if target_spec.task.container.mounts.iter().any(|mount| mount.source == policy.volume) {
            target_spec.backups.retain(|old| old.volume != policy.volume || old.target != policy.target);
            target_spec.backups.push(policy.clone());
        }
    }
    target_spec.task.single |= current_spec.task.single && added_outside_release(SINGLE);
    let has_volume = target_spec.task.container.mounts.iter().any(|mount| mount.r#type() == MountType::Volume);
    if has_volume && current_spec.volume_affinity && added_outside_release(VOLUME_AFFINITY) {
        (target_spec.volume_affinity, target_spec.no_volume_affinity) = (true, false);
    }
}

#[cfg(test)]
mod tests {
    use skep_cluster_api::{BackupPolicy, Mount};

    use super::*;

    #[test]
    fn stack_rollback_keeps_manually_added_backups_affinity_and_single_flag() {
        let mut old = Service::default();
        let mount = Mount { r#type: MountType::Volume.into(), source: "data".into(), ..Mount::default() };
        old.spec.task.container.mounts.push(mount);
        let mut saved = ReleaseBaselineService::default();
        add_fingerprints(&mut saved, Some(&old.spec));
        let mut current = ServiceSpec { volume_affinity: true, ..old.spec.clone() };
        current.task.single = true;
        current.backups.push(BackupPolicy { volume: "data".into(), ..BackupPolicy::default() });
        for expected in [&current, &old.spec] {
            let mut goal = old.spec.clone();
            keep_added_protections(&saved, &current, &mut goal);
            assert_eq!(&goal, expected);
            add_fingerprints(&mut saved, Some(&current));
        }
    }
}
