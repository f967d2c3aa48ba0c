//! Benchmarks adding or removing a backend, and adding a service, on a node with a given number of services of ten
//! backends each: median netlink messages and time. Needs root; runs in its own network namespace.
#![allow(clippy::disallowed_methods, clippy::print_stdout, reason = "a program of its own")]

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

/// A network and its base address.
struct Overlay {
    id: NetworkId,
    first: u32,
    ingress: bool,
}

impl Overlay {
    fn address(&self, number: u32) -> Ipv4Addr {
        Ipv4Addr::from(self.first + number)
    }

    fn intent(&self) -> Result<OverlayIntent, Box<dyn Error>> {
        Ok(OverlayIntent {
            id: self.id.clone(),
            name: self.id.to_string(),
            subnet: format!("{}/16", self.address(0)).parse()?,
            ipv6_subnet: None,
            gateway: self.address(1),
            more_subnets: Vec::new(),
            vni: 4096 + u32::from(self.ingress),
            ingress: self.ingress,
            keeps_source: self.ingress,
            mtu: None,
            internal: false,
            encrypted: false,
            lb_address: Some(self.address(2)),
        })
    }
}

/// Adds a service on both networks, with a published port, and its backends on another node.
fn add_service(intent: &mut NodeIntent, networks: &[Overlay; 2], service: u32) -> Result<(), Box<dyn Error>> {
    for network in networks {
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
            ports: if network.ingress { vec![port] } else { Vec::new() },
        });
        for backend in 0..BACKENDS {
            intent.endpoints.insert(endpoint(network, service, 4096 + service * BACKENDS + backend)?);
        }
    }
    Ok(())
}

/// An ID with the length of a swarm service ID.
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
        Overlay { id: NetworkId::new("app")?, first: Ipv4Addr::new(10, 1, 0, 0).into(), ingress: false },
        Overlay { id: NetworkId::new("ingress")?, first: Ipv4Addr::new(10, 2, 0, 0).into(), ingress: true },
    ];
    println!("{:>9} {:>22} {:>22} {:>22}", "services", "a backend more", "a backend less", "a service more");
    for services in [10, 100, 1000] {
        let directory = tempfile::tempdir_in("/var/tmp")?;
        let net = Net::open(NetPaths::new(directory.path().join("root"), directory.path().join("run")))?;
        let mut intent = NodeIntent::new("here", NODE);
        intent.networks = networks.iter().map(Overlay::intent).collect::<Result<_, _>>()?;
        (0..services).try_for_each(|service| add_service(&mut intent, &networks, service))?;
        if let Some(failure) = net.apply_node(&intent)?.failures.into_iter().next() {
            return Err(failure.error.into());
        }
        let added = cost(&net, &mut intent, |intent, change| {
            for network in &networks {
                intent.endpoints.insert(endpoint(network, services / 2, 60_000 + change)?);
            }
            Ok(())
        })?;
        let removed = cost(&net, &mut intent, |intent, change| {
            for network in &networks {
                intent.endpoints.remove(&(network.id.clone(), network.address(60_000 + change)));
            }
            Ok(())
        })?;
        let service = cost(&net, &mut intent, |intent, change| add_service(intent, &networks, services + change))?;
        println!("{services:>9} {added:>22} {removed:>22} {service:>22}");
        net.teardown_node()?;
    }
    Ok(())
}

/// Formats the cost of applying the intent after each of several changes.
fn cost(
    net: &Net,
    intent: &mut NodeIntent,
    change: impl Fn(&mut NodeIntent, u32) -> Result<(), Box<dyn Error>>,
) -> Result<String, Box<dyn Error>> {
    let mut costs = Vec::new();
    for number in 0..CHANGES {
        change(intent, number)?;
        let started = Instant::now();
        let report = net.apply_node(intent)?;
        costs.push((started.elapsed(), report.messages));
    }
    costs.sort_unstable();
    let (time, messages) = costs[costs.len() / 2];
    Ok(format!("{messages} messages, {:.1} ms", time.as_secs_f64() * 1000.0))
}
