//! Finds the slots that are pinned to a node that can no longer take them, and whether they have files there.

use skep_cluster_api::{DataProblem, Storage};
use skep_cluster_model::{Node, NodeState, Service, Task, is_directory, source_name};
use skep_cluster_store::View;

use super::Inventory;

/// A slot whose node answers, but is drained or excluded by the constraints.
pub(crate) struct Displaced<'a> {
    pub service: &'a Service,
    /// Its task that still runs on the node, or that waits for the node.
    pub task: &'a Task,
    pub node: &'a Node,
    /// The version of the store that a report of the node must be newer than.
    pub version: u64,
}

pub(crate) fn displaced_slots(view: &View) -> Vec<Displaced<'_>> {
    let staying = view.nodes().values().filter(|node| node.is_drained()).flat_map(|node| view.tasks_of_node(&node.id));
    let staying = staying.map(AsRef::as_ref).filter(|task: &&Task| task.has_started() && task.is_on_its_node());
    let tasks = staying.chain(view.unassigned_tasks()).filter(|task| task.is_desired_to_run());
    let displaced = tasks.filter_map(|task| {
        let service =
            view.services().get(&task.service_id).filter(|it| !it.pending_delete && it.has_volume_affinity())?;
        let recorded_node =
            || Some(view.copies_of_slot(task, None).first()?.node_id.as_str()).filter(|_| task.node_id.is_empty());
        let node = view.node(service.node_holding_slot_volumes(task.slot).or_else(recorded_node)?)?;
        let is_displaced = node.status.state == NodeState::Ready
            && (task.node_id.is_empty() || task.node_id == node.id)
            && (node.is_drained() || !task.spec.constraint_filter()(node));
        let versions =
            || view.tasks_of_node(&node.id).filter(|it| it.service_id == service.id).map(|it| it.meta.version);
        is_displaced.then(|| Displaced {
            service,
            task,
            node,
            version: versions().chain([node.meta.version, service.spec_version]).max().unwrap_or(0),
        })
    });
    displaced.collect()
}

impl Displaced<'_> {
    /// The slot's volumes and directories, with those of the slots that share one of them.
    pub(crate) fn names(&self, view: &View) -> Vec<String> {
        view.connected_volumes(&self.task.volume_names(Some(self.node)), &self.node.id)
    }

    /// Whether the node has reported that none of them has files; `None` while its report is awaited.
    pub(crate) fn is_empty(&self, view: &View, inventory: &Inventory) -> Option<bool> {
        if inventory.is_collected && inventory.reported_version(&self.node.id) < self.version {
            return None;
        }
        let is_empty = |name: &String| {
            let copy = view.volume_copy(name, &self.node.id);
            let has_had_files = copy.is_some_and(|copy| {
                copy.is_unconfirmed
                    || view.probed_problem(copy) != DataProblem::None
                    || is_directory(name) && view.data_identity(copy).is_some()
            });
            copy.is_some_and(|copy| !view.is_guarded(copy))
                || !has_had_files
                    && inventory
                        .report(&self.node.id, name)
                        .map_or(copy.is_none(), |it| !it.has_files || it.storage() != Storage::Local)
        };
        // The node does not look into a volume that has a disk of its own.
        let has_own_disk = self.service.written_mounts(&self.task.spec).any(|mount| source_name(mount).is_none());
        Some(inventory.is_known(self.node) && !has_own_disk && self.names(view).iter().all(is_empty))
    }
}
