//! Watch stream of one service and its tasks: a full snapshot, then deltas.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::StreamExt;
use skep_cluster_api::{WatchServiceRequest, WatchServiceResponse};
use skep_cluster_model::error::Error;
use skep_cluster_model::{Node, NodeId, Service, ServiceId, Task, TaskId, chunking};
use skep_cluster_store::{ProposeError, View};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::{ControlService, Stream, refs};

/// The number of watch responses buffered for a slow client. After reading them, the client skips ahead to the newest state.
const QUEUE: usize = 4;

impl ControlService {
    pub(super) async fn watch_service(
        &self,
        request: WatchServiceRequest,
    ) -> Result<Stream<WatchServiceResponse>, Error> {
        let view = self.read_linearizable_view().await?;
        let id = refs::resolve_service(&view, &request.r#ref)?.id.clone();
        let build_response = move |previous_view: Option<&View>, view: &View| match previous_view {
            Some(previous_view) => service_changes_since(previous_view, view, &id)
                .map(|response| if request.changes { response } else { full_snapshot(view, &id) }),
            None => Some(full_snapshot(view, &id)),
        };
        let responses = self.spawn_watch_stream(build_response, |response| response.removed);
        Ok(chunking::split_responses(responses))
    }

    /// Starts a watch stream. For each store change, `build_response` computes a response from the previous and the newest swarm state. The
    /// stream ends after a response for which `is_final_response` returns true.
    pub(super) fn spawn_watch_stream<T: Send + 'static>(
        &self,
        build_response: impl Fn(Option<&View>, &View) -> Option<T> + Send + 'static,
        is_final_response: fn(&T) -> bool,
    ) -> Stream<T> {
        let (sender, receiver) = mpsc::channel(QUEUE);
        self.streams.spawn(stream_changes(self.clone(), sender, build_response, is_final_response));
        ReceiverStream::new(receiver).boxed()
    }
}

async fn stream_changes<T: Send>(
    control: ControlService,
    sender: mpsc::Sender<Result<T, Error>>,
    build_response: impl Fn(Option<&View>, &View) -> Option<T> + Send,
    is_final_response: fn(&T) -> bool,
) {
    let mut view_updates = control.store.watch();
    let mut previous_view: Option<Arc<View>> = None;
    loop {
        let view = view_updates.borrow_and_update().clone();
        let response = build_response(previous_view.as_deref(), &view);
        previous_view = Some(view);
        if let Some(response) = response {
            let is_final = is_final_response(&response);
            if sender.send(Ok(response)).await.is_err() || is_final {
                return;
            }
        }
        // Cancel safe: all arms only wait.
        tokio::select! {
            () = sender.closed() => return,
            () = control.stop.cancelled() => {
                let _ = sender.send(Err(super::propose_error_to_api(&ProposeError::NoQuorum))).await;
                return;
            }
            changed = view_updates.changed() => if changed.is_err() { return },
        }
    }
}

fn full_snapshot(view: &View, id: &ServiceId) -> WatchServiceResponse {
    let tasks = view.tasks_of_service(id);
    let node_ids: BTreeSet<&NodeId> = view.tasks_of_service(id).map(|task| &task.node_id).collect();
    build_watch_response(view, id, tasks, node_ids)
}

/// The changes since an older state; `None` if none concerns the service.
fn service_changes_since(previous_view: &View, view: &View, id: &ServiceId) -> Option<WatchServiceResponse> {
    let Some(changed_objects) = view.objects_changed_since(previous_view.version()) else {
        return Some(full_snapshot(view, id));
    };
    let service_task =
        |view: &View, task: &TaskId| view.tasks().get(task).filter(|task| task.service_id == *id).cloned();
    let tasks: Vec<Arc<Task>> = changed_objects.tasks.iter().filter_map(|task| service_task(view, task)).collect();
    let is_gone = |task: &&TaskId| service_task(view, task).is_none() && service_task(previous_view, task).is_some();
    let gone_task_ids: Vec<String> = changed_objects.tasks.iter().filter(is_gone).map(ToString::to_string).collect();
    let has_task = |node: &&NodeId| view.tasks_of_node(node).any(|task| task.service_id == *id);
    // Include the nodes of all changed tasks, even if the nodes are unchanged. The watching client needs a node's details when the
    // service's first task is placed there.
    let node_ids: BTreeSet<&NodeId> =
        changed_objects.nodes.iter().filter(has_task).chain(tasks.iter().map(|task| &task.node_id)).collect();
    let nothing_to_send =
        !changed_objects.services.contains(id) && tasks.is_empty() && gone_task_ids.is_empty() && node_ids.is_empty();
    let build_response = || build_watch_response(view, id, tasks.iter(), node_ids);
    (!nothing_to_send).then(|| WatchServiceResponse { changes: true, gone_task_ids, ..build_response() })
}

fn build_watch_response<'a>(
    view: &View,
    id: &ServiceId,
    tasks: impl Iterator<Item = &'a Arc<Task>>,
    node_ids: BTreeSet<&NodeId>,
) -> WatchServiceResponse {
    let service = view.services().get(id).filter(|service| !service.pending_delete);
    let nodes = node_ids.into_iter().filter_map(|id| view.nodes().get(id));
    WatchServiceResponse {
        nodes: nodes.map(|node| Node::clone(node).into()).collect(),
        removed: service.is_none(),
        service: service.map(|service| Service::clone(service).into()),
        tasks: tasks.map(|task| Task::clone(task).into()).collect(),
        ..WatchServiceResponse::default()
    }
}

#[cfg(test)]
mod tests {
    use skep_cluster_api::{ObjectKind, StoreAction, StoreTransaction};
    use skep_cluster_store::{create, remove, update};

    use super::*;

    #[test]
    fn service_watch_reports_only_changes_to_its_tasks_and_their_nodes() {
        let task = |id: &str, service: &str, node: &str| Task {
            id: id.into(),
            service_id: service.into(),
            node_id: node.into(),
            ..Task::default()
        };
        let node = |id: &str| create(Node { id: id.into(), ..Node::default() });
        let service = |id: &str| create(Service { id: id.into(), ..Service::default() });
        let mut view = View::default();
        let mut after = |actions: Vec<StoreAction>| {
            let before = view.clone();
            let version = before.version() + 1;
            view.apply_transaction(&StoreTransaction { actions, ..StoreTransaction::default() }, version).unwrap();
            let response = service_changes_since(&before, &view, &"web".into());
            let ids = |response: WatchServiceResponse| {
                let tasks: Vec<String> = response.tasks.into_iter().map(|task| task.id).collect();
                let nodes: Vec<String> = response.nodes.into_iter().map(|node| node.id).collect();
                [tasks, nodes, response.gone_task_ids].map(|ids| ids.join(" "))
            };
            (view.clone(), response.map(ids))
        };
        let tasks = [task("a", "web", "n1"), task("b", "web", "n1"), task("c", "db", "n2")];
        let initial = [node("n1"), node("n2"), service("web"), service("db")].into_iter().chain(tasks.map(create));
        let (view, _) = after(initial.collect());
        assert_eq!(full_snapshot(&view, &"web".into()).tasks.len(), 2);
        let stored = |id: &str| Task::clone(&view.tasks()[id]);
        let expected = |tasks: &str, nodes: &str, removed: &str| Some([tasks, nodes, removed].map(str::to_owned));
        assert_eq!(after(vec![update(stored("b"))]).1, expected("b", "n1", ""));
        assert_eq!(after(vec![update(stored("c")), update(Node::clone(&view.nodes()["n2"]))]).1, None);
        assert_eq!(after(vec![update(Node::clone(&view.nodes()["n1"]))]).1, expected("", "n1", ""));
        assert_eq!(after(vec![remove(ObjectKind::Task, "a")]).1, expected("", "", "a"));
        assert_eq!(after(vec![update(Service::clone(&view.services()["web"]))]).1, expected("", "", ""));
    }
}
