//! The mesh and virtual addresses over other transports than TCP.

use std::net::{Ipv4Addr, UdpSocket};
use std::time::Duration;

use skep_net::{PortProtocol, PublishedPort, in_namespace};
use socket2::{Domain, Protocol, Socket, Type};

use super::{
    APP, INGRESS, TASKS, app, apply, connect, ingress, intent, leave_quietly, network, running, sandbox, wire,
};
use crate::common::on_a_host;

const SCTP: i32 = 132;

/// An SCTP INIT packet (RFC 9260, sections 3.1 and 3.3.2). Not every kernel has SCTP sockets, but all forward such packets.
fn opening(from: u16, to: u16) -> Vec<u8> {
    let mut packet = [from.to_be_bytes(), to.to_be_bytes()].concat();
    // A zero verification tag, and a placeholder for the checksum.
    packet.extend([0; 8]);
    packet.extend([1, 0, 0, 20, 0, 0, 0, 7, 0, 0, 0xff, 0xff, 0, 1, 0, 1, 0, 0, 0, 1]);
    let shift = |sum: u32| (sum >> 1) ^ if sum & 1 == 1 { 0x82f6_3b78 } else { 0 };
    let sum = packet.iter().fold(u32::MAX, |sum, octet| (0..8).fold(sum ^ u32::from(*octet), |sum, _| shift(sum)));
    packet[8..12].copy_from_slice(&(!sum).to_le_bytes());
    packet
}

#[test]
fn sctp_is_forwarded_through_the_routing_mesh() {
    on_a_host(|| {
        let (_machine, nodes) = wire();
        let task = TASKS[0];
        apply(&nodes, &[task]);
        let protocol = PortProtocol::Sctp;
        let port = PublishedPort { host_ip: None, published: 9999, target: 99, protocol, masquerade: false };
        let mut desired = sandbox(task.number, "web", &[(INGRESS, ingress(task.ingress))]);
        desired.endpoints[0].published = vec![port.clone()];
        let sandbox = nodes[0].run(|net| net.connect(&desired, &[])).unwrap();
        for node in &nodes {
            let mut desired = intent(&nodes, node, &[task]);
            desired.services.change(|it| it.network == network(INGRESS), |it| it.ports = vec![port.clone()]);
            assert!(node.run(|net| net.apply_node(&desired)).unwrap().failures.is_empty());
        }
        let raw = || UdpSocket::from(Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::from(SCTP))).unwrap());
        let (client, server) = (raw(), in_namespace(&sandbox.namespace, raw).unwrap());
        server.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
        for (node, from) in nodes.iter().zip(40_000..) {
            let mut packet = [0; 64];
            let arrived = (0..10).any(|_| {
                client.send_to(&opening(from, 9999), (node.address, 0)).unwrap();
                server.recv(&mut packet).is_ok()
            });
            assert!(arrived, "by way of {}", node.address);
            // The ports follow the IPv4 header.
            assert_eq!(packet[20..24], [from.to_be_bytes(), 99_u16.to_be_bytes()].concat());
        }
        leave_quietly(&nodes);
    });
}

#[test]
fn udp_flow_moves_to_another_task_when_its_task_stops_or_is_removed() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let client = connect(&nodes[1], 3, &[(APP, app(10))]);
        apply(&nodes, &TASKS);
        let servers = tasks.each_ref().map(|task| {
            let bind = || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 99)).unwrap();
            let server = in_namespace(&task.namespace, bind).unwrap();
            server.set_read_timeout(Some(Duration::from_millis(500))).unwrap();
            server
        });
        let bind = || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
        let sender = in_namespace(&client.namespace, bind).unwrap();
        let mut sent = 0_u8;
        let mut receiver = || {
            sent += 1;
            sender.send_to(&[sent], (app(2), 99)).unwrap();
            // Skip earlier datagrams, which may arrive late.
            let echo = |server: &UdpSocket| -> std::io::Result<()> {
                let mut received = [0];
                while received != [sent] {
                    let (_, from) = server.recv_from(&mut received)?;
                    server.send_to(&received, from)?;
                }
                Ok(())
            };
            servers.iter().position(|server| echo(server).is_ok())
        };
        let first = (0..20).find_map(|_| receiver()).unwrap();
        assert_eq!((0..20).find_map(|_| receiver()), Some(first), "as long as it is there");
        // UDP has no close, so the client keeps sending from the same port.
        apply(&nodes, &[TASKS[1 - first]]);
        assert_eq!((0..20).find_map(|_| receiver()), Some(1 - first));
        let mut stopping = TASKS;
        stopping[1 - first].serving = false;
        apply(&nodes, &stopping);
        assert_eq!((0..20).find_map(|_| receiver()), Some(first), "before his own task is stopped");
        leave_quietly(&nodes);
    });
}
