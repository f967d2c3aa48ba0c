//! A node is Ready only if it can work, and reports what it measures.

use std::fs;
use std::time::Duration;

use skep_tests::swarm::{self, wait_running, wait_status};
use skep_tests::{Finished, Lab, Node, wait_until};

const LIMIT: Duration = Duration::from_secs(120);

#[track_caller]
fn skep(node: &Node, line: &str) -> Finished {
    node.skep(&line.split(' ').collect::<Vec<_>>())
}

fn wait_for_health(node: &Node, status: u16) -> String {
    wait_until(LIMIT, &format!("/health to answer {status}"), || {
        let response = node.get(node.at(9323), "/health").map_err(|error| format!("{error:#}"))?;
        (response.status == status).then(|| response.text()).ok_or(response.text())
    })
}

/// Breaks a worker's networking with `damage`, and repairs it by passing the result to `repair`.
fn check_unready_until_repaired<T>(cause: &str, damage: impl FnOnce(&Node) -> T, repair: impl FnOnce(T)) {
    let lab = Lab::new(2).unwrap();
    let (manager, worker) = (lab.node(1), lab.node(2));
    let _agent = worker.spawn(&["agent", "--metrics", &worker.at(9323).to_string()]).unwrap();
    wait_for_health(worker, 503);
    swarm::form(&lab, 1);
    wait_for_health(worker, 200);
    let create = |options: &str| skep(manager, &format!("service create -d --init {options} busybox sleep 1000")).ok();
    create("--name old --constraint node.role==worker");
    wait_running(manager, "old", 1);
    let old_tasks = skep(manager, "service ps -q old").ok();

    let fault = damage(worker);
    create("--name web --replicas 2 -p 8080:80");
    wait_status(manager, &worker.name, "Unready");
    let (list, details) = (skep(manager, "node ls"), skep(manager, "node inspect --pretty node2"));
    for shown in [list.to_string(), details.ok(), skep(worker, "info").ok(), wait_for_health(worker, 503)] {
        assert!(shown.contains("cannot change its networks") && shown.contains(cause), "{shown}");
    }
    assert!(wait_running(manager, "web", 2).iter().all(|task| task.node == manager.name));
    create("--name new --constraint node.role==worker -p 8081:80");
    wait_until(LIMIT, "the scheduler's reason", || {
        let tasks = swarm::tasks(manager, "new");
        tasks
            .iter()
            .any(|task| task.error.contains("unable to change networks"))
            .then_some(())
            .ok_or(format!("{tasks:?}"))
    });

    repair(fault);
    wait_status(manager, &worker.name, "Ready");
    wait_for_health(worker, 200);
    wait_running(manager, "new", 1);
    wait_running(manager, "old", 1);
    assert_eq!(skep(manager, "service ps -q old").ok(), old_tasks);
}

#[test]
fn a_node_with_a_damaged_network_file_is_unready_until_it_is_repaired() {
    let damage = |node: &Node| {
        let mut paths = fs::read_dir(node.root.join("networks")).unwrap().map(|entry| entry.unwrap().path());
        let path = paths.find(|path| path.extension().is_some_and(|extension| extension == "json")).unwrap();
        let content = fs::read(&path).unwrap();
        fs::write(&path, "").unwrap();
        (path, content)
    };
    check_unready_until_repaired("/networks/", damage, |(path, content)| fs::write(path, content).unwrap());
}

mod extended {
    use std::io::{self, Write};
    use std::net::{TcpListener, TcpStream};

    use super::*;
    use crate::recovery::SmallDisk;

    #[test]
    fn a_node_whose_network_lock_is_held_is_unready_until_it_is_released() {
        let hold = |node: &Node| {
            let lock = fs::File::open(node.run_root.join("net/.lock")).unwrap();
            lock.lock().unwrap();
            lock
        };
        check_unready_until_repaired(&format!("process {}", std::process::id()), hold, drop);
    }

    #[test]
    fn node_health_reports_dead_tunnel_refused_route_and_full_disk_until_fixed() {
        let lab = Lab::new(2).unwrap();
        let (manager, worker) = (lab.node(1), lab.node(2));
        let _disk = SmallDisk::under(worker);
        let volumes = worker.root.join("volumes");
        fs::create_dir(&volumes).unwrap();
        let flags = nix::mount::MsFlags::empty();
        nix::mount::mount(Some("none"), &volumes, Some("tmpfs"), flags, Some("size=1m")).unwrap();
        swarm::form(&lab, 1);
        skep(manager, "swarm update --proxy on").ok();
        // The leader probes tasks itself, but only a proxy's report can show this server.
        let route = "web.internal:80,https-redirect=false,forward-auth=http://127.0.0.1:9999/";
        let options = format!("--constraint node.role==manager --route {route}");
        skep(manager, &format!("service create -d --init --name web {options} busybox httpd -f")).ok();
        wait_running(manager, "web", 1);
        wait_until(LIMIT, "the route to fail", || {
            let address = manager.at(80);
            let get = move || {
                let mut stream = TcpStream::connect(address)?;
                stream.set_read_timeout(Some(skep_tests::slow(LIMIT)))?;
                stream.write_all(b"GET / HTTP/1.0\r\nHost: web.internal\r\n\r\n")?;
                Ok(io::read_to_string(stream)?)
            };
            let response = manager.namespace.inside(get).map_err(|error| format!("{error:#}"))?;
            response.contains(" 502 ").then_some(()).ok_or(response)
        });
        fs::write(volumes.join("filler"), vec![1; 990 << 10]).unwrap();
        let rules = "table inet test { chain input { type filter hook input priority 0; udp dport 4789 drop; }; }";
        worker.namespace.tool(&["nft", rules]).unwrap();
        let wait_for_status = |is_listed: bool| {
            wait_until(LIMIT, "the list of problems", || {
                let shown = skep(manager, "status");
                let parts = ["tunnel", "forward-auth server: Connection refused", volumes.to_str().unwrap()];
                parts.iter().all(|part| shown.stdout.contains(part) == is_listed).then_some(()).ok_or(shown.to_string())
            });
        };
        wait_for_status(true);

        fs::remove_file(volumes.join("filler")).unwrap();
        worker.namespace.tool(&["nft", "delete table inet test"]).unwrap();
        let _server = manager.namespace.inside(|| Ok(TcpListener::bind("127.0.0.1:9999")?)).unwrap();
        wait_for_status(false);
    }
}
