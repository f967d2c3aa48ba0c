//! The allocator assigns what must be unique in the swarm: subnets and VXLAN IDs, virtual IPs, published ports, the
//! addresses of tasks, node load balancers and standalone containers, and the keys of encrypted networks. A fully
//! allocated task becomes PENDING.
//!
//! Usage is read from the committed objects on each call, so nothing can leak and no state has to be rebuilt. Addresses are allocated
//! sequentially, after the last allocated one, so that a freed address is not reused at once.

pub(crate) mod addresses;
mod endpoints;
mod identifiers;
mod keys;
mod networks;
mod nodes;
mod parts;
pub(crate) mod ports;
mod tasks;

use skep_cluster_api::StoreAction;
use skep_cluster_store::{AllocationLock, ChangeReader, View};

use crate::reconciler::{Decision, IdSource, Reconciler};
pub(crate) use addresses::AddressCache;
use addresses::AddressSpaces;
use endpoints::EndpointAllocator;
pub(crate) use endpoints::preview_endpoint as endpoint;
use nodes::NodeAddressAllocator;

/// Allocates the subnets and VXLAN IDs of new networks. The caller holds the allocation lock.
pub(crate) fn allocate_networks(view: &View) -> Vec<StoreAction> {
    let mut decision = Decision::default();
    networks::allocate_subnets_and_vnis(view, &mut decision);
    decision.changes.concat()
}

/// The reconciler that allocates network resources.
#[derive(Debug, Default)]
pub struct Allocator {
    lock: AllocationLock,
    reader: ChangeReader,
    nodes: NodeAddressAllocator,
    endpoints: EndpointAllocator,
}

impl Allocator {
    /// Creates an allocator that shares `lock` with everything else that allocates addresses and ports.
    pub fn new(lock: AllocationLock) -> Self {
        Self { lock, ..Self::default() }
    }
}

impl Reconciler for Allocator {
    fn name(&self) -> &'static str {
        "allocator"
    }

    fn decide(&mut self, view: &View, now_ns: i64, ids: IdSource<'_>) -> Decision {
        let mut decision = Decision::default();
        keys::rotate_network_keys(view, now_ns, ids, &mut decision);
        if view.awaits_encryption() && view.encryption_obstacle().is_none() {
            decision.changes.push(view.switch_to_encryption());
            return decision;
        }
        let networks = networks::allocate_subnets_and_vnis(view, &mut decision);
        let (ingress_id, all_node_networks) =
            (networks::ingress_network(&networks), networks::networks_on_all_nodes(&networks));
        let mut address_spaces = AddressSpaces::new(view, networks);
        let changes = self.reader.read_changes(view, now_ns);
        self.nodes.allocate_balancer_addresses(
            view,
            changes.as_ref(),
            all_node_networks,
            &mut address_spaces,
            &mut decision,
        );
        self.endpoints.allocate_service_endpoints(
            view,
            changes.as_ref(),
            ingress_id.as_ref(),
            &mut address_spaces,
            &mut decision,
        );
        tasks::allocate_new_tasks(
            view,
            now_ns,
            ingress_id.as_ref(),
            &self.endpoints,
            &mut address_spaces,
            &mut decision,
        );
        tasks::allocate_attachments(view, &mut address_spaces, &mut decision);
        decision
    }

    fn turn(&self) -> Option<&AllocationLock> {
        Some(&self.lock)
    }
}
