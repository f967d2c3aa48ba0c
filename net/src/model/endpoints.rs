//! The endpoints of a node's overlay networks, indexed by address and by service.
//!
//! The overlay endpoints are part of the node's desired network state. Invariant: the by-address index and the by-service index always
//! contain the same endpoints.

use std::net::Ipv4Addr;
use std::ops::Deref;
use std::sync::Arc;

use imbl::OrdSet;
use serde::{Deserialize, Serialize};
use skep_common::keyed_map::{Keyed, KeyedSet};

use crate::model::ids::{NetworkId, ServiceId};
use crate::model::intent::{EndpointKey, OverlayEndpoint};

/// An endpoint's key in the service index.
type ServiceKey = (NetworkId, Option<ServiceId>, Ipv4Addr);

/// One endpoint for each address of a network. Cheap to clone and to diff against a clone.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(from = "KeyedSet<OverlayEndpoint>", into = "KeyedSet<OverlayEndpoint>")]
pub struct Endpoints {
    all: KeyedSet<OverlayEndpoint>,
    members: OrdSet<ServiceKey>,
}

impl Endpoints {
    /// Adds an endpoint, replacing any with the same address.
    pub fn insert(&mut self, endpoint: impl Into<Arc<OverlayEndpoint>>) {
        let endpoint = endpoint.into();
        let new_key = service_key(&endpoint);
        if let Some(replaced_endpoint) = self.all.insert(endpoint) {
            self.members.remove(&service_key(&replaced_endpoint));
        }
        self.members.insert(new_key);
    }

    /// Removes the endpoint with this network and address.
    pub fn remove(&mut self, key: &EndpointKey) -> Option<Arc<OverlayEndpoint>> {
        self.all.remove(key).inspect(|removed_endpoint| _ = self.members.remove(&service_key(removed_endpoint)))
    }

    /// Keeps only the endpoints that match the predicate.
    pub fn retain(&mut self, mut should_keep: impl FnMut(&OverlayEndpoint) -> bool) {
        for endpoint in self.all.clone().iter().filter(|endpoint| !should_keep(endpoint)) {
            self.remove(&endpoint.key());
        }
    }

    /// All endpoints on a network.
    pub fn on_network(&self, network: &NetworkId) -> impl Iterator<Item = &Arc<OverlayEndpoint>> + use<'_> {
        self.all.range((network.clone(), Ipv4Addr::UNSPECIFIED)..=(network.clone(), Ipv4Addr::BROADCAST))
    }

    /// A service's endpoints on a network; with `None`, those without a service.
    pub(crate) fn for_service(
        &self,
        network: &NetworkId,
        service: Option<&ServiceId>,
    ) -> impl Iterator<Item = &Arc<OverlayEndpoint>> + use<'_> {
        let key_for = |address| (network.clone(), service.cloned(), address);
        let members = self.members.range(key_for(Ipv4Addr::UNSPECIFIED)..=key_for(Ipv4Addr::BROADCAST));
        members.filter_map(|(network, _, address)| self.all.get(&(network.clone(), *address)))
    }
}

fn service_key(endpoint: &OverlayEndpoint) -> ServiceKey {
    (endpoint.network.clone(), endpoint.service.clone(), endpoint.address)
}

impl Deref for Endpoints {
    type Target = KeyedSet<OverlayEndpoint>;

    fn deref(&self) -> &Self::Target {
        &self.all
    }
}

impl PartialEq for Endpoints {
    fn eq(&self, other: &Self) -> bool {
        self.all == other.all
    }
}

impl Eq for Endpoints {}

impl From<KeyedSet<OverlayEndpoint>> for Endpoints {
    fn from(endpoints: KeyedSet<OverlayEndpoint>) -> Self {
        Self { members: endpoints.iter().map(|endpoint| service_key(endpoint)).collect(), all: endpoints }
    }
}

impl From<Endpoints> for KeyedSet<OverlayEndpoint> {
    fn from(endpoints: Endpoints) -> Self {
        endpoints.all
    }
}

impl<I: Into<Arc<OverlayEndpoint>>> Extend<I> for Endpoints {
    fn extend<All: IntoIterator<Item = I>>(&mut self, new_endpoints: All) {
        new_endpoints.into_iter().for_each(|endpoint| self.insert(endpoint));
    }
}

impl<I: Into<Arc<OverlayEndpoint>>> FromIterator<I> for Endpoints {
    fn from_iter<All: IntoIterator<Item = I>>(all: All) -> Self {
        KeyedSet::from_iter(all).into()
    }
}
