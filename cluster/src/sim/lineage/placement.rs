//! Judges a slot's first start, and a prune, by what is on the disks: volumes that an operator has created, and those of other services.

use itertools::Itertools;

use super::oracle::{FOUND_DATA, Invariant, Oracle, Slot};
use super::steps::{IMAGE_WITH_VOLUME, Volume};
use super::swarm::Swarm;
use crate::inventory::find_problems;
use crate::model::Task;

impl Swarm {
    /// The first replica of a service with affinity, and a job, mean the volume that an operator has imported or that such a service runs on.
    pub(super) fn judge_first_start(&mut self, oracle: &mut Oracle, task: &Task) {
        let (names, application) = (task.volume_names(None), &task.service_annotations.name);
        for name in &names {
            let is_first = task.job_iteration.is_some()
                || self.has_affinity(task) && !oracle.has_run(&Slot::new(&self.location("", name), application, 0));
            let is_meant = |node: &&String| {
                let is_owner = |other: &Task| {
                    other.service_id != task.service_id
                        && self.has_affinity(other)
                        && other.is_desired_to_run()
                        && other.is_on_its_node()
                };
                let mut owners = self.world.view.tasks_of_node(node).filter(|other| is_owner(other));
                self.hosts[*node].disk[name].is_imported && task.job_iteration.is_none()
                    || owners.any(|owner| owner.volume_names(None).contains(name))
            };
            let holders = self.hosts.keys().filter(|node| self.hosts[*node].disk.contains_key(name)).collect_vec();
            let meant = holders.iter().copied().filter(|node| self.is_up(node)).filter(is_meant).collect_vec();
            if !is_first || task.slot != 1 || meant.is_empty() {
                continue;
            }
            let detail = format!("{} starts on {}, and {name} is on {meant:?}", task.slot_name(), task.node_id);
            let is_here = |node: &&String| task.node_id == node.as_str();
            let is_only_copy = holders.iter().filter(|node| !is_here(node)).count() == 1
                && names.iter().all(|name| self.hosts[task.node_id.as_str()].disk[name].files.writes.is_empty());
            let is_allowed = self.world.view.node(meant[0]).is_some_and(task.spec.constraint_filter());
            if meant.iter().any(is_here) {
                oracle.successes.push(FOUND_DATA);
            } else if is_only_copy && is_allowed {
                oracle.violate(Invariant::RunsWhereDataIs, detail);
            } else {
                oracle.unwarned.insert(task.id.to_string(), detail);
            }
        }
        for name in names.iter().filter(|_| task.job_iteration.is_none()) {
            self.host(&task.node_id).disk.entry(name.clone()).and_modify(|volume| volume.is_imported = false);
        }
    }

    /// A prune may remove a volume that a spec names only if another node has all its writes.
    pub(super) fn judge_pruned(&self, oracle: &mut Oracle, node: &str, name: &str, volume: &Volume) {
        let services = self.world.view.services().values().filter(|service| !service.pending_delete);
        let is_named = services.into_iter().any(|service| self.may_mount(service.name(), name));
        let mut others =
            self.hosts.iter().filter(|(other, _)| *other != node).filter_map(|(_, host)| host.disk.get(name));
        let has_all_writes = |other: &Volume| other.files.writes.is_superset(&volume.files.writes);
        if is_named && !volume.files.writes.is_empty() && !others.any(has_all_writes) {
            oracle.violate(Invariant::PruneKeepsNamedVolume, format!("{name} {:?} on {node}", volume.files.writes));
        }
    }

    /// `status` names the anonymous volume of each running task with affinity.
    pub(super) fn check_image_volumes(&mut self, oracle: &mut Oracle) {
        let tasks = self.nodes_up().into_iter().flat_map(|node| self.running_tasks(&node));
        let tasks =
            tasks.filter(|it| it.spec.container.image == IMAGE_WITH_VOLUME.0 && self.has_affinity(it)).collect_vec();
        let (view, inventory) = (&self.world.view, self.world.inventory.get());
        let problems = if tasks.is_empty() { Vec::new() } else { find_problems(view, &inventory) };
        for task in tasks.iter().filter(|task| task.is_desired_to_run()) {
            if !problems.iter().any(|it| it.service.id == task.service_id && it.volume == IMAGE_WITH_VOLUME.1) {
                oracle.violate(Invariant::ImageVolumeIsReported, task.slot_name());
            }
        }
    }
}
