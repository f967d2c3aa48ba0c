//! Tests that applying the same intent again repairs outside changes to the kernel's state.

use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::Path;
use std::time::Duration;

use nix::mount::{MntFlags, umount2};
use skep_common::files::FileLock;
use skep_net::{DnsPorts, Error, Net, NodeIntent, in_namespace};

use super::{
    APP, TASKS, Task, app, apply, connect, connect_task, half_each, intent, leave_quietly, running, serve, spread, wire,
};
use crate::common::{id, inside, on_a_host, tcp_request, tcp_request_with_retries};

#[test]
fn reapplying_node_intent_is_a_no_op_and_repairs_drift() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let node = &nodes[0];
        let desired = intent(&nodes, node, &TASKS);
        let report = node.run(|net| net.apply_node(&desired)).unwrap();
        assert_eq!(report.operations, 0);
        let _servers = serve(&tasks);
        tcp_request_with_retries(None, node.address, 8080);
        inside(&node.path, "nft", &["flush ruleset"]);
        inside(&node.path, "ip", &["link", "del", "skep_gwbridge"]);
        inside(&node.net.paths().namespace_file("ingress_sbox"), "nft", &["flush table ip skep"]);
        let overlay = node.net.paths().namespace_file("1-app0000000");
        inside(&overlay, "ip", &["link", "del", "vxlan0"]);
        inside(&tasks[0].namespace, "ip", &["link", "del", "eth0"]);
        // A container may change its own default route.
        inside(&tasks[1].namespace, "ip", &["route", "replace", "default", "dev", "eth0"]);
        assert!(node.run(|net| net.apply_node(&desired)).unwrap().operations > 0);
        tcp_request_with_retries(None, node.address, 8080);
        assert_eq!(spread(4, || tcp_request(node.address, 8080).unwrap()), half_each(4));
        tcp_request_with_retries(Some(&tasks[0].namespace), app(5), 80);
        apply(&nodes, &TASKS);
        assert_eq!(
            inside(&tasks[1].namespace, "ip", &["route", "show", "default"]).trim(),
            "default dev eth0 scope link"
        );
        let report = node.run(|net| net.apply_node(&desired)).unwrap();
        assert_eq!(report.operations, 0);
        leave_quietly(&nodes);
    });
}

/// Changes a namespace until the receive buffers of its netlink listeners overflow.
fn overrun_announcements(namespace: &Path) {
    let noise = "for i in $(seq 3000); do echo link set lo mtu $((60000 + i)); done | ip -batch -";
    let has_drops = |socket: &str| socket.split_whitespace().nth(8) != Some("0");
    let is_overrun = |_| {
        inside(namespace, "sh", &["-c", noise]);
        inside(namespace, "cat", &["/proc/self/net/netlink"]).lines().skip(1).any(has_drops)
    };
    assert!((0..100).any(is_overrun), "nobody listens");
}

#[test]
fn container_netns_is_rescanned_after_netlink_notification() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let (node, task_netns) = (&nodes[0], &tasks[0].namespace);
        let repair = || node.run(|net| net.apply_node(&intent(&nodes, node, &TASKS))).unwrap().operations;
        let outward = inside(task_netns, "ip", &["-o", "link", "show", &tasks[0].endpoints.last().unwrap().interface]);
        let index = outward.split_once("@if").unwrap().1.split(':').next().unwrap().to_owned() + ":";
        let links = inside(&node.path, "ip", &["-o", "link"]);
        let port = links.lines().find_map(|line| line.strip_prefix(&index)).unwrap().split('@').next().unwrap().trim();
        let damage = |netns: &Path, command: &str| {
            assert_eq!([repair(), repair()], [0; 2], "before {command}");
            let command: Vec<&str> = command.split(' ').collect();
            inside(netns, command[0], &command[1..]);
            repair()
        };
        for (netns, command) in [
            (task_netns, "ip -4 address flush dev eth0"),
            (task_netns, "ip link set eth0 mtu 1300"),
            (task_netns, "ip link del eth0"),
            (task_netns, "ip -4 rule del priority 10"),
            (task_netns, "nft flush ruleset"),
            (task_netns, "sysctl -w net.ipv4.conf.eth0.rp_filter=1 net.ipv4.conf.eth1.rp_filter=1"),
            (&node.path, &format!("ip link set {port} nomaster")),
            (&node.path, &format!("bridge link set dev {port} state 0")),
            (&node.path, &format!("ip link del {port}")),
            (&node.path, &format!("sysctl -w net.ipv6.conf.{port}.disable_ipv6=0")),
        ] {
            assert_ne!(damage(netns, command), 0, "{command}");
        }
        // Seconds after a link is created, the kernel reports the end of IPv6 duplicate address detection, which triggers a scan.
        let wait_for_dad = "while ip -6 address show tentative | grep -q .; do sleep 0.1; done";
        inside(task_netns, "timeout", &["60", "sh", "-c", wait_for_dad]);
        // The kernel sends no notification for this sysctl.
        assert!((0..20).any(|_| damage(task_netns, "sysctl -w net.ipv4.fwmark_reflect=0") == 0), "it is never spared");
        let findings = node.run(|net| net.diagnose_and_repair(false)).unwrap();
        assert!(findings.iter().any(|finding| finding.problem.contains("fwmark_reflect")), "{findings:?}");
        overrun_announcements(&node.path);
        assert_eq!(repair(), 1);
        let next_scan_counts = |_| {
            overrun_announcements(&node.path);
            assert_eq!(repair(), 0);
            inside(task_netns, "sysctl", &["-w", "net.ipv4.fwmark_reflect=0"]);
            repair() == 0
        };
        assert!((0..20).any(next_scan_counts), "after announcements were lost");
        leave_quietly(&nodes);
    });
}

#[test]
fn bridge_settings_that_drop_frames_are_repaired() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let _servers = serve(&tasks);
        let (node, overlay) = (&nodes[0], nodes[0].net.paths().namespace_file("1-app0000000"));
        let repair = || node.run(|net| net.apply_node(&intent(&nodes, node, &TASKS))).unwrap().operations;
        let [local, remote] = [4, 5].map(|last| skep_net::mac_of(app(last)));
        let outward = tasks[0].endpoints.last().unwrap().mac;
        let damages = [
            (&overlay, "link set dev vxlan0 state 0".to_owned()),
            (&overlay, "link set dev vxlan0 learning off flood off".to_owned()),
            (&overlay, format!("fdb replace {local} dev vxlan0 master static sticky")),
            (&overlay, format!("fdb replace {remote} dev br0 self permanent")),
            (&node.path, format!("fdb replace {outward} dev skep_gwbridge self permanent")),
        ];
        for (netns, damage) in damages {
            inside(netns, "bridge", &damage.split(' ').collect::<Vec<_>>());
            assert_eq!([repair(), repair()], [1, 0], "{damage}");
            tcp_request_with_retries(Some(&tasks[0].namespace), app(5), 80);
        }
        inside(&overlay, "bridge", &["fdb", "add", "02:00:00:00:00:01", "dev", "vxlan0", "master", "static"]);
        assert_eq!(repair(), 0, "that is nobody of ours");
        leave_quietly(&nodes);
    });
}

#[test]
fn vxlan_fdb_entries_for_other_nodes_are_restored() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let _servers = serve(&tasks);
        let (node, overlay) = (&nodes[0], nodes[0].net.paths().namespace_file("1-app0000000"));
        let repair = || node.run(|net| net.apply_node(&intent(&nodes, node, &TASKS))).unwrap().operations;
        let fdb_entry = format!("{} dev vxlan0 self", skep_net::mac_of(app(5)));
        for damage in [format!("fdb del {fdb_entry}"), format!("fdb replace {fdb_entry} dst 192.0.2.99")] {
            inside(&overlay, "bridge", &damage.split(' ').collect::<Vec<_>>());
            assert_ne!(repair(), 0, "{damage}");
            tcp_request_with_retries(Some(&tasks[0].namespace), app(5), 80);
        }
        leave_quietly(&nodes);
    });
}

#[test]
fn task_is_reachable_despite_stale_fdb_entry_from_another_node() {
    on_a_host(|| {
        let (_machine, nodes) = wire();
        apply(&nodes, &TASKS);
        // The entry is sticky, because these tasks have IPv6 and so send frames unprompted.
        let learnt = format!("fdb add {} dev vxlan0 master dynamic sticky", skep_net::mac_of(app(5)));
        inside(&nodes[1].net.paths().namespace_file("1-app0000000"), "bridge", &learnt.split(' ').collect::<Vec<_>>());
        let tasks = TASKS.map(|task| connect_task(&nodes, task));
        let _servers = serve(&tasks);
        tcp_request_with_retries(Some(&tasks[0].namespace), app(5), 80);
        leave_quietly(&nodes);
    });
}

#[test]
fn vxlan_link_survives_brief_loss_of_its_local_address() {
    on_a_host(|| {
        let (_machine, nodes, _tasks) = running();
        let (node, overlay) = (&nodes[0], nodes[0].net.paths().namespace_file("1-app0000000"));
        let tunnel = || inside(&overlay, "ip", &["-o", "link", "show", "vxlan0"]);
        let before = tunnel();
        for verb in ["del", "add"] {
            inside(&node.path, "ip", &["address", verb, &format!("{}/24", node.address), "dev", "eth0"]);
            let _ = node.run(|net| net.apply_node(&intent(&nodes, node, &TASKS))).unwrap();
            assert_eq!(tunnel(), before, "{verb}");
        }
        leave_quietly(&nodes);
    });
}

#[test]
fn deleted_overlay_and_balancer_namespaces_are_recreated() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let (node, _servers) = (&nodes[0], serve(&tasks));
        let desired = intent(&nodes, node, &TASKS);
        for name in ["1-app0000000", "lb_app000000", "ingress_sbox"] {
            let path = node.net.paths().namespace_file(name);
            umount2(&path, MntFlags::MNT_DETACH).unwrap();
            std::fs::remove_file(&path).unwrap();
            // The old namespace keeps its links and its VNI until the kernel has cleaned it up.
            let is_whole = (0..600).any(|_| {
                std::thread::sleep(Duration::from_millis(50));
                node.run(|net| net.apply_node(&desired)).is_ok_and(|it| it.operations == 0 && it.failures.is_empty())
            });
            assert!(is_whole && path.exists(), "{name}");
            for (from, to, port) in [(Some(tasks[0].namespace.as_path()), app(2), 80), (None, node.address, 8080)] {
                assert!((0..10).any(|_| tcp_request_with_retries(from, to, port).starts_with("web2")), "{name} {to}");
            }
        }
        leave_quietly(&nodes);
    });
}

#[test]
fn internal_ingress_network_gets_its_gateway_bridge() {
    on_a_host(|| {
        let (_machine, nodes) = wire();
        let mut desired = intent(&nodes, &nodes[0], &[]);
        desired.networks.iter_mut().for_each(|network| network.internal = true);
        assert!(nodes[0].run(|net| net.apply_node(&desired)).unwrap().failures.is_empty());
        nodes[0].run(skep_net::Net::teardown_node).unwrap();
    });
}

#[test]
fn removing_backend_resets_its_connections_even_if_update_fails_or_has_other_changes() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let (node, client) = (&nodes[1], connect(&nodes[1], 3, &[(APP, app(10))]));
        let listen = || TcpListener::bind((Ipv4Addr::UNSPECIFIED, 80)).unwrap();
        let _listener = in_namespace(&tasks[1].namespace, listen).unwrap();
        let draining = TASKS.map(|task| Task { serving: false, ..task });
        for fails_at_first in [true, false] {
            apply(&nodes, &TASKS[1..]);
            let mut stream = in_namespace(&client.namespace, || TcpStream::connect((app(2), 80)).unwrap()).unwrap();
            apply(&nodes, &draining[1..]);
            if fails_at_first {
                inside(&node.net.paths().namespace_file("1-app0000000"), "ip", &["link", "del", "vxlan0"]);
            }
            // In the case without a failure, the intent changes more than just backends.
            let desired = NodeIntent { untranslated: fails_at_first, ..intent(&nodes, node, &draining[..1]) };
            assert!(node.run(|net| net.apply_node(&desired)).unwrap().failures.is_empty());
            stream.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
            let mut send = || stream.write_all(b"?").and_then(|()| stream.read(&mut [0])).map_err(|it| it.kind());
            let ended = (0..100).map(|_| send()).find(|result| *result != Err(ErrorKind::WouldBlock));
            assert_eq!(ended, Some(Err(ErrorKind::ConnectionReset)), "{fails_at_first}");
        }
        leave_quietly(&nodes);
    });
}

#[test]
fn drain_local_tasks_times_out_on_held_network_lock_while_other_callers_keep_waiting() {
    on_a_host(|| {
        let (_machine, nodes, _tasks) = running();
        let node = &nodes[0];
        let desired = intent(&nodes, node, &TASKS);
        let has_changed = || node.run(|net| net.apply_node(&desired)).unwrap().operations > 0;
        let locks = node.path.with_file_name("run").join("net");
        let stuck = FileLock::exclusive(&locks.join(".lock")).unwrap();
        std::thread::scope(|scope| {
            let earlier = scope.spawn(|| node.run(|net| net.redirect_dns(&id(99), DnsPorts { udp: 1, tcp: 1 })));
            while FileLock::try_exclusive(&locks.join(".waiting")).unwrap().is_some() && !earlier.is_finished() {
                std::thread::yield_now();
            }
            node.run(Net::drain_local_tasks);
            drop(stuck);
            let outcome = earlier.join().unwrap();
            assert!(matches!(outcome, Err(Error::SandboxNotFound { .. })), "he has had no turn: {outcome:?}");
        });
        assert!(!has_changed());
        node.run(Net::drain_local_tasks);
        assert!(has_changed());
    });
}
