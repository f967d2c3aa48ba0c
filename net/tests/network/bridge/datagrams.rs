//! Tests of continuous UDP flows while ports are published and containers change networks.

use std::net::{Ipv4Addr, UdpSocket};
use std::time::Duration;

use skep_net::{EndpointIntent, NetworkSpec, PortMapping, PortProtocol, SandboxIntent, in_namespace};

use crate::common::udp::{sender, socket_in, soon_echoes};
use crate::common::{Machine, Outside, container, on_a_host, published};

#[test]
fn existing_udp_flow_reaches_newly_published_port() {
    on_a_host(|| {
        let host = Machine::new();
        let outside = Outside::new(&host, "192.0.2.1/24", "192.0.2.9/24");
        host.net.connect(&container(&host, 1, "bridge"), &[]).unwrap();
        let client = in_namespace(&outside.path, || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap()).unwrap();
        client.set_read_timeout(Some(skep_test_support::slow(Duration::from_secs(30)))).unwrap();
        client.send_to(b"early", (Ipv4Addr::new(192, 0, 2, 1), 9999)).unwrap();
        let mut intent = container(&host, 2, "bridge");
        let port = PortMapping { protocol: PortProtocol::Udp, ..published(None, Some(9999), 99) };
        intent.ports.push(port);
        let sandbox = host.net.connect(&intent, &[]).unwrap();
        let server =
            in_namespace(&sandbox.namespace, || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 99)).unwrap()).unwrap();
        server.set_read_timeout(Some(Duration::from_millis(500))).unwrap();
        let mut octets = [0; 8];
        // A new container may take a moment to become reachable.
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
fn udp_flow_follows_container_to_another_network() {
    on_a_host(|| {
        let host = Machine::new();
        let outside = Outside::new(&host, "192.0.2.1/24", "192.0.2.9/24");
        host.net.networks().create(&NetworkSpec { name: "other".to_owned(), ..NetworkSpec::default() }).unwrap();
        let ports = vec![PortMapping { protocol: PortProtocol::Udp, ..published(None, Some(9999), 99) }];
        let intent_on = |network| SandboxIntent { ports: ports.clone(), ..container(&host, 1, network) };
        let server = socket_in(&host.net.connect(&intent_on("bridge"), &[]).unwrap().namespace, 99);
        let client = in_namespace(&outside.path, || sender(Ipv4Addr::new(192, 0, 2, 1), 9999)).unwrap();
        assert!(soon_echoes(&client, &server));
        host.net.connect(&intent_on("other"), &[]).unwrap();
        assert!(soon_echoes(&client, &server));
    });
}

#[test]
fn udp_flow_follows_container_after_default_route_change() {
    on_a_host(|| {
        let host = Machine::new();
        let outside = Outside::new(&host, "192.0.2.1/24", "192.0.2.9/24");
        host.net.networks().create(&NetworkSpec { name: "other".to_owned(), ..NetworkSpec::default() }).unwrap();
        let ports = vec![PortMapping { protocol: PortProtocol::Udp, ..published(None, Some(9999), 99) }];
        let mut intent = SandboxIntent { ports, ..container(&host, 1, "bridge") };
        let server = socket_in(&host.net.connect(&intent, &[]).unwrap().namespace, 99);
        let client = in_namespace(&outside.path, || sender(Ipv4Addr::new(192, 0, 2, 1), 9999)).unwrap();
        assert!(soon_echoes(&client, &server));
        let other = container(&host, 1, "other").endpoints.remove(0);
        intent.endpoints.push(EndpointIntent { gateway_priority: 5, ..other });
        host.net.connect(&intent, &[]).unwrap();
        assert!(soon_echoes(&client, &server));
    });
}

#[test]
fn udp_flow_to_any_loopback_address_reaches_newly_published_port() {
    on_a_host(|| {
        let host = Machine::new();
        host.net.connect(&container(&host, 1, "bridge"), &[]).unwrap();
        let client = sender(Ipv4Addr::new(127, 0, 1, 1), 9999);
        client.send(b"early").unwrap();
        let ports = vec![PortMapping { protocol: PortProtocol::Udp, ..published(None, Some(9999), 99) }];
        let sandbox = host.net.connect(&SandboxIntent { ports, ..container(&host, 2, "bridge") }, &[]).unwrap();
        assert!(soon_echoes(&client, &socket_in(&sandbox.namespace, 99)));
    });
}
