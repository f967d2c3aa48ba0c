//! Converts swarm events to Docker events: object events as in Docker, and task events in the form of container events.

use std::collections::BTreeMap;

use skep_cluster_api::object_facts::Object;
use skep_cluster_api::{ContainerHealth, NodeFacts, ObjectFacts, ServiceFacts, SwarmEvent, TaskFacts};
use skep_cluster_model::{BlobKind, TaskState};

use crate::convert::enum_names::EnumName;
use crate::docker::event::{Actor, Message};

/// Converts an object change to Docker events.
pub(crate) fn to_docker_events(event: &SwarmEvent) -> Vec<Message> {
    let clone_object = |object_snapshot: &Option<ObjectFacts>| {
        object_snapshot.as_ref().and_then(|object_snapshot| object_snapshot.object.clone())
    };
    let (old_object, new_object) = (clone_object(&event.before), clone_object(&event.now));
    let name = event.now.as_ref().or(event.before.as_ref()).map_or("", |object_snapshot| &object_snapshot.name);
    let action = match (&event.before, &event.now) {
        (None, _) => "create",
        (Some(_), None) => "remove",
        (Some(_), Some(_)) => "update",
    };
    let mut attributes = BTreeMap::from([("name".to_owned(), name.to_owned())]);
    if let Some(after_ns) = event.converged_after_ns {
        let tenths_of_second = after_ns / 100_000_000;
        attributes.insert("seconds".to_owned(), format!("{}.{}", tenths_of_second / 10, tenths_of_second % 10));
        return vec![build_event_message(event, "service", "converge", &event.id, attributes)];
    }
    let kind = match (&old_object, new_object.as_ref().or(old_object.as_ref())) {
        (old_object, Some(Object::Task(task))) => return task_change_to_events(event, name, old_object.as_ref(), task),
        (Some(Object::Service(old_object)), Some(Object::Service(new_object))) => {
            record_service_changes(&mut attributes, old_object, new_object);
            "service"
        }
        (Some(Object::Node(old_object)), Some(Object::Node(new_object))) => {
            record_node_changes(&mut attributes, old_object, new_object);
            "node"
        }
        (_, Some(Object::Service(_))) => "service",
        (_, Some(Object::Node(_))) => "node",
        (_, Some(Object::Network(_))) => "network",
        (_, Some(Object::Blob(kind))) if *kind == i32::from(BlobKind::Config) => "config",
        (_, Some(Object::Blob(_))) => "secret",
        (_, None) => return Vec::new(),
    };
    vec![build_event_message(event, kind, action, &event.id, attributes)]
}

fn build_event_message(
    event: &SwarmEvent,
    object_type: &str,
    action: &str,
    actor_id: &str,
    attributes: BTreeMap<String, String>,
) -> Message {
    Message {
        kind: object_type.to_owned(),
        action: action.to_owned(),
        actor: Actor { id: actor_id.to_owned(), attributes },
        scope: "swarm".to_owned(),
        time: event.time_ns / 1_000_000_000,
        time_nano: event.time_ns,
        ..Message::default()
    }
}

/// Adds the attributes `NAME.old` and `NAME.new` if the values differ.
fn record_attribute_change(attributes: &mut BTreeMap<String, String>, name: &str, old_value: &str, new_value: &str) {
    for (suffix, value) in [("old", old_value), ("new", new_value)] {
        if old_value != new_value && !value.is_empty() {
            attributes.insert(format!("{name}.{suffix}"), value.to_owned());
        }
    }
}

fn record_service_changes(
    attributes: &mut BTreeMap<String, String>,
    old_service: &ServiceFacts,
    new_service: &ServiceFacts,
) {
    let format_replicas = |replicas: Option<u64>| replicas.map(|replicas| replicas.to_string()).unwrap_or_default();
    record_attribute_change(attributes, "image", &old_service.image, &new_service.image);
    record_attribute_change(
        attributes,
        "replicas",
        &format_replicas(old_service.replicas),
        &format_replicas(new_service.replicas),
    );
    record_attribute_change(
        attributes,
        "updatestate",
        old_service.update_state().word(),
        new_service.update_state().word(),
    );
}

fn record_node_changes(attributes: &mut BTreeMap<String, String>, old_node: &NodeFacts, new_node: &NodeFacts) {
    record_attribute_change(attributes, "availability", old_node.availability().word(), new_node.availability().word());
    record_attribute_change(attributes, "role", old_node.role().word(), new_node.role().word());
    record_attribute_change(attributes, "state", old_node.state().word(), new_node.state().word());
}

/// Whether the task is starting or running, and its container has started. False for a task that has ended.
fn has_container_started(task: &TaskFacts) -> bool {
    match task.state() {
        TaskState::Starting => task.container.is_some(),
        state => state == TaskState::Running,
    }
}

/// Converts a task's state change to Docker events. A state in which the container runs or has run becomes a container event, and any other
/// becomes a task event.
fn task_change_to_events(
    event: &SwarmEvent,
    name: &str,
    previous_task: Option<&Object>,
    current_task: &TaskFacts,
) -> Vec<Message> {
    let had_started =
        matches!(previous_task, Some(Object::Task(previous_task)) if has_container_started(previous_task));
    let container = current_task.container.clone().unwrap_or_default();
    let mut attributes = BTreeMap::new();
    for (key, attribute_value) in [
        ("name", name),
        ("image", &current_task.image),
        ("service", &current_task.service_name),
        ("node", &current_task.node_name),
        ("task", &event.id),
        ("error", &current_task.err),
    ] {
        if !attribute_value.is_empty() {
            attributes.insert(key.to_owned(), attribute_value.to_owned());
        }
    }
    let id = if container.container_id.is_empty() { &event.id } else { &container.container_id };
    let build_container_event = |action: &str| build_event_message(event, "container", action, id, attributes.clone());
    let health_event = match container.health() {
        ContainerHealth::Unknown => None,
        ContainerHealth::Healthy => Some(build_container_event("health_status: healthy")),
        ContainerHealth::Unhealthy => Some(build_container_event("health_status: unhealthy")),
    };
    match (had_started, current_task.state()) {
        (false, _) if has_container_started(current_task) => vec![build_container_event("start")],
        (true, TaskState::Starting | TaskState::Running) => health_event.into_iter().collect(),
        (true, TaskState::Complete | TaskState::Shutdown | TaskState::Failed) => {
            let mut die_event = build_container_event("die");
            die_event.actor.attributes.insert("exitCode".to_owned(), container.exit_code.to_string());
            let oom_event = container.oom_killed.then(|| build_container_event("oom"));
            let unhealthy_event = health_event.filter(|_| container.health() == ContainerHealth::Unhealthy);
            unhealthy_event.into_iter().chain(oom_event).chain([die_event]).collect()
        }
        (_, state) => vec![build_event_message(event, "task", state.word(), &event.id, attributes)],
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use skep_cluster_api::{ContainerStatus, NetworkFacts, NodeAvailability, NodeState, UpdateState};

    use super::*;

    fn facts(name: &str, object: Object) -> Option<ObjectFacts> {
        Some(ObjectFacts { name: name.to_owned(), object: Some(object) })
    }

    /// Formats each event as its type, action, ID and attributes.
    fn event_summaries(before: Option<ObjectFacts>, now: Option<ObjectFacts>) -> Vec<String> {
        let event = SwarmEvent {
            id: "o1".to_owned(),
            time_ns: 1_700_000_000_000_000_007,
            before,
            now,
            ..SwarmEvent::default()
        };
        let line = |message: Message| {
            assert_eq!((message.time, message.time_nano, &*message.scope), (1_700_000_000, event.time_ns, "swarm"));
            let Actor { id, attributes } = message.actor;
            let pairs: Vec<String> = attributes.iter().map(|(name, value)| format!("{name}={value}")).collect();
            format!("{} {} {id} {}", message.kind, message.action, pairs.join(" "))
        };
        to_docker_events(&event).into_iter().map(line).collect()
    }

    #[test]
    fn swarm_object_changes_convert_to_docker_events() {
        let service = |image: &str, replicas, state: UpdateState| {
            let facts = ServiceFacts { image: image.to_owned(), replicas, update_state: state.into() };
            Object::Service(facts)
        };
        let (one, two) =
            (service("a:1", Some(1), UpdateState::Unknown), service("a:2", Some(3), UpdateState::Updating));
        assert_eq!(event_summaries(None, facts("web", one.clone())), ["service create o1 name=web"]);
        assert_eq!(event_summaries(facts("web", one.clone()), None), ["service remove o1 name=web"]);
        assert_eq!(
            event_summaries(facts("web", one.clone()), facts("web", one.clone())),
            ["service update o1 name=web"]
        );
        assert_eq!(
            event_summaries(facts("web", one), facts("web", two)),
            ["service update o1 image.new=a:2 image.old=a:1 name=web replicas.new=3 replicas.old=1 \
              updatestate.new=updating"]
        );
        let node = |availability: NodeAvailability, state: NodeState| {
            Object::Node(NodeFacts { availability: availability.into(), state: state.into(), ..NodeFacts::default() })
        };
        let (ready, down) =
            (node(NodeAvailability::Active, NodeState::Ready), node(NodeAvailability::Drain, NodeState::Down));
        assert_eq!(
            event_summaries(facts("n1", ready), facts("n1", down)),
            ["node update o1 availability.new=drain availability.old=active name=n1 state.new=down state.old=ready"]
        );
        assert_eq!(
            event_summaries(None, facts("app", Object::Network(NetworkFacts {}))),
            ["network create o1 name=app"]
        );
        assert_eq!(event_summaries(facts("key", Object::Blob(0)), None), ["secret remove o1 name=key"]);
        assert_eq!(event_summaries(None, facts("conf", Object::Blob(1))), ["config create o1 name=conf"]);
    }

    #[test]
    fn service_converge_event_reports_elapsed_seconds() {
        let now = facts("web", Object::Service(ServiceFacts::default()));
        let converged_after_ns = Some(12_345_000_000);
        let event = SwarmEvent { before: now.clone(), now, converged_after_ns, ..SwarmEvent::default() };
        let messages = to_docker_events(&event);
        assert_eq!((messages.len(), &*messages[0].kind, &*messages[0].action), (1, "service", "converge"));
        assert_eq!(messages[0].actor.attributes["seconds"], "12.3");
    }

    #[test]
    fn task_state_changes_convert_to_container_events() {
        let task = |state: TaskState, container: Option<ContainerStatus>| {
            facts("web.1.o1", Object::Task(TaskFacts { state: state.into(), container, ..TaskFacts::default() }))
        };
        let container = |exit_code: i32, oom_killed: bool, health: ContainerHealth| {
            let container_id = "c0".to_owned();
            Some(ContainerStatus { container_id, exit_code, oom_killed, health: health.into(), ..Default::default() })
        };
        let up = container(0, false, ContainerHealth::Unknown);
        let healthy = container(0, false, ContainerHealth::Healthy);
        let killed = container(137, true, ContainerHealth::Unknown);
        let unhealthy = container(143, false, ContainerHealth::Unhealthy);
        let name = "name=web.1.o1 task=o1";
        let running = || task(TaskState::Running, up.clone());
        assert_eq!(event_summaries(None, task(TaskState::New, None)), [format!("task new o1 {name}")]);
        assert_eq!(
            event_summaries(task(TaskState::Starting, None), running()),
            [format!("container start c0 {name}")],
            "without a health check"
        );
        let waits = task(TaskState::Starting, up.clone());
        assert_eq!(
            event_summaries(task(TaskState::Starting, None), waits.clone()),
            [format!("container start c0 {name}")]
        );
        assert_eq!(
            event_summaries(waits, task(TaskState::Running, healthy)),
            [format!("container health_status: healthy c0 {name}")]
        );
        assert_eq!(
            event_summaries(running(), task(TaskState::Failed, killed)),
            [format!("container oom c0 {name}"), format!("container die c0 exitCode=137 {name}")]
        );
        assert_eq!(
            event_summaries(running(), task(TaskState::Failed, unhealthy)),
            [format!("container health_status: unhealthy c0 {name}"), format!("container die c0 exitCode=143 {name}")]
        );
        assert_eq!(
            event_summaries(task(TaskState::Preparing, None), task(TaskState::Rejected, None)),
            [format!("task rejected o1 {name}")]
        );
        assert_eq!(
            event_summaries(running(), task(TaskState::Orphaned, up.clone())),
            [format!("task orphaned o1 {name}")]
        );
    }
}
