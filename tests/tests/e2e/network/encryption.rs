//! Which traffic between nodes is encrypted, and how a swarm switches.

use std::time::Duration;

use skep_tests::lab::IN_VM;
use skep_tests::swarm::{self, container_of, wait_running};
use skep_tests::{Lab, wait_until};

use super::{mesh_packets, seals, start_large_file_server};
use crate::volume_moves::skep;

const LIMIT: Duration = Duration::from_secs(90);

fn add_public_addresses(lab: &Lab) {
    for number in [1, 2] {
        lab.node(number).namespace.ip(&[&format!("address add 203.0.113.{number}/24 dev eth0")]).unwrap();
    }
}

fn join_publicly(lab: &Lab) -> skep_tests::Finished {
    let token = skep(lab.node(1), "swarm join-token -q worker").ok();
    let manager = lab.node(1).address;
    skep(lab.node(2), &format!("swarm join --check-timeout 30s --token {token} --advertise-addr 203.0.113.2 {manager}"))
}

#[test]
fn swarm_switches_its_running_overlays_to_encryption_only_after_a_probe() {
    let lab = Lab::new(2).unwrap().patient();
    let (one, two) = (lab.node(1), lab.node(2));
    let run = |line: &str| skep(one, line);
    swarm::form(&lab, 1);
    if !seals(one) {
        assert!(std::env::var_os(IN_VM).is_none(), "the virtual machine's kernel does IPsec");
        run("swarm update --encrypt").fails_saying(1, &["kernel lacks IPsec"]);
        assert!(!run("network inspect ingress").ok().contains("encrypted"));
        return;
    }
    run("network create -d overlay old").ok();
    run("network create -d overlay --opt encrypted own").ok();
    start_large_file_server(one);
    run("service create -d --name pair --mode global --network old busybox httpd -f -h /bin").ok();
    wait_running(one, "pair", 2);
    let tasks = run("service ps -q web pair").ok();
    let peer = skep(two, &format!("exec {} hostname -i", container_of(two, "pair"))).ok();
    let download = format!("exec {} timeout 30 wget -qO /dev/null http://{peer}/busybox", container_of(one, "pair"));
    run(&download).ok();
    assert_eq!(mesh_packets(&lab), (false, true));

    let firewall = "table ip provider { chain input { type filter hook input priority 0; ip protocol 50 drop; }; }";
    two.namespace.tool(&["nft", firewall]).unwrap();
    run("swarm update --encrypt").fails_saying(1, &["node node2: no ESP packet arrives", "--encrypt=false"]);
    assert_eq!(mesh_packets(&lab), (false, true));
    two.namespace.tool(&["nft", "delete table ip provider"]).unwrap();
    run("swarm update --encrypt").ok();
    assert_eq!(mesh_packets(&lab), (true, false));
    wait_until(LIMIT, "large packets on the old overlay", || run(&download).success().map_err(|it| it.to_string()));
    assert_eq!(run("service ps -q web pair").ok(), tasks);

    run("network create -d overlay new").ok();
    let encrypted =
        || ["old", "new", "own"].map(|name| run(&format!("network inspect {name}")).ok().contains("\"encrypted\""));
    assert_eq!(encrypted(), [true; 3]);
    run("swarm update --encrypt=false").ok();
    assert_eq!(encrypted(), [false, false, true]);
    wait_until(LIMIT, "plain text", || (mesh_packets(&lab) == (false, true)).then_some(()).ok_or(String::new()));
}

#[test]
fn swarm_on_a_public_address_is_encrypted_or_is_not_created() {
    let lab = Lab::new(2).unwrap().patient();
    let (one, two) = (lab.node(1), lab.node(2));
    add_public_addresses(&lab);
    let init = |flags: &str| skep(one, &format!("swarm init --advertise-addr 203.0.113.1 {flags}"));
    if !seals(one) {
        assert!(std::env::var_os(IN_VM).is_none(), "the virtual machine's kernel does IPsec");
        init("").fails_saying(1, &["kernel lacks IPsec", "--encrypt=false"]);
        assert_eq!(skep(one, "info --format {{.Swarm.LocalNodeState}}").ok(), "inactive");
        init("--encrypt=false").ok();
        join_publicly(&lab).ok();
        return;
    }
    init("").ok();
    join_publicly(&lab).ok();
    skep(one, "network create -d overlay new").ok();
    assert!(skep(one, "network inspect new").ok().contains("\"encrypted\": \"\""));
    start_large_file_server(one);
    assert_eq!(mesh_packets(&lab), (true, false));
    skep(two, "swarm check").ok();
}

#[test]
fn public_node_joins_a_private_swarm_only_encrypted() {
    let lab = Lab::new(2).unwrap().patient();
    let (one, two) = (lab.node(1), lab.node(2));
    add_public_addresses(&lab);
    swarm::init(one);
    assert!(!skep(one, "network inspect ingress").ok().contains("encrypted"));
    if !seals(one) {
        assert!(std::env::var_os(IN_VM).is_none(), "the virtual machine's kernel does IPsec");
        join_publicly(&lab).fails_saying(1, &["has left the swarm again", "kernel lacks IPsec", "--encrypt=false"]);
        assert_eq!(skep(two, "info --format {{.Swarm.LocalNodeState}}").ok(), "inactive");
        return;
    }
    join_publicly(&lab).ok();
    start_large_file_server(one);
    assert_eq!(mesh_packets(&lab), (true, false));
}
