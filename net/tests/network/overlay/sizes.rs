//! MTU tests with packets too large for a link on their path: the underlay has 1400 octets, the overlays 1350, the
//! tasks' gateway links 1500.

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv6Addr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use skep_net::in_namespace;

use super::datagrams::{publish, udp};
use super::{APP, Node, TASKS, app, app_ipv6, apply, connect, leave_quietly, running};
use crate::common::udp::{sender, socket_in, soon_echoes};
use crate::common::{Outside, inside, on_a_host, run};

/// Adds IPv6 to the underlay and gives the nodes a router on it. Returns the nodes' addresses of both families.
fn routed(nodes: &[Node; 2]) -> Vec<IpAddr> {
    run("ip", &["addr", "add", "2001:db8::1/64", "dev", "wire", "nodad"]);
    let addresses = |node: &Node| {
        let ipv6 = format!("2001:db8::1{}", node.index);
        inside(&node.path, "ip", &["addr", "add", &format!("{ipv6}/64"), "dev", "eth0", "nodad"]);
        for router in ["192.0.2.1", "2001:db8::1"] {
            inside(&node.path, "ip", &["route", "add", "default", "via", router]);
        }
        [node.address.into(), ipv6.parse().unwrap()]
    };
    nodes.iter().flat_map(addresses).collect()
}

/// Whether a datagram of `length` bytes is echoed. Each side may lose some datagrams while it discovers the path MTU.
fn echoes_whole(sender: &UdpSocket, server: &UdpSocket, length: usize) -> bool {
    let mut octets = [7; 4096];
    let mut echo = || -> std::io::Result<usize> {
        sender.send(&octets[..length])?;
        let (received, from) = server.recv_from(&mut octets)?;
        server.send_to(&octets[..received], from)?;
        sender.recv(&mut octets)
    };
    (0..25).any(|_| echo().is_ok_and(|echoed| echoed == length))
}

#[test]
fn datagrams_larger_than_overlay_mtu_reach_a_task_and_return() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let client = connect(&nodes[1], 3, &[(APP, app(10))]);
        let server = socket_in(&tasks[0].namespace, 99);
        publish(&nodes, TASKS[0], &tasks[0], &[udp(9999, 99)]);
        let inner = in_namespace(&client.namespace, || [sender(app(2), 99), sender(app_ipv6(2), 99)]).unwrap();
        let mut lost = Vec::new();
        for sender in routed(&nodes).into_iter().map(|address| sender(address, 9999)).chain(inner) {
            assert!(soon_echoes(&sender, &server), "{:?}", sender.peer_addr());
            let failed = [1340, 1440, 4000].into_iter().filter(|length| !echoes_whole(&sender, &server, *length));
            lost.extend(failed.map(|length| (sender.peer_addr().unwrap(), length)));
        }
        assert_eq!(lost, []);
        leave_quietly(&nodes);
    });
}

#[test]
fn path_mtu_discovery_works_through_the_routing_mesh() {
    const LENGTH: usize = 20_000;
    on_a_host(|| {
        let (machine, nodes, tasks) = running();
        apply(&nodes, &TASKS[..1]);
        let outside = Outside::new(&machine, "198.51.100.1/24", "198.51.100.2/24");
        // The client does not know this MTU, and advertises a larger MSS.
        run("ip", &["link", "set", "up0", "mtu", "1280"]);
        run("ip", &["addr", "add", "2001:db8:1::1/64", "dev", "up0", "nodad"]);
        inside(&outside.path, "ip", &["addr", "add", "2001:db8:1::2/64", "dev", "eth0", "nodad"]);
        for (family, router) in [("ipv4", "198.51.100.1"), ("ipv6", "2001:db8:1::1")] {
            std::fs::write(format!("/proc/sys/net/{family}/conf/all/forwarding"), "1").unwrap();
            inside(&outside.path, "ip", &["route", "add", "default", "via", router]);
        }
        let listener =
            in_namespace(&tasks[0].namespace, || TcpListener::bind((Ipv6Addr::UNSPECIFIED, 80)).unwrap()).unwrap();
        let is_stuck = |address: &IpAddr| {
            let mut client = in_namespace(&outside.path, || TcpStream::connect((*address, 8080)).unwrap()).unwrap();
            client.set_read_timeout(Some(skep_test_support::slow(Duration::from_secs(20)))).unwrap();
            listener.accept().unwrap().0.write_all(&[7; LENGTH]).unwrap();
            client.read_exact(&mut [0; LENGTH]).is_err()
        };
        // Go through the balancer first: the task may reuse the MTU that it learned on one path for the other.
        assert_eq!(routed(&nodes).into_iter().rev().find(is_stuck), None);
        leave_quietly(&nodes);
    });
}
