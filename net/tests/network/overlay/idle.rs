//! Tests of idle connections: they survive changes of their service, or expire by its idle timeout.

use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use skep_net::{Backend, Balance, PortProtocol, PublishedPort, ServiceIntent, in_namespace};
use skep_test_support::slow;
use socket2::{Domain, Protocol, Socket, Type};

use super::{APP, TASKS, app, apply, connect, half_each, intent, leave_quietly, running, serve, spread};
use crate::common::{inside, on_a_host, tcp_request, tcp_request_in, tcp_request_with_retries};

#[test]
fn service_idle_timeout_is_set_on_its_connections() {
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
                let mut desired = intent(&nodes, node, &TASKS);
                desired.services.change(|_| true, |service| service.idle_seconds = Some(seconds));
                let report = node.run(|net| net.apply_node(&desired)).unwrap();
                assert!(report.failures.is_empty(), "{report:?}");
                assert_eq!(node.run(|net| net.apply_node(&desired)).unwrap().operations, 0);
            }
            for rules in rules() {
                assert!(rules.contains(&format!("ct timeout set \"idle-tcp-{seconds}\"")), "{rules}");
                assert!(rules.contains(&format!("unreplied : {seconds}, replied : {seconds}")), "{rules}");
                assert_eq!(rules.matches("ct timeout idle-").count(), 2, "{rules}");
            }
            tcp_request_with_retries(Some(&client.namespace), app(2), 80);
            assert_eq!(spread(6, || tcp_request_in(&client.namespace, app(2), 80).unwrap()), half_each(6));
            for node in &nodes {
                tcp_request_with_retries(None, node.address, 8080);
                assert_eq!(spread(6, || tcp_request(node.address, 8080).unwrap()), half_each(6));
            }
        }
        apply(&nodes, &TASKS);
        assert!(rules().iter().all(|rules| !rules.contains("timeout")));
        leave_quietly(&nodes);
    });
}

#[test]
fn balancer_tracks_time_wait_connections_for_at_least_60_seconds() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let client = connect(&nodes[1], 3, &[(APP, app(10))]);
        let (_servers, balancer) = (serve(&tasks), nodes[1].net.paths().namespace_file("lb_app000000"));
        let is_tracked = |_| {
            tcp_request_with_retries(Some(&client.namespace), app(2), 80);
            let ended = inside(&balancer, "conntrack", &["-L", "-p", "tcp", "--state", "TIME_WAIT"]);
            let mut remaining = ended.lines().filter_map(|line| line.split_whitespace().nth(2)?.parse::<u32>().ok());
            remaining.any(|seconds| seconds >= 60)
        };
        assert!((0..20).any(is_tracked));
        leave_quietly(&nodes);
    });
}

/// None of these changes replaces a task; with IPVS, each moves backend selection to a different part of the kernel.
#[test]
fn connections_survive_change_of_service_balancing_method() {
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
                let mut desired = intent(&nodes, node, &TASKS[..1]);
                desired.services.change(|_| true, change);
                assert!(node.run(|net| net.apply_node(&desired)).unwrap().failures.is_empty());
            }
            let inner = in_namespace(&client.namespace, || TcpStream::connect((app(2), 80)).unwrap()).unwrap();
            open.push((inner, listener.accept().unwrap().0));
            for node in &nodes {
                open.push((TcpStream::connect((node.address, 8080)).unwrap(), listener.accept().unwrap().0));
            }
            for (mut from, mut to) in open.iter().flat_map(|(client, server)| [(client, server), (server, client)]) {
                to.set_read_timeout(Some(slow(Duration::from_secs(20)))).unwrap();
                let passed = from.write_all(b"?").and_then(|()| to.read_exact(&mut [0]));
                assert!(passed.is_ok(), "after change {number}, {from:?}: {passed:?}");
            }
        }
        leave_quietly(&nodes);
    });
}

/// A client segment far outside the window, built from the SYN-ACK of its connection.
fn stray_segment(accepted: &[u8]) -> Vec<u8> {
    let (addresses, tcp) = (&accepted[12..20], &accepted[20..]);
    let number = |at: usize| u32::from_be_bytes(tcp[at..at + 4].try_into().unwrap());
    let mut segment = [&tcp[2..4], &tcp[..2]].concat();
    segment.extend(number(8).wrapping_add(1 << 28).to_be_bytes());
    segment.extend(number(4).wrapping_add(1).to_be_bytes());
    // Header length, ACK flag, window, checksum placeholder, no urgent pointer, and data.
    segment.extend([0x50_u8, 0x10, 1, 0, 0, 0, 0, 0, b'!', b'!']);
    let summed = [addresses, [0, 6, 0, 22].as_slice(), segment.as_slice()].concat();
    let sum: u32 = summed.chunks(2).map(|pair| u32::from(u16::from_be_bytes([pair[0], pair[1]]))).sum();
    segment[16..18].copy_from_slice(&(!u16::try_from(sum % 0xffff).unwrap()).to_be_bytes());
    segment
}

#[test]
fn service_connection_survives_out_of_window_segment() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let client = connect(&nodes[1], 3, &[(APP, app(10))]);
        apply(&nodes, &TASKS[..1]);
        let listen = || TcpListener::bind((Ipv4Addr::UNSPECIFIED, 80)).unwrap();
        let listener = in_namespace(&tasks[0].namespace, listen).unwrap();
        let raw = || UdpSocket::from(Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::TCP)).unwrap());
        let outside = std::path::Path::new("/proc/thread-self/ns/net");
        let published = nodes.each_ref().map(|node| (outside, node.address, 8080));
        for (netns, address, port) in [(client.namespace.as_path(), app(2), 80_u16), published[0], published[1]] {
            let raw = in_namespace(netns, raw).unwrap();
            raw.connect((address, 0)).unwrap();
            let stream = in_namespace(netns, || TcpStream::connect((address, port)).unwrap()).unwrap();
            let (server, mut accepted) = (listener.accept().unwrap().0, [0_u8; 128]);
            let length = raw.recv(&mut accepted).unwrap();
            raw.send_to(&stray_segment(&accepted[..length]), (address, 0)).unwrap();
            for (mut from, mut to) in [(&stream, &server), (&server, &stream)] {
                to.set_read_timeout(Some(slow(Duration::from_secs(20)))).unwrap();
                from.write_all(b"?").and_then(|()| to.read_exact(&mut [0])).unwrap();
            }
        }
        leave_quietly(&nodes);
    });
}

#[test]
fn mesh_connections_are_reset_after_node_leaves() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        apply(&nodes, &TASKS[..1]);
        // These rules keep NAT active in the kernel, as a standalone container's rules would.
        let others =
            "add table ip others { chain out { type nat hook postrouting priority 100; oifname vpn masquerade; }; }";
        inside(&nodes[1].path, "nft", &[others]);
        let listen = || TcpListener::bind((Ipv4Addr::UNSPECIFIED, 80)).unwrap();
        let _listener = in_namespace(&tasks[0].namespace, listen).unwrap();
        let mut stream = TcpStream::connect((nodes[1].address, 8080)).unwrap();
        leave_quietly(&nodes);
        stream.set_read_timeout(Some(slow(Duration::from_secs(20)))).unwrap();
        let result = stream.write_all(b"?").and_then(|()| stream.read_exact(&mut [0]));
        assert_eq!(result.unwrap_err().kind(), ErrorKind::ConnectionReset);
    });
}

#[test]
fn least_connections_balancing_picks_least_loaded_task_with_ipvs() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let client = connect(&nodes[1], 3, &[(APP, app(10))]);
        let _servers = serve(&tasks);
        let balance_over = |count: usize| {
            let mut desired = intent(&nodes, &nodes[1], &TASKS[..count]);
            desired.services.change(|_| true, |service| service.balance = Balance::LeastConnections);
            assert!(nodes[1].run(|net| net.apply_node(&desired)).unwrap().failures.is_empty());
        };
        balance_over(1);
        tcp_request_with_retries(Some(&client.namespace), app(2), 80);
        let listener =
            in_namespace(&tasks[0].namespace, || TcpListener::bind((Ipv4Addr::UNSPECIFIED, 7000)).unwrap()).unwrap();
        let open = || in_namespace(&client.namespace, || TcpStream::connect((app(2), 7000)).unwrap()).unwrap();
        // Hold more connections than are opened below, however long those keep counting.
        let _held = [(); 6].map(|()| (open(), listener.accept().unwrap()));
        balance_over(2);
        let responses = spread(4, || tcp_request_in(&client.namespace, app(2), 80).unwrap());
        match nodes[1].net.load_balancer() {
            Backend::Ipvs => assert_eq!(responses.get("web2"), Some(&4), "{responses:?}"),
            Backend::Nftables => assert_eq!(responses, half_each(4)),
        }
        leave_quietly(&nodes);
    });
}
