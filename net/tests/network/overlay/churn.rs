//! Tests with clients that connect continuously and reuse their source ports.

use std::io::{self, ErrorKind, Read};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use skep_net::{PublishedPort, in_namespace};
use skep_test_support::slow;
use socket2::{Domain, Socket, Type};

use super::{APP, INGRESS, TASKS, Task, app, apply, connect, intent, leave_quietly, network, running, serve};
use crate::common::{on_a_host, tcp_request_with_retries};

/// Long enough for several retransmissions of a lost packet.
const TIMEOUT: Duration = Duration::from_secs(20);

/// How long backends are changed, as fast as the nodes can apply the changes.
const CHURN: Duration = Duration::from_secs(8);

/// Connects from `port` as soon as the client's end of its previous connection from that port is gone.
fn tcp_request_from(port: u16, target: SocketAddr) -> String {
    let is_too_soon = |error: &io::Error| error.kind() == ErrorKind::AddrNotAvailable;
    let mut attempts = std::iter::repeat_with(|| try_from(port, target));
    attempts.find(|result| !result.as_ref().is_err_and(is_too_soon)).unwrap().unwrap()
}

fn try_from(port: u16, target: SocketAddr) -> io::Result<String> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    socket.bind(&SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)).into())?;
    socket.connect_timeout(&target.into(), slow(TIMEOUT))?;
    socket.set_read_timeout(Some(slow(TIMEOUT)))?;
    let mut response = String::new();
    TcpStream::from(socket).read_to_string(&mut response)?;
    Ok(response)
}

/// The task's socket of the first connection outlives its conntrack entry, as it does when that connection was given another port.
#[test]
fn mesh_client_reusing_its_port_via_another_node_is_served() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        apply(&nodes, &TASKS[..1]);
        let _servers = serve(&tasks);
        let forget = || std::fs::write("/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_time_wait", "0").unwrap();
        in_namespace(&tasks[0].namespace, forget).unwrap();
        nodes.iter().for_each(|node| _ = tcp_request_with_retries(None, node.address, 8080));
        // A `TIME_WAIT` socket is reused at once only for higher sequence numbers; in one direction they are not higher.
        for port in 5000..5004 {
            for node in nodes.iter().cycle().take(3) {
                assert_eq!(tcp_request_from(port, (node.address, 8080).into()), "web1 192.0.2.1");
            }
        }
        leave_quietly(&nodes);
    });
}

/// Balancers remember a closed connection for minutes, during which a busy client cycles through all its ports.
#[test]
fn reused_client_port_is_not_forwarded_to_a_draining_task() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let client = connect(&nodes[1], 3, &[(APP, app(10))]);
        let _servers = serve(&tasks);
        for (serving, name) in [(0, "web1"), (1, "web2")] {
            apply(&nodes, &TASKS.map(|task| Task { serving: task.node == serving, ..task }));
            let response = in_namespace(&client.namespace, || tcp_request_from(5000, (app(2), 80).into())).unwrap();
            assert!(response.starts_with(name), "{response}");
        }
        leave_quietly(&nodes);
    });
}

#[test]
fn no_mesh_connection_is_lost_during_rule_changes() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let listen = || TcpListener::bind((Ipv4Addr::UNSPECIFIED, 80)).unwrap();
        let listeners = tasks.each_ref().map(|task| in_namespace(&task.namespace, listen).unwrap());
        listeners.iter().for_each(|listener| listener.set_nonblocking(true).unwrap());
        let port = intent(&nodes, &nodes[0], &[]).services.iter().find_map(|it| it.ports.first().cloned()).unwrap();
        let ports = [port.clone(), PublishedPort { published: 8081, ..port }];
        let change = || {
            let (first, second, both) = ([true, false], [false, true], [true, true]);
            for serves in [first, both, second, first, second, both] {
                apply(&nodes, &TASKS.map(|task| Task { serving: serves[task.node], ..task }));
            }
            for ports in [&ports[..], &ports[..1]] {
                nodes[0].run(|net| net.update_mesh_ports(&tasks[0].id, &network(INGRESS), ports)).unwrap();
            }
        };
        std::thread::scope(|scope| {
            let changes = scope.spawn(|| {
                let started = Instant::now();
                while started.elapsed() < CHURN {
                    change();
                }
            });
            // The race window is under a microsecond, so spend as much time as possible sending first packets.
            for node in nodes.iter().cycle().take_while(|_| !changes.is_finished()) {
                let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
                socket.set_linger(Some(Duration::ZERO)).unwrap();
                socket.connect_timeout(&SocketAddr::from((node.address, 8080)).into(), slow(TIMEOUT)).unwrap();
                drop(socket);
                listeners.iter().for_each(|listener| drop(listener.accept()));
            }
        });
        leave_quietly(&nodes);
    });
}
