//! Address leases for standalone containers on swarm networks. On an overlay, the swarm allocates an address to the
//! container's ID. On other swarm networks this host allocates it, and the lease only prevents the network's removal.
//!
//! ```text
//! ROOT/leases/CONTAINER.NETWORK    empty; made before the address is asked for, removed after it is given back
//! ```
//!
//! An IP address lease is acquired before its container is created, and released when the container is removed. The release can be missed
//! if the command is killed, the container is auto-removed or no manager responds. The agent's background task in the `janitor` module then
//! releases the lease.

mod existing;
mod janitor;
#[cfg(test)]
mod tests;
mod transfer;

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::Duration;

use skep_cluster_api::{CreateAttachmentRequest, CreateAttachmentResponse, NetworkSpec, RemoveAttachmentRequest};
use skep_cluster_model::{VXLAN_OPTION, is_encrypted};
use skep_common::names::{random_id, short_id};
use skep_net::{Net, NetworkId};
use skep_runtime::Runtime;
use skep_runtime::config::{ContainerConfig, ContainerRecord, EndpointConfig, NetworkMode};

pub(crate) use self::janitor::run_lease_reconciler;
pub(crate) use self::transfer::AddressTransfer;
use crate::ErrorKind;
use crate::engine::Engine;
use crate::error::{Error, Result, chain_of};
use crate::host::networks::ResolvedNetwork;

/// How long a network may take to be set up on this node.
const NETWORK_READY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for a network before checking whether this node supports encrypted networks at all.
const ENCRYPTION_PROBE_DELAY: Duration = Duration::from_secs(1);
/// How long the agent may take to retry a failed network setup.
const SETUP_RETRY_TIMEOUT: Duration = Duration::from_secs(4);

/// One address leased to one container.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lease {
    container: String,
    network: String,
}

impl Engine {
    /// The indexes of the endpoints whose networks are not local and may be the swarm's.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] for a non-local network if there is no swarm; the local networks cannot be read.
    pub(crate) fn swarm_endpoint_indexes(&self, runtime: &Runtime, config: &ContainerConfig) -> Result<Vec<usize>> {
        let mut endpoint_indexes = Vec::new();
        if config.network != NetworkMode::Endpoints {
            return Ok(endpoint_indexes);
        }
        for (index, EndpointConfig { network: name, .. }) in config.endpoints.iter().enumerate() {
            match runtime.net().networks().get(name) {
                Ok(network)
                    if crate::host::networks::is_unambiguously_local(&network, name) && !network.is_swarms
                        || !self.is_in_swarm() => {}
                Ok(_) => endpoint_indexes.push(index),
                Err(skep_net::Error::NetworkNotFound { .. } | skep_net::Error::NetworkAmbiguous { .. })
                    if self.is_in_swarm() =>
                {
                    endpoint_indexes.push(index)
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(endpoint_indexes)
    }

    /// Leases an address for each of these endpoints that is on a swarm network, and assigns the container the ID that
    /// the leases are under.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] for an unknown network, or the swarm's error. On failure, no lease is retained.
    pub(crate) async fn acquire_address_leases(
        &self,
        runtime: &Runtime,
        config: &mut ContainerConfig,
        endpoint_indexes: &[usize],
    ) -> Result<Vec<Lease>> {
        let id: String = config.id.get_or_insert_with(random_id).clone();
        let name = config.name.clone().unwrap_or_else(|| short_id(&id).to_owned());
        let hostname = config.hostname.clone();
        let mut leases = Vec::new();
        for index in endpoint_indexes {
            let Some(endpoint) = config.endpoints.get_mut(*index) else { continue };
            match self.acquire_address_lease(runtime, &id, &name, hostname.as_deref(), endpoint).await {
                Ok(address_lease) => leases.extend(address_lease),
                Err(error) => {
                    self.release_address_leases(&leases).await;
                    return Err(error);
                }
            }
        }
        Ok(leases)
    }

    /// Leases an IP address from the swarm for one network endpoint of a container. Returns `None` if the endpoint is on a local network,
    /// which needs no lease.
    async fn acquire_address_lease(
        &self,
        runtime: &Runtime,
        container_id: &str,
        name: &str,
        hostname: Option<&str>,
        endpoint: &mut EndpointConfig,
    ) -> Result<Option<Lease>> {
        let local_network = runtime.net().networks().get(&endpoint.network);
        if matches!(local_network, Err(skep_net::Error::NetworkAmbiguous { .. })) {
            // The name is ambiguous among local networks, so this lookup fails unless a swarm network has exactly this name.
            self.resolve_network(&endpoint.network).await?;
        }
        let local_network =
            local_network.ok().filter(|network| !network.is_swarms).map(|network| network.id.to_string());
        if local_network.is_some() {
            match self.resolve_network(&endpoint.network).await {
                Ok(ResolvedNetwork::Machines(view)) => {
                    endpoint.network = view.id.to_string();
                    return Ok(None);
                }
                // A worker finds out whether the swarm has the network only by requesting an address.
                Err(error) if error.kind() != ErrorKind::NotAManager => return Err(error),
                _ => {}
            }
        }
        let client = self.connect_to_local_agent().await?;
        let marker_path =
            Lease { container: container_id.to_owned(), network: endpoint.network.clone() }.marker_path(self);
        std::fs::create_dir_all(marker_path.parent().unwrap_or(&marker_path))
            .and_then(|()| std::fs::write(&marker_path, ""))
            .map_err(Error::file("write", &marker_path))?;
        let request = CreateAttachmentRequest {
            network_ref: endpoint.network.clone(),
            node_id: String::new(),
            container_id: container_id.to_owned(),
            container_name: name.to_owned(),
            aliases: collect_dns_aliases(container_id, name, hostname, endpoint),
            address: endpoint.address.map(|address| address.to_string()).unwrap_or_default(),
        };
        let response = match client.create_attachment(request.clone()).await {
            Ok(response) => response,
            Err(error) => {
                // If the swarm rejected the request, nothing was leased and the lease marker file can be removed. After a broken connection
                // the file stays, so that `janitor` checks the lease again.
                if !error.kind().is_retryable() && error.kind() != ErrorKind::Internal {
                    std::fs::remove_file(&marker_path).ok();
                }
                if let Some(local_network) = local_network.filter(|_| error.kind() == ErrorKind::NotFound) {
                    endpoint.network = local_network;
                    return Ok(None);
                }
                return Err(match error.kind() {
                    ErrorKind::NotFound => network_not_found_error(&endpoint.network),
                    _ => Error::from(error).because(format!("Could not attach to network {}", endpoint.network)),
                });
            }
        };
        let network = response.network.clone().unwrap_or_default();
        let NetworkSpec { annotations, config_from, driver_options, .. } = network.spec.unwrap_or_default();
        let network_name = annotations.unwrap_or_default().name;
        let lease = Lease { container: container_id.to_owned(), network: network.id.clone() };
        // Write the marker instead of renaming it, because another command may hold the same lease and have renamed the marker already.
        std::fs::write(lease.marker_path(self), "").map_err(Error::file("write", &lease.marker_path(self)))?;
        if marker_path != lease.marker_path(self) {
            std::fs::remove_file(&marker_path).ok();
        }
        let response = self.reconcile_existing_lease(runtime, request, response).await?;
        let address = parse_leased_address(&response);
        endpoint.network = network.id;
        endpoint.overlay = config_from.is_empty();
        endpoint.network_name = Some(network_name.clone());
        endpoint.address_is_assigned = endpoint.overlay && endpoint.address.is_none();
        let encrypted_network = (is_encrypted(&driver_options) == Ok(true)).then_some(network_name.as_str());
        // The managers replace a VXLAN ID that is taken on this node, unless the user chose it. The node reports that only every 20 seconds.
        let retry_timeout =
            if driver_options.contains_key(VXLAN_OPTION) { SETUP_RETRY_TIMEOUT } else { NETWORK_READY_TIMEOUT };
        let ready_result = match endpoint.overlay {
            true => {
                wait_for_overlay(
                    runtime.net(),
                    container_id,
                    &endpoint.network,
                    *endpoint.address.insert(address?),
                    encrypted_network,
                    retry_timeout,
                )
                .await
            }
            false => wait_for_node_local_network(runtime.net(), &endpoint.network, &config_from).await,
        };
        if let Err(error) = ready_result {
            self.try_release_leases(&[lease]).await.ok();
            return Err(error.because(format!("network {network_name} could not be set up on this node")));
        }
        Ok(Some(lease))
    }

    async fn try_release_leases(&self, leases: &[Lease]) -> Result<()> {
        let client = self.connect_to_local_agent().await?;
        for lease in leases {
            let request =
                RemoveAttachmentRequest { container_id: lease.container.clone(), network_id: lease.network.clone() };
            match client.remove_attachment(request).await {
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => return Err(error.into()),
            }
            std::fs::remove_file(lease.marker_path(self)).ok();
        }
        Ok(())
    }

    /// Releases leases. If the swarm is unreachable, the agent releases them later.
    pub(crate) async fn release_address_leases(&self, leases: &[Lease]) {
        if leases.is_empty() {
            return;
        }
        if let Err(error) = self.try_release_leases(leases).await {
            tracing::warn!(
                error = chain_of(&error),
                "cannot release the container's addresses now; the agent will retry"
            );
        }
    }
}

/// The DNS names of a container other than its name, as on local networks.
fn collect_dns_aliases(id: &str, name: &str, hostname: Option<&str>, endpoint: &EndpointConfig) -> Vec<String> {
    let dns_names = endpoint.aliases.iter().map(String::as_str).chain(hostname).chain([short_id(id)]);
    let unique_aliases: BTreeSet<&str> = dns_names.filter(|alias| *alias != name).collect();
    unique_aliases.into_iter().map(str::to_owned).collect()
}

fn parse_leased_address(response: &CreateAttachmentResponse) -> Result<Ipv4Addr> {
    let address = response.attachment.as_ref().map_or("", |attachment| &attachment.address);
    let ip_text = address.split('/').next().unwrap_or_default();
    ip_text
        .parse()
        .map_err(|_| Error::new(ErrorKind::Internal, format!("the swarm allocated an invalid address {address:?}")))
}

fn network_not_found_error(network: &str) -> Error {
    Error::not_found(format!("network {network} not found"))
}

/// Waits for the agent to set up the overlay for this lease. It is not enough that the network exists: until the node knows of the lease,
/// the network may be removed with its last container. `encrypted_network` is the network's name, if it is encrypted.
async fn wait_for_overlay(
    net: &Net,
    container: &str,
    network: &str,
    address: Ipv4Addr,
    encrypted_network: Option<&str>,
    retry_timeout: Duration,
) -> Result<()> {
    let id = NetworkId::new(network)?;
    let is_lease_recorded = || net.is_address_leased(&id, address, short_id(container)).map_err(Error::from);
    if let Some(name) = encrypted_network
        && tokio::time::timeout(
            ENCRYPTION_PROBE_DELAY,
            wait_for_network(net, network, retry_timeout, is_lease_recorded),
        )
        .await
        .is_err()
    {
        net.check_encryption_support(name)?;
    }
    wait_for_network(net, network, retry_timeout, is_lease_recorded).await
}

/// Waits until `network` has been created from this host's config-only network `config_network`. Such a network stays on the host even
/// without containers.
async fn wait_for_node_local_network(net: &Net, network: &str, config_network: &str) -> Result<()> {
    let format_remedy =
        || format!("it needs a config-only network on this host (network create --config-only {config_network})");
    net.networks().get(config_network).map_err(|error| Error::from(error).because(format_remedy()))?;
    wait_for_network(net, network, SETUP_RETRY_TIMEOUT, || Ok(net.networks().get(network).is_ok())).await
}

/// Waits for the agent's result for `network`. A setup error is returned once it has lasted for `retry_timeout`.
async fn wait_for_network(
    net: &Net,
    network: &str,
    retry_timeout: Duration,
    is_recorded: impl Fn() -> Result<bool>,
) -> Result<()> {
    let deadline = tokio::time::Instant::now() + NETWORK_READY_TIMEOUT;
    let mut waiting_since = None;
    loop {
        // A network is recorded before it is created, and even if creation fails.
        let (is_network_recorded, now) = (is_recorded()?, tokio::time::Instant::now());
        // Without a status file, the record has to suffice.
        let setup_outcome = net.load_network_outcomes().map_or(Some(None), |mut outcomes| outcomes.remove(network));
        let mut has_timed_out = || now > *waiting_since.get_or_insert(now) + retry_timeout;
        match setup_outcome {
            Some(None) if is_network_recorded => return Ok(()),
            // If this host has no record of the network yet, report its setup error only after the full deadline. The setup may be waiting
            // for the removal of another network, whose tasks are slow to stop.
            Some(Some(reason)) if is_network_recorded && has_timed_out() || now > deadline => {
                return Err(Error::new(ErrorKind::Unavailable, reason));
            }
            _ if now > deadline => {
                let seconds = NETWORK_READY_TIMEOUT.as_secs();
                let message = format!(
                    "the agent did not finish within {seconds} seconds: try again, or run `skep network doctor`"
                );
                return Err(Error::new(ErrorKind::Unavailable, message));
            }
            _ => {}
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

impl Lease {
    fn marker_path(&self, engine: &Engine) -> PathBuf {
        leases_directory(engine).join(format!("{}.{}", self.container, self.network))
    }
}

fn leases_directory(engine: &Engine) -> PathBuf {
    engine.roots().root.join("leases")
}

/// A container's leases: one per swarm network that it is on. A task has none.
pub(super) fn container_leases(record: &ContainerRecord) -> Vec<Lease> {
    endpoint_leases(record, &record.config.endpoints)
}

/// Returns the container's IP address leases, one for each entry of `endpoints` that is on a swarm network. Containers of swarm tasks hold
/// no leases.
pub(crate) fn endpoint_leases(record: &ContainerRecord, endpoints: &[EndpointConfig]) -> Vec<Lease> {
    if record.is_task() {
        return Vec::new();
    }
    let swarm_endpoints = endpoints.iter().filter(|endpoint| is_swarm_endpoint(endpoint));
    swarm_endpoints.map(|endpoint| Lease { container: record.id.clone(), network: endpoint.network.clone() }).collect()
}

/// Whether a task's container is on an overlay because its service is. `network` is a name or an ID prefix.
pub(crate) fn is_attached_by_service(engine: &Engine, record: &ContainerRecord, network: &str) -> bool {
    let is_leased = |endpoint: &EndpointConfig| {
        Lease { container: record.id.clone(), network: endpoint.network.clone() }.marker_path(engine).exists()
    };
    record.is_task() && find_swarm_endpoint(record, network).is_some_and(|endpoint| !is_leased(endpoint))
}

/// Finds a container's endpoint on a swarm network by name or ID prefix. Both are needed because the lease marker left by a killed command
/// names the network as the user typed it.
fn find_swarm_endpoint<'a>(record: &'a ContainerRecord, network: &str) -> Option<&'a EndpointConfig> {
    let is_match = |endpoint: &&EndpointConfig| {
        endpoint.network.starts_with(network) || endpoint.network_name.as_deref() == Some(network)
    };
    record.config.endpoints.iter().filter(|endpoint| is_swarm_endpoint(endpoint)).find(is_match)
}

/// Only endpoints on swarm networks store the network by ID, with its name in a separate field.
fn is_swarm_endpoint(endpoint: &EndpointConfig) -> bool {
    endpoint.overlay || endpoint.network_name.is_some()
}
