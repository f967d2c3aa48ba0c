//! Warns about replicated services whose tasks can start on another node than the one that has their volumes, and about
//! updates that overlap on a volume or remove its backup policy.

use std::collections::{BTreeMap, BTreeSet};

use skep_cluster::api::{self, ListNodesRequest, ListServicesRequest, ListVolumesRequest, UpdateOrder, VolumeCopy};
use skep_cluster::model::{Mode, Node, Service};

use crate::ErrorKind;
use crate::client::Swarm;
use crate::convert::service_from_docker::to_proto_spec;
use crate::docker::service as docker;
use crate::error::Result;

const ENABLE_AFFINITY: &str = "Use --volume-affinity, or `x-skep: {volume_affinity: true}` in a stack file";

impl Swarm {
    /// The volume warnings for a new service, or those that an update of `current_service` introduces.
    pub(super) async fn volume_warnings_for_change(
        &self,
        current_service: Option<&api::Service>,
        spec: &api::ServiceSpec,
    ) -> Result<Vec<String>> {
        let mut new_service = with_spec(current_service.cloned().unwrap_or_default(), spec.clone());
        let old_service = current_service.cloned().map(Service::from);
        let mut warnings = self.backup_target_warnings(new_backup_targets(old_service.as_ref(), &new_service)).await?;
        warnings.extend(old_service.iter().flat_map(|old_service| removed_policy_warnings(old_service, &new_service)));
        let can_skip_warnings = old_service.as_ref().is_some_and(|old_service| {
            writable_volumes(old_service) == writable_volumes(&new_service)
                && old_service.has_volume_affinity() == new_service.has_volume_affinity()
                && old_service.spec.no_volume_affinity == new_service.spec.no_volume_affinity
                && old_service.spec.task.placement.constraints == new_service.spec.task.placement.constraints
        });
        if (can_skip_warnings || writable_volumes(&new_service).is_empty()) && overlap_warning(&new_service).is_none() {
            return Ok(warnings);
        }
        let data_locations = self.fetch_data_locations().await?;
        new_service.default_volume_affinity = data_locations.default_affinity;
        let old_service = old_service
            .map(|old_service| Service { default_volume_affinity: data_locations.default_affinity, ..old_service });
        warnings.extend(data_locations.warnings(old_service.as_ref(), &new_service));
        Ok(warnings)
    }

    /// The volume warnings for services that will have these specs, whether or not the specs change. Does not query the managers once per
    /// service.
    pub(crate) async fn volume_warnings_for_specs(&self, specs: &[&docker::ServiceSpec]) -> Result<Vec<String>> {
        // Skip invalid specs, which the stack plan reports.
        let specs = specs.iter().filter_map(|spec| to_proto_spec(spec).ok());
        let mut services: Vec<Service> = specs.map(|spec| with_spec(api::Service::default(), spec)).collect();
        services.retain(|service| service.spec.task.data_mounts().next().is_some() || !service.spec.backups.is_empty());
        if services.is_empty() {
            return Ok(Vec::new());
        }
        let data_locations = self.fetch_data_locations().await?;
        let stored_services =
            self.client().list_services(ListServicesRequest {}).await?.services.into_iter().map(Service::from);
        let mut stored_services: BTreeMap<_, _> =
            stored_services.map(|it| (it.spec.annotations.name.clone(), it)).collect();
        let backup_targets = services
            .iter()
            .flat_map(|it| new_backup_targets(stored_services.get(&it.spec.annotations.name), it))
            .collect();
        let mut warnings = self.backup_target_warnings(backup_targets).await?;
        for Service { spec, .. } in services {
            let current_service = stored_services.remove(&spec.annotations.name).unwrap_or_default();
            let service =
                Service { spec, default_volume_affinity: data_locations.default_affinity, ..current_service.clone() };
            warnings.extend(removed_policy_warnings(&current_service, &service));
            warnings.extend(data_locations.warnings(None, &service));
        }
        Ok(warnings)
    }

    async fn backup_target_warnings(&self, backup_targets: BTreeSet<String>) -> Result<Vec<String>> {
        let mut warnings = Vec::new();
        for target in backup_targets {
            warnings.extend(self.volume_backup_warning(&target).await?);
        }
        Ok(warnings)
    }

    async fn fetch_data_locations(&self) -> Result<DataLocations> {
        let default_affinity = self.fetch_cluster_object().await?.spec.unwrap_or_default().default_volume_affinity;
        let nodes = self.client().list_nodes(ListNodesRequest {}).await?.nodes;
        let volumes = match self.client().list_volumes(ListVolumesRequest {}).await {
            // A leader of an earlier release does not record volumes.
            Err(error) if error.kind() == ErrorKind::NotSupported => Vec::new(),
            list_result => list_result?.volumes,
        };
        let volume_copies = volumes.into_iter().filter_map(|volume| volume.copy);
        Ok(DataLocations::new(default_affinity, nodes, volume_copies))
    }
}

fn new_backup_targets(old_service: Option<&Service>, new_service: &Service) -> BTreeSet<String> {
    let targets_of = |service: &Service| BTreeSet::from_iter(service.spec.backups.iter().map(|it| it.target.clone()));
    &targets_of(new_service) - &old_service.map(targets_of).unwrap_or_default()
}

/// One warning for each volume that stays mounted but loses its last backup policy. A rollback or an older stack file can cause this.
fn removed_policy_warnings(old_service: &Service, new_service: &Service) -> Vec<String> {
    let backed_up_volumes =
        |service: &Service| BTreeSet::from_iter(service.spec.backups.iter().map(|it| it.volume.clone()));
    let is_mounted = |volume: &&String| new_service.spec.task.data_mounts().any(|mount| mount.source == **volume);
    let format_warning = |volume: &String| {
        format!(
            "{}: this removes the backup schedule of volume {volume}. To keep it, use --volume-backup-add, or \
             `x-skep: {{backup: ...}}` on the volume in a stack file",
            new_service.spec.annotations.name
        )
    };
    backed_up_volumes(old_service)
        .difference(&backed_up_volumes(new_service))
        .filter(is_mounted)
        .map(format_warning)
        .collect()
}

fn with_spec(service: api::Service, spec: api::ServiceSpec) -> Service {
    api::Service { spec: Some(spec), ..service }.into()
}

/// The sources of the writable data volumes; none unless the service is replicated.
fn writable_volumes(service: &Service) -> BTreeSet<&str> {
    let is_replicated = matches!(service.spec.mode, Mode::Replicated(_));
    let mounts = service.spec.task.data_mounts().filter(|mount| is_replicated && !mount.read_only);
    mounts.map(|mount| mount.source.as_str()).collect()
}

/// Warns about `start-first` with writable volumes. A `--single` service gets a different warning elsewhere.
fn overlap_warning(service: &Service) -> Option<String> {
    let spec = &service.spec;
    let volumes: BTreeSet<&str> =
        spec.task.data_mounts().filter(|it| !it.read_only).map(|it| it.source.as_str()).collect();
    let starts_first =
        [spec.update, spec.rollback].iter().flatten().any(|config| config.order == UpdateOrder::StartFirst);
    if !starts_first || volumes.is_empty() || spec.task.single || spec.mode.is_job() {
        return None;
    }
    let (name, volumes) = (&spec.annotations.name, format_volumes(&volumes));
    let prefix = if name.is_empty() { String::new() } else { format!("{name}: ") };
    Some(match service.guards_data() {
        true => format!(
            "{prefix}start-first is not possible, because two tasks would write to {volumes}: old tasks are stopped first"
        ),
        false => format!(
            "{prefix}with start-first, the old and the new task can write to {volumes} at the same time, which corrupts a \
             database. Use the order stop-first unless the program allows that"
        ),
    })
}

/// A volume that a slot's latest task used.
struct SlotVolume {
    slot: u64,
    volume: String,
    node_id: String,
}

/// The swarm's nodes, and the records of which node holds the volumes of each service replica (slot).
struct DataLocations {
    default_affinity: bool,
    nodes: BTreeMap<String, Node>,
    /// The volumes that each service's slots used, by service name. Includes removed services.
    slots: BTreeMap<String, Vec<SlotVolume>>,
}

impl DataLocations {
    fn new(default_affinity: bool, nodes: Vec<api::Node>, volume_copies: impl IntoIterator<Item = VolumeCopy>) -> Self {
        let mut volumes_by_service = BTreeMap::<String, Vec<SlotVolume>>::new();
        for volume_copy in volume_copies {
            for (service, slot) in volume_copy.slots.iter().filter_map(|slot| slot.rsplit_once('.')) {
                let Ok(slot @ 1..) = slot.parse::<u64>() else { continue };
                let slot_volume =
                    SlotVolume { slot, volume: volume_copy.name.clone(), node_id: volume_copy.node_id.clone() };
                volumes_by_service.entry(service.to_owned()).or_default().push(slot_volume);
            }
        }
        Self {
            default_affinity,
            nodes: nodes.into_iter().map(|node| (node.id.clone(), node.into())).collect(),
            slots: volumes_by_service,
        }
    }

    /// The volume warnings for `service`, without those that already applied to `old_service`.
    fn warnings(&self, old_service: Option<&Service>, service: &Service) -> Vec<String> {
        let is_new_warning = |warning: &String| {
            old_service.is_none_or(|old_service| {
                old_service.spec.task != service.spec.task || overlap_warning(old_service).as_ref() != Some(warning)
            })
        };
        let mut warnings = Vec::from_iter(overlap_warning(service).filter(is_new_warning));
        let Mode::Replicated(replicas) = service.spec.mode else { return warnings };
        warnings.extend(self.excluded_node_warnings(old_service, service));
        let previously_unprotected =
            old_service.map(|old_service| self.unprotected_volumes(old_service)).unwrap_or_default();
        let volumes = &self.unprotected_volumes(service) - &previously_unprotected;
        if !volumes.is_empty() {
            let slot_range = format_slot_range(service, 1, service.effective_replicas(replicas).max(1));
            let default_hint =
                if service.spec.no_volume_affinity { "" } else { ", or `skep swarm update --default-volume-affinity`" };
            warnings.push(format!(
                "{slot_range}: the data in {} is left behind if a task moves to another node, where it starts with an \
                 empty volume. {ENABLE_AFFINITY}{default_hint}",
                format_volumes(&volumes)
            ));
        }
        warnings
    }

    /// The volumes whose tasks can move to another node, because neither volume affinity nor placement constraints prevent it.
    fn unprotected_volumes<'a>(&self, service: &'a Service) -> BTreeSet<&'a str> {
        let allows_node = service.spec.task.constraint_filter();
        let can_move =
            !service.has_volume_affinity() && self.nodes.values().filter(|node| allows_node(node)).nth(1).is_some();
        if can_move { writable_volumes(service) } else { BTreeSet::new() }
    }

    /// One warning for each node that has data of the service and that its constraints exclude.
    fn excluded_node_warnings(&self, old_service: Option<&Service>, service: &Service) -> Vec<String> {
        let allows_node = service.spec.task.constraint_filter();
        // When volume affinity is turned off, a task that was waiting for an excluded node starts elsewhere, without its data.
        let old_service =
            old_service.filter(|old_service| old_service.has_volume_affinity() == service.has_volume_affinity());
        let previous_filter = old_service.map(|old_service| old_service.spec.task.constraint_filter());
        let volume_sources = writable_volumes(service);
        let mut data_by_excluded_node = BTreeMap::<&str, (BTreeSet<u64>, BTreeSet<&str>)>::new();
        for slot_volume in self.slots.get(&service.spec.annotations.name).into_iter().flatten() {
            let Some(node) = self.nodes.get(&slot_volume.node_id) else { continue };
            let is_mounted = volume_sources.iter().any(|source| may_expand_to(source, &slot_volume.volume));
            if is_mounted
                && !allows_node(node)
                && previous_filter.as_ref().is_none_or(|previous_filter| previous_filter(node))
            {
                let (slots, volumes) = data_by_excluded_node.entry(node.hostname()).or_default();
                slots.insert(slot_volume.slot);
                volumes.insert(&slot_volume.volume);
            }
        }
        // A new service does not yet have task slots that volume affinity pins to a node.
        let (outcome, replace_flag) = match service.has_volume_affinity() && !service.id.is_empty() {
            true => ("would be left behind, so the tasks wait", ""),
            false => ("is left behind", " --replace"),
        };
        let mut warnings = Vec::new();
        for (node, (slots, volumes)) in data_by_excluded_node {
            warnings.push(format!(
                "{}: the constraints exclude {node}, where the data in {} {outcome}. Allow that node, or run `skep \
                 volume move {} --from {node} --to NODE{replace_flag}`",
                format_slots(service, &slots),
                format_volumes(&volumes),
                volumes.first().copied().unwrap_or_default()
            ));
        }
        warnings
    }
}

/// Whether a mount's source, which may be a template, can name this volume.
fn may_expand_to(source: &str, volume: &str) -> bool {
    match source.split_once("{{").zip(source.rsplit_once("}}")) {
        Some(((prefix, _), (_, suffix))) => volume.starts_with(prefix) && volume.ends_with(suffix),
        None => source == volume,
    }
}

fn format_volumes(volumes: &BTreeSet<&str>) -> String {
    let noun = if volumes.len() == 1 { "volume" } else { "volumes" };
    format!("{noun} {}", Vec::from_iter(volumes.iter().copied()).join(", "))
}

/// Formats slots as ranges, such as `db.1 to db.3, db.7`.
fn format_slots(service: &Service, slots: &BTreeSet<u64>) -> String {
    let slots = Vec::from_iter(slots.iter().copied());
    let consecutive_ranges = slots.chunk_by(|slot, next| next - slot == 1);
    consecutive_ranges
        .map(|slot_range| format_slot_range(service, slot_range[0], slot_range[slot_range.len() - 1]))
        .collect::<Vec<_>>()
        .join(", ")
}

fn format_slot_range(service: &Service, first_slot: u64, last_slot: u64) -> String {
    let name = &service.spec.annotations.name;
    // The name is empty if it has yet to be generated.
    let prefix = if name.is_empty() { "replica ".to_owned() } else { format!("{name}.") };
    match last_slot - first_slot {
        0 => format!("{prefix}{first_slot}"),
        1 => format!("{prefix}{first_slot}, {prefix}{last_slot}"),
        _ => format!("{prefix}{first_slot} to {prefix}{last_slot}"),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Two nodes, of which `a` has the data of `db.1`.
    fn locations() -> DataLocations {
        let node = |name: &str| api::Node {
            id: name.to_owned(),
            description: Some(api::NodeDescription { hostname: name.to_owned(), ..Default::default() }),
            ..Default::default()
        };
        let copy =
            VolumeCopy { name: "data".into(), node_id: "a".into(), slots: vec!["db.1".into()], ..Default::default() };
        DataLocations::new(false, vec![node("a"), node("b")], [copy])
    }

    fn database(change: impl FnOnce(&mut Service)) -> Service {
        let container = json!({"Mounts": [{"Type": "volume", "Source": "data", "Target": "/data"}]});
        let spec = serde_json::from_value(json!({"Name": "db", "TaskTemplate": {"ContainerSpec": container}})).unwrap();
        let mut service = with_spec(api::Service::default(), to_proto_spec(&spec).unwrap());
        change(&mut service);
        service
    }

    fn on_node(name: &str) -> Service {
        database(|it| it.spec.task.placement.constraints = vec![format!("node.hostname=={name}")])
    }

    #[test]
    fn service_warns_of_data_left_behind_only_if_tasks_can_move_away_from_a_writable_volume() {
        let unprotected = database(|it| it.spec.mode = Mode::Replicated(50));
        let warnings = locations().warnings(None, &unprotected);
        assert!(warnings[0].starts_with("db.1 to db.50: the data in volume data is left behind"), "{warnings:?}");
        assert!(locations().warnings(Some(&database(|_| {})), &unprotected).is_empty());
        for safe in [
            database(|it| it.spec.volume_affinity = true),
            database(|it| it.default_volume_affinity = true),
            database(|it| it.spec.mode = Mode::Global),
            database(|it| it.spec.task.container.mounts[0].read_only = true),
            on_node("a"),
        ] {
            assert!(locations().warnings(None, &safe).is_empty());
            assert_eq!(locations().warnings(Some(&safe), &unprotected), warnings);
        }
    }

    #[test]
    fn removing_last_backup_policy_of_mounted_volume_warns() {
        let saved_to = |target: &str| {
            let policy = api::BackupPolicy { volume: "data".into(), target: target.into(), ..Default::default() };
            database(|it| it.spec.backups = vec![policy])
        };
        let warnings = removed_policy_warnings(&saved_to("a"), &database(|_| {}));
        assert!(warnings[0].starts_with("db: this removes the backup schedule of volume data"), "{warnings:?}");
        for after in [saved_to("b"), database(|it| it.spec.task.container.mounts.clear())] {
            assert!(removed_policy_warnings(&saved_to("a"), &after).is_empty());
        }
    }

    #[test]
    fn start_first_on_a_writable_volume_gets_a_warning() {
        let config = Some(skep_cluster::model::UpdateConfig { order: UpdateOrder::StartFirst, ..Default::default() });
        let global = database(|it| (it.spec.mode, it.spec.update) = (Mode::Global, config));
        assert!(locations().warnings(None, &global)[0].contains("write to volume data at the same time"));
        let pinned = database(|it| (it.spec.volume_affinity, it.spec.rollback) = (true, config));
        assert!(locations().warnings(None, &pinned)[0].ends_with("old tasks are stopped first"));
        assert!(locations().warnings(Some(&pinned), &pinned).is_empty());
    }

    #[test]
    fn placement_constraints_that_exclude_the_volume_node_warn() {
        let warnings = locations().warnings(Some(&on_node("a")), &on_node("b"));
        let expected = "db.1: the constraints exclude a, where the data in volume data is left behind";
        assert!(warnings.len() == 1 && warnings[0].starts_with(expected), "{warnings:?}");
        assert_eq!(format_slots(&on_node("a"), &[1, 2, 3, 7].into()), "db.1 to db.3, db.7");
    }
}
