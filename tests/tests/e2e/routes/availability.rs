//! No request fails, and no WebSocket to another service closes, while tasks, agents and proxies are replaced.

use std::process::Command;
use std::sync::mpsc::{TryRecvError, channel};
use std::thread;

use skep_tests::api::finish;
use skep_tests::{Lab, Node, program, swarm, wait_until};

use super::fixture::{LIMIT, Site, WEB, wait_proxies};

/// Each is a run of curl that takes two or three seconds. The last keeps a request in flight at all times.
const CLIENTS: [&str; 3] = [
    "--rate 20/s --http2 -d order https://web.internal/?[1-60]",
    "--rate 10/s --http1.1 -H Connection:close https://web.internal/?[1-30]",
    "--http2 -d order https://web.internal/slow?[1-2]",
];

/// Serves `web` with three tasks, and `streams`.
fn start_site(lab: &Lab) -> Site<'_> {
    let site = Site::new(lab, 1);
    site.create("web", "--replicas 3 --route web.internal:80");
    site.create_streams();
    site.wait_tasks(WEB, 3);
    site
}

fn curl(site: &Site<'_>, node: &Node, line: &str) -> Command {
    site.curl(node, &format!("--fail --fail-early -o /dev/null {line}"))
}

/// For each node, [`CLIENTS`] and an HTTP/1.1 client that never retries.
fn all_clients(site: &Site<'_>, nodes: &[Node]) -> Vec<Command> {
    let mut clients = Vec::new();
    for node in nodes {
        let mut strict = site.python("keep_alive_client.py");
        strict.args(["web.internal", &node.address.to_string()]);
        clients.push(strict);
        clients.extend(CLIENTS.map(|line| curl(site, node, line)));
    }
    clients
}

/// Runs the clients repeatedly during `work`, and returns their failed runs.
pub(super) fn failures_during(clients: impl IntoIterator<Item = Command>, work: impl FnOnce()) -> Vec<String> {
    thread::scope(|scope| {
        // Dropping these stops the clients, also if `work` panics.
        let mut stoppers = Vec::new();
        let mut threads = Vec::new();
        for mut client in clients {
            let (stopper, stopped) = channel::<()>();
            stoppers.push(stopper);
            let first = program::start(&mut client).unwrap();
            threads.push(scope.spawn(move || {
                let mut finished = first.finish(LIMIT).unwrap();
                while finished.code == 0 && stopped.try_recv() == Err(TryRecvError::Empty) {
                    finished = finish(&mut client);
                }
                (finished.code != 0).then(|| finished.to_string())
            }));
        }
        work();
        drop(stoppers);
        threads.into_iter().filter_map(|thread| thread.join().unwrap()).collect()
    })
}

fn assert_undisturbed(site: &Site<'_>, description: &str, work: impl FnOnce()) {
    site.with_websockets(|| {
        let failures = failures_during(all_clients(site, &site.lab.nodes), work);
        assert!(failures.is_empty(), "requests failed during {description}:\n{}", failures.join("\n"));
    });
}

/// Adds a route and waits for it, which shows that every agent controls its proxy.
fn add_route(site: &Site<'_>, host: &str) {
    site.run(&format!("service update -d --route-add {host}:80 web"));
    site.wait_everywhere(&format!("https://{host}/"));
}

#[test]
fn no_proxied_request_fails_during_rolling_update_or_drain() {
    let lab = Lab::new(2).unwrap().patient();
    let site = start_site(&lab);
    assert_undisturbed(&site, "a rolling update", || {
        let before = site.run("service ps -q web");
        site.run("service update --force web");
        let after = site.run("service ps -q --filter desired-state=running web");
        assert!(after.lines().all(|task| !before.contains(task)), "{before}\n\n{after}");
    });
    assert_undisturbed(&site, "a drain", || {
        assert!(!swarm::containers(lab.node(2)).is_empty());
        site.run("node update --availability drain node2");
        wait_until(LIMIT, "node2 to be empty", || {
            let left = swarm::containers(lab.node(2));
            left.is_empty().then_some(()).ok_or(format!("{left:?}"))
        });
        swarm::wait_running(lab.node(1), "web", 3);
    });
}

#[test]
fn no_proxied_request_fails_when_agents_are_killed() {
    let lab = Lab::new(2).unwrap().patient();
    let site = start_site(&lab);
    let proxies = || lab.nodes.iter().map(Node::proxies).collect::<Vec<_>>();
    let before = proxies();
    assert_undisturbed(&site, "an agent kill", || {
        lab.nodes.iter().for_each(Node::kill_agent);
        // The worker comes back first, and has no manager at that time.
        for node in lab.nodes.iter().rev() {
            site.request(node, "https://web.internal/slow").assert(200, &[]);
            node.start_agent().unwrap();
        }
        swarm::wait_leader(&lab);
        add_route(&site, "new.internal");
    });
    assert_eq!(proxies(), before, "the new agents adopt the proxies");
}

#[test]
fn no_request_fails_during_a_proxy_upgrade() {
    let lab = Lab::new(2).unwrap().patient();
    let site = start_site(&lab);
    let copy = lab.directory().join("skep");
    std::fs::copy(skep_tests::skep::binary().unwrap(), &copy).unwrap();
    let old: Vec<Vec<i32>> = lab.nodes.iter().map(|node| wait_proxies(node, 1)).collect();
    assert_undisturbed(&site, "an upgrade", || {
        for node in lab.nodes.iter().rev() {
            node.stop_agent();
            node.clone().with_binary(copy.clone()).start_agent().unwrap();
            // The old proxy stays for its WebSocket.
            wait_proxies(node, 2);
        }
        swarm::wait_leader(&lab);
        add_route(&site, "new.internal");
    });
    for (node, old) in lab.nodes.iter().zip(old) {
        assert_ne!(wait_proxies(node, 1), old, "the old proxy exits with its last connection");
        site.request(node, WEB).assert(200, &[]);
    }
}

/// Only in `make test-all`.
mod extended {
    use super::*;
    use crate::routes::fixture::route_field;

    #[test]
    fn proxy_retries_idempotent_requests_to_lost_node_on_other_tasks() {
        let lab = Lab::new(3).unwrap();
        let (site, one) = (Site::new(&lab, 1), lab.node(1));
        site.create("web", "--mode global --route web.internal:80");
        site.wait_tasks(WEB, 3);
        let readers = lab.nodes[..2].iter().map(|node| curl(&site, node, "--rate 20/s https://web.internal/?[1-40]"));
        let failures = failures_during(readers, || {
            lab.node(3).partition().unwrap();
            swarm::wait_status(one, "node3", "Down");
            wait_until(LIMIT, "two tasks", || {
                let tasks = route_field(one, "web.internal", "Tasks")?;
                (tasks == "2").then_some(()).ok_or(tasks)
            });
        });
        assert!(failures.is_empty(), "{}", failures.join("\n"));
        let failures = failures_during(all_clients(&site, &lab.nodes[..2]), || {
            site.run("service update -d --route-add new.internal:80 web");
            site.wait(one, "https://new.internal/", 200);
        });
        assert!(failures.is_empty(), "{}", failures.join("\n"));
        lab.node(3).heal().unwrap();
        site.wait_tasks("https://new.internal/", 3);
    }
}
