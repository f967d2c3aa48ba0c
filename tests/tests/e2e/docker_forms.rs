//! Docker's rules for stopped containers, and its newer or rarer forms of settings.

use std::fs::{self, File};
use std::time::Duration;

use skep_tests::{Finished, Lab, Node, program, swarm};

fn skep(node: &Node, line: &str) -> Finished {
    node.skep(&line.split_whitespace().collect::<Vec<_>>())
}

#[test]
fn stopped_container_leaves_and_rejoins_any_network_by_name_or_id() {
    let lab = Lab::new(1).unwrap();
    let run = |line: &str| skep(lab.node(1), line);
    for network in ["host", "none", "bridge"] {
        let interfaces = run(&format!("run --name box --network {network} busybox ls /sys/class/net")).ok();
        let id = run(&format!("inspect --format {{{{.NetworkSettings.Networks.{network}.NetworkID}}}} box")).ok();
        for reference in [network, &id] {
            run(&format!("network disconnect --force {reference} box")).ok();
            run(&format!("network connect {reference} box")).ok();
        }
        assert_eq!(run("start -a box").ok(), interfaces);
        run("rm box").ok();
    }
    run("run -d --name box --network host busybox sleep 1000").ok();
    run("network disconnect host box").fails_saying(1, &["cannot disconnect container from host network"]);
    run("network disconnect bridge box").fails_saying(1, &["is not connected"]);
    run("rm -f box").ok();
}

#[test]
fn container_links_survive_network_disconnect() {
    let lab = Lab::new(1).unwrap();
    let run = |line: &str| skep(lab.node(1), line);
    run("run -d --name db busybox sleep 1000").ok();
    run("create --name web --link db:alias busybox grep alias /etc/hosts").ok();
    run("network disconnect bridge web").ok();
    for reference in [&run("network inspect --format {{.Id}} bridge").ok(), "bridge"] {
        run(&format!("network connect {reference} web")).ok();
        run("start -a web").ok();
    }
    for line in ["rm --link web/alias", "network disconnect bridge web", "network connect bridge web"] {
        run(line).ok();
    }
    assert_eq!(run("start -a web").code, 1);
    run("rm -f db web").ok();
}

#[test]
fn network_create_with_unspecified_subnet_allocates_requested_size() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    swarm::init(node);
    for (name, driver) in [("a", "bridge"), ("b", "bridge"), ("c", "overlay"), ("d", "overlay")] {
        skep(node, &format!("network create -d {driver} --ipv6 --subnet 0.0.0.0/26 --subnet ::/96 {name}")).ok();
        let subnets = node.skep(&["network", "inspect", "-f", "{{range .IPAM.Config}}{{.Subnet}} {{end}}", name]).ok();
        assert!(subnets.starts_with('1') && subnets.contains("/26 fd") && subnets.contains("/96"), "{subnets}");
    }
    skep(node, "network create --subnet 0.0.0.0/8 e").fails_saying(1, &["size /8"]);
    skep(node, "network rm a b c d").ok();
}

#[test]
fn swarm_network_name_takes_precedence_over_local_id_prefix() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    swarm::init(node);
    let mut seen = std::collections::BTreeSet::new();
    let ids = (0..17).map(|number| skep(node, &format!("network create local{number}")).ok());
    let name = ids.map(|id| id[..1].to_owned()).find(|digit| !seen.insert(digit.clone())).unwrap();
    for command in [format!("network rm {name}"), format!("create --network {name} busybox")] {
        let refused = skep(node, &command);
        assert!(refused.code != 0 && refused.stderr.contains("ambiguous"), "{refused}");
    }
    skep(node, &format!("network create -d overlay {name}")).ok();
    assert_eq!(node.skep(&["network", "inspect", "-f", "{{.Driver}}", &name]).ok(), "overlay");
    skep(node, &format!("network rm {name}")).ok();
    assert_eq!(skep(node, "network ls -q --filter name=local").ok().lines().count(), seen.len() + 1);
}

#[test]
fn service_hosts_entry_supports_aliases() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    swarm::init(node);
    node.skep(&[
        "service",
        "create",
        "-d",
        "--init",
        "--name=web",
        "--host=db.test db:10.0.0.9",
        "busybox",
        "sleep",
        "1000",
    ])
    .ok();
    swarm::wait_running(node, "web", 1);
    assert_eq!(skep(node, "service exec web grep db.test /etc/hosts").ok(), "10.0.0.9\tdb.test db");
    skep(node, "service update -d --host-rm db.test web").ok();
    assert_eq!(skep(node, "service inspect -f {{.Spec.TaskTemplate.ContainerSpec.Hosts}} web").ok(), "[10.0.0.9 db]");
}

#[test]
fn local_log_driver_records_attributes() {
    let lab = Lab::new(1).unwrap();
    let run = |line: &str| skep(lab.node(1), line);
    run("run --name box -e A=b --log-driver local --log-opt env=A --log-opt tag={{.Name}} busybox echo text").ok();
    assert_eq!(run("logs --details box").ok(), "A=b,tag=box text");
    run("rm box").ok();
}

#[test]
fn login_accepts_registry_path_and_dash_for_password() {
    let lab = Lab::new(1).unwrap();
    let (node, server) = (lab.node(1), format!("{}:5004", lab.gateway()));
    let _registry =
        crate::images::rogue(&lab, 5004, skep_tests::rogue::Fault::Basic("someone".into(), "secret".into()));
    let password = lab.directory().join("password");
    fs::write(&password, "secret\n").unwrap();
    let mut login = node.command(&["login", "-u", "someone", "-p", "-", &format!("{server}/team")]);
    program::start(login.stdin(File::open(password).unwrap())).unwrap().finish(Duration::from_secs(60)).unwrap().ok();
    skep(node, &format!("pull {server}/library/busybox")).ok();
    skep(node, &format!("pull {server}/library/busybox:none")).fails_saying(1, &["no such tag or digest"]);
}
