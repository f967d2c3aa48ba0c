//! `GET /networks`: local and swarm networks in one list.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use skep_cluster_api::{Annotations, ListNetworksRequest, Network as SwarmNetwork, NetworkSpec};
use skep_common::blocking::try_blocking;
use skep_common::names::natural_order;
use skep_net::{NetworkDefinition, OverlayIntent};

use crate::ErrorKind;
use crate::convert::network;
use crate::docker::network::Network;
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::filters::{Filters, Names};

/// Selects the networks to list.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ListNetworks {
    /// The filters that networks must match.
    pub filters: Filters,
}

/// Networks, by name.
#[derive(Debug)]
pub struct ListedNetworks {
    /// The networks that could be listed.
    pub networks: Vec<Network>,
    /// The error, if swarm networks could not be listed.
    pub missing: Option<Error>,
}

/// A network with its creation time.
pub(super) struct Entry {
    pub(super) network: Network,
    pub(super) created: Option<Timestamp>,
}

impl ListNetworks {
    fn validate_filters(&self) -> Result<Names> {
        self.filters.reject_unknown_keys(&["dangling", "driver", "id", "label", "name", "scope", "type"])?;
        self.filters.flag("dangling")?;
        self.filters.validate_values("type", &["custom", "builtin"])?;
        self.filters.validate_values("scope", &["swarm", "global", "local"])?;
        self.filters.names("name")
    }

    fn apply_filters(&self, names: &Names, entries: Vec<Entry>, swarm_error: Option<Error>) -> ListedNetworks {
        let all_networks = entries.into_iter().map(|entry| entry.network);
        ListedNetworks {
            networks: all_networks.filter(|network| matches_filters(network, &self.filters, names)).collect(),
            missing: swarm_error,
        }
    }
}

impl Engine {
    /// Lists the matching networks. If the swarm cannot be reached, its networks are omitted and the reason is
    /// returned.
    ///
    /// # Errors
    /// [`ErrorKind::BadArgument`] for an invalid filter, or this host's networks cannot be read.
    pub async fn list_networks(&self, request: &ListNetworks) -> Result<ListedNetworks> {
        let names = request.validate_filters()?;
        let (entries, swarm_error) = self.list_local_and_swarm_networks().await?;
        let (engine, list_request, listed_networks) =
            (self.clone(), request.clone(), request.apply_filters(&names, entries, swarm_error));
        try_blocking(move || engine.apply_dangling_filter(&list_request, listed_networks)).await
    }

    /// [`Self::list_networks`] without an async runtime: blocks. Returns `None` if this node is in a swarm, which must
    /// be queried too.
    ///
    /// # Errors
    /// As [`Self::list_networks`].
    pub fn list_networks_blocking(&self, request: &ListNetworks) -> Result<Option<ListedNetworks>> {
        let names = request.validate_filters()?;
        let entries = self.list_local_networks()?;
        match self.is_in_swarm() {
            true => Ok(None),
            false => self.apply_dangling_filter(request, request.apply_filters(&names, entries, None)).map(Some),
        }
    }

    /// Applies the `dangling` filter. Whether swarm networks are in use is unknown here.
    fn apply_dangling_filter(&self, request: &ListNetworks, mut listed: ListedNetworks) -> Result<ListedNetworks> {
        if let Some(want_dangling) = request.filters.flag("dangling")? {
            let runtime = self.runtime()?;
            listed.networks.retain(|network| {
                let has_no_endpoints =
                    || runtime.net().inspect_network(&network.id).is_ok_and(|view| view.endpoints.is_empty());
                want_dangling == (network.scope == "local" && !is_builtin(network) && has_no_endpoints())
            });
        }
        Ok(listed)
    }

    /// This host's networks, by name.
    pub(super) fn list_local_networks(&self) -> Result<Vec<Entry>> {
        let to_entry = |definition: &NetworkDefinition| Entry {
            network: network::network_definition_to_docker(definition),
            created: network::local_network_creation_time(definition),
        };
        let mut entries: Vec<Entry> = self.runtime()?.net().networks().list()?.iter().map(to_entry).collect();
        sort_networks_by_name(&mut entries);
        Ok(entries)
    }

    /// All networks by name, and the error if swarm networks could not be listed.
    pub(super) async fn list_local_and_swarm_networks(&self) -> Result<(Vec<Entry>, Option<Error>)> {
        let engine = self.clone();
        let mut entries = try_blocking(move || engine.list_local_networks()).await?;
        let (swarm_networks, swarm_error) = match self.list_swarm_networks().await {
            Ok(networks) => (networks, None),
            Err(error) => (Vec::new(), Some(error)),
        };
        // Drop the local instances of swarm networks that are not overlays.
        entries.retain(|local_entry| swarm_networks.iter().all(|network| network.id != local_entry.network.id));
        entries.extend(swarm_networks.iter().map(|network| Entry {
            network: network::swarm_network_to_list_entry(network),
            created: network::swarm_network_creation_time(network),
        }));
        sort_networks_by_name(&mut entries);
        Ok((entries, swarm_error))
    }

    /// The swarm's networks; empty outside a swarm. A worker knows only those set up on it.
    async fn list_swarm_networks(&self) -> Result<Vec<SwarmNetwork>> {
        if !self.is_in_swarm() {
            return Ok(Vec::new());
        }
        match self.connect_to_local_agent().await?.list_networks(ListNetworksRequest {}).await {
            Ok(response) => Ok(response.networks),
            Err(error) if error.kind() == ErrorKind::NotAManager => {
                let engine = self.clone();
                let local_overlays = try_blocking(move || Ok(engine.runtime()?.net().overlays()?)).await?;
                Ok(local_overlays.into_iter().map(self::overlay_to_swarm_network).collect())
            }
            Err(error) => Err(error.into()),
        }
    }
}

fn sort_networks_by_name(entries: &mut [Entry]) {
    entries
        .sort_by(|a, b| natural_order(&a.network.name, &b.network.name).then_with(|| a.network.id.cmp(&b.network.id)));
}

fn overlay_to_swarm_network(overlay: OverlayIntent) -> SwarmNetwork {
    let annotations = Annotations { name: overlay.name, ..Annotations::default() };
    let (internal, ingress) = (overlay.internal, overlay.ingress);
    let spec = NetworkSpec { annotations: Some(annotations), internal, ingress, ..NetworkSpec::default() };
    SwarmNetwork { id: overlay.id.to_string(), spec: Some(spec), ..SwarmNetwork::default() }
}

/// Whether the network is predefined.
pub fn is_builtin(network: &Network) -> bool {
    matches!(network.name.as_str(), "bridge" | "host" | "none")
}

fn matches_filters(network: &Network, filters: &Filters, names: &Names) -> bool {
    let labels = network.labels.clone().unwrap_or_default();
    filters.any_value_matches("driver", |driver| driver == network.driver)
        && filters.any_value_matches("id", |id| network.id.starts_with(id))
        && (names.has(&network.name)
            || filters.any_value_matches("name", |name| network.name == skep_net::canonical_network_name(name)))
        && filters.any_value_matches("scope", |scope| scope == network.scope)
        && filters.any_value_matches("type", |network_type| (network_type == "builtin") == is_builtin(network))
        && filters.all_labels_match("label", &labels)
}
