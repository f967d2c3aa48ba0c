//! Diffs successive views, so that a reconciler revisits only what has changed.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_cluster_model::{NetworkId, Node, NodeId, ServiceId, Task};

use super::{ChangedObjects, View};

/// Tracks changes since the last view read.
#[derive(Debug, Default)]
pub struct ChangeReader {
    last: Option<(View, i64)>,
}

/// The objects that differ between the current swarm state and the state that a `ChangeReader` last read.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ViewChanges {
    /// The cluster has changed.
    pub cluster: bool,
    /// Services that changed, or whose tasks changed.
    pub services: BTreeSet<ServiceId>,
    /// Nodes that changed, or whose task resource usage or standalone containers changed.
    pub nodes: BTreeSet<NodeId>,
    /// The subset of `nodes` that changed in a way that affects tasks; load balancer addresses do not count.
    pub altered: BTreeSet<NodeId>,
    /// Networks that have changed.
    pub networks: BTreeSet<NetworkId>,
    /// Whether any volume copy, volume operation or generic record has changed.
    pub volumes: bool,
}

impl ChangeReader {
    /// The changes since the previous view. `None` means anything may have changed: on the first view, or after the
    /// clock was set back, since past deadlines may be in the future again.
    pub fn read_changes(&mut self, view: &View, now_ns: i64) -> Option<ViewChanges> {
        let (last_view, last_ns) = self.last.replace((view.clone(), now_ns))?;
        if now_ns < last_ns || view.version() < last_view.version() {
            return None;
        }
        let ChangedObjects { cluster, nodes, services, tasks, networks, attachments, volumes, .. } =
            view.objects_changed_since(last_view.version())?;
        let affects_tasks = |id: &&NodeId| !is_same_for_tasks(last_view.nodes().get(*id), view.nodes().get(*id));
        let task_affecting_nodes = nodes.iter().filter(affects_tasks).cloned().collect();
        let mut view_changes =
            ViewChanges { cluster, services, nodes, altered: task_affecting_nodes, networks, volumes };
        for id in &tasks {
            view_changes.add_task_change(last_view.tasks().get(id), view.tasks().get(id));
        }
        for id in &attachments {
            let old_and_new = last_view.attachments().get(id).into_iter().chain(view.attachments().get(id));
            view_changes.nodes.extend(old_and_new.map(|attachment| attachment.node_id.clone()));
        }
        Some(view_changes)
    }
}

impl ViewChanges {
    fn add_task_change(&mut self, old_task: Option<&Arc<Task>>, new_task: Option<&Arc<Task>>) {
        let same_node_resources =
            old_task.zip(new_task).is_some_and(|(old_task, new_task)| uses_same_node_resources(old_task, new_task));
        for task in old_task.into_iter().chain(new_task) {
            if !self.services.contains(&task.service_id) {
                self.services.insert(task.service_id.clone());
            }
            if !same_node_resources && !task.node_id.is_empty() && !self.nodes.contains(&task.node_id) {
                self.nodes.insert(task.node_id.clone());
            }
        }
    }
}

/// Whether a task uses the same node resources as before. Most task changes are only state transitions.
fn uses_same_node_resources(old_task: &Task, new_task: &Task) -> bool {
    let is_on_node = |task: &Task| task.is_on_its_node();
    let placement_of = |task: &Task| (task.node_id.clone(), task.preferred_node.clone(), task.is_desired_to_run());
    is_on_node(old_task)
        && is_on_node(new_task)
        && placement_of(old_task) == placement_of(new_task)
        && old_task.networks == new_task.networks
        && old_task.endpoint.ports == new_task.endpoint.ports
        && old_task.assigned_resources == new_task.assigned_resources
        && old_task.spec.resources == new_task.spec.resources
}

/// Whether a node is unchanged in all that affects its tasks.
fn is_same_for_tasks(old_node: Option<&Arc<Node>>, new_node: Option<&Arc<Node>>) -> bool {
    match (old_node, new_node) {
        (Some(old_node), Some(new_node)) => {
            let relevant_fields =
                |node: &'_ Node| (node.role, node.status.state, node.status.since_ns, node.is_unready());
            relevant_fields(old_node) == relevant_fields(new_node)
                && old_node.spec == new_node.spec
                && old_node.description == new_node.description
                && old_node.status.addr == new_node.status.addr
        }
        (old_node, new_node) => old_node.is_none() && new_node.is_none(),
    }
}

#[cfg(test)]
mod tests {
    use skep_cluster_api::{ObjectKind, StoreAction, StoreTransaction};
    use skep_cluster_model::{NodeAttachment, NodeState, TaskState};

    use super::*;
    use crate::{create, remove, update};

    fn commit(view: &mut View, actions: Vec<StoreAction>) {
        let transaction = StoreTransaction { actions, ..StoreTransaction::default() };
        view.apply_transaction(&transaction, view.version() + 1).unwrap();
    }

    fn task(id: String) -> Task {
        Task { id: id.into(), service_id: "s".into(), node_id: "a".into(), ..Task::default() }
    }

    #[test]
    fn read_changes_returns_service_and_node_of_removed_or_updated_task() {
        let (mut view, mut reader) = (View::default(), ChangeReader::default());
        let tasks = (0..100).map(|index| create(task(format!("t{index}"))));
        commit(&mut view, tasks.chain([create(Node { id: "a".into(), ..Node::default() })]).collect());
        assert_eq!(reader.read_changes(&view, 5), None, "the first view is new altogether");
        assert_eq!(reader.read_changes(&view, 5), Some(ViewChanges::default()));
        commit(&mut view, vec![remove(ObjectKind::Task, "t7")]);
        let (services, nodes) = (BTreeSet::from(["s".into()]), BTreeSet::from(["a".into()]));
        let expected = ViewChanges { services, nodes: nodes.clone(), ..ViewChanges::default() };
        assert_eq!(reader.read_changes(&view, 6), Some(expected), "also where it is gone");
        let mut got_on = Task::clone(&view.tasks()["t8"]);
        got_on.status.state = TaskState::Assigned;
        commit(&mut view, vec![update(got_on)]);
        assert_eq!(reader.read_changes(&view, 6).map(|changes| changes.nodes), Some(nodes.clone()), "it has a node");
        let mut got_on = Task::clone(&view.tasks()["t8"]);
        got_on.status.state = TaskState::Running;
        commit(&mut view, vec![update(got_on)]);
        let services = BTreeSet::from(["s".into()]);
        assert_eq!(
            reader.read_changes(&view, 6),
            Some(ViewChanges { services, ..ViewChanges::default() }),
            "its node is as it was"
        );
        let mut node = Node::clone(&view.nodes()["a"]);
        node.attachments.push(NodeAttachment::default());
        commit(&mut view, vec![update(node)]);
        assert_eq!(reader.read_changes(&view, 6), Some(ViewChanges { nodes: nodes.clone(), ..ViewChanges::default() }));
        let mut node = Node::clone(&view.nodes()["a"]);
        node.status.state = NodeState::Down;
        commit(&mut view, vec![update(node)]);
        assert_eq!(
            reader.read_changes(&view, 6),
            Some(ViewChanges { altered: nodes.clone(), nodes, ..ViewChanges::default() })
        );
        assert_eq!(reader.read_changes(&view, 5), None, "the clock was set back");
    }
}
