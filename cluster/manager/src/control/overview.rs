//! Watch stream of the whole swarm for user interfaces: a full snapshot, then deltas.

use std::collections::BTreeSet;
use std::fmt::Display;

use skep_cluster_api::WatchSwarmResponse;
use skep_cluster_model::chunking;
use skep_cluster_model::error::Error;
use skep_cluster_store::{Table, View};

use super::{ControlService, Stream};

impl ControlService {
    pub(super) async fn watch_swarm(&self) -> Result<Stream<WatchSwarmResponse>, Error> {
        self.read_linearizable_view().await?;
        let control_service = self.clone();
        let build_response = move |previous_view: Option<&View>, view: &View| {
            let mut response = match previous_view {
                Some(previous_view) => swarm_changes_since(previous_view, view)?,
                None => full_snapshot(view),
            };
            for node in &mut response.nodes {
                if let Some(stored_node) = view.nodes().get(node.id.as_str()) {
                    *node = control_service.with_raft_status(stored_node);
                }
            }
            Some(response)
        };
        let response = self.spawn_watch_stream(build_response, |_| false);
        Ok(chunking::split_responses(response))
    }
}

fn full_snapshot(view: &View) -> WatchSwarmResponse {
    let services = view.services().values().filter(|service| !service.pending_delete);
    let networks = view.networks().values().filter(|network| !network.pending_delete);
    WatchSwarmResponse {
        nodes: view.nodes().values().map(|node| (**node).clone().into()).collect(),
        services: services.map(|service| (**service).clone().into()).collect(),
        tasks: view.tasks().values().map(|task| (**task).clone().into()).collect(),
        networks: networks.map(|network| (**network).clone().into()).collect(),
        ..WatchSwarmResponse::default()
    }
}

/// The changes since an older state; `None` if nothing reported has changed.
fn swarm_changes_since(previous_view: &View, view: &View) -> Option<WatchSwarmResponse> {
    let Some(changed_objects) = view.objects_changed_since(previous_view.version()) else {
        return Some(full_snapshot(view));
    };
    let mut gone_ids = Vec::new();
    let delta = WatchSwarmResponse {
        changes: true,
        nodes: collect_changed_objects(view.nodes(), &changed_objects.nodes, |_| true, &mut gone_ids),
        services: collect_changed_objects(
            view.services(),
            &changed_objects.services,
            |service| !service.pending_delete,
            &mut gone_ids,
        ),
        tasks: collect_changed_objects(view.tasks(), &changed_objects.tasks, |_| true, &mut gone_ids),
        networks: collect_changed_objects(
            view.networks(),
            &changed_objects.networks,
            |network| !network.pending_delete,
            &mut gone_ids,
        ),
        gone_ids,
        more: false,
    };
    let is_empty_delta = delta == WatchSwarmResponse { changes: true, ..WatchSwarmResponse::default() };
    (!is_empty_delta).then_some(delta)
}

/// The objects among `changed_ids` that users can see; the other IDs go to `removed_ids`.
fn collect_changed_objects<K: Ord + Display, V: Clone + Into<T>, T>(
    table: &Table<K, V>,
    changed_ids: &BTreeSet<K>,
    is_live: impl Fn(&V) -> bool,
    removed_ids: &mut Vec<String>,
) -> Vec<T> {
    let mut changed_objects = Vec::new();
    for object_id in changed_ids {
        match table.get(object_id).filter(|object| is_live(object)) {
            Some(object) => changed_objects.push((**object).clone().into()),
            None => removed_ids.push(object_id.to_string()),
        }
    }
    changed_objects
}

#[cfg(test)]
mod tests {
    use skep_cluster_api::{ObjectKind, StoreAction, StoreTransaction};
    use skep_cluster_model::{Network, Node, Service, Task};
    use skep_cluster_store::{create, remove, update};

    use super::*;

    /// The IDs of all objects in a response, by kind.
    fn ids(response: WatchSwarmResponse) -> [String; 5] {
        [
            response.nodes.into_iter().map(|node| node.id).collect::<Vec<_>>(),
            response.services.into_iter().map(|service| service.id).collect(),
            response.tasks.into_iter().map(|task| task.id).collect(),
            response.networks.into_iter().map(|network| network.id).collect(),
            response.gone_ids,
        ]
        .map(|ids| ids.join(" "))
    }

    #[test]
    fn swarm_overview_watch_sends_changed_and_removed_objects() {
        let mut view = View::default();
        let mut after = |actions: Vec<StoreAction>| {
            let before = view.clone();
            let transaction = StoreTransaction { actions, ..StoreTransaction::default() };
            view.apply_transaction(&transaction, before.version() + 1).unwrap();
            (view.clone(), swarm_changes_since(&before, &view).map(ids))
        };
        let expected = |ids: [&str; 5]| Some(ids.map(str::to_owned));
        let service = Service { id: "s".into(), ..Service::default() };
        let network = Network { id: "w".into(), ..Network::default() };
        let initial = vec![
            create(Node { id: "n".into(), ..Node::default() }),
            create(service),
            create(Task { id: "a".into(), ..Task::default() }),
            create(Task { id: "b".into(), ..Task::default() }),
            create(network),
        ];
        let (view, delta) = after(initial);
        assert_eq!(
            (delta, ids(full_snapshot(&view))),
            (expected(["n", "s", "a b", "w", ""]), ["n", "s", "a b", "w", ""].map(str::to_owned))
        );
        let task = Task::clone(&view.tasks()["b"]);
        assert_eq!(after(vec![update(task), remove(ObjectKind::Task, "a")]).1, expected(["", "", "b", "", "a"]));
        let leaving = Service { pending_delete: true, ..Service::clone(&view.services()["s"]) };
        let (view, delta) = after(vec![update(leaving)]);
        assert_eq!((delta, &*ids(full_snapshot(&view))[1]), (expected(["", "", "", "", "s"]), ""));
        assert_eq!(after(Vec::new()).1, None);
    }
}
