//! A swarm of three managers that an earlier release has left stopped starts on this version.

use skep_tests::releases::three_managers::{create_service, verify_objects, verify_tasks};
use skep_tests::releases::{Earlier, FIFTH, FIRST, FOURTH, SECOND, THIRD};
use skep_tests::{Lab, Node, swarm, wait_until};

use super::start_from;
use crate::volume_moves::{LIMIT, skep};

/// Creates a service through `manager`, and waits until it runs there.
#[track_caller]
fn write(lab: &Lab, manager: &Node, name: &str) {
    let flags = format!("--name {name} --constraint node.hostname=={}", manager.name);
    create_service(lab, manager, &flags, "/busybox sleep 100000").unwrap();
    swarm::wait_running(manager, name, 1);
}

fn start_stopped_swarm(earlier: Earlier) {
    let lab = Lab::without_images(3).unwrap();
    start_from(&lab, &earlier.swarm_fixture(), lab.directory());
    // First the containers, because the store says Ready and Running from before the stop.
    verify_tasks(earlier, &lab);
    let leader = swarm::wait_leader(&lab);
    assert_eq!(skep(leader, "node ls -q").ok().lines().count(), 3);
    lab.nodes.iter().for_each(|manager| verify_objects(earlier, manager));
    let followers = Vec::from_iter(lab.nodes.iter().filter(|node| node.name != leader.name));
    write(&lab, followers[0], "before");

    leader.stop_agent();
    wait_until(LIMIT, "another leader", || {
        let listed = skep(followers[1], "node ls --format {{.Hostname}}={{.ManagerStatus}}");
        let leads = |node: &&Node| listed.stdout.contains(&format!("{}=Leader", node.name));
        followers.iter().any(leads).then_some(()).ok_or(listed.to_string())
    });
    verify_objects(earlier, followers[1]);
    skep(followers[1], "service inspect before").ok();
    write(&lab, followers[1], "after");

    leader.start_agent().unwrap();
    swarm::wait_leader(&lab);
    verify_tasks(earlier, &lab);
}

#[test]
fn three_managers_of_the_first_release_start() {
    start_stopped_swarm(FIRST);
}

#[test]
fn three_managers_of_0_1_0_start() {
    start_stopped_swarm(SECOND);
}

#[test]
fn three_managers_of_0_2_0_start() {
    start_stopped_swarm(THIRD);
}

#[test]
fn three_managers_of_the_preview_of_0_3_0_start() {
    start_stopped_swarm(FOURTH);
}

#[test]
fn three_managers_of_0_3_0_start() {
    start_stopped_swarm(FIFTH);
}
