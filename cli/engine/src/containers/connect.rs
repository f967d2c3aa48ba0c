//! `POST /networks/ID/connect` and `POST /networks/ID/disconnect`.

use skep_runtime::Runtime;
use skep_runtime::config::{ContainerConfig, NetworkMode};

use crate::blocking::aside;
use crate::containers::leases::{self, Lease};
use crate::convert::container::networks::endpoint;
use crate::docker::network::{ConnectRequest, DisconnectRequest};
use crate::docker::refuse_all;
use crate::engine::Engine;
use crate::error::{Error, Result};

/// What is left to do for a container that joins a network of the swarm.
pub struct Joining {
    runtime: Runtime,
    container: ContainerConfig,
}

impl Engine {
    /// Connects a container, running or not, to a network. On a swarm overlay it leases an address.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`], [`crate::ErrorKind::Conflict`] for one that is connected, or the network cannot be joined.
    pub async fn connect_network(&self, network: &str, request: &ConnectRequest) -> Result<()> {
        let (engine, network, request) = (self.clone(), network.to_owned(), request.clone());
        match aside(move || engine.begin_connection(&network, &request)).await? {
            Some(joining) => self.finish_connection(joining).await,
            None => Ok(()),
        }
    }

    /// [`Self::connect_network`] without an async runtime: blocks and connects the container, unless the network may be
    /// a swarm network.
    ///
    /// # Errors
    /// As [`Self::connect_network`].
    pub fn begin_connection(&self, network: &str, request: &ConnectRequest) -> Result<Option<Joining>> {
        refuse_all(&request.other)?;
        let runtime = self.runtime()?;
        let endpoint = endpoint(network, &request.endpoint_config.clone().unwrap_or_default())?;
        let (record, _) = runtime.record(&request.container)?;
        let container = ContainerConfig {
            id: Some(record.id.clone()),
            name: Some(record.name),
            hostname: record.config.hostname,
            endpoints: vec![endpoint.clone()],
            ..ContainerConfig::default()
        };
        if !self.overlays(&runtime, &container)?.is_empty() {
            return Ok(Some(Joining { runtime, container }));
        }
        if !runtime.net().networks().get(&endpoint.network)?.driver.is_joined() {
            return Err(Error::forbidden(format!("container cannot be connected to {network} network")));
        }
        runtime.connect_network(&record.id, endpoint)?;
        Ok(None)
    }

    /// Connects a container to a network of the swarm.
    ///
    /// # Errors
    /// As [`Self::connect_network`].
    pub async fn finish_connection(&self, Joining { runtime, mut container }: Joining) -> Result<()> {
        let leases = self.lease(&runtime, &mut container, &[0]).await?;
        let (id, endpoints) = (container.id.unwrap_or_default(), container.endpoints);
        let connected =
            aside(move || endpoints.into_iter().try_for_each(|endpoint| Ok(runtime.connect_network(&id, endpoint)?)));
        let connected = connected.await;
        if let Err(error) = &connected
            && error.kind() != crate::ErrorKind::Conflict
        {
            self.release(&leases).await;
        }
        connected
    }

    /// Disconnects a container, running or not, from a network.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`], [`crate::ErrorKind::Conflict`] for one that is not connected, unless it is forced.
    pub async fn disconnect_network(&self, network: &str, request: &DisconnectRequest) -> Result<()> {
        let (engine, network, request) = (self.clone(), network.to_owned(), request.clone());
        let lent = aside(move || engine.begin_disconnection(&network, &request)).await?;
        self.release(&lent).await;
        Ok(())
    }

    /// [`Self::disconnect_network`] without an async runtime: blocks. Returns the container's swarm address leases, to
    /// be passed to [`Self::release`].
    ///
    /// # Errors
    /// As [`Self::disconnect_network`].
    pub fn begin_disconnection(&self, network: &str, request: &DisconnectRequest) -> Result<Vec<Lease>> {
        let runtime = self.runtime()?;
        let (record, _) = runtime.record(&request.container)?;
        let network = if network == "default" { "bridge" } else { network };
        if network == "none" && record.config.network == NetworkMode::None {
            return Ok(Vec::new());
        }
        if leases::is_its_services(self, &record, network) {
            return Err(Error::forbidden(format!(
                "container {} is a task, and would still be sent traffic that it cannot receive: remove network \
                 {network} from its service (service update --network-rm, or --publish-rm for the routing mesh)",
                record.name
            )));
        }
        match runtime.disconnect_network(&record.id, network) {
            Ok(left) => Ok(leases::of_endpoints(&record, &[left])),
            Err(error) => Err(error.into()),
        }
    }
}
