//! Swarm administration with the Docker CLI: keys, certificate, settings and manager roles.

use std::fs::{self, File};
use std::time::Duration;

use skep_tests::api::{Api, finish};
use skep_tests::swarm::wait_status;
use skep_tests::{Finished, Lab, wait_until};

use crate::docker_swarm::{change, serve};
use crate::keys::restart;

#[test]
fn docker_cli_rotates_swarm_keys_and_changes_node_roles() {
    let lab = Lab::without_images(2).unwrap();
    let apis = serve(&lab);
    let [one, two] = &apis[..] else { panic!("two nodes") };
    let advertise_addr = lab.node(1).address.to_string();
    let output = one.docker(&["swarm", "init", "--autolock", "--advertise-addr", &advertise_addr]).ok();
    let key = one.docker(&["swarm", "unlock-key", "-q"]).ok();
    assert!(key.starts_with("SWMKEY-1-") && output.contains(&key), "{output}");

    join(&lab, one, two);
    assert_eq!(change(one, &["node", "promote", "node2"]), "Node node2 promoted to a manager in the swarm.");
    wait_manages(two, "true");
    assert_eq!(change(two, &["swarm", "update", "--task-history-limit", "3"]), "Swarm updated.");
    // `info` omits the swarm settings when the leader is slow to respond.
    wait_until(Duration::from_secs(60), "the new limit", || {
        let info = one.docker(&["info"]).ok();
        info.contains("Task History Retention Limit: 3").then_some(()).ok_or(info)
    });
    replace_root(one, two);
    assert_eq!(change(one, &["node", "demote", "node2"]), "Manager node2 demoted in the swarm.");
    wait_manages(two, "false");

    let new = change(one, &["swarm", "unlock-key", "--rotate", "-q"]);
    assert_ne!(new, key);
    one.docker(&["swarm", "unlock"]).fails_saying(1, &["swarm is not locked"]);
    restart(lab.node(1));
    assert_eq!(one.docker(&["info", "-f", "{{.Swarm.LocalNodeState}}"]).ok(), "locked");
    unlock(&lab, one, "SWMKEY-1-wrong").fails_saying(1, &["invalid key"]);
    unlock(&lab, one, &new).ok();
    wait_status(lab.node(1), "node1", "Ready");
    assert_eq!(change(one, &["swarm", "update", "--autolock=false"]), "Swarm updated.");
}

/// Joins with a rotated join token.
fn join(lab: &Lab, manager: &Api, worker: &Api) {
    let token = |args: &[&str]| manager.docker(&[&["swarm", "join-token", "-q"], args].concat()).ok();
    let before = token(&["worker"]);
    let after = token(&["--rotate", "worker"]);
    assert!(before != after && token(&["worker"]) == after, "{before} {after}");
    let (advertise_addr, manager_addr) = (lab.node(2).address.to_string(), format!("{}:2377", lab.node(1).address));
    let output =
        worker.docker(&["swarm", "join", "--token", &after, "--advertise-addr", &advertise_addr, &manager_addr]).ok();
    assert_eq!(output, "This node joined a swarm as a worker.");
}

#[track_caller]
fn wait_manages(api: &Api, expected: &str) {
    wait_until(Duration::from_secs(60), "another role", || {
        let info = api.docker(&["info", "-f", "{{.Swarm.ControlAvailable}}"]);
        (info.stdout.trim() == expected).then_some(()).ok_or(info.to_string())
    });
}

/// The swarm's root certificate changes once every node has switched to the new one.
fn replace_root(one: &Api, two: &Api) {
    let before = two.docker(&["swarm", "ca"]).ok();
    assert!(before.starts_with("-----BEGIN CERTIFICATE-----"), "{before}");
    change(one, &["swarm", "ca", "--rotate", "--detach"]);
    wait_until(Duration::from_secs(60), "another certificate", || {
        let (root, nodes) = (two.docker(&["swarm", "ca"]), two.docker(&["node", "ls", "--format", "{{.TLSStatus}}"]));
        let is_done = root.code == 0 && root.stdout.trim_end() != before && nodes.stdout == "Ready\nReady\n";
        is_done.then_some(()).ok_or(format!("{root}\n{nodes}"))
    });
}

/// `swarm unlock` with `key` on its standard input.
fn unlock(lab: &Lab, api: &Api, key: &str) -> Finished {
    let file = lab.directory().join("docker-key");
    fs::write(&file, format!("{key}\n")).unwrap();
    finish(api.command(&api.client).args(["swarm", "unlock"]).stdin(File::open(&file).unwrap()))
}
