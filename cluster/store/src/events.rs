//! Derives swarm events from committed transactions. They are identical on every manager, so a subscriber can resume on
//! another one.
//!
//! Events cover user actions and their results, not internal bookkeeping (addresses, counters, node reports within one
//! state).

use std::sync::Arc;

use skep_cluster_api::object_facts::Object;
use skep_cluster_api::{NetworkFacts, NodeFacts, ObjectFacts, ServiceFacts, SwarmEvent, TaskFacts};
use skep_cluster_model::{Blob, BlobKind, Mode, Network, Node, Service, Task, TaskState};

use super::change_log::ObjectId;
use super::view::View;

/// An object that events are emitted for.
pub(super) enum EventSubject {
    Service(Arc<Service>),
    Node(Arc<Node>),
    Network(Arc<Network>),
    Blob(Arc<Blob>),
    Task(Arc<Task>),
}

impl EventSubject {
    /// The object, if it exists and is visible to users.
    pub(super) fn find_in_view(view: &View, id: &ObjectId) -> Option<Self> {
        match id {
            ObjectId::Service(id) => {
                view.services().get(id).filter(|it| !it.pending_delete).cloned().map(Self::Service)
            }
            ObjectId::Node(id) => view.nodes().get(id).cloned().map(Self::Node),
            ObjectId::Network(id) => {
                view.networks().get(id).filter(|it| !it.pending_delete).cloned().map(Self::Network)
            }
            ObjectId::Blob(id) => view.blobs().get(id).filter(|it| it.kind != BlobKind::Login).cloned().map(Self::Blob),
            ObjectId::Task(id) => view.tasks().get(id).cloned().map(Self::Task),
            ObjectId::Cluster
            | ObjectId::Attachment(_)
            | ObjectId::VolumeCopy(_)
            | ObjectId::VolumeOperation(_)
            | ObjectId::RouteCertificate(_)
            | ObjectId::RouteAuthority(_)
            | ObjectId::Record(_) => None,
        }
    }

    /// Whether the change from `previous` is worth an event.
    fn is_significant_change(&self, previous: &Self) -> bool {
        match (previous, self) {
            (Self::Service(previous), Self::Service(updated_object)) => {
                previous.spec != updated_object.spec || event_attributes(previous) != event_attributes(updated_object)
            }
            (Self::Node(previous), Self::Node(updated_object)) => {
                previous.spec != updated_object.spec
                    || node_event_attributes(previous) != node_event_attributes(updated_object)
            }
            (Self::Network(previous), Self::Network(updated_object)) => previous.spec != updated_object.spec,
            (Self::Blob(previous), Self::Blob(updated_object)) => previous.version != updated_object.version,
            (Self::Task(previous), Self::Task(updated_object)) => {
                previous.state() != updated_object.state() || container_id(previous) != container_id(updated_object)
            }
            _ => false,
        }
    }

    fn event_attributes(&self) -> ObjectFacts {
        let (name, object) = match self {
            Self::Service(service) => (service.name(), Object::Service(event_attributes(service))),
            Self::Node(node) => (node_name(node), Object::Node(node_event_attributes(node))),
            Self::Network(network) => (network.name(), Object::Network(NetworkFacts {})),
            Self::Blob(blob) => (blob.name(), Object::Blob(blob.kind.into())),
            Self::Task(task) => (task.name(), Object::Task(task_event_attributes(task))),
        };
        ObjectFacts { name: name.to_owned(), object: Some(object) }
    }
}

/// The event, if any, for an object that changed from `before` to `after`.
pub(super) fn event_for_change(
    id: &ObjectId,
    before: Option<&EventSubject>,
    after: Option<&EventSubject>,
    time_ns: i64,
) -> Option<SwarmEvent> {
    let should_emit_event = match (before, after) {
        (Some(before), Some(after)) => after.is_significant_change(before),
        // Removing an ended task is only cleanup, so it causes no event.
        (Some(EventSubject::Task(_)), None) | (None, None) => false,
        (Some(_), None) | (None, Some(_)) => true,
    };
    let id = match id {
        ObjectId::Service(id) => id.to_string(),
        ObjectId::Node(id) => id.to_string(),
        ObjectId::Network(id) => id.to_string(),
        ObjectId::Blob(id) => id.to_string(),
        ObjectId::Task(id) => id.to_string(),
        ObjectId::Cluster
        | ObjectId::Attachment(_)
        | ObjectId::VolumeCopy(_)
        | ObjectId::VolumeOperation(_)
        | ObjectId::RouteCertificate(_)
        | ObjectId::RouteAuthority(_)
        | ObjectId::Record(_) => {
            return None;
        }
    };
    should_emit_event.then(|| {
        let (before, after) = (before.map(EventSubject::event_attributes), after.map(EventSubject::event_attributes));
        SwarmEvent { id, time_ns, before, now: after, converged_after_ns: None }
    })
}

/// Whether this is a task event.
pub(super) fn is_task_event(event: &SwarmEvent) -> bool {
    matches!(event.now, Some(ObjectFacts { object: Some(Object::Task(_)), .. }))
}

/// Reconstructs a task's history when its events are gone: that it ran, and its current state.
pub fn reconstruct_task_events(task: &Arc<Task>) -> Vec<SwarmEvent> {
    let current_facts = EventSubject::Task(task.clone()).event_attributes();
    let facts_in_state = |state: TaskState| {
        let mut task_attributes = current_facts.clone();
        if let Some(Object::Task(task)) = &mut task_attributes.object {
            task.set_state(state);
        }
        task_attributes
    };
    let task_id = || task.id.to_string();
    let ran_at = Some(task.status.running_at_ns).filter(|time_ns| *time_ns != 0);
    let event_at = |time_ns, previous_facts, current_facts| SwarmEvent {
        id: task_id(),
        time_ns,
        before: previous_facts,
        now: Some(current_facts),
        converged_after_ns: None,
    };
    let running_event = ran_at.map(|time_ns| event_at(time_ns, None, facts_in_state(TaskState::Running)));
    let previous_facts = ran_at.map(|_| facts_in_state(TaskState::Running));
    let is_not_running = task.state() != TaskState::Running;
    let state_event = is_not_running.then(|| event_at(task.applied_at_ns(), previous_facts, current_facts.clone()));
    running_event.into_iter().chain(state_event).collect()
}

/// The event for a service that has converged: all its tasks run as specified, `after_ns` after the change began.
pub fn converged_event(service: &Arc<Service>, time_ns: i64, after_ns: i64) -> SwarmEvent {
    let current_attributes = Some(EventSubject::Service(service.clone()).event_attributes());
    SwarmEvent {
        id: service.id.to_string(),
        time_ns,
        before: current_attributes.clone(),
        now: current_attributes,
        converged_after_ns: Some(after_ns),
    }
}

fn container_id(task: &Task) -> Option<&str> {
    task.status.container.as_ref().map(|container| container.container_id.as_str())
}

fn event_attributes(service: &Service) -> ServiceFacts {
    ServiceFacts {
        image: service.spec.task.container.image.clone(),
        replicas: match service.spec.mode {
            Mode::Replicated(replicas) => Some(service.effective_replicas(replicas)),
            Mode::Global | Mode::ReplicatedJob(_) | Mode::GlobalJob => None,
        },
        update_state: service.update_status.as_ref().map(|status| status.state).unwrap_or_default().into(),
    }
}

/// The node's user-assigned name, or else its hostname.
fn node_name(node: &Node) -> &str {
    match node.spec.annotations.name.as_str() {
        "" => node.hostname(),
        name => name,
    }
}

fn node_event_attributes(node: &Node) -> NodeFacts {
    NodeFacts { availability: node.spec.availability.into(), role: node.role.into(), state: node.status.state.into() }
}

fn task_event_attributes(task: &Task) -> TaskFacts {
    TaskFacts {
        service_id: task.service_id.to_string(),
        service_name: task.service_annotations.name.clone(),
        node_id: task.node_id.to_string(),
        // The node's name is filled in when the event is sent to a client.
        node_name: String::new(),
        image: task.spec.container.image.clone(),
        state: task.state().into(),
        container: task.status.container.clone().map(|it| skep_cluster_api::ContainerStatus { data: None, ..it }),
        err: task.status.err.clone(),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use skep_cluster_api::{ObjectKind, StoreAction, StoreTransaction};
    use skep_cluster_model::{Autoscale, AutoscaleStatus, JobStatus, ServiceSpec, TaskStatus};

    use super::*;
    use crate::{create, remove, update};

    /// A store that returns each transaction's events, as the objects' names before and after it.
    #[derive(Default)]
    struct Swarm(View);

    impl Swarm {
        fn commit(&mut self, actions: Vec<StoreAction>) -> Vec<(Option<String>, Option<String>)> {
            let version = self.0.version();
            let transaction = StoreTransaction { actions, time_ns: 7, ..StoreTransaction::default() };
            self.0.apply_transaction(&transaction, version + 1).unwrap();
            let tables = [self.0.events(), self.0.task_events()];
            let events = tables.into_iter().flat_map(|table| table.keys_changed_since(version).unwrap());
            let name = |facts: &Option<ObjectFacts>| facts.as_ref().map(|facts| facts.name.clone());
            events.map(|event| (name(&event.before), name(&event.now))).collect()
        }

        fn service(&self) -> Service {
            (*self.0.services()["s"]).clone()
        }
    }

    fn said(before: &str, now: &str) -> Vec<(Option<String>, Option<String>)> {
        let name = |name: &str| Some(name.to_owned()).filter(|name| !name.is_empty());
        vec![(name(before), name(now))]
    }

    #[test]
    fn swarm_events_report_user_changes_but_not_bookkeeping() {
        let mut swarm = Swarm::default();
        let mut spec = ServiceSpec::default();
        spec.annotations.name = "web".into();
        assert_eq!(swarm.commit(vec![create(Service { id: "s".into(), spec, ..Service::default() })]), said("", "web"));
        let counted = Service { job_status: Some(JobStatus::default()), ..swarm.service() };
        assert!(swarm.commit(vec![update(counted)]).is_empty());
        let mut scaled = swarm.service();
        scaled.spec.mode = Mode::Replicated(3);
        let second_update = Service { allocation_error: "none".into(), ..scaled.clone() };
        assert_eq!(swarm.commit(vec![update(scaled), update(second_update)]), said("web", "web"), "once for both");
        let leaving = Service { pending_delete: true, ..swarm.service() };
        assert_eq!(swarm.commit(vec![update(leaving)]), said("web", ""));
        assert!(swarm.commit(vec![remove(ObjectKind::Service, "s")]).is_empty());
        let login = Blob { id: "b".into(), kind: BlobKind::Login, ..Blob::default() };
        assert!(swarm.commit(vec![create(login)]).is_empty());
    }

    #[test]
    fn task_events_follow_state_changes_and_can_be_reconstructed() {
        let mut swarm = Swarm::default();
        let mut task = Task { id: "t".into(), ..Task::default() };
        task.annotations.name = "web.1.t".into();
        assert_eq!(swarm.commit(vec![create(task)]), said("", "web.1.t"));
        let read = |swarm: &Swarm| (*swarm.0.tasks()["t"]).clone();
        let waits = Task { waits_for: "db".into(), ..read(&swarm) };
        assert!(swarm.commit(vec![update(waits)]).is_empty());
        for (state, time_ns) in [(TaskState::Running, 8), (TaskState::Failed, 9)] {
            let status: TaskStatus = read(&swarm).status.with_later_state(state, "", time_ns).unwrap();
            assert_eq!(swarm.commit(vec![update(Task { status, ..read(&swarm) })]), said("web.1.t", "web.1.t"));
        }
        let restored = View::from_snapshot(swarm.0.to_snapshot());
        assert!(
            restored.task_events().keys_changed_since(1).is_none() && restored.task_events().all().next().is_none()
        );
        let state = |facts: &Option<ObjectFacts>| match facts.as_ref()?.object.as_ref()? {
            Object::Task(task) => Some(task.state()),
            _ => None,
        };
        let history = reconstruct_task_events(&restored.tasks()["t"]);
        let history: Vec<_> =
            history.iter().map(|event| (event.time_ns, state(&event.before), state(&event.now))).collect();
        let running = Some(TaskState::Running);
        assert_eq!(history, [(8, None, running), (9, running, Some(TaskState::Failed))]);
    }

    #[test]
    fn autoscaling_emits_event_only_when_replica_count_changes() {
        let mut swarm = Swarm::default();
        let autoscale = Some(Autoscale { min_replicas: 1, max_replicas: 5, ..Autoscale::default() });
        let spec = ServiceSpec { autoscale, mode: Mode::Replicated(1), ..ServiceSpec::default() };
        swarm.commit(vec![create(Service { id: "s".into(), spec, ..Service::default() })]);
        for (replicas, events) in [(1, 0), (2, 1)] {
            let autoscale = Some(AutoscaleStatus { replicas, ..AutoscaleStatus::default() });
            let measured = Service { autoscale, ..swarm.service() };
            assert_eq!(swarm.commit(vec![update(measured)]).len(), events);
        }
    }
}
