//! Tests that the details of objects are stored in fields, and that the public views carry them for earlier releases.

use prost::Message;

use super::{DETAILS_SINCE, View, create, downgrade_for_managers, update};
use crate::model::{Cluster, Node, NodeCondition, Task, TaskCause, TaskReason, TaskState};
use crate::proto::{DataExpectation, StoreAction, StoreTransaction};
use crate::{api, data_guard};

fn transaction(actions: Vec<StoreAction>) -> StoreTransaction {
    StoreTransaction { actions, ..StoreTransaction::default() }
}

fn view_with(level: u32, action: StoreAction) -> View {
    let mut view = View::default();
    view.apply_transaction(&transaction(vec![create(Cluster { level, ..Cluster::default() })]), 1).unwrap();
    view.apply_transaction(&downgrade_for_managers(&view, transaction(vec![action])).unwrap(), 2).unwrap();
    view
}

fn waiting_task() -> Task {
    let mut task = Task { id: "t".into(), ..Task::default() };
    task.status.state = TaskState::Preparing;
    let expectation = DataExpectation { is_superseded: true, ..DataExpectation::default() };
    task.status.details.expected_data.insert("data".into(), expectation);
    task.with_error(TaskCause::data_unavailable("data"), "a").with_waits_for(TaskReason::DependencyFailed, "b")
}

#[test]
fn task_details_are_stored_in_labels_only_while_a_manager_is_too_old() {
    let released_labels = [
        ("skep.data/data", "GAE="),
        ("skep.reason/err", "e8b7be43:data-unavailable:data"),
        ("skep.reason/for", "71beeff9:dependency-failed:"),
    ];
    for (level, expected) in [(DETAILS_SINCE - 1, &released_labels[..]), (DETAILS_SINCE, &[])] {
        let snapshot = view_with(level, create(waiting_task())).to_snapshot();
        let public = api::StoreSnapshot::decode(snapshot.encode_to_vec().as_slice()).unwrap();
        assert_eq!(public.encoded_len() == snapshot.encoded_len(), level < DETAILS_SINCE, "unknown fields");
        let Some(api::object::Object::Task(task)) = &public.objects[1].object else { panic!("{public:?}") };
        let labels = &task.annotations.as_ref().unwrap().labels;
        assert_eq!(Vec::from_iter(labels.iter().map(|(key, value)| (&**key, &**value))), expected);
        let restored = Task::clone(&View::from_snapshot(snapshot).tasks()["t"]);
        assert_eq!(Task { meta: restored.meta, ..waiting_task() }, restored);
    }
}

#[test]
fn unchanged_task_is_not_written_again_while_a_manager_is_too_old() {
    let view = view_with(DETAILS_SINCE - 1, create(waiting_task()));
    let unchanged = transaction(vec![update(Task::clone(&view.tasks()["t"]))]);
    assert_eq!(downgrade_for_managers(&view, unchanged).unwrap().actions, []);
}

#[test]
fn expected_data_survives_a_node_report_and_is_never_dropped_if_unreadable() {
    let mut task = waiting_task();
    task.set_status(Task::default().to_report());
    let mut public = api::Task::from(task);
    assert!(data_guard::expectations(&public.clone().into()).unwrap()["data"].is_superseded);
    public.annotations.as_mut().unwrap().labels.insert("skep.data/data".into(), "?".into());
    let view = view_with(DETAILS_SINCE, create(Task::from(public)));
    assert!(data_guard::expectations(&view.tasks()["t"]).is_err());
}

#[test]
fn stored_node_condition_does_not_depend_on_its_message() {
    for (condition, message) in [(NodeCondition::DiskError, "reworded"), (NodeCondition::Normal, Node::LEFT_MESSAGE)] {
        let mut node = Node { id: "n".into(), ..Node::default() };
        node.set_condition(condition, message);
        let view = View::from_snapshot(view_with(DETAILS_SINCE, create(node)).to_snapshot());
        assert_eq!(view.nodes()["n"].condition(), condition);
    }
}
