//! Allocates host ports for published container ports and detects conflicts.
//!
//! Used by `connect`. Invariant: a host address and port belongs to at most one container. A port that another process
//! listens on is rejected, since DNAT would divert its connections.

pub(crate) mod ipv6_listeners;
pub(crate) mod reservation;
pub(crate) mod userland_proxy;

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use skep_common::PortProtocol;

use crate::error::{Error, Result};
use crate::model::Family;
use crate::model::ids::SandboxId;
use crate::model::intent::{PortMapping, SandboxIntent};
use crate::model::names;
use crate::model::results::{BoundPort, Endpoint, Sandbox};
use crate::state::State;

/// The ports allocated when none is requested: the kernel's ephemeral range.
const EPHEMERAL_PORTS: std::ops::RangeInclusive<u16> = 32768..=60999;

/// The ephemeral ports, from an offset that depends on the container: it gets the same port at its next start, and does
/// not get one that another container has just released.
fn ephemeral_ports_for(id: &SandboxId) -> impl Iterator<Item = u16> + use<> {
    let count = EPHEMERAL_PORTS.len();
    let start_offset = usize::try_from(names::digest_parts(&[id.as_str()])).unwrap_or_default() % count;
    EPHEMERAL_PORTS.cycle().skip(start_offset).take(count)
}

/// The result of `try_allocate` for the first free host port.
fn take_first_free_port<T>(
    mut ports: impl Iterator<Item = u16>,
    protocol: PortProtocol,
    try_allocate: impl Fn(u16) -> Result<T>,
) -> Result<T> {
    let is_final = |result: &Result<T>| !matches!(result, Err(Error::PortAllocated { .. } | Error::PortForeign { .. }));
    ports.find_map(|port| Some(try_allocate(port)).filter(is_final)).unwrap_or(Err(Error::PortsExhausted { protocol }))
}

/// The address of a sandbox at which its published ports are reached from the host.
pub(crate) fn published_ipv4_address(sandbox: &Sandbox) -> Option<Ipv4Addr> {
    let mut bridged_endpoints =
        sandbox.endpoints.iter().filter(|endpoint| endpoint.is_bridged() && endpoint.ipv4().is_some());
    let first_endpoint = bridged_endpoints.clone().next();
    bridged_endpoints.find(|endpoint| endpoint.default_route).or(first_endpoint).map(|endpoint| endpoint.address.addr())
}

/// The IPv6 address at which a sandbox's published ports are reached; not every network has IPv6.
pub(crate) fn published_ipv6_address(endpoints: &[Endpoint]) -> Option<Ipv6Addr> {
    let mut bridged_endpoints =
        endpoints.iter().filter(|endpoint| endpoint.is_bridged()).filter_map(|endpoint| endpoint.ipv6.as_ref());
    let first_endpoint = bridged_endpoints.clone().next();
    bridged_endpoints.find(|endpoint| endpoint.default_route).or(first_endpoint).map(|endpoint| endpoint.address.addr())
}

/// Allocates host ports for a sandbox's mappings, except on addresses for which `is_routed` is true. The sandbox keeps
/// its previous ports.
pub(crate) fn allocate_host_ports(
    state: &State,
    intent: &SandboxIntent,
    mappings: &[PortMapping],
    families: &[Family],
    is_routed: impl Fn(IpAddr) -> bool,
    previous_ports: &[BoundPort],
) -> Result<Vec<BoundPort>> {
    let mut bound_ports: Vec<BoundPort> = Vec::new();
    for mapping in mappings {
        let mut host_ips = host_addresses_for_mapping(intent, mapping, families)?;
        host_ips.retain(|host| !is_routed(*host));
        let matching_ports = previous_ports.iter().filter(|old_port| {
            host_ips.contains(&old_port.host_ip)
                && old_port.container_port == mapping.container_port
                && old_port.protocol == mapping.protocol
                && mapping.host_port.is_none_or(|port| port == old_port.host_port)
                && !bound_ports.contains(old_port)
        });
        let reusable_ports: Vec<&BoundPort> = matching_ports.collect();
        let earlier_ports = bound_ports.clone();
        let allocate_on = |host: IpAddr, port: u16| match reusable_ports
            .iter()
            .find(|old_port| old_port.host_ip == host && old_port.host_port == port)
        {
            Some(bound_port) => Ok(BoundPort::clone(bound_port)),
            None => check_port_available(
                state,
                &intent.id,
                to_bound_port(mapping, host, port),
                &earlier_ports,
                previous_ports,
            ),
        };
        let allocate_on_all_hosts =
            |port: u16| host_ips.iter().map(|host| allocate_on(*host, port)).collect::<Result<Vec<BoundPort>>>();
        let previous_port = reusable_ports.first().map(|bound_port| bound_port.host_port);
        bound_ports.extend(match mapping.host_port {
            Some(port) => allocate_on_all_hosts(port)?,
            None => take_first_free_port(
                previous_port.into_iter().chain(ephemeral_ports_for(&intent.id)),
                mapping.protocol,
                allocate_on_all_hosts,
            )?,
        });
    }
    Ok(bound_ports)
}

/// The host addresses on which a port is published; by default, all addresses of each family that the container has.
fn host_addresses_for_mapping(
    intent: &SandboxIntent,
    mapping: &PortMapping,
    families: &[Family],
) -> Result<Vec<IpAddr>> {
    match mapping.host_ip {
        Some(address) if !families.contains(&Family::from_address(address)) => Err(Error::InvalidIntent {
            subject: format!("container {}", intent.name),
            reason: format!(
                "port {port} cannot be published on {address}: the container has no IPv{family} address; connect it \
                 to a network created with --ipv{family}",
                port = mapping.container_port,
                family = if address.is_ipv6() { 6 } else { 4 },
            ),
        }),
        Some(address) => Ok(vec![address]),
        None => {
            let wildcard_address = |family: &Family| match family {
                Family::Ipv4 => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
                Family::Ipv6 => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
            };
            Ok(families.iter().map(wildcard_address).collect())
        }
    }
}

fn to_bound_port(mapping: &PortMapping, host_ip: IpAddr, host_port: u16) -> BoundPort {
    BoundPort { host_ip, host_port, container_port: mapping.container_port, protocol: mapping.protocol }
}

fn check_port_available(
    state: &State,
    id: &SandboxId,
    requested_port: BoundPort,
    bound_ports: &[BoundPort],
    previous_ports: &[BoundPort],
) -> Result<BoundPort> {
    let (host_ip, port) = (requested_port.host_ip, requested_port.host_port);
    if bound_ports.iter().any(|bound_port| ports_conflict(bound_port, &requested_port)) {
        return Err(Error::PortAllocated { host_ip, port, owner: "this container".to_owned() });
    }
    if let Some(owner) = find_port_owner(state, id, &requested_port) {
        return Err(Error::PortAllocated { host_ip, port, owner });
    }
    // The container's shim still holds its previous ports, and listens on them over IPv6 too.
    let held_by_container = previous_ports
        .iter()
        .any(|old_port| (old_port.host_port, old_port.protocol) == (port, requested_port.protocol));
    if !state.ports_elsewhere && !held_by_container {
        check_port_bindable(&requested_port).map_err(|source| to_port_bind_error(&requested_port, source))?;
    }
    Ok(requested_port)
}

/// Converts a failure to bind a port into an error.
pub(crate) fn to_port_bind_error(requested_port: &BoundPort, source: io::Error) -> Error {
    let BoundPort { host_ip, host_port: port, protocol, .. } = *requested_port;
    match source.kind() {
        io::ErrorKind::AddrNotAvailable => Error::HostAddressMissing { host_ip, source },
        io::ErrorKind::PermissionDenied => Error::PortPrivileged { port, source },
        _ => Error::PortForeign { host_ip, port, protocol, source },
    }
}

/// Chooses the host ports of a rootless container and checks that they are free on the real host, where a proxy listens
/// for the container, and not in the user's network namespace. The container keeps the ports it had.
pub(crate) fn choose_rootless_ports(state: &State, intent: &mut SandboxIntent) -> Result<()> {
    let previous_ports =
        state.sandboxes.get(&intent.id).map(|record| record.sandbox.ports.as_slice()).unwrap_or_default();
    let mut chosen_ports = Vec::new();
    for mapping in &mut intent.ports {
        let PortMapping { host_ip, container_port, protocol, .. } = *mapping;
        if protocol == PortProtocol::Sctp {
            return Err(Error::SctpPublished { port: container_port });
        }
        let is_same_mapping = |old_port: &&BoundPort| {
            (old_port.container_port, old_port.protocol) == (container_port, protocol)
                && host_ip.is_none_or(|address| address == old_port.host_ip)
                && mapping.host_port.is_none_or(|port| port == old_port.host_port)
                && !chosen_ports.contains(&(host_ip, old_port.host_port, protocol))
        };
        let port = match previous_ports.iter().find(is_same_mapping) {
            Some(existing_port) => existing_port.host_port,
            None => {
                let host_ip = host_ip.unwrap_or(Ipv4Addr::UNSPECIFIED.into());
                let is_chosen = |port| {
                    chosen_ports
                        .iter()
                        .any(|(_, number, chosen_protocol)| (*number, *chosen_protocol) == (port, protocol))
                };
                let try_port = |port| -> Result<u16> {
                    check_rootless_port(state, &intent.id, &to_bound_port(mapping, host_ip, port))?;
                    Ok(port)
                };
                match mapping.host_port {
                    Some(port) => try_port(port)?,
                    None => take_first_free_port(
                        ephemeral_ports_for(&intent.id).filter(|port| !is_chosen(*port)),
                        protocol,
                        try_port,
                    )?,
                }
            }
        };
        chosen_ports.push((host_ip, port, protocol));
        mapping.host_port = Some(port);
    }
    Ok(())
}

/// Checks that a port is free on the real host.
fn check_rootless_port(state: &State, id: &SandboxId, requested_port: &BoundPort) -> Result<()> {
    if let Some(owner) = find_port_owner(state, id, requested_port) {
        return Err(Error::PortAllocated { host_ip: requested_port.host_ip, port: requested_port.host_port, owner });
    }
    check_port_bindable(requested_port).map_err(|source| to_port_bind_error(requested_port, source))
}

fn ports_conflict(a: &BoundPort, b: &BoundPort) -> bool {
    let has_wildcard = a.host_ip.is_unspecified() || b.host_ip.is_unspecified();
    let same_address = a.host_ip == b.host_ip || (has_wildcard && a.host_ip.is_ipv4() == b.host_ip.is_ipv4());
    same_address && a.host_port == b.host_port && a.protocol == b.protocol
}

/// The container or routing mesh service that holds the port.
fn find_port_owner(state: &State, id: &SandboxId, requested_port: &BoundPort) -> Option<String> {
    let other_sandboxes = state.sandbox_records().filter(|record| record.intent.id != *id);
    for record in other_sandboxes {
        if record.sandbox.ports.iter().any(|port| ports_conflict(port, requested_port)) {
            return Some(format!("container {}", record.intent.name));
        }
    }
    let services = state.node.iter().flat_map(|node| node.intent.services.iter());
    services
        .filter(|service| {
            service.ports.iter().any(|port| {
                let host_ip = port.host_ip.unwrap_or(Ipv4Addr::UNSPECIFIED.into());
                let (host_port, container_port) = (port.published, port.target);
                ports_conflict(
                    &BoundPort { host_ip, host_port, container_port, protocol: port.protocol },
                    requested_port,
                )
            })
        })
        .map(|service| format!("service {}", service.name))
        .next()
}

/// Checks that a process could listen on the port now.
fn check_port_bindable(requested_port: &BoundPort) -> io::Result<()> {
    let port = (requested_port.host_ip, requested_port.host_port, requested_port.protocol);
    reservation::bind_host_port(port, requested_port.protocol == PortProtocol::Tcp).map(drop)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::net::TcpListener;
    use std::path::PathBuf;
    use std::sync::Arc;

    use super::*;
    use crate::state::SandboxRecord;

    fn container(name: &str, ports: &[(Option<u16>, PortProtocol)]) -> SandboxIntent {
        let mapping = |(host_port, protocol): &(Option<u16>, PortProtocol)| PortMapping {
            host_ip: Some(Ipv4Addr::LOCALHOST.into()),
            host_port: *host_port,
            container_port: 80,
            protocol: *protocol,
        };
        let intent = SandboxIntent::new(SandboxId::new(name).unwrap(), name);
        SandboxIntent { ports: ports.iter().map(mapping).collect(), ..intent }
    }

    #[test]
    fn rootless_host_ports_are_unique_and_stable_per_container() {
        let mut state = State::default();
        let any = (None, PortProtocol::Tcp);
        let mut web = container("web", &[any, any]);
        choose_rootless_ports(&state, &mut web).unwrap();
        let (first, second) = (web.ports[0].host_port.unwrap(), web.ports[1].host_port.unwrap());
        assert_ne!(first, second);

        let bound =
            web.ports.iter().map(|port| to_bound_port(port, Ipv4Addr::LOCALHOST.into(), port.host_port.unwrap()));
        let (id, name, ports) = (web.id.clone(), web.name.clone(), bound.collect());
        let sandbox = Sandbox { id, name, namespace: PathBuf::new(), endpoints: Vec::new(), ports, dns: None };
        state.sandboxes.insert(
            web.id.clone(),
            SandboxRecord {
                version: 1,
                intent: web.clone(),
                sandbox: Arc::new(sandbox),
                closed: false,
                alone: false,
                first: true,
                dns_redirect: crate::state::DnsRedirect::Stateless,
                route_ports: Vec::new(),
            }
            .into(),
        );
        // The port is in use while the container runs. If this bind fails, another process has the port, which serves as well.
        let _listening = TcpListener::bind((Ipv4Addr::LOCALHOST, first));
        let mut restarted = container("web", &[any, any]);
        choose_rootless_ports(&state, &mut restarted).unwrap();
        assert_eq!(restarted.ports, web.ports);

        let refused = |port| choose_rootless_ports(&state, &mut container("other", &[port])).unwrap_err().to_string();
        assert!(refused((Some(second), PortProtocol::Tcp)).contains("already allocated (by container web)"));
        assert!(refused((None, PortProtocol::Sctp)).contains("80/sctp"));
    }
}
