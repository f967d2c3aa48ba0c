//! Kernel-dependent tests. Only `make test-vm` runs them, inside the VM, because some remove kernel modules.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use nix::sys::time::TimeSpec;
use nix::time::{ClockId, clock_gettime, clock_settime};
use rustix::net::sockopt::{self, Timeout};
use rustix::net::{self, AddressFamily, SocketFlags, SocketType, ipproto};
use skep_tests::namespace::Namespace;
use skep_tests::{Lab, Node, program, swarm, wait_until};

#[test]
fn a_balancer_falls_back_to_nftables_without_ip_vs_rr() {
    let lab = Lab::new(1).unwrap();
    let chosen = || lab.node(1).skep(&["info", "--format", "{{.LoadBalancer}}"]);
    let module = program::tool(&["find", "/lib/modules/", "-name", "ip_vs_rr.ko"]).unwrap();
    program::tool(&["rmmod", "ip_vs_rr"]).unwrap();
    fs::rename(module.trim(), "/aside").unwrap();
    let without_module = chosen();
    fs::rename("/aside", module.trim()).unwrap();
    assert_eq!([without_module.ok(), chosen().ok()], ["nftables", "ipvs"]);
}

/// As on a freshly installed host without a firewall.
#[test]
fn a_first_swarm_works_without_preloaded_kernel_modules() {
    program::tool(&["rmmod", "ip_vs_rr", "ip_vs", "nft_chain_nat", "nf_nat", "nf_conntrack", "vxlan"]).unwrap();
    let mut lab = Lab::new(1).unwrap();
    assert!(!fs::exists("/sys/module/nf_conntrack").unwrap());
    // Force nftables: probing for IPVS may load all the required modules.
    lab.nodes[0].environment.push(("SKEP_LOAD_BALANCER".to_owned(), "nftables".to_owned()));
    swarm::init(lab.node(1));
    lab.node(1).skep(&["service", "create", "-d", "--name", "web", "-p", "8080:80", "nginx"]).ok();
    swarm::wait_mesh(&lab, 8080, "Welcome to nginx!");
    program::tool(&["modprobe", "ip_vs"]).unwrap();
    let log = fs::read_to_string(lab.node(1).root.join("agent.log")).unwrap();
    assert!(!log.contains("could not be made"), "{log}");
}

#[test]
fn a_ipvs_is_chosen_where_the_kernel_has_it() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    swarm::init(node);
    let information = node.skep(&["info"]).ok();
    assert!(information.to_lowercase().contains("ipvs"), "{information}");
    let parts =
        ["service", "create", "-d", "--name", "web", "--endpoint-balance", "least-connections", "-p", "8080:80"];
    node.skep(&[&parts[..], &["nginx"]].concat()).ok();
    let sandbox = format!("--net={}", node.run_root.join("netns/ingress_sbox").display());
    let in_sandbox = |parts: &[&str]| program::tool(&[&["nsenter", &sandbox][..], parts].concat()).unwrap();
    let is_spread_by = |scheduler: &str| {
        wait_until(Duration::from_secs(60), scheduler, || {
            let servers = in_sandbox(&["ipvsadm", "-S", "-n"]);
            servers.contains(&format!("-s {scheduler}")).then_some(()).ok_or(servers)
        });
    };
    let is_left_to_rules_with = |parts: &str| {
        wait_until(Duration::from_secs(60), "nftables to take over", || {
            let rules = in_sandbox(&["nft", "list", "ruleset"]);
            let is_marked = in_sandbox(&["nft", "list", "map", "ip", "skep", "marked-ports"]).contains("8080");
            (rules.contains(parts) && !is_marked).then_some(()).ok_or(rules)
        });
    };
    let update = |flag: &str, value: &str| node.skep(&["service", "update", "-d", flag, value, "web"]).ok();
    is_spread_by("wlc");
    swarm::wait_mesh(&lab, 8080, "Welcome to nginx!");
    assert!(in_sandbox(&["ipvsadm", "-L", "-n", "-c"]).contains(":8080"), "it has had the connection");
    // With source hashing, IPVS would pick a different task for a client than nodes without IPVS.
    update("--endpoint-balance", "source");
    is_left_to_rules_with("jhash ip saddr");
    update("--endpoint-balance", "round-robin");
    is_spread_by("rr");
    // IPVS has no per-service connection timeout.
    update("--endpoint-idle-timeout", "10m");
    is_left_to_rules_with("idle-tcp-600");
    swarm::wait_mesh(&lab, 8080, "Welcome to nginx!");
}

#[test]
fn b_cgroups_report_usage_and_enforce_limits() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let version = if fs::exists("/sys/fs/cgroup/cgroup.controllers").unwrap() { 2 } else { 1 };
    assert!(node.skep(&["info"]).ok().contains(&format!("Cgroup Version: {version}")));
    node.skep(&["run", "-d", "--name", "writes", "busybox", "sleep", "1000"]).ok();
    node.skep(&["exec", "writes", "dd", "if=/dev/zero", "of=/file", "bs=1M", "count=5", "conv=fsync"]).ok();
    let blocks = node.skep(&["stats", "--no-stream", "--format", "{{.BlockIO}}", "writes"]).ok();
    assert!(blocks.ends_with("MB"), "{blocks}");
    node.skep(&["rm", "-f", "writes"]).ok();
    let eat = "head -c 200m /dev/zero | tail -c 150m | wc -c";
    node.skep(&["run", "--name", "hungry", "-m", "32m", "busybox", "sh", "-c", eat]);
    let state = node.skep(&["inspect", "--format", "{{.State.OOMKilled}}", "hungry"]).ok();
    assert_eq!(state, "true");
    node.skep(&["rm", "hungry"]).ok();
    wait_until(Duration::from_secs(5), "everything to be gone", || {
        let leaked = node.leftovers();
        leaked.is_empty().then_some(()).ok_or(format!("{leaked:#?}"))
    });
}

/// Forces the load balancer for kernels without IPVS on a kernel that has it.
#[test]
fn c_nftables_load_balancer_is_used_when_configured() {
    let mut lab = Lab::new(2).unwrap();
    for node in &mut lab.nodes {
        node.environment.push(("SKEP_LOAD_BALANCER".to_owned(), "nftables".to_owned()));
    }
    let one = lab.node(1);
    swarm::form(&lab, 1);
    let information = one.skep(&["info"]).ok();
    assert!(information.contains("nftables") && !information.to_lowercase().contains("ipvs"), "{information}");
    one.skep(&["network", "create", "-d", "overlay", "--attachable", "app"]).ok();
    let args = ["service", "create", "-d", "--name", "web", "--replicas", "2", "--network", "app", "-p", "8080:80"];
    one.skep(&[&args[..], &["nginx"]].concat()).ok();
    swarm::wait_running(one, "web", 2);
    swarm::wait_mesh(&lab, 8080, "Welcome to nginx!");
    one.skep(&["run", "-d", "--name", "client", "--network", "app", "busybox", "sleep", "100000"]).ok();
    let fetch = |address: &str| {
        let output = one.skep(&["exec", "client", "timeout", "10", "wget", "-q", "-O", "-", address]);
        (output.code == 0).then_some(output.stdout.trim().to_owned()).ok_or(output.to_string())
    };
    // The virtual address, and a node's address through the mesh.
    for address in ["http://web/host".to_owned(), format!("http://{}:8080/host", lab.node(2).address)] {
        let mut hosts = BTreeSet::new();
        wait_until(Duration::from_secs(30), &format!("both tasks behind {address}"), || {
            hosts.insert(fetch(&address)?);
            (hosts.len() == 2).then_some(()).ok_or(format!("{hosts:?}"))
        });
    }
    let sandbox = format!("--net={}", one.run_root.join("netns/ingress_sbox").display());
    let rules = program::tool(&["nsenter", &sandbox, "nft", "list", "ruleset"]).unwrap();
    assert!(rules.contains("numgen inc mod"), "{rules}");
    let servers = program::tool(&["nsenter", &sandbox, "ipvsadm", "-S", "-n"]).unwrap();
    assert_eq!(servers, "", "nothing is left to IPVS");
    one.skep(&["rm", "-f", "client"]).ok();
}

/// A key is valid for an hour, so the test advances the VM's clock by that much.
#[test]
fn d_encrypted_overlay_keys_rotate_without_packet_loss() {
    let lab = Lab::new(2).unwrap();
    let (one, two) = (lab.node(1), lab.node(2));
    swarm::form(&lab, 1);
    one.skep(&["network", "create", "-d", "overlay", "--attachable", "--opt", "encrypted", "secret"]).ok();
    for (node, name) in [(one, "near"), (two, "far")] {
        node.skep(&["run", "-d", "--name", name, "--network", "secret", "busybox", "sleep", "100000"]).ok();
    }
    wait_until(Duration::from_secs(60), "the other node's container to answer", || {
        let output = one.skep(&["exec", "near", "ping", "-c", "1", "-W", "2", "far"]);
        (output.code == 0).then_some(()).ok_or(output.to_string())
    });
    let pinging = one.spawn(&["exec", "near", "ping", "-q", "far"]).unwrap();
    let policies = |node: &Node| node.namespace.tool(&["ip", "xfrm", "policy"]).unwrap();
    for rotation in 1..=3 {
        let before = [one, two].map(policies);
        let now = clock_gettime(ClockId::CLOCK_REALTIME).unwrap();
        clock_settime(ClockId::CLOCK_REALTIME, now + TimeSpec::from_duration(Duration::from_secs(3601))).unwrap();
        // Any update makes the managers check the clock.
        one.skep(&["swarm", "update", "--task-history-limit", &rotation.to_string()]).ok();
        wait_until(Duration::from_secs(60), "both nodes to seal with the next key", || {
            let now = [one, two].map(policies);
            now.iter().zip(&before).all(|(now, before)| now != before).then_some(()).ok_or(now.concat())
        });
    }
    one.skep(&["exec", "near", "killall", "-INT", "ping"]).ok();
    let output = pinging.finish(Duration::from_secs(60)).unwrap().ok();
    assert!(output.contains(" 0% packet loss"), "{output}");
    one.skep(&["rm", "-f", "near"]).ok();
    two.skep(&["rm", "-f", "far"]).ok();
}

/// This test is kernel-dependent because not every kernel has SCTP.
#[test]
fn e_sctp_ports_are_reserved_and_associations_are_drained() {
    program::tool(&["modprobe", "sctp"]).unwrap();
    let socket =
        || net::socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, Some(ipproto::SCTP));
    let listen = move |port: u16| {
        let socket = socket()?;
        net::bind(&socket, &SocketAddr::from(([0; 4], port)))?;
        net::listen(&socket, 8)?;
        anyhow::Ok(socket)
    };
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let _program = node.namespace.inside(move || listen(2905)).unwrap();
    swarm::init(node);
    let args = ["service", "create", "-d", "--name", "calls", "--stop-drain", "10m", "--stop-grace-period", "0s"];
    node.skep(&[&args[..], &["-p", "3868:99/sctp", "busybox", "sleep", "100000"]].concat()).ok();
    swarm::wait_running(node, "calls", 1);
    let container = swarm::container_of(node, "calls");
    let net = node.skep(&["inspect", "--format", "{{.NetworkSettings.SandboxKey}}", &container]).ok().into();
    let _server = Namespace { net, ..node.namespace.clone() }.inside(move || listen(99)).unwrap();
    let address = node.at(3868);
    let call = move || {
        let socket = socket()?;
        // Set a timeout: an SCTP connect does not fail on ICMP port unreachable.
        sockopt::set_socket_timeout(&socket, Timeout::Send, Some(Duration::from_secs(5)))?;
        net::connect(&socket, &address)?;
        Ok(socket)
    };
    let call = || lab.switch.inside(call).map_err(|error| error.to_string());
    let association = wait_until(Duration::from_secs(30), "an association", call);
    node.skep(&["service", "scale", "-d", "calls=0"]).ok();
    wait_until(Duration::from_secs(30), "a refusal", || call().err().ok_or("another association".to_owned()));
    assert_eq!(swarm::containers(node), [container]);
    drop(association);
    wait_until(Duration::from_secs(30), "the task's end", || swarm::containers(node).pop().map_or(Ok(()), Err));
    assert!(node.namespace.inside(move || listen(3868)).is_err());
    node.skep(&["service", "update", "-d", "--publish-add", "2905:99/sctp", "calls"])
        .fails_saying(1, &["2905", "node1"]);
    node.skep(&["run", "--rm", "-p", "2905:99/sctp", "busybox", "true"]).fails_saying(125, &["2905", "in use"]);
}

/// Runs last, because the module is deleted.
#[test]
fn z_without_vxlan_an_overlay_is_refused_with_a_reason() {
    program::tool(&["modprobe", "-r", "vxlan"]).unwrap();
    fs::remove_file(program::tool(&["find", "/lib/modules/", "-name", "vxlan.ko"]).unwrap().trim()).unwrap();
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    assert_eq!(node.skep(&["run", "--rm", "busybox", "echo", "fine"]).ok(), "fine");
    swarm::init(node);
    let created = node.skep(&["network", "create", "-d", "overlay", "app"]);
    if created.code != 0 {
        created.fails_saying(1, &["vxlan"]);
        return;
    }
    // Creation may succeed, since another node could have the module; the task on this node then reports the reason.
    node.skep(&["service", "create", "-d", "--name", "web", "--network", "app", "nginx"]).ok();
    wait_until(Duration::from_secs(30), "the reason", || {
        let tasks = swarm::tasks(node, "web");
        let is_reported = tasks.iter().any(|task| task.error.to_lowercase().contains("vxlan"));
        is_reported.then_some(()).ok_or(format!("{tasks:#?}"))
    });
}
