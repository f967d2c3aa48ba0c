//! Finds resources that removed containers have leaked on a node.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::lab::{Lab, Node, words};
use crate::{swarm, sweep, wait_until};

/// The name prefix of the host end of a container's veth pair.
const LINK_PREFIX: &str = "skv";
/// The directories under a node's run root that record its containers' networks.
const RECORDS: [&str; 2] = ["net/sandboxes", "netns"];

/// Whether process `pid` works for the node whose run root is `run_root`.
#[must_use]
pub fn belongs(pid: i32, run_root: &Path) -> bool {
    let run_root = run_root.display().to_string();
    words(pid, "environ").contains(&format!("SKEP_RUN_ROOT={run_root}"))
        || words(pid, "cmdline").iter().any(|arg| arg.contains(&run_root))
}

/// Mounts, processes, cgroups, links, records and rules that only a container or a swarm can have made; the node's
/// bridges are not among them. For a node that is in no swarm and has no running container.
#[must_use]
pub fn of(node: &Node) -> Vec<String> {
    let mut leaked = Vec::new();
    for directory in [&node.root, &node.run_root] {
        for mount in sweep::mounts_below(directory).into_iter().filter(|mount| *mount != node.run_root) {
            leaked.push(format!("mount {}", mount.display()));
        }
    }
    for pid in sweep::pids() {
        if belongs(pid, &node.run_root) {
            leaked.push(format!("process {pid} {}", words(pid, "cmdline").join(" ")));
        }
    }
    let parent = node.cgroup_parent.trim_start_matches('/');
    for hierarchy in sweep::hierarchies() {
        let parent: PathBuf = hierarchy.join(parent);
        for cgroup in sweep::cgroups_below(&parent) {
            if cgroup != parent && cgroup != parent.join("shims") {
                leaked.push(format!("cgroup {}", cgroup.display()));
            }
        }
    }
    for link in links(node) {
        if link.starts_with(LINK_PREFIX) {
            leaked.push(format!("link {link}"));
        }
    }
    for directory in RECORDS.map(|directory| node.run_root.join(directory)) {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            leaked.push(format!("file {}", entry.path().display()));
        }
    }
    let tables = node.namespace.tool(&["nft", "list", "tables"]);
    let tables = tables.unwrap_or_default();
    leaked.extend(tables.lines().map(str::trim).filter(|table| table.ends_with(" skep")).map(str::to_owned));
    leaked
}

/// The kernel's network configuration in each of a node's namespaces: links, addresses, routes, neighbours, forwarding entries for other
/// nodes, rules and virtual servers. Dynamically learned entries are excluded.
#[must_use]
pub fn kernel_state(node: &Node) -> BTreeSet<String> {
    const QUERIES: [&[&str]; 8] = [
        &["ip", "-br", "link"],
        &["ip", "-br", "addr"],
        &["ip", "route"],
        &["ip", "-6", "route"],
        &["ip", "neigh", "show", "nud", "permanent"],
        &["bridge", "fdb"],
        &["nft", "list", "ruleset"],
        &["ipvsadm", "-S", "-n"],
    ];
    let node_netns = node.namespace.net.clone();
    let others = fs::read_dir(node.run_root.join("netns")).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut state = BTreeSet::new();
    for file in std::iter::once(node_netns).chain(others) {
        let net = format!("--net={}", file.display());
        let netns_name = file.file_name().unwrap_or_default().display().to_string();
        for query in QUERIES {
            // Not every kernel has IPVS.
            let output = crate::program::tool(&[&["nsenter", &net], query].concat()).unwrap_or_default();
            let lines = output.lines().filter(|line| query[0] != "bridge" || line.contains("permanent"));
            state.extend(lines.map(|line| format!("{netns_name}: {}: {}", query.join(" "), line.trim())));
        }
    }
    state
}

/// Forms a swarm in a three-node lab, creates `count` published services of three tasks each, and removes them.
///
/// # Panics
/// When a command fails, or the kernel's network state ([`kernel_state`]) differs from that before the services.
pub fn none_of_services(lab: &Lab, count: usize) {
    let one = lab.node(1);
    swarm::form(lab, 1);
    one.skep(&["network", "create", "-d", "overlay", "--ipv6", "--subnet", "10.40.0.0/16", "app"]).ok();
    // This global service keeps the network on every node.
    let create = ["service", "create", "-d", "--network", "app", "--name"];
    one.skep(&[&create[..], &["stays", "--mode", "global", "busybox", "sleep", "100000"]].concat()).ok();
    swarm::wait_running(one, "stays", 3);
    for node in &lab.nodes {
        // Once a task resolves in DNS, its kernel state is already programmed.
        let container = swarm::container_of(node, "stays");
        wait_until(Duration::from_secs(30), &format!("{} to know all tasks", node.name), || {
            let tasks = swarm::lookup(node, &container, "tasks.stays");
            (tasks.len() == 3).then_some(()).ok_or(format!("{tasks:?}"))
        });
    }
    let snapshot = || lab.nodes.iter().map(kernel_state).collect::<Vec<BTreeSet<String>>>();
    let mut before = snapshot();
    wait_until(Duration::from_secs(30), "the nodes to know each other", || {
        let previous = std::mem::replace(&mut before, snapshot());
        (previous == before).then_some(()).ok_or("it changes still".to_owned())
    });
    let names: Vec<String> = (0..count).map(|number| format!("s{number}")).collect();
    for (name, port) in names.iter().zip(8001..) {
        let port = format!("{port}:80");
        one.skep(&[&create[..], &[name, "--replicas", "3", "-p", &port, "busybox", "sleep", "100000"]].concat()).ok();
    }
    for name in &names {
        swarm::wait_running(one, name, 3);
    }
    assert!(snapshot().iter().zip(&before).all(|(now, before)| now.difference(before).count() > count));
    one.skep(&names.iter().fold(vec!["service", "rm"], |mut args, name| {
        args.push(name);
        args
    }))
    .ok();
    // Only count the containers: querying every namespace would take CPU time from their removal.
    wait_until(Duration::from_secs(60 + count as u64), "the tasks to be gone", || {
        let counts: Vec<usize> = lab.nodes.iter().map(connected).collect();
        counts.iter().all(|counts| *counts == 1).then_some(()).ok_or(format!("{counts:?}"))
    });
    wait_until(Duration::from_secs(60), "everything to be gone", || {
        let differences: Vec<String> = snapshot()
            .iter()
            .zip(&before)
            .flat_map(|(now, before)| now.symmetric_difference(before).cloned().collect::<Vec<_>>())
            .collect();
        differences.is_empty().then_some(()).ok_or(format!("{differences:#?}"))
    });
}

/// The number of the node's containers that are connected to their networks.
#[must_use]
pub fn connected(node: &Node) -> usize {
    let records = fs::read_dir(node.run_root.join(RECORDS[0])).into_iter().flatten().flatten();
    records.filter(|record| !record.file_name().as_encoded_bytes().starts_with(b".")).count()
}

/// The names of the links in the node's own network namespace.
#[must_use]
pub fn links(node: &Node) -> BTreeSet<String> {
    let listed = node.namespace.tool(&["ip", "-o", "link", "show"]).unwrap_or_default();
    listed
        .lines()
        .filter_map(|line| line.split(": ").nth(1))
        .map(|name| name.split('@').next().unwrap_or(name).to_owned())
        .filter(|name| name != "lo" && name != "eth0")
        .collect()
}
