//! Builds the DNS records of each network: the content of its record file.

use std::net::Ipv4Addr;

use ipnet::{IpNet, Ipv6Net};

use super::EndpointIndex;
use crate::dns::records::RecordFile;
use crate::model::ids::NetworkId;
use crate::model::intent::OverlayIntent;
use crate::model::ipv6;
use crate::model::network::NetworkDefinition;
use crate::model::results::Endpoint;
use crate::model::services::Services;
use crate::state::State;

/// Containers of a user-defined bridge network by their names and aliases.
pub(crate) fn bridge_records(state: &State, network: &NetworkDefinition) -> RecordFile {
    let mut file = RecordFile::new(&network.name);
    if !network.resolves_container_names() {
        return file;
    }
    file.subnets = authoritative_subnets(network);
    add_container_records(&mut file, state, |endpoint| endpoint.network == network.id);
    file
}

/// Records of this host's standalone containers on an overlay, if any. Only the managers decide whether a task is
/// resolvable.
pub(crate) fn standalone_container_records(state: &State, network: &NetworkId) -> Option<RecordFile> {
    let node = state.node.as_ref()?;
    let mut file = RecordFile::new(&node.overlay_network(network)?.name);
    // A standalone container may be missing from the node's desired network state, whereas a task is in it before it starts.
    let is_standalone = |endpoint: &Endpoint| {
        node.intent
            .endpoint(network, endpoint.address.addr())
            .is_none_or(|overlay_endpoint| overlay_endpoint.service.is_none())
    };
    add_container_records(&mut file, state, |endpoint| endpoint.network == *network && is_standalone(endpoint));
    (!file.records.is_empty()).then_some(file)
}

fn add_container_records(file: &mut RecordFile, state: &State, should_include: impl Fn(&Endpoint) -> bool) {
    for record in state.sandbox_records() {
        for endpoint in record.sandbox.endpoints.iter().filter(|endpoint| should_include(endpoint)) {
            let dns_names = || std::iter::once(&record.intent.name).chain(&endpoint.aliases);
            endpoint.addresses().for_each(|address| file.add_name_and_aliases(dns_names(), address));
        }
    }
}

/// The subnets of a network for which this host is authoritative. With macvlan or ipvlan, other servers may know an
/// address.
pub(crate) fn authoritative_subnets(network: &NetworkDefinition) -> Vec<IpNet> {
    let ipv6 = network.ipv6.as_ref().and_then(|pool| pool.subnet).map(IpNet::from);
    let subnets = network.subnet.map(IpNet::from).into_iter().chain(ipv6);
    subnets.filter(|_| network.parent.is_none()).collect()
}

/// DNS records of an overlay's services and tasks. The ingress network has none: it is not for traffic between
/// containers.
pub(crate) fn overlay_records(
    endpoint_index: &EndpointIndex<'_>,
    network: &OverlayIntent,
    ipv6_subnet: Option<Ipv6Net>,
) -> RecordFile {
    let mut file = RecordFile::new(&network.name);
    file.subnets =
        network.subnets().map(|(subnet, _)| IpNet::from(subnet)).chain(ipv6_subnet.map(IpNet::from)).collect();
    file.has_services = true;
    if network.ingress {
        return file;
    }
    let add_records = |file: &mut RecordFile, names: &[String], address: Ipv4Addr| {
        file.add_name_and_aliases(names, address);
        if let Some(subnet) = ipv6_subnet {
            file.add_name_and_aliases(names, ipv6::embed_ipv4(subnet, address));
        }
    };
    for endpoint in endpoint_index.endpoints(&network.id).iter().filter(|endpoint| endpoint.serving) {
        add_records(&mut file, &endpoint.names, endpoint.address);
    }
    for service in endpoint_index.services(&network.id) {
        let names: Vec<String> = std::iter::once(&service.name).chain(&service.aliases).cloned().collect();
        let task_names: Vec<String> = names.iter().map(|name| format!("tasks.{name}")).collect();
        names.iter().chain(&task_names).for_each(|name| file.add_name_without_address(name));
        for task in endpoint_index.tasks(service).iter().filter(|task| task.serving) {
            task_names.chunks(1).for_each(|name| add_records(&mut file, name, task.address));
            if service.vip.is_none() {
                add_records(&mut file, &names, task.address);
            }
        }
        service.vip.into_iter().for_each(|vip| add_records(&mut file, &names, vip));
    }
    file
}

/// Whether a name belongs to a service on the network, even if it currently resolves to no address.
pub(crate) fn is_service_name(services: &Services, network: &NetworkId, name: &str) -> bool {
    let is_service = |name: &str| services.has_name(network, name);
    is_service(name) || name.strip_prefix("tasks.").is_some_and(is_service)
}
