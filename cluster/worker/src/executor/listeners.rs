//! Detects port conflicts between the swarm's published ports and local processes or standalone containers. The local
//! user keeps the port, and the managers are informed.

use std::collections::BTreeSet;

use skep_cluster_model::ListenedPort;
use skep_common::sockets::{is_listened_on, listened_ports};
use skep_net::{HeldPorts, HostPort, NodeIntent, PortProtocol, PublishedPort};

use super::ExecutorState;
use super::network::ingress_host_ports;
use crate::ports::to_api_protocol;

/// A port, regardless of address.
pub(super) type Port = (PortProtocol, u16);

/// Higher ports are ephemeral client ports (`net.ipv4.ip_local_port_range`).
const MAX_SERVER_PORT: u16 = 32767;
/// The highest UDP port on which a bound socket is assumed to be a server. DNS clients may use any higher port as a temporary source port.
const MAX_UDP_SERVER_PORT: u16 = 1023;
/// The number of ports reported is limited because every manager stores them.
const MAX_REPORTED_PORTS: usize = 200;

/// Reserves the routing mesh's ports. A port on which a process listens for remote clients is left to that process and removed from the
/// desired network state, `intent`. A process that listens only on loopback keeps the connections to loopback.
pub(super) fn reserve_mesh_ports(executor: &ExecutorState, intent: &mut NodeIntent) {
    let previous_intent = {
        let mut network_state = executor.lock_networks();
        // If a host process occupied a published port last time, ignore the previous state so that all ports are reserved again. That
        // process may have exited since.
        network_state
            .reserved_intent
            .replace(intent.clone())
            .filter(|_| network_state.listened.is_empty() && !network_state.has_loopback_ports)
    };
    let ports_in_use = reserve_changed_ports(&mut executor.lock_mesh_ports(), intent, previous_intent.as_ref());
    // Find the busy ports that a service publishes on a loopback address. For these, even a host process that listens only on loopback is a
    // conflict, because the service would take all of its traffic.
    let on_loopback = ports_in_use.iter().filter(|(address, ..)| address.is_loopback());
    let on_loopback: BTreeSet<Port> = on_loopback.map(|(_, port, protocol)| (*protocol, *port)).collect();
    let mut ports_in_use: BTreeSet<Port> =
        ports_in_use.into_iter().map(|(_, port, protocol)| (protocol, port)).collect();
    if !ports_in_use.is_empty() {
        let used_by_containers = container_ports(executor);
        ports_in_use.retain(|port| !used_by_containers.contains(port));
    }
    let (conflicting_ports, loopback_only_ports): (BTreeSet<Port>, BTreeSet<Port>) =
        ports_in_use.into_iter().partition(|protocol_and_port @ (protocol, port)| {
            is_listened_on(*port, *protocol, on_loopback.contains(protocol_and_port))
        });
    remove_conflicting_ports(intent, &conflicting_ports);
    executor.lock_networks().has_loopback_ports = !loopback_only_ports.is_empty();
    intent.loopback_ports = loopback_only_ports.into_iter().collect();
    let previous_ports = std::mem::replace(&mut executor.lock_networks().listened, conflicting_ports.clone());
    for (protocol, port) in conflicting_ports.difference(&previous_ports) {
        tracing::warn!(port, %protocol, "a process on this node already listens on a published port; the service is \
                         not reachable there");
    }
}

/// Reserves the routing mesh's ports, and returns those that are already in use. If `intent` differs from `previous_intent` but has the
/// same networks, only the ports of changed services are reserved or released.
fn reserve_changed_ports(
    held_ports: &mut HeldPorts,
    intent: &NodeIntent,
    previous_intent: Option<&NodeIntent>,
) -> Vec<HostPort> {
    let Some(previous_intent) = previous_intent
        .filter(|previous_intent| previous_intent.networks == intent.networks && *previous_intent != intent)
    else {
        let desired_ports = ingress_host_ports(intent, intent.services.iter());
        held_ports.retain(&desired_ports);
        return held_ports.reserve_ports(&desired_ports);
    };
    let (old_entries, new_entries): (Vec<_>, Vec<_>) = intent.services.diff_against(&previous_intent.services).unzip();
    let (old_entries, new_entries) = (
        ingress_host_ports(previous_intent, old_entries.into_iter().flatten()),
        ingress_host_ports(intent, new_entries.into_iter().flatten()),
    );
    let retained_ports: BTreeSet<&HostPort> = new_entries.iter().collect();
    old_entries.iter().filter(|port| !retained_ports.contains(port)).for_each(|port| held_ports.release(port));
    held_ports.reserve_ports(&new_entries)
}

fn remove_conflicting_ports(intent: &mut NodeIntent, conflicting_ports: &BTreeSet<Port>) {
    let is_conflicting = |port: &PublishedPort| conflicting_ports.contains(&(port.protocol, port.published));
    if !conflicting_ports.is_empty() {
        intent.services.change(
            |service_intent| service_intent.ports.iter().any(is_conflicting),
            |service_intent| service_intent.ports.retain(|port| !is_conflicting(port)),
        );
    }
}

/// The ports on which local processes listen for remote clients, as far as the managers need them.
pub(super) fn listening_ports_to_report(executor: &ExecutorState) -> Vec<ListenedPort> {
    let (used_by_containers, standalone_ports) = (container_ports(executor), standalone_container_ports(executor));
    let mut reported_ports = {
        let mut networks = executor.lock_networks();
        networks.of_singles.clone_from(&standalone_ports);
        &networks.listened | &(&networks.displaced & &used_by_containers)
    };
    for protocol in PortProtocol::ALL {
        let max_port = if protocol == PortProtocol::Udp { MAX_UDP_SERVER_PORT } else { MAX_SERVER_PORT };
        let server_ports = listened_ports(protocol).into_iter().take_while(|port| *port <= max_port);
        let host_process_ports = server_ports
            .filter(|port| protocol != PortProtocol::Tcp || !executor.proxy.may_listen_on(*port))
            .filter(|port| {
                !used_by_containers.contains(&(protocol, *port))
                    && !executor.lock_mesh_ports().holds_port(*port, protocol)
            });
        let remaining_capacity = MAX_REPORTED_PORTS.saturating_sub(reported_ports.len());
        reported_ports.extend(host_process_ports.take(remaining_capacity).map(|port| (protocol, port)));
    }
    let remaining_capacity = MAX_REPORTED_PORTS.saturating_sub(reported_ports.len());
    reported_ports.extend(standalone_ports.into_iter().take(remaining_capacity));
    let to_listened_port =
        |(protocol, port): Port| ListenedPort { protocol: to_api_protocol(protocol).into(), port: u32::from(port) };
    reported_ports.into_iter().map(to_listened_port).collect()
}

/// Whether the ports of standalone containers have changed since the last report.
pub(super) fn standalone_ports_changed(executor: &ExecutorState) -> bool {
    let standalone_ports = standalone_container_ports(executor);
    executor.lock_networks().of_singles != standalone_ports
}

/// The externally reachable ports of standalone containers, except ephemeral ones. The managers already know the tasks'
/// ports.
fn standalone_container_ports(executor: &ExecutorState) -> BTreeSet<Port> {
    let mut sandboxes = executor.runtime.net().sandboxes().unwrap_or_default();
    sandboxes.retain(|sandbox| !sandbox.ports.is_empty());
    if !sandboxes.is_empty()
        && let Ok(containers) = executor.lock_task_containers()
    {
        let task_container_ids: BTreeSet<&str> =
            containers.iter().flat_map(|containers| containers.values()).map(String::as_str).collect();
        sandboxes.retain(|sandbox| !task_container_ids.contains(sandbox.id.as_str()));
    }
    // A container's exit is reported before its network is torn down.
    sandboxes.retain(|port_owner| {
        executor.runtime.record(port_owner.id.as_str()).is_ok_and(|(_, state)| state.status.is_active())
    });
    let ports = sandboxes.iter().flat_map(|sandbox| &sandbox.ports);
    let server_ports = ports.filter(|port| !port.host_ip.is_loopback() && port.host_port <= MAX_SERVER_PORT);
    server_ports.map(|port| (port.protocol, port.host_port)).collect()
}

/// Returns the host ports that local containers publish. Conflict detection excludes them, because a socket that merely reserves a
/// container's UDP port looks like a listening process.
fn container_ports(executor: &ExecutorState) -> BTreeSet<Port> {
    let sandboxes = executor.runtime.net().sandboxes().unwrap_or_default();
    sandboxes.iter().flat_map(|sandbox| &sandbox.ports).map(|port| (port.protocol, port.host_port)).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr, TcpListener};

    use skep_net::{Balance, NetworkId, ServiceId, ServiceIntent};

    use super::*;

    fn port(published: u16) -> PublishedPort {
        PublishedPort { host_ip: None, published, target: 80, protocol: PortProtocol::Tcp, masquerade: false }
    }

    fn service(name: &str, ports: Vec<PublishedPort>) -> ServiceIntent {
        ServiceIntent {
            id: ServiceId::new(name).unwrap(),
            name: name.to_owned(),
            aliases: Vec::new(),
            network: NetworkId::new("ingress").unwrap(),
            vip: None,
            balance: Balance::default(),
            idle_seconds: None,
            ports,
        }
    }

    #[test]
    fn port_used_by_host_process_is_not_forwarded_to_service() {
        let mut intent = NodeIntent::new("n", Ipv4Addr::LOCALHOST);
        intent.services.insert(service("web", vec![port(22), port(8080)]));
        remove_conflicting_ports(&mut intent, &[(PortProtocol::Tcp, 22), (PortProtocol::Udp, 8080)].into());
        assert_eq!(intent.services.iter().next().unwrap().ports, [port(8080)]);
    }

    #[test]
    fn port_reservation_binds_only_changed_ports_and_retries_all_if_services_are_unchanged() {
        let listener = TcpListener::bind((Ipv4Addr::new(127, 0, 4, 1), 0)).unwrap();
        let number = listener.local_addr().unwrap().port();
        let address = |last| IpAddr::from([127, 0, 4, last]);
        let at = |last| PublishedPort { host_ip: Some(address(last)), ..port(number) };
        let is_free = |last| TcpListener::bind((address(last), number)).is_ok();
        let (mut held, mut before) = (HeldPorts::default(), NodeIntent::new("n", Ipv4Addr::LOCALHOST));
        before.services.extend([service("a", vec![at(1)]), service("b", vec![at(2), at(3)])]);
        let in_use = [(address(1), number, PortProtocol::Tcp)];
        assert_eq!(reserve_changed_ports(&mut held, &before, None), in_use);

        let mut after = before.clone();
        after.services.extend([service("b", Vec::new()), service("c", vec![at(3), at(4)])]);
        assert_eq!(reserve_changed_ports(&mut held, &after, Some(&before)), []);
        assert_eq!([2, 3, 4].map(is_free), [true, false, false]);
        assert_eq!(reserve_changed_ports(&mut held, &after, Some(&after)), in_use);
    }
}
