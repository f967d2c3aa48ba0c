//! Secondary indexes of the few services and nodes that reconcilers need in every pass, so that they do not scan all
//! the others.

use std::sync::Arc;

use skep_cluster_model::constraints::{self, Constraint};
use skep_cluster_model::{NetworkId, Node, Service};

/// A property by which services are indexed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum ServiceGroup {
    /// Services that start after other services.
    Ordered,
    /// Services that are rebalanced automatically, or for which a rebalance was requested once.
    Rebalanced,
    /// Autoscaled services.
    Autoscaled,
    /// Services with affinity or anti-affinity constraints.
    WithAffinity,
    /// Services with routes in their spec.
    Routed,
    /// Services with Traefik's labels, whether or not those are read.
    WithTraefikLabels,
    /// Services with a virtual IP on this network.
    AddressedOn(NetworkId),
}

impl ServiceGroup {
    /// Returns the categories under which the store indexes `service`, such as services with `--after` dependencies.
    pub(super) fn groups_of(service: &Arc<Service>) -> Vec<Self> {
        let spec = &service.spec;
        let rules = constraints::parse_stored_constraints(&spec.task.placement.constraints);
        let matching_groups = [
            (!spec.after.is_empty()).then_some(Self::Ordered),
            (spec.rebalance || service.rebalance.is_some()).then_some(Self::Rebalanced),
            spec.autoscale.is_some().then_some(Self::Autoscaled),
            rules.iter().any(Constraint::is_service_constraint).then_some(Self::WithAffinity),
            (!spec.routes.is_empty()).then_some(Self::Routed),
            spec.has_traefik_labels().then_some(Self::WithTraefikLabels),
        ];
        let network_groups = service.virtual_ips().iter().map(|vip| Self::AddressedOn(vip.network_id.clone()));
        matching_groups.into_iter().flatten().chain(network_groups).collect()
    }
}

/// A property by which nodes are indexed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum NodeGroup {
    /// Nodes that were admitted, but have not connected yet.
    Unseen,
    /// Nodes that accept no tasks.
    Unavailable,
    /// Nodes on which other software uses VXLAN identifiers.
    WithForeignVnis,
}

impl NodeGroup {
    /// Returns the categories under which the store indexes `node`, such as nodes that cannot take tasks.
    pub(super) fn groups_of(node: &Arc<Node>) -> Vec<Self> {
        let has_foreign_vnis = node.description.as_ref().is_some_and(|description| !description.taken_vnis.is_empty());
        let matching_groups = [
            (!node.has_registered()).then_some(Self::Unseen),
            (!node.may_take_tasks()).then_some(Self::Unavailable),
            has_foreign_vnis.then_some(Self::WithForeignVnis),
        ];
        matching_groups.into_iter().flatten().collect()
    }
}

#[cfg(test)]
mod tests {
    use skep_cluster_api::{ObjectKind, StoreAction, StoreTransaction};

    use super::*;
    use crate::{View, create, remove, update};

    /// Applies `actions`, and returns the numbers of rebalanced services and unavailable nodes. A view restored from a snapshot must agree.
    fn after(view: &mut View, actions: Vec<StoreAction>) -> [usize; 2] {
        view.apply_transaction(&StoreTransaction { actions, ..StoreTransaction::default() }, view.version() + 1)
            .unwrap();
        let count = |view: &View| {
            [
                view.services_in_group(&ServiceGroup::Rebalanced).count(),
                view.nodes_in_group(&NodeGroup::Unavailable).count(),
            ]
        };
        assert_eq!(count(&View::from_snapshot(view.to_snapshot())), count(view));
        count(view)
    }

    #[test]
    fn store_group_indexes_track_service_and_node_changes() {
        let mut view = View::default();
        let (service, node) =
            (Service { id: "s".into(), ..Service::default() }, Node { id: "n".into(), ..Node::default() });
        assert_eq!(after(&mut view, vec![create(service), create(node)]), [0, 1]);
        for rebalance in [true, false, true] {
            let mut service = Service::clone(&view.services()["s"]);
            service.spec.rebalance = rebalance;
            assert_eq!(after(&mut view, vec![update(service)]), [usize::from(rebalance), 1]);
        }
        assert_eq!(after(&mut view, vec![remove(ObjectKind::Service, "s"), remove(ObjectKind::Node, "n")]), [0, 0]);
    }
}
