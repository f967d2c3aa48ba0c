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

use super::{
    APP, INGRESS, Node, TASKS, Task, app, apply, connect, connect_task, intent, leave_quietly, network, running, wire,
};
use crate::common::{ask_patiently, id, inside, on_a_host};

/// An intent for each number: every bit decides one thing.
fn any(nodes: &[Node; 2], number: u32) -> NodeIntent {
    let bits = number.wrapping_mul(0x9E37_79B1) >> 16;
    let is = |bit: u32| bits & (1 << bit) != 0;
    let tasks = TASKS.into_iter().filter(|task| is(task.number));
    let tasks: Vec<Task> = tasks.map(|task| Task { serving: is(2 + task.number), ..task }).collect();
    let mut wanted = intent(nodes, &nodes[0], &tasks);
    let app = &mut wanted.networks[1];
    app.internal = is(5);
    app.mtu = is(6).then_some(1300);
    app.more_subnets = is(7).then(|| "10.20.0.1/24".parse().unwrap()).into_iter().collect();
    if is(8) {
        wanted.networks[usize::from(is(0))].lb_address = None;
    }
    wanted.services.change(
        |_| true,
        |service| {
            service.vip = service.vip.filter(|_| is(9));
            service.balance = [Balance::RoundRobin, Balance::Source][usize::from(is(10))];
            service.idle_seconds = is(11).then_some(600);
            service.ports.iter_mut().for_each(|port| port.masquerade = is(12));
            service.ports.retain(|_| is(13));
        },
    );
    if is(14) && is(15) {
        wanted.networks.remove(usize::from(is(0)));
    }
    wanted
}

#[test]
fn one_intent_after_the_other_is_met_at_one_go() {
    on_a_host(|| {
        let (_machine, nodes) = wire();
        for number in 1..=32 {
            let wanted = any(&nodes, number);
            let [first, second] = [(); 2].map(|()| nodes[0].run(|net| net.apply_node(&wanted)).unwrap());
            assert!(first.failures.is_empty(), "{first:?} of {wanted:?}");
            assert_eq!(second.operations, 0, "after {first:?} of {wanted:?}");
        }
        leave_quietly(&nodes);
    });
}

/// What a node is told of so many services, each with a published port, and with three tasks on the nodes in turn.
fn with_services(nodes: &[Node; 2], node: &Node, services: u16) -> NodeIntent {
    let mut wanted = intent(nodes, node, &[]);
    wanted.services.retain(|_| false);
    for network in &mut wanted.networks {
        network.subnet = Ipv4Net::new(network.subnet.network(), 16).unwrap();
    }
    for number in 0..services {
        let (id, [high, low]) = (ServiceId::new(format!("s{number}")).unwrap(), number.to_be_bytes());
        for (on, second) in [(INGRESS, 0), (APP, 10)] {
            let address = |kind: u8| Ipv4Addr::new(10, second, 4 * kind + high, low);
            let (published, protocol) = (10_000 + number, PortProtocol::Tcp);
            let port = PublishedPort { host_ip: None, published, target: 80, protocol, masquerade: false };
            wanted.services.insert(ServiceIntent {
                id: id.clone(),
                name: id.to_string(),
                aliases: Vec::new(),
                network: network(on),
                vip: Some(address(1)),
                balance: Balance::default(),
                idle_seconds: None,
                ports: Some(port).filter(|_| on == INGRESS).into_iter().collect(),
            });
            wanted.endpoints.extend((2..5).map(|kind| {
                Arc::new(OverlayEndpoint {
                    network: network(on),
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
    wanted
}

/// A task of the last of so many services.
fn last_task(wanted: &NodeIntent, services: u16) -> OverlayEndpoint {
    let id = ServiceId::new(format!("s{}", services - 1)).unwrap();
    let tasks = wanted.endpoints.on_network(&network(APP)).filter(|it| it.service.as_ref() == Some(&id));
    OverlayEndpoint::clone(tasks.last().unwrap())
}

#[test]
fn a_change_costs_the_same_among_any_number_of_services() {
    on_a_host(|| {
        let (_machine, nodes) = wire();
        let operations = |services: u16, serving: bool| {
            let mut wanted = with_services(&nodes, &nodes[0], services);
            let task = last_task(&wanted, services);
            wanted.endpoints.insert(OverlayEndpoint { serving, ..task });
            let report = nodes[0].run(|net| net.apply_node(&wanted)).unwrap();
            assert!(report.failures.is_empty(), "{report:?}");
            report.operations
        };
        let costs = [10, 200].map(|services| {
            operations(services, true);
            operations(services, false)
        });
        assert_eq!(costs[0], costs[1]);
        assert_eq!(operations(200, false), 0);
        // What was changed step by step is what would be made anew.
        assert_eq!(operations(200, true), costs[0]);
        assert_eq!(operations(200, true), 0);
        leave_quietly(&nodes);
    });
}

#[test]
fn a_task_comes_and_goes_without_a_look_at_what_others_have() {
    on_a_host(|| {
        let (_machine, nodes, _tasks) = running();
        let (node, new) = (&nodes[0], Task { number: 3, node: 0, app: 6, ingress: 9, serving: false });
        let tasks = [TASKS[0], TASKS[1], new];
        apply(&nodes, &tasks);
        let repair = || node.run(|net| net.apply_node(&intent(&nodes, node, &tasks))).unwrap().operations;
        let nft = |words: &str| inside(&node.path, "nft", &[words]);
        let come = || drop(connect_task(&nodes, new));
        let [mesh, overlay] = ["ingress_sbox", "1-app0000000"].map(|name| node.net.paths().namespace_file(name));
        let links = || [&node.path, &mesh, &overlay].map(|place| inside(place, "ip", &["-o", "link"]).lines().count());
        let without = links();
        let go = || {
            node.run(|net| net.disconnect(&id(new.number))).unwrap();
            // They end with its namespace, which is the kernel's work.
            let end = Instant::now() + Duration::from_secs(60);
            while links() != without {
                assert!(Instant::now() < end, "its links stay");
                std::thread::sleep(Duration::from_millis(10));
            }
        };
        for change in [&come as &dyn Fn(), &go] {
            nft("add element ip skep bridges { stranger }");
            change();
            assert!(nft("list set ip skep bridges").contains("stranger"));
            assert_eq!([repair(), repair()], [1, 0], "nothing else is amiss");
        }
        // Where its share cannot be added or taken out, all is made anew.
        for change in [&come as &dyn Fn(), &go] {
            nft("flush ruleset");
            change();
            assert_eq!(repair(), 0);
        }
        leave_quietly(&nodes);
    });
}

#[test]
fn others_know_of_a_backend_that_was_written_down_alone() {
    on_a_host(|| {
        let (_machine, nodes) = wire();
        let (node, mut wanted) = (&nodes[0], with_services(&nodes, &nodes[0], 200));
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
        assert!(node.run(|net| net.apply_node(&wanted)).unwrap().failures.is_empty());
        let written = files();
        wanted.endpoints.remove(&last_task(&wanted, 200).key());
        assert!(node.run(|net| net.apply_node(&wanted)).unwrap().operations > 0);
        assert!(files() == written && tasks() == 2);
        // As an agent that has started anew, and whoever else reads the record.
        let other = Net::open(paths.clone()).unwrap();
        let differences = node.run(|_| other.diagnose_and_repair(false)).unwrap();
        assert!(!format!("{differences:?}").contains("missing"), "{differences:?}");
        assert_eq!(node.run(|net| net.apply_node(&wanted)).unwrap().operations, 0);
        assert!(files() != written && tasks() == 2, "at rest the files say all by themselves");
        leave_quietly(&nodes);
    });
}

#[test]
fn others_know_of_services_that_were_written_down_alone() {
    on_a_host(|| {
        let (_machine, nodes) = wire();
        let (node, mut wanted) = (&nodes[0], with_services(&nodes, &nodes[0], 200));
        let record = || fs::read(node.net.paths().run_root.join("net/node.json")).unwrap();
        let apply = |wanted: &NodeIntent| assert!(node.run(|net| net.apply_node(wanted)).unwrap().failures.is_empty());
        let mut take = |name: &str| {
            let id = ServiceId::new(name).unwrap();
            [INGRESS, APP].map(|on| wanted.services.remove(&(network(on), id.clone())).unwrap())
        };
        let [first, second] = ["s198", "s199"].map(&mut take);
        apply(&wanted);
        let written = record();
        // One goes, one gets its mark, one has another port, and one comes with a new mark.
        wanted.services.retain(|service| service.name != "s0");
        wanted.services.extend(first);
        apply(&wanted);
        wanted.services.change(|it| it.name == "s1" && !it.ports.is_empty(), |it| it.ports[0].published = 9999);
        wanted.services.extend(second);
        apply(&wanted);
        assert!(record() == written);
        let other = Net::open(node.net.paths().clone()).unwrap();
        let findings = || format!("{:?}", node.run(|_| other.diagnose_and_repair(false)).unwrap());
        let amended = findings();
        assert_eq!(node.run(|net| net.apply_node(&wanted)).unwrap().operations, 0);
        assert!(record() != written, "at rest it says all by itself");
        assert_eq!(amended, findings());
        leave_quietly(&nodes);
    });
}

#[test]
fn a_backend_that_meets_other_rules_than_were_made_brings_back_all() {
    on_a_host(|| {
        let (_machine, nodes) = wire();
        let (node, mut wanted) = (&nodes[0], with_services(&nodes, &nodes[0], 10));
        wanted.services.change(|_| true, |service| service.balance = Balance::Source);
        assert!(node.run(|net| net.apply_node(&wanted)).unwrap().failures.is_empty());
        inside(&node.net.paths().namespace_file("ingress_sbox"), "nft", &["flush", "ruleset"]);
        wanted.endpoints.retain(|endpoint| endpoint.address != Ipv4Addr::new(10, 0, 8, 3));
        assert!(node.run(|net| net.apply_node(&wanted)).unwrap().failures.is_empty());
        assert_eq!(node.run(|net| net.apply_node(&wanted)).unwrap().operations, 0);
        leave_quietly(&nodes);
    });
}

/// What the kernel was told of a node's networks, in each of its namespaces.
fn told(node: &Node) -> BTreeSet<String> {
    const QUESTIONS: [&str; 5] =
        ["ip -4 -o addr", "ip -4 route", "ip neigh show nud permanent", "bridge fdb", "nft list ruleset"];
    let others = fs::read_dir(node.net.paths().namespaces_directory()).unwrap().map(|entry| entry.unwrap().path());
    let mut told = BTreeSet::new();
    for place in others.chain([node.path.clone()]) {
        for question in QUESTIONS {
            let (program, arguments) = question.split_once(' ').unwrap();
            let answer = inside(&place, program, &arguments.split(' ').collect::<Vec<_>>());
            // Without those that links give themselves.
            let lines = answer.lines().filter(|line| program != "bridge" || line.contains(" dst "));
            let line = |line: &str| line.replace("linkdown", "").trim().to_owned();
            told.extend(lines.map(|it| format!("{}: {question}: {}", place.display(), line(it))));
        }
    }
    told
}

#[test]
fn five_hundred_services_that_are_gone_leave_nothing() {
    on_a_host(|| {
        let (_machine, nodes) = wire();
        let told_with = |services| {
            nodes.each_ref().map(|node| {
                let wanted = with_services(&nodes, node, services);
                let report = node.run(|net| net.apply_node(&wanted)).unwrap();
                assert!(report.failures.is_empty(), "{report:?}");
                told(node)
            })
        };
        let before = told_with(0);
        let full = told_with(500);
        assert!(before.iter().zip(&full).all(|(before, full)| full.difference(before).count() > 500));
        assert_eq!(told_with(0), before);
        leave_quietly(&nodes);
    });
}

#[test]
fn the_shim_of_a_drained_task_does_not_read_who_else_is_in_the_swarm() {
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
fn a_node_that_leaves_leads_the_clients_of_the_mesh_to_others() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let servers = super::serve(&tasks);
        nodes[0].run(Net::drain_local_tasks);
        let answers = super::spread(4, || ask_patiently(None, nodes[0].address, 8080));
        assert_eq!(answers, [("web2".to_owned(), 4)].into());
        drop(servers);
        leave_quietly(&nodes);
    });
}

#[test]
fn who_waits_has_his_turn_before_all_that_is_new_is_made() {
    on_a_host(|| {
        let (_machine, nodes) = wire();
        apply(&nodes, &[]);
        let records = nodes[0].net.paths().run_root.join("net");
        let services = || fs::read_to_string(records.join("node.json")).unwrap().matches("\"vip\"").count();
        let (before, wanted) = (services(), with_services(&nodes, &nodes[0], 500));
        // As whoever wants to start a container.
        let waiting = File::open(records.join(".waiting")).unwrap();
        waiting.lock_shared().unwrap();
        std::thread::scope(|scope| {
            let applying = scope.spawn(|| nodes[0].run(|net| net.apply_node(&wanted)).unwrap());
            while services() == before && !applying.is_finished() {
                std::thread::yield_now();
            }
            let lock = File::open(records.join(".lock")).unwrap();
            lock.lock().unwrap();
            assert!(services() < wanted.services.len());
            drop((lock, waiting));
            assert!(applying.join().unwrap().failures.is_empty());
        });
        assert_eq!(services(), wanted.services.len());
        leave_quietly(&nodes);
    });
}

#[test]
fn another_tunnel_that_has_the_port_for_itself_is_named() {
    on_a_host(|| {
        let (_machine, nodes) = wire();
        let node = &nodes[0];
        let wanted = intent(&nodes, node, &TASKS);
        let apply = || node.run(|net| net.apply_node(&wanted)).unwrap();
        // One that takes the packets of all identifiers shares its port with no other.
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

/// What is damaged elsewhere tells whether everything was looked at.
#[test]
fn what_cannot_be_made_is_tried_again_alone() {
    on_a_host(|| {
        let (_machine, nodes) = wire();
        let node = &nodes[0];
        inside(&node.path, "ip", &["link", "add", "other", "type", "vxlan", "id", "4097", "dstport", "4789"]);
        let failed = |wanted: &NodeIntent| {
            let report = node.run(|net| net.apply_node(wanted)).unwrap();
            report.failures.into_iter().map(|failure| failure.network).collect::<Vec<_>>()
        };
        let mut wanted = intent(&nodes, node, &TASKS);
        let began = Instant::now();
        assert_eq!(failed(&wanted), [Some(network(APP))]);
        let mesh = node.net.paths().namespace_file("ingress_sbox");
        let has_rules = || inside(&mesh, "nft", &["list", "tables"]).contains("table ip skep");
        inside(&mesh, "nft", &["delete", "table", "ip", "skep"]);
        let mut further = wanted.networks[1].clone();
        (further.id, further.name, further.vni) = (network("further000000000000000000c"), "further".to_owned(), 4098);
        (further.subnet, further.gateway) = ("10.30.0.0/24".parse().unwrap(), [10, 30, 0, 1].into());
        (further.ipv6_subnet, further.lb_address) = (None, Some([10, 30, 0, 2].into()));
        wanted.networks.push(further);
        assert_eq!(failed(&wanted), [Some(network(APP))]);
        // After ten seconds everything is looked at in any case.
        assert!(!has_rules() || began.elapsed() > Duration::from_secs(10));
        // The same again is a look at everything.
        assert_eq!(failed(&wanted), [Some(network(APP))]);
        assert!(has_rules());
        inside(&node.path, "ip", &["link", "del", "other"]);
        assert!(failed(&wanted).is_empty());
        assert_eq!(node.run(|net| net.apply_node(&wanted)).unwrap().operations, 0);
        leave_quietly(&nodes);
    });
}

/// What leaves the names of all chains, the number of rules and the elements of all maps as they were.
#[test]
fn what_others_change_in_our_rules_is_put_back() {
    on_a_host(|| {
        let (_machine, nodes) = wire();
        apply(&nodes, &TASKS);
        let nft = |arguments: &[&str]| inside(&nodes[0].path, "nft", arguments);
        let wanted = intent(&nodes, &nodes[0], &TASKS);
        let operations = || nodes[0].run(|net| net.apply_node(&wanted)).unwrap().operations;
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
fn a_backend_that_is_back_at_once_keeps_the_connections_that_it_gets() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let client = connect(&nodes[1], 3, &[(APP, app(10))]);
        let listener = in_namespace(&tasks[1].namespace, || TcpListener::bind((Ipv4Addr::UNSPECIFIED, 99)).unwrap());
        let listener = listener.unwrap();
        let apply_here = |tasks: &[Task]| {
            let wanted = intent(&nodes, &nodes[1], tasks);
            assert!(nodes[1].run(|net| net.apply_node(&wanted)).unwrap().failures.is_empty());
        };
        for _ in 0..20 {
            apply_here(&[]);
            apply_here(&TASKS[1..]);
            let mut stream = in_namespace(&client.namespace, || TcpStream::connect((app(2), 99)).unwrap()).unwrap();
            stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
            let (mut accepted, _) = listener.accept().unwrap();
            // Whoever still cuts those of before has time to.
            std::thread::sleep(Duration::from_millis(50));
            accepted.write_all(b"x").unwrap();
            stream.read_exact(&mut [0]).unwrap();
        }
        leave_quietly(&nodes);
    });
}

#[test]
fn an_address_is_lent_to_whom_the_node_was_told_of() {
    on_a_host(|| {
        let (_machine, nodes) = wire();
        apply(&nodes, &TASKS);
        let is_lent =
            |node: &Node, last, name| node.run(|net| net.is_address_leased(&network(APP), app(last), name)).unwrap();
        assert!(is_lent(&nodes[1], 10, "cli"));
        assert!(!is_lent(&nodes[1], 10, "next"), "it is still that of who had it before");
        assert!(!is_lent(&nodes[0], 10, "cli"), "on another node");
        assert!(!is_lent(&nodes[1], 5, "web.2"), "a task's");
        leave_quietly(&nodes);
    });
}

#[test]
fn a_service_that_cannot_be_holds_up_no_other_on_its_network() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = super::running();
        let _servers = super::serve(&tasks);
        for (serving, name) in [(&TASKS[..1], "web1 "), (&TASKS[1..], "web2 ")] {
            let mut wanted = intent(&nodes, &nodes[0], serving);
            let web = ServiceIntent::clone(wanted.services.iter().find(|it| !it.ports.is_empty()).unwrap());
            let id = ServiceId::new("rival").unwrap();
            wanted.services.insert(ServiceIntent { name: id.to_string(), id, vip: Some(super::ingress(6)), ..web });
            let report = nodes[0].run(|net| net.apply_node(&wanted)).unwrap();
            assert!(report.failures.is_empty(), "{report:?}");
            assert!(format!("{report:?}").contains("service rival"), "{report:?}");
            assert!((0..4).all(|_| ask_patiently(None, nodes[0].address, 8080).starts_with(name)));
        }
        leave_quietly(&nodes);
    });
}
