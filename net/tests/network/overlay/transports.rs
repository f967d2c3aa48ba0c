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

/// The first packet of an SCTP connection (RFC 9260, sections 3.1 and 3.3.2): not every kernel has SCTP, but all lead it on.
fn opening(from: u16, to: u16) -> Vec<u8> {
    let mut packet = [from.to_be_bytes(), to.to_be_bytes()].concat();
    // No tag yet, and room for the checksum.
    packet.extend([0; 8]);
    packet.extend([1, 0, 0, 20, 0, 0, 0, 7, 0, 0, 0xff, 0xff, 0, 1, 0, 1, 0, 0, 0, 1]);
    let shift = |sum: u32| (sum >> 1) ^ if sum & 1 == 1 { 0x82f6_3b78 } else { 0 };
    let sum = packet.iter().fold(u32::MAX, |sum, octet| (0..8).fold(sum ^ u32::from(*octet), |sum, _| shift(sum)));
    packet[8..12].copy_from_slice(&(!sum).to_le_bytes());
    packet
}

#[test]
fn sctp_is_led_through_the_mesh() {
    on_a_host(|| {
        let (_machine, nodes) = wire();
        let task = TASKS[0];
        apply(&nodes, &[task]);
        let protocol = PortProtocol::Sctp;
        let port = PublishedPort { host_ip: None, published: 9999, target: 99, protocol, masquerade: false };
        let mut wanted = sandbox(task.number, "web", &[(INGRESS, ingress(task.ingress))]);
        wanted.endpoints[0].published = vec![port.clone()];
        let sandbox = nodes[0].run(|net| net.connect(&wanted)).unwrap();
        for node in &nodes {
            let mut wanted = intent(&nodes, node, &[task]);
            wanted.services.change(|it| it.network == network(INGRESS), |it| it.ports = vec![port.clone()]);
            assert!(node.run(|net| net.apply_node(&wanted)).unwrap().failures.is_empty());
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
            // Behind the header of IPv4.
            assert_eq!(packet[20..24], [from.to_be_bytes(), 99_u16.to_be_bytes()].concat());
        }
        leave_quietly(&nodes);
    });
}

#[test]
fn a_sender_over_udp_whose_task_stops_or_is_gone_reaches_another() {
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
        let mut heard_by = || {
            sent += 1;
            sender.send_to(&[sent], (app(2), 99)).unwrap();
            // Those before may come only now, and say nothing of this one.
            let answer = |server: &UdpSocket| -> std::io::Result<()> {
                let mut heard = [0];
                while heard != [sent] {
                    let (_, from) = server.recv_from(&mut heard)?;
                    server.send_to(&heard, from)?;
                }
                Ok(())
            };
            servers.iter().position(|server| answer(server).is_ok())
        };
        let first = (0..20).find_map(|_| heard_by()).unwrap();
        assert_eq!((0..20).find_map(|_| heard_by()), Some(first), "as long as it is there");
        // Nobody has said goodbye, and whoever sends goes on from the same port.
        apply(&nodes, &[TASKS[1 - first]]);
        assert_eq!((0..20).find_map(|_| heard_by()), Some(1 - first));
        let mut stopping = TASKS;
        stopping[1 - first].serving = false;
        apply(&nodes, &stopping);
        assert_eq!((0..20).find_map(|_| heard_by()), Some(first), "before his own task is stopped");
        leave_quietly(&nodes);
    });
}
