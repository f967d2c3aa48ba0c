//! Resolves object references: an ID, a name, or a unique ID prefix.

use std::borrow::Borrow;
use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

use skep_cluster_model::error::Error;
use skep_cluster_model::{Blob, BlobKind, BlobReference, Network, Node, Service, Task};
use skep_cluster_store::{Table, View};

/// Finds an object by ID, then by name, then by ID prefix. `by_name` holds the objects with that name.
fn resolve_object_reference<K: Ord + Borrow<str>, V>(
    object_kind: &str,
    reference: &str,
    objects: &Table<K, V>,
    by_name: impl Iterator<Item = Arc<V>>,
    is_eligible: impl Fn(&V) -> bool,
) -> Result<Arc<V>, Error> {
    if reference.is_empty() {
        return Err(Error::bad_argument(format!("no {object_kind} given")));
    }
    if let Some(object) = objects.get(reference).filter(|object| is_eligible(object)) {
        return Ok(object.clone());
    }
    let mut matches: Vec<Arc<V>> = by_name.filter(|object| is_eligible(object)).collect();
    if matches.is_empty() {
        let range_from_prefix = objects.range::<_, str>((Bound::Included(reference), Bound::Unbounded));
        let prefix_matches =
            range_from_prefix.take_while(|(id, _)| (*id).borrow().starts_with(reference)).map(|(_, object)| object);
        matches.extend(prefix_matches.filter(|object| is_eligible(object)).cloned());
    }
    match matches.as_slice() {
        [] => Err(Error::not_found(format!("{object_kind} {reference} not found"))),
        [only_match] => Ok(only_match.clone()),
        ambiguous_matches => Err(Error::bad_argument(format!(
            "{object_kind} {reference} is ambiguous ({} matches found): use its full ID",
            ambiguous_matches.len()
        ))),
    }
}

/// Whether `id` passes the filter; an empty filter matches all.
pub(super) fn matches_id_filter(ids: &BTreeSet<String>, id: &str) -> bool {
    ids.is_empty() || ids.contains(id)
}

/// Resolves a service that is not being removed.
///
/// # Errors
/// No service matches the reference, or more than one does.
pub(crate) fn resolve_service(view: &View, reference: &str) -> Result<Arc<Service>, Error> {
    let by_name = view.services_named(reference).cloned();
    resolve_object_reference("service", reference, view.services(), by_name, |service| !service.pending_delete)
}

/// Resolves a network that is not being removed.
///
/// # Errors
/// No network matches the reference, or more than one does.
pub(super) fn resolve_network(view: &View, reference: &str) -> Result<Arc<Network>, Error> {
    let name_matches = view.networks_named(reference).cloned();
    resolve_object_reference("network", reference, view.networks(), name_matches, |network| !network.pending_delete)
}

/// Resolves a secret or a config.
///
/// # Errors
/// No secret or config matches the reference, or more than one does.
pub(crate) fn resolve_secret_or_config(view: &View, kind: BlobKind, reference: &str) -> Result<Arc<Blob>, Error> {
    let by_name = view.blobs_named(reference).cloned();
    resolve_object_reference(&kind.to_string(), reference, view.blobs(), by_name, |item| item.kind == kind)
}

/// All secrets, or all configs.
pub(super) fn list_secrets_or_configs(view: &View, kind: BlobKind) -> impl Iterator<Item = &Arc<Blob>> {
    view.blobs().values().filter(move |item| item.kind == kind)
}

/// The secret or config with this name.
pub(super) fn blob_by_name<'a>(view: &'a View, kind: BlobKind, name: &str) -> Option<&'a Arc<Blob>> {
    view.blobs_named(name).find(|item| item.kind == kind)
}

/// Resolves a service's secret or config reference by full ID, or by name if no ID is given.
///
/// # Errors
/// The secret or config does not exist.
pub(super) fn resolve_blob_reference(
    view: &View,
    kind: BlobKind,
    reference: &BlobReference,
) -> Result<Arc<Blob>, Error> {
    let referenced_object = match reference.blob_id.as_str() {
        "" => blob_by_name(view, kind, &reference.name),
        id => view.blobs().get(id).filter(|item| item.kind == kind),
    };
    referenced_object.cloned().ok_or_else(|| Error::not_found(format!("{kind} not found: {}", reference.name)))
}

/// Resolves a node reference, which may also be a hostname. The hostname of a host that has rejoined resolves to its new node.
///
/// # Errors
/// No node matches the reference, or more than one does.
pub(crate) fn resolve_node(view: &View, reference: &str) -> Result<Arc<Node>, Error> {
    let hostname_matches =
        view.nodes().values().filter(|it| it.hostname() == reference && view.find_rejoined_node(&it.id).is_none());
    resolve_object_reference("node", reference, view.nodes(), hostname_matches.cloned(), |_| true)
}

/// Resolves a node ID or hostname for `node rm`. Unlike `resolve_node`, it treats the hostname of a host that has rejoined the swarm as
/// ambiguous, because the user may want to remove the old node entry.
pub(super) fn resolve_node_to_remove(view: &View, reference: &str) -> Result<Arc<Node>, Error> {
    let by_name = view.nodes().values().filter(|node| node.hostname() == reference).cloned();
    resolve_object_reference("node", reference, view.nodes(), by_name, |_| true)
}

/// Resolves a task, whose name is `SERVICE.SLOT.ID`.
///
/// # Errors
/// No task matches the reference, or more than one does.
pub(super) fn resolve_task(view: &View, reference: &str) -> Result<Arc<Task>, Error> {
    let (slot_name, id) = reference.rsplit_once('.').map_or((None, reference), |(name, id)| (Some(name), id));
    // In SERVICE.SLOT and SERVICE.NODE, the last part must not match the ID of another service's task.
    let matches_task_name = |task: &Task| {
        let slot = if task.slot == 0 { task.node_id.to_string() } else { task.slot.to_string() };
        task.id == *id || slot_name.is_none_or(|name| name == format!("{}.{slot}", task.service_annotations.name))
    };
    resolve_object_reference("task", id, view.tasks(), std::iter::empty(), matches_task_name).map_err(|error| {
        Error::new(error.kind(), error.message().replacen(&format!("task {id} "), &format!("task {reference} "), 1))
    })
}

#[cfg(test)]
mod tests {
    use skep_cluster_api::StoreTransaction;
    use skep_cluster_model::{Annotations, ServiceSpec};
    use skep_cluster_store::create;

    use super::*;

    fn view(services: &[(&str, &str, bool)]) -> View {
        let actions = services.iter().map(|(id, name, pending_delete)| {
            let annotations = Annotations { name: (*name).into(), ..Annotations::default() };
            let spec = ServiceSpec { annotations, ..ServiceSpec::default() };
            let service = Service { id: (*id).into(), spec, pending_delete: *pending_delete, ..Service::default() };
            create(service)
        });
        let mut view = View::default();
        view.apply_transaction(&StoreTransaction { actions: actions.collect(), time_ns: 1, ..Default::default() }, 1)
            .unwrap();
        view
    }

    #[test]
    fn task_lookup_does_not_mistake_a_slot_number_for_a_task_id_prefix() {
        let service_annotations = Annotations { name: "db".into(), ..Annotations::default() };
        let actions = vec![create(Task { id: "2abc".into(), slot: 1, service_annotations, ..Task::default() })];
        let mut view = View::default();
        view.apply_transaction(&StoreTransaction { actions, time_ns: 1, ..Default::default() }, 1).unwrap();
        for reference in ["2a", "db.1.2a", "db.1.2abc"] {
            assert_eq!(resolve_task(&view, reference).unwrap().id.as_str(), "2abc");
        }
        for reference in ["typo.2", "db.2", "my.app.2", ".2"] {
            assert_eq!(resolve_task(&view, reference).unwrap_err().message(), format!("task {reference} not found"));
        }
    }

    #[test]
    fn hostname_resolves_to_rejoined_node_but_is_ambiguous_for_removal() {
        let mut view = View::default();
        for (id, time_ns) in [("old", 1), ("new", 2)] {
            let mut node = Node { id: id.into(), ..Node::default() };
            node.description.get_or_insert_default().hostname = "host".into();
            node.status.addr = "192.0.2.1".into();
            view.apply_speculatively(&[create(node)], time_ns);
        }
        assert_eq!(resolve_node(&view, "host").unwrap().id, "new");
        assert!(resolve_node_to_remove(&view, "host").unwrap_err().message().contains("ambiguous"));
    }

    #[test]
    fn object_reference_prefers_id_then_name_then_id_prefix() {
        let view = view(&[("abc1", "web", false), ("abc2", "abc1", false), ("web9", "old", true)]);
        let check = |reference: &str| {
            resolve_service(&view, reference).map(|s| s.id.to_string()).map_err(|e| e.message().to_owned())
        };
        assert_eq!(check("abc1"), Ok("abc1".into()));
        assert_eq!(check("web"), Ok("abc1".into()));
        assert_eq!(check("abc2"), Ok("abc2".into()));
        assert_eq!(check("abc"), Err("service abc is ambiguous (2 matches found): use its full ID".into()));
        assert_eq!(check("old"), Err("service old not found".into()));
        assert_eq!(check("x"), Err("service x not found".into()));
        assert_eq!(check(""), Err("no service given".into()));
    }
}
