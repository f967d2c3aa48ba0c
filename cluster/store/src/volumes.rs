//! Queries about volumes: where their copies are, and which slots use them.

use std::collections::{BTreeMap, BTreeSet};

use skep_cluster_api::{BackupTarget, VolumeCopy, VolumeOperation};
use skep_cluster_model::{Node, Service, Task, is_directory};

use super::{Table, View};

/// A service and one of its slots.
pub type ServiceSlot<'a> = (&'a Service, u64);

impl View {
    pub fn volume_copies(&self) -> &Table<String, VolumeCopy> {
        &self.volume_copies
    }

    pub fn volume_operations(&self) -> &Table<String, VolumeOperation> {
        &self.volume_operations
    }

    pub fn operations(&self) -> impl Iterator<Item = &VolumeOperation> {
        self.volume_operations.values().map(AsRef::as_ref)
    }

    pub fn node(&self, id: &str) -> Option<&Node> {
        self.nodes().get(id).map(AsRef::as_ref)
    }

    /// A node's host name, or its ID if it was removed.
    pub fn node_name<'a>(&'a self, id: &'a str) -> &'a str {
        self.node(id).map_or(id, Node::hostname)
    }

    /// What to pass to `node rm`: the host name, or the ID if several nodes have that name.
    pub fn node_reference<'a>(&'a self, id: &'a str) -> &'a str {
        let name = self.node_name(id);
        if self.nodes().values().any(|other| other.id != id && other.hostname() == name) { id } else { name }
    }

    pub fn has_no_default_volume_affinity(&self) -> bool {
        self.cluster().is_some_and(|cluster| cluster.spec.no_default_volume_affinity)
    }

    pub fn backup_targets(&self) -> &[BackupTarget] {
        self.cluster().map_or(&[], |cluster| &cluster.backup_targets)
    }

    pub fn volume_copy(&self, name: &str, node: &str) -> Option<&VolumeCopy> {
        self.volume_copies.get(&VolumeCopy::id_of(name, node)).map(AsRef::as_ref)
    }

    /// The copies of a volume on all nodes.
    pub fn copies_of_volume<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a VolumeCopy> + use<'a> {
        // Volume copy IDs are `NAME@NODE`, and `A` follows `@` in ASCII, so this range covers all copies of the volume.
        let copies = self.volume_copies.range(format!("{name}@")..format!("{name}A")).map(|(_, copy)| copy.as_ref());
        // A directory's name may have an `@` itself.
        let name_length = name.len();
        copies.filter(move |copy: &&VolumeCopy| copy.name.len() == name_length)
    }

    /// The tasks on a node, ended ones too, that mount any of these volumes.
    pub fn tasks_using_volumes(&self, names: &[String], node: &str) -> Vec<&Task> {
        let mounts_any = |task: &&Task| task.volume_names(self.node(node)).iter().any(|name| names.contains(name));
        self.tasks_of_node(node).map(AsRef::as_ref).filter(mounts_any).collect()
    }

    /// The service of this name, unless it is being removed.
    pub fn existing_service(&self, name: &str) -> Option<&Service> {
        self.services_named(name).find(|service| !service.pending_delete).map(AsRef::as_ref)
    }

    /// Returns the service replicas listed in `copy.slots` as `(service, slot number)` pairs. Omits those whose service was removed or no
    /// longer mounts the volume.
    pub fn recorded_users<'a>(&'a self, copy: &VolumeCopy) -> Vec<ServiceSlot<'a>> {
        let node = self.node(&copy.node_id);
        let slots = copy.parsed_slots().filter_map(|(name, slot)| Some((self.existing_service(name)?, slot)));
        slots.filter(|(service, slot)| service.mounts_volume(&service.spec.task, *slot, &copy.name, node)).collect()
    }

    /// Returns the service replicas that still need this copy of a volume: those from [`Self::recorded_users`], plus those that would mount
    /// it again after a service rollback.
    pub fn slots_keeping<'a>(&'a self, copy: &'a VolumeCopy) -> impl Iterator<Item = ServiceSlot<'a>> {
        let slots = copy.parsed_slots().filter_map(|(name, slot)| Some((self.existing_service(name)?, slot)));
        slots.filter(|(service, slot)| {
            let mut specs = std::iter::once(&service.spec).chain(&service.previous_spec);
            specs.any(|spec| service.mounts_volume(&spec.task, *slot, &copy.name, self.node(&copy.node_id)))
        })
    }

    /// Returns the service replicas that store data in the volumes `names` on `node`, as `(service, slot number)` pairs. Includes replicas
    /// whose tasks use a volume but are not yet listed in its `VolumeCopy`. Jobs are excluded.
    pub fn volume_users(&self, names: &[String], node: &str) -> Vec<ServiceSlot<'_>> {
        let copies = names.iter().filter_map(|name| self.volume_copy(name, node));
        let mut user_slots: Vec<ServiceSlot<'_>> = copies.flat_map(|copy| self.recorded_users(copy)).collect();
        for task in self.tasks_using_volumes(names, node).into_iter().filter(|task| task.is_desired_to_run()) {
            user_slots.extend(self.services().get(&task.service_id).map(|service| (service.as_ref(), task.slot)));
        }
        for service in self.services().values() {
            for (slot, _) in service.volume_nodes.iter().filter(|(_, pinned_node)| *pinned_node == node) {
                let mounted_volumes = service.sample_task(*slot).volume_names(self.node(node));
                if service.has_volume_affinity() && mounted_volumes.iter().any(|name| names.contains(name)) {
                    user_slots.push((service, *slot));
                }
            }
        }
        let user_slots =
            user_slots.into_iter().filter(|(service, _)| !service.pending_delete && !service.spec.mode.is_job());
        user_slots
            .map(|service_slot| ((service_slot.0.name(), service_slot.1), service_slot))
            .collect::<BTreeMap<_, _>>()
            .into_values()
            .collect()
    }

    /// Returns the names of the task's volumes on `node`. Omits a bind mount that is no recorded directory, and a volume if this
    /// replica's copy of it exists only on another node, which can happen after a service rollback.
    fn volumes_on_node(&self, task: &Task, node: &str) -> Vec<String> {
        let (mut names, slot) = (task.volume_names(self.node(node)), task.slot_name());
        let slot_has_copy =
            |name: &str| task.slot != 0 && self.copies_of_volume(name).any(|slot_copy| slot_copy.slots.contains(&slot));
        names.retain(|name| self.volume_copy(name, node).is_some() || !is_directory(name) && !slot_has_copy(name));
        names
    }

    /// Returns the named volumes plus, transitively, the other volumes that their task slots mount on the node, in sorted order.
    pub fn connected_volumes(&self, names: &[String], node: &str) -> Vec<String> {
        let mut names = names.to_vec();
        loop {
            let user_slots = self.volume_users(&names, node);
            let mounted_volumes =
                user_slots.iter().flat_map(|(service, slot)| self.volumes_on_node(&service.sample_task(*slot), node));
            let expanded_names = Vec::from_iter(mounted_volumes.chain(names.clone()).collect::<BTreeSet<_>>());
            if expanded_names == names {
                return expanded_names;
            }
            names = expanded_names;
        }
    }
}
