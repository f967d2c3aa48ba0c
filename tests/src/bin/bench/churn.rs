//! Client-visible failures and leftover node state under task churn, at rates and scales too slow for tests.

use std::net::{Ipv4Addr, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use skep_tests::namespace::Namespace;
use skep_tests::program::start;
use skep_tests::{Lab, dns, leaks, swarm, wait_until};

use crate::failures::print;
use crate::services::make_services;
use crate::traffic::{RESOLVER, namespace_of};

const NODES: u8 = 3;
const LIMIT: Duration = Duration::from_secs(60);
/// Services whose names and addresses are watched while a node is cut off.
const WATCHED: usize = 10;
/// The number of services that are created and removed.
const MANY: usize = 500;
/// Tasks of a full node.
const CROWD: usize = 250;
/// Pages of the lab's nginx, and how it treats their connections.
const PAGES: [(&str, &str); 3] = [
    ("", "a connection for each request"),
    ("usual", "connections of 1,000 requests, as nginx has them"),
    ("lasting", "connections that outlast --stop-drain"),
];

/// Prints the failed requests during changes, how long entries stay stale in `rounds` partitions, and the leftovers of many services.
pub(crate) fn measure(rounds: usize) -> Result<()> {
    requests()?;
    partitions(rounds)?;
    crowded()?;
    let (start, lab) = (Instant::now(), Lab::new(NODES)?);
    leaks::none_of_services(&lab, MANY);
    println!("{MANY} services of three tasks have left nothing, after {:.0?}", start.elapsed());
    print_warnings(&lab)
}

/// Drains a node that runs a task of each of many services, while a client requests the services round robin.
fn crowded() -> Result<()> {
    let lab = Lab::new(NODES)?;
    let (manager, drained) = (lab.node(1), lab.node(NODES.into()));
    swarm::form(&lab, 1);
    let ports: Vec<u16> = (8001..).take(CROWD).collect();
    let args = |number: usize| format!("--name s{number} --replicas 3 -p {}:80 nginx", ports[number]);
    make_services(&lab.nodes[..1], CROWD, args)?;
    for (number, port) in ports.iter().enumerate() {
        swarm::wait_running(manager, &format!("s{number}"), NODES.into());
        swarm::wait_mesh(&lab, *port, "");
    }
    let (mut sent, start) = (0, Instant::now());
    let client: swarm::Client<'_> = Box::new(|node| {
        sent += 1;
        swarm::fetch(manager, node, ports[sent % CROWD], "/").map(drop)
    });
    let ((), failures) = swarm::under_load(&lab.nodes, vec![client], || {
        manager.skep(&["node", "update", "--availability", "drain", "--wait=false", &drained.name]).ok();
        wait_until(LIMIT * 5, "the node to be empty", || match leaks::connected(drained) {
            0 => Ok(()),
            remaining => Err(format!("{remaining} are left")),
        });
    });
    let failed = failures.len();
    println!("a node of {CROWD} tasks is drained in {:.0?}: {failed} of {sent} requests failed", start.elapsed());
    failures.iter().take(3).for_each(|failure| println!("  {failure}"));
    print_warnings(&lab)
}

/// Agents warn of tasks that they stop too soon, of shims that they kill, and of sessions that they lose.
fn print_warnings(lab: &Lab) -> Result<()> {
    let logs = lab.nodes.iter().map(|node| std::fs::read_to_string(node.root.join("agent.log")));
    let logs = logs.collect::<Result<String, _>>()?;
    let warnings: Vec<&str> = logs.lines().filter(|line| line.contains(" WARN ") || line.contains(" ERROR ")).collect();
    println!("  the agents have warned {} times", warnings.len());
    warnings.iter().take(3).for_each(|warning| println!("  {warning}"));
    Ok(())
}

/// `wrk` requests a different page from each node during an update, a scale-down and a drain.
fn requests() -> Result<()> {
    let lab = Lab::new(NODES)?;
    let manager = lab.node(1);
    swarm::form(&lab, 1);
    let create = ["service", "create", "--name", "web", "--replicas", "6", "-p", "8080:80"];
    // Use a health check, because a running task may not be listening yet.
    let health = ["--health-cmd", "grep -q :0050 /proc/net/tcp", "--health-interval", "500ms"];
    manager.skep(&[&create[..], &health, &["nginx"]].concat()).ok();
    swarm::wait_answers(&lab, 8080, 6);
    let mut loads = Vec::new();
    for (node, (page, _)) in lab.nodes.iter().zip(PAGES) {
        let url = format!("http://{}/{page}", node.at(8080));
        loads.push(start(lab.switch.command().args(["wrk", "-t1", "-c8", "-d10m", &url]))?);
    }
    manager.skep(&["service", "update", "--force", "--update-monitor", "0s", "web"]).ok();
    manager.skep(&["service", "scale", "web=3"]).ok();
    manager.skep(&["node", "update", "--availability", "drain", "--wait=false", &lab.node(2).name]).ok();
    wait_until(LIMIT, "the node to be empty", || {
        let remaining = swarm::containers(lab.node(2));
        remaining.is_empty().then_some(()).ok_or(format!("{remaining:?}"))
    });
    println!("through an update, a scale-down and a drain; target: no request fails:");
    for (load, (_, name)) in loads.into_iter().zip(PAGES) {
        kill(Pid::from_raw(load.pid().try_into()?), Signal::SIGINT)?;
        let output = load.finish(LIMIT)?.success()?;
        let (count, _) = output.lines().find_map(|line| line.split_once(" in ")).context("wrk tells no count")?;
        let failed: String =
            output.lines().filter(|line| line.contains("errors") || line.contains("Non-2xx")).collect();
        println!("  {name}: {}; {}", count.trim(), if failed.is_empty() { "none failed" } else { failed.trim() });
    }
    Ok(())
}

/// Measures the time from the manager showing a node as down, or as ready again, until no node forwards to its former tasks.
fn partitions(rounds: usize) -> Result<()> {
    let (mut cut, mut healed) = (Vec::new(), Vec::new());
    for _ in 0..rounds {
        let lab = Lab::new(NODES)?;
        let (manager, lost) = (lab.node(1), lab.node(NODES.into()));
        swarm::form(&lab, 1);
        manager.skep(&["network", "create", "-d", "overlay", "--attachable", "app"]).ok();
        make_services(&lab.nodes[..1], WATCHED, |number| format!("--name s{number} --network app --replicas 3 nginx"))?;
        for number in 0..WATCHED {
            swarm::wait_running(manager, &format!("s{number}"), NODES.into());
        }
        let address = |task: &String| {
            lost.skep(&["inspect", "-f", "{{.NetworkSettings.Networks.app.IPAddress}}", task]).ok().trim().parse()
        };
        let stale = swarm::containers(lost).iter().map(address).collect::<Result<Vec<Ipv4Addr>, _>>()?;
        ensure!(!stale.is_empty(), "{} has no tasks to lose", lost.name);
        let mut clients = Vec::new();
        for node in &lab.nodes {
            node.skep(&["run", "-d", "--name", "client", "--network", "app", "busybox", "sleep", "1000"]).ok();
            clients.push(namespace_of(node, "client"));
        }
        until_fresh(&clients, &[]);
        lost.partition()?;
        swarm::wait_status(manager, &lost.name, "Down");
        cut.push(until_fresh(&clients[..clients.len() - 1], &stale));
        lost.heal()?;
        swarm::wait_status(manager, &lost.name, "Ready");
        healed.push(until_fresh(&clients, &stale));
    }
    print("node down, to no stale name or backend", cut, "2 s");
    print("node ready again, to the same", healed, "2 s");
    Ok(())
}

fn until_fresh(clients: &[Namespace], stale: &[Ipv4Addr]) -> Duration {
    let start = Instant::now();
    for client in clients {
        wait_until(LIMIT, "names and virtual addresses to be fresh", || {
            let stale = stale.to_vec();
            let all = client.inside(move || (0..WATCHED).try_for_each(|number| fresh(&format!("s{number}"), &stale)));
            all.map_err(|error| format!("{error:#}"))
        });
    }
    start.elapsed()
}

/// Fails if the service's name resolves to a `stale` task, or its VIP forwards to an unresponsive one.
fn fresh(service: &str, stale: &[Ipv4Addr]) -> Result<()> {
    let tasks = dns::ask_udp(RESOLVER, &format!("tasks.{service}"))?.addresses;
    ensure!(!tasks.iter().any(|task| stale.contains(task)), "{service} has {tasks:?}");
    let address = *dns::ask_udp(RESOLVER, service)?.addresses.first().context("no virtual address")?;
    // Connect once per possible backend: the service's tasks and a stale one.
    for _ in 0..=NODES {
        TcpStream::connect_timeout(&(address, 80).into(), Duration::from_millis(100))?;
    }
    Ok(())
}
