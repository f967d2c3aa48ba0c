//! Tests that the details of objects survive in each form in which a release has stored or sent them.

use skep_cluster_api::{self as api, DataExpectation, Object, StoreAction, StoreSnapshot, StoreTransaction, object};
use skep_cluster_model::version::{LEVEL, PREVIOUS_LEVEL};
use skep_cluster_model::{Cluster, Node, NodeCondition, Task, TaskCause, TaskReason, TaskState, data_guard};

use crate::{View, create, downgrade_for_managers};

/// The labels of [`waiting_task`] up to 0.3.0.
const RELEASED_LABELS: [(&str, &str); 3] = [
    ("skep.data/data", "GAE="),
    ("skep.reason/err", "e8b7be43:data-unavailable:data"),
    ("skep.reason/for", "71beeff9:dependency-failed:"),
];

fn waiting_task() -> Task {
    let mut task = Task { id: "t".into(), ..Task::default() };
    task.status.state = TaskState::Preparing;
    let expectation = DataExpectation { is_superseded: true, ..DataExpectation::default() };
    task.status.details.expected_data.insert("data".into(), expectation);
    task.with_error(TaskCause::data_unavailable("data"), "a").with_waits_for(TaskReason::DependencyFailed, "b")
}

/// The task with labels and without the field for its details.
fn to_view(task: Task) -> api::Task {
    let mut view = api::Task::from(task);
    view.status.as_mut().unwrap().details = None;
    view
}

fn view_with(level: u32, action: StoreAction) -> View {
    let transaction = |action| StoreTransaction { actions: vec![action], ..StoreTransaction::default() };
    let mut view = View::default();
    view.apply_transaction(&transaction(create(Cluster { level, ..Cluster::default() })), 1).unwrap();
    let downgraded = downgrade_for_managers(&view, transaction(action)).unwrap();
    view.apply_transaction(&downgrade_for_managers(&view, downgraded).unwrap(), 2).unwrap();
    view
}

#[test]
fn task_details_are_stored_beside_the_task_only_while_a_manager_runs_the_previous_release() {
    for level in [0, PREVIOUS_LEVEL, LEVEL] {
        let snapshot = view_with(level, create(waiting_task())).to_snapshot();
        let Object { object: Some(object::Object::Task(task)), details, .. } = &snapshot.objects[1] else { panic!() };
        assert_eq!(details.is_some(), level < LEVEL);
        assert_eq!(task.status.as_ref().unwrap().details.is_some(), level == LEVEL);
        assert!(task.annotations.as_ref().unwrap().labels.is_empty());
        let restored = Task::clone(&View::from_snapshot(snapshot).tasks()["t"]);
        assert_eq!(Task { meta: restored.meta, ..waiting_task() }, restored);
    }
}

#[test]
fn task_that_was_last_written_with_labels_keeps_its_details_at_any_level() {
    let task = object::Object::Task(Box::new(to_view(waiting_task())));
    let objects = vec![Cluster { level: LEVEL, ..Cluster::default() }.into(), task.into()];
    let view = View::from_snapshot(StoreSnapshot { objects, ..StoreSnapshot::default() });
    assert_eq!(*view.tasks()["t"], waiting_task());
}

#[test]
fn expected_data_survives_a_node_report_and_is_never_dropped_if_unreadable() {
    let mut task = waiting_task();
    task.set_status(Task::default().to_report());
    let mut message = to_view(task);
    assert!(data_guard::expectations(&message.clone().into()).unwrap()["data"].is_superseded);
    message.annotations.as_mut().unwrap().labels.insert("skep.data/data".into(), "?".into());
    let view = view_with(LEVEL, create(Task::from(message)));
    assert!(data_guard::expectations(&view.tasks()["t"]).is_err());
}

#[test]
fn stored_node_condition_does_not_depend_on_its_message() {
    for (condition, message) in [(NodeCondition::DiskError, "reworded"), (NodeCondition::Normal, Node::LEFT_MESSAGE)] {
        for level in [PREVIOUS_LEVEL, LEVEL] {
            let mut node = Node { id: "n".into(), ..Node::default() };
            node.set_condition(condition, message);
            let view = View::from_snapshot(view_with(level, create(node)).to_snapshot());
            assert_eq!(view.nodes()["n"].condition(), condition);
        }
    }
}

#[test]
fn task_reason_follows_the_error_text_when_its_label_is_stale() {
    let mut view = to_view(waiting_task());
    view.status.as_mut().unwrap().err = "task: unhealthy container".into();
    assert_eq!(Task::from(view).reason(), Some(TaskReason::Unhealthy));
}

#[test]
fn task_error_texts_of_0_2_0_map_to_task_reasons() {
    for (state, text, name) in [
        (TaskState::Failed, "task: non-zero exit (255): stopped: its machine went down", "machine-down"),
        (TaskState::Failed, "task: stopped: nobody has said in time that it may go on", "lease-expired"),
        (TaskState::Failed, "task: unhealthy container: stopped: its machine went down", "unhealthy"),
        (TaskState::Running, "not changed yet: its files: bad template", "files-not-updated"),
        (TaskState::Running, "not changed yet: memory in use", "settings-not-updated"),
        (TaskState::Pending, "waits for the move of volume a: see `skep volume ps`", "volume-operation"),
        (TaskState::Rejected, "anything else", "unknown"),
    ] {
        let status = api::TaskStatus { state: state.into(), err: text.into(), ..api::TaskStatus::default() };
        let task = Task::from(api::Task { status: Some(status), ..api::Task::default() });
        assert_eq!(task.reason().map(TaskReason::name), Some(name));
    }
}

#[test]
fn task_for_an_agent_has_the_labels_of_0_3_0() {
    let labels = api::Task::from(waiting_task()).annotations.unwrap().labels;
    assert_eq!(Vec::from_iter(labels.iter().map(|(key, value)| (&**key, &**value))), RELEASED_LABELS);
}
