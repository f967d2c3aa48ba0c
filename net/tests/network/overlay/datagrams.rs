//! Tests of long-lived UDP flows: after any change, datagrams from the same source port go where the intent specifies.

use std::net::{IpAddr, Ipv4Addr, UdpSocket};

use skep_net::{NodeIntent, PortProtocol, PublishedPort, Sandbox, ServiceId, ServiceIntent, in_namespace};

use super::{
    APP, INGRESS, Node, TASKS, Task, app, apply, connect, ingress, intent, leave_quietly, network, running, wire,
};
use crate::common::udp::{echoes, sender, socket_in, soon_echoes};
use crate::common::{Server, inside, on_a_host, run, tcp_request, tcp_request_with_retries};

pub(super) fn udp(published: u16, target: u16) -> PublishedPort {
    PublishedPort { host_ip: None, published, target, protocol: PortProtocol::Udp, masquerade: false }
}

/// Publishes these ports on the service and one of its tasks, in the order that is harder for the host's rules.
pub(super) fn publish(nodes: &[Node; 2], task: Task, sandbox: &Sandbox, ports: &[PublishedPort]) {
    for node in nodes {
        let mut desired = intent(nodes, node, &[task]);
        desired.services.change(|it| it.network == network(INGRESS), |it| it.ports = ports.to_vec());
        assert!(node.run(|net| net.apply_node(&desired)).unwrap().failures.is_empty());
    }
    nodes[task.node].run(|net| net.update_mesh_ports(&sandbox.id, &network(INGRESS), ports)).unwrap();
}

#[test]
fn masqueraded_udp_mesh_clients_get_replies() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        run("ip", &["addr", "add", "2001:db8::1/64", "dev", "wire", "nodad"]);
        inside(&nodes[1].path, "ip", &["addr", "add", "2001:db8::12/64", "dev", "eth0", "nodad"]);
        let server = socket_in(&tasks[0].namespace, 99);
        for published in [9999, 99] {
            publish(&nodes, TASKS[0], &tasks[0], &[udp(published, 99)]);
            let from_inside = in_namespace(&tasks[1].namespace, || sender(nodes[1].address, published)).unwrap();
            assert!(soon_echoes(&from_inside, &server), "from a container to its node's {published}");
            let local = nodes[1].run(|_| sender(Ipv4Addr::LOCALHOST, published));
            assert!(soon_echoes(&local, &server), "127.0.0.1:{published}");
            publish(&nodes, TASKS[0], &tasks[0], &[PublishedPort { masquerade: true, ..udp(published, 99) }]);
            for address in [nodes[0].address.into(), nodes[1].address.into(), "2001:db8::12".parse::<IpAddr>().unwrap()]
            {
                assert!(soon_echoes(&sender(address, published), &server), "{address} {published}");
            }
        }
        leave_quietly(&nodes);
    });
}

#[test]
fn udp_flow_started_without_backends_reaches_the_next_task() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let client = connect(&nodes[1], 3, &[(APP, app(10))]);
        let server = socket_in(&tasks[0].namespace, 99);
        publish(&nodes, Task { serving: false, ..TASKS[0] }, &tasks[0], &[udp(9999, 99)]);
        let inner = in_namespace(&client.namespace, || sender(app(2), 99)).unwrap();
        let senders = [inner, sender(nodes[0].address, 9999), sender(nodes[1].address, 9999)];
        for sender in senders.iter().cycle().take(9) {
            assert!(!echoes(sender, &server));
        }
        publish(&nodes, TASKS[0], &tasks[0], &[udp(9999, 99)]);
        assert_eq!(senders.each_ref().map(|sender| soon_echoes(sender, &server)), [true; 3]);
        leave_quietly(&nodes);
    });
}

#[test]
fn udp_flows_follow_retargeted_or_unpublished_mesh_port() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let [old, new] = [98, 99].map(|port| socket_in(&tasks[0].namespace, port));
        publish(&nodes, TASKS[0], &tasks[0], &[udp(9999, 98)]);
        // The host forwards directly to its local task once both service and task have the port.
        publish(&nodes, TASKS[0], &tasks[0], &[udp(9999, 98)]);
        let senders = nodes.each_ref().map(|node| sender(node.address, 9999));
        let reach = |server: &UdpSocket| senders.each_ref().map(|sender| soon_echoes(sender, server));
        assert_eq!(reach(&old), [true; 2]);
        publish(&nodes, TASKS[0], &tasks[0], &[udp(9999, 99)]);
        assert_eq!(reach(&new), [true; 2]);
        publish(&nodes, TASKS[0], &tasks[0], &[udp(9000, 98)]);
        for (node, sender) in nodes.iter().zip(&senders) {
            assert!(soon_echoes(sender, &socket_in(&node.path, 9999)), "the port is the node's again");
        }
        leave_quietly(&nodes);
    });
}

#[test]
fn udp_flows_follow_mesh_port_to_another_service() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let servers = tasks.each_ref().map(|task| socket_in(&task.namespace, 99));
        let other = ServiceId::new("other").unwrap();
        let senders = nodes.each_ref().map(|node| sender(node.address, 9999));
        // Both services stay on the mesh throughout.
        let mut ports = [udp(9999, 99), udp(9000, 99)];
        for server in &servers {
            for (node, (task, port)) in nodes.iter().zip(tasks.iter().zip(&ports)) {
                let mut desired = intent(&nodes, node, &TASKS);
                desired.services.change(|it| it.network == network(INGRESS), |it| it.ports = ports[..1].to_vec());
                let web = desired.services.iter().find(|it| it.network == network(INGRESS)).unwrap();
                let (id, name, ports) = (other.clone(), other.to_string(), ports[1..].to_vec());
                let second = ServiceIntent { id, name, ports, vip: Some(ingress(6)), ..ServiceIntent::clone(web) };
                desired.services.insert(second);
                let mut moved = desired.endpoints.remove(&(network(INGRESS), ingress(TASKS[1].ingress))).unwrap();
                std::sync::Arc::make_mut(&mut moved).service = Some(other.clone());
                desired.endpoints.insert(moved);
                assert!(node.run(|net| net.apply_node(&desired)).unwrap().failures.is_empty());
                node.run(|net| net.update_mesh_ports(&task.id, &network(INGRESS), std::slice::from_ref(port))).unwrap();
            }
            assert_eq!(senders.each_ref().map(|sender| soon_echoes(sender, server)), [true; 2]);
            ports.reverse();
        }
        leave_quietly(&nodes);
    });
}

#[test]
fn published_port_reaches_new_container_port_immediately_after_change() {
    on_a_host(|| {
        let (_machine, nodes) = wire();
        apply(&nodes, &TASKS[..1]);
        let task = super::connect_task(&nodes, TASKS[0]);
        let _servers = [(80, "old"), (81, "new")].map(|(port, name)| Server::start(&task.namespace, port, name));
        assert!(tcp_request_with_retries(None, nodes[0].address, 8080).starts_with("old "));
        publish(&nodes, TASKS[0], &task, &[PublishedPort { protocol: PortProtocol::Tcp, ..udp(8080, 81) }]);
        assert!(tcp_request(nodes[0].address, 8080).unwrap().starts_with("new "));
        leave_quietly(&nodes);
    });
}

#[test]
fn vxlan_flows_are_spread_without_filling_node_conntrack() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let server = socket_in(&tasks[0].namespace, 99);
        for port in 20_000..21_000 {
            let sender = socket_in(&tasks[1].namespace, port);
            sender.connect((app(TASKS[0].app), 99)).unwrap();
            assert!(soon_echoes(&sender, &server));
        }
        for node in &nodes {
            let tracked = node.run(|_| std::fs::read_to_string("/proc/sys/net/netfilter/nf_conntrack_count")).unwrap();
            assert!((200..300).contains(&tracked.trim().parse().unwrap()), "{tracked}");
        }
        leave_quietly(&nodes);
    });
}

#[test]
fn udp_service_adds_no_netlink_cost_to_other_service_changes() {
    on_a_host(|| {
        let (_machine, nodes) = wire();
        let messages = [PortProtocol::Tcp, PortProtocol::Udp].map(|protocol| {
            let mut desired = intent(&nodes, &nodes[0], &TASKS[1..]);
            let ports = vec![PublishedPort { protocol, ..udp(9999, 99) }];
            desired.services.change(|it| it.network == network(INGRESS), |it| it.ports = ports.clone());
            assert!(nodes[0].run(|net| net.apply_node(&desired)).unwrap().failures.is_empty());
            let web = desired.services.iter().find(|it| it.network == network(INGRESS)).unwrap();
            let (id, name) = (ServiceId::new("other").unwrap(), "other".to_owned());
            let ports = vec![PublishedPort { protocol: PortProtocol::Tcp, ..udp(9000, 80) }];
            let other = ServiceIntent { id, name, ports, vip: Some(ingress(6)), ..ServiceIntent::clone(web) };
            desired.services.insert(other);
            nodes[0].run(|net| net.apply_node(&desired)).unwrap().messages
        });
        assert_eq!(messages[0], messages[1], "all connections of the machine were looked through");
        leave_quietly(&nodes);
    });
}

/// Applies an intent with these tasks and mesh ports on both nodes, after editing it with `change`.
fn apply_with(nodes: &[Node; 2], tasks: &[Task], ports: &[PublishedPort], change: impl Fn(&mut NodeIntent)) {
    for node in nodes {
        let mut desired = intent(nodes, node, tasks);
        desired.services.change(|it| it.network == network(INGRESS), |it| it.ports = ports.to_vec());
        change(&mut desired);
        assert!(node.run(|net| net.apply_node(&desired)).unwrap().failures.is_empty());
    }
}

/// Opens these ports on each task.
fn open(nodes: &[Node; 2], tasks: &[Sandbox; 2], ports: &[PublishedPort]) {
    for (node, task) in nodes.iter().zip(tasks) {
        node.run(|net| net.update_mesh_ports(&task.id, &network(INGRESS), ports)).unwrap();
    }
}

#[test]
fn one_way_udp_flows_leave_a_task_before_it_is_stopped() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let (ports, client) = ([udp(9999, 99)], connect(&nodes[1], 3, &[(APP, app(10))]));
        let servers = tasks.each_ref().map(|task| socket_in(&task.namespace, 99));
        open(&nodes, &tasks, &ports);
        apply_with(&nodes, &[TASKS[0], Task { serving: false, ..TASKS[1] }], &ports, |_| ());
        let inner = in_namespace(&client.namespace, || sender(app(2), 99)).unwrap();
        let senders = [inner, sender(nodes[0].address, 9999), sender(nodes[1].address, 9999)];
        let is_received = |sender: &UdpSocket, server: &UdpSocket| {
            sender.send(b"log").unwrap();
            (0..25).any(|_| server.recv(&mut [0; 8]).is_ok())
        };
        assert_eq!(senders.each_ref().map(|sender| is_received(sender, &servers[0])), [true; 3]);
        apply_with(&nodes, &TASKS, &ports, |_| ());
        apply_with(&nodes, &[Task { serving: false, ..TASKS[0] }, TASKS[1]], &ports, |_| ());
        assert_eq!(senders.each_ref().map(|sender| is_received(sender, &servers[1])), [true; 3]);
        leave_quietly(&nodes);
    });
}

#[test]
fn udp_flows_are_cut_when_mesh_port_is_restricted_to_one_address() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let server = socket_in(&tasks[0].namespace, 99);
        for _ in 0..2 {
            publish(&nodes, TASKS[0], &tasks[0], &[udp(9999, 99)]);
        }
        let senders = nodes.each_ref().map(|node| sender(node.address, 9999));
        assert_eq!(senders.each_ref().map(|sender| soon_echoes(sender, &server)), [true; 2]);
        let host_ip = Some(Ipv4Addr::LOCALHOST.into());
        publish(&nodes, TASKS[0], &tasks[0], &[PublishedPort { host_ip, ..udp(9999, 99) }]);
        for (node, sender) in nodes.iter().zip(&senders) {
            assert!(soon_echoes(sender, &socket_in(&node.path, 9999)), "the port is the node's again");
        }
        leave_quietly(&nodes);
    });
}

#[test]
fn udp_flows_follow_vip_to_another_service() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let client = connect(&nodes[1], 3, &[(APP, app(10))]);
        let sender = in_namespace(&client.namespace, || sender(app(2), 99)).unwrap();
        let other = ServiceId::new("other").unwrap();
        for (task, [web_vip, other_vip]) in tasks.iter().zip([[app(2), app(3)], [app(3), app(2)]]) {
            apply_with(&nodes, &TASKS, &[], |desired| {
                desired.services.change(|it| it.network == network(APP), |it| it.vip = Some(web_vip));
                let web = ServiceIntent::clone(desired.services.iter().find(|it| it.network == network(APP)).unwrap());
                desired.services.insert(ServiceIntent {
                    id: other.clone(),
                    name: other.to_string(),
                    vip: Some(other_vip),
                    ..web
                });
                let mut moved = desired.endpoints.remove(&(network(APP), app(TASKS[1].app))).unwrap();
                std::sync::Arc::make_mut(&mut moved).service = Some(other.clone());
                desired.endpoints.insert(moved);
            });
            assert!(soon_echoes(&sender, &socket_in(&task.namespace, 99)), "{}", task.id);
        }
        leave_quietly(&nodes);
    });
}

#[test]
fn routing_mesh_spreads_requests_evenly_after_second_port_is_published() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let _servers = super::serve(&tasks);
        let ports = [8080, 8081].map(|published| PublishedPort { protocol: PortProtocol::Tcp, ..udp(published, 80) });
        apply_with(&nodes, &TASKS, &ports, |_| ());
        open(&nodes, &tasks, &ports);
        for node in &nodes {
            tcp_request_with_retries(None, node.address, 8080);
            let responses = super::spread(40, || tcp_request(node.address, 8080).unwrap());
            assert_eq!(responses.into_values().collect::<Vec<_>>(), [20, 20]);
        }
        leave_quietly(&nodes);
    });
}

#[test]
fn udp_source_address_follows_port_masquerade_setting() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let server = socket_in(&tasks[0].namespace, 99);
        let senders = nodes.each_ref().map(|node| sender(node.address, 9999));
        open(&nodes, &tasks, &[udp(9999, 99)]);
        for masquerade in [false, true, false] {
            apply_with(&nodes, &TASKS[..1], &[PublishedPort { masquerade, ..udp(9999, 99) }], |_| ());
            for (sender, balancer) in senders.iter().zip([ingress(2), ingress(3)]) {
                let expected = if masquerade { balancer } else { Ipv4Addr::new(192, 0, 2, 1) };
                let probe = || sender.send(b"who?").and_then(|_| server.recv_from(&mut [0; 8]));
                let is_seen = (0..100).any(|_| {
                    std::thread::sleep(std::time::Duration::from_millis(50));
                    probe().is_ok_and(|(_, from)| from.ip().to_canonical() == expected)
                });
                assert!(is_seen && soon_echoes(sender, &server), "as {expected} by way of {balancer}");
            }
        }
        leave_quietly(&nodes);
    });
}
