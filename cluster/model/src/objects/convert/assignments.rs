//! Protobuf conversions of assignments, for sending to a node and for its persisted state.

use std::sync::Arc;

use skep_cluster_api as api;
use skep_cluster_api::assignment::Item;

use super::super::{
    AssignedNetwork, Assignment, AssignmentKey, Batch, Change, NetworkEndpoint, NetworkService, NetworkTables,
};
use super::proxy::{decode_entry, encode_entry};

mirror! { AssignedNetwork {
    plain: [id name subnet gateway vni ingress internal driver_options lb_address driver config_from ipv6_subnet more_subnets]
}}
mirror! { NetworkEndpoint {
    plain: [network_id address node_id node_addr service_id task_id serving draining names route_ports]
}}
mirror! { NetworkService { plain: [network_id service_id name vip aliases idle_timeout_ns], kind: [balance], many: [ports] } }

impl From<api::WorkerState> for NetworkTables {
    fn from(proto: api::WorkerState) -> Self {
        Self {
            data_path_port: proto.data_path_port,
            keeps_source: proto.keeps_source,
            underlay_mtu: proto.underlay_mtu,
            untranslated: proto.untranslated,
            probes_esp: false,
            networks: proto.networks.into_iter().map(Into::into).collect(),
            endpoints: proto.endpoints.into_iter().map(NetworkEndpoint::from).collect(),
            services: proto.services.into_iter().map(NetworkService::from).collect(),
        }
    }
}

impl From<NetworkTables> for api::WorkerState {
    fn from(tables: NetworkTables) -> Self {
        Self {
            data_path_port: tables.data_path_port,
            keeps_source: tables.keeps_source,
            underlay_mtu: tables.underlay_mtu,
            untranslated: tables.untranslated,
            networks: tables.networks.into_iter().map(Into::into).collect(),
            endpoints: tables.endpoints.iter().map(|endpoint| NetworkEndpoint::clone(endpoint).into()).collect(),
            services: tables.services.iter().map(|service| NetworkService::clone(service).into()).collect(),
        }
    }
}

impl From<Assignment> for api::Assignment {
    fn from(assignment: Assignment) -> Self {
        Self {
            item: Some(match assignment {
                Assignment::Task(task) => {
                    let mut task = Arc::unwrap_or_clone(task);
                    // For a node of any release, `single` means that it has to fence the task.
                    task.spec.single = task.is_single() && !task.is_unfenced();
                    Item::Task(Box::new(task.into()))
                }
                Assignment::Network(network) => Item::Network(Arc::unwrap_or_clone(network).into()),
                Assignment::Endpoint(endpoint) => Item::Endpoint(Arc::unwrap_or_clone(endpoint).into()),
                Assignment::Service(service) => Item::Service(Arc::unwrap_or_clone(service).into()),
                Assignment::Blob(blob) => Item::Blob(Arc::unwrap_or_clone(blob)),
                Assignment::Proxy(entry) => Item::Proxy(encode_entry(&entry)),
            }),
        }
    }
}

/// Returns `None` for an empty assignment, such as a kind added by a newer release.
fn assignment_from_proto(proto: api::Assignment) -> Option<Assignment> {
    Some(match proto.item? {
        Item::Task(task) => Assignment::Task(Arc::new((*task).into())),
        Item::Network(network) => Assignment::Network(Arc::new(network.into())),
        Item::Endpoint(endpoint) => Assignment::Endpoint(Arc::new(endpoint.into())),
        Item::Service(service) => Assignment::Service(Arc::new(service.into())),
        Item::Blob(blob) => Assignment::Blob(Arc::new(blob)),
        Item::Proxy(entry) => Assignment::Proxy(Arc::new(decode_entry(&entry)?)),
    })
}

impl From<Change> for api::AssignmentChange {
    fn from(value: Change) -> Self {
        match value {
            Change::Put(assignment) => Self { remove: false, assignment: Some(assignment.into()) },
            Change::Remove(key) => Self { remove: true, assignment: Some(key_to_proto(key)) },
        }
    }
}

/// Encodes only the key, as sent in a removal.
fn key_to_proto(key: AssignmentKey) -> api::Assignment {
    let assignment_item = match key {
        AssignmentKey::Task(id) => Item::Task(Box::new(api::Task { id: id.into(), ..api::Task::default() })),
        AssignmentKey::Network(id) => {
            Item::Network(api::AssignedNetwork { id: id.into(), ..api::AssignedNetwork::default() })
        }
        AssignmentKey::Endpoint(network_id, address) => {
            let network_id = network_id.into();
            Item::Endpoint(api::NetworkEndpoint { network_id, address, ..api::NetworkEndpoint::default() })
        }
        AssignmentKey::Service(network_id, service_id) => Item::Service(api::NetworkService {
            network_id: network_id.into(),
            service_id: service_id.into(),
            ..api::NetworkService::default()
        }),
        AssignmentKey::Proxy(key) => Item::Proxy(api::ProxyEntry { key, json: Vec::new() }),
        AssignmentKey::Blob(id, version) => {
            Item::Blob(api::AssignedBlob { id: id.into(), version, ..api::AssignedBlob::default() })
        }
    };
    api::Assignment { item: Some(assignment_item) }
}

impl From<Batch> for api::AssignmentsMessage {
    fn from(batch: Batch) -> Self {
        let kind = match batch.complete {
            true => api::AssignmentsKind::Complete,
            false => api::AssignmentsKind::Incremental,
        };
        Self {
            kind: kind.into(),
            applies_to: batch.applies_to,
            results_in: batch.results_in,
            changes: batch.changes.into_iter().map(Into::into).collect(),
        }
    }
}

impl From<api::AssignmentsMessage> for Batch {
    fn from(proto: api::AssignmentsMessage) -> Self {
        let convert_change = |change: api::AssignmentChange| {
            let assignment = match change.assignment? {
                api::Assignment { item: Some(Item::Proxy(entry)) } if change.remove => {
                    return Some(Change::Remove(AssignmentKey::Proxy(entry.key)));
                }
                proto_assignment => assignment_from_proto(proto_assignment)?,
            };
            Some(if change.remove { Change::Remove(assignment.key()) } else { Change::Put(assignment) })
        };
        Self {
            complete: proto.kind() == api::AssignmentsKind::Complete,
            applies_to: proto.applies_to,
            results_in: proto.results_in,
            changes: proto.changes.into_iter().filter_map(convert_change).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::super::{Balance, PortConfig, Task};
    use super::*;

    #[test]
    fn assignment_batch_round_trips_through_protobuf() {
        let network = AssignedNetwork {
            id: "n".into(),
            name: "app".into(),
            subnet: "10.0.1.0/24".into(),
            gateway: "10.0.1.1".into(),
            vni: 4097,
            ingress: true,
            internal: true,
            driver_options: [("mtu".to_owned(), "1400".to_owned())].into(),
            lb_address: "10.0.1.2".into(),
            driver: "macvlan".to_owned(),
            config_from: "settings".to_owned(),
            ipv6_subnet: "fd00::/64".to_owned(),
            more_subnets: vec!["10.0.2.1/24".to_owned()],
        };
        let endpoint = NetworkEndpoint {
            network_id: "n".into(),
            address: "10.0.1.5".into(),
            node_id: "node".into(),
            node_addr: "192.168.0.1".into(),
            service_id: "s".into(),
            task_id: "t".into(),
            serving: true,
            draining: true,
            names: vec!["web.1.t".into()],
            route_ports: [(8080, 80)].into(),
        };
        let service = NetworkService {
            network_id: "n".into(),
            service_id: "s".into(),
            name: "web".into(),
            vip: "10.0.1.3".into(),
            aliases: vec!["w".into()],
            ports: vec![PortConfig { target_port: 80, published_port: 8080, ..PortConfig::default() }],
            balance: Balance::Source,
            idle_timeout_ns: 5,
        };
        let all = [
            Assignment::Task(Arc::new(Task { id: "t".into(), slot: 3, ..Task::default() })),
            Assignment::Network(Arc::new(network)),
            Assignment::Endpoint(Arc::new(endpoint)),
            Assignment::Service(Arc::new(service)),
            Assignment::Proxy(Arc::new(skep_routes::config::Entry::Settings(Default::default()))),
        ];
        let puts = all.iter().cloned().map(Change::Put);
        let removals = all.iter().map(|assignment| Change::Remove(assignment.key()));
        let batch = Batch {
            complete: false,
            applies_to: "1".into(),
            results_in: "2".into(),
            changes: puts.chain(removals).collect(),
        };
        assert_eq!(Batch::from(api::AssignmentsMessage::from(batch.clone())), batch);
        let complete = Batch { complete: true, ..batch };
        assert_eq!(Batch::from(api::AssignmentsMessage::from(complete.clone())), complete);
    }

    #[test]
    fn unknown_assignment_kind_from_newer_release_is_skipped() {
        let change = |remove| api::AssignmentChange { remove, assignment: Some(api::Assignment { item: None }) };
        let changes = vec![change(false), change(true), api::AssignmentChange::default()];
        assert_eq!(Batch::from(api::AssignmentsMessage { changes, ..Default::default() }).changes, []);
    }

    #[test]
    fn size_of_protobuf_change_enums_stays_below_half_of_task_struct() {
        let sizes = [size_of::<api::AssignmentChange>(), size_of::<skep_cluster_api::StoreAction>()];
        assert!(sizes.iter().all(|size| *size < size_of::<api::Task>() / 2), "{sizes:?}");
    }
}
