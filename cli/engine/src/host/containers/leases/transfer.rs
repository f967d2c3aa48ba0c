//! Moves a static address on an overlay from a container to its replacement.
//!
//! The swarm leases an address to one container at a time, until that container leaves the network. So the replacement is created with
//! any free address, and gets the static one once the old container has stopped.

use skep_common::blocking::try_blocking;
use skep_runtime::config::ContainerConfig;

use super::{Lease, find_swarm_endpoint};
use crate::docker::create::EndpointSettings;
use crate::docker::network::{ConnectRequest, DisconnectRequest};
use crate::engine::Engine;
use crate::error::{Result, chain_of};
use crate::host::containers::CreateContainer;
use crate::host::containers::connect::PendingConnection;

/// An address that a new container is to take over.
pub(crate) struct AddressTransfer {
    /// The old container, with only the endpoint that has the address.
    old_container: ContainerConfig,
    network: String,
    /// The new container's endpoint, including the address.
    settings: EndpointSettings,
}

impl Engine {
    /// Takes the static overlay addresses out of `request` that one of the containers `old_ids` holds.
    pub(crate) fn defer_held_addresses(
        &self,
        old_ids: &[String],
        request: &mut CreateContainer,
    ) -> Result<Vec<AddressTransfer>> {
        let mut transfers = Vec::new();
        let Some(endpoints) = request.body.networking_config.as_mut().and_then(|it| it.endpoints_config.as_mut())
        else {
            return Ok(transfers);
        };
        for (name, settings) in endpoints.clone().iter() {
            let config = settings.ipam_config.as_ref();
            let Some(address) = config.and_then(|config| config.ipv4_address.as_deref()?.parse().ok()) else {
                continue;
            };
            for id in old_ids {
                let (record, _) = self.runtime()?.record(id)?;
                let Some(held) =
                    find_swarm_endpoint(&record, name).filter(|it| it.overlay && it.address == Some(address))
                else {
                    continue;
                };
                endpoints.set(name, EndpointSettings { ipam_config: None, ..settings.clone() });
                let old_container = ContainerConfig {
                    id: Some(record.id.clone()),
                    name: Some(record.name.clone()),
                    hostname: record.config.hostname.clone(),
                    endpoints: vec![held.clone()],
                    ..ContainerConfig::default()
                };
                transfers.push(AddressTransfer {
                    old_container,
                    network: held.network.clone(),
                    settings: settings.clone(),
                });
            }
        }
        Ok(transfers)
    }

    /// Disconnects the old container, which has stopped, and gives its address to the container `new_id`, which has not started. If the
    /// swarm refuses, the old container is connected again.
    pub(crate) async fn transfer_address(&self, transfer: &AddressTransfer, new_id: &str) -> Result<()> {
        let AddressTransfer { old_container, network, settings } = transfer;
        // The swarm answers a request with the lease that the container already has. Releasing that first also shows that the managers
        // are reachable.
        self.try_release_leases(&[Lease { container: new_id.to_owned(), network: network.clone() }]).await?;
        let old_id = old_container.id.clone().unwrap_or_default();
        self.disconnect_network(network, &DisconnectRequest { container: old_id, ..DisconnectRequest::default() })
            .await?;
        let request = ConnectRequest {
            container: new_id.to_owned(),
            endpoint_config: Some(settings.clone()),
            ..ConnectRequest::default()
        };
        let result = self.connect_network(network, &request).await;
        if result.is_err() {
            let engine = self.clone();
            let runtime = try_blocking(move || engine.runtime()).await?;
            if let Err(error) =
                self.finish_connection(PendingConnection { runtime, container: old_container.clone() }).await
            {
                tracing::warn!(network, error = chain_of(&error), "cannot connect the old container again");
            }
        }
        result
    }
}
