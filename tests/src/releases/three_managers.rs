//! The swarm of three managers that each release leaves stopped for the upgrade tests.

use std::time::Duration;

use anyhow::Result;

use super::listings::wait_for_output;
use super::routes_and_backups::{skep, store};
use super::{Earlier, IMAGE, push_image, wait_in_task};
use crate::{Lab, Node, swarm, wait_until};

const PORT: u16 = 8080;
/// The node with the volume of the service `pinned`.
const HOLDER: usize = 2;
const SLEEP: &str = "/busybox sleep 100000";

/// Pushes the stored image, and creates a service from it.
///
/// # Errors
/// The image cannot be pushed.
///
/// # Panics
/// The command fails.
pub fn create_service(lab: &Lab, manager: &Node, flags: &str, command: &str) -> Result<()> {
    let busybox = push_image(lab)?;
    let times = "--stop-grace-period 0s --restart-delay 100ms --update-monitor 500ms";
    skep(manager, &format!("service create -d {times} --mount {busybox} {flags} {IMAGE} {command}"));
    Ok(())
}

/// Stores a service with a task and a volume on each node, one whose volume is on one node, and a secret if the release has them. The
/// lab's nodes are the managers of a swarm of that release.
///
/// # Errors
/// The image or a file cannot be written.
///
/// # Panics
/// A command fails.
pub fn populate(release: Earlier, lab: &Lab) -> Result<()> {
    let (one, holder) = (lab.node(1), lab.node(HOLDER));
    let on_holder = format!("node.hostname=={}", holder.name);
    skep(one, "network create -d overlay overlay");
    skep(one, "node update --label-add rack=c node3");
    let (secret, affinity) = if release.has_stacks {
        store(one, "secret create password", "sesame")?;
        ("--secret password", "--volume-affinity")
    } else {
        ("", "")
    };
    let flags = format!("--name everywhere --mode global --network overlay -p {PORT}:8000 --mount src=own,dst=/data");
    create_service(lab, one, &format!("{flags} {secret}"), "/busybox httpd -f -p 8000 -h /")?;
    // With these tasks, the scheduler prefers every other node to the holder.
    create_service(lab, one, &format!("--name ballast --replicas 2 --constraint {on_holder}"), SLEEP)?;
    create_service(
        lab,
        one,
        &format!("--name pinned --constraint {on_holder} --mount src=pinned,dst=/data {affinity}"),
        SLEEP,
    )?;
    for node in &lab.nodes {
        wait_in_task(node, "everywhere", &format!("echo -n {} >/data/file && echo -n ok", node.name), "ok");
    }
    wait_in_task(holder, "pinned", "echo -n rows >/data/file && echo -n ok", "ok");
    if release.has_stacks {
        skep(one, &format!("service update --constraint-rm {on_holder} pinned"));
    }
    if release.has_history {
        wait_for_output(one, "volume ls --all-nodes --filter name=pinned --format {{.DataID}}", |id| {
            !id.trim().is_empty()
        });
    }
    verify_tasks(release, lab);
    Ok(())
}

/// Checks that the store, as `manager` reads it, has the objects of [`populate`].
///
/// # Panics
/// One is missing.
pub fn verify_objects(release: Earlier, manager: &Node) {
    let services = skep(manager, "service ls --format {{.Name}}");
    for service in ["ballast", "everywhere", "pinned"] {
        assert!(services.lines().any(|name| name == service), "{services}");
    }
    assert_eq!(skep(manager, "node inspect -f {{.Spec.Labels.rack}} node3"), "c");
    assert_eq!(skep(manager, "network inspect -f {{.Driver}} overlay"), "overlay");
    if release.has_stacks {
        assert_eq!(skep(manager, "secret ls --format {{.Name}}"), "password");
    }
}

/// Waits until the tasks of [`populate`] run with their data, and each node's published port reaches all of them.
///
/// # Panics
/// They do not.
pub fn verify_tasks(release: Earlier, lab: &Lab) {
    for node in &lab.nodes {
        wait_in_task(node, "everywhere", "/busybox cat /data/file", &node.name);
        if release.has_stacks {
            wait_in_task(node, "everywhere", "/busybox cat /run/secrets/password", "sesame");
        }
    }
    wait_in_task(lab.node(HOLDER), "pinned", "/busybox cat /data/file", "rows");
    for node in &lab.nodes {
        let mut unseen = Vec::from_iter(lab.nodes.iter().map(|node| &node.name));
        wait_until(Duration::from_secs(90), &format!("all tasks to answer by way of {}", node.name), || {
            let name = swarm::fetch(lab.node(1), node, PORT, "/data/file")?;
            unseen.retain(|it| **it != name);
            unseen.is_empty().then_some(()).ok_or(format!("{unseen:?}"))
        });
    }
    swarm::wait_running(lab.node(1), "ballast", 2);
}
