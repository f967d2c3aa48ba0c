//! The dirty set of services to reconcile: those that changed, those that needed action last time, and those whose
//! timer expired. Reconciling any other service would change nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_cluster_model::{Node, NodeAvailability, NodeId, Service, ServiceId};
use skep_cluster_store::{ServiceGroup, View};

use crate::reconciler::Decision;

/// Tracks when each service must be reconciled again.
#[derive(Debug, Default)]
pub(super) struct DirtySet {
    /// Services with proposed changes. The next pass shows whether they were committed.
    open: BTreeSet<ServiceId>,
    /// When each service is next due, in nanoseconds since the epoch.
    due_ns: BTreeMap<ServiceId, i64>,
    by_time: BTreeSet<(i64, ServiceId)>,
}

impl DirtySet {
    /// The services to reconcile now, including those in `changed_services` (`None`: all services).
    pub(super) fn take_services_to_reconcile(
        &mut self,
        view: &View,
        now_ns: i64,
        changed_services: Option<BTreeSet<ServiceId>>,
    ) -> BTreeSet<ServiceId> {
        let Some(mut due_services) = changed_services else {
            *self = Self::default();
            return view.services().keys().chain(view.service_ids_with_tasks()).cloned().collect();
        };
        due_services.append(&mut self.open);
        due_services.extend(
            self.by_time.iter().take_while(|(time_ns, _)| *time_ns <= now_ns).map(|(_, service_id)| service_id.clone()),
        );
        for service_id in &due_services {
            if let Some(time_ns) = self.due_ns.remove(service_id) {
                self.by_time.remove(&(time_ns, service_id.clone()));
            }
        }
        due_services
    }

    /// Records the result of reconciling a service.
    pub(super) fn record_decision(&mut self, id: ServiceId, decision: &Decision) {
        if let Some(wake_ns) = decision.wake_at {
            self.by_time.insert((wake_ns, id.clone()));
            self.due_ns.insert(id.clone(), wake_ns);
        }
        if !decision.changes.is_empty() {
            self.open.insert(id);
        }
    }

    /// When the next service is due, in nanoseconds since the epoch.
    pub(super) fn next_due_ns(&self) -> Option<i64> {
        self.by_time.first().map(|(due_ns, _)| *due_ns)
    }
}

/// The services that changes to these nodes affect: those with tasks or volumes there, global services, and those
/// waiting for somewhere to move off a drained node.
pub(super) fn services_affected_by_nodes(view: &View, changed_nodes: &BTreeSet<NodeId>) -> BTreeSet<ServiceId> {
    if changed_nodes.is_empty() {
        return BTreeSet::new();
    }
    let is_drained = |availability| availability == NodeAvailability::Drain;
    // The tasks of a host's former node are known to have stopped once it has joined again.
    let is_vacated =
        |node: &&Arc<Node>| is_drained(node.spec.availability) || view.find_rejoined_node(&node.id).is_some();
    let drained_nodes = view.nodes().values().filter(is_vacated).map(|node| &node.id);
    let mut services = services_with_tasks_on(view, changed_nodes.iter().chain(drained_nodes));
    let has_changed = |node: &String| changed_nodes.contains(node.as_str());
    let uses_changed_node = |service: &Service| service.volume_nodes.values().any(has_changed);
    let global_or_pinned =
        view.services().values().filter(|service| service.spec.mode.is_global() || uses_changed_node(service));
    services.extend(global_or_pinned.map(|service| service.id.clone()));
    services
}

/// Returns the services that have an `--after` dependency on one of `services`. If one of `services` has been removed, its name is no
/// longer known, so every service with a dependency is returned.
pub(super) fn dependent_services(view: &View, services: &BTreeSet<ServiceId>) -> BTreeSet<ServiceId> {
    let matches_service_name =
        |name: &str| services.iter().any(|id| view.services().get(id).is_none_or(|service| service.name() == name));
    let has_changed_dependency =
        |service: &&Arc<Service>| service.spec.after.iter().any(|dependency| matches_service_name(&dependency.service));
    view.services_in_group(&ServiceGroup::Ordered)
        .filter(has_changed_dependency)
        .map(|service| service.id.clone())
        .collect()
}

/// The services that have tasks on these nodes.
pub(super) fn services_with_tasks_on<'a>(view: &View, nodes: impl Iterator<Item = &'a NodeId>) -> BTreeSet<ServiceId> {
    nodes.flat_map(|node| view.tasks_of_node(node)).map(|task| task.service_id.clone()).collect()
}

#[cfg(test)]
mod tests {
    use skep_cluster_api::{StoreAction, StoreTransaction};
    use skep_cluster_model::{Dependency, Mode, Node, ServiceSpec, Task};
    use skep_cluster_store::create;

    use super::*;

    fn set(ids: &[&str]) -> BTreeSet<ServiceId> {
        ids.iter().map(|id| ServiceId::from(*id)).collect()
    }

    fn view(actions: Vec<StoreAction>) -> View {
        let mut view = View::default();
        view.apply_transaction(&StoreTransaction { actions, ..StoreTransaction::default() }, 1).unwrap();
        view
    }

    #[test]
    fn idle_service_is_reconciled_only_on_change_or_wake_time() {
        let services = ["a", "b", "c"].map(|id| create(Service { id: id.into(), ..Service::default() }));
        let (view, mut attention) = (view(services.to_vec()), DirtySet::default());
        assert_eq!(attention.take_services_to_reconcile(&view, 1, None), set(&["a", "b", "c"]));
        attention.record_decision("a".into(), &Decision { wake_at: Some(7), ..Decision::default() });
        attention.record_decision("b".into(), &Decision::default());
        attention.record_decision("c".into(), &Decision { changes: vec![Vec::new()], ..Decision::default() });
        assert_eq!(attention.next_due_ns(), Some(7));
        assert_eq!(
            attention.take_services_to_reconcile(&view, 2, Some(set(&[]))),
            set(&["c"]),
            "it had something to do"
        );
        assert_eq!(attention.take_services_to_reconcile(&view, 6, Some(set(&["b"]))), set(&["b"]));
        assert_eq!(attention.take_services_to_reconcile(&view, 7, Some(set(&[]))), set(&["a"]));
        assert_eq!(
            (attention.take_services_to_reconcile(&view, 8, Some(set(&[]))), attention.next_due_ns()),
            (set(&[]), None)
        );
    }

    #[test]
    fn service_change_marks_its_dependents_dirty() {
        let service = |id: &str, after: &str| {
            let mut service = Service { id: id.into(), ..Service::default() };
            service.spec.annotations.name = format!("{id}-name");
            service.spec.after = vec![Dependency { service: after.into(), ..Dependency::default() }];
            create(service)
        };
        let view = view(vec![service("a", ""), service("b", "a-name"), service("c", "b-name")]);
        assert_eq!(dependent_services(&view, &set(&["a"])), set(&["b"]));
        assert_eq!(dependent_services(&view, &set(&["c"])), set(&[]));
        assert_eq!(dependent_services(&view, &set(&["gone"])), set(&["a", "b", "c"]));
    }

    #[test]
    fn node_change_affects_global_services_and_services_with_tasks_on_it() {
        let node = |id: &str, availability| {
            let mut node = Node { id: id.into(), ..Node::default() };
            node.spec.availability = availability;
            create(node)
        };
        let task = |id: &str, node: &str| {
            create(Task { id: id.into(), service_id: id.into(), node_id: node.into(), ..Task::default() })
        };
        let global_spec = ServiceSpec { mode: Mode::Global, ..ServiceSpec::default() };
        let view = view(vec![
            node("new", NodeAvailability::Active),
            node("other", NodeAvailability::Active),
            node("drained", NodeAvailability::Drain),
            create(Service { id: "everywhere".into(), spec: global_spec, ..Service::default() }),
            task("there", "new"),
            task("elsewhere", "other"),
            task("leaving", "drained"),
        ]);
        let altered = BTreeSet::from(["new".into()]);
        assert_eq!(services_affected_by_nodes(&view, &altered), set(&["everywhere", "leaving", "there"]));
        assert_eq!(services_affected_by_nodes(&view, &BTreeSet::new()), set(&[]));
    }
}
