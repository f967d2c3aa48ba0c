//! Joins the nodes' reports, the store's records and the assigned tasks into the places where a volume is.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use super::Inventory;
use super::predecessors::ByKey;
use crate::api::{DataIdentity, FoundMount, FoundVolume, VolumeCopy};
use crate::model::{Node, Service, Task};
use crate::store::{ServiceSlot, View};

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
    /// Whether it has files, may have some, or is about to get some.
    pub has_data: bool,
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

    /// Whether no replica is known to have used it.
    pub(crate) fn is_unowned(&self) -> bool {
        self.users.is_empty() && self.slots.iter().all(|(_, slot)| *slot == 0)
    }

    /// A running container that writes to it and is not a task.
    pub(super) fn standalone_writer(&self) -> Option<&'a FoundMount> {
        self.found?.mounts.iter().find(|mount| mount.task_id.is_empty() && mount.is_writable)
    }
}

/// Where the volumes are, at one version of the store and the inventory.
pub(crate) struct DataMap<'a> {
    pub view: &'a View,
    pub inventory: &'a Inventory,
    claims: OnceCell<Claims<'a>>,
    /// The claims of tasks that the view does not show as assigned yet.
    new_claims: Claims<'a>,
    /// The patterns of the names that services mount now, each with its service.
    patterns: OnceCell<Vec<(String, &'a Service)>>,
    pub(super) by_key: OnceCell<ByKey<'a>>,
}

impl<'a> DataMap<'a> {
    pub(crate) fn new(view: &'a View, inventory: &'a Inventory) -> Self {
        let (claims, patterns, by_key) = Default::default();
        Self { view, inventory, claims, new_claims: Claims::new(), patterns, by_key }
    }

    fn services(&self) -> impl Iterator<Item = &'a Service> + use<'a> {
        let services = self.view.services().values().map(AsRef::as_ref);
        services
            .filter(|service: &&Service| !service.pending_delete && service.spec.task.data_mounts().next().is_some())
    }

    /// The services whose current specs name a volume.
    pub(super) fn services_mounting(&self, name: &str) -> impl Iterator<Item = &'a Service> {
        let patterns = self.patterns.get_or_init(|| {
            let patterns_of = |service: &'a Service| {
                super::kept::name_patterns(service, &service.spec.task).map(move |pattern| (pattern, service))
            };
            self.services().flat_map(patterns_of).collect()
        });
        patterns
            .iter()
            .filter(move |(pattern, _)| crate::api::matches_volume_pattern(pattern, name))
            .map(|(_, service)| *service)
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
            (location.has_data, location.is_outdated) = (!is_known, view.is_superseded(copy));
        }
        let reports = Vec::from_iter(inventory.reports(view).filter_map(|(node, all)| Some((node, all.get(name)?))));
        for (node, volume) in &reports {
            let location = by_node.entry(&node.id).or_default();
            location.found = Some(*volume);
            // The same device on several nodes is shared storage, such as NFS.
            location.has_data |= volume.has_files || volume.has_device && reports.len() == 1;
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
        }
        let identity_of = |it: &Location<'a>| -> Option<&'a DataIdentity> {
            it.record.and_then(|copy| view.data_identity(copy)).or(it.found.and_then(|found| found.identity.as_ref()))
        };
        let identities = Vec::from_iter(by_node.values().filter_map(identity_of));
        let complete = |(node_id, mut location): (&'a str, Location<'a>)| {
            location.node_id = node_id;
            location.hostname = view.node(node_id).map_or(location.hostname, Node::hostname);
            location.has_data |= !location.users.is_empty();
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
    for name in task.volume_names(Some(node)) {
        claims.entry(name).or_default().push((node, (service, task.slot)));
    }
}
