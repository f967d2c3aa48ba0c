//! Nodes and containers from before the previous release are refused, and the refusal names the release to go through.

use std::fs;

use skep_tests::releases::{Earlier, FOURTH, PREVIOUS, THIRD};
use skep_tests::swarm::{self, containers, wait_running, wait_status};
use skep_tests::{Finished, Lab, Node, wait_until};

use super::{assert_runs, install, installed_lab, running, swarm_upgrade};
use crate::swarm_upgrade::runs_new_binary;
use crate::upgrade::processes;
use crate::volume_moves::{LIMIT, skep};

const REFUSAL: [&str; 2] = ["too old", PREVIOUS.version];
const GLOBAL_SERVICE: &str =
    "service create -d --name app --mode global --restart-delay 100ms --stop-grace-period 0s busybox sleep 100000";

/// Asserts that the command was refused with an error that names `culprits`, and returns that.
#[track_caller]
fn assert_refused(finished: Finished, culprits: &[&str]) -> String {
    finished.fails_saying(1, &[&REFUSAL, culprits].concat())
}

fn ready_nodes(manager: &Node) -> Vec<String> {
    let listed = skep(manager, "node ls --format {{.Hostname}}={{.Status}}").ok();
    listed.lines().filter_map(|line| line.strip_suffix("=Ready")).map(str::to_owned).collect()
}

/// `joiners` try as a worker and as a manager.
#[track_caller]
fn assert_cannot_join(manager: &Node, joiners: [&Node; 2]) {
    swarm::init(manager);
    for (node, role) in joiners.into_iter().zip(["worker", "manager"]) {
        assert_refused(swarm::join(manager, node, role), &[]);
    }
    assert_eq!(ready_nodes(manager), ["node1"]);
    // The quorum does not count the refused manager.
    assert_eq!(skep(manager, "node ls --format {{.ManagerStatus}}").ok().trim(), "Leader");
    skep(manager, "node update --label-add still=writable node1").ok();
}

#[test]
fn old_node_cannot_join_a_new_swarm() {
    for old in [FOURTH, THIRD] {
        let lab = Lab::without_images(3).unwrap();
        assert_cannot_join(lab.node(1), [&running(old, lab.node(2)), &running(old, lab.node(3))]);
    }
}

#[test]
fn new_node_cannot_join_an_old_swarm() {
    for old in [FOURTH, THIRD] {
        let lab = Lab::without_images(3).unwrap();
        assert_cannot_join(&running(old, lab.node(1)), [lab.node(2), lab.node(3)]);
    }
}

fn reconnect_old_worker(old: Earlier) {
    let lab = Lab::new(2).unwrap();
    let (manager, worker) = (lab.node(1), lab.node(2));
    let (old_manager, old_worker) = (running(old, manager), running(old, worker));
    swarm::init(&old_manager);
    swarm::join(&old_manager, &old_worker, "worker").ok();
    skep(&old_manager, GLOBAL_SERVICE).ok();
    wait_running(&old_manager, "app", 2);
    let task = swarm::container_of(&old_worker, "app");

    manager.stop_agent();
    manager.crash().unwrap();
    manager.start_agent().unwrap();
    wait_until(LIMIT, "the refusal in the worker's log", || {
        let log = fs::read_to_string(worker.root.join("agent.log")).unwrap();
        log.lines().any(|line| REFUSAL.iter().all(|part| line.contains(part))).then_some(()).ok_or(log)
    });
    // The worker keeps trying until then.
    wait_status(manager, "node2", "Down");
    wait_status(manager, "node1", "Ready");
    assert_eq!(ready_nodes(manager), ["node1"]);
    assert_eq!(containers(&old_worker), [task.as_str()]);

    worker.stop_agent();
    skep(&old_worker, &format!("stop -t 0 {task}")).ok();
    worker.start_agent().unwrap();
    wait_status(manager, "node2", "Ready");
    wait_until(LIMIT, "a new task on the worker", || {
        let tasks = swarm::running(manager, "app");
        (tasks.len() == 2 && containers(worker).len() == 1).then_some(()).ok_or(format!("{tasks:#?}"))
    });
}

#[test]
fn worker_of_the_preview_of_0_3_0_is_refused_until_it_runs_this_version() {
    reconnect_old_worker(FOURTH);
}

#[test]
fn worker_of_0_2_0_is_refused_until_it_runs_this_version() {
    reconnect_old_worker(THIRD);
}

#[test]
fn swarm_upgrade_names_an_old_worker_and_changes_no_binary() {
    for old in [FOURTH, THIRD] {
        // node2 would be upgraded before the old worker.
        let releases = [PREVIOUS, PREVIOUS, old];
        let (hosts, lab) = installed_lab(&releases);
        swarm::form(&lab, 1);
        for flags in [&["--dry-run"][..], &[]] {
            let error = assert_refused(swarm_upgrade(&lab, &hosts[0].node, flags), &["node3"]);
            assert!(!error.contains("node2"), "{error}");
            releases.iter().zip(&hosts).for_each(|(release, host)| assert_runs(*release, host));
        }
    }
}

#[test]
fn swarm_upgrade_of_an_old_release_is_refused_and_changes_no_binary() {
    for old in [FOURTH, THIRD] {
        let (hosts, lab) = installed_lab(&[old, old]);
        swarm::form(&lab, 1);
        assert_refused(swarm_upgrade(&lab, lab.node(1), &[]), &["node2"]);
        hosts.iter().for_each(|host| assert_runs(old, host));
    }
}

#[test]
fn manager_that_is_downgraded_too_late_counts_towards_no_majority() {
    let lab = Lab::new(3).unwrap();
    swarm::form(&lab, 3);
    let [one, two, three] = [1, 2, 3].map(|number| lab.node(number));
    assert_eq!(swarm::wait_leader(&lab).name, one.name);
    two.stop_agent();
    running(PREVIOUS, two).start_agent().unwrap();
    skep(one, "node update --label-add majority=yes node1").ok();
    three.stop_agent();
    let write = one.spawn(&["node", "update", "--label-add", "majority=no", "node1"]).unwrap();
    write.finish(LIMIT).unwrap().fails_saying(1, &["managers"]);
}

#[test]
fn swarm_upgrade_names_a_container_with_an_old_shim_and_works_after_its_restart() {
    let (hosts, lab) = installed_lab(&[PREVIOUS, THIRD]);
    let (client, worker) = (&hosts[0].node, lab.node(2));
    skep(worker, "run -d --name veteran busybox sleep 100000").ok();
    install(PREVIOUS, &hosts[1]);
    skep(worker, "run -d --name recruit busybox sleep 100000").ok();
    swarm::form(&lab, 1);
    skep(lab.node(1), GLOBAL_SERVICE).ok();
    wait_running(lab.node(1), "app", 2);
    let before = processes(&lab, "");

    let error = assert_refused(swarm_upgrade(&lab, client, &[]), &["veteran"]);
    assert!(!error.contains("recruit"), "{error}");
    hosts.iter().for_each(|host| assert_runs(PREVIOUS, host));
    assert_eq!(processes(&lab, ""), before);

    skep(worker, "restart -t 0 veteran").ok();
    let before = processes(&lab, "");
    swarm_upgrade(&lab, client, &[]).ok();
    assert!(hosts.iter().all(runs_new_binary));
    assert_eq!(processes(&lab, ""), before);
}
