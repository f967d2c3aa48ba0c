//! Image distribution between nodes: an image is fetched from its registry at most once.

use std::time::Duration;

use skep_tests::rogue::{Fault, RogueRegistry};
use skep_tests::swarm::{self, wait_running};
use skep_tests::{Lab, Node, wait_until};

use crate::images::rogue;

const SLEEP: [&str; 2] = ["sleep", "100000"];

fn create(node: &Node, name: &str, flags: &[&str], image: &str) -> skep_tests::Finished {
    node.skep(&[&["service", "create", "-d", "--name", name], flags, &[image], &SLEEP].concat())
}

/// The registry's blob requests (configs and layers).
fn blobs(registry: &RogueRegistry) -> Vec<String> {
    registry.requests().into_iter().filter(|request| request.contains("/blobs/")).collect()
}

/// Waits until `image distribution` shows `expected`.
#[track_caller]
fn wait_shown(node: &Node, format: &str, expected: &str) {
    wait_until(Duration::from_secs(20), &format!("{expected:?} as {format}"), || {
        let output = node.skep(&["image", "distribution", "--format", format]);
        output.stdout.contains(expected).then_some(()).ok_or(output.to_string())
    });
}

#[test]
fn twenty_tasks_on_three_nodes_pull_image_from_registry_once() {
    // Longer timeouts, because a slow peer is skipped in favour of the registry.
    let lab = Lab::without_images(3).unwrap().patient();
    let one = lab.node(1);
    swarm::form(&lab, 1);
    let registry = rogue(&lab, 5001, Fault::None);
    let image = format!("{}/library/busybox:latest", registry.address);
    create(one, "web", &["--replicas", "20"], &image).ok();
    let tasks = wait_running(one, "web", 20);
    assert!(lab.nodes.iter().all(|node| tasks.iter().any(|task| task.node == node.name)), "{tasks:#?}");
    assert_eq!(blobs(&registry).len(), 2, "a configuration and a layer: {:#?}", registry.requests());
    wait_shown(one, "{{.Image}} {{.Nodes}}", &format!("{image} node1, node2, node3"));
    lab.node(2).skep(&["image", "distribution"]).fails_saying(1, &["not a swarm manager"]);
}

#[test]
fn image_loaded_on_one_node_is_distributed_to_all_nodes() {
    let lab = Lab::new(3).unwrap();
    let one = lab.node(1);
    swarm::form(&lab, 1);
    let archive = lab.directory().join("app.tar");
    let path = archive.to_str().unwrap();
    one.skep(&["pull", "-q", "busybox"]).ok();
    one.skep(&["tag", "busybox", "app:1"]).ok();
    one.skep(&["save", "-o", path, "app:1"]).ok();
    one.skep(&["rmi", "app:1", "busybox"]).ok();
    one.skep(&["load", "-i", path]).ok();
    let created = create(one, "app", &["--mode", "global"], "app:1");
    assert!(created.code == 0 && created.stderr.contains("copy it from this node"), "{created}");
    assert_eq!(wait_running(one, "app", 3).len(), 3);
    wait_shown(one, "{{.Image}} {{.Nodes}}", "app:1 node1, node2, node3");
}

/// Creates a local image called `name` on `node`.
fn make(node: &Node, name: &str) {
    node.skep(&["create", "--name", "base", "busybox"]).ok();
    node.skep(&["commit", "-m", &node.name, "base", name]).ok();
    node.skep(&["rm", "base"]).ok();
}

/// Creates a service from `image` until its stderr contains `expected`, and returns that: a node's images are reported with a delay of some
/// seconds.
#[track_caller]
fn wait_for_message(node: &Node, image: &str, expected: &str) -> String {
    wait_until(Duration::from_secs(20), &format!("{expected:?} to be said of {image}"), || {
        let created = create(node, "try", &["--replicas", "0"], image);
        if created.code == 0 {
            node.skep(&["service", "rm", "try"]).ok();
        }
        if created.code == 0 && created.stderr.contains(expected) {
            Ok(created.stderr)
        } else {
            Err(created.to_string())
        }
    })
}

#[test]
fn manager_image_is_distributed_by_name_and_worker_image_only_by_digest() {
    let lab = Lab::new(3).unwrap();
    let (one, two, worker) = (lab.node(1), lab.node(2), lab.node(3));
    swarm::form(&lab, 2);
    make(two, "app:1");
    wait_for_message(one, "app:1", "copy it from node2.");
    let at_once = ["--mode", "global", "--update-parallelism", "0", "--stop-grace-period", "100ms"];
    create(one, "app", &at_once, "app:1").ok();
    assert_eq!(wait_running(one, "app", 3).len(), 3);

    make(worker, "web:local");
    let warning = wait_for_message(one, "web:local", "Node node3 has an image of that name");
    let pinned = warning.lines().find(|line| line.starts_with("web:local@sha256:")).unwrap();
    let created = create(one, "web", &["--mode", "global"], pinned);
    assert!(created.code == 0 && created.stderr.contains("copy it from node3."), "{created}");
    assert_eq!(wait_running(one, "web", 3).len(), 3);

    // The same applies when updating an existing service.
    one.skep(&["service", "update", "-d", "--image", pinned, "app"]).ok();
    wait_until(Duration::from_secs(40), "app to run the other image", || {
        let tasks = swarm::running(one, "app");
        let is_new = tasks.len() == 3 && tasks.iter().all(|task| task.image == "web:local");
        is_new.then_some(()).ok_or(format!("{tasks:#?}"))
    });

    make(two, "web:local");
    let warning = wait_for_message(one, "web:local", "Other nodes have other images of that name");
    assert!(warning.contains("from node2.") && warning.contains(&format!("{pinned} on node3")), "{warning}");
}

#[test]
fn service_create_keeps_image_tag_without_digest_when_registry_is_unreachable() {
    let lab = Lab::without_images(1).unwrap();
    let one = lab.node(1);
    swarm::form(&lab, 1);
    let registry = rogue(&lab, 5001, Fault::None);
    let image = format!("{}/library/busybox:latest", registry.address);
    one.skep(&["pull", "-q", &image]).ok();
    drop(registry);
    let created = create(one, "web", &[], &image);
    assert!(created.code == 0 && created.stderr.contains("Each node will access"), "{created}");
    let format = "{{.Spec.TaskTemplate.ContainerSpec.Image}}";
    assert_eq!(one.skep(&["service", "inspect", "-f", format, "web"]).ok(), image);
}

#[test]
fn image_distribution_recovers_when_pulling_node_is_lost() {
    let lab = Lab::without_images(3).unwrap();
    let one = lab.node(1);
    swarm::form(&lab, 1);
    let registry = rogue(&lab, 5001, Fault::Halting);
    let image = format!("{}/library/busybox:latest", registry.address);
    create(one, "first", &["--constraint", "node.hostname==node2"], &image).ok();
    wait_until(Duration::from_secs(20), "node2 to fetch the layer", || {
        let requests = blobs(&registry);
        (requests.len() == 2).then_some(()).ok_or(format!("{requests:?}"))
    });
    create(one, "second", &["--constraint", "node.hostname==node3"], &image).ok();
    wait_shown(one, "{{.Coming}}", "node3");
    lab.node(2).kill_agent();
    registry.go_on();
    assert_eq!(wait_running(one, "second", 1)[0].node, "node3");
}

#[test]
fn service_with_image_id_runs_where_image_exists_without_pulling() {
    let lab = Lab::new(2).unwrap();
    let one = lab.node(1);
    swarm::form(&lab, 1);
    one.skep(&["pull", "-q", "busybox"]).ok();
    let id = one.skep(&["images", "-q", "--no-trunc", "busybox"]).ok();
    for (name, image) in [("whole", id.trim()), ("digits", id.trim().trim_start_matches("sha256:"))] {
        let created = create(one, name, &["--mode", "global", "--restart-condition", "none"], image);
        assert!(created.code == 0 && created.stderr.is_empty(), "{created}");
        wait_until(Duration::from_secs(20), "one task that runs and one that is rejected", || {
            let tasks = swarm::tasks(one, name);
            let runs = tasks.iter().any(|task| task.node == one.name && task.current.starts_with("Running"));
            let lacks =
                tasks.iter().any(|task| task.current.starts_with("Rejected") && task.error.contains("No such image"));
            (runs && lacks).then_some(()).ok_or(format!("{tasks:#?}"))
        });
    }
}

#[test]
fn task_error_names_unreachable_node_with_the_image_and_task_starts_once_reachable() {
    let lab = Lab::new(2).unwrap();
    let (one, two) = (lab.node(1), lab.node(2));
    swarm::form(&lab, 1);
    make(one, "mini:1");
    let reject =
        "table inet test { chain input { type filter hook input priority 0; tcp dport 7946 reject with tcp reset; }; }";
    one.namespace.tool(&["nft", reject]).unwrap();
    create(one, "mini", &["--constraint", "node.hostname==node2"], "mini:1").ok();
    wait_until(Duration::from_secs(90), "an error that names the source", || {
        let tasks = swarm::tasks(one, "mini");
        let is_named = tasks.iter().any(|task| task.error.contains("node node1 has it but is unreachable"));
        is_named.then_some(()).ok_or(format!("{tasks:#?}"))
    });
    one.namespace.tool(&["nft", "delete table inet test"]).unwrap();
    assert_eq!(wait_running(one, "mini", 1)[0].node, two.name);
}
