//! Tasks start on the right data, and prunes keep it.

use std::fs;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use skep_tests::program::tool;
use skep_tests::volumes::{names, path};
use skep_tests::{Lab, Node, swarm, wait_until};

use crate::volume_moves::{LIMIT, skep, wait_output};

/// Each task appends a line to `starts`.
const COUNT_STARTS: &str = "echo >>/data/starts; exec sleep 1000";

/// Creates the service `db`.
fn create(node: &Node, options: &str, script: &str) {
    let line = format!("service create -d --init --name db --mount src=data,dst=/data {options} busybox sh -c");
    let created = node.skep(&Vec::from_iter(line.split_whitespace().chain([script])));
    assert_eq!(created.code, 0, "{created}");
    swarm::wait_running(node, "db", 1);
}

#[track_caller]
fn wait_starts(node: &Node, count: usize) {
    wait_until(LIMIT, &format!("{count} starts on the volume"), || {
        let found = fs::read(path(node, "data").join("starts")).unwrap_or_default().len();
        (found == count).then_some(()).ok_or(format!("{found}\n{}", skep(node, "service ps --no-trunc db")))
    });
    swarm::wait_running(node, "db", 1);
    wait_output(node, "volume ls --all-nodes", "db.1");
}

fn wait_no_containers(node: &Node) {
    wait_until(LIMIT, "the containers to be removed", || {
        let left = skep(node, "ps -aq").ok();
        left.is_empty().then_some(()).ok_or(left)
    });
}

fn scale_to_zero(node: &Node) {
    skep(node, "service scale -d db=0").ok();
    wait_no_containers(node);
}

#[track_caller]
fn assert_next_task_waits(node: &Node, reason: &str) {
    skep(node, "service scale -d db=1").ok();
    wait_until(LIMIT, reason, || {
        assert!(swarm::running(node, "db").is_empty(), "the task runs although its volume {reason}");
        let tasks = skep(node, "service ps --no-trunc db").ok();
        tasks.contains(reason).then_some(()).ok_or(tasks)
    });
    wait_output(node, "volume ls --all-nodes --format {{.Problem}}", "skep volume restore");
}

/// Waits until the leader's probe has protected the volume from prunes.
fn wait_probed(node: &Node) {
    wait_until(LIMIT, "a probe", || {
        fs::read(path(node, "data").with_file_name("kept-for")).map_err(|it| it.to_string())
    });
}

#[test]
fn task_waits_if_its_volume_is_missing_outdated_or_emptied() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    swarm::init(node);
    let (volume, moved, old) = (node.root.join("volumes/data"), node.root.join("aside"), node.root.join("old"));
    create(node, "--restart-condition none", COUNT_STARTS);
    wait_starts(node, 1);
    scale_to_zero(node);
    fs::rename(&volume, &moved).unwrap();
    tool(&["cp", "-a", moved.to_str().unwrap(), old.to_str().unwrap()]).unwrap();
    assert_next_task_waits(node, "was not found on node1");
    assert!(names(node).is_empty());
    fs::rename(&moved, &volume).unwrap();
    wait_starts(node, 2);
    // A second change of the identity shows that the leader has stored the first.
    let identity = || fs::read(volume.join("identity.json")).ok();
    let wait_change =
        |before| wait_until(LIMIT, "a new generation", || (identity() != before).then_some(()).ok_or(String::new()));
    wait_change(fs::read(old.join("identity.json")).ok());
    let running = identity();
    scale_to_zero(node);
    wait_change(running);

    fs::rename(&volume, &moved).unwrap();
    fs::rename(&old, &volume).unwrap();
    assert_next_task_waits(node, "is an outdated copy");
    skep(node, "volume use-existing data").ok();
    wait_starts(node, 2);
    let running = identity();
    scale_to_zero(node);
    wait_change(running);

    fs::remove_file(path(node, "data").join("starts")).unwrap();
    assert_next_task_waits(node, "has lost its files");
    skep(node, "volume accept-loss data --from node1").ok();
    wait_starts(node, 1);

    scale_to_zero(node);
    skep(node, "volume rm -f data").fails_saying(1, &["volume is in use", "service db mounts it"]);
    skep(node, "service rm db").ok();
    skep(node, "volume rm data").ok();
    create(node, "", COUNT_STARTS);
    wait_starts(node, 1);
}

#[test]
fn task_waits_if_its_volume_was_emptied_after_its_shim_was_killed() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    swarm::init(node);
    create(node, "--restart-delay 100ms", COUNT_STARTS);
    wait_starts(node, 1);
    let data = path(node, "data");
    wait_until(LIMIT, "a probe", || fs::read(data.with_file_name("has-files")).map_err(|it| it.to_string()));
    let init = node.skep(&["inspect", "-f", "{{.State.Pid}}", &skep(node, "ps -q").ok()]).ok();
    let status = fs::read_to_string(format!("/proc/{init}/status")).unwrap();
    let shim = status.lines().find_map(|line| line.strip_prefix("PPid:")).unwrap();
    let [shim, init] = [shim, &init].map(|pid| Pid::from_raw(pid.trim().parse().unwrap()));
    node.kill_agent();
    kill(shim, Signal::SIGKILL).unwrap();
    // The container's init process may already have exited with its shim.
    kill(init, Signal::SIGKILL).ok();
    fs::remove_file(data.join("starts")).unwrap();
    node.start_agent().unwrap();
    swarm::wait_leader(&lab);
    wait_output(node, "service ps --no-trunc db", "has lost its files");
    assert!(!data.join("starts").exists());
}

#[test]
fn prune_keeps_volumes_of_stopped_service_and_its_previous_spec() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    swarm::init(node);
    create(node, "", COUNT_STARTS);
    wait_starts(node, 1);
    wait_probed(node);
    scale_to_zero(node);
    let assert_keeps = |command: &str| {
        skep(node, "volume create unused").ok();
        let pruned = skep(node, command);
        assert_eq!(names(node), ["data"], "{pruned}");
        assert!(pruned.stderr.contains("volume data was kept: it has the data of db.1"), "{pruned}");
    };
    assert_keeps("volume prune -af");
    skep(node, "service update -d --mount-rm /data db").ok();
    assert_keeps("volume prune -af --all-nodes");
    node.stop_agent();
    let pruned = skep(node, "volume prune -af");
    assert!(pruned.stderr.contains("volume data was kept: it has the data of db.1"), "{pruned}");
    assert_eq!(names(node), ["data"], "{pruned}");
    node.start_agent().unwrap();
    swarm::wait_leader(&lab);
    skep(node, "service rm db").ok();
    wait_output(node, "volume prune -af", "data");
}

#[test]
fn prune_keeps_volume_left_behind_by_task() {
    let lab = Lab::new(2).unwrap();
    let node = lab.node(1);
    swarm::form(&lab, 1);
    let options = "--volume-affinity=false --constraint node.hostname==node1 --mount src=data,dst=/data";
    skep(node, &format!("service create -d --init --name db {options} busybox sleep 1000")).ok();
    swarm::wait_running(node, "db", 1);
    wait_probed(node);
    skep(node, "service update -d --constraint-rm node.hostname==node1 --constraint-add node.hostname==node2 db").ok();
    wait_output(node, "service ps --filter desired-state=running db", "node2");
    swarm::wait_running(node, "db", 1);
    wait_probed(lab.node(2));
    scale_to_zero(node);
    for command in ["volume prune -af", "volume prune -af --all-nodes"] {
        wait_until(LIMIT, "the reason to keep the volume", || {
            let pruned = skep(node, command);
            assert_eq!(names(node), ["data"], "{pruned}");
            pruned.stderr.contains("service db mounts it").then_some(()).ok_or(pruned.to_string())
        });
    }
    skep(node, "service rm db").ok();
    wait_output(node, "volume prune -af", "data");
}

#[test]
fn volume_prune_keeps_the_volumes_of_a_job_that_moved_to_another_node() {
    let lab = Lab::new(2).unwrap();
    let node = lab.node(1);
    swarm::form(&lab, 1);
    let options =
        "--mode replicated-job --volume-affinity=false --constraint node.hostname==node1 --mount src=data,dst=/data";
    let templated = "--mount src={{.Service.Name}}-{{.Task.Slot}},dst=/slot";
    skep(node, &format!("service create --name job {options} {templated} busybox touch /data/file")).ok();
    skep(node, "service update --constraint-rm node.hostname==node1 --constraint-add node.hostname==node2 job").ok();
    assert!(names(lab.node(2)).contains(&"data".to_owned()));
    skep(node, "container prune -f").ok();
    for command in ["volume prune -af", "volume prune -af --all-nodes"] {
        let pruned = skep(node, command);
        assert_eq!(names(node), ["data", "job-1"], "{pruned}");
        assert!(pruned.stderr.contains("volume data was kept: service job mounts it"), "{pruned}");
    }
    skep(node, "service rm job").ok();
    wait_output(node, "volume prune -af", "data");
}

#[test]
fn volume_prune_keeps_moved_volume_when_stale_copy_reappears_on_old_node() {
    let lab = Lab::new(2).unwrap();
    let node = lab.node(1);
    swarm::form(&lab, 1);
    skep(node, "node update --availability pause node2").ok();
    create(node, "--update-monitor 500ms", COUNT_STARTS);
    wait_starts(node, 1);
    wait_probed(node);
    skep(node, "node update --availability active node2").ok();
    let (volume, old) = (node.root.join("volumes/data"), node.root.join("old"));
    node.stop_agent();
    tool(&["cp", "-a", volume.to_str().unwrap(), old.to_str().unwrap()]).unwrap();
    node.start_agent().unwrap();
    swarm::wait_leader(&lab);
    swarm::wait_status(node, "node2", "Ready");
    swarm::wait_status(node, "node1", "Ready");
    skep(node, "volume move data --to node2").ok();
    wait_until(LIMIT, "the source to be deleted", || (!volume.exists()).then_some(()).ok_or(String::new()));
    node.stop_agent();
    fs::rename(&old, &volume).unwrap();
    node.start_agent().unwrap();
    swarm::wait_leader(&lab);
    wait_output(node, "volume ls --all-nodes --format {{.Problem}}", "on node1 is an outdated copy");
    skep(node, "service scale -d db=0").ok();
    wait_no_containers(lab.node(2));
    skep(node, "volume prune -af --all-nodes").ok();
    skep(node, "volume rm data").ok();
    assert_eq!([names(node), names(lab.node(2))].concat(), ["data"]);
    assert!(path(lab.node(2), "data").join("starts").exists());
}
