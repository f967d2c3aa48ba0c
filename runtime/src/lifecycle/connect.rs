//! Connects existing containers to networks and disconnects them, whether they are running or not. Also removes unused networks.
//!
//! The kernel is changed first and the container's stored configuration last, so that repeating the command completes a change that was
//! killed in between.

use skep_net::{DnsPorts, Endpoint, NetworkDefinition, Sandbox, SandboxId};

use crate::error::{Error, Result};
use crate::files;
use crate::launch::Launch;
use crate::lifecycle::network::{JoinedNetworks, effective_endpoints};
use crate::lifecycle::{hosts, shared_files};
use crate::records::config::{ContainerRecord, EndpointConfig, NetworkMode};
use crate::runtime::Runtime;
use crate::streams::control::Request;

impl Runtime {
    /// Removes a local network, unless a container is connected to it or is disconnected only because it is being restarted.
    ///
    /// # Errors
    /// The errors of [`skep_net::Net::remove_network`], or the containers cannot be listed.
    pub fn remove_network(&self, name_or_id: &str) -> Result<NetworkDefinition> {
        let container_ids = self.all_container_ids()?;
        let find_restarting_container = |network: &NetworkDefinition| {
            let is_on_network = |endpoint: &EndpointConfig| self.endpoint_network_id(endpoint) == network.id.as_str();
            container_ids.iter().filter(|id| self.container_paths(id).is_being_restarted()).find_map(|id| {
                match files::load_json::<ContainerRecord>(&self.container_paths(id).config_file()) {
                    Ok(record) => record
                        .filter(|record| record.config.endpoints.iter().any(is_on_network))
                        .map(|record| record.name),
                    // The container's networks are unknown, so keep this one.
                    Err(_) => Some(id.clone()),
                }
            })
        };
        let network = self.net().remove_network_unless_needed(name_or_id, find_restarting_container)?;
        self.journal().network("destroy", &network);
        Ok(network)
    }

    /// Connects a container to another network. A running container is connected by the time this returns.
    ///
    /// # Errors
    /// [`Error::AlreadyConnected`] if the container is running and already on that network, or [`Error::InvalidConfig`] if it has no
    /// network namespace of its own. Also fails if the network cannot be joined. Nothing is changed then.
    pub fn connect_network(&self, name_or_id: &str, mut endpoint: EndpointConfig) -> Result<()> {
        self.record_network_name(&mut endpoint);
        self.modify_network_endpoints(name_or_id, |record, endpoints| {
            self.restore_legacy_links(record, &mut endpoint)?;
            let network = self.endpoint_network_id(&endpoint);
            // Drop the endpoint of a removed network that had the same name, because the container cannot start with it.
            endpoints.retain(|other| {
                other.overlay
                    || other.network_name.is_some()
                    || other.display_name() != endpoint.display_name()
                    || !matches!(self.find_local_network(other), Err(skep_net::Error::NetworkNotFound { .. }))
            });
            if let Some(existing_endpoint) =
                endpoints.iter_mut().find(|other| self.endpoint_network_id(other) == network)
            {
                // As in Docker, connecting a stopped container to a network that it is already on replaces its endpoint settings.
                if self.load_container_state(&record.id)?.is_some_and(|state| !state.status.is_active()) {
                    *existing_endpoint = endpoint;
                    return Ok(());
                }
                let network = endpoint.display_name().to_owned();
                return Err(Error::AlreadyConnected { container: record.name.clone(), network });
            }
            endpoints.push(endpoint);
            Ok(())
        })
    }

    /// Disconnects a container from a network given by name, ID or ID prefix. Returns the endpoint's configuration.
    ///
    /// # Errors
    /// [`Error::NotConnected`] if the container is not on that network. Also fails if the network cannot be left.
    pub fn disconnect_network(&self, name_or_id: &str, network: &str) -> Result<EndpointConfig> {
        let network_id =
            self.endpoint_network_id(&EndpointConfig { network: network.to_owned(), ..EndpointConfig::default() });
        let mut removed_endpoint = None;
        self.modify_network_endpoints(name_or_id, |record, endpoints| {
            let matches_name =
                |endpoint: &EndpointConfig| endpoint.network == network || endpoint.display_name() == network;
            let by_id = endpoints.iter().position(|endpoint| self.endpoint_network_id(endpoint) == network);
            // If the argument is a network's full ID, it must not match another network by name, even if the container is not on the
            // network with that ID.
            let is_network_id = self.net().networks().get(network).is_ok_and(|found| found.id.as_str() == network);
            let find_by_name = || endpoints.iter().position(matches_name).filter(|_| !is_network_id);
            let found = match by_id.or_else(find_by_name) {
                None => self.find_endpoint_by_id_prefix(endpoints, &network_id)?,
                found => found,
            };
            let not_connected_error =
                || Error::NotConnected { container: record.id.clone(), network: network.to_owned() };
            self.save_legacy_links(
                &record.id,
                removed_endpoint.insert(endpoints.remove(found.ok_or_else(not_connected_error)?)),
            )
        })?;
        Ok(removed_endpoint.unwrap_or_default())
    }

    /// Changes a container's address on the network with this ID, if it is connected to that network.
    ///
    /// # Errors
    /// The address cannot be assigned. Nothing is changed then.
    pub fn change_address(&self, name_or_id: &str, network: &str, address: std::net::Ipv4Addr) -> Result<()> {
        self.modify_network_endpoints(name_or_id, |_, endpoints| {
            endpoints.iter_mut().filter(|it| it.network == network).for_each(|it| it.address = Some(address));
            Ok(())
        })
    }

    pub(super) fn modify_network_endpoints(
        &self,
        name_or_id: &str,
        edit_endpoints: impl FnOnce(&ContainerRecord, &mut Vec<EndpointConfig>) -> Result<()>,
    ) -> Result<()> {
        let id = self.resolve(name_or_id)?;
        self.modify_repaired_container(&id, || {
            let (mut record, container_state) =
                self.load_record_and_state(&id)?.ok_or_else(|| Error::NoSuchContainer(id.clone()))?;
            let mut endpoints = match &record.config.network {
                NetworkMode::Endpoints => effective_endpoints(&record.config),
                NetworkMode::None => Vec::new(),
                NetworkMode::Host | NetworkMode::Container(_) => {
                    return Err(Error::InvalidConfig(
                        "container sharing network namespace with another container or host cannot be connected to any \
                         other network"
                            .to_owned(),
                    ));
                }
            };
            if container_state.started_at.is_none() {
                self.prefer_names_to_short_prefixes(&mut endpoints);
            }
            edit_endpoints(&record, &mut endpoints)?;
            // If no network is left, switch to `NetworkMode::None`, so that the container stays disconnected after its next start.
            record.config.network = if endpoints.is_empty() { NetworkMode::None } else { NetworkMode::Endpoints };
            record.config.endpoints = endpoints;
            if container_state.status.is_active() {
                self.apply_network_changes(&record)?;
            }
            files::store_json(&self.container_paths(&id).config_file(), &record)
        })
    }

    /// Applies a running container's recorded networks: interfaces, names and DNS server.
    fn apply_network_changes(&self, record: &ContainerRecord) -> Result<()> {
        let previous_sandbox = self.net().sandbox(&SandboxId::new(&record.id)?)?;
        let joined_networks =
            self.rejoin_networks(record, previous_sandbox.as_ref().is_some_and(|it| !it.ports.is_empty()))?;
        let endpoints_of =
            |sandbox: &Option<Sandbox>| sandbox.as_ref().map_or_else(Vec::new, |it| it.endpoints.clone());
        let (old_endpoints, new_endpoints) = (endpoints_of(&previous_sandbox), endpoints_of(&joined_networks.sandbox));
        let endpoint_difference = |candidates: &[Endpoint], excluded: &[Endpoint]| -> Vec<Endpoint> {
            candidates
                .iter()
                .filter(|endpoint| excluded.iter().all(|other| other.network != endpoint.network))
                .cloned()
                .collect()
        };
        for (action, sandbox, changed_endpoints) in [
            ("connect", &joined_networks.sandbox, endpoint_difference(&new_endpoints, &old_endpoints)),
            ("disconnect", &previous_sandbox, endpoint_difference(&old_endpoints, &new_endpoints)),
        ] {
            if let Some(sandbox) = sandbox {
                self.journal()
                    .record_endpoint_events(action, &Sandbox { endpoints: changed_endpoints, ..sandbox.clone() });
            }
        }
        self.update_hosts_file(record, &joined_networks, &old_endpoints)?;
        self.update_linking_hosts_files(record, &joined_networks);
        self.update_dns_server(record, &joined_networks)
    }

    /// Updates the lines of /etc/hosts that name the container itself; lines that the container added are preserved.
    fn update_hosts_file(
        &self,
        record: &ContainerRecord,
        joined_networks: &JoinedNetworks,
        old_endpoints: &[Endpoint],
    ) -> Result<()> {
        let old_addresses: Vec<_> = old_endpoints.iter().flat_map(Endpoint::addresses).collect();
        let names = hosts::own_host_names(&self.container_hostname(record), record.config.domainname.as_deref());
        let hosts_entries: Vec<_> =
            joined_networks.addresses(&record.config).into_iter().map(|address| (address, names.clone())).collect();
        shared_files::rewrite_text_in_place(&self.container_paths(&record.id).hosts(), |text| {
            hosts::replace_own_entries(text, &old_addresses, &hosts_entries)
        })
    }

    /// Points the container at the embedded DNS server for its networks. Once it has that server, it keeps it.
    fn update_dns_server(&self, record: &ContainerRecord, joined_networks: &JoinedNetworks) -> Result<()> {
        let paths = self.container_paths(&record.id);
        let mut launch_config = Launch::load(&paths)?;
        let has_server = launch_config.dns.is_some();
        if !has_server && !joined_networks.has_dns_network() {
            return Ok(());
        }
        launch_config.dns = Some(joined_networks.dns_settings(self.net(), &record.config));
        launch_config.store(&paths)?;
        let ports: DnsPorts = match self.query_shim(&record.id, &Request::Names) {
            Ok(response) => serde_json::from_slice(&response).map_err(|_| Error::ShimLost(record.id.clone()))?,
            Err(Error::Refused(reason)) => {
                // The container's shim rejected the request to serve DNS. Only warn,
                // since the network change itself has succeeded.
                tracing::warn!(container.id = %record.id, reason, "the network's DNS names will only resolve after \
                         the container is restarted");
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        self.net().redirect_dns(&SandboxId::new(&record.id)?, ports)?;
        if !has_server {
            let path = paths.resolv_conf();
            let generated_resolv_conf =
                launch_config.resolv_conf.unwrap_or_else(|| self.build_resolv_conf(record, false));
            if shared_files::read_bounded_text(&path)? == Some(generated_resolv_conf) {
                std::fs::write(&path, self.build_resolv_conf(record, true))
                    .map_err(Error::file_error("write", &path))?;
            }
        }
        Ok(())
    }
}
