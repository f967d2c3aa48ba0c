//! What it costs a node to learn of a backend more or less, and of a service more, among so many services with ten backends
//! each: netlink messages and time, the medians of some changes. Needs root; keeps to a network namespace of its own.
#![allow(clippy::disallowed_methods, clippy::print_stdout, reason = "a program of its own")]

use std::collections::BTreeSet;
use std::error::Error;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Instant;

use nix::sched::{CloneFlags, unshare};
use skep_net::{
    Balance, Net, NetPaths, NetworkId, NodeIntent, OverlayEndpoint, OverlayIntent, PortProtocol, PublishedPort,
    ServiceId, ServiceIntent,
};

const BACKENDS: u32 = 10;
const CHANGES: u32 = 21;
const NODE: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 1);
const OTHER: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 2);

/// A network, and where it begins.
struct Overlay {
    id: NetworkId,
    first: u32,
}

impl Overlay {
    fn address(&self, number: u32) -> Ipv4Addr {
        Ipv4Addr::from(self.first + number)
    }

    fn intent(&self, ingress: bool) -> Result<OverlayIntent, Box<dyn Error>> {
        Ok(OverlayIntent {
            id: self.id.clone(),
            name: self.id.to_string(),
            subnet: format!("{}/16", self.address(0)).parse()?,
            ipv6_subnet: None,
            gateway: self.address(1),
            more_subnets: Vec::new(),
            vni: 4096 + u32::from(ingress),
            ingress,
            keeps_source: ingress,
            mtu: None,
            internal: false,
            encrypted: false,
            lb_address: Some(self.address(2)),
        })
    }
}

/// So many services on both networks, each with a published port, and its backends on another node.
fn intent(networks: &[Overlay; 2], services: u32) -> Result<NodeIntent, Box<dyn Error>> {
    let mut intent = NodeIntent::new("here", NODE);
    for (network, ingress) in networks.iter().zip([false, true]) {
        intent.networks.push(network.intent(ingress)?);
        for service in 0..services {
            let port = PublishedPort {
                host_ip: None,
                published: u16::try_from(10_000 + service)?,
                target: 80,
                protocol: PortProtocol::Tcp,
                masquerade: false,
            };
            intent.services.insert(ServiceIntent {
                id: service_id(service)?,
                name: format!("service-{service}"),
                aliases: Vec::new(),
                network: network.id.clone(),
                vip: Some(network.address(256 + service)),
                balance: Balance::default(),
                idle_seconds: None,
                ports: if ingress { vec![port] } else { Vec::new() },
            });
            for backend in 0..BACKENDS {
                intent.endpoints.insert(endpoint(network, service, 4096 + service * BACKENDS + backend)?);
            }
        }
    }
    Ok(intent)
}

/// As long as a swarm's.
fn service_id(number: u32) -> Result<ServiceId, skep_net::Error> {
    ServiceId::new(format!("{number:x<25}"))
}

fn endpoint(network: &Overlay, service: u32, number: u32) -> Result<Arc<OverlayEndpoint>, Box<dyn Error>> {
    Ok(Arc::new(OverlayEndpoint {
        network: network.id.clone(),
        address: network.address(number),
        node_address: OTHER,
        service: Some(service_id(service)?),
        serving: true,
        draining: false,
        names: vec![format!("service-{service}.{number}")],
    }))
}

fn main() -> Result<(), Box<dyn Error>> {
    unshare(CloneFlags::CLONE_NEWNET)?;
    let networks = [
        Overlay { id: NetworkId::new("app")?, first: Ipv4Addr::new(10, 1, 0, 0).into() },
        Overlay { id: NetworkId::new("ingress")?, first: Ipv4Addr::new(10, 2, 0, 0).into() },
    ];
    println!("{:>9} {:>22} {:>22} {:>22}", "services", "a backend more", "a backend less", "a service more");
    for services in [10, 100, 1000] {
        let directory = tempfile::tempdir_in("/var/tmp")?;
        let net = Net::open(NetPaths::new(directory.path().join("root"), directory.path().join("run")))?;
        // The services that come later wait here.
        let all = intent(&networks, services + CHANGES)?;
        let ids = (0..services).map(service_id).collect::<Result<BTreeSet<_>, _>>()?;
        let mut intent = all.clone();
        intent.services.retain(|service| ids.contains(&service.id));
        intent.endpoints.retain(|endpoint| endpoint.service.as_ref().is_some_and(|id| ids.contains(id)));
        if let Some(failure) = net.apply_node(&intent)?.failures.into_iter().next() {
            return Err(failure.error.into());
        }
        let more = cost(&net, &mut intent, |intent, change| {
            for network in &networks {
                intent.endpoints.insert(endpoint(network, services / 2, 60_000 + change)?);
            }
            Ok(())
        })?;
        let less = cost(&net, &mut intent, |intent, change| {
            for network in &networks {
                intent.endpoints.remove(&(network.id.clone(), network.address(60_000 + change)));
            }
            Ok(())
        })?;
        let service = cost(&net, &mut intent, |intent, change| {
            let id = service_id(services + change)?;
            intent.services.extend(all.services.iter().filter(|service| service.id == id).cloned());
            intent.endpoints.extend(all.endpoints.iter().filter(|it| it.service.as_ref() == Some(&id)).cloned());
            Ok(())
        })?;
        println!("{services:>9} {more:>22} {less:>22} {service:>22}");
        net.teardown_node()?;
    }
    Ok(())
}

/// What it takes to apply the intent after each of some changes, in words.
fn cost(
    net: &Net,
    intent: &mut NodeIntent,
    change: impl Fn(&mut NodeIntent, u32) -> Result<(), Box<dyn Error>>,
) -> Result<String, Box<dyn Error>> {
    let mut costs = Vec::new();
    for number in 0..CHANGES {
        change(intent, number)?;
        let begun = Instant::now();
        let report = net.apply_node(intent)?;
        costs.push((begun.elapsed(), report.messages));
    }
    costs.sort_unstable();
    let (time, messages) = costs[costs.len() / 2];
    Ok(format!("{messages} messages, {:.1} ms", time.as_secs_f64() * 1000.0))
}
