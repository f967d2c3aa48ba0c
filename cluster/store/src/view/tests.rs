//! Tests of how a view applies transactions.

use skep_cluster_model::{NetworkAttachment, NodeAttachment};

use super::*;
use crate::{create, remove, update};

fn transaction(actions: Vec<StoreAction>) -> StoreTransaction {
    StoreTransaction { actions, time_ns: 7, ..StoreTransaction::default() }
}

fn task(id: &str, node: &str) -> Task {
    Task { id: id.into(), service_id: "s".into(), node_id: node.into(), ..Task::default() }
}

#[test]
fn store_rejects_whole_transaction_with_stale_object_version() {
    let mut view = View::default();
    view.apply_transaction(&transaction(vec![create(task("t", ""))]), 1).unwrap();
    let read = (*view.tasks()["t"]).clone();
    let mut first = read.clone();
    first.node_id = "a".into();
    view.apply_transaction(&transaction(vec![update(first)]), 2).unwrap();
    let mut second = read;
    second.node_id = "b".into();
    let other = create(task("u", "b"));
    let error = view.apply_transaction(&transaction(vec![other, update(second)]), 3).unwrap_err();
    assert_eq!(error, ApplyError::Version { kind: "task", id: "t".into(), stored: 2, expected: 1 });
    assert_eq!(view.tasks().len(), 1);
    assert_eq!(view.tasks()["t"].node_id, "a");
}

#[test]
fn store_applies_repeated_request_id_only_once() {
    let request = |id: &str| {
        let (request_id, response) = ("r".into(), "made".into());
        StoreTransaction { request_id, answer: response, ..transaction(vec![create(task(id, ""))]) }
    };
    let mut view = View::default();
    assert_eq!(view.cached_response("r"), None);
    view.apply_transaction(&request("t"), 1).unwrap();
    let mut view = View::from_snapshot(view.to_snapshot());
    view.apply_transaction(&request("t"), 2).unwrap();
    view.apply_transaction(&request("u"), 3).unwrap();
    assert_eq!((view.tasks().len(), view.version(), view.cached_response("r")), (1, 3, Some("made")));
    let also = vec![skep_cluster_api::RequestDone { id: "r".into(), ..Default::default() }];
    let refused =
        view.apply_transaction(&StoreTransaction { also, ..transaction(vec![create(task("v", ""))]) }, 4).unwrap_err();
    assert_eq!(refused, ApplyError::Exists { kind: "request", id: "r".into() });
}

#[test]
fn store_indexes_track_task_updates_and_removal() {
    let mut view = View::default();
    view.apply_transaction(&transaction(vec![create(task("t", "a"))]), 1).unwrap();
    let mut moved = (*view.tasks()["t"]).clone();
    moved.node_id = "b".into();
    view.apply_transaction(&transaction(vec![update(moved)]), 2).unwrap();
    assert_eq!(view.tasks_of_node("a").count(), 0);
    assert_eq!(view.tasks_of_node("b").count(), 1);
    assert_eq!((view.unassigned_tasks().count(), view.tasks_of_network("n").count()), (1, 0));
    let mut assigned = (*view.tasks()["t"]).clone();
    assigned.status.state = TaskState::Assigned;
    assigned.networks = vec![NetworkAttachment { network_id: "n".into(), ..NetworkAttachment::default() }];
    view.apply_transaction(&transaction(vec![update(assigned)]), 3).unwrap();
    assert_eq!((view.unassigned_tasks().count(), view.tasks_of_network("n").count()), (0, 1));
    view.apply_transaction(&transaction(vec![remove(ObjectKind::Task, "t")]), 4).unwrap();
    assert_eq!((view.tasks_of_service("s").count(), view.service_ids_with_tasks().count()), (0, 0));
    assert!(view.tasks_by_node.is_empty() && view.tasks_by_network.is_empty());
}

#[test]
fn store_indexes_nodes_by_attached_network() {
    let node = |networks: &[&str]| {
        let attachment = |network: &&str| NodeAttachment { network_id: (*network).into(), ..NodeAttachment::default() };
        Node { id: "a".into(), attachments: networks.iter().map(attachment).collect(), ..Node::default() }
    };
    let mut view = View::default();
    view.apply_transaction(&transaction(vec![create(node(&["m", "n"]))]), 1).unwrap();
    let mut detached = node(&["n"]);
    detached.meta = view.nodes()["a"].meta;
    view.apply_transaction(&transaction(vec![update(detached)]), 2).unwrap();
    assert_eq!((view.nodes_of_network("m").count(), view.nodes_of_network("n").count()), (0, 1));
    view.apply_transaction(&transaction(vec![remove(ObjectKind::Node, "a")]), 3).unwrap();
    assert!(view.nodes_by_network.is_empty());
}

#[test]
fn store_views_share_unchanged_objects() {
    let mut view = View::default();
    let tasks = (0..100).map(|index| create(task(&format!("t{index}"), "a")));
    view.apply_transaction(&transaction(tasks.collect()), 1).unwrap();
    let before = view.clone();
    view.apply_transaction(&transaction(vec![remove(ObjectKind::Task, "t7")]), 2).unwrap();
    assert_eq!((before.tasks().len(), view.tasks().len()), (100, 99));
    assert_eq!((before.tasks_of_node("a").count(), view.tasks_of_node("a").count()), (100, 99));
    assert!(Arc::ptr_eq(&before.tasks()["t8"], &view.tasks()["t8"]));
    assert!(before.nodes.ptr_eq(&view.nodes));
}

#[test]
fn store_view_lists_objects_changed_since_older_version() {
    let mut view = View::default();
    view.apply_transaction(&transaction(vec![create(task("t", "a")), create(task("u", "a"))]), 1).unwrap();
    let before = view.clone();
    view.apply_transaction(&transaction(vec![create(task("t", "a"))]), 2).unwrap_err();
    view.apply_transaction(&transaction(vec![remove(ObjectKind::Task, "u"), remove(ObjectKind::Node, "a")]), 3)
        .unwrap();
    let changed = view.objects_changed_since(before.version()).unwrap();
    assert_eq!(
        changed,
        ChangedObjects { tasks: ["u".into()].into(), nodes: ["a".into()].into(), ..ChangedObjects::default() }
    );
    assert_eq!(view.objects_changed_since(3), Some(ChangedObjects::default()));
    let restored = View::from_snapshot(view.to_snapshot());
    assert_eq!(
        (restored.objects_changed_since(1), restored.objects_changed_since(3)),
        (None, Some(ChangedObjects::default()))
    );
}

#[test]
fn store_view_round_trips_through_snapshot() {
    let mut view = View::default();
    view.raise_version_base(3);
    view.apply_transaction(&transaction(vec![create(task("t", "a"))]), view.version_at_log_index(1)).unwrap();
    let restored = View::from_snapshot(view.to_snapshot());
    assert_eq!((restored.version(), restored.version_at_log_index(2)), (4, 5));
    assert_eq!(restored.tasks()["t"], view.tasks()["t"]);
    assert_eq!(restored.tasks_of_node("a").count(), 1);
}
