//! `node add` against OpenSSH.

use std::fs;
use std::time::{Duration, Instant};

use skep_tests::api::finish;
use skep_tests::host::Host;
use skep_tests::program::{self, tool};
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

#[test]
fn node_add_installs_and_joins_hosts_over_ssh() {
    let lab = Lab::without_images(3).unwrap();
    let (one, key) = (lab.node(1), lab.directory().join("key").display().to_string());
    let hosts = [2, 3].map(|number| Host::new(&lab, number).unwrap());
    tool(&["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", &key]).unwrap();
    let identity = format!("IdentityFile={key}");
    let add = |user: &str, host: &Host, flags: &[&str]| {
        let destination = format!("ssh://{user}@{}", host.node.address);
        let options = [
            "-o",
            &identity,
            "-o",
            "StrictHostKeyChecking=no",
            "-o",
            "UserKnownHostsFile=/dev/null",
            "-o",
            "BatchMode=yes",
        ];
        finish(one.command(&[&["node", "add"], &options[..], flags, &[&destination]].concat()).env("PATH", "/usr/bin"))
    };
    let started = Instant::now();
    swarm::init(one);
    let init = started.elapsed();
    add("root", &hosts[0], &[]).fails_saying(1, &["ssh cannot connect", "nothing was changed"]);
    hosts.iter().for_each(|host| start_sshd(&lab, host).unwrap());

    let release = lab.directory().join("release");
    write_release(&release, "aarch64", b"other").unwrap();
    add("root", &hosts[0], &["--from", release.to_str().unwrap()]).fails_saying(1, &["no tarball for x86_64"]);
    let signer = Signer::new(lab.directory(), "publisher").unwrap();
    let public_key = signer.public_key();
    let signed = ["--from", release.to_str().unwrap(), "--key", public_key.to_str().unwrap()];
    write_release(&release, "x86_64", &fs::read("/bin/true").unwrap()).unwrap();
    add("root", &hosts[0], &signed).fails_saying(1, &["SHA256SUMS.asc"]);
    // In place of fapolicyd, this `chmod` makes the staged binary fail with the shell's message for EPERM.
    let deny = "echo 'echo Operation not permitted >&2; exit 126' >\"$2\"; exec /bin/chmod \"$@\"\n";
    program::script(&hosts[0].path("/usr/local/bin/chmod"), deny).unwrap();
    add("root", &hosts[0], &signed[..2]).fails_saying(1, &["not verified", "fapolicyd", "was not added"]);
    hosts[0].sh("rm -r /usr/local/bin; mount -o remount,size=1m /usr/local").ok();
    add("root", &hosts[0], &[]).fails_saying(1, &["No space left", "was not added"]);
    assert_eq!(hosts[0].sh("ls -A /usr/local; mount -o remount,size=2g /usr/local").ok(), "");
    assert_eq!(one.skep(&["swarm", "join-token", "ls", "-q"]).ok(), "", "the unused token is revoked");

    let started = Instant::now();
    assert!(add("root", &hosts[0], &[]).ok().contains("joined a swarm as a worker"));
    assert!(add("ops", &hosts[1], &["--role", "manager"]).ok().contains("joined a swarm as a manager"));
    for host in &hosts {
        swarm::wait_status(one, &host.node.name, "Ready");
        assert!(host.path("/usr/local/lib/systemd/system/skep-agent.service").exists());
    }
    println!(
        "three nodes to a swarm (`swarm init`, and `node add` of two bare hosts): {:.1?}",
        init + started.elapsed()
    );
    assert!(add("root", &hosts[0], &[]).ok().contains("already a worker"));
    add("root", &hosts[0], &["--role", "manager"]).fails_saying(1, &["node update --role manager node2"]);

    hosts[0].sh("skep swarm leave").ok();
    write_release(&release, "x86_64", &fs::read(skep_tests::skep::binary().unwrap()).unwrap()).unwrap();
    signer.sign(&release).unwrap();
    filter_input(&hosts[0].node, &["tcp dport 7946 reject", "udp dport 4789 drop"]);
    let flags = [&signed[..], &["--no-firewall", "--check-timeout", "1s"]].concat();
    let blocked = ["7946/tcp on this node", "is in the swarm, but does not work"];
    std::thread::scope(|scope| {
        scope.spawn(|| add("root", &hosts[0], &flags).fails_saying(1, &blocked));
        let command = wait_for_join_command(one);
        assert!(!command.contains("SWMTKN"), "{command}");
    });
    assert_eq!(fs::read(hosts[0].path("/etc/skep/release-key.asc")).unwrap(), fs::read(&public_key).unwrap());
    hosts[0].sh(r#"grep -rE '"no_firewall": ?true' /etc/skep"#).ok();
    filter_input(&hosts[0].node, &["tcp dport 7946 reject"]);
    hosts[0].sh("mv /etc/skep/release-key.asc /run/key").ok();
    add("root", &hosts[0], &[&signed[..], &["--check-timeout", "1ns"]].concat()).fails_saying(1, &blocked);
    hosts[0].sh("cmp /etc/skep/release-key.asc /run/key").ok();
    hosts[0].node.stop_agent();
    add("root", &hosts[0], &[]).fails_saying(1, &["already in a swarm", "not running"]);
}
