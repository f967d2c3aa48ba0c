//! Tests of idle connections: they survive changes of their service, or expire by its idle timeout.

use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use skep_net::{Backend, Balance, PortProtocol, PublishedPort, ServiceIntent, in_namespace};
use socket2::{Domain, Protocol, Socket, Type};

use super::{APP, TASKS, app, apply, connect, half_each, intent, leave_quietly, running, serve, spread};
use crate::common::{ask, ask_in, ask_patiently, inside, on_a_host};

#[test]
fn idle_connections_of_a_service_have_its_time_out() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let client = connect(&nodes[1], 3, &[(APP, app(10))]);
        let _servers = serve(&tasks);
        let rules = || {
            let sandboxes = ["ingress_sbox", "lb_app000000"].map(|name| nodes[0].net.paths().namespace_file(name));
            sandboxes.map(|sandbox| inside(&sandbox, "nft", &["list", "table", "ip", "skep"]))
        };
        for seconds in [600, 90] {
            for node in &nodes {
                let mut wanted = intent(&nodes, node, &TASKS);
                wanted.services.change(|_| true, |service| service.idle_seconds = Some(seconds));
                let report = node.run(|net| net.apply_node(&wanted)).unwrap();
                assert!(report.failures.is_empty(), "{report:?}");
                assert_eq!(node.run(|net| net.apply_node(&wanted)).unwrap().operations, 0);
            }
            for rules in rules() {
                assert!(rules.contains(&format!("ct timeout set \"idle-tcp-{seconds}\"")), "{rules}");
                assert!(rules.contains(&format!("unreplied : {seconds}, replied : {seconds}")), "{rules}");
                assert_eq!(rules.matches("ct timeout idle-").count(), 2, "{rules}");
            }
            ask_patiently(Some(&client.namespace), app(2), 80);
            assert_eq!(spread(6, || ask_in(&client.namespace, app(2), 80).unwrap()), half_each(6));
            for node in &nodes {
                ask_patiently(None, node.address, 8080);
                assert_eq!(spread(6, || ask(node.address, 8080).unwrap()), half_each(6));
            }
        }
        apply(&nodes, &TASKS);
        assert!(rules().iter().all(|rules| !rules.contains("timeout")));
        leave_quietly(&nodes);
    });
}

#[test]
fn a_balancer_keeps_a_port_for_as_long_as_its_task_does() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let client = connect(&nodes[1], 3, &[(APP, app(10))]);
        let (_servers, balancer) = (serve(&tasks), nodes[1].net.paths().namespace_file("lb_app000000"));
        let is_kept = |_| {
            ask_patiently(Some(&client.namespace), app(2), 80);
            let ended = inside(&balancer, "conntrack", &["-L", "-p", "tcp", "--state", "TIME_WAIT"]);
            let mut left = ended.lines().filter_map(|line| line.split_whitespace().nth(2)?.parse::<u32>().ok());
            left.any(|seconds| seconds >= 60)
        };
        assert!((0..20).any(is_kept));
        leave_quietly(&nodes);
    });
}

/// None of these changes replaces a task, and each has another part of the kernel choose backends where there is IPVS.
#[test]
fn connections_outlast_a_change_of_how_their_service_is_balanced() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let client = connect(&nodes[1], 3, &[(APP, app(10))]);
        let listen = || TcpListener::bind((Ipv4Addr::UNSPECIFIED, 80)).unwrap();
        let listener = in_namespace(&tasks[0].namespace, listen).unwrap();
        let over_udp = |service: &mut ServiceIntent| {
            let port = service.ports.first().map(|port| PublishedPort { protocol: PortProtocol::Udp, ..port.clone() });
            service.ports.extend(port);
        };
        let changes: [fn(&mut ServiceIntent); 5] =
            [|_| (), over_udp, |it| it.balance = Balance::Source, |it| it.idle_seconds = Some(600), |_| ()];
        let mut open = Vec::new();
        for (number, change) in changes.into_iter().enumerate() {
            for node in &nodes {
                let mut wanted = intent(&nodes, node, &TASKS[..1]);
                wanted.services.change(|_| true, change);
                assert!(node.run(|net| net.apply_node(&wanted)).unwrap().failures.is_empty());
            }
            let inner = in_namespace(&client.namespace, || TcpStream::connect((app(2), 80)).unwrap()).unwrap();
            open.push((inner, listener.accept().unwrap().0));
            for node in &nodes {
                open.push((TcpStream::connect((node.address, 8080)).unwrap(), listener.accept().unwrap().0));
            }
            for (mut from, mut to) in open.iter().flat_map(|(client, server)| [(client, server), (server, client)]) {
                to.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
                let passed = from.write_all(b"?").and_then(|()| to.read_exact(&mut [0]));
                assert!(passed.is_ok(), "after change {number}, {from:?}: {passed:?}");
            }
        }
        leave_quietly(&nodes);
    });
}

/// A client's segment far beyond the window, made of the packet that accepted his connection.
fn stray_segment(accepted: &[u8]) -> Vec<u8> {
    let (addresses, tcp) = (&accepted[12..20], &accepted[20..]);
    let number = |at: usize| u32::from_be_bytes(tcp[at..at + 4].try_into().unwrap());
    let mut segment = [&tcp[2..4], &tcp[..2]].concat();
    segment.extend(number(8).wrapping_add(1 << 28).to_be_bytes());
    segment.extend(number(4).wrapping_add(1).to_be_bytes());
    // The header's length, ACK, a window, room for the checksum, nothing urgent, and data.
    segment.extend([0x50_u8, 0x10, 1, 0, 0, 0, 0, 0, b'!', b'!']);
    let summed = [addresses, [0, 6, 0, 22].as_slice(), segment.as_slice()].concat();
    let sum: u32 = summed.chunks(2).map(|pair| u32::from(u16::from_be_bytes([pair[0], pair[1]]))).sum();
    segment[16..18].copy_from_slice(&(!u16::try_from(sum % 0xffff).unwrap()).to_be_bytes());
    segment
}

#[test]
fn a_connection_outlasts_a_segment_outside_of_its_window() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let client = connect(&nodes[1], 3, &[(APP, app(10))]);
        apply(&nodes, &TASKS[..1]);
        let listen = || TcpListener::bind((Ipv4Addr::UNSPECIFIED, 80)).unwrap();
        let listener = in_namespace(&tasks[0].namespace, listen).unwrap();
        let raw = || UdpSocket::from(Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::TCP)).unwrap());
        let outside = std::path::Path::new("/proc/thread-self/ns/net");
        let published = nodes.each_ref().map(|node| (outside, node.address, 8080));
        for (place, address, port) in [(client.namespace.as_path(), app(2), 80_u16), published[0], published[1]] {
            let raw = in_namespace(place, raw).unwrap();
            raw.connect((address, 0)).unwrap();
            let stream = in_namespace(place, || TcpStream::connect((address, port)).unwrap()).unwrap();
            let (server, mut accepted) = (listener.accept().unwrap().0, [0_u8; 128]);
            let length = raw.recv(&mut accepted).unwrap();
            raw.send_to(&stray_segment(&accepted[..length]), (address, 0)).unwrap();
            for (mut from, mut to) in [(&stream, &server), (&server, &stream)] {
                to.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
                from.write_all(b"?").and_then(|()| to.read_exact(&mut [0])).unwrap();
            }
        }
        leave_quietly(&nodes);
    });
}

#[test]
fn clients_of_the_mesh_are_refused_by_a_node_that_has_left() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        apply(&nodes, &TASKS[..1]);
        // As a single container's rules would, these keep the kernel translating.
        let others =
            "add table ip others { chain out { type nat hook postrouting priority 100; oifname vpn masquerade; }; }";
        inside(&nodes[1].path, "nft", &[others]);
        let listen = || TcpListener::bind((Ipv4Addr::UNSPECIFIED, 80)).unwrap();
        let _listener = in_namespace(&tasks[0].namespace, listen).unwrap();
        let mut stream = TcpStream::connect((nodes[1].address, 8080)).unwrap();
        leave_quietly(&nodes);
        stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        let asked = stream.write_all(b"?").and_then(|()| stream.read_exact(&mut [0]));
        assert_eq!(asked.unwrap_err().kind(), ErrorKind::ConnectionReset);
    });
}

#[test]
fn the_task_with_the_fewest_connections_gets_the_next_where_there_is_ipvs() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let client = connect(&nodes[1], 3, &[(APP, app(10))]);
        let _servers = serve(&tasks);
        let balance_over = |count: usize| {
            let mut wanted = intent(&nodes, &nodes[1], &TASKS[..count]);
            wanted.services.change(|_| true, |service| service.balance = Balance::LeastConnections);
            assert!(nodes[1].run(|net| net.apply_node(&wanted)).unwrap().failures.is_empty());
        };
        balance_over(1);
        ask_patiently(Some(&client.namespace), app(2), 80);
        let listener =
            in_namespace(&tasks[0].namespace, || TcpListener::bind((Ipv4Addr::UNSPECIFIED, 7000)).unwrap()).unwrap();
        let open = || in_namespace(&client.namespace, || TcpStream::connect((app(2), 7000)).unwrap()).unwrap();
        // More than are made below, however long those still count.
        let _held = [(); 6].map(|()| (open(), listener.accept().unwrap()));
        balance_over(2);
        let answers = spread(4, || ask_in(&client.namespace, app(2), 80).unwrap());
        match nodes[1].net.load_balancer() {
            Backend::Ipvs => assert_eq!(answers.get("web2"), Some(&4), "{answers:?}"),
            Backend::Nftables => assert_eq!(answers, half_each(4)),
        }
        leave_quietly(&nodes);
    });
}
