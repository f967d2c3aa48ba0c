//! Container links (`--link`): aliases for other containers that only the linking container sees.
//!
//! On a network with DNS, the embedded DNS server resolves the aliases. The default bridge has no DNS: there, as in
//! Docker, /etc/hosts entries point to the linked containers, and environment variables give their addresses and their
//! own environment.

use std::net::IpAddr;

use skep_net::{Endpoint, SandboxId};

use crate::error::{Error, Result};
use crate::files;
use crate::lifecycle::network::{JoinedNetworks, effective_endpoints};
use crate::lifecycle::{hosts, shared_files};
use crate::records::config::{ContainerConfig, ContainerRecord, EndpointConfig, Link, NetworkMode};
use crate::runtime::Runtime;

/// A running container that is the target of a link.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LinkedContainer {
    pub(crate) address: IpAddr,
    /// The linked container's names in `/etc/hosts`.
    pub(crate) names: String,
    /// The environment variables that the link adds, each `NAME=value`.
    pub(crate) variables: Vec<String>,
}

impl ContainerRecord {
    /// The container's links on the default bridge. Docker gives their targets a second name, `/CONTAINER/ALIAS`.
    pub(crate) fn legacy_links(&self) -> impl Iterator<Item = &Link> {
        self.config.endpoints.iter().filter(|endpoint| endpoint.network == "bridge").flat_map(|it| &it.links)
    }
}

/// Splits the name of a link, `/CONTAINER/ALIAS` or `CONTAINER/ALIAS`.
fn split_link_name(name: &str) -> Option<(&str, &str)> {
    name.trim_start_matches('/').split_once('/')
}

impl Runtime {
    /// The ID of the container that the name of a link, `CONTAINER/ALIAS`, refers to.
    pub fn link_target(&self, name: &str) -> Option<String> {
        let (container, alias) = split_link_name(name)?;
        let (record, _) = self.record(container).ok()?;
        record.legacy_links().find(|link| link.alias == alias).map(|link| link.container.clone())
    }

    /// Removes the link `CONTAINER/ALIAS`. As in Docker, a running container keeps its variables and its `/etc/hosts`.
    ///
    /// # Errors
    /// [`Error::NoSuchContainer`] if there is no such link; [`Error::InvalidConfig`] for the name of a container.
    pub fn remove_link(&self, name: &str) -> Result<()> {
        let Some((container, alias)) = split_link_name(name) else {
            let message = format!("cannot remove the default name of a container: name a link, as in {name}/ALIAS");
            return Err(Error::InvalidConfig(message));
        };
        self.modify_network_endpoints(container, |record, endpoints| {
            if record.legacy_links().all(|link| link.alias != alias) {
                return Err(Error::NoSuchContainer(name.to_owned()));
            }
            let bridge_endpoints = endpoints.iter_mut().filter(|endpoint| endpoint.network == "bridge");
            bridge_endpoints.for_each(|endpoint| endpoint.links.retain(|link| link.alias != alias));
            Ok(())
        })
    }

    /// Saves the links of a default-bridge endpoint that is being removed: as in Docker, they belong to the container.
    pub(super) fn save_legacy_links(&self, id: &str, endpoint: &EndpointConfig) -> Result<()> {
        let path = self.container_paths(id).saved_links_file();
        match endpoint.network.as_str() {
            "bridge" if endpoint.links.is_empty() => files::remove_file(&path),
            "bridge" => files::store_json(&path, &endpoint.links),
            _ => Ok(()),
        }
    }

    /// Adds the container's links to a new endpoint on the default bridge, unless their targets are gone.
    pub(super) fn restore_legacy_links(&self, record: &ContainerRecord, endpoint: &mut EndpointConfig) -> Result<()> {
        if endpoint.network != "bridge" {
            return Ok(());
        }
        let mut links: Vec<Link> = match record.config.endpoints.iter().find(|other| other.network == "bridge") {
            Some(bridge_endpoint) => bridge_endpoint.links.clone(),
            None => files::load_json(&self.container_paths(&record.id).saved_links_file())?.unwrap_or_default(),
        };
        links.retain(|link| {
            endpoint.links.iter().all(|new_link| new_link.alias != link.alias)
                && !matches!(self.resolve(&link.container), Err(Error::NoSuchContainer(_)))
        });
        endpoint.links.extend(links);
        Ok(())
    }

    /// Rejects default-bridge links to containers that do not exist. Stores the target's ID, so a link survives a
    /// rename.
    pub(crate) fn resolve_links(&self, config: &mut ContainerConfig) -> Result<()> {
        for endpoint in config.endpoints.iter_mut().filter(|endpoint| !endpoint.links.is_empty()) {
            if self.endpoint_has_dns(endpoint)? {
                continue;
            }
            for link in &mut endpoint.links {
                let (link_target, _) = self.load_link_target_record(link)?;
                if link_target.config.network == NetworkMode::Host {
                    return Err(Error::InvalidConfig(
                        "conflicting options: host type networking can't be used with links. This would result in \
                         undefined behavior"
                            .to_owned(),
                    ));
                }
                link.container = link_target.id;
            }
        }
        Ok(())
    }

    fn load_link_target_record(&self, link: &Link) -> Result<(ContainerRecord, crate::records::state::ContainerState)> {
        self.record(&link.container).map_err(|error| match error {
            Error::NoSuchContainer(name) => {
                Error::InvalidConfig(format!("could not get container for {name}: No such container: {name}"))
            }
            other_error => other_error,
        })
    }

    fn endpoint_has_dns(&self, endpoint: &EndpointConfig) -> Result<bool> {
        match self.find_local_network(endpoint) {
            // The network may still be created before the container starts.
            Err(skep_net::Error::NetworkNotFound { .. }) => Ok(true),
            network => Ok(endpoint.overlay || network?.resolves_container_names()),
        }
    }

    /// The targets of a container's links on the default bridge. They must be running.
    pub(crate) fn linked_containers(&self, record: &ContainerRecord) -> Result<Vec<LinkedContainer>> {
        let mut link_targets = Vec::new();
        for endpoint in effective_endpoints(&record.config).iter().filter(|endpoint| !endpoint.links.is_empty()) {
            if self.endpoint_has_dns(endpoint)? {
                continue;
            }
            let network = self.find_local_network(endpoint)?.id;
            for link in &endpoint.links {
                let (link_target, state) = self.load_link_target_record(link)?;
                if !state.status.is_active() {
                    let (link_target, linking_name) = (&link_target.name, &record.name);
                    let message = format!(
                        "Cannot link to a non running container: /{link_target} AS /{linking_name}/{}",
                        link.alias
                    );
                    return Err(Error::InvalidConfig(message));
                }
                let sandbox = self.net().sandbox(&SandboxId::new(&link_target.id)?)?;
                let attachment = sandbox
                    .iter()
                    .flat_map(|sandbox| &sandbox.endpoints)
                    .find(|attachment| attachment.network == network);
                let Some(attachment) = attachment else {
                    let message = format!("container {} not attached to default bridge network", link_target.id);
                    return Err(Error::InvalidConfig(message));
                };
                self.record_reverse_link(&link_target.id, &record.id)?;
                let address = attachment.address.addr().into();
                link_targets.push(LinkedContainer {
                    address,
                    names: self.link_host_names(link, &link_target),
                    variables: link_env_vars(&link.alias, &record.name, address, &link_target),
                });
            }
        }
        Ok(link_targets)
    }

    fn link_host_names(&self, link: &Link, link_target: &ContainerRecord) -> String {
        let mut names = format!("{} {}", link.alias, self.container_hostname(link_target));
        if link.alias != link_target.name {
            names = format!("{names} {}", link_target.name);
        }
        names
    }

    /// Records the reverse link, so that a restarted container can find the containers linked to it.
    fn record_reverse_link(&self, id: &str, linking_id: &str) -> Result<()> {
        let directory = self.container_paths(id).reverse_links_dir();
        files::make_directory(&directory)?;
        let path = directory.join(linking_id);
        std::fs::write(&path, []).map_err(Error::file_error("write", path))
    }

    /// Updates /etc/hosts of the containers linked to this one with its new address. A failure does not prevent the
    /// start.
    pub(crate) fn update_linking_hosts_files(&self, record: &ContainerRecord, joined_networks: &JoinedNetworks) {
        let Ok(entries) = std::fs::read_dir(self.container_paths(&record.id).reverse_links_dir()) else { return };
        let is_default_bridge = |endpoint: &&Endpoint| {
            self.net().networks().get(endpoint.network.as_str()).is_ok_and(|definition| definition.is_predefined())
        };
        let mut endpoints = joined_networks.sandbox.iter().flat_map(|sandbox| &sandbox.endpoints);
        let Some(address) = endpoints.find(is_default_bridge).map(|endpoint| endpoint.address.addr().into()) else {
            return;
        };
        for id in entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok()) {
            if let Err(error) = self.update_link_hosts_entry(&id, record, address) {
                tracing::warn!(container.id = %id, %error, "cannot update the address of a linked container in /etc/hosts");
            }
        }
    }

    fn update_link_hosts_entry(&self, id: &str, record: &ContainerRecord, address: IpAddr) -> Result<()> {
        let Some((linking_container, _)) =
            self.load_record_and_state(id)?.filter(|(_, state)| state.status.is_active())
        else {
            return Ok(());
        };
        let links = linking_container.config.endpoints.iter().flat_map(|endpoint| &endpoint.links);
        let names = links.filter(|link| link.container == record.id).map(|link| self.link_host_names(link, record));
        let update_hosts =
            |text: &str| names.fold(text.to_owned(), |text, names| hosts::replace_link_address(&text, &names, address));
        shared_files::rewrite_text_in_place(&self.container_paths(id).hosts(), update_hosts)
    }
}

/// Docker's environment variables for a linked container: its ports, its name and its own environment.
fn link_env_vars(alias: &str, linking_name: &str, address: IpAddr, link_target: &ContainerRecord) -> Vec<String> {
    let prefix = alias.to_uppercase().replace('-', "_");
    let port_specs = link_target.resolved.exposed_ports.iter();
    let mut ports: Vec<(u16, &str)> = port_specs
        .filter_map(|port| port.split_once('/'))
        .filter_map(|(port, protocol)| Some((port.parse().ok()?, protocol)))
        .collect();
    ports.sort_by_key(|(port, protocol)| (*port, *protocol != "tcp"));
    let port_variable_name =
        |(port, protocol): &(u16, &str)| format!("{prefix}_PORT_{port}_{}", protocol.to_uppercase());
    let port_url = |(port, protocol): &(u16, &str)| format!("{protocol}://{address}:{port}");
    let mut variables: Vec<String> =
        ports.first().map(|first_port| format!("{prefix}_PORT={}", port_url(first_port))).into_iter().collect();
    let mut remaining_ports = ports.as_slice();
    while let Some(first_port) = remaining_ports.first() {
        let length = consecutive_port_count(remaining_ports);
        if let (3.., Some(last_port)) = (length, remaining_ports.get(length - 1)) {
            let (variable_name, end_variable) = (
                port_variable_name(first_port),
                format!("{prefix}_PORT_{}_{}", first_port.0, last_port.1.to_uppercase()),
            );
            variables.extend([
                format!("{variable_name}_START={}", port_url(first_port)),
                format!("{variable_name}_PORT_START={}", first_port.0),
                format!("{end_variable}_END={}", port_url(last_port)),
                format!("{end_variable}_PORT_END={}", last_port.0),
            ]);
        }
        remaining_ports = remaining_ports.get(if length > 2 { length } else { 1 }..).unwrap_or_default();
    }
    for port in &ports {
        let variable_name = port_variable_name(port);
        variables.extend([
            format!("{variable_name}={}", port_url(port)),
            format!("{variable_name}_ADDR={address}"),
            format!("{variable_name}_PORT={}", port.0),
            format!("{variable_name}_PROTO={}", port.1),
        ]);
    }
    variables.push(format!("{prefix}_NAME=/{linking_name}/{alias}"));
    let inherited_vars = link_target
        .resolved
        .env
        .iter()
        .filter(|variable| !variable.starts_with("HOME=") && !variable.starts_with("PATH="));
    variables.extend(inherited_vars.map(|variable| format!("{prefix}_ENV_{variable}")));
    variables
}

/// The length of the leading run of consecutive ports.
fn consecutive_port_count(ports: &[(u16, &str)]) -> usize {
    let Some((first_port, _)) = ports.first() else { return 0 };
    let expected = ports.iter().zip(u32::from(*first_port)..);
    expected.take_while(|((port, _), expected)| u32::from(*port) <= *expected).count()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn variables_for(ports: &[&str]) -> Vec<String> {
        let mut other: ContainerRecord = serde_json::from_value(serde_json::json!({
            "version": 1, "id": "a", "name": "redis", "created": "2026-01-01T00:00:00Z", "image_id": "",
            "config": {}, "resolved": {}, "mounts": [],
        }))
        .unwrap();
        other.resolved.exposed_ports = ports.iter().map(|port| (*port).to_owned()).collect();
        other.resolved.env = vec!["PATH=/bin".to_owned(), "MODE=fast".to_owned()];
        link_env_vars("my-db", "web", IpAddr::from([172, 17, 0, 2]), &other)
    }

    #[test]
    fn link_environment_variables_match_docker() {
        assert_eq!(
            variables_for(&["6379/tcp"]),
            [
                "MY_DB_PORT=tcp://172.17.0.2:6379",
                "MY_DB_PORT_6379_TCP=tcp://172.17.0.2:6379",
                "MY_DB_PORT_6379_TCP_ADDR=172.17.0.2",
                "MY_DB_PORT_6379_TCP_PORT=6379",
                "MY_DB_PORT_6379_TCP_PROTO=tcp",
                "MY_DB_NAME=/web/my-db",
                "MY_DB_ENV_MODE=fast",
            ]
        );
        assert_eq!(variables_for(&[]), ["MY_DB_NAME=/web/my-db", "MY_DB_ENV_MODE=fast"]);
    }

    #[test]
    fn link_variables_include_range_for_three_consecutive_ports() {
        let variables = variables_for(&["82/tcp", "80/tcp", "81/tcp", "90/udp"]);
        assert_eq!(variables[0], "MY_DB_PORT=tcp://172.17.0.2:80");
        for expected in ["PORT_80_TCP_START=tcp://172.17.0.2:80", "PORT_80_TCP_PORT_END=82", "PORT_90_UDP_PROTO=udp"] {
            assert!(variables.contains(&format!("MY_DB_{expected}")), "{expected}: {variables:#?}");
        }
        assert!(!variables_for(&["80/tcp", "81/tcp"]).iter().any(|variable| variable.contains("START")));
    }
}
