//! `swarm join` with a token file, through closed ports and from behind NAT.

use std::fs::{self, File};

use skep_tests::api::finish;
use skep_tests::{Finished, Lab, Node, swarm};

fn join(manager: &Node, node: &Node, role: &str, flags: &[&str]) -> Finished {
    let token = manager.skep(&["swarm", "join-token", "-q", role]).ok();
    node.skep(&[&["swarm", "join", "--token", &token], flags, &[&manager.at(2377).to_string()]].concat())
}

/// Replaces the node's test firewall with these input rules.
pub(crate) fn filter_input(node: &Node, rules: &[&str]) {
    let rules: String = rules.iter().map(|rule| format!("{rule}; ")).collect();
    let table = format!("table inet test {{ chain input {{ type filter hook input priority 0; {rules}}}; }}");
    node.namespace.tool(&["nft", &format!("add table inet test; delete table inet test; {table}")]).unwrap();
}

fn check_once(node: &Node) -> Finished {
    node.skep(&["swarm", "check", "--timeout", "1ns"])
}

fn wait_until_connected(node: &Node) {
    assert!(node.skep(&["swarm", "check", "--timeout", "45s"]).ok().contains("ready and connected"));
}

#[test]
fn swarm_join_reads_token_from_file_or_stdin() {
    let lab = Lab::without_images(3).unwrap();
    let (one, file) = (lab.node(1), lab.directory().join("token"));
    swarm::init(one);
    let token = one.skep(&["swarm", "join-token", "-q", "worker"]).ok();
    let manager = one.at(2377).to_string();
    let join = |number, path: &str| lab.node(number).command(&["swarm", "join", "--token-file", path, &manager]);
    finish(&mut join(2, "-")).fails_saying(1, &["standard input", "empty"]);
    assert!(!finish(&mut join(2, &token)).fails_saying(1, &["name of a file"]).contains(&token));
    fs::write(&file, format!("\u{feff}{token}\r\n")).unwrap();
    assert_eq!(finish(&mut join(2, file.to_str().unwrap())).ok(), "This node joined a swarm as a worker.");
    assert_eq!(finish(join(3, "-").stdin(File::open(&file).unwrap())).ok(), "This node joined a swarm as a worker.");
}

#[test]
fn swarm_join_reports_closed_port_and_blocking_side() {
    let lab = Lab::without_images(3).unwrap();
    let (one, two, three) = (lab.node(1), lab.node(2), lab.node(3));
    one.skep(&["swarm", "init", "--advertise-addr", &one.address.to_string(), "--data-path-port", "7789"]).ok();
    let closed = ["udp dport 7789 drop", "tcp dport 7946 reject"];
    filter_input(two, &closed);
    join(one, two, "worker", &["--check-timeout", "1s"])
        .fails_saying(1, &["7946/tcp on this node", "stays in the swarm"]);

    let healthy = join(one, three, "worker", &[]);
    assert!(healthy.stderr.contains("WARNING: the tunnel to node2"), "{healthy}");
    healthy.ok();
    join(one, two, "worker", &[]).fails_saying(1, &["already part of a swarm", "open 7789/udp on this node"]);

    filter_input(two, &[]);
    wait_until_connected(two);
    filter_input(one, &closed);
    let error = check_once(two).fails_saying(1, &["open 7789/udp on node1", "open 7946/tcp on node1"]);
    assert!(!error.contains("on this node"), "{error}");
}

#[test]
fn swarm_join_behind_nat_reports_address_to_advertise() {
    let lab = Lab::without_images(2).unwrap();
    let (one, two, outer) = (lab.node(1), lab.node(2), lab.gateway().to_string());
    let router =
        "ip link set node2 nomaster; ip address add 192.168.77.1/24 dev node2; echo 1 >/proc/sys/net/ipv4/ip_forward";
    lab.switch.tool(&["sh", "-ec", router]).unwrap();
    let rules = "table ip router {
        chain out { type nat hook postrouting priority 100; ip saddr 192.168.77.2 masquerade; }
        chain in { type nat hook prerouting priority -100; }
        chain private { type filter hook prerouting priority -300; ip daddr 192.168.77.2 drop; }
    }";
    lab.switch.tool(&["nft", rules]).unwrap();
    let host = "ip address flush eth0; ip address add 192.168.77.2/24 dev eth0; ip route add default via 192.168.77.1";
    two.namespace.tool(&["sh", "-ec", host]).unwrap();
    swarm::init(one);

    join(one, two, "worker", &["--no-check"]).ok();
    check_once(two).fails_saying(1, &["behind NAT", "192.168.77.2", &format!("--advertise-addr {outer}")]);
    let doctor = one.skep(&["network", "doctor"]);
    assert!(doctor.stdout.contains(&format!("node2 connects from {outer}")), "{doctor}");

    let forward = "meta l4proto { tcp, udp } th dport { 7946, 4789 } dnat to 192.168.77.2";
    lab.switch.tool(&["nft", &format!("add rule ip router in ip daddr {outer} {forward}")]).unwrap();
    two.skep(&["swarm", "leave"]).ok();
    join(one, two, "worker", &["--advertise-addr", &outer]).ok();
}

#[test]
fn joining_manager_stays_out_of_quorum_until_its_port_opens() {
    let lab = Lab::without_images(2).unwrap();
    let (one, two) = (lab.node(1), lab.node(2));
    swarm::init(one);
    filter_input(two, &["tcp dport 2377 reject"]);
    join(one, two, "manager", &["--check-timeout", "1s"]).fails_saying(1, &["quorum", "open 2377/tcp on this node"]);
    assert_eq!(one.skep(&["node", "ls", "--format", "{{.ManagerStatus}}"]).ok().trim(), "Leader");
    filter_input(two, &[]);
    wait_until_connected(two);
    wait_until_connected(one);
}
