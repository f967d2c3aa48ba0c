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

/// Gives the wire IPv6, and the nodes a router there. Returns their addresses of both families.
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

/// Whether so many octets get there and back. Each side may lose some, by which it learns how many fit.
fn echoes_whole(sender: &UdpSocket, server: &UdpSocket, length: usize) -> bool {
    let mut octets = [7; 4096];
    let mut echo = || -> std::io::Result<usize> {
        sender.send(&octets[..length])?;
        let (heard, from) = server.recv_from(&mut octets)?;
        server.send_to(&octets[..heard], from)?;
        sender.recv(&mut octets)
    };
    (0..25).any(|_| echo().is_ok_and(|echoed| echoed == length))
}

#[test]
fn long_datagrams_get_to_a_task_and_back() {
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
fn a_task_hears_that_the_way_to_its_client_is_narrow() {
    const LENGTH: usize = 20_000;
    on_a_host(|| {
        let (machine, nodes, tasks) = running();
        apply(&nodes, &TASKS[..1]);
        let far = Outside::new(&machine, "198.51.100.1/24", "198.51.100.2/24");
        // The client does not know it, and asks for longer segments.
        run("ip", &["link", "set", "up0", "mtu", "1280"]);
        run("ip", &["addr", "add", "2001:db8:1::1/64", "dev", "up0", "nodad"]);
        inside(&far.path, "ip", &["addr", "add", "2001:db8:1::2/64", "dev", "eth0", "nodad"]);
        for (family, router) in [("ipv4", "198.51.100.1"), ("ipv6", "2001:db8:1::1")] {
            std::fs::write(format!("/proc/sys/net/{family}/conf/all/forwarding"), "1").unwrap();
            inside(&far.path, "ip", &["route", "add", "default", "via", router]);
        }
        let listener =
            in_namespace(&tasks[0].namespace, || TcpListener::bind((Ipv6Addr::UNSPECIFIED, 80)).unwrap()).unwrap();
        let is_stuck = |address: &IpAddr| {
            let mut client = in_namespace(&far.path, || TcpStream::connect((*address, 8080)).unwrap()).unwrap();
            client.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
            listener.accept().unwrap().0.write_all(&[7; LENGTH]).unwrap();
            client.read_exact(&mut [0; LENGTH]).is_err()
        };
        // By way of the balancer first: what a task has learnt of one way it may use for the other.
        assert_eq!(routed(&nodes).into_iter().rev().find(is_stuck), None);
        leave_quietly(&nodes);
    });
}
