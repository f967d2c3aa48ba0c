//! Joins the nodes' reports, the store's records and the assigned tasks into the places where a volume is.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use skep_cluster_api::{DataIdentity, DataProblem, FoundMount, FoundVolume, VolumeCopy, matches_volume_pattern};
use skep_cluster_model::one_off::is_one_off;
use skep_cluster_model::{DataLabel, Node, Service, ServiceSpec, Task};
use skep_cluster_store::{ServiceSlot, View};

use super::Inventory;

/// The nodes and slots of assigned tasks, by volume name.
type Claims<'a> = BTreeMap<String, Vec<(&'a Node, ServiceSlot<'a>)>>;

/// One node's volume of some name.
#[derive(Default)]
pub(crate) struct Location<'a> {
    pub node_id: &'a str,
    pub hostname: &'a str,
    pub record: Option<&'a VolumeCopy>,
    pub found: Option<&'a FoundVolume>,
    /// The service names and slot numbers that have used it last or are about to, also of removed services.
    pub slots: BTreeSet<(&'a str, u64)>,
    /// Those of `slots` that still mount it.
    pub users: Vec<ServiceSlot<'a>>,
    /// Whether it has files, or had some that are not known to be gone on purpose.
    pub may_have_files: bool,
    /// Whether it may have files, or has users.
    pub has_data: bool,
    /// Those of `users` that are pinned to it or have a task on it.
    pub holders: Vec<&'a Service>,
    /// Whether another copy has replaced it.
    pub is_outdated: bool,
}

impl<'a> Location<'a> {
    pub(crate) fn is_used_by(&self, service: &Service) -> bool {
        self.users.iter().any(|(user, _)| user.id == service.id)
    }

    pub(crate) fn has_files(&self) -> bool {
        self.found.is_some_and(|found| found.has_files)
    }

    /// Whether it ties its users to its node. An outdated copy does not, nor does an empty one that no task holds.
    pub(super) fn is_needed(&self) -> bool {
        !self.is_outdated && (self.may_have_files || !self.holders.is_empty())
    }

    /// Whether no replica is known to have used it.
    pub(crate) fn is_unowned(&self) -> bool {
        self.users.is_empty() && self.slots.iter().all(|(_, slot)| *slot == 0)
    }

    /// A running container that writes to it and is not a task.
    pub(super) fn standalone_writer(&self) -> Option<&'a FoundMount> {
        self.found?.mounts.iter().find(|mount| mount.task_id.is_empty() && mount.is_writable)
    }
}

/// A service's mount that is not disposable.
pub(super) struct Mounted<'a> {
    pub service: &'a Service,
    pub is_writable: bool,
    pub label: Option<DataLabel>,
}

/// The mounts by the names that they have, and by the patterns of those that depend on the slot or the node.
#[derive(Default)]
struct Mounts<'a> {
    by_name: BTreeMap<String, Vec<Mounted<'a>>>,
    by_pattern: Vec<(String, Mounted<'a>)>,
}

/// Where the volumes are, at one version of the store and the inventory.
pub(crate) struct DataMap<'a> {
    pub view: &'a View,
    pub inventory: &'a Inventory,
    claims: OnceCell<Claims<'a>>,
    /// The claims of tasks that the view does not show as assigned yet.
    new_claims: Claims<'a>,
    mounts: OnceCell<Mounts<'a>>,
    planned_specs: OnceCell<Vec<ServiceSpec>>,
}

impl<'a> DataMap<'a> {
    pub(crate) fn new(view: &'a View, inventory: &'a Inventory) -> Self {
        let (claims, mounts, planned_specs) = Default::default();
        Self { view, inventory, claims, new_claims: Claims::new(), mounts, planned_specs }
    }

    fn services(&self) -> impl Iterator<Item = &'a Service> + use<'a> {
        let services = self.view.services().values().map(AsRef::as_ref);
        services.filter(|service: &&Service| !service.pending_delete && service.has_volumes())
    }

    /// The mounts of a name in the services' current specs.
    pub(super) fn mounts_of(&self, name: &str) -> impl Iterator<Item = &Mounted<'a>> {
        let mounts = self.mounts.get_or_init(|| {
            let mut mounts = Mounts::default();
            for service in self.services().filter(|it| !is_one_off(&it.spec.annotations)) {
                for (mount, source) in service.spec.task.recorded_mounts() {
                    let mounted =
                        Mounted { service, is_writable: !mount.read_only, label: service.data_label(Some(mount)) };
                    match super::kept::name_pattern(service, &source)
                        .filter(|_| mounted.label != Some(DataLabel::Disposable))
                    {
                        Some(pattern) if pattern.contains('*') => mounts.by_pattern.push((pattern, mounted)),
                        Some(name) => mounts.by_name.entry(name).or_default().push(mounted),
                        None => {}
                    }
                }
            }
            mounts
        });
        let by_pattern = mounts.by_pattern.iter().filter(move |(pattern, _)| matches_volume_pattern(pattern, name));
        mounts.by_name.get(name).into_iter().flatten().chain(by_pattern.map(|(_, mounted)| mounted))
    }

    /// The specs that unfinished releases have yet to apply.
    pub(super) fn planned_specs(&self) -> &[ServiceSpec] {
        self.planned_specs.get_or_init(|| crate::releases::waiting_specs(self.view).collect())
    }

    /// Counts a task that has just been assigned.
    pub(crate) fn claim(&mut self, task: &Task) {
        add_claim(self.view, &mut self.new_claims, task);
    }

    /// All places of a volume, in the order of their node IDs.
    pub(crate) fn locations(&self, name: &str) -> Vec<Location<'a>> {
        let (view, inventory) = (self.view, self.inventory);
        let mut by_node: BTreeMap<&str, Location<'a>> = BTreeMap::new();
        for copy in view.copies_of_volume(name) {
            // A report from before the record says nothing about the volume.
            let is_known = view.node(&copy.node_id).is_some_and(|node| inventory.is_known(node))
                && inventory.reported_version(&copy.node_id) >= copy.meta.unwrap_or_default().version;
            let location = by_node.entry(&copy.node_id).or_default();
            (location.record, location.hostname) = (Some(copy), &copy.hostname);
            (location.slots, location.users) = (copy.parsed_slots().collect(), view.recorded_users(copy));
            let has_problem = copy.is_unconfirmed || view.probed_problem(copy) != DataProblem::None;
            location.may_have_files = !is_known || has_problem && !copy.slots.is_empty();
            location.is_outdated = view.is_superseded(copy);
            let is_pinned =
                |(user, slot): &&ServiceSlot<'a>| user.node_holding_slot_volumes(*slot) == Some(&copy.node_id);
            location.holders = location.users.iter().filter(is_pinned).map(|(user, _)| *user).collect();
        }
        for (node, volume) in
            inventory.reports(view).filter_map(|(node, _)| Some((node, inventory.volume(&node.id, name)?)))
        {
            if by_node.contains_key(node.id.as_str()) || !inventory.was_moved_away(view, &node.id, name) {
                let location = by_node.entry(&node.id).or_default();
                location.found = Some(volume);
                location.may_have_files |= volume.has_files;
            }
        }
        // Jobs have no records. One that has ended since its node's last report may have left files.
        for job in self.mounts_of(name).filter(|it| it.is_writable && it.service.spec.mode.is_job()) {
            for task in
                view.tasks_of_service(&job.service.id).filter(|task| task.has_started() && !task.is_on_its_node())
            {
                let is_unreported = |node: &&Node| {
                    !node.has_left()
                        && (!inventory.is_known(node) && inventory.volume(&node.id, name).is_none()
                            || inventory.reported_version(&node.id) < task.meta.version)
                };
                if let Some(node) = view
                    .node_of(task)
                    .filter(is_unreported)
                    .filter(|node| task.volume_names(Some(node)).iter().any(|it| it == name))
                {
                    by_node.entry(&node.id).or_default().may_have_files = true;
                }
            }
        }
        let claims = self.claims.get_or_init(|| {
            let mut claims = Claims::new();
            let tasks = self.services().flat_map(|service| view.tasks_of_service(&service.id));
            let tasks = tasks.filter(|task| task.is_desired_to_run() && task.is_on_its_node());
            tasks.for_each(|task| add_claim(view, &mut claims, task));
            claims
        });
        for (node, (service, slot)) in [claims, &self.new_claims].into_iter().filter_map(|it| it.get(name)).flatten() {
            let location = by_node.entry(&node.id).or_default();
            location.slots.insert((service.name(), *slot));
            location.users.push((*service, *slot));
            location.holders.push(service);
        }
        let identity_of = |it: &Location<'a>| -> Option<&'a DataIdentity> {
            it.record.and_then(|copy| view.data_identity(copy)).or(it.found.and_then(|found| found.identity.as_ref()))
        };
        let identities = Vec::from_iter(by_node.values().filter_map(identity_of));
        let complete = |(node_id, mut location): (&'a str, Location<'a>)| {
            location.node_id = node_id;
            location.hostname = view.node(node_id).map_or(location.hostname, Node::hostname);
            location.has_data = location.may_have_files || !location.users.is_empty();
            let is_behind =
                |own: &DataIdentity| identities.iter().any(|it| it.id == own.id && it.generation > own.generation);
            location.is_outdated |= location.slots.is_empty() && identity_of(&location).is_some_and(is_behind);
            location
        };
        by_node.into_iter().map(complete).collect()
    }

    /// The numbers of the slots that a service has, or has data for.
    pub(super) fn slots_of(&self, service: &Service) -> BTreeSet<u64> {
        let tasks = self.view.tasks_of_service(&service.id).filter(|task| task.is_desired_to_run());
        tasks.map(|task| task.slot).chain(service.volume_nodes.keys().copied()).collect()
    }
}

fn add_claim<'a>(view: &'a View, claims: &mut Claims<'a>, task: &Task) {
    let Some((node, service)) = view.node(&task.node_id).zip(view.services().get(&task.service_id)) else { return };
    let sources = service.data_sources(task.slot, Some(node));
    // A disposable mount draws no other service to its node.
    let is_disposable = |name: &String| {
        service.mounts_volume(&service.spec.task, task.slot, name, Some(node))
            && sources.iter().all(|it| it.name != *name)
    };
    for name in task.volume_names(Some(node)).into_iter().filter(|name| !is_disposable(name)) {
        claims.entry(name).or_default().push((node, (service, task.slot)));
    }
}
