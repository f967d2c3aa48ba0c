//! DNS in containers: other containers, services, tasks and external names.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use skep_tests::dns::{self, Answer, NameServer};
use skep_tests::namespace::Namespace;
use skep_tests::swarm::{self, container_of, lookup, wait_running};
use skep_tests::{Lab, Node, wait_until};

const RESOLVER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(127, 0, 0, 11)), 53);
const SERVER_FAILURE: u8 = 2;

/// A DNS server on the switch that has more addresses for `far.example` than fit into a UDP message.
fn far(lab: &Lab) -> (NameServer, Vec<Ipv4Addr>) {
    let addresses: Vec<Ipv4Addr> = (1..=60).map(|last| Ipv4Addr::new(192, 0, 2, last)).collect();
    let address = SocketAddr::new(IpAddr::V4(lab.gateway()), 53);
    (NameServer::start(&lab.switch, address, "far.example", &addresses).unwrap(), addresses)
}

fn namespace_of(node: &Node, container: &str) -> Namespace {
    let id = node.skep(&["inspect", "--format", "{{.Id}}", container]).ok();
    Namespace { net: node.run_root.join("netns").join(&id[..12]), uts: node.namespace.uts.clone() }
}

/// Queries the resolver of `container` on `node` from the container's network namespace. Retries on SERVFAIL (an upstream timeout), as any
/// client does.
#[track_caller]
fn dns_query(
    node: &Node,
    container: &str,
    name: &str,
    transport: fn(SocketAddr, &str) -> anyhow::Result<Answer>,
) -> Answer {
    let inside = namespace_of(node, container);
    wait_until(Duration::from_secs(30), &format!("an answer about {name}"), || {
        let name = name.to_owned();
        let answer = inside.inside(move || transport(RESOLVER, &name)).map_err(|error| format!("{error:#}"))?;
        if answer.code == SERVER_FAILURE { Err(format!("{answer:?}")) } else { Ok(answer) }
    })
}

fn sleeper(node: &Node, args: &[&str]) {
    let mut all = vec!["run", "-d"];
    all.extend_from_slice(args);
    all.extend_from_slice(&["busybox", "sleep", "100000"]);
    node.skep(&all).ok();
}

#[track_caller]
fn wait_lookup(node: &Node, container: &str, name: &str, subnet: &str) -> Ipv4Addr {
    wait_until(Duration::from_secs(30), &format!("{name} to be in {subnet}"), || {
        let found = lookup(node, container, name);
        let [address] = found[..] else { return Err(format!("{found:?}")) };
        if address.to_string().starts_with(subnet) { Ok(address) } else { Err(address.to_string()) }
    })
}

#[test]
fn dns_forwards_external_names_except_on_internal_networks() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let (server, addresses) = far(&lab);
    let gateway = lab.gateway().to_string();
    node.skep(&["network", "create", "home"]).ok();
    node.skep(&["network", "create", "--internal", "shut"]).ok();
    let host = ["--add-host", "machine:host-gateway"];
    sleeper(node, &["--name", "open", "--network", "home", "--dns", &gateway, host[0], host[1]]);
    sleeper(node, &["--name", "closed", "--network", "shut", "--dns", &gateway]);

    let short = dns_query(node, "open", "far.example", dns::ask_udp);
    assert_eq!((short.is_truncated, short.code, short.addresses.len()), (true, 0, 0));
    let complete = dns_query(node, "open", "far.example", dns::ask_tcp);
    assert_eq!((complete.is_truncated, complete.addresses), (false, addresses));
    let nxdomain = dns_query(node, "open", "nobody.example", dns::ask_udp);
    assert_eq!((nxdomain.code, nxdomain.addresses.len()), (3, 0));
    // Queries to a slow server are retried, so there may be duplicates.
    let mut queries = server.asked();
    queries.dedup();
    assert_eq!(queries, ["far.example", "nobody.example"]);
    // The container's C library retries over TCP by itself.
    let output = node.skep(&["exec", "open", "ping", "-c", "1", "-W", "1", "far.example"]);
    assert!(output.stdout.contains("PING far.example (192.0.2."), "{output}");

    // `host-gateway` resolves to this container's gateway.
    let home_gateway =
        node.skep(&["network", "inspect", "--format", "{{(index .IPAM.Config 0).Gateway}}", "home"]).ok();
    let hosts = node.skep(&["exec", "open", "cat", "/etc/hosts"]).ok();
    assert!(hosts.contains(&format!("{home_gateway}\tmachine\n")), "{hosts}");

    // An internal network forwards no queries, but still resolves its own containers.
    for name in ["far.example", "closed.example"] {
        let nxdomain = dns_query(node, "closed", name, dns::ask_udp);
        assert_eq!((nxdomain.code, nxdomain.addresses.len()), (3, 0));
    }
    assert_eq!(dns_query(node, "closed", "closed", dns::ask_udp).addresses.len(), 1);
    assert!(!server.asked().iter().any(|name| name.starts_with("closed")), "{:?}", server.asked());
    node.skep(&["rm", "-f", "open", "closed"]).ok();
}

#[test]
fn dns_resolves_containers_and_tasks_on_overlays() {
    let lab = Lab::new(2).unwrap();
    let (one, two) = (lab.node(1), lab.node(2));
    let (server, addresses) = far(&lab);
    let gateway = lab.gateway().to_string();
    swarm::form(&lab, 1);
    let network = |args: &[&str]| {
        let mut all = vec!["network", "create", "-d", "overlay", "--attachable"];
        all.extend_from_slice(args);
        one.skep(&all).ok();
    };
    network(&["--subnet", "10.31.0.0/24", "front"]);
    network(&["--subnet", "10.32.0.0/24", "back"]);
    network(&["--subnet", "10.33.0.0/24", "--internal", "shut"]);
    let create = |args: &[&str]| {
        let mut all = vec!["service", "create", "-d", "--name"];
        all.extend_from_slice(args);
        one.skep(&all).ok()
    };
    let on_node2 = ["--constraint", "node.hostname==node2"];
    create(&["both", on_node2[0], on_node2[1], "--network", "front", "--network", "back", "-p", "8080:80", "nginx"]);
    create(&["inner", on_node2[0], on_node2[1], "--network", "shut", "--dns", &gateway, "busybox", "sleep", "100000"]);
    wait_running(one, "both", 1);
    wait_running(one, "inner", 1);
    let called = ["--name", "ahead", "--hostname", "first", "--network-alias", "pal"];
    sleeper(one, &[&called[..], &["--network", "front", "--dns", &gateway]].concat());
    sleeper(one, &["--name", "behind", "--network", "back"]);
    let task = container_of(two, "both");

    // A service on two networks has a different address on each, and responds on both.
    for (container, subnet) in [("ahead", "10.31.0."), ("behind", "10.32.0.")] {
        wait_lookup(one, container, "both", subnet);
        wait_lookup(one, container, "tasks.both", subnet);
        wait_lookup(one, container, &task, subnet);
        wait_lookup(one, container, &two.skep(&["exec", &task, "cat", "/etc/hostname"]).ok(), subnet);
        wait_until(Duration::from_secs(30), "the service to answer", || {
            let output = one.skep(&["exec", container, "timeout", "3", "wget", "-q", "-O", "-", "http://both/host"]);
            (output.code == 0).then_some(()).ok_or(output.to_string())
        });
    }
    let hosts = two.skep(&["exec", &task, "cat", "/etc/hosts"]).ok();
    assert!(hosts.contains("10.31.0.") && hosts.contains("10.32.0.") && !hosts.contains("10.0.0."), "{hosts}");
    // Portainer's agent queries its local node, even a worker, to learn at which of its addresses its peers reach it.
    assert_eq!(two.skep(&["network", "inspect", "-f", "{{.Ingress}}", "ingress", "front"]).ok(), "true\nfalse");
    // Standalone containers resolve from the other node by all names that `inspect` shows, but only on their own network.
    let address = wait_lookup(two, &task, "ahead", "10.31.0.");
    let names =
        one.skep(&["inspect", "--format", "{{join .NetworkSettings.Networks.front.DNSNames \" \"}}", "ahead"]).ok();
    assert_eq!(names.split(' ').count(), 4, "{names}");
    for name in names.split(' ') {
        assert_eq!(wait_lookup(two, &task, name, "10.31.0."), address);
    }
    wait_lookup(two, &task, "behind", "10.32.0.");
    two.skep(&["exec", &task, "ping", "-c", "1", "pal"]).ok();
    assert_eq!(lookup(one, "behind", "ahead"), Vec::<Ipv4Addr>::new());

    // External names are forwarded for this container, but not for a task on an internal network.
    assert_eq!(dns_query(one, "ahead", "far.example", dns::ask_tcp).addresses, addresses);
    assert!(!server.asked().is_empty());
    let inner = container_of(two, "inner");
    for name in ["far.example", "inner.example"] {
        let nxdomain = dns_query(two, &inner, name, dns::ask_udp);
        assert_eq!((nxdomain.code, nxdomain.addresses.len()), (3, 0));
    }
    wait_lookup(two, &inner, "inner", "10.33.0.");
    assert!(!server.asked().iter().any(|name| name.starts_with("inner")), "{:?}", server.asked());
    let routes = two.skep(&["exec", &inner, "ip", "route"]).ok();
    assert!(!routes.contains("default"), "{routes}");
    one.skep(&["rm", "-f", "ahead", "behind"]).ok();
}

#[test]
fn large_tasks_dns_answer_is_truncated_over_udp_and_complete_over_tcp() {
    const TASKS: usize = 32;
    let lab = Lab::new(2).unwrap();
    let one = lab.node(1);
    swarm::form(&lab, 1);
    one.skep(&["network", "create", "-d", "overlay", "--attachable", "app"]).ok();
    let count = TASKS.to_string();
    let args = ["service", "create", "-d", "--name", "many", "--network", "app", "--replicas", &count];
    one.skep(&[&args[..], &["busybox", "sleep", "100000"]].concat()).ok();
    wait_running(one, "many", TASKS);
    sleeper(one, &["--name", "client", "--network", "app"]);
    let all = wait_until(Duration::from_secs(30), "the addresses of all tasks", || {
        let mut answer = dns_query(one, "client", "tasks.many", dns::ask_tcp);
        answer.addresses.sort();
        answer.addresses.dedup();
        if answer.addresses.len() == TASKS { Ok(answer.addresses) } else { Err(format!("{answer:?}")) }
    });
    let short = dns_query(one, "client", "tasks.many", dns::ask_udp);
    assert!(short.is_truncated && !short.addresses.is_empty(), "some C libraries take what there is: {short:?}");
    // The container's C library retries over TCP by itself.
    wait_until(Duration::from_secs(30), "a task to answer", || {
        let output = one.skep(&["exec", "client", "ping", "-c", "1", "tasks.many"]);
        assert!(all.iter().any(|address| output.stdout.contains(&format!("PING tasks.many ({address})"))), "{output}");
        (output.code == 0).then_some(()).ok_or(output.to_string())
    });
    one.skep(&["rm", "-f", "client"]).ok();
}

#[test]
fn dns_resolves_only_running_containers_by_current_name() {
    let lab = Lab::new(2).unwrap();
    let (one, two) = (lab.node(1), lab.node(2));
    swarm::form(&lab, 1);
    one.skep(&["network", "create", "-d", "overlay", "--attachable", "--subnet", "10.31.0.0/24", "wide"]).ok();
    two.skep(&["network", "create", "--subnet", "10.32.0.0/24", "near"]).ok();
    for (client_node, network, subnet) in [(one, "wide", "10.31.0."), (two, "near", "10.32.0.")] {
        let is_unknown = |name: &str| {
            wait_until(Duration::from_secs(20), &format!("{name} to lead nowhere on {network}"), || {
                let found = lookup(client_node, "asking", name);
                found.is_empty().then_some(()).ok_or(format!("{found:?}"))
            });
        };
        sleeper(client_node, &["--name", "asking", "--network", network]);
        sleeper(two, &["--name", "old", "--network", network, "--network-alias", "pal"]);
        let address = wait_lookup(client_node, "asking", "old", subnet);
        two.skep(&["rename", "old", "new"]).ok();
        assert_eq!(wait_lookup(client_node, "asking", "new", subnet), address);
        is_unknown("old");
        two.skep(&["kill", "new"]).ok();
        is_unknown("new");
        is_unknown("pal");
        two.skep(&["start", "new"]).ok();
        wait_lookup(client_node, "asking", "pal", subnet);
        two.skep(&["rm", "-f", "new"]).ok();
        client_node.skep(&["rm", "-f", "asking"]).ok();
    }
    // On its own node a container resolves immediately, even before a manager knows about it.
    sleeper(two, &["--name", "asking", "--network", "wide"]);
    sleeper(two, &["--name", "again", "--network", "wide"]);
    wait_lookup(two, "asking", "again", "10.31.0.");
    two.skep(&["kill", "again"]).ok();
    wait_until(Duration::from_secs(20), "it to be missing", || {
        let found = lookup(two, "asking", "again");
        found.is_empty().then_some(()).ok_or(format!("{found:?}"))
    });
    two.namespace.tool(&["ip", "route", "add", "blackhole", &one.address.to_string()]).unwrap();
    two.skep(&["start", "again"]).ok();
    assert_eq!(lookup(two, "asking", "again").len(), 1);
    two.namespace.tool(&["ip", "route", "del", "blackhole", &one.address.to_string()]).unwrap();
    two.skep(&["rm", "-f", "asking", "again"]).ok();
    // An auto-removed container's address is freed, although no command is left to release it.
    for _ in 0..2 {
        wait_until(Duration::from_secs(20), "the address to be free", || {
            let output = two.skep(&["run", "-d", "--rm", "--network", "wide", "--ip", "10.31.0.77", "busybox", "true"]);
            (output.code == 0).then_some(()).ok_or(output.to_string())
        });
    }
    // So is the address leased by a command that was killed before it knew the network's ID or had created a container.
    let id = two.skep(&["create", "--network", "wide", "busybox", "true"]).ok();
    let leases = two.root.join("leases");
    let marker = |network: &str| leases.join(format!("{id}.{network}"));
    let network = one.skep(&["network", "inspect", "--format", "{{.Id}}", "wide"]).ok();
    std::fs::rename(marker(&network), marker("wide")).unwrap();
    std::fs::remove_dir_all(two.root.join("containers").join(&id)).unwrap();
    std::fs::File::open(marker("wide")).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    wait_until(Duration::from_secs(60), "the network to be free", || {
        let output = one.skep(&["network", "rm", "wide"]);
        (output.code == 0).then_some(()).ok_or(output.to_string())
    });
}

#[test]
fn dns_forwards_to_server_inside_internal_network() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    node.skep(&["network", "create", "--internal", "--subnet", "10.77.0.0/24", "shut"]).ok();
    sleeper(node, &["--name", "ns", "--network", "shut", "--ip", "10.77.0.53"]);
    sleeper(node, &["--name", "client", "--network", "shut", "--dns", "10.77.0.53"]);
    let expected = [Ipv4Addr::new(192, 0, 2, 7)];
    let address = "10.77.0.53:53".parse().unwrap();
    let server = NameServer::start(&namespace_of(node, "ns"), address, "far.example", &expected).unwrap();
    assert_eq!(dns_query(node, "client", "far.example", dns::ask_udp).addresses, expected);
    drop(server);
    // The reverse lookup returns the name `ns`, although the container's longer short ID is also one of its names.
    let output = node.skep(&["exec", "client", "busybox", "nslookup", "10.77.0.53"]);
    assert!(output.stdout.contains("ns.shut"), "{output}");
    node.skep(&["rm", "-f", "ns", "client"]).ok();
}

/// The Next.js server binds to its hostname like this.
#[test]
fn task_listening_on_its_hostname_is_reachable_through_routing_mesh() {
    let lab = Lab::new(2).unwrap();
    swarm::form(&lab, 1);
    let server = "exec httpd -f -h /var/www -p $(hostname -i):80";
    let script = format!("echo by its name >/var/www/index.html; {server}");
    lab.node(1)
        .skep(&["service", "create", "-d", "--name", "web", "-p", "8080:80", "busybox", "sh", "-c", &script])
        .ok();
    swarm::wait_mesh(&lab, 8080, "by its name");
}

#[test]
fn network_lookup_prefers_full_id_over_another_networks_name() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let id_of = |name: &str| node.skep(&["network", "inspect", "-f", "{{.Id}}", name]).ok();
    skep_tests::swarm::init(node);
    // By name, `zzz` is listed after every id.
    for driver in ["bridge", "overlay"] {
        let real = node.skep(&["network", "create", "-d", driver, "zzz"]).ok();
        let namesake = node.skep(&["network", "create", &real]).ok();
        assert_eq!(id_of(&real), real);
        node.skep(&["network", "rm", &real]).ok();
        // Only now does the name count.
        assert_eq!(id_of(&real), namesake);
        node.skep(&["network", "rm", &real]).ok();
        assert!(!node.skep(&["network", "ls", "-q", "--no-trunc"]).ok().contains(&namesake));
    }
}
