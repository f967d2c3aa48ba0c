//! An index of the endpoints, tasks and services on each overlay.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::model::ids::{NetworkId, ServiceId};
use crate::model::intent::{NodeIntent, OverlayEndpoint, ServiceIntent};

/// The endpoints and services of a node's desired network state, by network.
#[derive(Debug, Default)]
pub(crate) struct EndpointIndex<'a> {
    endpoints: BTreeMap<&'a NetworkId, Vec<&'a OverlayEndpoint>>,
    tasks: BTreeMap<&'a NetworkId, BTreeMap<&'a ServiceId, Vec<&'a OverlayEndpoint>>>,
    services: BTreeMap<&'a NetworkId, Vec<&'a ServiceIntent>>,
}

impl<'a> EndpointIndex<'a> {
    /// Indexes all endpoints and services of a node's desired network state.
    pub(crate) fn new(intent: &'a NodeIntent) -> Self {
        Self::from_members(intent.endpoints.iter().map(Arc::as_ref), intent.services.iter().map(Arc::as_ref))
    }

    /// Indexes only the services on a network that have a task on this node.
    pub(crate) fn for_services_with_local_tasks(intent: &'a NodeIntent, network: &NetworkId) -> Self {
        let local =
            intent.endpoints.on_network(network).filter(|endpoint| endpoint.node_address == intent.data_path_address);
        let local: BTreeSet<&ServiceId> = local.filter_map(|endpoint| endpoint.service.as_ref()).collect();
        let tasks = local.iter().flat_map(|service| intent.endpoints.for_service(network, Some(service)));
        let services = local.iter().filter_map(|service| intent.service(network, service));
        Self::from_members(tasks.map(Arc::as_ref), services.map(Arc::as_ref))
    }

    fn from_members(
        endpoints: impl Iterator<Item = &'a OverlayEndpoint>,
        services: impl Iterator<Item = &'a ServiceIntent>,
    ) -> Self {
        let mut endpoint_index = Self::default();
        for endpoint in endpoints {
            endpoint_index.endpoints.entry(&endpoint.network).or_default().push(endpoint);
            if let Some(service) = &endpoint.service {
                endpoint_index.tasks.entry(&endpoint.network).or_default().entry(service).or_default().push(endpoint);
            }
        }
        for service in services {
            endpoint_index.services.entry(&service.network).or_default().push(service);
        }
        endpoint_index
    }

    /// All endpoints on a network.
    pub(crate) fn endpoints(&self, network: &NetworkId) -> &[&'a OverlayEndpoint] {
        self.endpoints.get(network).map(Vec::as_slice).unwrap_or_default()
    }

    /// A service's tasks on its network.
    pub(crate) fn tasks(&self, service: &ServiceIntent) -> &[&'a OverlayEndpoint] {
        let tasks = self.tasks.get(&service.network).and_then(|tasks| tasks.get(&service.id));
        tasks.map(Vec::as_slice).unwrap_or_default()
    }

    /// The services of a network.
    pub(crate) fn services(&self, network: &NetworkId) -> &[&'a ServiceIntent] {
        self.services.get(network).map(Vec::as_slice).unwrap_or_default()
    }

    /// Whether this index and `other` have the same endpoints and services on a network.
    pub(crate) fn has_same_members(&self, other: &EndpointIndex<'_>, network: &NetworkId) -> bool {
        self.endpoints(network) == other.endpoints(network) && self.services(network) == other.services(network)
    }
}
