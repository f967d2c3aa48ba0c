//! Builds and loads the `NodeRecord`. It holds the node's desired overlay network state together with the values chosen on this host:
//! firewall marks, local addresses and the load balancer type (IPVS or nftables).

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::sync::Arc;

use skep_common::files::load;

use crate::error::{Error, Result};
use crate::kernel::ipvs;
use crate::kernel::netlink::route;
use crate::model::intent::{EndpointKey, NodeIntent, OverlayEndpoint, ServiceIntent, ServiceKey};
use crate::model::results::Backend;
use crate::model::{Family, NetnsId};
use crate::model::{ipam, names};
use crate::net::Net;
use crate::reconcile::linux::Linux;
use crate::state::delta_file;
use crate::state::delta_file::{Changes, DeltaWriter, FileStamp};
use crate::state::{self, NodeRecord, State};

/// MTU taken for the underlay when no link holds the data-path address, in octets.
const DEFAULT_UNDERLAY_MTU: u32 = 1500;

/// A service with its firewall mark.
type MarkedService = (Arc<ServiceIntent>, u32);

/// The file that stores the `NodeRecord`. Changes to endpoints and services are written as deltas.
pub(super) type RecordFile = DeltaWriter<EndpointKey, Arc<OverlayEndpoint>, ServiceKey, MarkedService>;

/// Changes to the endpoints and services of the `NodeRecord`.
pub(super) type RecordChanges = Changes<EndpointKey, Arc<OverlayEndpoint>, ServiceKey, MarkedService>;

impl Net {
    /// Loads the node's stored overlay state, without the endpoints and services of networks that it does not list. Returns `None` outside
    /// of a swarm. The process that wrote the state uses its cached copy.
    ///
    /// # Errors
    /// The node's record cannot be read.
    pub(crate) fn load_node_record(&self) -> Result<Option<Arc<NodeRecord>>> {
        let path = self.paths.node_intent_file();
        if let Some(applied_state) =
            self.lock_applied_state().as_ref().filter(|applied_state| applied_state.file.is_file_unchanged(&path))
        {
            return Ok(Some(Arc::clone(&applied_state.record)));
        }
        let Some(file_stamp) = FileStamp::from_path(&path) else { return Ok(None) };
        let Some(mut record) = load::<NodeRecord>(&path)? else { return Ok(None) };
        apply_record_delta(&mut record, delta_file::read_delta(&path, Some(file_stamp))?);
        Ok(Some(Arc::new(record)))
    }

    /// Which load balancer this node uses: the one that was chosen, or else IPVS if the kernel has it.
    pub fn load_balancer(&self) -> Backend {
        let current_backend = self.node_without_members().ok().flatten().map(|record| record.backend);
        self.select_balancer(current_backend)
    }

    /// Chooses between IPVS and nftables for load balancing. The one in use stays unless another is configured, because switching drops all
    /// connections.
    fn select_balancer(&self, current_backend: Option<Backend>) -> Backend {
        let detect_backend = || if ipvs::is_usable() { Backend::Ipvs } else { Backend::Nftables };
        self.chosen_balancer.or(current_backend).unwrap_or_else(detect_backend)
    }

    /// Builds the `NodeRecord` for a desired network state, keeping the local choices (marks, addresses, balancer) made in
    /// `previous_record`.
    pub(super) fn build_node_record(
        &self,
        state: &State,
        previous_record: Option<&NodeRecord>,
        intent: NodeIntent,
        linux: &mut Linux,
    ) -> Result<NodeRecord> {
        let (mut underlay_mtu, is_local) = underlay_link_mtu(linux, intent.data_path_address)?;
        let mut tunnel_address = if is_local { intent.data_path_address } else { Ipv4Addr::UNSPECIFIED };
        // Do not recreate every tunnel when the address disappears briefly, for example during a lease renewal.
        if let Some(previous) =
            previous_record.filter(|previous| !is_local && previous.tunnel_address == intent.data_path_address)
        {
            (tunnel_address, underlay_mtu) = (previous.tunnel_address, previous.underlay_mtu);
        }
        // If there is no route at the moment, keep the previous IPsec source address.
        let ipsec_source = || find_ipsec_source_address(&intent).or_else(|| previous_record?.inner_address);
        let inner_address = if tunnel_address.is_unspecified() { ipsec_source() } else { None };
        let ingress_network = intent.networks.iter().find(|network| network.ingress && network.lb_address.is_some());
        let current_address = previous_record.and_then(|node_record| node_record.ingress_gateway_address);
        Ok(NodeRecord {
            version: state::VERSION,
            marks: state::assign_service_marks(previous_record, &intent.services),
            tunnel_address,
            inner_address,
            underlay_mtu,
            ingress_gateway_address: match ingress_network {
                Some(_) => Some(current_address.map_or_else(|| allocate_mesh_address(state), Ok)?),
                None => None,
            },
            backend: self.select_balancer(previous_record.map(|node_record| node_record.backend)),
            mesh_entries: ingress_balancer_addresses(&intent),
            intent,
        })
    }
}

/// The host's source address towards the nodes on encrypted overlays. Connecting a datagram socket sends nothing.
fn find_ipsec_source_address(intent: &NodeIntent) -> Option<Ipv4Addr> {
    let ipsec_peer = intent.sealed.as_ref()?.first()?;
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
    socket.connect((ipsec_peer.node, intent.data_path_port)).ok()?;
    match socket.local_addr().ok()?.ip() {
        IpAddr::V4(address) => Some(address),
        IpAddr::V6(_) => None,
    }
}

/// Applies the changes made since the record was written.
fn apply_record_delta(record: &mut NodeRecord, changes: RecordChanges) {
    let NodeRecord { intent, marks: firewall_marks, .. } = record;
    for (entry_key, endpoint) in changes.entries {
        intent.endpoints.remove(&entry_key);
        intent.endpoints.extend(endpoint);
    }
    for (entry_key, service_and_mark) in changes.others {
        if let Some(service) = intent.services.remove(&entry_key) {
            firewall_marks.remove(&state::mark_key(&service));
        }
        if let Some((service, mark)) = service_and_mark {
            firewall_marks.insert(state::mark_key(&service), mark);
            intent.services.insert(service);
        }
    }
}

/// The addresses of all nodes' balancers through which mesh clients arrive.
fn ingress_balancer_addresses(intent: &NodeIntent) -> Vec<Ipv4Addr> {
    let Some(ingress) = intent.networks.iter().find(|network| network.ingress) else { return Vec::new() };
    let balancer_endpoints =
        intent.endpoints.for_service(&ingress.id, None).filter(|endpoint| endpoint.names.is_empty());
    let addresses: BTreeSet<Ipv4Addr> =
        ingress.lb_address.into_iter().chain(balancer_endpoints.map(|other| other.address)).collect();
    addresses.into_iter().collect()
}

/// The mesh's address on the gateway bridge.
fn allocate_mesh_address(state: &State) -> Result<Ipv4Addr> {
    let missing_bridge_error = || Error::NetworkNotFound { name: names::GATEWAY_BRIDGE.to_owned() };
    let bridge = state.gateway_bridge().ok_or_else(missing_bridge_error)?;
    let subnet = bridge.subnet.ok_or_else(missing_bridge_error)?;
    let free_address = ipam::lowest_free_address(&subnet, bridge.ip_range.as_ref(), &state.used_addresses(bridge));
    free_address.ok_or_else(|| Error::SubnetExhausted { network: bridge.name.clone(), subnet: subnet.into() })
}

/// Returns the MTU of the link that has `address`, and whether any link has it. If none does, or the link is the loopback, the MTU is the
/// smallest among the links with a default route, over which the packets will leave.
pub(crate) fn underlay_link_mtu(kernel_handle: &mut Linux, address: Ipv4Addr) -> Result<(u32, bool)> {
    let observe_error = |source| Error::Observe { what: "links", place: NetnsId::Host.to_string(), source };
    let socket = kernel_handle.route_socket(&NetnsId::Host)?;
    let mtu_of = |index| route::link_by_index(socket, index).ok().flatten().map(|link| link.mtu).filter(|mtu| *mtu > 0);
    let addresses = route::list_link_addresses(socket, Family::Ipv4).map_err(observe_error)?;
    let link_index =
        addresses.iter().find(|(_, assigned_address)| assigned_address.addr() == address).map(|(index, _)| *index);
    if let Some(mtu) = link_index.and_then(mtu_of).filter(|mtu| *mtu <= MTU_MAX) {
        return Ok((mtu, true));
    }
    let routes = route::list_main_table_routes(socket, Family::Ipv4).map_err(observe_error)?;
    let default_routes = routes.iter().filter(|route| route.destination.prefix_len() == 0);
    Ok((
        default_routes.filter_map(|route| mtu_of(route.link)).min().unwrap_or(DEFAULT_UNDERLAY_MTU).min(MTU_MAX),
        link_index.is_some(),
    ))
}

/// The largest MTU that an Ethernet link can have, in octets. The loopback's MTU is larger.
const MTU_MAX: u32 = 65_535;

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::files::NetPaths;

    #[test]
    fn rebuilding_node_network_record_preserves_ipvs_or_nftables_choice_and_local_ip() {
        let directory = tempfile::tempdir().unwrap();
        let net = Net::open(NetPaths::new(directory.path().join("root"), directory.path().join("run"))).unwrap();
        let after = |before: Option<&NodeRecord>| {
            let intent = NodeIntent::new("node", Ipv4Addr::new(203, 0, 113, 77));
            net.build_node_record(&State::default(), before, intent, &mut Linux::new(net.paths())).unwrap()
        };
        for backend in [Backend::Ipvs, Backend::Nftables] {
            let before = NodeRecord { backend, inner_address: Some(Ipv4Addr::new(10, 0, 0, 1)), ..after(None) };
            assert_eq!(after(Some(&before)), before);
        }
    }
}
