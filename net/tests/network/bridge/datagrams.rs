//! Tests of continuous UDP flows while ports are published and containers change networks.

use std::net::{Ipv4Addr, UdpSocket};
use std::time::Duration;

use skep_net::{EndpointIntent, NetworkSpec, PortMapping, PortProtocol, SandboxIntent, in_namespace};

use crate::common::udp::{sender, socket_in, soon_echoes};
use crate::common::{Machine, Outside, container, on_a_host, published};

#[test]
fn a_sender_over_udp_reaches_a_port_published_meanwhile() {
    on_a_host(|| {
        let machine = Machine::new();
        let outside = Outside::new(&machine, "192.0.2.1/24", "192.0.2.9/24");
        machine.net.connect(&container(&machine, 1, "bridge")).unwrap();
        let client = in_namespace(&outside.path, || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap()).unwrap();
        client.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        client.send_to(b"early", (Ipv4Addr::new(192, 0, 2, 1), 9999)).unwrap();
        let mut intent = container(&machine, 2, "bridge");
        let port = PortMapping { protocol: PortProtocol::Udp, ..published(None, Some(9999), 99) };
        intent.ports.push(port);
        let sandbox = machine.net.connect(&intent).unwrap();
        let server =
            in_namespace(&sandbox.namespace, || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 99)).unwrap()).unwrap();
        server.set_read_timeout(Some(Duration::from_millis(500))).unwrap();
        let mut octets = [0; 8];
        // The way to a container that is new may take a moment.
        let received = (0..20).find_map(|_| {
            client.send_to(b"late", (Ipv4Addr::new(192, 0, 2, 1), 9999)).unwrap();
            server.recv_from(&mut octets).ok()
        });
        let (length, peer) = received.expect("what is sent arrives");
        assert_eq!((&octets[..length], peer.ip()), (&b"late"[..], Ipv4Addr::new(192, 0, 2, 9).into()));
        server.send_to(b"answer", peer).unwrap();
        assert_eq!(client.recv(&mut octets).unwrap(), 6);
    });
}

#[test]
fn a_sender_over_udp_follows_a_container_to_its_other_network() {
    on_a_host(|| {
        let machine = Machine::new();
        let outside = Outside::new(&machine, "192.0.2.1/24", "192.0.2.9/24");
        machine.net.networks().create(&NetworkSpec { name: "other".to_owned(), ..NetworkSpec::default() }).unwrap();
        let ports = vec![PortMapping { protocol: PortProtocol::Udp, ..published(None, Some(9999), 99) }];
        let on = |network| SandboxIntent { ports: ports.clone(), ..container(&machine, 1, network) };
        let server = socket_in(&machine.net.connect(&on("bridge")).unwrap().namespace, 99);
        let client = in_namespace(&outside.path, || sender(Ipv4Addr::new(192, 0, 2, 1), 9999)).unwrap();
        assert!(soon_echoes(&client, &server));
        machine.net.connect(&on("other")).unwrap();
        assert!(soon_echoes(&client, &server));
    });
}

#[test]
fn a_sender_over_udp_follows_a_container_to_its_new_way_out() {
    on_a_host(|| {
        let machine = Machine::new();
        let outside = Outside::new(&machine, "192.0.2.1/24", "192.0.2.9/24");
        machine.net.networks().create(&NetworkSpec { name: "other".to_owned(), ..NetworkSpec::default() }).unwrap();
        let ports = vec![PortMapping { protocol: PortProtocol::Udp, ..published(None, Some(9999), 99) }];
        let mut intent = SandboxIntent { ports, ..container(&machine, 1, "bridge") };
        let server = socket_in(&machine.net.connect(&intent).unwrap().namespace, 99);
        let client = in_namespace(&outside.path, || sender(Ipv4Addr::new(192, 0, 2, 1), 9999)).unwrap();
        assert!(soon_echoes(&client, &server));
        let other = container(&machine, 1, "other").endpoints.remove(0);
        intent.endpoints.push(EndpointIntent { gateway_priority: 5, ..other });
        machine.net.connect(&intent).unwrap();
        assert!(soon_echoes(&client, &server));
    });
}

#[test]
fn a_sender_to_any_address_of_the_loopback_reaches_a_port_published_meanwhile() {
    on_a_host(|| {
        let machine = Machine::new();
        machine.net.connect(&container(&machine, 1, "bridge")).unwrap();
        let client = sender(Ipv4Addr::new(127, 0, 1, 1), 9999);
        client.send(b"early").unwrap();
        let ports = vec![PortMapping { protocol: PortProtocol::Udp, ..published(None, Some(9999), 99) }];
        let sandbox = machine.net.connect(&SandboxIntent { ports, ..container(&machine, 2, "bridge") }).unwrap();
        assert!(soon_echoes(&client, &socket_in(&sandbox.namespace, 99)));
    });
}
