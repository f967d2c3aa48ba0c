//! `swarm upgrade`, on nodes that each have an installation of their own.

mod rollback;
mod signatures;

use std::fs;
use std::time::Duration;

use skep_tests::host::{Host, INSTALLED};
use skep_tests::releases::{marked_binary, write_release};
use skep_tests::swarm::{self, wait_running};
use skep_tests::{Finished, Lab, Node, program, wait_until};

use crate::keys::restart;
use crate::upgrade::processes;

/// A swarm of installed binaries.
pub(crate) fn form(nodes: u8, managers: usize) -> (Vec<Host>, Lab) {
    install_and_form(Lab::new(nodes).unwrap().patient(), managers)
}

fn install_and_form(mut lab: Lab, managers: usize) -> (Vec<Host>, Lab) {
    let hosts: Vec<Host> = (1..=lab.nodes.len()).map(|number| Host::new(&lab, number).unwrap()).collect();
    hosts.iter().for_each(|host| drop(host.node.skep(&["system", "install"]).ok()));
    lab.nodes = hosts.iter().map(Host::installed).collect();
    swarm::form(&lab, managers);
    (hosts, lab)
}

pub(crate) fn runs_new_binary(host: &Host) -> bool {
    let is_new = |agent| fs::read(format!("/proc/{agent}/exe")).is_ok_and(|binary| binary.ends_with(b"new"));
    host.node.agents().into_iter().any(is_new)
}

#[test]
fn swarm_upgrade_under_load_fails_no_request_and_restarts_no_task() {
    let (hosts, lab) = form(4, 3);
    let (client_node, release) = (lab.node(2), lab.directory().join("release"));
    write_release(&release, "x86_64", &marked_binary("new").unwrap()).unwrap();
    client_node.skep(&["service", "create", "-d", "--name", "web", "--replicas", "4", "-p", "8080:80", "nginx"]).ok();
    wait_running(client_node, "web", 4);
    swarm::wait_answers(&lab, 8080, 4);
    let before = processes(&lab, "web.");
    let upgrade = |flags: &[&str]| {
        let arguments = [&["swarm", "upgrade", "--from", release.to_str().unwrap()], flags].concat();
        // On a busy machine, each of the four nodes takes half a minute.
        client_node.spawn(&arguments).unwrap().finish(Duration::from_secs(400)).unwrap()
    };

    let plan = upgrade(&["--dry-run"]).ok();
    let roles: Vec<&str> = plan.lines().skip(1).map(|line| line.split_whitespace().nth(1).unwrap()).collect();
    assert_eq!(roles, ["worker", "manager", "manager", "leader"], "{plan}");
    assert!(!hosts.iter().any(runs_new_binary) && !client_node.root.join("upgrade-snapshots").exists());

    let output = swarm::visited(&lab, 8080, || upgrade(&[]).ok());
    assert!(hosts.iter().all(runs_new_binary), "{output}");
    assert_eq!(processes(&lab, "web."), before);
    hosts[0].sh(&format!("cmp /usr/local/bin/.skep.previous {}", skep_tests::skep::binary().unwrap().display())).ok();
    let snapshot = output.lines().find_map(|line| line.strip_prefix("Saved a snapshot of the swarm: ")).unwrap();
    client_node.skep(&["swarm", "snapshot", "inspect", snapshot]).ok();
    assert_eq!(upgrade(&[]).ok().matches("up to date").count(), 4);
}

#[test]
fn failed_swarm_upgrade_leaves_old_version_running_and_can_be_retried() {
    let (hosts, lab) = form(2, 1);
    let (manager, worker, release) = (lab.node(1), &hosts[1], lab.directory().join("release"));
    let upgrade = || manager.skep(&["swarm", "upgrade", "--from", release.to_str().unwrap()]);
    let new = marked_binary("new").unwrap();
    let mut for_arm = new[..4096].to_vec();
    for_arm[18] = 183;

    let tarball = write_release(&release, "x86_64", &for_arm).unwrap();
    upgrade().fails_saying(1, &["wrong architecture", "aarch64"]);
    fs::write(&tarball, "damaged").unwrap();
    upgrade().fails_saying(1, &["wrong checksum"]);
    write_release(&release, "x86_64", &new).unwrap();

    let reject = "table inet test { chain input { type filter hook input priority 0; tcp dport 7946 reject; }; }";
    worker.node.namespace.tool(&["nft", reject]).unwrap();
    upgrade().fails_saying(1, &["cannot reach node node2", "nothing was changed"]);
    worker.node.namespace.tool(&["nft", "delete table inet test"]).unwrap();

    worker.sh("mount -o remount,size=$(($(df --output=used /usr/local | tail -n 1) + 1000))k /usr/local").ok();
    upgrade().fails_saying(1, &["stopped at node2", "No space left"]);
    assert!(!hosts.iter().any(runs_new_binary));
    assert_eq!(worker.sh("ls -A /usr/local/bin").ok(), "skep");
    worker.sh("mount -o remount,size=2g /usr/local").ok();

    // Replace the binary by renaming, as a package manager would.
    fs::write(worker.path("/usr/local/bin/next"), &new).unwrap();
    worker.sh(&format!("chmod 755 /usr/local/bin/next && mv /usr/local/bin/next {INSTALLED}")).ok();
    wait_until(Duration::from_secs(90), "a pending restart", || {
        let listed = manager.skep(&["node", "ls"]).ok();
        listed
            .lines()
            .any(|line| line.contains("node2") && line.ends_with("(restart pending)"))
            .then_some(())
            .ok_or(listed)
    });
    assert!(upgrade().ok().contains("restart the agent into"));
    assert!(hosts.iter().all(runs_new_binary));
    assert!(!manager.skep(&["node", "ls"]).ok().contains("pending"));
}

/// Runs `skep` with a line on its standard input.
fn with_input(node: &Node, arguments: &[&str], line: &str) -> Finished {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, format!("{line}\n")).unwrap();
    let mut command = node.command(arguments);
    program::start(command.stdin(file.reopen().unwrap())).unwrap().finish(Duration::from_secs(120)).unwrap()
}

fn inspect(node: &Node, snapshot: &str, unlock_key: &str) -> Finished {
    with_input(node, &["swarm", "snapshot", "inspect", "--key", &format!("{snapshot}.key"), snapshot], unlock_key)
}

/// Saves a snapshot with a plaintext key, as `swarm upgrade` of 0.2.0 does.
fn save_plain_snapshot(node: &Node, day: u8) -> String {
    let directory = node.root.join("upgrade-snapshots");
    fs::create_dir_all(&directory).unwrap();
    node.skep(&["swarm", "snapshot", "save", &format!("{}/202601{day:02}T000000Z", directory.display())]).ok()
}

#[test]
fn upgrade_snapshots_follow_autolock_and_stay_restorable() {
    let (_hosts, lab) = form(2, 1);
    let (node, release) = (lab.node(1), lab.directory().join("release"));
    with_input(node, &["secret", "create", "db", "-"], "x").ok();
    let early = save_plain_snapshot(node, 1);
    node.skep(&["swarm", "update", "--autolock=true"]).ok();
    let first_key = node.skep(&["swarm", "unlock-key", "-q"]).ok();
    inspect(node, &early, "").fails_saying(1, &["provide the swarm's unlock key"]);

    let late = save_plain_snapshot(node, 2);
    wait_until(Duration::from_secs(60), "the agent to encrypt the key", || {
        let output = inspect(node, &late, "").to_string();
        output.contains("provide the swarm's unlock key").then_some(()).ok_or(output)
    });

    write_release(&release, "x86_64", &marked_binary("new").unwrap()).unwrap();
    let output = node.skep(&["swarm", "upgrade", "--from", release.to_str().unwrap()]).stdout;
    let saved = output.lines().find_map(|line| line.strip_prefix("Saved a snapshot of the swarm: ")).unwrap();
    let restore = ["swarm", "snapshot", "restore", "--force", "--advertise-addr", &node.address.to_string(), saved];
    node.skep(&restore).fails_saying(1, &["provide the swarm's unlock key"]);

    let second_key = node.skep(&["swarm", "unlock-key", "--rotate", "-q"]).ok();
    for snapshot in [&early, &late, saved] {
        inspect(node, snapshot, &first_key).fails_saying(1, &["invalid unlock key"]);
        inspect(node, snapshot, &second_key).ok();
    }
    let exported = node.root.join("exported.key");
    let export = ["swarm", "snapshot", "export-key", &format!("{saved}.key"), exported.to_str().unwrap()];
    with_input(node, &export, &second_key).ok();
    with_input(node, &export, &second_key).fails_saying(1, &["already exists"]);
    node.skep(&["swarm", "update", "--autolock=false"]).ok();
    assert_eq!(fs::read(format!("{saved}.key")).unwrap(), fs::read(&exported).unwrap());

    node.skep(&["swarm", "update", "--autolock=true"]).ok();
    let third_key = node.skep(&["swarm", "unlock-key", "-q"]).ok();
    assert!(with_input(node, &restore, &third_key).ok().contains(&first_key));
    node.skep(&["secret", "inspect", "db"]).ok();
    inspect(node, saved, &third_key).ok();

    // The agent that this starts is locked.
    node.kill_agent();
    node.skep(&["swarm", "leave"]).fails_saying(1, &["needs to be unlocked"]);
    inspect(node, saved, &third_key).ok();
    node.skep(&["swarm", "leave", "--force"]).ok();
    assert!(!node.root.join("upgrade-snapshots").exists());
}

#[test]
fn former_manager_deletes_its_upgrade_snapshots() {
    let lab = Lab::without_images(2).unwrap();
    swarm::form(&lab, 2);
    let (manager, demoted) = (lab.node(1), lab.node(2));
    let (retained, removed) = (save_plain_snapshot(manager, 1), save_plain_snapshot(demoted, 1));
    let directory = demoted.root.join("upgrade-snapshots");
    let wait_for_removal = || {
        wait_until(Duration::from_secs(60), "the snapshots to be removed", || {
            (!directory.exists()).then_some(()).ok_or_else(|| directory.display().to_string())
        });
    };
    manager.skep(&["node", "demote", "node2"]).ok();
    wait_for_removal();

    // A node that was demoted under 0.2.0, and was removed while it was down.
    demoted.kill_agent();
    fs::create_dir(&directory).unwrap();
    fs::copy(&retained, removed).unwrap();
    manager.skep(&["node", "rm", "--force", "node2"]).ok();
    demoted.start_agent().unwrap();
    wait_for_removal();

    restart(manager);
    inspect(manager, &retained, "").ok();
    manager.skep(&["swarm", "leave", "--force"]).ok();
    assert!(!manager.root.join("upgrade-snapshots").exists());
}
