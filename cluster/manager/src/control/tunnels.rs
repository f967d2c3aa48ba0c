//! Control API for tunnels into the containers of running tasks, and to nodes.

use std::sync::Arc;

use futures::StreamExt;
use skep_cluster_api::TunnelPart;
use skep_cluster_api::tunnel_part::Part;
use skep_cluster_api::tunnel_target::End;
use skep_cluster_model::error::Error;
use skep_cluster_model::{NodeState, Service, Task, TaskId, TaskState, TunnelEnd};
use skep_cluster_store::View;
use skep_common::ErrorKind;
use tonic::Streaming;

use super::{ControlService, refs};
use crate::logs::Parts;

impl ControlService {
    /// Opens a tunnel to the target that the first message names.
    ///
    /// # Errors
    /// If no such task runs, or its node cannot be reached.
    pub(super) async fn open_tunnel(&self, mut tunnel_messages: Streaming<TunnelPart>) -> Result<Parts, Error> {
        let Some(Part::Open(target)) = tunnel_messages.message().await?.and_then(|first_message| first_message.part)
        else {
            return Err(Error::bad_argument("the tunnel request has no target"));
        };
        if let Some(End::Examination(_)) = &target.end {
            let node = refs::resolve_node(&*self.read_linearizable_view().await?, &target.r#ref)?;
            if node.is_down() {
                let reason = format!("node {} is down: see `skep node ls`", node.hostname());
                return Err(Error::new(ErrorKind::Unavailable, reason));
            }
            return self
                .logs
                .open_tunnel(&node.id, TaskId::default(), TunnelEnd::from_target(target), tunnel_messages.boxed())
                .await;
        }
        let task = resolve_running_task(&*self.read_linearizable_view().await?, &target.r#ref)?;
        self.logs
            .open_tunnel(&task.node_id, task.id.clone(), TunnelEnd::from_target(target), tunnel_messages.boxed())
            .await
    }
}

/// Resolves SERVICE, SERVICE.SLOT, SERVICE.NODE (for a global service) or a task reference. Among several running
/// tasks, picks the lowest slot.
fn resolve_running_task(view: &View, reference: &str) -> Result<Arc<Task>, Error> {
    let is_not_found = |error: &Error| error.kind() == ErrorKind::NotFound;
    let candidates = match refs::resolve_service(view, reference) {
        Ok(service) => filter_service_tasks(view, &service, |_| true),
        Err(error) if !is_not_found(&error) => return Err(error),
        Err(_) => {
            let name_and_suffix = reference.rsplit_once('.');
            match name_and_suffix.map(|(name, slot_or_node)| (refs::resolve_service(view, name), slot_or_node)) {
                Some((Ok(service), slot_or_node)) => {
                    filter_service_tasks(view, &service, |task| is_in_slot_or_node(view, task, slot_or_node))
                }
                _ => vec![refs::resolve_task(view, reference).map_err(|error| match is_not_found(&error) {
                    true => Error::not_found(format!("no such task or service: {reference}")),
                    false => error,
                })?],
            }
        }
    };
    let is_node_down = |task: &Task| view.nodes().get(&task.node_id).is_none_or(|node| node.is_down());
    let is_running =
        |task: &&Arc<Task>| task.state() == TaskState::Running || skep_cluster_model::one_off::awaits_client(task);
    let is_node_not_ready =
        |task: &Task| view.nodes().get(&task.node_id).is_none_or(|node| node.status.state != NodeState::Ready);
    let sort_key =
        |task: &Task| (is_node_down(task), is_node_not_ready(task), task.desired_state > TaskState::Running, task.slot);
    let compare_tasks = |a: &&Arc<Task>, b: &&Arc<Task>| {
        sort_key(a).cmp(&sort_key(b)).then_with(|| a.creation_order_key().cmp(&b.creation_order_key()))
    };
    let Some(task) = candidates.iter().filter(is_running).min_by(compare_tasks) else {
        return Err(Error::conflict(format!("no task of {reference} is running: see `skep service ps`")));
    };
    if is_node_down(task) {
        let name = view.nodes().get(&task.node_id).map_or("", |node| node.hostname());
        let reason = format!("{reference} runs on node {name}, which is down: see `skep node ls`");
        return Err(Error::new(ErrorKind::Unavailable, reason));
    }
    Ok(task.clone())
}

fn filter_service_tasks(view: &View, service: &Service, predicate: impl Fn(&Task) -> bool) -> Vec<Arc<Task>> {
    view.tasks_of_service(&service.id).filter(|task| predicate(task)).cloned().collect()
}

pub(super) fn is_in_slot_or_node(view: &View, task: &Task, slot_or_node: &str) -> bool {
    match task.slot {
        0 => {
            task.node_id == *slot_or_node
                || view.nodes().get(&task.node_id).is_some_and(|node| node.hostname() == slot_or_node)
        }
        slot => slot_or_node.parse() == Ok(slot),
    }
}

#[cfg(test)]
mod tests {
    use skep_cluster_api::StoreTransaction;
    use skep_cluster_model::{Annotations, Node, NodeDescription, NodeState, NodeStatus, ServiceSpec, TaskStatus};
    use skep_cluster_store::create;

    use super::*;

    fn view() -> View {
        let node = |id: &str, state| Node {
            id: id.into(),
            status: NodeStatus { state, ..NodeStatus::default() },
            description: Some(NodeDescription { hostname: format!("host-{id}"), ..NodeDescription::default() }),
            ..Node::default()
        };
        let service = |id: &str, name: &str| {
            let annotations = Annotations { name: name.into(), ..Annotations::default() };
            Service { id: id.into(), spec: ServiceSpec { annotations, ..ServiceSpec::default() }, ..Service::default() }
        };
        let task = |id: &str, service: &str, slot, node: &str, state| Task {
            id: id.into(),
            service_id: service.into(),
            slot,
            node_id: node.into(),
            status: TaskStatus { state, ..TaskStatus::default() },
            desired_state: TaskState::Running,
            ..Task::default()
        };
        let mut actions = vec![create(node("up", NodeState::Ready)), create(node("lost", NodeState::Down))];
        actions.extend([("s1", "web"), ("s2", "each"), ("s3", "idle")].map(|(id, name)| create(service(id, name))));
        let tasks = [
            ("t1", "s1", 1, "lost", TaskState::Running),
            ("t2", "s1", 2, "up", TaskState::Failed),
            ("t3", "s1", 2, "up", TaskState::Running),
            ("t4", "s1", 3, "up", TaskState::Running),
            ("t5", "s2", 0, "up", TaskState::Running),
            ("t6", "s3", 1, "up", TaskState::Failed),
        ];
        actions.extend(tasks.map(|(id, service, slot, node, state)| create(task(id, service, slot, node, state))));
        let mut view = View::default();
        view.apply_transaction(&StoreTransaction { actions, time_ns: 1, ..Default::default() }, 1).unwrap();
        view
    }

    #[test]
    fn running_task_is_resolved_by_service_slot_node_or_name() {
        let view = view();
        let found = |reference: &str| resolve_running_task(&view, reference).map(|task| task.id.to_string());
        for (reference, id) in [
            ("web", "t3"),
            ("web.3", "t4"),
            ("s1.2", "t3"),
            ("each", "t5"),
            ("each.up", "t5"),
            ("each.host-up", "t5"),
            ("t4", "t4"),
            ("web.3.t4", "t4"),
        ] {
            assert_eq!(found(reference).unwrap(), id, "{reference}");
        }
        for (reference, kind, expected) in [
            ("none", ErrorKind::NotFound, "no such task or service: none"),
            ("idle", ErrorKind::Conflict, "no task of idle is running"),
            ("web.7", ErrorKind::Conflict, "no task of web.7 is running"),
            ("web.1", ErrorKind::Unavailable, "node host-lost, which is down"),
            ("t2", ErrorKind::Conflict, "no task of t2 is running"),
        ] {
            let error = found(reference).unwrap_err();
            assert!(error.kind() == kind && error.message().contains(expected), "{reference}: {error:?}");
        }
    }
}
