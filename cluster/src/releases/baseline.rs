//! Records the last good state of a stack, to which an atomic release returns.

use std::collections::BTreeMap;

use prost::Message;
use skep_routes::route_name;

use super::specs::{self, container_fingerprint, replicas_fingerprint};
use super::{history, live_service};
use crate::api::{
    MountType, Release, ReleaseAction, ReleaseBaseline, ReleaseBaselineService, ReleaseBlob, ReleasePlan,
};
use crate::model::{Dependency, DependencyCondition, Service, ServiceSpec};
use crate::orchestrator::conditions::{ANY_VERSION, Condition, check_dependency};
use crate::store::{AdmissionState, View};

/// The maximum number of spec fingerprints in a service's rollback baseline, so that a long series of failed releases cannot grow it
/// without bound.
const FINGERPRINTS_MAX: usize = 24;
/// The fingerprint of a service that does not exist.
const ABSENT: Vec<u8> = Vec::new();
/// Marks the entry in a rollback baseline's `fingerprints` that lists a service's protective settings. The prefix is followed by one hash
/// for each proxy route, each backup policy, and each of `single` and `volume_affinity` that is enabled.
const PROTECTIONS: &[u8] = b"protections:";
const SINGLE: &[u8] = b"single";
const VOLUME_AFFINITY: &[u8] = b"volume affinity";

/// Captures the state that a release starting in `view` would roll back to. This baseline is inherited from a failed or unfinished
/// predecessor, except for what was changed by hand since.
pub(super) fn capture(view: &View, release: &Release, plan: &ReleasePlan, now_ns: i64) -> ReleaseBaseline {
    let stored_baseline = history::read_message::<ReleaseBaseline>(view, &history::baseline_key(&release.stack)).ok();
    // A stack whose first release did not succeed may still be in use, so it must not be rolled back to an empty stack.
    let inherited_baseline = stored_baseline
        .filter(|previous_baseline| {
            previous_baseline.services.iter().any(|baseline_entry| baseline_entry.service.is_some())
        })
        .unwrap_or_default();
    let mut services: BTreeMap<_, _> = inherited_baseline
        .services
        .into_iter()
        .filter_map(|baseline_entry| Some((baseline_entry.name.clone(), inherit(view, baseline_entry)?)))
        .collect();
    for (entry, step) in release.services.iter().zip(&plan.steps).filter(|(entry, _)| !entry.is_external) {
        let current_service = live_service(view, &entry.service_id);
        let baseline_entry = services.entry(entry.name.clone()).or_insert_with(|| match &current_service {
            Some(service) => save_service(view, service, entry.action(), now_ns),
            None => ReleaseBaselineService { name: entry.name.clone(), ..ReleaseBaselineService::default() },
        });
        add_fingerprints(baseline_entry, current_service.as_ref().map(|service| &service.spec));
        if entry.action() != ReleaseAction::Keep {
            add_fingerprints(baseline_entry, step.spec.clone().map(ServiceSpec::from).as_ref());
        }
    }
    ReleaseBaseline {
        services: services.into_values().collect(),
        blobs: save_blobs(view, release, &inherited_baseline.blobs),
    }
}

fn save_blobs(view: &View, release: &Release, inherited_versions: &[ReleaseBlob]) -> Vec<ReleaseBlob> {
    let deployed_versions = view.latest_release(&release.stack).map_or(&[][..], |previous| &previous.blobs);
    let select_version = |blob: &ReleaseBlob| {
        let live_version = specs::current_version(view.blobs().get(blob.id.as_str())?);
        let saved_version = inherited_versions
            .iter()
            .find(|saved_version| saved_version.id == blob.id && deployed_versions.contains(&live_version));
        Some(saved_version.cloned().unwrap_or(live_version))
    };
    release.blobs.iter().filter_map(select_version).collect()
}

fn inherit(view: &View, baseline_entry: ReleaseBaselineService) -> Option<ReleaseBaselineService> {
    let current_service = service_named(view, &baseline_entry.name);
    let can_restore_service =
        !baseline_entry.was_never_good && (current_service.is_some() || baseline_entry.service.is_some());
    let service = saved_service(&baseline_entry, current_service).map(Into::into);
    (can_restore_service && !was_changed_by_hand(&baseline_entry, current_service))
        .then_some(ReleaseBaselineService { service, ..baseline_entry })
}

fn save_service(view: &View, service: &Service, action: ReleaseAction, now_ns: i64) -> ReleaseBaselineService {
    let spec = match view.admission(service) {
        _ if action == ReleaseAction::Keep => service.spec.clone(),
        AdmissionState::Withheld => view.admitted_service(service).spec.clone(),
        _ => {
            let before_update = service.with_pre_update_spec(view.has_failed_update(service, now_ns));
            before_update.as_ref().unwrap_or(service).spec.clone()
        }
    };
    let name = service.name().to_owned();
    let completion_dependency = Dependency { service: name.clone(), condition: DependencyCondition::Completed.into() };
    // Exclude a one-time job that has not completed from the rollback baseline. A rollback treats every job that it restores as completed.
    let was_never_good = super::is_held(view, service)
        || service.is_one_time_job()
            && !matches!(check_dependency(view, &completion_dependency, ANY_VERSION), Condition::Met);
    let service_snapshot =
        with_volumes_of(service, Service { spec: specs::following_current_versions(view, spec), ..Service::default() });
    ReleaseBaselineService { name, service: Some(service_snapshot.into()), fingerprints: Vec::new(), was_never_good }
}

/// Returns `service` with the volume placement state of `source`, such as which nodes hold its volumes.
pub(super) fn with_volumes_of(source: &Service, service: Service) -> Service {
    Service {
        volume_nodes: source.volume_nodes.clone(),
        volume_order: source.volume_order.clone(),
        default_volume_affinity: source.default_volume_affinity,
        pinned_by_operation: source.pinned_by_operation,
        ..service
    }
}

fn add_fingerprints(baseline_entry: &mut ReleaseBaselineService, spec: Option<&ServiceSpec>) {
    let new_fingerprints = spec.map_or(vec![ABSENT], |spec| {
        vec![container_fingerprint(spec), replicas_fingerprint(spec), protections_fingerprint(spec)]
    });
    baseline_entry.fingerprints.retain(|known_fingerprint| !new_fingerprints.contains(known_fingerprint));
    baseline_entry.fingerprints.splice(0..0, new_fingerprints);
    baseline_entry.fingerprints.truncate(FINGERPRINTS_MAX);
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
    setting_hashes
}

/// Copies the routes, backup policies and protective flags that were added outside any release from `current_spec` to `target_spec`, so
/// that a rollback keeps them.
fn keep_added_protections(
    baseline_entry: &ReleaseBaselineService,
    current_spec: &ServiceSpec,
    target_spec: &mut ServiceSpec,
) {
    let added_outside_release = |setting_bytes: &[u8]| {
        let hash = specs::hash(setting_bytes);
        let hash_lists =
            baseline_entry.fingerprints.iter().filter_map(|fingerprint| fingerprint.strip_prefix(PROTECTIONS));
        hash_lists.flat_map(|list| list.chunks(hash.len())).all(|known_hash| known_hash != hash.as_slice())
    };
    for route in current_spec.routes.iter().filter(|route| added_outside_release(route.as_bytes())) {
        target_spec.routes.retain(|old| route_name(old).ok() != route_name(route).ok());
        target_spec.routes.push(route.clone());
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
    use super::*;
    use crate::api::{BackupPolicy, Mount};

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
