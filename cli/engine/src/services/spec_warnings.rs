//! Warns about specs that risk a volume's data: by having no affinity, by overlapping tasks, or by losing a backup policy. The leader
//! adds what it knows from the disks.

use std::collections::{BTreeMap, BTreeSet};

use skep_cluster::api::{self, ListNodesRequest, ListServicesRequest, MountType, UpdateOrder};
use skep_cluster::model::{Mode, Node, Service};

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
        let is_placed_alike = |old: &Service| {
            old.spec.task.data_mounts().eq(new_service.spec.task.data_mounts())
                && (&old.spec.task.placement, &old.spec.mode)
                    == (&new_service.spec.task.placement, &new_service.spec.mode)
                && old.has_volume_affinity() == new_service.has_volume_affinity()
        };
        if new_service.spec.task.data_mounts().next().is_some() && !old_service.as_ref().is_some_and(is_placed_alike) {
            warnings.extend(self.client().check_volumes(vec![spec.clone()], Vec::new(), Vec::new()).await?);
        }
        let can_skip_warnings = old_service.as_ref().is_some_and(|old_service| {
            writable_volumes(old_service) == writable_volumes(&new_service)
                && old_service.has_volume_affinity() == new_service.has_volume_affinity()
                && old_service.spec.no_volume_affinity == new_service.spec.no_volume_affinity
                && old_service.spec.task.placement.constraints == new_service.spec.task.placement.constraints
        });
        if (can_skip_warnings || writable_volumes(&new_service).is_empty()) && overlap_warning(&new_service).is_none() {
            return Ok(warnings);
        }
        let placement = self.fetch_placement().await?;
        new_service.default_volume_affinity = placement.default_affinity;
        let old_service = old_service
            .map(|old_service| Service { default_volume_affinity: placement.default_affinity, ..old_service });
        warnings.extend(placement.warnings(old_service.as_ref(), &new_service));
        Ok(warnings)
    }

    /// The volume warnings for services that will have these specs, whether or not the specs change. Those named in `removed` go. Does not query
    /// the managers once per service.
    pub(crate) async fn volume_warnings_for_specs(
        &self,
        specs: &[&docker::ServiceSpec],
        removed: Vec<String>,
    ) -> Result<Vec<String>> {
        // Skip invalid specs, which the stack plan reports.
        let specs = Vec::from_iter(specs.iter().filter_map(|spec| to_proto_spec(spec).ok()));
        let mut services = Vec::from_iter(specs.iter().map(|spec| with_spec(api::Service::default(), spec.clone())));
        services.retain(|service| !service.spec.task.container.mounts.is_empty() || !service.spec.backups.is_empty());
        if services.is_empty() {
            return Ok(Vec::new());
        }
        let mut placement = self.fetch_placement().await?;
        let backup_targets = services
            .iter()
            .flat_map(|it| new_backup_targets(placement.services.get(&it.spec.annotations.name), it))
            .collect();
        let mut warnings = self.backup_target_warnings(backup_targets).await?;
        if services.iter().any(|service| service.spec.task.data_mounts().next().is_some()) {
            warnings.extend(self.client().check_volumes(specs, removed, Vec::new()).await?);
        }
        let names = Vec::from_iter(services.iter().map(|it| it.spec.annotations.name.clone()));
        for Service { spec, .. } in services {
            let current_service = placement.services.remove(&spec.annotations.name).unwrap_or_default();
            let service =
                Service { spec, default_volume_affinity: placement.default_affinity, ..current_service.clone() };
            warnings.extend(removed_policy_warnings(&current_service, &service));
            warnings.extend(changed_mount_warnings(&current_service, &service));
            placement.services.insert(service.spec.annotations.name.clone(), service);
        }
        warnings.extend(names.iter().flat_map(|name| placement.warnings(None, &placement.services[name])));
        Ok(warnings)
    }

    /// The problems that the nodes show with the volumes of these services, such as data in an anonymous volume. When this returns, the
    /// nodes that answer also know that no prune may remove the services' volumes.
    ///
    /// # Errors
    /// The managers are unreachable.
    pub async fn volume_problems(&self, names_or_ids: &[String]) -> Result<Vec<String>> {
        Ok(self.client().check_volumes(Vec::new(), Vec::new(), names_or_ids.to_vec()).await?)
    }

    async fn backup_target_warnings(&self, backup_targets: BTreeSet<String>) -> Result<Vec<String>> {
        let mut warnings = Vec::new();
        for target in backup_targets {
            warnings.extend(self.volume_backup_warning(&target).await?);
        }
        Ok(warnings)
    }

    async fn fetch_placement(&self) -> Result<Placement> {
        let default_affinity = self.fetch_cluster_object().await?.spec.unwrap_or_default().default_volume_affinity;
        let nodes = self.client().list_nodes(ListNodesRequest {}).await?.nodes;
        let services =
            self.client().list_services(ListServicesRequest {}).await?.services.into_iter().map(Service::from);
        let services = services.map(|it| (it.spec.annotations.name.clone(), it)).collect();
        Ok(Placement { default_affinity, nodes: nodes.into_iter().map(Node::from).collect(), services })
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

/// One warning for each path that gets another volume or directory of the host, as in a rollback.
fn changed_mount_warnings(old_service: &Service, new_service: &Service) -> Vec<String> {
    let (name, new_mounts) = (&new_service.spec.annotations.name, &new_service.spec.task.container.mounts);
    let warn_of_mount = |old: &api::Mount| {
        let new = new_mounts.iter().find(|new| new.target == old.target && new.source != old.source)?;
        let source = if new.source.is_empty() { "an anonymous volume" } else { &new.source };
        Some(format!("{name} mounts {source} at {} instead of {}, whose data is not moved", new.target, old.source))
    };
    let has_data =
        |old: &&api::Mount| matches!(old.r#type(), MountType::Volume | MountType::Bind) && !old.source.is_empty();
    old_service.spec.task.container.mounts.iter().filter(has_data).filter_map(warn_of_mount).collect()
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

/// What decides whether a task can move away from its volumes.
struct Placement {
    default_affinity: bool,
    nodes: Vec<Node>,
    /// The swarm's services, by name. A task stays with a volume that one with affinity mounts.
    services: BTreeMap<String, Service>,
}

impl Placement {
    /// The volume warnings for `service`, without those that already applied to `old_service`.
    fn warnings(&self, old_service: Option<&Service>, service: &Service) -> Vec<String> {
        let is_new_warning = |warning: &String| {
            old_service.is_none_or(|old_service| {
                old_service.spec.task != service.spec.task || overlap_warning(old_service).as_ref() != Some(warning)
            })
        };
        let mut warnings = Vec::from_iter(overlap_warning(service).filter(is_new_warning));
        let Mode::Replicated(replicas) = service.spec.mode else { return warnings };
        let previously_unprotected =
            old_service.map(|old_service| self.unprotected_volumes(old_service)).unwrap_or_default();
        let volumes = &self.unprotected_volumes(service) - &previously_unprotected;
        if !volumes.is_empty() {
            let slot_range = format_slots(service, service.effective_replicas(replicas).max(1));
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
            !service.has_volume_affinity() && self.nodes.iter().filter(|node| allows_node(node)).nth(1).is_some();
        let mut owners = self
            .services
            .values()
            .filter(|it| it.has_volume_affinity() && it.spec.annotations.name != service.spec.annotations.name);
        let follows_owner = owners.any(|owner| !writable_volumes(owner).is_disjoint(&writable_volumes(service)));
        if can_move && !follows_owner { writable_volumes(service) } else { BTreeSet::new() }
    }
}

fn format_volumes(volumes: &BTreeSet<&str>) -> String {
    let noun = if volumes.len() == 1 { "volume" } else { "volumes" };
    format!("{noun} {}", Vec::from_iter(volumes.iter().copied()).join(", "))
}

/// Formats the slots from 1, such as `db.1 to db.3`.
fn format_slots(service: &Service, last_slot: u64) -> String {
    let name = &service.spec.annotations.name;
    // The name is empty if it has yet to be generated.
    let prefix = if name.is_empty() { "replica ".to_owned() } else { format!("{name}.") };
    match last_slot {
        1 => format!("{prefix}1"),
        2 => format!("{prefix}1, {prefix}2"),
        _ => format!("{prefix}1 to {prefix}{last_slot}"),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;

    fn two_nodes() -> Placement {
        let node = |name: &str| api::Node {
            id: name.to_owned(),
            description: Some(api::NodeDescription { hostname: name.to_owned(), ..Default::default() }),
            ..Default::default()
        };
        Placement {
            default_affinity: false,
            nodes: vec![node("a").into(), node("b").into()],
            services: BTreeMap::new(),
        }
    }

    #[test]
    fn service_that_follows_one_with_affinity_is_not_warned_of_moving() {
        let (mut placement, worker) =
            (two_nodes(), database(|service| service.spec.annotations.name = "worker".into()));
        assert_eq!(placement.warnings(None, &worker).len(), 1);
        placement.services.insert("db".into(), database(|service| service.spec.volume_affinity = true));
        assert_eq!(placement.warnings(None, &worker), [""; 0]);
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
        let warnings = two_nodes().warnings(None, &unprotected);
        assert!(warnings[0].starts_with("db.1 to db.50: the data in volume data is left behind"), "{warnings:?}");
        assert!(two_nodes().warnings(Some(&database(|_| {})), &unprotected).is_empty());
        for safe in [
            database(|it| it.spec.volume_affinity = true),
            database(|it| it.default_volume_affinity = true),
            database(|it| it.spec.mode = Mode::Global),
            database(|it| it.spec.task.container.mounts[0].read_only = true),
            on_node("a"),
        ] {
            assert!(two_nodes().warnings(None, &safe).is_empty());
            assert_eq!(two_nodes().warnings(Some(&safe), &unprotected), warnings);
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
        assert!(two_nodes().warnings(None, &global)[0].contains("write to volume data at the same time"));
        let pinned = database(|it| (it.spec.volume_affinity, it.spec.rollback) = (true, config));
        assert!(two_nodes().warnings(None, &pinned)[0].ends_with("old tasks are stopped first"));
        assert!(two_nodes().warnings(Some(&pinned), &pinned).is_empty());
    }
}
