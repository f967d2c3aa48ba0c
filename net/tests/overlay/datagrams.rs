//! Senders over UDP, who never begin anew: whatever changes, what they send from the same port goes where the intent says.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::path::Path;
use std::time::Duration;

use skep_net::{PortProtocol, PublishedPort, Sandbox, ServiceId, ServiceIntent, in_namespace};

use super::common::{Server, ask, ask_patiently, inside, on_a_host, run};
use super::{
    APP, INGRESS, Node, TASKS, Task, app, apply, connect, ingress, intent, leave_quietly, network, running, wire,
};

/// So often a sender tries: connections are forgotten beside the change that makes them stale.
const TRIES: usize = 100;

fn udp(published: u16, target: u16) -> PublishedPort {
    PublishedPort { host_ip: None, published, target, protocol: PortProtocol::Udp, masquerade: false }
}

fn socket(port: u16) -> UdpSocket {
    let socket = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, port)).unwrap();
    socket.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
    socket
}

fn socket_in(namespace: &Path, port: u16) -> UdpSocket {
    in_namespace(namespace, || socket(port)).unwrap()
}

/// One that takes answers from nobody else.
fn sender(to: impl Into<IpAddr>, port: u16) -> UdpSocket {
    let sender = socket(0);
    sender.connect((to.into(), port)).unwrap();
    sender
}

/// Whether the server hears one more datagram, and the sender its answer.
fn echoes(sender: &UdpSocket, server: &UdpSocket) -> bool {
    let said = format!("{:?}", std::time::Instant::now());
    let hear = |socket: &UdpSocket| loop {
        let mut heard = [0; 128];
        let (length, from) = socket.recv_from(&mut heard).ok()?;
        if heard[..length] == *said.as_bytes() {
            return Some(from);
        }
    };
    // The refusal of an earlier one is told here.
    (0..2).any(|_| sender.send(said.as_bytes()).is_ok())
        && hear(server).is_some_and(|from| server.send_to(said.as_bytes(), from).is_ok() && hear(sender).is_some())
}

fn soon_echoes(sender: &UdpSocket, server: &UdpSocket) -> bool {
    (0..TRIES).any(|_| echoes(sender, server))
}

/// Has the service and one task of it publish these ports, in the order that is the harder one for the host's rules.
fn publish(nodes: &[Node; 2], task: Task, sandbox: &Sandbox, ports: &[PublishedPort]) {
    for node in nodes {
        let mut wanted = intent(nodes, node, &[task]);
        wanted.services.change(|it| it.network == network(INGRESS), |it| it.ports = ports.to_vec());
        assert!(node.run(|net| net.apply_node(&wanted)).unwrap().failures.is_empty());
    }
    nodes[task.node].run(|net| net.publish(&sandbox.id, &network(INGRESS), ports)).unwrap();
}

#[test]
fn who_appears_as_the_balancer_is_answered() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        run("ip", &["addr", "add", "2001:db8::1/64", "dev", "wire", "nodad"]);
        inside(&nodes[1].path, "ip", &["addr", "add", "2001:db8::12/64", "dev", "eth0", "nodad"]);
        let server = socket_in(&tasks[0].namespace, 99);
        for published in [9999, 99] {
            publish(&nodes, TASKS[0], &tasks[0], &[udp(published, 99)]);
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
fn who_sent_while_there_was_no_task_reaches_the_next() {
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
fn senders_follow_a_port_that_leads_elsewhere_or_is_closed() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let [old, new] = [98, 99].map(|port| socket_in(&tasks[0].namespace, port));
        publish(&nodes, TASKS[0], &tasks[0], &[udp(9999, 98)]);
        // The host leads to its own task by itself once both have the port.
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
fn senders_follow_a_port_to_another_service() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let servers = tasks.each_ref().map(|task| socket_in(&task.namespace, 99));
        let other = ServiceId::new("other").unwrap();
        let senders = nodes.each_ref().map(|node| sender(node.address, 9999));
        // Both are on the mesh all along.
        let mut ports = [udp(9999, 99), udp(9000, 99)];
        for server in &servers {
            for (node, (task, port)) in nodes.iter().zip(tasks.iter().zip(&ports)) {
                let mut wanted = intent(&nodes, node, &TASKS);
                wanted.services.change(|it| it.network == network(INGRESS), |it| it.ports = ports[..1].to_vec());
                let web = wanted.services.iter().find(|it| it.network == network(INGRESS)).unwrap();
                let (id, name, ports) = (other.clone(), other.to_string(), ports[1..].to_vec());
                let second = ServiceIntent { id, name, ports, vip: Some(ingress(6)), ..ServiceIntent::clone(web) };
                wanted.services.insert(second);
                let mut moved = wanted.endpoints.remove(&(network(INGRESS), ingress(TASKS[1].ingress))).unwrap();
                std::sync::Arc::make_mut(&mut moved).service = Some(other.clone());
                wanted.endpoints.insert(moved);
                assert!(node.run(|net| net.apply_node(&wanted)).unwrap().failures.is_empty());
                node.run(|net| net.publish(&task.id, &network(INGRESS), std::slice::from_ref(port))).unwrap();
            }
            assert_eq!(senders.each_ref().map(|sender| soon_echoes(sender, server)), [true; 2]);
            ports.reverse();
        }
        leave_quietly(&nodes);
    });
}

#[test]
fn the_host_leads_to_a_tasks_new_port_at_once() {
    on_a_host(|| {
        let (_machine, nodes) = wire();
        apply(&nodes, &TASKS[..1]);
        let task = super::connect_task(&nodes, TASKS[0]);
        let _servers = [(80, "old"), (81, "new")].map(|(port, name)| Server::start(&task.namespace, port, name));
        assert!(ask_patiently(None, nodes[0].address, 8080).starts_with("old "));
        publish(&nodes, TASKS[0], &task, &[PublishedPort { protocol: PortProtocol::Tcp, ..udp(8080, 81) }]);
        assert!(ask(nodes[0].address, 8080).unwrap().starts_with("new "));
        leave_quietly(&nodes);
    });
}
