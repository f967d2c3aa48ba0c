//! Resolves the name, ID or ID prefix by which an endpoint refers to its network. A name such as `db` is also a valid ID prefix.

use skep_common::names::SHORT_ID_LENGTH;
use skep_net::NetworkDefinition;

use crate::error::Result;
use crate::files;
use crate::records::config::{ContainerRecord, EndpointConfig};
use crate::runtime::Runtime;

impl Runtime {
    /// Records the name of a local network whose reference could be an ID prefix, and expands a prefix to the full ID. At a later start,
    /// the reference could match another network.
    pub(crate) fn record_network_name(&self, endpoint: &mut EndpointConfig) {
        if endpoint.network.bytes().all(|byte| byte.is_ascii_hexdigit()) && endpoint.network_name.is_none() {
            endpoint.local_name = match self.net().networks().get(&endpoint.network) {
                Ok(network) => {
                    if network.name != endpoint.network {
                        endpoint.network = network.id.to_string();
                    }
                    Some(network.name)
                }
                // Nobody knows the ID of a network that does not exist yet, so the reference is a name.
                Err(skep_net::Error::NetworkNotFound { .. }) if !endpoint.overlay => Some(endpoint.network.clone()),
                Err(_) => None,
            };
            // Container links identify the default bridge by its name.
            if let Some(name) = endpoint.local_name.take_if(|name| name == "bridge") {
                endpoint.network = name;
            }
        }
    }

    /// Finds an endpoint's local network. Networks cannot be renamed, so a match without the recorded name is another network.
    ///
    /// # Errors
    /// [`skep_net::Error::NetworkNotFound`] if the network was removed, or the networks cannot be read.
    pub fn find_local_network(&self, endpoint: &EndpointConfig) -> Result<NetworkDefinition, skep_net::Error> {
        let not_found = || Err(skep_net::Error::NetworkNotFound { name: endpoint.network.clone() });
        match (self.net().networks().get(&endpoint.network), &endpoint.local_name) {
            (Ok(network), Some(name)) if network.name != *name => not_found(),
            (Err(skep_net::Error::NetworkAmbiguous { .. }), Some(name)) if endpoint.network == *name => not_found(),
            (result, _) => result,
        }
    }

    /// The key that identifies a network: for a local one its ID, however it was referred to.
    pub(super) fn endpoint_network_id(&self, endpoint: &EndpointConfig) -> String {
        let local_network = if endpoint.overlay { None } else { self.find_local_network(endpoint).ok() };
        local_network.map_or_else(|| endpoint.network.clone(), |network| network.id.to_string())
    }

    /// Returns the index of the only endpoint whose network ID starts with `prefix`.
    pub(super) fn find_endpoint_by_id_prefix(
        &self,
        endpoints: &[EndpointConfig],
        prefix: &str,
    ) -> Result<Option<usize>> {
        let has_prefix = |endpoint: &EndpointConfig| {
            let id = self.endpoint_network_id(endpoint);
            // An endpoint may know only the name of a removed network.
            let is_id = endpoint.overlay || id != endpoint.display_name() || skep_common::names::is_id(&id);
            is_id && !prefix.is_empty() && id.starts_with(prefix)
        };
        match endpoints.iter().filter(|endpoint| has_prefix(endpoint)).count() {
            0 | 1 => Ok(endpoints.iter().position(has_prefix)),
            count => Err(skep_net::Error::NetworkAmbiguous { prefix: prefix.to_owned(), count }.into()),
        }
    }

    /// Like [`Self::record_network_name`], for a new container. A short prefix is not expanded yet, because it may be the
    /// name of a network that the user creates before the start.
    pub(super) fn record_provisional_network_name(&self, endpoint: &mut EndpointConfig) {
        let reference = endpoint.network.clone();
        self.record_network_name(endpoint);
        if reference.len() < SHORT_ID_LENGTH && reference != endpoint.network {
            endpoint.local_name = Some(endpoint.display_name().to_owned());
            endpoint.network = reference;
        }
    }

    /// Reads each short prefix as a name if a network now has that name. The container must not have run yet.
    pub(super) fn prefer_names_to_short_prefixes(&self, endpoints: &mut [EndpointConfig]) {
        for endpoint in endpoints.iter_mut().filter(|endpoint| has_short_prefix(endpoint)) {
            if self.net().networks().get(&endpoint.network).is_ok_and(|network| network.name == endpoint.network) {
                endpoint.local_name = Some(endpoint.network.clone());
            }
        }
    }

    /// Stores which network each short prefix refers to, at a container's first start. Returns the previous record if it had such a
    /// prefix. The caller holds the container's lock.
    pub(super) fn resolve_short_prefixes(&self, record: &mut ContainerRecord) -> Result<Option<ContainerRecord>> {
        if !record.config.endpoints.iter().any(has_short_prefix) {
            return Ok(None);
        }
        let previous_record = record.clone();
        let endpoints = &mut record.config.endpoints;
        self.prefer_names_to_short_prefixes(endpoints);
        for endpoint in endpoints {
            if has_short_prefix(endpoint) && self.find_local_network(endpoint).is_ok() {
                self.record_network_name(endpoint);
            }
        }
        files::store_json(&self.container_paths(&record.id).config_file(), &*record)?;
        Ok(Some(previous_record))
    }
}

/// Whether the endpoint refers to a local network by fewer digits than `network ls` prints.
fn has_short_prefix(endpoint: &EndpointConfig) -> bool {
    endpoint.network.len() < SHORT_ID_LENGTH
        && endpoint.local_name.as_ref().is_some_and(|name| *name != endpoint.network)
}
