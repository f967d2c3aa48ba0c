//! Programs and single containers of this machine that have a port which the swarm publishes, or may: they keep it, and the managers
//! know.

use std::collections::BTreeSet;

use skep_cluster::model::ListenedPort;
use skep_common::sockets::{is_listened_on, listened_ports};
use skep_net::{NodeIntent, PortProtocol, PublishedPort};

use super::Machine;
use super::network::mesh_ports;
use crate::ports::api_protocol;

/// A port, at whatever address.
pub(super) type Port = (PortProtocol, u16);

/// Above are the ports of clients, which come and go (`net.ipv4.ip_local_port_range`).
const SERVERS_MAX: u16 = 32767;
/// Over UDP, who asks for names does so from any port above.
const UDP_SERVERS_MAX: u16 = 1023;
/// So many are told, for every manager keeps them.
const TOLD_MAX: usize = 200;

/// Takes the ports of the routing mesh. Where a program listens for others, the port is left to it, and out of the intent.
/// Returns the ports of programs that hear only this machine, and now nobody.
pub(super) fn settle(machine: &Machine, intent: &mut NodeIntent) -> BTreeSet<Port> {
    let wanted = mesh_ports(intent);
    let taken = {
        let mut held = machine.ports();
        held.retain(&wanted);
        held.take(&wanted)
    };
    let mut taken: BTreeSet<Port> = taken.into_iter().map(|(_, port, protocol)| (protocol, port)).collect();
    if !taken.is_empty() {
        let own = of_containers(machine);
        taken.retain(|port| !own.contains(port));
    }
    let (listened, others): (BTreeSet<Port>, BTreeSet<Port>) =
        taken.into_iter().partition(|(protocol, port)| is_listened_on(*port, *protocol));
    leave_out(intent, &listened);
    let known = std::mem::replace(&mut machine.networks().listened, listened.clone());
    for (protocol, port) in listened.difference(&known) {
        tracing::warn!(port, %protocol, "a program of this node listens on a published port, and keeps it: no service is there");
    }
    others
}

fn leave_out(intent: &mut NodeIntent, listened: &BTreeSet<Port>) {
    let is_left = |port: &PublishedPort| listened.contains(&(port.protocol, port.published));
    if !listened.is_empty() {
        intent.services.change(|it| it.ports.iter().any(is_left), |it| it.ports.retain(|port| !is_left(port)));
    }
}

/// Where programs of this machine listen for others, as far as the managers have to know.
pub(super) fn told(machine: &Machine) -> Vec<ListenedPort> {
    let (own, singles) = (of_containers(machine), of_singles(machine));
    let mut told = {
        let mut known = machine.networks();
        known.of_singles.clone_from(&singles);
        &known.listened | &(&known.displaced & &own)
    };
    for (protocol, last) in [(PortProtocol::Tcp, SERVERS_MAX), (PortProtocol::Udp, UDP_SERVERS_MAX)] {
        let lasting = listened_ports(protocol).into_iter().take_while(|port| *port <= last);
        let foreign = lasting.filter(|port| !own.contains(&(protocol, *port)) && !machine.ports().has(*port, protocol));
        let room = TOLD_MAX.saturating_sub(told.len());
        told.extend(foreign.take(room).map(|port| (protocol, port)));
    }
    let room = TOLD_MAX.saturating_sub(told.len());
    told.extend(singles.into_iter().take(room));
    let port = |(protocol, port): Port| ListenedPort { protocol: api_protocol(protocol).into(), port: u32::from(port) };
    told.into_iter().map(port).collect()
}

/// Whether single containers have other ports than the managers were told.
pub(super) fn has_news(machine: &Machine) -> bool {
    let singles = of_singles(machine);
    machine.networks().of_singles != singles
}

/// Ports at which others reach containers that are no tasks, but for those that are given out by chance. Of the tasks' ports the
/// managers know more than this machine.
fn of_singles(machine: &Machine) -> BTreeSet<Port> {
    let mut sandboxes = machine.runtime.net().sandboxes().unwrap_or_default();
    sandboxes.retain(|sandbox| !sandbox.ports.is_empty());
    if !sandboxes.is_empty()
        && let Ok(known) = machine.containers()
    {
        let of_tasks: BTreeSet<&str> = known.iter().flat_map(|known| known.values()).map(String::as_str).collect();
        sandboxes.retain(|sandbox| !of_tasks.contains(sandbox.id.as_str()));
    }
    // Its end is told before its network is gone.
    sandboxes.retain(|it| machine.runtime.record(it.id.as_str()).is_ok_and(|(_, state)| state.status.is_active()));
    let ports = sandboxes.iter().flat_map(|sandbox| &sandbox.ports);
    let lasting = ports.filter(|port| !port.host_ip.is_loopback() && port.host_port <= SERVERS_MAX);
    lasting.map(|port| (port.protocol, port.host_port)).collect()
}

/// Ports that containers of this machine have: of UDP, who holds one looks as if he listened.
fn of_containers(machine: &Machine) -> BTreeSet<Port> {
    let sandboxes = machine.runtime.net().sandboxes().unwrap_or_default();
    sandboxes.iter().flat_map(|sandbox| &sandbox.ports).map(|port| (port.protocol, port.host_port)).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::net::Ipv4Addr;

    use skep_net::{Balance, NetworkId, ServiceId, ServiceIntent};

    use super::*;

    #[test]
    fn a_port_at_which_a_program_listens_leads_to_no_service() {
        let port = |published| PublishedPort {
            host_ip: None,
            published,
            target: 80,
            protocol: PortProtocol::Tcp,
            masquerade: false,
        };
        let mut intent = NodeIntent::new("n", Ipv4Addr::LOCALHOST);
        intent.services.insert(ServiceIntent {
            id: ServiceId::new("web").unwrap(),
            name: "web".to_owned(),
            aliases: Vec::new(),
            network: NetworkId::new("ingress").unwrap(),
            vip: None,
            balance: Balance::default(),
            idle_seconds: None,
            ports: vec![port(22), port(8080)],
        });
        leave_out(&mut intent, &[(PortProtocol::Tcp, 22), (PortProtocol::Udp, 8080)].into());
        assert_eq!(intent.services.iter().next().unwrap().ports, [port(8080)]);
    }
}
