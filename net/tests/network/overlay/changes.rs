//! Tests of the operations needed to get from one intent to the next.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::Ipv4Net;
use skep_common::keyed_map::Keyed;
use skep_net::dns::records;
use skep_net::{
    Balance, Net, NodeIntent, OverlayEndpoint, PortProtocol, PublishedPort, ServiceId, ServiceIntent, in_namespace,
};
use skep_test_support::slow;

use super::{
    APP, INGRESS, Node, TASKS, Task, app, apply, connect, connect_task, intent, leave_quietly, network, running, wire,
};
use crate::common::{id, inside, on_a_host, tcp_request_with_retries};

/// Derives an intent from a number: each bit selects one variation.
fn any(nodes: &[Node; 2], number: u32) -> NodeIntent {
    let bits = number.wrapping_mul(0x9E37_79B1) >> 16;
    let has_bit = |bit: u32| bits & (1 << bit) != 0;
    let tasks = TASKS.into_iter().filter(|task| has_bit(task.number));
    let tasks: Vec<Task> = tasks.map(|task| Task { serving: has_bit(2 + task.number), ..task }).collect();
    let mut desired = intent(nodes, &nodes[0], &tasks);
    let app = &mut desired.networks[1];
    app.internal = has_bit(5);
    app.mtu = has_bit(6).then_some(1300);
    app.more_subnets = has_bit(7).then(|| "10.20.0.1/24".parse().unwrap()).into_iter().collect();
    if has_bit(8) {
        desired.networks[usize::from(has_bit(0))].lb_address = None;
    }
    desired.services.change(
        |_| true,
        |service| {
            service.vip = service.vip.filter(|_| has_bit(9));
            service.balance = [Balance::RoundRobin, Balance::Source][usize::from(has_bit(10))];
            service.idle_seconds = has_bit(11).then_some(600);
            service.ports.iter_mut().for_each(|port| port.masquerade = has_bit(12));
            service.ports.retain(|_| has_bit(13));
        },
    );
    if has_bit(14) && has_bit(15) {
        desired.networks.remove(usize::from(has_bit(0)));
    }
    desired
}

#[test]
fn applying_same_overlay_config_twice_makes_no_changes_the_second_time() {
    on_a_host(|| {
        let (_machine, nodes) = wire();
        for number in 1..=32 {
            let desired = any(&nodes, number);
            let [first, second] = [(); 2].map(|()| nodes[0].run(|net| net.apply_node(&desired)).unwrap());
            assert!(first.failures.is_empty(), "{first:?} of {desired:?}");
            assert_eq!(second.operations, 0, "after {first:?} of {desired:?}");
        }
        leave_quietly(&nodes);
    });
}

/// A node's intent with `services` services, each with a published port and three tasks spread round robin over the nodes.
fn with_services(nodes: &[Node; 2], node: &Node, services: u16) -> NodeIntent {
    let mut desired = intent(nodes, node, &[]);
    desired.services.retain(|_| false);
    for network in &mut desired.networks {
        network.subnet = Ipv4Net::new(network.subnet.network(), 16).unwrap();
    }
    for number in 0..services {
        let (id, [high, low]) = (ServiceId::new(format!("s{number}")).unwrap(), number.to_be_bytes());
        for (network_id, second) in [(INGRESS, 0), (APP, 10)] {
            let address = |kind: u8| Ipv4Addr::new(10, second, 4 * kind + high, low);
            let (published, protocol) = (10_000 + number, PortProtocol::Tcp);
            let port = PublishedPort { host_ip: None, published, target: 80, protocol, masquerade: false };
            desired.services.insert(ServiceIntent {
                id: id.clone(),
                name: id.to_string(),
                aliases: Vec::new(),
                network: network(network_id),
                vip: Some(address(1)),
                balance: Balance::default(),
                idle_seconds: None,
                ports: Some(port).filter(|_| network_id == INGRESS).into_iter().collect(),
            });
            desired.endpoints.extend((2..5).map(|kind| {
                Arc::new(OverlayEndpoint {
                    network: network(network_id),
                    address: address(kind),
                    node_address: nodes[(usize::from(low) + usize::from(kind)) % 2].address,
                    service: Some(id.clone()),
                    serving: true,
                    draining: false,
                    names: Vec::new(),
                })
            }));
        }
    }
    desired
}

/// A task of the last of `services` services.
fn last_task(desired: &NodeIntent, services: u16) -> OverlayEndpoint {
    let id = ServiceId::new(format!("s{}", services - 1)).unwrap();
    let tasks = desired.endpoints.on_network(&network(APP)).filter(|it| it.service.as_ref() == Some(&id));
    OverlayEndpoint::clone(tasks.last().unwrap())
}

#[test]
fn backend_change_cost_is_independent_of_service_count() {
    on_a_host(|| {
        let (_machine, nodes) = wire();
        let operations = |services: u16, serving: bool| {
            let mut desired = with_services(&nodes, &nodes[0], services);
            let task = last_task(&desired, services);
            desired.endpoints.insert(OverlayEndpoint { serving, ..task });
            let report = nodes[0].run(|net| net.apply_node(&desired)).unwrap();
            assert!(report.failures.is_empty(), "{report:?}");
            report.operations
        };
        let costs = [10, 200].map(|services| {
            operations(services, true);
            operations(services, false)
        });
        assert_eq!(costs[0], costs[1]);
        assert_eq!(operations(200, false), 0);
        // The incrementally updated state equals what a full rebuild would create.
        assert_eq!(operations(200, true), costs[0]);
        assert_eq!(operations(200, true), 0);
        leave_quietly(&nodes);
    });
}

#[test]
fn task_connect_and_disconnect_update_only_that_tasks_rules() {
    on_a_host(|| {
        let (_machine, nodes, _tasks) = running();
        let (node, new) = (&nodes[0], Task { number: 3, node: 0, app: 6, ingress: 9, serving: false });
        let tasks = [TASKS[0], TASKS[1], new];
        apply(&nodes, &tasks);
        let repair = || node.run(|net| net.apply_node(&intent(&nodes, node, &tasks))).unwrap().operations;
        let nft = |command: &str| inside(&node.path, "nft", &[command]);
        let attach = || drop(connect_task(&nodes, new));
        let [mesh, overlay] = ["ingress_sbox", "1-app0000000"].map(|name| node.net.paths().namespace_file(name));
        let links = || [&node.path, &mesh, &overlay].map(|netns| inside(netns, "ip", &["-o", "link"]).lines().count());
        let baseline = links();
        let detach = || {
            node.run(|net| net.disconnect(&id(new.number))).unwrap();
            // The kernel removes the task's links asynchronously, with its namespace.
            let end = Instant::now() + slow(Duration::from_secs(60));
            while links() != baseline {
                assert!(Instant::now() < end, "its links stay");
                std::thread::sleep(Duration::from_millis(10));
            }
        };
        for change in [&attach as &dyn Fn(), &detach] {
            nft("add element ip skep bridges { stranger }");
            change();
            assert!(nft("list set ip skep bridges").contains("stranger"));
            assert_eq!([repair(), repair()], [1, 0], "nothing else is amiss");
        }
        // If the task's rules cannot be added or removed incrementally, all rules are rebuilt.
        for change in [&attach as &dyn Fn(), &detach] {
            nft("flush ruleset");
            change();
            assert_eq!(repair(), 0);
        }
        leave_quietly(&nodes);
    });
}

#[test]
fn incrementally_saved_service_backend_change_is_seen_when_state_is_reloaded() {
    on_a_host(|| {
        let (_machine, nodes) = wire();
        let (node, mut desired) = (&nodes[0], with_services(&nodes, &nodes[0], 200));
        let paths = node.net.paths();
        let (record, names) = (paths.run_root.join("net/node.json"), paths.dns_records(&network(APP)));
        let files = || [&record, &names].map(|path| fs::read(path).unwrap());
        let tasks = || {
            records::load(&names)
                .unwrap()
                .unwrap()
                .get("tasks.s199")
                .unwrap()
                .addresses
                .iter()
                .filter(|it| it.is_ipv4())
                .count()
        };
        assert!(node.run(|net| net.apply_node(&desired)).unwrap().failures.is_empty());
        let written = files();
        desired.endpoints.remove(&last_task(&desired, 200).key());
        assert!(node.run(|net| net.apply_node(&desired)).unwrap().operations > 0);
        assert!(files() == written && tasks() == 2);
        // Read the record as a restarted agent, or any other process, would.
        let other = Net::open(paths.clone()).unwrap();
        let differences = node.run(|_| other.diagnose_and_repair(false)).unwrap();
        assert!(!format!("{differences:?}").contains("missing"), "{differences:?}");
        assert_eq!(node.run(|net| net.apply_node(&desired)).unwrap().operations, 0);
        assert!(files() != written && tasks() == 2, "at rest the files say all by themselves");
        leave_quietly(&nodes);
    });
}

#[test]
fn service_changes_stored_as_deltas_are_visible_to_other_readers() {
    on_a_host(|| {
        let (_machine, nodes) = wire();
        let (node, mut desired) = (&nodes[0], with_services(&nodes, &nodes[0], 200));
        let record = || fs::read(node.net.paths().run_root.join("net/node.json")).unwrap();
        let apply =
            |desired: &NodeIntent| assert!(node.run(|net| net.apply_node(desired)).unwrap().failures.is_empty());
        let mut take = |name: &str| {
            let id = ServiceId::new(name).unwrap();
            [INGRESS, APP].map(|network_id| desired.services.remove(&(network(network_id), id.clone())).unwrap())
        };
        let [first, second] = ["s198", "s199"].map(&mut take);
        apply(&desired);
        let written = record();
        // One service is removed, one reuses its mark, one changes its port, and one is added with a new mark.
        desired.services.retain(|service| service.name != "s0");
        desired.services.extend(first);
        apply(&desired);
        desired.services.change(|it| it.name == "s1" && !it.ports.is_empty(), |it| it.ports[0].published = 9999);
        desired.services.extend(second);
        apply(&desired);
        assert!(record() == written);
        let other = Net::open(node.net.paths().clone()).unwrap();
        let findings = || format!("{:?}", node.run(|_| other.diagnose_and_repair(false)).unwrap());
        let with_deltas = findings();
        assert_eq!(node.run(|net| net.apply_node(&desired)).unwrap().operations, 0);
        assert!(record() != written, "at rest it says all by itself");
        assert_eq!(with_deltas, findings());
        leave_quietly(&nodes);
    });
}

#[test]
fn backend_change_after_nft_flush_restores_all_rules() {
    on_a_host(|| {
        let (_machine, nodes) = wire();
        let (node, mut desired) = (&nodes[0], with_services(&nodes, &nodes[0], 10));
        desired.services.change(|_| true, |service| service.balance = Balance::Source);
        assert!(node.run(|net| net.apply_node(&desired)).unwrap().failures.is_empty());
        inside(&node.net.paths().namespace_file("ingress_sbox"), "nft", &["flush", "ruleset"]);
        desired.endpoints.retain(|endpoint| endpoint.address != Ipv4Addr::new(10, 0, 8, 3));
        assert!(node.run(|net| net.apply_node(&desired)).unwrap().failures.is_empty());
        assert_eq!(node.run(|net| net.apply_node(&desired)).unwrap().operations, 0);
        leave_quietly(&nodes);
    });
}

/// The kernel's network configuration in each of a node's namespaces.
fn kernel_state(node: &Node) -> BTreeSet<String> {
    const QUERIES: [&str; 5] =
        ["ip -4 -o addr", "ip -4 route", "ip neigh show nud permanent", "bridge fdb", "nft list ruleset"];
    let others = fs::read_dir(node.net.paths().namespaces_directory()).unwrap().map(|entry| entry.unwrap().path());
    let mut state = BTreeSet::new();
    for netns in others.chain([node.path.clone()]) {
        for command in QUERIES {
            let (program, arguments) = command.split_once(' ').unwrap();
            let output = inside(&netns, program, &arguments.split(' ').collect::<Vec<_>>());
            // Skip the FDB entries that links create automatically.
            let lines = output.lines().filter(|line| program != "bridge" || line.contains(" dst "));
            let line = |line: &str| line.replace("linkdown", "").trim().to_owned();
            state.extend(lines.map(|it| format!("{}: {command}: {}", netns.display(), line(it))));
        }
    }
    state
}

#[test]
fn removing_500_services_leaves_no_kernel_state() {
    on_a_host(|| {
        let (_machine, nodes) = wire();
        let state_with = |services| {
            nodes.each_ref().map(|node| {
                let desired = with_services(&nodes, node, services);
                let report = node.run(|net| net.apply_node(&desired)).unwrap();
                assert!(report.failures.is_empty(), "{report:?}");
                kernel_state(node)
            })
        };
        let before = state_with(0);
        let full = state_with(500);
        assert!(before.iter().zip(&full).all(|(before, full)| full.difference(before).count() > 500));
        assert_eq!(state_with(0), before);
        leave_quietly(&nodes);
    });
}

#[test]
fn disconnecting_task_removed_from_load_balancer_does_not_parse_node_json() {
    on_a_host(|| {
        let (_machine, nodes, _tasks) = running();
        let (node, drained) = (&nodes[0], Task { number: 3, node: 0, app: 6, ingress: 9, serving: false });
        apply(&nodes, &[TASKS[0], TASKS[1], Task { serving: true, ..drained }]);
        drop(connect_task(&nodes, drained));
        apply(&nodes, &[TASKS[0], TASKS[1], drained]);
        let shim = Net::open(node.net.paths().clone()).unwrap();
        let record = File::options().write(true).open(node.net.paths().run_root.join("net/node.json")).unwrap();
        let written = record.metadata().unwrap().modified().unwrap();
        let begin_with = |byte| record.write_all_at(&[byte], 0).and(record.set_modified(written)).unwrap();
        begin_with(b'?');
        node.run(|_| shim.disconnect(&id(drained.number))).unwrap();
        assert!(node.run(|_| shim.disconnect(&id(TASKS[0].number))).is_err(), "that of one who serves has to");
        assert_eq!(shim.overlays().unwrap().len(), 2);
        record.set_modified(written + Duration::from_secs(1)).unwrap();
        assert!(shim.overlays().is_err(), "the brief of another record counts for nothing");
        begin_with(b'{');
        leave_quietly(&nodes);
    });
}

#[test]
fn draining_node_forwards_mesh_clients_to_other_nodes() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let servers = super::serve(&tasks);
        nodes[0].run(Net::drain_local_tasks);
        let responses = super::spread(4, || tcp_request_with_retries(None, nodes[0].address, 8080));
        assert_eq!(responses, [("web2".to_owned(), 4)].into());
        drop(servers);
        leave_quietly(&nodes);
    });
}

#[test]
fn applying_a_large_overlay_config_yields_the_network_lock_to_waiting_processes() {
    on_a_host(|| {
        let (_machine, nodes) = wire();
        apply(&nodes, &[]);
        let records = nodes[0].net.paths().run_root.join("net");
        let services = || fs::read_to_string(records.join("node.json")).unwrap().matches("\"vip\"").count();
        let (before, desired) = (services(), with_services(&nodes, &nodes[0], 500));
        // Register as a waiter, as a process that starts a container does.
        let waiting = File::open(records.join(".waiting")).unwrap();
        waiting.lock_shared().unwrap();
        std::thread::scope(|scope| {
            let applying = scope.spawn(|| nodes[0].run(|net| net.apply_node(&desired)).unwrap());
            while services() == before && !applying.is_finished() {
                std::thread::yield_now();
            }
            let lock = File::open(records.join(".lock")).unwrap();
            lock.lock().unwrap();
            assert!(services() < desired.services.len());
            drop((lock, waiting));
            assert!(applying.join().unwrap().failures.is_empty());
        });
        assert_eq!(services(), desired.services.len());
        leave_quietly(&nodes);
    });
}

#[test]
fn vxlan_port_conflict_error_names_the_other_tunnel() {
    on_a_host(|| {
        let (_machine, nodes) = wire();
        let node = &nodes[0];
        let desired = intent(&nodes, node, &TASKS);
        let apply = || node.run(|net| net.apply_node(&desired)).unwrap();
        // An `external` VXLAN link receives all VNIs, so it cannot share its port.
        inside(&node.path, "ip", &["link", "add", "other", "type", "vxlan", "external", "dstport", "4789"]);
        inside(&node.path, "ip", &["link", "set", "other", "up"]);
        let reasons: Vec<String> = apply().failures.into_iter().map(|failure| failure.error.to_string()).collect();
        let is_named = |reason: &String| reason.contains("port 4789/udp is taken on this machine by link other");
        assert!(reasons.len() == 2 && reasons.iter().all(is_named), "{reasons:?}");
        inside(&node.path, "ip", &["link", "del", "other"]);
        assert!(apply().failures.is_empty());
        leave_quietly(&nodes);
    });
}

/// Unrelated damage reveals whether a full scan took place.
#[test]
fn retrying_failed_overlay_setup_does_not_recheck_other_networks() {
    on_a_host(|| {
        let (_machine, nodes) = wire();
        let node = &nodes[0];
        inside(&node.path, "ip", &["link", "add", "other", "type", "vxlan", "id", "4097", "dstport", "4789"]);
        let failed = |desired: &NodeIntent| {
            let report = node.run(|net| net.apply_node(desired)).unwrap();
            report.failures.into_iter().map(|failure| failure.network).collect::<Vec<_>>()
        };
        let mut desired = intent(&nodes, node, &TASKS);
        let started = Instant::now();
        assert_eq!(failed(&desired), [Some(network(APP))]);
        let mesh = node.net.paths().namespace_file("ingress_sbox");
        let has_rules = || inside(&mesh, "nft", &["list", "tables"]).contains("table ip skep");
        inside(&mesh, "nft", &["delete", "table", "ip", "skep"]);
        let mut further = desired.networks[1].clone();
        (further.id, further.name, further.vni) = (network("further000000000000000000c"), "further".to_owned(), 4098);
        (further.subnet, further.gateway) = ("10.30.0.0/24".parse().unwrap(), [10, 30, 0, 1].into());
        (further.ipv6_subnet, further.lb_address) = (None, Some([10, 30, 0, 2].into()));
        desired.networks.push(further);
        assert_eq!(failed(&desired), [Some(network(APP))]);
        // After ten seconds a full scan happens regardless.
        assert!(!has_rules() || started.elapsed() > Duration::from_secs(10));
        // Applying an unchanged intent triggers a full scan.
        assert_eq!(failed(&desired), [Some(network(APP))]);
        assert!(has_rules());
        inside(&node.path, "ip", &["link", "del", "other"]);
        assert!(failed(&desired).is_empty());
        assert_eq!(node.run(|net| net.apply_node(&desired)).unwrap().operations, 0);
        leave_quietly(&nodes);
    });
}

/// Covers changes that preserve all chain names, the number of rules and all map elements.
#[test]
fn external_changes_to_nft_rules_are_reverted() {
    on_a_host(|| {
        let (_machine, nodes) = wire();
        apply(&nodes, &TASKS);
        let nft = |arguments: &[&str]| inside(&nodes[0].path, "nft", arguments);
        let desired = intent(&nodes, &nodes[0], &TASKS);
        let operations = || nodes[0].run(|net| net.apply_node(&desired)).unwrap().operations;
        assert_eq!(operations(), 0);
        let before = nft(&["list", "table", "ip", "skep"]);
        let listed = nft(&["-a", "list", "chain", "ip", "skep", "guard"]);
        let (_, handle) = listed.lines().find(|line| line.contains("drop")).unwrap().rsplit_once(' ').unwrap();
        for damage in [
            format!("replace rule ip skep guard handle {handle} accept"),
            "chain ip skep forward { policy drop; }".to_owned(),
            "add table ip skep { flags dormant; }".to_owned(),
        ] {
            nft(&[&damage]);
            assert!(operations() > 0, "{damage}");
            assert_eq!(nft(&["list", "table", "ip", "skep"]), before, "{damage}");
            assert_eq!(operations(), 0, "{damage}");
        }
        leave_quietly(&nodes);
    });
}

#[test]
fn immediately_readded_backend_keeps_its_new_connections() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let client = connect(&nodes[1], 3, &[(APP, app(10))]);
        let listener = in_namespace(&tasks[1].namespace, || TcpListener::bind((Ipv4Addr::UNSPECIFIED, 99)).unwrap());
        let listener = listener.unwrap();
        let apply_here = |tasks: &[Task]| {
            let desired = intent(&nodes, &nodes[1], tasks);
            assert!(nodes[1].run(|net| net.apply_node(&desired)).unwrap().failures.is_empty());
        };
        for _ in 0..20 {
            apply_here(&[]);
            apply_here(&TASKS[1..]);
            let mut stream = in_namespace(&client.namespace, || TcpStream::connect((app(2), 99)).unwrap()).unwrap();
            stream.set_read_timeout(Some(slow(Duration::from_secs(20)))).unwrap();
            let (mut accepted, _) = listener.accept().unwrap();
            // Give any pending flush of the old connections time to run.
            std::thread::sleep(Duration::from_millis(50));
            accepted.write_all(b"x").unwrap();
            stream.read_exact(&mut [0]).unwrap();
        }
        leave_quietly(&nodes);
    });
}

#[test]
fn is_address_leased_is_true_only_for_container_and_node_assigned_the_overlay_ip() {
    on_a_host(|| {
        let (_machine, nodes) = wire();
        apply(&nodes, &TASKS);
        let is_leased =
            |node: &Node, last, name| node.run(|net| net.is_address_leased(&network(APP), app(last), name)).unwrap();
        assert!(is_leased(&nodes[1], 10, "cli"));
        assert!(!is_leased(&nodes[1], 10, "next"), "it is still that of who had it before");
        assert!(!is_leased(&nodes[0], 10, "cli"), "on another node");
        assert!(!is_leased(&nodes[1], 5, "web.2"), "a task's");
        leave_quietly(&nodes);
    });
}

#[test]
fn conflicting_service_does_not_block_others_on_its_network() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = super::running();
        let _servers = super::serve(&tasks);
        for (serving, name) in [(&TASKS[..1], "web1 "), (&TASKS[1..], "web2 ")] {
            let mut desired = intent(&nodes, &nodes[0], serving);
            let web = ServiceIntent::clone(desired.services.iter().find(|it| !it.ports.is_empty()).unwrap());
            let id = ServiceId::new("rival").unwrap();
            desired.services.insert(ServiceIntent { name: id.to_string(), id, vip: Some(super::ingress(6)), ..web });
            let report = nodes[0].run(|net| net.apply_node(&desired)).unwrap();
            assert!(report.failures.is_empty(), "{report:?}");
            assert!(format!("{report:?}").contains("service rival"), "{report:?}");
            assert!((0..4).all(|_| tcp_request_with_retries(None, nodes[0].address, 8080).starts_with(name)));
        }
        leave_quietly(&nodes);
    });
}
