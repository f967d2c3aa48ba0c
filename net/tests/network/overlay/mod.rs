//! Tests of overlays, virtual IPs and the routing mesh between two hosts, on a real kernel.
//!
//! The load balancer depends on the kernel: IPVS where `ip_vs` is loaded, otherwise nftables. With `SKEP_LAB_MIXED`, as in the lab, the
//! first node uses nftables regardless.

mod changes;
mod checksums;
mod churn;
mod client_addresses;
mod datagrams;
mod guard;
mod idle;
mod ipv6;
mod repairs;
mod route_ports;
mod sizes;
mod subnets;
mod transports;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::common::{
    Machine, Server, id, inside, make_namespace, move_link, on_a_host, run, tcp_request, tcp_request_in,
    tcp_request_with_retries, until_links_are_gone,
};
use skep_net::{
    Backend, Balance, EndpointIntent, Error, Net, NetPaths, NetworkId, NetworkRef, NodeIntent, OverlayEndpoint,
    OverlayIntent, PortMapping, PortProtocol, PublishedPort, Sandbox, SandboxIntent, ServiceId, ServiceIntent,
    in_namespace,
};
use socket2::{Domain, Socket, Type};

const INGRESS: &str = "ingress00000000000000000a";
const APP: &str = "app0000000000000000000000b";

/// A node: a separate host on the shared underlay.
struct Node {
    path: PathBuf,
    net: Net,
    address: Ipv4Addr,
    index: usize,
}

impl Node {
    /// Runs `work` in this node's network namespace.
    fn run<T: Send>(&self, work: impl FnOnce(&Net) -> T + Send) -> T {
        in_namespace(&self.path, || work(&self.net)).unwrap()
    }

    fn tables(&self) -> String {
        inside(&self.path, "nft", &["list", "tables"])
    }
}

/// An underlay with two nodes and, at 192.0.2.1, this thread's namespace. Dropping the `Machine` removes its resources.
fn wire() -> (Machine, [Node; 2]) {
    let machine = Machine::new();
    run("ip", &["link", "add", "wire", "type", "bridge"]);
    run("ip", &["addr", "add", "192.0.2.1/24", "dev", "wire"]);
    run("ip", &["link", "set", "wire", "up"]);
    let nodes = [0, 1].map(|index| {
        let directory = machine.directory.path().join(format!("node{index}"));
        std::fs::create_dir_all(&directory).unwrap();
        let path = directory.join("host");
        make_namespace(&path);
        let (bridge_end, node_end) = (format!("near{index}"), format!("far{index}"));
        run(
            "ip",
            &["link", "add", &bridge_end, "mtu", "1400", "type", "veth", "peer", "name", &node_end, "mtu", "1400"],
        );
        run("ip", &["link", "set", &bridge_end, "master", "wire", "up"]);
        move_link(&node_end, &path);
        inside(&path, "ip", &["link", "set", "lo", "up"]);
        inside(&path, "ip", &["link", "set", &node_end, "name", "eth0"]);
        let address = Ipv4Addr::new(192, 0, 2, 11 + index as u8);
        inside(&path, "ip", &["addr", "add", &format!("{address}/24"), "dev", "eth0"]);
        inside(&path, "ip", &["link", "set", "eth0", "up"]);
        let net = Net::open(NetPaths::new(directory.join("root"), directory.join("run"))).unwrap();
        let is_other = index == 0 && std::env::var_os("SKEP_LAB_MIXED").is_some();
        Node { path, net: net.with_load_balancer(is_other.then_some(Backend::Nftables)), address, index }
    });
    (machine, nodes)
}

fn network(text: &str) -> NetworkId {
    NetworkId::new(text).unwrap()
}

/// A task of `web`: container number, node, last octets on the application's and the mesh's network.
#[derive(Clone, Copy)]
struct Task {
    number: u32,
    node: usize,
    app: u8,
    ingress: u8,
    serving: bool,
}

const TASKS: [Task; 2] = [
    Task { number: 1, node: 0, app: 4, ingress: 7, serving: true },
    Task { number: 2, node: 1, app: 5, ingress: 8, serving: true },
];

fn app(last: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 10, 0, last)
}

fn ingress(last: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 0, 0, last)
}

fn app_ipv6(last: u8) -> Ipv6Addr {
    format!("fd00:4097::{}", app(last)).parse().unwrap()
}

/// The intent that the cluster would send to this node.
fn intent(nodes: &[Node; 2], node: &Node, tasks: &[Task]) -> NodeIntent {
    let mut intent = NodeIntent::new(format!("node{}", node.index), node.address);
    intent.untranslated = true;
    let overlay = |id: &str, name: &str, subnet: &str, vni, is_ingress, lb| OverlayIntent {
        id: network(id),
        name: name.to_owned(),
        subnet: subnet.parse().unwrap(),
        ipv6_subnet: Some(format!("fd00:{vni}::/64").parse().unwrap()),
        gateway: format!("{}.1", subnet.rsplit_once('.').unwrap().0).parse().unwrap(),
        more_subnets: Vec::new(),
        vni,
        ingress: is_ingress,
        keeps_source: is_ingress,
        mtu: None,
        internal: false,
        encrypted: false,
        lb_address: Some(lb),
    };
    let offset = node.index as u8;
    intent.networks = vec![
        overlay(INGRESS, "ingress", "10.0.0.0/24", 4096, true, ingress(2 + offset)),
        overlay(APP, "app", "10.10.0.0/24", 4097, false, app(20 + offset)),
    ];
    let endpoint = |id: &str, address, host: &Node| OverlayEndpoint {
        network: network(id),
        address,
        node_address: host.address,
        service: None,
        serving: true,
        draining: false,
        names: Vec::new(),
    };
    for other in nodes {
        intent.endpoints.insert(endpoint(INGRESS, ingress(2 + other.index as u8), other));
        intent.endpoints.insert(endpoint(APP, app(20 + other.index as u8), other));
    }
    let web = ServiceId::new("web").unwrap();
    for task in tasks {
        let host = &nodes[task.node];
        for (id, address) in [(APP, app(task.app)), (INGRESS, ingress(task.ingress))] {
            intent.endpoints.insert(OverlayEndpoint {
                service: Some(web.clone()),
                serving: task.serving,
                draining: !task.serving,
                names: vec![format!("web.{}", task.number)],
                ..endpoint(id, address, host)
            });
        }
    }
    let mut client = endpoint(APP, app(10), &nodes[1]);
    client.names.push("cli".to_owned());
    intent.endpoints.insert(client);
    let service = |id: &str, vip, ports| ServiceIntent {
        id: web.clone(),
        name: "web".to_owned(),
        aliases: Vec::new(),
        network: network(id),
        vip: Some(vip),
        balance: Balance::default(),
        idle_seconds: None,
        ports,
    };
    let port =
        PublishedPort { host_ip: None, published: 8080, target: 80, protocol: PortProtocol::Tcp, masquerade: false };
    intent.services.extend([service(APP, app(2), vec![]), service(INGRESS, ingress(5), vec![port])]);
    intent
}

fn apply(nodes: &[Node; 2], tasks: &[Task]) {
    for node in nodes {
        let desired = intent(nodes, node, tasks);
        let report = node.run(|net| net.apply_node(&desired)).unwrap();
        assert!(report.failures.is_empty(), "{report:?}");
    }
}

fn sandbox(number: u32, name: &str, attachments: &[(&str, Ipv4Addr)]) -> SandboxIntent {
    let mut desired = SandboxIntent::new(id(number), name);
    for (id, address) in attachments {
        let mut endpoint = EndpointIntent::new(NetworkRef::Overlay(network(id)));
        endpoint.address = Some(*address);
        if *id == INGRESS {
            endpoint.published = vec![PublishedPort {
                host_ip: None,
                published: 8080,
                target: 80,
                protocol: PortProtocol::Tcp,
                masquerade: false,
            }];
        }
        desired.endpoints.push(endpoint);
    }
    desired
}

fn connect(node: &Node, number: u32, attachments: &[(&str, Ipv4Addr)]) -> Sandbox {
    let desired = sandbox(number, &format!("c{number}"), attachments);
    node.run(|net| net.connect(&desired, &[])).unwrap()
}

fn connect_task(nodes: &[Node; 2], task: Task) -> Sandbox {
    connect(&nodes[task.node], task.number, &[(INGRESS, ingress(task.ingress)), (APP, app(task.app))])
}

/// The underlay, with both tasks running and known to both nodes.
fn running() -> (Machine, [Node; 2], [Sandbox; 2]) {
    let (machine, nodes) = wire();
    apply(&nodes, &TASKS);
    let tasks = TASKS.map(|task| connect_task(&nodes, task));
    apply(&nodes, &TASKS);
    (machine, nodes, tasks)
}

/// Starts a server on port 80 in both tasks, named `web1` and `web2`.
fn serve(tasks: &[Sandbox; 2]) -> [Server; 2] {
    [("web1", &tasks[0]), ("web2", &tasks[1])].map(|(name, task)| Server::start(&task.namespace, 80, name))
}

/// Counts the responses from each server.
fn spread(count: usize, mut request: impl FnMut() -> String) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    for _ in 0..count {
        let response = request();
        *counts.entry(response.split(' ').next().unwrap().to_owned()).or_insert(0) += 1;
    }
    counts
}

fn half_each(count: usize) -> BTreeMap<String, usize> {
    BTreeMap::from([("web1".to_owned(), count / 2), ("web2".to_owned(), count / 2)])
}

#[test]
fn services_are_reachable_by_vip_and_through_the_routing_mesh() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let client = connect(&nodes[1], 3, &[(APP, app(10))]);
        apply(&nodes, &TASKS);
        let names: Vec<(&str, u32)> =
            tasks[0].endpoints.iter().map(|attachment| (attachment.interface.as_str(), attachment.mtu)).collect();
        // The underlay's MTU of 1400 minus 50 bytes of VXLAN overhead.
        assert_eq!(names, [("eth0", 1350), ("eth1", 1350), ("eth2", 1500)]);
        assert!(tasks[0].endpoints[2].default_route);
        let servers = serve(&tasks);
        count_tunnelled(&nodes[0]);

        // From container to container, over the tunnel.
        let direct = tcp_request_with_retries(Some(&client.namespace), app(4), 80);
        assert_eq!(direct, "web1 10.10.0.10");
        assert!(tunnelled(&nodes[0]) > 0);
        through_the_tunnel(&tasks[0].namespace, &client.namespace);
        // Through the VIP: from a client, and from the service's own tasks.
        for caller in [&client, &tasks[0], &tasks[1]] {
            tcp_request_with_retries(Some(&caller.namespace), app(2), 80);
            let responses = spread(6, || tcp_request_in(&caller.namespace, app(2), 80).unwrap());
            assert_eq!(responses, half_each(6), "{}", caller.id);
        }
        inside(&client.namespace, "busybox", &["ping", "-c", "1", "-W", "3", "10.10.0.2"]);
        // Through the mesh: from outside, and from the node itself.
        for node in &nodes {
            tcp_request_with_retries(None, node.address, 8080);
            assert_eq!(spread(6, || tcp_request(node.address, 8080).unwrap()), half_each(6));
            let local = node.address;
            assert_eq!(spread(4, || tcp_request_in(&node.path, local, 8080).unwrap()), half_each(4));
            assert_eq!(spread(4, || tcp_request_in(&node.path, Ipv4Addr::LOCALHOST, 8080).unwrap()), half_each(4));
        }
        let from_container = spread(4, || tcp_request_in(&client.namespace, nodes[0].address, 8080).unwrap());
        assert_eq!(from_container, half_each(4));
        // Only the published port is reachable on the ingress network.
        let closed = Server::start(&tasks[0].namespace, 81, "closed");
        let mesh = nodes[1].net.paths().namespace_file("ingress_sbox");
        assert!(tcp_request_in(&mesh, ingress(7), 81).is_err());
        // Outbound traffic has the node's source address.
        let _far = Server::start_here(Ipv4Addr::new(192, 0, 2, 1), 9000, "far");
        assert_eq!(tcp_request_in(&client.namespace, Ipv4Addr::new(192, 0, 2, 1), 9000).unwrap(), "far 192.0.2.12");
        // Containers reach each other only on their overlays, not on the gateway bridge.
        let neighbour = tasks[1].endpoints[2].address.addr();
        assert!(tcp_request_in(&client.namespace, neighbour, 80).is_err());

        names_are_written(&nodes[0]);
        users_see_the_balancer(&nodes[0]);
        let view = nodes[0].net.inspect_network("docker_gwbridge").unwrap();
        let on_it: Vec<&str> = view.endpoints.iter().map(|endpoint| endpoint.sandbox.as_str()).collect();
        assert_eq!(on_it, [id(1).as_str(), "ingress-sbox"]);
        ambiguous_id_prefix_does_not_select_overlay(&nodes[0]);
        drop((servers, closed));
        leave(&nodes);
    });
}

#[test]
fn mesh_port_is_published_only_on_the_requested_address() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let _servers = serve(&tasks);
        for node in &nodes {
            let mut desired = intent(&nodes, node, &TASKS);
            desired
                .services
                .change(|it| !it.ports.is_empty(), |it| it.ports[0].host_ip = Some(Ipv4Addr::LOCALHOST.into()));
            let report = node.run(|net| net.apply_node(&desired)).unwrap();
            assert!(report.failures.is_empty(), "{report:?}");
        }
        for node in &nodes {
            tcp_request_with_retries(Some(&node.path), Ipv4Addr::LOCALHOST, 8080);
            assert!(tcp_request_in(&node.path, node.address, 8080).is_err());
            assert!(tcp_request(node.address, 8080).is_err());
        }
        leave_quietly(&nodes);
    });
}

#[test]
fn source_balancing_pins_a_client_to_one_task() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let client = connect(&nodes[1], 3, &[(APP, app(10))]);
        let _servers = serve(&tasks);
        let responses = |balance| {
            for node in &nodes {
                let mut desired = intent(&nodes, node, &TASKS);
                desired.services.change(|_| true, |service| service.balance = balance);
                let report = node.run(|net| net.apply_node(&desired)).unwrap();
                assert!(report.failures.is_empty(), "{report:?}");
            }
            tcp_request_with_retries(Some(&client.namespace), app(2), 80);
            let from_container = spread(6, || tcp_request_in(&client.namespace, app(2), 80).unwrap());
            (from_container, nodes.each_ref().map(|node| spread(6, || tcp_request(node.address, 8080).unwrap())))
        };
        let (from_container, [one, two]) = responses(Balance::Source);
        assert_eq!((from_container.len(), one.len()), (1, 1), "{from_container:?} {one:?}");
        assert_eq!(one, two, "whichever node is asked");
        for balance in [Balance::LeastConnections, Balance::RoundRobin] {
            let (from_container, through_the_mesh) = responses(balance);
            assert_eq!(from_container.len(), 2, "{balance:?}");
            assert!(through_the_mesh.iter().all(|responses| responses.len() == 2), "{balance:?}");
        }
        leave_quietly(&nodes);
    });
}

fn names_are_written(node: &Node) {
    let records = skep_net::dns::records::load(&node.net.paths().dns_records(&network(APP))).unwrap().unwrap();
    let both = |last| [IpAddr::from(app(last)), IpAddr::from(app_ipv6(last))];
    assert_eq!(records.get("web").unwrap().addresses, both(2));
    assert_eq!(records.get("tasks.web").unwrap().addresses.len(), 4);
    assert_eq!(records.get("WEB.1").unwrap().addresses, both(4));
    assert_eq!(records.get("cli").unwrap().addresses, both(10));
}

/// Checks the state that the tutorial inspects with standard tools.
fn users_see_the_balancer(node: &Node) {
    let mesh = node.net.paths().namespace_file("ingress_sbox");
    let rules = inside(&mesh, "nft", &["list", "table", "ip", "skep"]);
    let masking: Vec<&str> = rules.lines().filter(|rule| rule.contains("snat to")).collect();
    assert!(!masking.is_empty() && masking.iter().all(|rule| rule.contains("fully-random")), "{rules}");
    match node.net.load_balancer() {
        Backend::Nftables => {
            // The host forwards to the node's local task directly.
            assert!(rules.contains("elements = { 0x01010000 : 10.0.0.8 }"), "{rules}");
            assert!(rules.contains("ct mark set numgen inc mod 1 offset 16842752"), "{rules}");
            assert!(rules.contains(". 8080 : goto service-101"), "{rules}");
        }
        Backend::Ipvs => {
            assert!(inside(&mesh, "ipvsadm", &["-l", "--timeout"]).contains("432000"));
            let servers = inside(&mesh, "ipvsadm", &["-S", "-n"]);
            assert_eq!(servers, "-A -f 257 -s rr\n-a -f 257 -r 10.0.0.7:0 -m -w 0\n-a -f 257 -r 10.0.0.8:0 -m -w 1\n");
        }
    }
    let addresses = inside(&mesh, "ip", &["-br", "addr"]);
    assert!(addresses.contains("10.0.0.2/24 10.0.0.5/32"), "{addresses}");
    let tunnel = tunnel(node);
    for expected in ["vxlan id 4097 local 192.0.2.11", "dstport 4789", "nolearning proxy l2miss l3miss", "mtu 1350"] {
        assert!(tunnel.contains(expected), "{expected}: {tunnel}");
    }
}

fn tunnel(node: &Node) -> String {
    inside(&node.net.paths().namespace_file("1-app0000000"), "ip", &["-d", "link", "show", "vxlan0"])
}

fn count_tunnelled(node: &Node) {
    let rules = "add table ip probe; add counter ip probe tunnelled; \
                 add chain ip probe in { type filter hook input priority -200; }; \
                 add rule ip probe in udp dport 4789 counter name tunnelled";
    inside(&node.path, "nft", &[rules]);
}

fn tunnelled(node: &Node) -> u64 {
    let text = inside(&node.path, "nft", &["list", "counter", "ip", "probe", "tunnelled"]);
    let tokens: Vec<&str> = text.split_whitespace().collect();
    let position = tokens.iter().position(|token| *token == "packets").unwrap();
    tokens[position + 1].parse().unwrap()
}

/// Sends more than one segment, to exercise offloads and the MTU.
fn through_the_tunnel(server: &Path, client: &Path) {
    const LENGTH: usize = 2 << 20;
    let listener = in_namespace(server, || TcpListener::bind((Ipv4Addr::UNSPECIFIED, 7000)).unwrap()).unwrap();
    let sender = std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        stream.write_all(&vec![7; LENGTH]).unwrap();
    });
    let mut stream = in_namespace(client, || TcpStream::connect((app(4), 7000)).unwrap()).unwrap();
    let mut octets = Vec::new();
    stream.read_to_end(&mut octets).unwrap();
    sender.join().unwrap();
    assert_eq!(octets.len(), LENGTH);
}

/// Leaves the swarm and checks that no state remains.
fn leave(nodes: &[Node; 2]) {
    inside(&nodes[0].path, "nft", &["delete table ip probe"]);
    for node in nodes {
        for sandbox in node.net.sandboxes().unwrap() {
            node.run(|net| net.disconnect(&sandbox.id)).unwrap();
        }
        node.run(Net::teardown_node).unwrap();
        node.run(Net::teardown_node).unwrap();
        assert_eq!(node.tables(), "");
        in_namespace(&node.path, until_links_are_gone).unwrap();
        let links = inside(&node.path, "ip", &["-br", "link"]);
        assert_eq!(links.lines().count(), 2, "{links}");
        assert_eq!(std::fs::read_dir(node.net.paths().namespaces_directory()).unwrap().count(), 0);
        assert_eq!(std::fs::read_dir(node.net.paths().run_root.join("dns")).unwrap().count(), 0);
    }
}

fn leave_quietly(nodes: &[Node; 2]) {
    for node in nodes {
        node.run(|net| net.disconnect_dead_sandboxes(|_| false)).unwrap();
        node.run(Net::teardown_node).unwrap();
    }
}

#[test]
fn draining_task_keeps_its_connections_and_gets_no_new_ones() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let client = connect(&nodes[1], 3, &[(APP, app(10))]);
        apply(&nodes, &TASKS);
        let listeners = tasks.each_ref().map(|task| {
            in_namespace(&task.namespace, || TcpListener::bind((Ipv4Addr::UNSPECIFIED, 7000)).unwrap()).unwrap()
        });
        let _servers = serve(&tasks);
        tcp_request_with_retries(Some(&client.namespace), app(2), 80);
        // One connection to each task; the first task's stays open while it drains.
        let open = || in_namespace(&client.namespace, || TcpStream::connect((app(2), 7000)).unwrap()).unwrap();
        let mut streams = [open(), open()];
        let mut accepted = listeners.each_ref().map(|listener| listener.accept().unwrap().0);
        let mut draining = TASKS;
        draining[0].serving = false;
        apply(&nodes, &draining);
        assert_eq!(
            spread(6, || tcp_request_in(&client.namespace, app(2), 80).unwrap()),
            BTreeMap::from([("web2".to_owned(), 6)])
        );
        assert_eq!(
            spread(6, || tcp_request(nodes[0].address, 8080).unwrap()),
            BTreeMap::from([("web2".to_owned(), 6)])
        );
        for stream in &mut accepted {
            stream.write_all(b"still here").unwrap();
        }
        for stream in &mut streams {
            let mut octets = [0; 10];
            stream.read_exact(&mut octets).unwrap();
            assert_eq!(&octets, b"still here");
        }
        drop(streams);
        let mut stream = open();
        let mut octets = [0; 4];
        let mut server_end = listeners[1].accept().unwrap().0;
        server_end.write_all(b"open").unwrap();
        stream.read_exact(&mut octets).unwrap();
        // Once the task is removed, even its neighbour entries are gone from the other node.
        nodes[0].run(|net| net.disconnect(&id(1))).unwrap();
        apply(&nodes, &TASKS[1..]);
        let overlay = nodes[1].net.paths().namespace_file("1-app0000000");
        assert!(!inside(&overlay, "ip", &["neigh"]).contains("10.10.0.4 "));
        assert!(!inside(&overlay, "bridge", &["fdb"]).contains("02:42:0a:0a:00:04"));
        assert_eq!(
            spread(4, || tcp_request(nodes[0].address, 8080).unwrap()),
            BTreeMap::from([("web2".to_owned(), 4)])
        );
        // Without any task, new connections are refused and open ones are reset; neither hangs.
        apply(&nodes, &[]);
        stream.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
        // The connection is cut shortly after the change; until then the still running task accepts data.
        let mut send = || stream.write_all(b"anybody?").and_then(|()| stream.read(&mut octets)).map_err(|it| it.kind());
        let ended = (0..100).map(|_| send()).find(|result| *result != Err(std::io::ErrorKind::WouldBlock));
        assert_eq!(ended, Some(Err(std::io::ErrorKind::ConnectionReset)));
        drop(server_end);
        leave_quietly(&nodes);
    });
}

#[test]
fn task_keeps_its_ports_while_its_service_is_updated() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let _servers = serve(&tasks);
        tcp_request_with_retries(None, nodes[0].address, 8080);
        for node in &nodes {
            let mut desired = intent(&nodes, node, &TASKS);
            desired.services.change(|it| it.network == network(INGRESS), |it| it.ports[0].target = 81);
            assert!(node.run(|net| net.apply_node(&desired)).unwrap().failures.is_empty());
        }
        assert_eq!(spread(6, || tcp_request(nodes[0].address, 8080).unwrap()), half_each(6));
        leave_quietly(&nodes);
    });
}

#[test]
fn existing_udp_flow_reaches_newly_published_mesh_port() {
    on_a_host(|| {
        let (_machine, nodes) = wire();
        let task = TASKS[0];
        apply(&nodes, &[task]);
        let client = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
        client.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
        let target = (nodes[0].address, 9999);
        // Conntrack records this as a flow to the node itself.
        client.send_to(b"anybody?", target).unwrap();
        let port = PublishedPort {
            host_ip: None,
            published: 9999,
            target: 99,
            protocol: PortProtocol::Udp,
            masquerade: false,
        };
        let mut desired = sandbox(task.number, "web", &[(INGRESS, ingress(task.ingress))]);
        desired.endpoints[0].published = vec![port.clone()];
        let sandbox = nodes[0].run(|net| net.connect(&desired, &[])).unwrap();
        for node in &nodes {
            let mut desired = intent(&nodes, node, &[task]);
            desired.services.change(|it| it.network == network(INGRESS), |it| it.ports = vec![port.clone()]);
            assert!(node.run(|net| net.apply_node(&desired)).unwrap().failures.is_empty());
        }
        let server =
            in_namespace(&sandbox.namespace, || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 99)).unwrap()).unwrap();
        server.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
        let mut octets = [0; 16];
        let received = (0..50).find_map(|_| {
            client.send_to(b"hello", target).unwrap();
            server.recv_from(&mut octets).ok()
        });
        let (length, peer) = received.expect("what is sent arrives");
        assert_eq!(&octets[..length], b"hello");
        server.send_to(b"answer", peer).unwrap();
        client.set_read_timeout(Some(skep_test_support::slow(Duration::from_secs(10)))).unwrap();
        // An error for the first datagram may arrive before the reply.
        let reply = (0..3).find_map(|_| client.recv_from(&mut octets).ok());
        assert_eq!(
            reply.map(|(length, from)| (octets[..length].to_vec(), from.port())),
            Some((b"answer".to_vec(), 9999))
        );
        leave_quietly(&nodes);
    });
}

#[test]
fn host_mode_ports_are_forwarded_over_the_gateway_bridge() {
    on_a_host(|| {
        let (_machine, nodes) = wire();
        apply(&nodes, &[]);
        let mut desired = sandbox(5, "hostp", &[(APP, app(30))]);
        desired.ports.push(PortMapping {
            host_ip: None,
            host_port: Some(8090),
            container_port: 80,
            protocol: PortProtocol::Tcp,
        });
        let sandbox = nodes[0].run(|net| net.connect(&desired, &[])).unwrap();
        let _server = Server::start(&sandbox.namespace, 80, "hostp");
        assert_eq!(tcp_request_with_retries(None, nodes[0].address, 8090), "hostp 192.0.2.1");
        // Containers cannot publish ports that the mesh uses.
        let mut second = desired.clone();
        second.id = id(6);
        second.endpoints[0].address = Some(app(31));
        second.ports[0].host_port = Some(8080);
        let failure = nodes[0].run(|net| net.connect(&second, &[])).unwrap_err().to_string();
        assert_eq!(
            failure,
            "Bind for 0.0.0.0:8080 failed: port is already allocated (by service web): publish another one"
        );
        // A container keeps its port when a service requests it later, and the conflict is reported.
        let mut later = intent(&nodes, &nodes[0], &[]);
        later.services.change(|it| it.network == network(INGRESS), |it| it.ports[0].published = 8090);
        let report = nodes[0].run(|net| net.apply_node(&later)).unwrap();
        let displaced: Vec<_> =
            report.displaced.iter().map(|port| (port.port, &*port.service, &*port.container)).collect();
        assert_eq!(displaced, [(8090, "web", "hostp")]);
        assert_eq!(tcp_request_with_retries(None, nodes[0].address, 8090), "hostp 192.0.2.1");
        leave_quietly(&nodes);
    });
}

#[test]
fn overlay_setup_failures_are_reported_with_a_reason() {
    on_a_host(|| {
        let (_machine, nodes) = wire();
        let node = &nodes[0];
        let mut without_number = intent(&nodes, node, &[]);
        without_number.networks[1].vni = 0;
        let report = node.run(|net| net.apply_node(&without_number)).unwrap();
        let [failure] = &report.failures[..] else { panic!("{report:?}") };
        assert_eq!(failure.network.as_ref(), Some(&network(APP)));
        assert!(matches!(failure.error, Error::InvalidIntent { .. }));
        node.run(Net::teardown_node).unwrap();
        let desired = sandbox(1, "early", &[(APP, app(30))]);
        assert!(matches!(node.run(|net| net.connect(&desired, &[])), Err(Error::OverlayNotHere { .. })));
        // Another process has bound the VXLAN port.
        let squatter = in_namespace(&node.path, || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 4789)).unwrap()).unwrap();
        let conflicting = intent(&nodes, node, &[]);
        let report = node.run(|net| net.apply_node(&conflicting)).unwrap();
        assert_eq!(report.failures.len(), 2, "{report:?}");
        for failure in &report.failures {
            assert!(matches!(failure.error, Error::VxlanPortTaken { port: 4789, .. }), "{failure:?}");
        }
        // Another port is free; and afterwards the first one is, too.
        let other_port = NodeIntent { data_path_port: 4790, ..conflicting.clone() };
        assert!(node.run(|net| net.apply_node(&other_port)).unwrap().failures.is_empty());
        assert!(tunnel(node).contains("dstport 4790"), "{}", tunnel(node));
        drop(squatter);
        assert!(node.run(|net| net.apply_node(&conflicting)).unwrap().failures.is_empty());
        assert!(tunnel(node).contains("dstport 4789"), "{}", tunnel(node));
        node.run(Net::teardown_node).unwrap();
        assert_eq!(node.tables(), "");
    });
}

/// No single network causes the error, so skipping one cannot fix it.
#[test]
fn apply_node_rejects_vxlan_port_zero() {
    on_a_host(|| {
        let desired = NodeIntent { data_path_port: 0, ..NodeIntent::new("here", Ipv4Addr::LOCALHOST) };
        let refused = Machine::new().net.apply_node(&desired).unwrap_err().to_string();
        assert!(refused.contains("0 is not a valid VXLAN port"), "{refused}");
    });
}

#[test]
fn failed_overlay_does_not_block_other_networks() {
    on_a_host(|| {
        let (_machine, nodes) = wire();
        // On each node, a foreign tunnel has the VNI that the managers chose for `app`, and the same name as skep's link.
        for node in &nodes {
            inside(&node.path, "ip", &["link", "add", "vxlan0", "type", "vxlan", "id", "4097", "dstport", "4789"]);
        }
        let report = nodes[0].run(|net| net.apply_node(&intent(&nodes, &nodes[0], &[]))).unwrap();
        let message = report.failures[0].error.to_string();
        assert!(message.starts_with("VXLAN identifier 4097 is taken on this machine by link vxlan0:"), "{message}");
        let failed = |node: &Node, tasks: &[Task]| {
            let desired = intent(&nodes, node, tasks);
            let report = node.run(|net| net.apply_node(&desired)).unwrap();
            report.failures.into_iter().map(|failure| failure.network.unwrap().to_string()).collect::<Vec<_>>()
        };
        for node in &nodes {
            assert_eq!(failed(node, &TASKS), [APP]);
        }
        let [_first, _second] = TASKS.map(|task| {
            let sandbox = connect(&nodes[task.node], task.number, &[(INGRESS, ingress(task.ingress))]);
            Server::start(&sandbox.namespace, 80, &format!("web{}", task.number))
        });
        assert_eq!(failed(&nodes[0], &TASKS), [APP]);
        assert_eq!(spread(20, || tcp_request_with_retries(None, nodes[0].address, 8080)), half_each(20));
        // Drains and removals are still applied.
        let draining = [TASKS[0], Task { serving: false, ..TASKS[1] }];
        let remaining = BTreeMap::from([("web1".to_owned(), 10)]);
        for tasks in [&draining[..], &TASKS[..1]] {
            assert_eq!(failed(&nodes[0], tasks), [APP]);
            assert_eq!(spread(10, || tcp_request_with_retries(None, nodes[0].address, 8080)), remaining);
        }
        // The overlay recovers without manual steps once the foreign tunnel is gone.
        for node in &nodes {
            inside(&node.path, "ip", &["link", "del", "vxlan0"]);
            assert!(failed(node, &TASKS).is_empty());
        }
        let client = connect(&nodes[1], 3, &[(APP, app(10))]);
        assert_eq!(client.endpoints[0].address.addr(), app(10));
        leave_quietly(&nodes);
    });
}

/// The node must resolve the registry's name before the service's first task can serve DNS.
#[test]
fn node_stub_resolver_stays_reachable_when_service_publishes_port_53() {
    on_a_host(|| {
        let (_machine, nodes) = wire();
        let (node, stub) = (&nodes[0], Ipv4Addr::new(127, 0, 0, 53));
        let _resolver = node.run(|_| Server::start_here(stub, 53, "resolved"));
        let mut desired = intent(&nodes, node, &[]);
        desired.services.change(|it| !it.ports.is_empty(), |it| it.ports[0].published = 53);
        assert!(node.run(|net| net.apply_node(&desired)).unwrap().failures.is_empty());
        assert!(tcp_request_in(&node.path, stub, 53).unwrap().starts_with("resolved"));
        node.run(Net::teardown_node).unwrap();
    });
}

fn ambiguous_id_prefix_does_not_select_overlay(node: &Node) {
    let prefix = &APP[..1];
    for name in ["first", "second"] {
        let spec = skep_net::NetworkSpec { name: name.to_owned(), ..Default::default() };
        while !node.net.networks().create(&spec).unwrap().id.as_str().starts_with(prefix) {
            node.net.remove_network(name).unwrap();
        }
    }
    assert!(matches!(node.net.inspect_network(prefix), Err(skep_net::Error::NetworkAmbiguous { .. })));
    assert_eq!(node.net.inspect_network(APP).unwrap().id.as_str(), APP);
    for name in ["first", "second"] {
        node.net.remove_network(name).unwrap();
    }
}

#[test]
fn id_prefix_of_two_overlays_is_ambiguous() {
    on_a_host(|| {
        let (_machine, nodes) = wire();
        let mut desired = intent(&nodes, &nodes[0], &[]);
        let id = network("app0000000000000000000000c");
        desired.networks.push(OverlayIntent { id, name: "other".into(), vni: 4999, ..desired.networks[1].clone() });
        // The lookup reads the stored configuration, whether or not the copied network can be set up.
        let _report = nodes[0].run(|net| net.apply_node(&desired)).unwrap();
        assert!(matches!(nodes[0].net.inspect_network("app0"), Err(Error::NetworkAmbiguous { count: 2, .. })));
        assert_eq!(nodes[0].net.inspect_network("app").unwrap().id.as_str(), APP);
        nodes[0].run(Net::teardown_node).unwrap();
    });
}
