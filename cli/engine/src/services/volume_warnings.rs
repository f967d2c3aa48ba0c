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
    /// The warnings for a new service, or those that an update of `current` introduces.
    pub(super) async fn volume_warnings_for_change(
        &self,
        current: Option<&api::Service>,
        spec: &api::ServiceSpec,
    ) -> Result<Vec<String>> {
        let mut after = with_spec(current.cloned().unwrap_or_default(), spec.clone());
        let before = current.cloned().map(Service::from);
        let mut warnings = self.backup_target_warnings(new_backup_targets(before.as_ref(), &after)).await?;
        warnings.extend(before.iter().flat_map(|before| removed_policy_warnings(before, &after)));
        let is_unaffected = before.as_ref().is_some_and(|before| {
            writable_volumes(before) == writable_volumes(&after)
                && before.has_volume_affinity() == after.has_volume_affinity()
                && before.spec.no_volume_affinity == after.spec.no_volume_affinity
                && before.spec.task.placement.constraints == after.spec.task.placement.constraints
        });
        if (is_unaffected || writable_volumes(&after).is_empty()) && overlap_warning(&after).is_none() {
            return Ok(warnings);
        }
        let locations = self.fetch_data_locations().await?;
        after.default_volume_affinity = locations.default_affinity;
        let before = before.map(|before| Service { default_volume_affinity: locations.default_affinity, ..before });
        warnings.extend(locations.warnings(before.as_ref(), &after));
        Ok(warnings)
    }

    /// The warnings for services that will have these specs, whether or not they change. It makes no request per service.
    pub(crate) async fn volume_warnings_for_specs(&self, specs: &[&docker::ServiceSpec]) -> Result<Vec<String>> {
        // Skip invalid specs, which the stack plan reports.
        let specs = specs.iter().filter_map(|spec| to_proto_spec(spec).ok());
        let mut services: Vec<Service> = specs.map(|spec| with_spec(api::Service::default(), spec)).collect();
        services.retain(|service| service.spec.task.data_mounts().next().is_some() || !service.spec.backups.is_empty());
        if services.is_empty() {
            return Ok(Vec::new());
        }
        let locations = self.fetch_data_locations().await?;
        let stored = self.client().list_services(ListServicesRequest {}).await?.services.into_iter().map(Service::from);
        let mut stored: BTreeMap<_, _> = stored.map(|it| (it.spec.annotations.name.clone(), it)).collect();
        let targets =
            services.iter().flat_map(|it| new_backup_targets(stored.get(&it.spec.annotations.name), it)).collect();
        let mut warnings = self.backup_target_warnings(targets).await?;
        for Service { spec, .. } in services {
            let current = stored.remove(&spec.annotations.name).unwrap_or_default();
            let service = Service { spec, default_volume_affinity: locations.default_affinity, ..current.clone() };
            warnings.extend(removed_policy_warnings(&current, &service));
            warnings.extend(locations.warnings(None, &service));
        }
        Ok(warnings)
    }

    async fn backup_target_warnings(&self, targets: BTreeSet<String>) -> Result<Vec<String>> {
        let mut warnings = Vec::new();
        for target in targets {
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
            listed => listed?.volumes,
        };
        let copies = volumes.into_iter().filter_map(|volume| volume.copy);
        Ok(DataLocations::new(default_affinity, nodes, copies))
    }
}

fn new_backup_targets(before: Option<&Service>, after: &Service) -> BTreeSet<String> {
    let targets_of = |service: &Service| BTreeSet::from_iter(service.spec.backups.iter().map(|it| it.target.clone()));
    &targets_of(after) - &before.map(targets_of).unwrap_or_default()
}

/// One warning for each volume that stays mounted but loses its last backup policy. A rollback or an older stack file can cause this.
fn removed_policy_warnings(before: &Service, after: &Service) -> Vec<String> {
    let backed_up_volumes =
        |service: &Service| BTreeSet::from_iter(service.spec.backups.iter().map(|it| it.volume.clone()));
    let is_mounted = |volume: &&String| after.spec.task.data_mounts().any(|mount| mount.source == **volume);
    let format_warning = |volume: &String| {
        format!(
            "{}: this removes the backup schedule of volume {volume}. To keep it, use --volume-backup-add, or \
             `x-skep: {{backup: ...}}` on the volume in a stack file",
            after.spec.annotations.name
        )
    };
    backed_up_volumes(before).difference(&backed_up_volumes(after)).filter(is_mounted).map(format_warning).collect()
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

/// The swarm's nodes, and where each slot has its data.
struct DataLocations {
    default_affinity: bool,
    nodes: BTreeMap<String, Node>,
    /// The volumes that each service's slots used, by service name. Includes removed services.
    slots: BTreeMap<String, Vec<SlotVolume>>,
}

impl DataLocations {
    fn new(default_affinity: bool, nodes: Vec<api::Node>, copies: impl IntoIterator<Item = VolumeCopy>) -> Self {
        let mut slots = BTreeMap::<String, Vec<SlotVolume>>::new();
        for copy in copies {
            for (service, slot) in copy.slots.iter().filter_map(|slot| slot.rsplit_once('.')) {
                let Ok(slot @ 1..) = slot.parse::<u64>() else { continue };
                let slot_volume = SlotVolume { slot, volume: copy.name.clone(), node_id: copy.node_id.clone() };
                slots.entry(service.to_owned()).or_default().push(slot_volume);
            }
        }
        Self { default_affinity, nodes: nodes.into_iter().map(|node| (node.id.clone(), node.into())).collect(), slots }
    }

    /// The warnings for `service`, without those that already applied to it `before`.
    fn warnings(&self, before: Option<&Service>, service: &Service) -> Vec<String> {
        let is_new = |warning: &String| {
            before.is_none_or(|before| {
                before.spec.task != service.spec.task || overlap_warning(before).as_ref() != Some(warning)
            })
        };
        let mut warnings = Vec::from_iter(overlap_warning(service).filter(is_new));
        let Mode::Replicated(replicas) = service.spec.mode else { return warnings };
        warnings.extend(self.excluded_node_warnings(before, service));
        let previously_unprotected = before.map(|before| self.unprotected_volumes(before)).unwrap_or_default();
        let volumes = &self.unprotected_volumes(service) - &previously_unprotected;
        if !volumes.is_empty() {
            let slots = format_slot_range(service, 1, service.effective_replicas(replicas).max(1));
            let default_hint =
                if service.spec.no_volume_affinity { "" } else { ", or `skep swarm update --default-volume-affinity`" };
            warnings.push(format!(
                "{slots}: the data in {} is left behind if a task moves to another node, where it starts with an \
                 empty volume. {ENABLE_AFFINITY}{default_hint}",
                format_volumes(&volumes)
            ));
        }
        warnings
    }

    /// The volumes that neither affinity nor constraints keep with their tasks.
    fn unprotected_volumes<'a>(&self, service: &'a Service) -> BTreeSet<&'a str> {
        let allows_node = service.spec.task.constraint_filter();
        let can_move =
            !service.has_volume_affinity() && self.nodes.values().filter(|node| allows_node(node)).nth(1).is_some();
        if can_move { writable_volumes(service) } else { BTreeSet::new() }
    }

    /// One warning for each node that has data of the service and that its constraints exclude.
    fn excluded_node_warnings(&self, before: Option<&Service>, service: &Service) -> Vec<String> {
        let allows_node = service.spec.task.constraint_filter();
        // A task that was waiting for an excluded node leaves its data when affinity is turned off.
        let before = before.filter(|before| before.has_volume_affinity() == service.has_volume_affinity());
        let previous_filter = before.map(|before| before.spec.task.constraint_filter());
        let sources = writable_volumes(service);
        let mut data_by_excluded_node = BTreeMap::<&str, (BTreeSet<u64>, BTreeSet<&str>)>::new();
        for slot_volume in self.slots.get(&service.spec.annotations.name).into_iter().flatten() {
            let Some(node) = self.nodes.get(&slot_volume.node_id) else { continue };
            let is_mounted = sources.iter().any(|source| may_expand_to(source, &slot_volume.volume));
            if is_mounted
                && !allows_node(node)
                && previous_filter.as_ref().is_none_or(|previous_filter| previous_filter(node))
            {
                let (slots, volumes) = data_by_excluded_node.entry(node.hostname()).or_default();
                slots.insert(slot_volume.slot);
                volumes.insert(&slot_volume.volume);
            }
        }
        // A new service has no slots that are pinned yet.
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
    let runs = slots.chunk_by(|slot, next| next - slot == 1);
    runs.map(|run| format_slot_range(service, run[0], run[run.len() - 1])).collect::<Vec<_>>().join(", ")
}

fn format_slot_range(service: &Service, first: u64, last: u64) -> String {
    let name = &service.spec.annotations.name;
    // The name is empty if it has yet to be generated.
    let prefix = if name.is_empty() { "replica ".to_owned() } else { format!("{name}.") };
    match last - first {
        0 => format!("{prefix}{first}"),
        1 => format!("{prefix}{first}, {prefix}{last}"),
        _ => format!("{prefix}{first} to {prefix}{last}"),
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
    fn volume_left_behind_warning_is_only_for_unprotected_volumes() {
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
