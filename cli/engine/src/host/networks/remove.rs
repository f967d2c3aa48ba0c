//! `DELETE /networks/ID` and `POST /networks/prune`.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use skep_cluster_api::RemoveNetworkRequest;
use skep_common::blocking::try_blocking;
use skep_runtime::Subject;

use super::ResolvedNetwork;
use super::list::{Entry, is_builtin};
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::filters::Filters;
use crate::time::parse_time_arg;

/// Selects the unused networks to prune.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PruneNetworks {
    /// The supported filter keys are `until`, `label` and `label!`.
    pub filters: Filters,
}

/// The result of a network prune.
#[derive(Debug, Default)]
pub struct PrunedNetworks {
    /// Names of the removed networks.
    pub networks_deleted: Vec<String>,
    /// The error that kept the swarm's networks from being pruned, if any.
    pub missing: Option<Error>,
}

impl PruneNetworks {
    /// Validates the filters, before the user is asked for confirmation.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] for an unknown filter key.
    pub fn check(&self) -> Result<()> {
        self.filters.reject_unknown_keys(&["until", "label", "label!"])
    }

    /// The `until` filter: only networks created before this time match.
    fn parse_until_filter(&self) -> Result<Option<Timestamp>> {
        self.check()?;
        let now = Timestamp::now();
        self.filters.values("until").first().map(|text| parse_time_arg(text, now)).transpose()
    }

    fn matches(&self, network_entry: &Entry, until: Option<Timestamp>) -> bool {
        let (network, no_labels) = (&network_entry.network, BTreeMap::new());
        !is_builtin(network)
            && !network.config_only
            && !network.ingress
            && !matches!(network.name.as_str(), "ingress" | skep_net::GATEWAY_BRIDGE)
            && until.is_none_or(|until| network_entry.created.is_some_and(|created_at| created_at < until))
            && self.filters.matches_label_filters(network.labels.as_ref().unwrap_or(&no_labels))
    }
}

impl Engine {
    /// Removes a network.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] if the network does not exist, [`crate::ErrorKind::InUse`] if it is still in use, or the swarm's
    /// error for a swarm network.
    pub async fn remove_network(&self, name: &str) -> Result<()> {
        let (engine, network) = (self.clone(), name.to_owned());
        match try_blocking(move || engine.remove_network_blocking(&network)).await? {
            true => Ok(()),
            false => self.remove_overlay(name).await,
        }
    }

    /// [`Self::remove_network`] without an async runtime: blocks and removes a local network. Returns false if there is no such local
    /// network, in which case the name may be a swarm network's.
    ///
    /// # Errors
    /// As [`Self::remove_network`].
    pub fn remove_network_blocking(&self, name: &str) -> Result<bool> {
        let runtime = self.runtime()?;
        match runtime.net().networks().get(name) {
            Ok(network)
                if !self.is_in_swarm() || (super::is_unambiguously_local(&network, name) && !network.is_swarms) =>
            {
                match runtime.remove_network(network.id.as_str()) {
                    Ok(_) => Ok(true),
                    // Users of the library match on this variant.
                    Err(skep_runtime::Error::Network(error)) => Err(Error::from(*error)),
                    Err(error) => Err(error.into()),
                }
            }
            Ok(_) => Ok(false),
            Err(skep_net::Error::NetworkNotFound { .. } | skep_net::Error::NetworkAmbiguous { .. })
                if self.is_in_swarm() =>
            {
                Ok(false)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Removes a swarm network, or else the local network whose ID starts with `name`.
    ///
    /// # Errors
    /// `name` matches no network or several, the swarm is unreachable or rejects the removal, or the local network cannot be removed.
    pub async fn remove_overlay(&self, name: &str) -> Result<()> {
        let id = match self.resolve_network(name).await? {
            ResolvedNetwork::Swarms(response) => response.network.unwrap_or_default().id,
            ResolvedNetwork::Machines(view) => {
                let engine = self.clone();
                return try_blocking(move || engine.remove_network_blocking(view.id.as_str()).map(drop)).await;
            }
        };
        self.connect_to_local_agent().await?.remove_network(RemoveNetworkRequest { r#ref: id }).await?;
        Ok(())
    }

    /// Removes unused networks.
    ///
    /// # Errors
    /// [`crate::ErrorKind::BadArgument`] for an invalid filter, or this host's networks cannot be read.
    pub async fn prune_networks(&self, request: &PruneNetworks) -> Result<PrunedNetworks> {
        let created_before = request.parse_until_filter()?;
        let (entries, swarm_error) = self.list_local_and_swarm_networks().await?;
        let mut pruned_networks = PrunedNetworks { networks_deleted: Vec::new(), missing: swarm_error };
        for Entry { network, .. } in entries.into_iter().filter(|entry| request.matches(entry, created_before)) {
            // Removal fails for a network that is in use, which is then skipped.
            if self.remove_network(&network.id).await.is_ok() {
                pruned_networks.networks_deleted.push(network.name);
            }
        }
        let engine = self.clone();
        try_blocking(move || engine.log_network_prune_event()).await?;
        Ok(pruned_networks)
    }

    /// [`Self::prune_networks`] without an async runtime: blocks. Returns `None` and does nothing if this node is in a
    /// swarm, which has networks too.
    ///
    /// # Errors
    /// As [`Self::prune_networks`].
    pub fn prune_networks_blocking(&self, request: &PruneNetworks) -> Result<Option<PrunedNetworks>> {
        let created_before = request.parse_until_filter()?;
        let entries = self.list_local_networks()?;
        if self.is_in_swarm() {
            return Ok(None);
        }
        let mut pruned_networks = PrunedNetworks::default();
        for Entry { network, .. } in entries.into_iter().filter(|entry| request.matches(entry, created_before)) {
            if self.remove_network_blocking(&network.id).is_ok() {
                pruned_networks.networks_deleted.push(network.name);
            }
        }
        self.log_network_prune_event()?;
        Ok(Some(pruned_networks))
    }

    fn log_network_prune_event(&self) -> Result<()> {
        self.runtime()?.journal().pruned(Subject::Network, 0);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::docker::network::Network;

    #[test]
    fn network_prune_skips_ingress_network_regardless_of_name() {
        let is_pruned = |ingress: bool| {
            let network = Network { name: "my-ingress".to_owned(), ingress, ..Network::default() };
            PruneNetworks::default().matches(&Entry { network, created: None }, None)
        };
        assert_eq!([true, false].map(is_pruned), [false, true]);
    }
}
