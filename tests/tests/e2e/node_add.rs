//! `node add` against OpenSSH.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use skep_tests::api::finish;
use skep_tests::host::Host;
use skep_tests::program::{self, Finished, tool};
use skep_tests::releases::write_release;
use skep_tests::signing::Signer;
use skep_tests::ssh::start_sshd;
use skep_tests::{Lab, Node, swarm, wait_until};

use crate::join::filter_input;

/// The command line of the `swarm join` that `node add` has started.
fn wait_for_join_command(manager: &Node) -> String {
    let address = manager.at(2377).to_string();
    wait_until(Duration::from_secs(120), "the join on the host", || {
        let processes = fs::read_dir("/proc").unwrap().flatten();
        processes
            .filter_map(|process| Some(fs::read_to_string(process.path().join("cmdline")).ok()?.replace('\0', " ")))
            .find(|line| line.starts_with("/usr/local/bin/skep swarm join ") && line.contains(&address))
            .ok_or(String::new())
    })
}

/// A lab whose first node is a swarm, with an SSH key for the others.
fn lab_with_a_manager(nodes: u8) -> Lab {
    let lab = Lab::without_images(nodes).unwrap();
    tool(&["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", &lab.directory().join("key").display().to_string()])
        .unwrap();
    swarm::init(lab.node(1));
    lab
}

fn host_with_sshd(lab: &Lab, number: usize) -> Host {
    let host = Host::new(lab, number).unwrap();
    start_sshd(lab, &host).unwrap();
    host
}

fn add(lab: &Lab, user: &str, host: &Host, flags: &[&str]) -> Finished {
    let identity = format!("IdentityFile={}", lab.directory().join("key").display());
    let options = [&identity, "StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null", "BatchMode=yes"];
    let options = options.map(|option| ["-o", option]).concat();
    let destination = format!("ssh://{user}@{}", host.node.address);
    let arguments = [&["node", "add"], &options[..], flags, &[&destination]].concat();
    finish(lab.node(1).command(&arguments).env("PATH", "/usr/bin"))
}

fn release_of(lab: &Lab, architecture: &str, binary: &[u8]) -> PathBuf {
    let release = lab.directory().join("release");
    write_release(&release, architecture, binary).unwrap();
    release
}

#[test]
fn node_add_changes_nothing_if_ssh_cannot_connect() {
    let lab = lab_with_a_manager(2);
    add(&lab, "root", &Host::new(&lab, 2).unwrap(), &[])
        .fails_saying(1, &["ssh cannot connect", "nothing was changed"]);
}

#[test]
fn node_add_refuses_a_release_for_another_architecture() {
    let lab = lab_with_a_manager(2);
    let (host, release) = (host_with_sshd(&lab, 2), release_of(&lab, "aarch64", b"other"));
    add(&lab, "root", &host, &["--from", release.to_str().unwrap()]).fails_saying(1, &["no tarball for x86_64"]);
}

#[test]
fn node_add_with_a_key_refuses_an_unsigned_release() {
    let lab = lab_with_a_manager(2);
    let (host, release) = (host_with_sshd(&lab, 2), release_of(&lab, "x86_64", &fs::read("/bin/true").unwrap()));
    let signer = Signer::new(lab.directory(), "publisher").unwrap();
    let public_key = signer.public_key();
    let flags = ["--from", release.to_str().unwrap(), "--key", public_key.to_str().unwrap()];
    add(&lab, "root", &host, &flags).fails_saying(1, &["SHA256SUMS.asc"]);
}

#[test]
fn node_add_names_fapolicyd_if_the_binary_may_not_run() {
    let lab = lab_with_a_manager(2);
    let (host, release) = (host_with_sshd(&lab, 2), release_of(&lab, "x86_64", &fs::read("/bin/true").unwrap()));
    // In place of fapolicyd, this `chmod` makes the staged binary fail with the shell's message for EPERM.
    let deny = "echo 'echo Operation not permitted >&2; exit 126' >\"$2\"; exec /bin/chmod \"$@\"\n";
    program::script(&host.path("/usr/local/bin/chmod"), deny).unwrap();
    add(&lab, "root", &host, &["--from", release.to_str().unwrap()])
        .fails_saying(1, &["not verified", "fapolicyd", "was not added"]);
    assert_eq!(lab.node(1).skep(&["swarm", "join-token", "ls", "-q"]).ok(), "", "the unused token is revoked");
}

#[test]
fn node_add_leaves_no_file_and_no_token_if_the_disk_is_full() {
    let lab = lab_with_a_manager(2);
    let host = host_with_sshd(&lab, 2);
    host.sh("rm -rf /usr/local/bin; mount -o remount,size=1m /usr/local").ok();
    add(&lab, "root", &host, &[]).fails_saying(1, &["No space left", "was not added"]);
    assert_eq!(host.sh("ls -A /usr/local; mount -o remount,size=2g /usr/local").ok(), "");
    assert_eq!(lab.node(1).skep(&["swarm", "join-token", "ls", "-q"]).ok(), "", "the unused token is revoked");
    assert!(add(&lab, "root", &host, &[]).ok().contains("joined a swarm as a worker"));
}

#[test]
fn node_add_installs_and_joins_hosts_over_ssh() {
    let lab = lab_with_a_manager(3);
    let hosts = [2, 3].map(|number| host_with_sshd(&lab, number));
    let started = Instant::now();
    assert!(add(&lab, "root", &hosts[0], &[]).ok().contains("joined a swarm as a worker"));
    assert!(add(&lab, "ops", &hosts[1], &["--role", "manager"]).ok().contains("joined a swarm as a manager"));
    for host in &hosts {
        swarm::wait_status(lab.node(1), &host.node.name, "Ready");
        assert!(host.path("/usr/local/lib/systemd/system/skep-agent.service").exists());
    }
    println!("`node add` of two bare hosts: {:.1?}", started.elapsed());
}

#[test]
fn node_add_of_a_member_changes_nothing() {
    let lab = lab_with_a_manager(2);
    let host = host_with_sshd(&lab, 2);
    add(&lab, "root", &host, &[]).ok();
    assert!(add(&lab, "root", &host, &[]).ok().contains("already a worker"));
    add(&lab, "root", &host, &["--role", "manager"]).fails_saying(1, &["node update --role manager node2"]);
    host.node.stop_agent();
    add(&lab, "root", &host, &[]).fails_saying(1, &["already in a swarm", "not running"]);
}

#[test]
fn node_add_of_a_host_with_blocked_ports_fails_and_keeps_its_settings() {
    let lab = lab_with_a_manager(2);
    let host = host_with_sshd(&lab, 2);
    // The host has been a member before.
    add(&lab, "root", &host, &[]).ok();
    host.sh("skep swarm leave").ok();
    let release = release_of(&lab, "x86_64", &fs::read(skep_tests::skep::binary().unwrap()).unwrap());
    let signer = Signer::new(lab.directory(), "publisher").unwrap();
    signer.sign(&release).unwrap();
    let public_key = signer.public_key();
    let signed = ["--from", release.to_str().unwrap(), "--key", public_key.to_str().unwrap()];

    filter_input(&host.node, &["tcp dport 7946 reject", "udp dport 4789 drop"]);
    let flags = [&signed[..], &["--no-firewall", "--check-timeout", "1s"]].concat();
    let blocked = ["7946/tcp on this node", "is in the swarm, but does not work"];
    std::thread::scope(|scope| {
        scope.spawn(|| add(&lab, "root", &host, &flags).fails_saying(1, &blocked));
        let command = wait_for_join_command(lab.node(1));
        assert!(!command.contains("SWMTKN"), "{command}");
    });
    assert_eq!(fs::read(host.path("/etc/skep/release-key.asc")).unwrap(), fs::read(&public_key).unwrap());
    host.sh(r#"grep -rE '"no_firewall": ?true' /etc/skep"#).ok();

    filter_input(&host.node, &["tcp dport 7946 reject"]);
    host.sh("mv /etc/skep/release-key.asc /run/key").ok();
    add(&lab, "root", &host, &[&signed[..], &["--check-timeout", "1ns"]].concat()).fails_saying(1, &blocked);
    host.sh("cmp /etc/skep/release-key.asc /run/key").ok();
}
