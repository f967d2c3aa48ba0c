//! Tests with clients that connect continuously and reuse their source ports.

use std::io::{self, ErrorKind, Read};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use skep_net::{PublishedPort, in_namespace};
use socket2::{Domain, Socket, Type};

use super::{APP, INGRESS, TASKS, Task, app, apply, connect, intent, leave_quietly, network, running, serve};
use crate::common::{ask_patiently, on_a_host};

/// Long enough for a packet that is lost to be sent again, several times.
const PATIENCE: Duration = Duration::from_secs(20);

/// For so long backends are changed as fast as the nodes can apply that.
const CHURN: Duration = Duration::from_secs(8);

/// Asks as soon as the client's own end of his last connection from that port is gone.
fn ask_from(port: u16, target: SocketAddr) -> String {
    let is_too_soon = |error: &io::Error| error.kind() == ErrorKind::AddrNotAvailable;
    let mut answers = std::iter::repeat_with(|| try_from(port, target));
    answers.find(|answer| !answer.as_ref().is_err_and(is_too_soon)).unwrap().unwrap()
}

fn try_from(port: u16, target: SocketAddr) -> io::Result<String> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    socket.bind(&SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)).into())?;
    socket.connect_timeout(&target.into(), PATIENCE)?;
    socket.set_read_timeout(Some(PATIENCE))?;
    let mut answer = String::new();
    TcpStream::from(socket).read_to_string(&mut answer)?;
    Ok(answer)
}

/// The task's socket of the first connection outlives what its rules know of it, as where that was given another port.
#[test]
fn who_comes_another_way_than_the_last_with_his_port_is_answered() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        apply(&nodes, &TASKS[..1]);
        let _servers = serve(&tasks);
        let forget = || std::fs::write("/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_time_wait", "0").unwrap();
        in_namespace(&tasks[0].namespace, forget).unwrap();
        nodes.iter().for_each(|node| _ = ask_patiently(None, node.address, 8080));
        // The socket gives way at once to numbers that are greater than its own: in one direction they are not.
        for port in 5000..5004 {
            for node in nodes.iter().cycle().take(3) {
                assert_eq!(ask_from(port, (node.address, 8080).into()), "web1 192.0.2.1");
            }
        }
        leave_quietly(&nodes);
    });
}

/// Balancers remember a connection for minutes after its end, in which a busy client comes round all of his ports.
#[test]
fn who_takes_his_port_again_is_not_led_to_a_task_that_drains() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let client = connect(&nodes[1], 3, &[(APP, app(10))]);
        let _servers = serve(&tasks);
        for (serving, name) in [(0, "web1"), (1, "web2")] {
            apply(&nodes, &TASKS.map(|task| Task { serving: task.node == serving, ..task }));
            let answer = in_namespace(&client.namespace, || ask_from(5000, (app(2), 80).into())).unwrap();
            assert!(answer.starts_with(name), "{answer}");
        }
        leave_quietly(&nodes);
    });
}

#[test]
fn nobody_falls_between_the_rules_from_before_a_change_and_those_after_it() {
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
                let begun = Instant::now();
                while begun.elapsed() < CHURN {
                    change();
                }
            });
            // The moment is shorter than a microsecond: as much of the time as can be goes to first packets.
            for node in nodes.iter().cycle().take_while(|_| !changes.is_finished()) {
                let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
                socket.set_linger(Some(Duration::ZERO)).unwrap();
                socket.connect_timeout(&SocketAddr::from((node.address, 8080)).into(), PATIENCE).unwrap();
                drop(socket);
                listeners.iter().for_each(|listener| drop(listener.accept()));
            }
        });
        leave_quietly(&nodes);
    });
}
