//! `POST /networks/ID/connect` and `POST /networks/ID/disconnect`.

use skep_common::blocking::try_blocking;
use skep_common::names::SHORT_ID_LENGTH;
use skep_runtime::Runtime;
use skep_runtime::config::{ContainerConfig, NetworkMode};

use crate::convert::container::networks::{network_mode_name, to_endpoint_config};
use crate::docker::network::{ConnectRequest, DisconnectRequest};
use crate::docker::reject_unknown_fields;
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::host::containers::leases::{self, Lease};
use crate::host::networks::{ResolvedNetwork, matches_id_or_name};

/// A connection to a swarm network that still needs an address lease.
pub struct PendingConnection {
    pub(super) runtime: Runtime,
    pub(super) container: ContainerConfig,
}

impl Engine {
    /// Connects a container, running or not, to a network. On a swarm overlay it leases an address.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`] for a missing container or network, [`crate::ErrorKind::Conflict`] if they are already connected.
    /// Also fails if the network cannot be joined.
    pub async fn connect_network(&self, network: &str, request: &ConnectRequest) -> Result<()> {
        let (engine, network, request) = (self.clone(), network.to_owned(), request.clone());
        match try_blocking(move || engine.begin_connection(&network, &request)).await? {
            Some(pending_connection) => self.finish_connection(pending_connection).await,
            None => Ok(()),
        }
    }

    /// The blocking form of [`Self::connect_network`], for callers without an async runtime. Connects the container, unless the network may
    /// be a swarm network.
    ///
    /// # Errors
    /// Same errors as [`Self::connect_network`].
    pub fn begin_connection(&self, network: &str, request: &ConnectRequest) -> Result<Option<PendingConnection>> {
        reject_unknown_fields(&request.other)?;
        let runtime = self.runtime()?;
        let endpoint = to_endpoint_config(network, &request.endpoint_config.clone().unwrap_or_default())?;
        let (record, state) = runtime.record(&request.container)?;
        if is_network_of_mode(&runtime, &record.config.network, network) {
            if !endpoint.aliases.is_empty() || endpoint.address.is_some() || endpoint.ipv6_address.is_some() {
                return Err(Error::bad_argument("aliases and addresses are supported on user defined networks only"));
            }
            if record.config.network == NetworkMode::Host && state.status.is_active() {
                let (container, network) = (record.name, "host".to_owned());
                return Err(skep_runtime::Error::AlreadyConnected { container, network }.into());
            }
            return Ok(None);
        }
        let container = ContainerConfig {
            id: Some(record.id.clone()),
            name: Some(record.name),
            hostname: record.config.hostname,
            endpoints: vec![endpoint.clone()],
            ..ContainerConfig::default()
        };
        if !self.swarm_endpoint_indexes(&runtime, &container)?.is_empty() {
            return Ok(Some(PendingConnection { runtime, container }));
        }
        if !runtime.net().networks().get(&endpoint.network)?.driver.assigns_container_addresses() {
            return Err(Error::forbidden(format!("container cannot be connected to {network} network")));
        }
        runtime.connect_network(&record.id, endpoint)?;
        Ok(None)
    }

    /// Connects a container to a network of the swarm.
    ///
    /// # Errors
    /// Same errors as [`Self::connect_network`].
    pub async fn finish_connection(
        &self,
        PendingConnection { runtime, mut container }: PendingConnection,
    ) -> Result<()> {
        let leases = self.acquire_address_leases(&runtime, &mut container, &[0]).await?;
        let (id, endpoints) = (container.id.unwrap_or_default(), container.endpoints);
        let connect_result = try_blocking(move || {
            endpoints.into_iter().try_for_each(|endpoint| Ok(runtime.connect_network(&id, endpoint)?))
        });
        let connect_result = connect_result.await;
        if let Err(error) = &connect_result
            && error.kind() != crate::ErrorKind::Conflict
        {
            self.release_address_leases(&leases).await;
        }
        connect_result
    }

    /// Disconnects a container, running or not, from a network.
    ///
    /// # Errors
    /// [`crate::ErrorKind::NotFound`], or [`crate::ErrorKind::Conflict`] if the container is not connected and the request is not forced.
    pub async fn disconnect_network(&self, network: &str, request: &DisconnectRequest) -> Result<()> {
        self.reject_unconnected_swarm_network(network, &request.container).await?;
        let (engine, network, request) = (self.clone(), network.to_owned(), request.clone());
        let address_leases = try_blocking(move || engine.begin_disconnection(&network, &request)).await?;
        self.release_address_leases(&address_leases).await;
        Ok(())
    }

    /// Fails if `network` names a swarm network that the container is not on. The runtime does not know such a name, and would read it as
    /// the ID prefix of another network.
    async fn reject_unconnected_swarm_network(&self, network: &str, container: &str) -> Result<()> {
        // An ID as `network ls` prints it must not wait for an agent that hangs.
        let is_local_id = network.len() >= SHORT_ID_LENGTH && network.bytes().all(|byte| byte.is_ascii_hexdigit());
        if is_local_id || network == "default" || !self.is_in_swarm() {
            return Ok(());
        }
        let (engine, container) = (self.clone(), container.to_owned());
        let (record, _) = try_blocking(move || Ok(engine.runtime()?.record(&container)?)).await?;
        let is_connected = record.network_names().iter().any(|name| name == network)
            || record.config.endpoints.iter().any(|endpoint| endpoint.network == network);
        // Only a manager can answer. Disconnecting by an ID prefix must also work on a worker, and without the agent.
        if !is_connected
            && let Ok(ResolvedNetwork::Swarms(swarm_network)) = self.resolve_network(network).await
            && matches_id_or_name(&swarm_network, network)
        {
            return Err(skep_runtime::Error::NotConnected { container: record.id, network: network.to_owned() }.into());
        }
        Ok(())
    }

    /// The blocking form of [`Self::disconnect_network`], for callers without an async runtime. Returns the swarm address leases of the
    /// removed endpoint, to be passed to [`Self::release_address_leases`]. It does not ask the swarm whether `network` is a name.
    ///
    /// # Errors
    /// Same errors as [`Self::disconnect_network`].
    pub(crate) fn begin_disconnection(&self, network: &str, request: &DisconnectRequest) -> Result<Vec<Lease>> {
        let runtime = self.runtime()?;
        let (record, state) = runtime.record(&request.container)?;
        let network = if network == "default" { "bridge" } else { network };
        if is_network_of_mode(&runtime, &record.config.network, network) {
            if record.config.network == NetworkMode::Host && state.status.is_active() {
                return Err(Error::bad_argument(
                    "cannot disconnect container from host network - container was created in host network mode",
                ));
            }
            return Ok(Vec::new());
        }
        if matches!(record.config.network, NetworkMode::Host | NetworkMode::Container(_)) {
            return Err(skep_runtime::Error::NotConnected { container: record.id, network: network.to_owned() }.into());
        }
        if leases::is_attached_by_service(self, &record, network) {
            return Err(Error::forbidden(format!(
                "container {} is a task, and would still be sent traffic that it cannot receive: remove network \
                 {network} from its service (service update --network-rm, or --publish-rm for the routing mesh)",
                record.name
            )));
        }
        match runtime.disconnect_network(&record.id, network) {
            Ok(endpoint) => Ok(leases::endpoint_leases(&record, &[endpoint])),
            Err(error) => Err(error.into()),
        }
    }
}

/// Whether `network` is the name or ID of `host` or `none`, and the container has that mode. Tools that recreate a
/// container leave and join these like any network. As in Docker, the mode stays and applies at the next start.
fn is_network_of_mode(runtime: &Runtime, mode: &NetworkMode, network: &str) -> bool {
    matches!(mode, NetworkMode::Host | NetworkMode::None)
        && runtime
            .net()
            .networks()
            .get(network)
            .is_ok_and(|resolved_network| resolved_network.name == network_mode_name(mode))
}
