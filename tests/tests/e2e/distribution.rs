//! Images travel between nodes: registries are asked once, or not at all.

use std::time::Duration;

use skep_tests::rogue::{Fault, RogueRegistry};
use skep_tests::swarm::{self, wait_running};
use skep_tests::{Lab, Node, wait_until};

use crate::images::rogue;

const SLEEP: [&str; 2] = ["sleep", "100000"];

fn create(node: &Node, name: &str, flags: &[&str], image: &str) -> skep_tests::Finished {
    node.skep(&[&["service", "create", "-d", "--name", name], flags, &[image], &SLEEP].concat())
}

/// What was asked for of configurations and layers.
fn blobs(registry: &RogueRegistry) -> Vec<String> {
    registry.requests().into_iter().filter(|request| request.contains("/blobs/")).collect()
}

/// Waits until `image distribution` shows `words`.
#[track_caller]
fn wait_shown(node: &Node, format: &str, words: &str) {
    wait_until(Duration::from_secs(20), &format!("{words:?} as {format}"), || {
        let shown = node.skep(&["image", "distribution", "--format", format]);
        shown.stdout.contains(words).then_some(()).ok_or(shown.to_string())
    });
}

#[test]
fn twenty_tasks_on_three_nodes_take_one_image_from_the_registry() {
    // Who does not answer soon is passed over, and the registry asked in his place.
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
fn an_image_that_is_loaded_on_one_node_is_there_for_all() {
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
    let made = create(one, "app", &["--mode", "global"], "app:1");
    assert!(made.code == 0 && made.stderr.contains("copy it from this node"), "{made}");
    assert_eq!(wait_running(one, "app", 3).len(), 3);
    wait_shown(one, "{{.Image}} {{.Nodes}}", "app:1 node1, node2, node3");
}

/// Has `node` call an image of its own `name`.
fn make(node: &Node, name: &str) {
    node.skep(&["create", "--name", "base", "busybox"]).ok();
    node.skep(&["commit", "-m", &node.name, "base", name]).ok();
    node.skep(&["rm", "base"]).ok();
}

/// What is said of a new service of `image` once `words` are in it: what a node has is known some seconds later.
#[track_caller]
fn wait_said(node: &Node, image: &str, words: &str) -> String {
    wait_until(Duration::from_secs(20), &format!("{words:?} to be said of {image}"), || {
        let made = create(node, "try", &["--replicas", "0"], image);
        node.skep(&["service", "rm", "try"]).ok();
        if made.code == 0 && made.stderr.contains(words) { Ok(made.stderr) } else { Err(made.to_string()) }
    })
}

#[test]
fn an_image_of_another_manager_is_there_for_all_and_one_of_a_worker_by_its_digest() {
    let lab = Lab::new(3).unwrap();
    let (one, two, worker) = (lab.node(1), lab.node(2), lab.node(3));
    swarm::form(&lab, 2);
    make(two, "app:1");
    wait_said(one, "app:1", "copy it from node2.");
    let at_once = ["--mode", "global", "--update-parallelism", "0", "--stop-grace-period", "100ms"];
    create(one, "app", &at_once, "app:1").ok();
    assert_eq!(wait_running(one, "app", 3).len(), 3);

    make(worker, "web:local");
    let said = wait_said(one, "web:local", "Node node3 has an image of that name");
    let pinned = said.lines().find(|line| line.starts_with("web:local@sha256:")).unwrap();
    let made = create(one, "web", &["--mode", "global"], pinned);
    assert!(made.code == 0 && made.stderr.contains("copy it from node3."), "{made}");
    assert_eq!(wait_running(one, "web", 3).len(), 3);

    // The same for a service that is there.
    one.skep(&["service", "update", "-d", "--image", pinned, "app"]).ok();
    wait_until(Duration::from_secs(40), "app to run the other image", || {
        let tasks = swarm::running(one, "app");
        let is_new = tasks.len() == 3 && tasks.iter().all(|task| task.image == "web:local");
        is_new.then_some(()).ok_or(format!("{tasks:#?}"))
    });

    make(two, "web:local");
    let said = wait_said(one, "web:local", "Other nodes have other images of that name");
    assert!(said.contains("from node2.") && said.contains(&format!("{pinned} on node3")), "{said}");
}

#[test]
fn an_image_that_was_pulled_is_not_given_to_all_while_its_registry_is_away() {
    let lab = Lab::without_images(1).unwrap();
    let one = lab.node(1);
    swarm::form(&lab, 1);
    let registry = rogue(&lab, 5001, Fault::None);
    let image = format!("{}/library/busybox:latest", registry.address);
    one.skep(&["pull", "-q", &image]).ok();
    drop(registry);
    let made = create(one, "web", &[], &image);
    assert!(made.code == 0 && made.stderr.contains("Each node will access"), "{made}");
    let format = "{{.Spec.TaskTemplate.ContainerSpec.Image}}";
    assert_eq!(one.skep(&["service", "inspect", "-f", format, "web"]).ok(), image);
}

#[test]
fn a_node_that_is_lost_in_the_middle_costs_only_time() {
    let lab = Lab::without_images(3).unwrap();
    let one = lab.node(1);
    swarm::form(&lab, 1);
    let registry = rogue(&lab, 5001, Fault::Halting);
    let image = format!("{}/library/busybox:latest", registry.address);
    create(one, "first", &["--constraint", "node.hostname==node2"], &image).ok();
    wait_until(Duration::from_secs(20), "node2 to fetch the layer", || {
        let asked = blobs(&registry);
        (asked.len() == 2).then_some(()).ok_or(format!("{asked:?}"))
    });
    create(one, "second", &["--constraint", "node.hostname==node3"], &image).ok();
    wait_shown(one, "{{.Coming}}", "node3");
    lab.node(2).kill_agent();
    registry.go_on();
    assert_eq!(wait_running(one, "second", 1)[0].node, "node3");
}

#[test]
fn an_image_that_is_given_by_its_id_runs_where_it_is_and_is_asked_of_no_registry() {
    let lab = Lab::new(2).unwrap();
    let one = lab.node(1);
    swarm::form(&lab, 1);
    one.skep(&["pull", "-q", "busybox"]).ok();
    let id = one.skep(&["images", "-q", "--no-trunc", "busybox"]).ok();
    for (name, image) in [("whole", id.trim()), ("digits", id.trim().trim_start_matches("sha256:"))] {
        let made = create(one, name, &["--mode", "global", "--restart-condition", "none"], image);
        assert!(made.code == 0 && made.stderr.is_empty(), "{made}");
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
fn the_only_source_of_an_image_is_named_while_unreachable_and_used_once_it_is_back() {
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
