//! The services on a node's overlays, indexed by published port and by name.
//!
//! The service list is part of the node's desired network state. Invariant: the indexes count, for each published port and each name,
//! exactly how many times it occurs in the listed services.

use std::ops::Deref;
use std::sync::Arc;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use skep_common::PortProtocol;
use skep_common::keyed_map::KeyedSet;

use crate::model::ids::NetworkId;
use crate::model::intent::{PortNumber, ServiceIntent, ServiceKey};

/// One entry per service and network. Cheap to clone and to diff against a clone.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "KeyedSet<ServiceIntent>", into = "KeyedSet<ServiceIntent>")]
pub struct Services {
    all: KeyedSet<ServiceIntent>,
    ports: OrdMap<PortNumber, usize>,
    /// Service names and aliases per network, in lower case.
    names: OrdMap<(NetworkId, String), usize>,
}

impl Services {
    /// Inserts a service and returns its previous entry on that network.
    pub fn insert(&mut self, service: impl Into<Arc<ServiceIntent>>) -> Option<Arc<ServiceIntent>> {
        let service: Arc<ServiceIntent> = service.into();
        self.update_port_and_name_counts(&service, 1);
        self.all.insert(service).inspect(|old_service| self.update_port_and_name_counts(old_service, -1))
    }

    /// Removes a service from a network.
    pub fn remove(&mut self, key: &ServiceKey) -> Option<Arc<ServiceIntent>> {
        self.all.remove(key).inspect(|old_service| self.update_port_and_name_counts(old_service, -1))
    }

    /// Keeps only the services that match the predicate.
    pub fn retain(&mut self, keep: impl FnMut(&ServiceIntent) -> bool) {
        self.edit_and_recount(|services| services.retain(keep));
    }

    /// Applies `change` to the services that match `matches`.
    pub fn change(&mut self, matches: impl Fn(&ServiceIntent) -> bool, change: impl FnMut(&mut ServiceIntent)) {
        self.edit_and_recount(|services| services.change(matches, change));
    }

    /// How many services publish this port.
    pub(crate) fn times_published(&self, number: PortNumber) -> usize {
        self.ports.get(&number).copied().unwrap_or(0)
    }

    /// The ports that are published over a protocol.
    pub(crate) fn published_ports(&self, protocol: PortProtocol) -> Vec<u16> {
        self.ports.range((protocol, u16::MIN)..=(protocol, u16::MAX)).map(|(number, _)| number.1).collect()
    }

    /// Whether a service on the network has this name or alias.
    pub(crate) fn has_name(&self, network: &NetworkId, name: &str) -> bool {
        self.names.contains_key(&(network.clone(), name.to_ascii_lowercase()))
    }

    fn edit_and_recount(&mut self, edit: impl FnOnce(&mut KeyedSet<ServiceIntent>)) {
        let (old_services, mut new_services) = (self.all.clone(), self.all.clone());
        edit(&mut new_services);
        for (old_service, new_service) in new_services.diff_against(&old_services) {
            old_service.into_iter().for_each(|old_service| self.update_port_and_name_counts(old_service, -1));
            new_service.into_iter().for_each(|new_service| self.update_port_and_name_counts(new_service, 1));
        }
        self.all = new_services;
    }

    fn update_port_and_name_counts(&mut self, service: &ServiceIntent, delta: isize) {
        for port in &service.ports {
            adjust_count(&mut self.ports, port.protocol_and_port(), delta);
        }
        for name in std::iter::once(&service.name).chain(&service.aliases) {
            adjust_count(&mut self.names, (service.network.clone(), name.to_ascii_lowercase()), delta);
        }
    }
}

fn adjust_count<K: Ord + Clone>(counts: &mut OrdMap<K, usize>, key: K, delta: isize) {
    match counts.get(&key).copied().unwrap_or(0).saturating_add_signed(delta) {
        0 => counts.remove(&key),
        new_count => counts.insert(key, new_count),
    };
}

impl Deref for Services {
    type Target = KeyedSet<ServiceIntent>;

    fn deref(&self) -> &Self::Target {
        &self.all
    }
}

impl From<KeyedSet<ServiceIntent>> for Services {
    fn from(services: KeyedSet<ServiceIntent>) -> Self {
        let mut indexed_services = Self::default();
        services.iter().for_each(|service| indexed_services.update_port_and_name_counts(service, 1));
        Self { all: services, ..indexed_services }
    }
}

impl From<Services> for KeyedSet<ServiceIntent> {
    fn from(services: Services) -> Self {
        services.all
    }
}

impl<I: Into<Arc<ServiceIntent>>> Extend<I> for Services {
    fn extend<All: IntoIterator<Item = I>>(&mut self, new_services: All) {
        for service in new_services {
            self.insert(service);
        }
    }
}

impl<I: Into<Arc<ServiceIntent>>> FromIterator<I> for Services {
    fn from_iter<All: IntoIterator<Item = I>>(all: All) -> Self {
        KeyedSet::<ServiceIntent>::from_iter(all).into()
    }
}
