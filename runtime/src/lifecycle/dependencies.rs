//! Start order of containers that depend on each other through shared namespaces or links.

use std::collections::BTreeSet;

use crate::records::config::{ContainerConfig, ContainerRecord, NetworkMode};
use crate::runtime::Runtime;

impl Runtime {
    /// Replaces the names of containers whose namespaces a new container shares with their IDs, because names can be
    /// reused. A container that does not exist yet is reported at start.
    pub(super) fn resolve_namespace_owners(&self, config: &mut ContainerConfig) {
        if let NetworkMode::Container(owner_name) = &mut config.network
            && let Ok(id) = self.resolve(owner_name)
        {
            *owner_name = id;
        }
        for mode in [&mut config.ipc_mode, &mut config.pid_mode] {
            if let Some(id) = mode.strip_prefix("container:").and_then(|owner_name| self.resolve(owner_name).ok()) {
                *mode = format!("container:{id}");
            }
        }
    }
}

/// Sorts containers so that each comes after those whose namespaces it joins or that it links to. A cycle is broken
/// arbitrarily.
pub(super) fn sort_by_dependencies(records: Vec<ContainerRecord>) -> Vec<ContainerRecord> {
    let mut start_order = Vec::with_capacity(records.len());
    let mut visited_indexes = BTreeSet::new();
    (0..records.len())
        .for_each(|index| visit_dependencies_first(index, &records, &mut visited_indexes, &mut start_order));
    let mut records: Vec<_> = records.into_iter().map(Some).collect();
    start_order.into_iter().filter_map(|index| records[index].take()).collect()
}

fn visit_dependencies_first(
    container_index: usize,
    records: &[ContainerRecord],
    visited_indexes: &mut BTreeSet<usize>,
    start_order: &mut Vec<usize>,
) {
    if !visited_indexes.insert(container_index) {
        return;
    }
    for dependency in dependencies_of(&records[container_index]) {
        let by_name = records.iter().position(|other| other.name == dependency);
        if let Some(other) = by_name.or_else(|| records.iter().position(|other| other.id.starts_with(dependency))) {
            visit_dependencies_first(other, records, visited_indexes, start_order);
        }
    }
    start_order.push(container_index);
}

/// The containers that a container refers to, by name or ID.
pub(super) fn dependencies_of(record: &ContainerRecord) -> Vec<&str> {
    let links = record.config.endpoints.iter().flat_map(|endpoint| &endpoint.links);
    namespace_owners(&record.config).chain(links.map(|link| link.container.as_str())).collect()
}

/// The names or IDs of the containers whose namespaces this container shares.
pub(super) fn namespace_owners(config: &ContainerConfig) -> impl Iterator<Item = &str> {
    let network = match &config.network {
        NetworkMode::Container(owner_name) => Some(owner_name.as_str()),
        NetworkMode::Endpoints | NetworkMode::Host | NetworkMode::None => None,
    };
    let ipc_and_pid_owners =
        [&config.ipc_mode, &config.pid_mode].into_iter().filter_map(|mode| mode.strip_prefix("container:"));
    network.into_iter().chain(ipc_and_pid_owners)
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::*;
    use crate::records::config::ResolvedConfig;

    #[test]
    fn containers_are_sorted_after_their_dependencies() {
        let record = |name: &str, network: Option<&str>, ipc: &str| {
            let network = network.map_or(NetworkMode::None, |other| NetworkMode::Container(other.to_owned()));
            let config = ContainerConfig { network, ipc_mode: ipc.to_owned(), ..ContainerConfig::default() };
            ContainerRecord {
                version: 1,
                id: format!("{name}0"),
                name: name.to_owned(),
                created: Timestamp::UNIX_EPOCH,
                image_id: String::new(),
                config,
                resolved: ResolvedConfig::default(),
                mounts: Vec::new(),
            }
        };
        let order = |records: Vec<ContainerRecord>| {
            sort_by_dependencies(records).into_iter().map(|record| record.name).collect::<Vec<_>>()
        };
        let records = vec![
            record("a", Some("c"), "container:b0"),
            record("b", Some("c"), ""),
            record("c", None, "host"),
            record("d", Some("gone"), ""),
        ];
        assert_eq!(order(records), ["c", "b", "a", "d"]);
        let circle = vec![record("a", Some("b"), ""), record("b", Some("a"), "")];
        assert_eq!(order(circle), ["b", "a"]);
        let alike = ContainerRecord { id: "db01".to_owned(), ..record("other", None, "") };
        let ordered = sort_by_dependencies(vec![alike, record("web", Some("db"), ""), record("db", None, "")]);
        assert_eq!(ordered[1].name, "db", "a name comes before the beginning of an id");
    }
}
