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
use crate::common::{ask, ask_patiently, id, inside, on_a_host};

#[test]
fn applying_again_does_nothing_and_damage_is_repaired() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let node = &nodes[0];
        let wanted = intent(&nodes, node, &TASKS);
        let report = node.run(|net| net.apply_node(&wanted)).unwrap();
        assert_eq!(report.operations, 0);
        let _servers = serve(&tasks);
        ask_patiently(None, node.address, 8080);
        inside(&node.path, "nft", &["flush ruleset"]);
        inside(&node.path, "ip", &["link", "del", "skep_gwbridge"]);
        inside(&node.net.paths().namespace_file("ingress_sbox"), "nft", &["flush table ip skep"]);
        let overlay = node.net.paths().namespace_file("1-app0000000");
        inside(&overlay, "ip", &["link", "del", "vxlan0"]);
        inside(&tasks[0].namespace, "ip", &["link", "del", "eth0"]);
        // That is the container's own affair.
        inside(&tasks[1].namespace, "ip", &["route", "replace", "default", "dev", "eth0"]);
        assert!(node.run(|net| net.apply_node(&wanted)).unwrap().operations > 0);
        ask_patiently(None, node.address, 8080);
        assert_eq!(spread(4, || ask(node.address, 8080).unwrap()), half_each(4));
        ask_patiently(Some(&tasks[0].namespace), app(5), 80);
        apply(&nodes, &TASKS);
        assert_eq!(
            inside(&tasks[1].namespace, "ip", &["route", "show", "default"]).trim(),
            "default dev eth0 scope link"
        );
        let report = node.run(|net| net.apply_node(&wanted)).unwrap();
        assert_eq!(report.operations, 0);
        leave_quietly(&nodes);
    });
}

/// Changes a namespace until the kernel has no room left for telling who listens there.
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
fn a_container_is_looked_at_when_something_has_changed_there() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let (node, own) = (&nodes[0], &tasks[0].namespace);
        let repair = || node.run(|net| net.apply_node(&intent(&nodes, node, &TASKS))).unwrap().operations;
        let outward = inside(own, "ip", &["-o", "link", "show", &tasks[0].endpoints.last().unwrap().interface]);
        let index = outward.split_once("@if").unwrap().1.split(':').next().unwrap().to_owned() + ":";
        let links = inside(&node.path, "ip", &["-o", "link"]);
        let port = links.lines().find_map(|line| line.strip_prefix(&index)).unwrap().split('@').next().unwrap().trim();
        let damage = |place: &Path, words: &str| {
            assert_eq!([repair(), repair()], [0; 2], "before {words}");
            let words: Vec<&str> = words.split(' ').collect();
            inside(place, words[0], &words[1..]);
            repair()
        };
        for (place, words) in [
            (own, "ip -4 address flush dev eth0"),
            (own, "ip link set eth0 mtu 1300"),
            (own, "ip link del eth0"),
            (own, "ip -4 rule del priority 10"),
            (own, "nft flush ruleset"),
            (own, "sysctl -w net.ipv4.conf.eth0.rp_filter=1 net.ipv4.conf.eth1.rp_filter=1"),
            (&node.path, &format!("ip link set {port} nomaster")),
            (&node.path, &format!("bridge link set dev {port} state 0")),
            (&node.path, &format!("ip link del {port}")),
            (&node.path, &format!("sysctl -w net.ipv6.conf.{port}.disable_ipv6=0")),
        ] {
            assert_ne!(damage(place, words), 0, "{words}");
        }
        // Of each new link the kernel announces, seconds later, that its IPv6 address is no duplicate, which is worth a look.
        let settled = "while ip -6 address show tentative | grep -q .; do sleep 0.1; done";
        inside(own, "timeout", &["60", "sh", "-c", settled]);
        // Of this it announces nothing.
        assert!((0..20).any(|_| damage(own, "sysctl -w net.ipv4.fwmark_reflect=0") == 0), "it is never spared");
        let findings = node.run(|net| net.diagnose_and_repair(false)).unwrap();
        assert!(findings.iter().any(|finding| finding.problem.contains("fwmark_reflect")), "{findings:?}");
        overrun_announcements(&node.path);
        assert_eq!(repair(), 1);
        let next_look_counts = |_| {
            overrun_announcements(&node.path);
            assert_eq!(repair(), 0);
            inside(own, "sysctl", &["-w", "net.ipv4.fwmark_reflect=0"]);
            repair() == 0
        };
        assert!((0..20).any(next_look_counts), "after announcements were lost");
        leave_quietly(&nodes);
    });
}

#[test]
fn a_bridge_that_is_told_to_lose_frames_is_put_right() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let _servers = serve(&tasks);
        let (node, overlay) = (&nodes[0], nodes[0].net.paths().namespace_file("1-app0000000"));
        let repair = || node.run(|net| net.apply_node(&intent(&nodes, node, &TASKS))).unwrap().operations;
        let [own, remote] = [4, 5].map(|last| skep_net::mac_of(app(last)));
        let outward = tasks[0].endpoints.last().unwrap().mac;
        let damages = [
            (&overlay, "link set dev vxlan0 state 0".to_owned()),
            (&overlay, "link set dev vxlan0 learning off flood off".to_owned()),
            (&overlay, format!("fdb replace {own} dev vxlan0 master static sticky")),
            (&overlay, format!("fdb replace {remote} dev br0 self permanent")),
            (&node.path, format!("fdb replace {outward} dev skep_gwbridge self permanent")),
        ];
        for (place, damage) in damages {
            inside(place, "bridge", &damage.split(' ').collect::<Vec<_>>());
            assert_eq!([repair(), repair()], [1, 0], "{damage}");
            ask_patiently(Some(&tasks[0].namespace), app(5), 80);
        }
        inside(&overlay, "bridge", &["fdb", "add", "02:00:00:00:00:01", "dev", "vxlan0", "master", "static"]);
        assert_eq!(repair(), 0, "that is nobody of ours");
        leave_quietly(&nodes);
    });
}

#[test]
fn ways_to_other_nodes_are_put_back() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let _servers = serve(&tasks);
        let (node, overlay) = (&nodes[0], nodes[0].net.paths().namespace_file("1-app0000000"));
        let repair = || node.run(|net| net.apply_node(&intent(&nodes, node, &TASKS))).unwrap().operations;
        let way = format!("{} dev vxlan0 self", skep_net::mac_of(app(5)));
        for damage in [format!("fdb del {way}"), format!("fdb replace {way} dst 192.0.2.99")] {
            inside(&overlay, "bridge", &damage.split(' ').collect::<Vec<_>>());
            assert_ne!(repair(), 0, "{damage}");
            ask_patiently(Some(&tasks[0].namespace), app(5), 80);
        }
        leave_quietly(&nodes);
    });
}

#[test]
fn a_task_is_reached_whose_address_was_last_heard_from_another_node() {
    on_a_host(|| {
        let (_machine, nodes) = wire();
        apply(&nodes, &TASKS);
        // Sticky, as these tasks have IPv6 and so do not keep silent.
        let learnt = format!("fdb add {} dev vxlan0 master dynamic sticky", skep_net::mac_of(app(5)));
        inside(&nodes[1].net.paths().namespace_file("1-app0000000"), "bridge", &learnt.split(' ').collect::<Vec<_>>());
        let tasks = TASKS.map(|task| connect_task(&nodes, task));
        let _servers = serve(&tasks);
        ask_patiently(Some(&tasks[0].namespace), app(5), 80);
        leave_quietly(&nodes);
    });
}

#[test]
fn a_tunnel_stays_while_its_address_is_gone_for_a_moment() {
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
fn deleted_namespaces_of_overlays_and_balancers_are_made_again() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let (node, _servers) = (&nodes[0], serve(&tasks));
        let wanted = intent(&nodes, node, &TASKS);
        for name in ["1-app0000000", "lb_app000000", "ingress_sbox"] {
            let path = node.net.paths().namespace_file(name);
            umount2(&path, MntFlags::MNT_DETACH).unwrap();
            std::fs::remove_file(&path).unwrap();
            // The old one has its links and its VXLAN identifier until the kernel has got round to it.
            let is_whole = (0..600).any(|_| {
                std::thread::sleep(Duration::from_millis(50));
                node.run(|net| net.apply_node(&wanted)).is_ok_and(|it| it.operations == 0 && it.failures.is_empty())
            });
            assert!(is_whole && path.exists(), "{name}");
            for (from, to, port) in [(Some(tasks[0].namespace.as_path()), app(2), 80), (None, node.address, 8080)] {
                assert!((0..10).any(|_| ask_patiently(from, to, port).starts_with("web2")), "{name} {to}");
            }
        }
        leave_quietly(&nodes);
    });
}

#[test]
fn an_internal_network_of_the_mesh_has_its_gateway_bridge() {
    on_a_host(|| {
        let (_machine, nodes) = wire();
        let mut wanted = intent(&nodes, &nodes[0], &[]);
        wanted.networks.iter_mut().for_each(|network| network.internal = true);
        assert!(nodes[0].run(|net| net.apply_node(&wanted)).unwrap().failures.is_empty());
        nodes[0].run(skep_net::Net::teardown_node).unwrap();
    });
}

#[test]
fn connections_go_with_a_backend_that_has_drained_whatever_else_happens() {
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
            // Or else more changes than backends.
            let wanted = NodeIntent { untranslated: fails_at_first, ..intent(&nodes, node, &draining[..1]) };
            assert!(node.run(|net| net.apply_node(&wanted)).unwrap().failures.is_empty());
            stream.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
            let mut send = || stream.write_all(b"?").and_then(|()| stream.read(&mut [0])).map_err(|it| it.kind());
            let ended = (0..100).map(|_| send()).find(|answer| *answer != Err(ErrorKind::WouldBlock));
            assert_eq!(ended, Some(Err(ErrorKind::ConnectionReset)), "{fails_at_first}");
        }
        leave_quietly(&nodes);
    });
}

#[test]
fn a_node_that_halts_gives_a_stuck_lock_up_before_others_do() {
    on_a_host(|| {
        let (_machine, nodes, _tasks) = running();
        let node = &nodes[0];
        let wanted = intent(&nodes, node, &TASKS);
        let has_changed = || node.run(|net| net.apply_node(&wanted)).unwrap().operations > 0;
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
