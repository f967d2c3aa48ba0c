//! Bridge networks on a real kernel.

mod datagrams;
mod resolver;

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener, TcpStream};
use std::path::Path;

use crate::common::{
    self, Machine, Outside, Server, ask, ask_in, ask_patiently, connect_web, container, id, inside, on_a_host,
    published, run, until_links_are_gone,
};
use skep_net::{
    EndpointIntent, Error, Ipv6Pool, NetworkDriver, NetworkId, NetworkRef, NetworkSpec, SandboxIntent, in_namespace,
};

#[test]
fn a_container_gets_dockers_addresses_and_is_reached_from_everywhere() {
    for filters_bridged in ["1", "0"] {
        reached_from_everywhere(filters_bridged);
    }
}

fn reached_from_everywhere(filters_bridged: &'static str) {
    on_a_host(move || {
        common::filter_bridged(filters_bridged);
        let machine = Machine::new();
        let outside = Outside::new(&machine, "192.0.2.1/24", "192.0.2.9/24");
        let web = connect_web(&machine, "bridge", None);
        let leg = &web.endpoints[0];
        assert_eq!((leg.interface.as_str(), leg.address.to_string()), ("eth0", "172.17.0.2/16".to_owned()));
        assert_eq!(leg.mac.to_string(), "02:42:ac:11:00:02");
        assert!(leg.default_route && leg.gateway == Some(Ipv4Addr::new(172, 17, 0, 1)));
        let server = Server::start(&web.namespace, 80, "web");
        let other = machine.net.connect(&container(&machine, 2, "bridge")).unwrap();
        let address = leg.address.addr();

        assert_eq!(ask_patiently(None, address, 80), "web 172.17.0.1");
        assert!(ask_patiently(Some(&other.namespace), address, 80).starts_with("web 172.17.0.3"));
        // Published: from this machine by its addresses and by 127.0.0.1, from outside, from a
        // neighbour and from the container itself.
        let here = Ipv4Addr::new(192, 0, 2, 1);
        assert!(ask(here, 8080).unwrap().starts_with("web "));
        assert!(ask(Ipv4Addr::LOCALHOST, 8080).unwrap().starts_with("web "));
        assert_eq!(ask_in(&outside.path, here, 8080).unwrap(), "web 192.0.2.9");
        assert!(ask_in(&other.namespace, here, 8080).unwrap().starts_with("web "));
        assert!(ask_in(&web.namespace, here, 8080).unwrap().starts_with("web "));
        // Out into the world as this machine.
        let far = Server::start(&outside.path, 9000, "far");
        assert_eq!(ask_in(&web.namespace, Ipv4Addr::new(192, 0, 2, 9), 9000).unwrap(), "far 192.0.2.1");
        drop(far);
        // What is not published is not reached past the translation.
        inside(&outside.path, "ip", &["route", "add", "172.17.0.0/16", "via", "192.0.2.1"]);
        assert!(ask_in(&outside.path, address, 80).is_err());
        machine.net.disconnect(&id(1)).unwrap();
        assert!(ask(here, 8080).is_err());
        machine.net.disconnect(&id(2)).unwrap();
        machine.net.disconnect(&id(2)).unwrap();
        assert_eq!(machine.namespaces(), Vec::<String>::new());
        assert_eq!(run("nft", &["list", "tables"]), "");
        drop(server);
        until_links_are_gone();
    });
}

#[test]
fn ipv6_leads_in_and_out_as_ipv4_does() {
    for filters_bridged in ["1", "0"] {
        reached_over_ipv6(filters_bridged);
    }
}

fn reached_over_ipv6(filters_bridged: &'static str) {
    on_a_host(move || {
        common::filter_bridged(filters_bridged);
        let machine = Machine::new();
        let outside = Outside::new(&machine, "192.0.2.1/24", "192.0.2.9/24");
        run("ip", &["addr", "add", "2001:db8::1/64", "dev", "up0", "nodad"]);
        inside(&outside.path, "ip", &["addr", "add", "2001:db8::9/64", "dev", "eth0", "nodad"]);
        let six = NetworkSpec { name: "six".to_owned(), ipv6: Some(Ipv6Pool::default()), ..NetworkSpec::default() };
        let definition = machine.net.networks().create(&six).unwrap();
        let subnet = definition.ipv6.unwrap().subnet.unwrap();
        let web = connect_web(&machine, "six", None);
        let published: Vec<IpAddr> = web.ports.iter().map(|port| port.host_ip).collect();
        assert_eq!(published, [IpAddr::from(Ipv4Addr::UNSPECIFIED), IpAddr::from(Ipv6Addr::UNSPECIFIED)]);
        let address = web.endpoints[0].ipv6.as_ref().unwrap().address.addr();
        assert!(subnet.contains(&address));
        let _server = Server::start_ipv6(&web.namespace, 80, "web");
        let other = machine.net.connect(&container(&machine, 2, "six")).unwrap();

        assert!(ask_patiently(Some(&other.namespace), address, 80).starts_with("web fd"));
        let here: Ipv6Addr = "2001:db8::1".parse().unwrap();
        assert!(ask(here, 8080).unwrap().starts_with("web "));
        assert_eq!(ask_in(&outside.path, here, 8080).unwrap(), "web 2001:db8::9");
        assert!(ask_in(&other.namespace, here, 8080).unwrap().starts_with("web "));
        assert!(ask_in(&web.namespace, here, 8080).unwrap().starts_with("web "));
        // Where bridged frames are translated, it is refused, and a client goes on to 127.0.0.1.
        let is_translated = filters_bridged == "1" && Path::new("/proc/sys/net/bridge").exists();
        match ask(Ipv6Addr::LOCALHOST, 8080) {
            Ok(answer) => assert!(!is_translated && answer.starts_with("web "), "{answer}"),
            Err(failure) => {
                assert_eq!((failure.kind(), is_translated), (std::io::ErrorKind::ConnectionRefused, true));
            }
        }
        assert!(ask(Ipv4Addr::LOCALHOST, 8080).unwrap().starts_with("web "));
        let _far = Server::start_ipv6(&outside.path, 9000, "far");
        let there: Ipv6Addr = "2001:db8::9".parse().unwrap();
        assert_eq!(ask_in(&web.namespace, there, 9000).unwrap(), "far 2001:db8::1");
        inside(&outside.path, "ip", &["route", "add", &subnet.to_string(), "via", "2001:db8::1"]);
        assert!(ask_in(&outside.path, address, 80).is_err());

        machine.net.disconnect(&id(1)).unwrap();
        assert!(ask(here, 8080).is_err());
        machine.net.disconnect(&id(2)).unwrap();
        assert_eq!(run("nft", &["list", "tables"]), "");
        machine.net.remove_network("six").unwrap();
        assert!(!run("ip", &["-br", "link"]).contains("br-"));
    });
}

#[test]
fn a_network_may_have_ipv6_alone() {
    on_a_host(|| {
        let machine = Machine::new();
        let outside = Outside::new(&machine, "192.0.2.1/24", "192.0.2.9/24");
        run("ip", &["addr", "add", "2001:db8::1/64", "dev", "up0", "nodad"]);
        inside(&outside.path, "ip", &["addr", "add", "2001:db8::9/64", "dev", "eth0", "nodad"]);
        let ipv6 = Some(Ipv6Pool::default());
        let six = NetworkSpec { name: "six".to_owned(), ipv6, ipv6_only: true, ..NetworkSpec::default() };
        let definition = machine.net.networks().create(&six).unwrap();
        assert_eq!((definition.subnet, definition.gateway), (None, None));
        let for_overlays = NetworkSpec { name: "docker_gwbridge".to_owned(), ..six };
        let refused = machine.net.networks().create(&for_overlays).unwrap_err().to_string();
        assert!(refused.contains("leave out --ipv4=false"), "{refused}");
        let web = connect_web(&machine, "six", None);
        let published: Vec<IpAddr> = web.ports.iter().map(|port| port.host_ip).collect();
        assert_eq!(published, [IpAddr::from(Ipv6Addr::UNSPECIFIED)]);
        assert_eq!((web.endpoints[0].ipv4(), web.endpoints[0].addresses().count()), (None, 1));
        assert_eq!(inside(&web.namespace, "ip", &["-4", "addr", "show", "dev", "eth0"]), "");
        let _server = Server::start_ipv6(&web.namespace, 80, "web");
        let other = machine.net.connect(&container(&machine, 2, "six")).unwrap();
        let address = web.endpoints[0].ipv6.as_ref().unwrap().address.addr();
        assert!(ask_patiently(Some(&other.namespace), address, 80).starts_with("web fd"));
        let here: Ipv6Addr = "2001:db8::1".parse().unwrap();
        assert_eq!(ask_in(&outside.path, here, 8080).unwrap(), "web 2001:db8::9");
        machine.net.disconnect(&id(1)).unwrap();
        machine.net.disconnect(&id(2)).unwrap();
        machine.net.remove_network("six").unwrap();
        assert!(!run("ip", &["-br", "link"]).contains("br-"));
    });
}

#[test]
fn a_port_published_on_loopback_is_this_machines_alone() {
    on_a_host(|| {
        let machine = Machine::new();
        let outside = Outside::new(&machine, "192.0.2.1/24", "192.0.2.9/24");
        let web = connect_web(&machine, "bridge", Some(Ipv4Addr::LOCALHOST));
        let _server = Server::start(&web.namespace, 80, "web");
        assert!(ask_patiently(None, Ipv4Addr::LOCALHOST, 8080).starts_with("web "));
        assert!(ask(Ipv4Addr::new(192, 0, 2, 1), 8080).is_err());
        assert!(ask_in(&outside.path, Ipv4Addr::new(192, 0, 2, 1), 8080).is_err());
        // A neighbour on the wire that routes 127.0.0.1 to us.
        std::thread::sleep(std::time::Duration::from_millis(10));
        inside(&outside.path, "ip", &["link", "set", "lo", "down"]);
        inside(&outside.path, "sysctl", &["-qw", "net.ipv4.conf.all.route_localnet=1"]);
        inside(&outside.path, "ip", &["route", "add", "127.0.0.1/32", "via", "192.0.2.1", "src", "192.0.2.9"]);
        assert!(ask_in(&outside.path, Ipv4Addr::LOCALHOST, 8080).is_err());
    });
}

#[test]
fn ports_are_given_to_one_only() {
    on_a_host(|| {
        let machine = Machine::new();
        let with_port = |number, host_ip, host_port| {
            let mut intent = container(&machine, number, "bridge");
            intent.ports.push(published(host_ip, host_port, 80));
            intent
        };
        let first = machine.net.connect(&with_port(1, None, Some(8080))).unwrap();
        assert_eq!(first.ports[0].host_port, 8080);
        let failure = machine.net.connect(&with_port(2, None, Some(8080))).unwrap_err().to_string();
        assert_eq!(
            failure,
            "Bind for 0.0.0.0:8080 failed: port is already allocated (by container c1): publish another one"
        );
        assert!(machine.net.sandbox(&id(2)).unwrap().is_none());
        assert_eq!(machine.namespaces().len(), 1);
        let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, 8081)).unwrap();
        let failure = machine.net.connect(&with_port(3, None, Some(8081))).unwrap_err();
        assert!(failure.to_string().contains("address already in use"), "{failure}");
        drop(listener);
        machine.net.connect(&with_port(3, None, Some(8081))).unwrap();
        let chosen = machine.net.connect(&with_port(4, None, None)).unwrap().ports[0].host_port;
        assert!((32768..=60999).contains(&chosen));
        let again = machine.net.connect(&with_port(4, None, None)).unwrap().ports[0].host_port;
        assert_eq!(chosen, again);
        let missing = with_port(5, Some(Ipv4Addr::new(203, 0, 113, 1)), Some(80));
        assert!(matches!(machine.net.connect(&missing), Err(Error::HostAddressMissing { .. })));
    });
}

#[test]
fn a_container_finds_its_port_again_unless_somebody_has_it() {
    on_a_host(|| {
        let machine = Machine::new();
        let start = |number| {
            let mut intent = container(&machine, number, "bridge");
            intent.ports.push(published(None, None, 80));
            machine.net.connect(&intent).unwrap().ports[0].host_port
        };
        let first = start(1);
        machine.net.disconnect(&id(1)).unwrap();
        assert_ne!(start(2), first, "who has just left it may return");
        assert_eq!(start(1), first);
        machine.net.disconnect(&id(1)).unwrap();
        let _program = TcpListener::bind((Ipv4Addr::UNSPECIFIED, first)).unwrap();
        assert_ne!(start(1), first);
    });
}

#[test]
fn closed_ports_take_nobody_new_and_keep_who_is_there() {
    on_a_host(|| {
        let machine = Machine::new();
        let mut intent = container(&machine, 1, "bridge");
        intent.ports.push(published(None, Some(8080), 80));
        let web = machine.net.connect(&intent).unwrap();
        let listener =
            in_namespace(&web.namespace, || TcpListener::bind((Ipv4Addr::UNSPECIFIED, 80)).unwrap()).unwrap();
        let port = (Ipv4Addr::LOCALHOST, 8080);
        let mut client = TcpStream::connect(port).unwrap();
        let (mut served, _) = listener.accept().unwrap();
        machine.net.close_ports(&id(1)).unwrap();
        assert!(TcpStream::connect(port).is_err());
        served.write_all(b"done").unwrap();
        drop(served);
        let mut said = String::new();
        client.read_to_string(&mut said).unwrap();
        assert_eq!(said, "done");
        // It has them still, and is open again when it starts anew.
        let mut other = container(&machine, 2, "bridge");
        other.ports.push(published(None, Some(8080), 80));
        assert!(matches!(machine.net.connect(&other), Err(Error::PortAllocated { .. })));
        machine.net.connect(&intent).unwrap();
        assert!(TcpStream::connect(port).is_ok());
    });
}

#[test]
fn no_bridge_takes_the_addresses_of_what_the_machine_reaches() {
    on_a_host(|| {
        let machine = Machine::new();
        let _outside = Outside::new(&machine, "192.0.2.1/24", "192.0.2.9/24");
        run("ip", &["addr", "add", "10.9.9.9/32", "dev", "lo"]);
        // As tunnels have everything go through them.
        run("ip", &["route", "add", "0.0.0.0/1", "via", "192.0.2.9"]);
        // And those of private networks only.
        run("ip", &["route", "add", "10.0.0.0/8", "via", "192.0.2.9"]);
        run("ip", &["route", "add", "10.7.7.0/24", "via", "192.0.2.9"]);
        let create = |subnet: &str, moves_here| {
            let subnet = Some(subnet.parse().unwrap());
            let spec = NetworkSpec { name: "app".to_owned(), subnet, moves_here, ..NetworkSpec::default() };
            machine.net.networks().create(&spec).map(drop).map_err(|error| error.to_string())
        };
        let refused = create("192.0.2.128/25", false).unwrap_err();
        assert!(refused.contains("overlaps with 192.0.2.0/24, which this machine has at up0"), "{refused}");
        assert!(create("10.9.9.0/24", false).unwrap_err().contains("at lo"));
        assert!(create("10.7.0.0/16", false).unwrap_err().contains("overlaps with 10.7.7.0/24"));
        create("10.9.8.0/24", false).unwrap();
        machine.net.remove_network("app").unwrap();
        create("192.0.2.0/24", true).unwrap();
    });
}

#[test]
fn networks_are_apart_and_names_are_kept() {
    on_a_host(|| {
        let machine = Machine::new();
        let spec = |name: &str| NetworkSpec { name: name.to_owned(), ..NetworkSpec::default() };
        let one = machine.net.networks().create(&spec("one")).unwrap();
        machine.net.networks().create(&spec("two")).unwrap();
        let taken = machine.net.networks().create(&spec("one"));
        assert_eq!(taken.unwrap_err().to_string(), "network with name one already exists");
        let overlapping = NetworkSpec { subnet: one.subnet, ..spec("three") };
        assert!(matches!(machine.net.networks().create(&overlapping), Err(Error::SubnetOverlaps { .. })));
        let mut first = container(&machine, 1, "one");
        first.endpoints[0].aliases.push("DB".to_owned());
        let first = machine.net.connect(&first).unwrap();
        let second = machine.net.connect(&container(&machine, 2, "two")).unwrap();
        let third = machine.net.connect(&container(&machine, 3, "one")).unwrap();
        let _server = Server::start(&first.namespace, 80, "first");
        let address = first.endpoints[0].address.addr();
        assert!(ask_patiently(Some(&third.namespace), address, 80).starts_with("first "));
        assert!(ask_in(&second.namespace, address, 80).is_err());
        let names = skep_net::dns::records::load(&machine.net.paths().dns_records(&one.id)).unwrap().unwrap();
        assert_eq!(names.get("c1").unwrap().addresses, [address]);
        assert_eq!(names.get("db").unwrap().addresses, [address]);
        let failure = machine.net.remove_network("one").unwrap_err().to_string();
        assert!(failure.contains("c1, c3"), "{failure}");
        // Joining a second network and leaving the first, while running.
        let mut moved = container(&machine, 3, "two");
        moved.endpoints.push(EndpointIntent::new(NetworkRef::Local(one.id.clone())));
        let moved = machine.net.connect(&moved).unwrap();
        assert_eq!(moved.endpoints.iter().map(|leg| leg.interface.as_str()).collect::<Vec<_>>(), ["eth1", "eth0"]);
        machine.net.connect(&container(&machine, 3, "two")).unwrap();
        let links = inside(&third.namespace, "ip", &["-br", "link"]);
        assert!(links.contains("eth1") && !links.contains("eth0"), "{links}");
        machine.net.disconnect(&id(1)).unwrap();
        machine.net.remove_network("one").unwrap();
        assert!(!run("ip", &["-br", "link"]).contains(&one.bridge.unwrap()));
        assert!(matches!(machine.net.remove_network("bridge"), Err(Error::NetworkPredefined { .. })));
    });
}

#[test]
fn an_internal_network_has_no_way_out() {
    on_a_host(|| {
        let machine = Machine::new();
        let outside = Outside::new(&machine, "192.0.2.1/24", "192.0.2.9/24");
        let spec = NetworkSpec { name: "inner".to_owned(), internal: true, ..NetworkSpec::default() };
        machine.net.networks().create(&spec).unwrap();
        let one = machine.net.connect(&container(&machine, 1, "inner")).unwrap();
        let two = machine.net.connect(&container(&machine, 2, "inner")).unwrap();
        let _far = Server::start(&outside.path, 9000, "far");
        let _one = Server::start(&one.namespace, 80, "one");
        assert!(ask_patiently(Some(&two.namespace), one.endpoints[0].address.addr(), 80).starts_with("one "));
        assert!(ask_in(&one.namespace, Ipv4Addr::new(192, 0, 2, 9), 9000).is_err());
        inside(
            &one.namespace,
            "ip",
            &["route", "add", "default", "via", &one.endpoints[0].gateway.unwrap().to_string()],
        );
        inside(
            &outside.path,
            "ip",
            &["route", "add", &one.endpoints[0].address.trunc().to_string(), "via", "192.0.2.1"],
        );
        assert!(ask_in(&one.namespace, Ipv4Addr::new(192, 0, 2, 9), 9000).is_err());
    });
}

#[test]
fn a_killed_connect_is_healed_and_gc_takes_the_dead() {
    on_a_host(|| {
        let machine = Machine::new();
        let intent = container(&machine, 1, "bridge");
        // A file where the namespace was to be mounted is what a kill leaves.
        std::fs::write(machine.net.paths().namespace_file("000000000001"), b"").unwrap();
        let sandbox = machine.net.connect(&intent).unwrap();
        inside(&sandbox.namespace, "ip", &["link", "del", "eth0"]);
        machine.net.connect(&intent).unwrap();
        assert!(inside(&sandbox.namespace, "ip", &["-br", "addr"]).contains("172.17.0.2/16"));
        inside(&sandbox.namespace, "ip", &["addr", "flush", "dev", "eth0"]);
        run("nft", &["flush", "ruleset"]);
        machine.net.connect(&intent).unwrap();
        assert!(inside(&sandbox.namespace, "ip", &["-br", "addr"]).contains("172.17.0.2/16"));
        assert!(inside(&sandbox.namespace, "ip", &["route"]).contains("default via 172.17.0.1"));
        assert!(run("nft", &["list", "ruleset"]).contains("masquerade"));
        machine.net.connect(&container(&machine, 2, "bridge")).unwrap();
        let gone = machine.net.disconnect_dead_sandboxes(|id| *id == common::id(2)).unwrap();
        assert_eq!(gone, [id(1)]);
        assert_eq!(machine.namespaces(), ["000000000002"]);
        let third = machine.net.connect(&container(&machine, 3, "bridge")).unwrap();
        assert_eq!(third.endpoints[0].address.addr(), Ipv4Addr::new(172, 17, 0, 2));
    });
}

#[test]
fn who_is_on_no_network_asks_nothing_of_others() {
    on_a_host(|| {
        let machine = Machine::new();
        let record = machine.net.paths().run_root.join(format!("net/sandboxes/{}.json", id(1)));
        let web = connect_web(&machine, "bridge", None);
        let _server = Server::start(&web.namespace, 80, "web");
        ask_patiently(None, Ipv4Addr::LOCALHOST, 8080);
        std::fs::write(&record, b"{").unwrap();
        let alone = machine.net.connect(&SandboxIntent::new(id(2), "alone")).unwrap();
        assert!(inside(&alone.namespace, "ip", &["-br", "addr"]).contains("127.0.0.1/8"));
        machine.net.disconnect(&id(2)).unwrap();
        assert_eq!(machine.namespaces(), ["000000000001"]);
        assert!(ask(Ipv4Addr::LOCALHOST, 8080).unwrap().starts_with("web "));
    });
}

#[test]
fn who_was_on_a_network_leaves_nothing_there_whatever_was_killed() {
    on_a_host(|| {
        let machine = Machine::new();
        let record = machine.net.paths().run_root.join(format!("net/sandboxes/{}.json", id(1)));
        connect_web(&machine, "bridge", None);
        machine.net.connect(&SandboxIntent::new(id(1), "web")).unwrap();
        let left = std::fs::read(&record).unwrap();
        connect_web(&machine, "bridge", None);
        // Killed before the kernel was told that it leaves.
        std::fs::write(&record, left).unwrap();
        machine.net.disconnect(&id(1)).unwrap();
        assert_eq!(run("nft", &["list", "tables"]), "");
    });
}

#[test]
fn whoever_holds_a_namespace_keeps_nothing_up_in_it() {
    on_a_host(|| {
        let machine = Machine::new();
        let before = machine.net.connect(&container(&machine, 1, "bridge")).unwrap();
        let are_up = || run("ip", &["-o", "link", "show", "up", "type", "veth"]);
        assert!(!are_up().is_empty());
        // As another container on its network does.
        let _held = std::fs::File::open(&before.namespace).unwrap();
        machine.net.disconnect(&id(1)).unwrap();
        assert_eq!(are_up(), "");
        let after = machine.net.connect(&container(&machine, 1, "bridge")).unwrap();
        assert_eq!(after, before);
        let _server = Server::start(&after.namespace, 80, "c1");
        assert!(ask_patiently(None, after.endpoints[0].address.addr(), 80).starts_with("c1 "));
    });
}

#[test]
fn whoever_holds_a_namespace_keeps_no_address_of_the_machines_own_link() {
    on_a_host(|| {
        let machine = Machine::new();
        let _outside = Outside::new(&machine, "192.0.2.1/24", "192.0.2.9/24");
        let spec = NetworkSpec {
            name: "lan".to_owned(),
            driver: NetworkDriver::Macvlan,
            subnet: Some("192.0.2.0/24".parse().unwrap()),
            options: [("parent".to_owned(), "up0".to_owned())].into(),
            ..NetworkSpec::default()
        };
        machine.net.networks().create(&spec).unwrap();
        let before = machine.net.connect(&container(&machine, 1, "lan")).unwrap();
        let _held = std::fs::File::open(&before.namespace).unwrap();
        machine.net.disconnect(&id(1)).unwrap();
        assert_eq!(machine.net.connect(&container(&machine, 1, "lan")).unwrap(), before);
    });
}

#[test]
fn a_failed_connect_leaves_nothing() {
    on_a_host(|| {
        let machine = Machine::new();
        let mut intent = container(&machine, 1, "bridge");
        intent.sysctls.insert("net.ipv4.no_such_setting".to_owned(), "1".to_owned());
        assert!(matches!(machine.net.connect(&intent), Err(Error::Sysctl { .. })));
        assert_eq!(machine.namespaces(), Vec::<String>::new());
        assert!(machine.net.sandboxes().unwrap().is_empty());
        until_links_are_gone();
        let alone = machine.net.connect(&SandboxIntent::new(id(2), "none")).unwrap();
        assert_eq!(inside(&alone.namespace, "ip", &["-br", "link"]).lines().count(), 1);
        assert!(inside(&alone.namespace, "ip", &["-br", "addr"]).contains("127.0.0.1/8"));
        machine.net.disconnect(&id(2)).unwrap();
        let unknown = NetworkRef::Local(NetworkId::new("f".repeat(64)).unwrap());
        intent.endpoints[0] = EndpointIntent::new(unknown);
        assert!(matches!(machine.net.connect(&intent), Err(Error::NetworkNotFound { .. })));
        assert_eq!(machine.namespaces(), Vec::<String>::new());
        // What was connected before is so again, although its namespace was lost meanwhile.
        let before = machine.net.connect(&SandboxIntent::new(id(4), "before")).unwrap();
        run("umount", &[before.namespace.to_str().unwrap()]);
        let mut wrong = SandboxIntent::new(id(4), "before");
        wrong.sysctls.insert("net.ipv4.no_such_setting".to_owned(), "1".to_owned());
        assert!(matches!(machine.net.connect(&wrong), Err(Error::Sysctl { .. })));
        assert!(inside(&before.namespace, "ip", &["-br", "addr"]).contains("127.0.0.1/8"));
        machine.net.disconnect(&id(4)).unwrap();
        // A connect that was killed before its first record leaves a namespace.
        machine.net.connect(&SandboxIntent::new(id(3), "killed")).unwrap();
        std::fs::remove_file(machine.net.paths().run_root.join(format!("net/sandboxes/{}.json", id(3)))).unwrap();
        machine.net.disconnect(&id(3)).unwrap();
        assert_eq!(machine.namespaces(), Vec::<String>::new());
    });
}

#[test]
fn a_subnet_that_the_host_uses_is_left_alone() {
    on_a_host(|| {
        let machine = Machine::new();
        let _outside = Outside::new(&machine, "172.17.5.1/24", "172.17.5.9/24");
        let first = machine.net.connect(&container(&machine, 1, "bridge")).unwrap();
        assert_eq!(first.endpoints[0].address.to_string(), "172.18.0.2/16");
    });
}

#[test]
fn a_forward_policy_of_drop_is_let_through() {
    on_a_host(|| {
        let machine = Machine::new();
        let outside = Outside::new(&machine, "192.0.2.1/24", "192.0.2.9/24");
        run(
            "nft",
            &["add table ip filter; add chain ip filter FORWARD { type filter hook forward priority 0; policy drop; }"],
        );
        let web = connect_web(&machine, "bridge", None);
        let _server = Server::start(&web.namespace, 80, "web");
        ask_patiently(None, web.endpoints[0].address.addr(), 80);
        assert_eq!(ask_in(&outside.path, Ipv4Addr::new(192, 0, 2, 1), 8080).unwrap(), "web 192.0.2.9");
        let is_reported = || machine.net.diagnose().unwrap().iter().any(|it| it.problem.contains("policy DROP"));
        assert!(!is_reported());
        run("nft", &["flush chain ip filter FORWARD"]);
        assert!(is_reported());
        machine.restore_rules();
        assert!(!is_reported());
        assert_eq!(run("nft", &["list", "chain", "ip", "filter", "FORWARD"]).matches("skep:").count(), 2);
        machine.net.disconnect(&id(1)).unwrap();
        assert_eq!(run("nft", &["list", "chain", "ip", "filter", "FORWARD"]).matches("skep:").count(), 0);
    });
}

#[test]
fn a_forward_policy_of_drop_is_let_through_over_ipv6() {
    on_a_host(|| {
        let machine = Machine::new();
        let outside = Outside::new(&machine, "192.0.2.1/24", "192.0.2.9/24");
        run("ip", &["addr", "add", "2001:db8::1/64", "dev", "up0", "nodad"]);
        inside(&outside.path, "ip", &["addr", "add", "2001:db8::9/64", "dev", "eth0", "nodad"]);
        let chain = "add chain ip6 filter FORWARD { type filter hook forward priority 0; policy drop; }";
        run("nft", &[&format!("add table ip6 filter; {chain}")]);
        let six = NetworkSpec { name: "six".to_owned(), ipv6: Some(Ipv6Pool::default()), ..NetworkSpec::default() };
        machine.net.networks().create(&six).unwrap();
        let web = connect_web(&machine, "six", None);
        let _server = Server::start_ipv6(&web.namespace, 80, "web");
        ask_patiently(None, web.endpoints[0].ipv6.as_ref().unwrap().address.addr(), 80);
        let here: Ipv6Addr = "2001:db8::1".parse().unwrap();
        assert_eq!(ask_in(&outside.path, here, 8080).unwrap(), "web 2001:db8::9");
        let tagged = || run("nft", &["list", "chain", "ip6", "filter", "FORWARD"]).matches("skep:").count();
        assert_eq!(tagged(), 2);
        machine.net.disconnect(&id(1)).unwrap();
        assert_eq!(tagged(), 0);
    });
}

#[test]
fn the_gateway_bridge_may_be_made_beforehand_under_either_name() {
    on_a_host(|| {
        for name in ["docker_gwbridge", "skep_gwbridge"] {
            let machine = Machine::new();
            let networks = machine.net.networks();
            let subnet = Some("10.77.0.0/24".parse().unwrap());
            let made =
                networks.create(&NetworkSpec { name: name.to_owned(), subnet, ..NetworkSpec::default() }).unwrap();
            assert_eq!((made.name.as_str(), made.bridge.as_deref()), ("skep_gwbridge", Some("skep_gwbridge")));
            assert_eq!(made.subnet, subnet);
            assert!(!made.icc, "containers of different overlays do not meet there");
            for known in ["docker_gwbridge", "skep_gwbridge"] {
                assert_eq!(networks.get(known).unwrap(), made);
                let again = NetworkSpec { name: known.to_owned(), ..NetworkSpec::default() };
                assert!(matches!(networks.create(&again), Err(Error::NetworkNameTaken { .. })));
            }
        }
    });
}

#[test]
fn chains_that_keep_back_what_is_forwarded_are_told_of() {
    on_a_host(|| {
        let machine = Machine::new();
        let outside = Outside::new(&machine, "192.0.2.1/24", "192.0.2.9/24");
        let web = connect_web(&machine, "bridge", None);
        let _server = Server::start(&web.namespace, 80, "web");
        ask_patiently(None, web.endpoints[0].address.addr(), 80);
        let problems = || -> Vec<String> {
            let found = machine.net.diagnose().unwrap().into_iter().map(|finding| finding.problem);
            found.filter(|problem| problem.contains("forward") || problem.contains("FORWARD")).collect()
        };
        assert_eq!(problems(), Vec::<String>::new(), "our own chain is no obstacle");
        let chain = |table: &str, policy: &str| {
            let hook = format!("{{ type filter hook forward priority 0; policy {policy}; }}");
            run("nft", &[&format!("add table {table}; add chain {table} guard {hook}")]);
        };
        chain("inet strict", "drop");
        assert_eq!(problems().len(), 1, "{:?}", problems());
        assert!(problems()[0].contains("chain guard of table inet strict drops, by its policy"), "{:?}", problems());
        assert!(ask_in(&outside.path, Ipv4Addr::new(192, 0, 2, 1), 8080).is_err(), "which is why it is told");
        // As the remedy has it.
        run(
            "nft",
            &["add rule inet strict guard iifname skep0 accept; add rule inet strict guard oifname skep0 accept"],
        );
        assert_eq!(ask_in(&outside.path, Ipv4Addr::new(192, 0, 2, 1), 8080).unwrap(), "web 192.0.2.9");
        assert_eq!(problems(), Vec::<String>::new(), "the remedy ends the finding");
        run("nft", &["delete table inet strict"]);
        chain("inet polite", "accept");
        run("nft", &["add rule inet polite guard tcp dport 22 reject"]);
        assert_eq!(problems(), Vec::<String>::new(), "one port is not everything");
        run("nft", &["add rule inet polite guard counter reject with icmpx type admin-prohibited"]);
        assert!(problems()[0].contains("chain guard of table inet polite drops, by its last rule"), "{:?}", problems());
        run("nft", &["delete table inet polite"]);

        // The one that iptables services end in a REJECT: the bridges are let through as with a policy of DROP.
        let hook = "{ type filter hook forward priority 0; policy accept; }";
        run("nft", &[&format!("add table ip filter; add chain ip filter FORWARD {hook}")]);
        run("nft", &["add rule ip filter FORWARD counter reject with icmp type host-prohibited"]);
        assert!(problems()[0].contains("ends with a rule that lets nothing through"), "{:?}", problems());
        machine.net.connect(&container(&machine, 2, "bridge")).unwrap();
        assert_eq!(ask_in(&outside.path, Ipv4Addr::new(192, 0, 2, 1), 8080).unwrap(), "web 192.0.2.9");
    });
}

#[test]
fn what_others_take_from_a_container_comes_back_with_the_next() {
    on_a_host(|| {
        let machine = Machine::new();
        let web = connect_web(&machine, "bridge", None);
        let _server = Server::start(&web.namespace, 80, "web");
        ask_patiently(None, Ipv4Addr::LOCALHOST, 8080);
        run("nft", &["flush", "ruleset"]);
        inside(&web.namespace, "ip", &["link", "del", "eth0"]);
        run("ip", &["link", "del", "skep0"]);
        assert!(ask(Ipv4Addr::LOCALHOST, 8080).is_err());
        machine.net.connect(&container(&machine, 2, "bridge")).unwrap();
        assert!(ask_patiently(None, Ipv4Addr::LOCALHOST, 8080).starts_with("web "));
        run("ip", &["link", "del", "skep0"]);
        machine.net.connect(&container(&machine, 3, "bridge")).unwrap();
        assert!(ask_patiently(None, Ipv4Addr::LOCALHOST, 8080).starts_with("web "));
    });
}

#[test]
fn what_leaves_by_a_narrow_link_comes_through() {
    on_a_host(|| {
        let machine = Machine::new();
        let _outside = Outside::new(&machine, "192.0.2.1/24", "192.0.2.9/24");
        run("ip", &["link", "set", "up0", "mtu", "1400"]);
        run("ip", &["route", "add", "default", "via", "192.0.2.9"]);
        let narrow = machine.net.connect(&container(&machine, 1, "bridge")).unwrap();
        assert_eq!(narrow.endpoints[0].mtu, 1400);
        for link in [run("ip", &["link", "show", "skep0"]), inside(&narrow.namespace, "ip", &["link", "show", "eth0"])]
        {
            assert!(link.contains("mtu 1400"), "{link}");
        }
        // As docker: no more than others take, unless it is asked for.
        run("ip", &["link", "set", "up0", "mtu", "9000"]);
        assert_eq!(machine.net.connect(&container(&machine, 2, "bridge")).unwrap().endpoints[0].mtu, 1500);
        assert_eq!(machine.net.connect(&container(&machine, 1, "bridge")).unwrap(), narrow);
        assert!(run("ip", &["link", "show", "skep0"]).contains("mtu 1400"));
    });
}

#[test]
fn flushed_rules_are_put_back_by_who_looks_for_them() {
    on_a_host(|| {
        let machine = Machine::new();
        let outside = Outside::new(&machine, "192.0.2.1/24", "192.0.2.9/24");
        let web = connect_web(&machine, "bridge", None);
        let _server = Server::start(&web.namespace, 80, "web");
        ask_patiently(None, Ipv4Addr::LOCALHOST, 8080);
        run("nft", &["flush ruleset"]);
        assert!(ask(Ipv4Addr::LOCALHOST, 8080).is_err());
        // Where the containers' bridges are not, their rules have no business either.
        in_namespace(&outside.path, || machine.restore_rules()).unwrap();
        assert_eq!(inside(&outside.path, "nft", &["list", "tables"]), "");
        machine.restore_rules();
        assert!(ask(Ipv4Addr::LOCALHOST, 8080).unwrap().starts_with("web "));
        machine.net.disconnect(&id(1)).unwrap();
        machine.restore_rules();
        assert_eq!(run("nft", &["list", "tables"]), "");
    });
}

/// A machine with two links does not become a router between them by its first container.
#[test]
fn a_machine_forwards_for_its_containers_only() {
    on_a_host(|| {
        std::fs::write("/proc/sys/net/ipv4/ip_forward", "0").unwrap();
        let machine = Machine::new();
        let outside = Outside::new(&machine, "192.0.2.1/24", "192.0.2.9/24");
        let other = machine.directory.path().join("other");
        common::make_namespace(&other);
        run("ip", &["link", "add", "up1", "type", "veth", "peer", "name", "far1"]);
        common::move_link("far1", &other);
        run("ip", &["addr", "add", "198.51.100.1/24", "dev", "up1"]);
        run("ip", &["link", "set", "up1", "up"]);
        for (path, arguments) in [
            (&other, "link set lo up"),
            (&other, "addr add 198.51.100.9/24 dev far1"),
            (&other, "link set far1 up"),
            (&other, "route add 192.0.2.0/24 via 198.51.100.1"),
            (&outside.path, "route add 198.51.100.0/24 via 192.0.2.1"),
        ] {
            inside(path, "ip", &arguments.split(' ').collect::<Vec<_>>());
        }
        let _server = Server::start(&other, 80, "other");
        let web = machine.net.connect(&container(&machine, 1, "bridge")).unwrap();
        let far = Ipv4Addr::new(198, 51, 100, 9);
        assert_eq!(ask_patiently(Some(&web.namespace), far, 80), "other 198.51.100.1");
        assert!(ask_in(&outside.path, far, 80).is_err());
        // Unless its owner wants it to.
        std::fs::remove_file(machine.directory.path().join("run/net/forwarding")).unwrap();
        machine.net.diagnose_and_repair(true).unwrap();
        assert_eq!(ask_patiently(Some(&outside.path), far, 80), "other 192.0.2.9");
    });
}
