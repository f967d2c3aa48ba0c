//! Judges a slot's first start, and a prune, by what is on the disks: volumes that an operator has created, and those of other services.

use itertools::Itertools;
use skep_cluster_model::{DataLabel, Task};

use super::oracle::{FOUND_DATA, Invariant, Oracle, Slot};
use super::steps::Volume;
use super::swarm::Swarm;

impl Swarm {
    /// The first replica of a service, and a job, mean the volume that an operator has imported or that a service runs on.
    pub(super) fn judge_first_start(&mut self, oracle: &mut Oracle, task: &Task) {
        let (names, application) = (task.volume_names(None), &task.service_annotations.name);
        for name in &names {
            let is_first =
                task.job_iteration.is_some() || !oracle.has_run(&Slot::new(&self.location("", name), application, 0));
            let is_meant = |node: &&String| {
                let is_owner = |other: &Task| {
                    other.service_id != task.service_id
                        && other.job_iteration.is_none()
                        && other.is_desired_to_run()
                        && other.is_on_its_node()
                };
                let mut owners = self.world.view.tasks_of_node(node).filter(|other| is_owner(other));
                // Where a label asks for separate copies, a service need not join one that nobody has written to.
                let mut users = self.world.view.services().values().filter(|it| self.may_mount(it.name(), name));
                let is_separate = users.any(|it| it.data_label(None) == Some(DataLabel::Separate));
                let volume = &self.hosts[*node].disk[name];
                volume.is_imported && task.job_iteration.is_none()
                    || (!is_separate || !volume.files.writes.is_empty())
                        && owners.any(|owner| owner.volume_names(None).contains(name))
            };
            let holders = self.hosts.keys().filter(|node| self.hosts[*node].disk.contains_key(name)).collect_vec();
            let meant = holders.iter().copied().filter(|node| self.is_up(node)).filter(is_meant).collect_vec();
            if !is_first || task.slot != 1 || meant.is_empty() {
                continue;
            }
            let detail = format!("{} starts on {}, and {name} is on {meant:?}", task.slot_name(), task.node_id);
            let is_here = |node: &&String| task.node_id == node.as_str();
            // A replica that needs a copy of its own takes none that its constraints exclude, or that another replica has got.
            let is_free = |node: &&&String| {
                !self
                    .world
                    .view
                    .tasks_of_node(node)
                    .any(|it| it.service_id == task.service_id && it.is_desired_to_run())
            };
            let is_allowed = meant
                .iter()
                .filter(is_free)
                .filter_map(|node| self.world.view.node(node))
                .any(task.spec.constraint_filter());
            let is_empty = self.hosts[task.node_id.as_str()].disk[name].files.writes.is_empty();
            if meant.iter().any(is_here) {
                oracle.successes.push(FOUND_DATA);
            } else if is_empty
                && (is_allowed || self.world.view.services().values().all(|it| it.data_label(None).is_none()))
            {
                oracle.violate(Invariant::RunsWhereDataIs, detail);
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
}
