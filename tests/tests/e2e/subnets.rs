//! Custom subnets and address pools for a host's networks, and recreating the ingress network.

use std::process::Command;
use std::time::Duration;

use skep_tests::{Lab, program, swarm, wait_until};

/// Runs its arguments with a Docker daemon.json that defines address pools.
const WITH_POOLS: &str = "cp -a /etc \"$0\" && mkdir -p \"$0/docker\" && \
    echo '{\"default-address-pools\": [{\"base\": \"10.213.0.0/23\", \"size\": 24}]}' >\"$0/docker/daemon.json\" && \
    mount --bind \"$0\" /etc && exec \"$@\"";
const SUBNET: &str = "{{range .IPAM.Config}}{{.Subnet}}{{end}}";

#[test]
fn default_bridge_can_be_reconfigured_only_while_unused() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let of_bridge = |format: &str| node.skep(&["network", "inspect", "-f", format, "bridge"]).ok();
    let (id, before) = (of_bridge("{{.Id}}"), of_bridge(SUBNET));
    let set = |flags: &[&str]| node.skep(&[&["network", "create"], flags, &["bridge"]].concat());
    let settings = ["--subnet", "10.214.0.0/24", "-o", "com.docker.network.driver.mtu=1400"];
    set(&[]).fails_saying(1, &["bridge"]);
    node.skep(&["run", "-d", "--name", "resident", "busybox", "sleep", "1000"]).ok();
    set(&settings).fails_saying(1, &["resident"]);
    node.skep(&["stop", "-t", "0", "resident"]).ok();
    set(&["--subnet", &format!("{}/24", node.address)]).fails(1);
    assert_eq!(of_bridge(SUBNET), before);

    assert_eq!(set(&settings).ok(), id);
    node.skep(&["start", "resident"]).ok();
    let link = node.skep(&["exec", "resident", "ip", "address", "show", "eth0"]).ok();
    assert!(link.contains("mtu 1400") && link.contains("inet 10.214.0.2/24"), "{link}");
    node.skep(&["exec", "resident", "ping", "-c", "1", &lab.gateway().to_string()]).ok();
    let routes = node.namespace.tool(&["ip", "route"]).unwrap();
    assert!(!routes.contains(&before), "{routes}");
}

#[test]
fn subnet_overlapping_another_bridge_fails_run_and_shows_in_system_check() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    node.skep(&["network", "create", "--subnet", "10.215.0.0/24", "app"]).ok();
    node.namespace.ip(&["link add docker1 up type bridge", "address add 10.215.0.1/24 dev docker1"]).unwrap();
    let run = || node.skep(&["run", "--rm", "--network", "app", "busybox", "true"]);
    let is_reported = || node.skep(&["system", "check"]).stdout.contains("network app overlaps");
    run().fails_saying(125, &["overlaps with 10.215.0.0/24 on docker1", "--subnet"]);
    assert!(is_reported());
    node.namespace.ip(&["link delete docker1", &format!("route add 10.215.0.0/16 via {}", lab.gateway())]).unwrap();
    run().ok();
    assert!(!is_reported());
}

#[test]
fn subnets_are_allocated_from_docker_default_address_pools() {
    let lab = Lab::without_images(1).unwrap();
    let skep = |arguments: &[&str]| {
        let temp_dir = tempfile::tempdir_in(lab.directory()).unwrap();
        let mut wrapper = Command::new("/usr/bin/unshare");
        wrapper
            .args(["--mount", "--propagation", "slave", "/bin/sh", "-c", WITH_POOLS])
            .arg(temp_dir.path().join("etc"));
        program::run(lab.node(1).command_by(wrapper, arguments).env("PATH", "/usr/bin:/bin")).unwrap()
    };
    skep(&["network", "create", "first"]).ok();
    assert_eq!(skep(&["network", "inspect", "-f", SUBNET, "bridge", "first"]).ok(), "10.213.0.0/24\n10.213.1.0/24");
    skep(&["network", "create", "second"]).fails_saying(1, &["address pool"]);
}

#[test]
fn ingress_network_cannot_be_recreated_while_task_stops_on_old_one() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    swarm::form(&lab, 1);
    let slow = ["service", "create", "-d", "--name", "slow", "-p", "8080:80", "--stop-grace-period", "1h"];
    node.skep(&[&slow[..], &["busybox", "sleep", "100000"]].concat()).ok();
    swarm::wait_running(node, "slow", 1);
    let container = swarm::container_of(node, "slow");
    node.skep(&["service", "rm", "slow"]).ok();
    node.skep(&["network", "rm", "-f", "ingress"]).ok();
    let recreate = ["network", "create", "-d", "overlay", "--ingress", "ingress"];
    node.skep(&recreate).fails_saying(1, &["the routing mesh has network ingress, which is being removed"]);
    node.skep(&["kill", &container]).ok();
    wait_until(Duration::from_secs(60), "room for another", || {
        let created = node.skep(&recreate);
        (created.code == 0).then_some(()).ok_or(created.to_string())
    });
    node.skep(&["service", "create", "-d", "--name", "web", "-p", "8080:80", "nginx"]).ok();
    swarm::wait_mesh(&lab, 8080, "nginx:latest");
}
