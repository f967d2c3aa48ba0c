//! Service updates: immediate effects, in-place changes, canaries, deadlines and crash loops.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use skep_tests::images::tutorial::welcome;
use skep_tests::swarm::{self, Client, running, wait_mesh, wait_running, wait_status};
use skep_tests::{Lab, Node, slow, wait_until};

fn images(node: &Node, service: &str) -> BTreeSet<String> {
    running(node, service).into_iter().map(|task| task.image).collect()
}

fn wait_update(node: &Node, service: &str, state: &str) -> String {
    wait_until(Duration::from_secs(60), &format!("the update of {service} to be {state}"), || {
        let status =
            node.skep(&["service", "inspect", "-f", "{{.UpdateStatus.State}} {{.UpdateStatus.Message}}", service]);
        status.stdout.starts_with(state).then(|| status.stdout.clone()).ok_or(status.to_string())
    })
}

#[test]
fn service_gets_endpoint_immediately_and_updates_in_place() {
    let lab = Lab::new(2).unwrap();
    let one = lab.node(1);
    swarm::form(&lab, 1);
    one.skep(&["service", "create", "-d", "--name", "web", "--publish", "8080:80", "nginx"]).ok();
    let endpoint = one.skep(&["service", "inspect", "-f", "{{json .Endpoint}}", "web"]).ok();
    assert!(endpoint.contains(r#""PublishedPort":8080"#) && endpoint.contains(r#""Addr":"10."#), "{endpoint}");
    let node = &wait_running(one, "web", 1)[0].node;
    let node = lab.nodes.iter().find(|other| other.name == *node).unwrap();
    wait_mesh(&lab, 8080, &welcome("latest"));
    let container = swarm::container_of(node, "web");
    one.skep(&[
        "service",
        "update",
        "--limit-memory",
        "64m",
        "--label-add",
        "a=b",
        "--publish-rm",
        "8080:80",
        "--publish-add",
        "9090:80",
        "web",
    ])
    .ok();
    wait_mesh(&lab, 9090, &welcome("latest"));
    let wait_for_limit = |bytes: u64| {
        wait_until(Duration::from_secs(20), "the limit", || {
            let limit = node.skep(&["inspect", "-f", "{{.HostConfig.Memory}}", &container]).ok();
            (limit == bytes.to_string()).then_some(()).ok_or(limit)
        });
    };
    wait_for_limit(64 << 20);
    one.skep(&["service", "update", "--limit-memory", "0", "web"]).ok();
    wait_for_limit(0);
    assert_eq!(swarm::tasks(one, "web").len(), 1, "the task is the same");
}

#[test]
fn service_update_pauses_after_canary_until_promoted() {
    let lab = Lab::new(2).unwrap();
    let one = lab.node(1);
    swarm::form(&lab, 1);
    let canary = ["--update-canary", "1", "--update-monitor", "1s"];
    one.skep(&[&["service", "create", "--name", "web", "--replicas", "3"][..], &canary, &["nginx"]].concat()).ok();
    one.skep(&["service", "promote", "web"]).fails_saying(1, &["service web has no canary to promote"]);
    let output = one.skep(&["service", "update", "--image", "nginx:alpine", "web"]).ok();
    assert!(output.contains("canary: 1 of 3 tasks updated: promote or abort"), "{output}");
    assert_eq!(images(one, "web"), BTreeSet::from(["nginx:latest".to_owned(), "nginx:alpine".to_owned()]));
    let output = one.skep(&["service", "promote", "web"]).ok();
    assert!(output.contains("converged"), "{output}");
    assert_eq!(images(one, "web"), BTreeSet::from(["nginx:alpine".to_owned()]));
    one.skep(&["service", "update", "--image", "nginx:latest", "web"]).ok();
    one.skep(&["service", "abort", "-d", "web"]).ok();
    wait_update(one, "web", "rollback_completed");
    wait_running(one, "web", 3);
    assert_eq!(images(one, "web"), BTreeSet::from(["nginx:alpine".to_owned()]));
}

#[test]
fn stalled_update_and_crash_loop_are_reported() {
    let lab = Lab::new(1).unwrap();
    let one = lab.node(1);
    swarm::form(&lab, 1);
    one.skep(&["service", "create", "-d", "--name", "loop", "--restart-delay", "4s", "busybox", "false"]).ok();
    one.skep(&["logs", "loop"]).fails_saying(1, &["No such container: loop", "loop is a service"]);
    one.skep(&["service", "create", "-d", "--name", "web", "nginx"]).ok();
    wait_running(one, "web", 1);
    one.skep(&[
        "service",
        "update",
        "-d",
        "--update-progress-deadline",
        "2s",
        "--constraint-add",
        "node.labels.disk==tape",
        "web",
    ])
    .ok();
    let status = wait_update(one, "web", "paused");
    assert!(status.contains("got no further within 2s"), "{status}");
    wait_until(Duration::from_secs(60), "the crash loop to be told", || {
        let tasks = swarm::tasks(one, "loop");
        let is_reported = tasks.iter().any(|task| task.error.starts_with("\"crash loop: next start in "));
        is_reported.then_some(()).ok_or(format!("{tasks:#?}"))
    });
}

/// Sends each datagram back. Every Debian has perl, which needs none of its modules for this.
const ECHO: &str = "$SIG{TERM} = sub { exit }; socket(S, 2, 2, 0); bind(S, pack('S n x12', 2, 9000)) or die; \
                    send(S, $text, 0, $from) while defined($from = recv(S, $text, 99, 0));";

/// The health check interval for starting tasks.
fn often() -> String {
    format!("{}ms", skep_tests::paced(Duration::from_millis(100)).as_millis())
}

/// Makes a service of three tasks that echo at port 9000 of every node, and waits until they do.
fn echo(lab: &Lab) {
    const LIBRARIES: &str = "/host/lib/x86_64-linux-gnu";
    let loader = format!("{LIBRARIES}/ld-linux-x86-64.so.2");
    let create = ["service", "create", "-d", "--name", "echo", "--replicas", "3", "-p", "9000:9000/udp"];
    let files = ["--mount", "type=bind,source=/usr,target=/host,readonly"];
    let health = ["--health-cmd", "grep -q :2328 /proc/net/udp", "--health-start-period", "60s"];
    let program = ["--health-start-interval", &often(), "busybox", &loader, "--library-path", LIBRARIES];
    let args = [&create[..], &files, &health, &program, &["/host/bin/perl", "-e", ECHO]].concat();
    lab.node(1).skep(&args).ok();
    wait_running(lab.node(1), "echo", 3);
    let mut client = swarm::caller(lab, 9000);
    for node in &lab.nodes {
        wait_until(Duration::from_secs(40), &format!("an echo by way of {}", node.name), || client(node));
    }
}

/// A stopping task gets no new connections on any node, and finishes its current requests.
#[test]
fn no_request_fails_while_tasks_are_replaced() {
    // Longer timeouts: if a node is unresponsive for too long, a task is stopped although that node still routes to it.
    let lab = Lab::new(3).unwrap().patient();
    let one = lab.node(1);
    swarm::form(&lab, 1);
    let args = ["service", "create", "-d", "--name", "web", "--replicas", "3", "-p", "8080:80", "--stop-drain", "1s"];
    // A running task may not be listening yet.
    let health = ["--health-cmd", "grep -q :0050 /proc/net/tcp", "--health-start-period", "60s"];
    one.skep(&[&args[..], &health, &["--health-start-interval", &often(), "nginx"]].concat()).ok();
    echo(&lab);
    wait_running(one, "web", 3);
    swarm::wait_answers(&lab, 8080, 3);
    let clients = vec![swarm::passer_by(&lab, 8080), swarm::regular(&lab, 8080), swarm::caller(&lab, 9000)];
    let ((), failures) = swarm::under_load(&lab.nodes, clients, || {
        for service in ["web", "echo"] {
            one.skep(&["service", "update", "--force", "--update-monitor", "0s", service]).ok();
        }
        one.skep(&["service", "scale", "web=6", "echo=6"]).ok();
        one.skep(&["service", "scale", "web=2", "echo=2"]).ok();
        one.skep(&["node", "update", "--availability", "drain", "node2"]).ok();
        wait_until(Duration::from_secs(40), "the node to be empty", || {
            let remaining = swarm::containers(lab.node(2));
            remaining.is_empty().then_some(()).ok_or(format!("{remaining:?}"))
        });
        wait_running(one, "web", 2);
        wait_running(one, "echo", 2);
    });
    assert!(failures.is_empty(), "{failures:#?}");
    one.skep(&["service", "rm", "web", "echo"]).ok();
}

/// A client with default timeouts: it waits until the kernel gives up.
fn patient(lab: &Lab) -> Client<'_> {
    Box::new(move |node| {
        let address = node.at(8080);
        let response = lab.node(1).namespace.inside(move || {
            let mut stream = TcpStream::connect(address)?;
            stream.set_read_timeout(Some(slow(Duration::from_secs(30))))?;
            stream.write_all(b"GET /host HTTP/1.0\r\n\r\n")?;
            Ok(stream.read_to_end(&mut Vec::new())?)
        });
        response.map(drop).map_err(|error| format!("{error:#}"))
    })
}

/// Pending connections are redirected to the other tasks as soon as the loss is detected.
#[test]
fn node_loss_fails_only_requests_in_flight_on_that_node() {
    const CLIENTS: usize = 3;
    let lab = Lab::new(3).unwrap();
    let one = lab.node(1);
    swarm::form(&lab, 1);
    one.skep(&["service", "create", "-d", "--name", "web", "--mode", "global", "-p", "8080:80", "nginx"]).ok();
    wait_running(one, "web", 3);
    swarm::wait_answers(&lab, 8080, 3);
    let clients = (0..CLIENTS).map(|_| patient(&lab)).collect();
    let ((), failures) = swarm::under_load(&lab.nodes[..2], clients, || {
        lab.node(3).partition().unwrap();
        wait_status(one, "node3", "Down");
    });
    assert!(failures.len() <= CLIENTS, "each was answered by it once at most: {failures:#?}");
    lab.node(3).heal().unwrap();
}

#[test]
fn service_create_keeps_waiting_across_leader_change() {
    let lab = Lab::new(3).unwrap();
    let (one, two) = (lab.node(1), lab.node(2));
    swarm::form(&lab, 3);
    let create = ["service", "create", "-q", "--name", "late", "--constraint", "node.labels.there==1", "nginx"];
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| two.skep(&create));
        wait_until(Duration::from_secs(30), "a task that waits", || {
            let output = two.skep(&["service", "ps", "--no-trunc", "late"]).to_string();
            output.contains("no suitable node").then_some(()).ok_or(output)
        });
        one.kill_agent();
        two.skep(&["node", "update", "--label-add", "there=1", "node2"]).ok();
        waiting.join().unwrap().ok();
    });
}

#[test]
fn service_stays_reachable_on_removed_network_until_last_task_leaves() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    swarm::init(node);
    node.skep(&["network", "create", "-d", "overlay", "--attachable", "old"]).ok();
    let args = ["service", "create", "-d", "--name", "web", "--replicas", "2", "--network", "name=old,alias=www"];
    node.skep(&[&args[..], &["--update-canary", "1", "--update-monitor", "1s", "nginx"]].concat()).ok();
    swarm::wait_running(node, "web", 2);
    node.skep(&["run", "-d", "--name", "client", "--network", "old", "busybox", "sleep", "100000"]).ok();
    node.skep(&["service", "update", "--network-rm", "old", "web"]).ok();
    node.skep(&["service", "create", "-d", "--name", "bare", "--replicas", "0", "--network", "host", "nginx"]).ok();
    node.skep(&["service", "update", "-d", "--network-rm", "host", "bare"]).ok();
    assert!(!node.skep(&["service", "inspect", "-f", "{{json .Spec.TaskTemplate}}", "bare"]).ok().contains("\"host\""));
    for address in ["http://web/host", "http://www/host"] {
        node.skep(&["exec", "client", "timeout", "10", "wget", "-q", "-O", "-", address]).ok();
    }
    node.skep(&["service", "promote", "web"]).ok();
    node.skep(&["rm", "-f", "client"]).ok();
    node.skep(&["network", "rm", "old"]).ok();
}

/// A manager and a worker, with services that have a short update monitoring period.
fn with_services(services: &[&str]) -> Lab {
    let lab = Lab::new(2).unwrap();
    swarm::form(&lab, 1);
    for line in services {
        let line = format!("service create --update-monitor 1s --name {line}");
        lab.node(1).skep(&Vec::from_iter(line.split(' '))).ok();
    }
    lab
}

#[test]
fn service_update_fails_without_waiting_for_a_task_on_a_paused_node() {
    let lab = with_services(&["db --replicas 2 --label skep.data=separate --mount src=data,dst=/data nginx"]);
    let one = lab.node(1);
    one.skep(&["node", "update", "--availability", "pause", "node2"]).ok();
    one.skep(&["service", "update", "--force", "db"]).fails_saying(1, &["keeps its old version, because node2"]);
    one.skep(&["node", "update", "--availability", "pause", "node1"]).ok();
    one.skep(&["service", "update", "--force", "db"]).fails_saying(1, &["takes tasks again"]);
}

#[test]
fn service_update_does_not_hang_on_replicas_that_will_not_be_restarted() {
    let lab = with_services(&[
        "each --mode global --constraint node.labels.off!=1 nginx",
        "done --constraint node.hostname==node2 --restart-condition on-failure busybox true",
        "once --constraint node.hostname==node2 --restart-condition none nginx",
    ]);
    let one = lab.node(1);
    let touch = |name: &str| one.skep(&["service", "update", "--label-add", "a=b", name]);
    one.skep(&["node", "update", "--label-add", "off=1", "node2"]).ok();
    wait_running(one, "each", 1);
    touch("each").ok();
    one.skep(&["node", "update", "--availability", "drain", "--stop-tasks", "node2"]).ok();
    wait_running(one, "once", 0);
    touch("done").ok();
    touch("once").fails_saying(1, &["does not restart it"]);
}

#[test]
fn service_scale_waits_for_new_tasks_during_canary() {
    let lab = with_services(&["web --replicas 2 --update-canary 1 nginx"]);
    let one = lab.node(1);
    one.skep(&["service", "update", "--force", "web"]).ok();
    one.skep(&["service", "scale", "web=6"]).ok();
    assert_eq!(swarm::running(one, "web").len(), 6);
}

#[test]
fn connections_outlast_the_removal_of_their_service() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    swarm::init(node);
    // With this balancing mode, connections pass the load balancer even on the task's own node, and IPVS where available.
    let command = "service create -d --name echo -p 8080:80 --endpoint-balance least-connections --stop-drain 5m \
                 --init busybox nc -ll -p 80 -e cat";
    node.skep(&Vec::from_iter(command.split(' '))).ok();
    wait_running(node, "echo", 1);
    let vip = node.skep(&["service", "inspect", "-f", "{{(index .Endpoint.VirtualIPs 0).Addr}}", "echo"]).ok();
    let vip = format!(" {}/32", vip.split_once('/').unwrap().0);
    let mesh = format!("--net={}", node.run_root.join("netns/ingress_sbox").display());
    let has_vip = || node.namespace.tool(&["nsenter", &mesh, "ip", "-br", "addr"]).is_ok_and(|all| all.contains(&vip));
    let (published, limit) = (node.at(8080), Duration::from_secs(60));
    let open = || lab.switch.inside(move || Ok(TcpStream::connect(published)?)).map_err(|error| error.to_string());
    let mut stream = wait_until(limit, "the port", open);
    stream.set_read_timeout(Some(slow(limit))).unwrap();
    let mut echo = || stream.write_all(b"?").and_then(|()| stream.read_exact(&mut [0]));
    echo().unwrap();
    node.skep(&["service", "rm", "echo"]).ok();
    wait_until(limit, "the port to close", || open().err().ok_or("it is open".to_owned()));
    assert!(has_vip());
    echo().unwrap();
    stream.shutdown(std::net::Shutdown::Write).unwrap();
    assert_eq!(stream.read(&mut [0]).unwrap(), 0);
    wait_until(limit, "the address to go", || (!has_vip()).then_some(()).ok_or(vip.clone()));
}
