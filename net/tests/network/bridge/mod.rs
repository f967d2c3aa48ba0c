//! Bridge networks on a real kernel.

mod datagrams;
mod resolver;

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener, TcpStream};
use std::path::Path;

use crate::common::{
    self, Machine, Outside, Server, connect_web, container, id, inside, on_a_host, published, run, tcp_request,
    tcp_request_in, tcp_request_with_retries, until_links_are_gone,
};
use skep_net::{
    EndpointIntent, Error, Ipv6Pool, NetworkDriver, NetworkId, NetworkRef, NetworkSpec, SandboxIntent, in_namespace,
};

#[test]
fn bridge_container_gets_docker_addresses_and_is_reachable() {
    for filters_bridged in ["1", "0"] {
        reached_from_everywhere(filters_bridged);
    }
}

fn reached_from_everywhere(filters_bridged: &'static str) {
    on_a_host(move || {
        common::filter_bridged(filters_bridged);
        let host = Machine::new();
        let outside = Outside::new(&host, "192.0.2.1/24", "192.0.2.9/24");
        let web = connect_web(&host, "bridge", None);
        let endpoint = &web.endpoints[0];
        assert_eq!((endpoint.interface.as_str(), endpoint.address.to_string()), ("eth0", "172.17.0.2/16".to_owned()));
        assert_eq!(endpoint.mac.to_string(), "02:42:ac:11:00:02");
        assert!(endpoint.default_route && endpoint.gateway == Some(Ipv4Addr::new(172, 17, 0, 1)));
        let server = Server::start(&web.namespace, 80, "web");
        let other = host.net.connect(&container(&host, 2, "bridge"), &[]).unwrap();
        let address = endpoint.address.addr();

        assert_eq!(tcp_request_with_retries(None, address, 80), "web 172.17.0.1");
        assert!(tcp_request_with_retries(Some(&other.namespace), address, 80).starts_with("web 172.17.0.3"));
        // The published port is reachable from this host by its addresses and by 127.0.0.1, from outside, from another container and from
        // the container itself.
        let host_address = Ipv4Addr::new(192, 0, 2, 1);
        assert!(tcp_request(host_address, 8080).unwrap().starts_with("web "));
        assert!(tcp_request(Ipv4Addr::LOCALHOST, 8080).unwrap().starts_with("web "));
        assert_eq!(tcp_request_in(&outside.path, host_address, 8080).unwrap(), "web 192.0.2.9");
        assert!(tcp_request_in(&other.namespace, host_address, 8080).unwrap().starts_with("web "));
        assert!(tcp_request_in(&web.namespace, host_address, 8080).unwrap().starts_with("web "));
        // Outgoing traffic is masqueraded as this host.
        let remote_server = Server::start(&outside.path, 9000, "far");
        assert_eq!(tcp_request_in(&web.namespace, Ipv4Addr::new(192, 0, 2, 9), 9000).unwrap(), "far 192.0.2.1");
        drop(remote_server);
        // Routing directly to the container, bypassing DNAT, is blocked.
        inside(&outside.path, "ip", &["route", "add", "172.17.0.0/16", "via", "192.0.2.1"]);
        assert!(tcp_request_in(&outside.path, address, 80).is_err());
        host.net.disconnect(&id(1)).unwrap();
        assert!(tcp_request(host_address, 8080).is_err());
        host.net.disconnect(&id(2)).unwrap();
        host.net.disconnect(&id(2)).unwrap();
        assert_eq!(host.namespaces(), Vec::<String>::new());
        assert_eq!(run("nft", &["list", "tables"]), "");
        drop(server);
        until_links_are_gone();
    });
}

#[test]
fn ipv6_bridge_supports_inbound_and_outbound_traffic() {
    for filters_bridged in ["1", "0"] {
        reached_over_ipv6(filters_bridged);
    }
}

fn reached_over_ipv6(filters_bridged: &'static str) {
    on_a_host(move || {
        common::filter_bridged(filters_bridged);
        let host = Machine::new();
        let outside = Outside::new(&host, "192.0.2.1/24", "192.0.2.9/24");
        run("ip", &["addr", "add", "2001:db8::1/64", "dev", "up0", "nodad"]);
        inside(&outside.path, "ip", &["addr", "add", "2001:db8::9/64", "dev", "eth0", "nodad"]);
        let six = NetworkSpec { name: "six".to_owned(), ipv6: Some(Ipv6Pool::default()), ..NetworkSpec::default() };
        let definition = host.net.networks().create(&six).unwrap();
        let subnet = definition.ipv6.unwrap().subnet.unwrap();
        let web = connect_web(&host, "six", None);
        let published: Vec<IpAddr> = web.ports.iter().map(|port| port.host_ip).collect();
        assert_eq!(published, [IpAddr::from(Ipv4Addr::UNSPECIFIED), IpAddr::from(Ipv6Addr::UNSPECIFIED)]);
        let address = web.endpoints[0].ipv6.as_ref().unwrap().address.addr();
        assert!(subnet.contains(&address));
        let _server = Server::start_ipv6(&web.namespace, 80, "web");
        let other = host.net.connect(&container(&host, 2, "six"), &[]).unwrap();

        assert!(tcp_request_with_retries(Some(&other.namespace), address, 80).starts_with("web fd"));
        let host_address: Ipv6Addr = "2001:db8::1".parse().unwrap();
        assert!(tcp_request(host_address, 8080).unwrap().starts_with("web "));
        assert_eq!(tcp_request_in(&outside.path, host_address, 8080).unwrap(), "web 2001:db8::9");
        assert!(tcp_request_in(&other.namespace, host_address, 8080).unwrap().starts_with("web "));
        assert!(tcp_request_in(&web.namespace, host_address, 8080).unwrap().starts_with("web "));
        // If bridged frames pass through NAT, a connection to `::1` is refused, and clients fall back to 127.0.0.1.
        let is_translated = filters_bridged == "1" && Path::new("/proc/sys/net/bridge").exists();
        match tcp_request(Ipv6Addr::LOCALHOST, 8080) {
            Ok(response) => assert!(!is_translated && response.starts_with("web "), "{response}"),
            Err(failure) => {
                assert_eq!((failure.kind(), is_translated), (std::io::ErrorKind::ConnectionRefused, true));
            }
        }
        assert!(tcp_request(Ipv4Addr::LOCALHOST, 8080).unwrap().starts_with("web "));
        let _far = Server::start_ipv6(&outside.path, 9000, "far");
        let remote_address: Ipv6Addr = "2001:db8::9".parse().unwrap();
        assert_eq!(tcp_request_in(&web.namespace, remote_address, 9000).unwrap(), "far 2001:db8::1");
        inside(&outside.path, "ip", &["route", "add", &subnet.to_string(), "via", "2001:db8::1"]);
        assert!(tcp_request_in(&outside.path, address, 80).is_err());

        host.net.disconnect(&id(1)).unwrap();
        assert!(tcp_request(host_address, 8080).is_err());
        host.net.disconnect(&id(2)).unwrap();
        assert_eq!(run("nft", &["list", "tables"]), "");
        host.net.remove_network("six").unwrap();
        assert!(!run("ip", &["-br", "link"]).contains("br-"));
    });
}

#[test]
fn bridge_network_can_be_ipv6_only() {
    on_a_host(|| {
        let host = Machine::new();
        let outside = Outside::new(&host, "192.0.2.1/24", "192.0.2.9/24");
        run("ip", &["addr", "add", "2001:db8::1/64", "dev", "up0", "nodad"]);
        inside(&outside.path, "ip", &["addr", "add", "2001:db8::9/64", "dev", "eth0", "nodad"]);
        let ipv6 = Some(Ipv6Pool::default());
        let six = NetworkSpec { name: "six".to_owned(), ipv6, ipv6_only: true, ..NetworkSpec::default() };
        let definition = host.net.networks().create(&six).unwrap();
        assert_eq!((definition.subnet, definition.gateway), (None, None));
        let for_overlays = NetworkSpec { name: "docker_gwbridge".to_owned(), ..six };
        let refused = host.net.networks().create(&for_overlays).unwrap_err().to_string();
        assert!(refused.contains("leave out --ipv4=false"), "{refused}");
        let web = connect_web(&host, "six", None);
        let published: Vec<IpAddr> = web.ports.iter().map(|port| port.host_ip).collect();
        assert_eq!(published, [IpAddr::from(Ipv6Addr::UNSPECIFIED)]);
        assert_eq!((web.endpoints[0].ipv4(), web.endpoints[0].addresses().count()), (None, 1));
        assert_eq!(inside(&web.namespace, "ip", &["-4", "addr", "show", "dev", "eth0"]), "");
        let _server = Server::start_ipv6(&web.namespace, 80, "web");
        let other = host.net.connect(&container(&host, 2, "six"), &[]).unwrap();
        let address = web.endpoints[0].ipv6.as_ref().unwrap().address.addr();
        assert!(tcp_request_with_retries(Some(&other.namespace), address, 80).starts_with("web fd"));
        let host_address: Ipv6Addr = "2001:db8::1".parse().unwrap();
        assert_eq!(tcp_request_in(&outside.path, host_address, 8080).unwrap(), "web 2001:db8::9");
        host.net.disconnect(&id(1)).unwrap();
        host.net.disconnect(&id(2)).unwrap();
        host.net.remove_network("six").unwrap();
        assert!(!run("ip", &["-br", "link"]).contains("br-"));
    });
}

#[test]
fn port_published_on_loopback_is_reachable_only_from_host() {
    on_a_host(|| {
        let host = Machine::new();
        let outside = Outside::new(&host, "192.0.2.1/24", "192.0.2.9/24");
        let web = connect_web(&host, "bridge", Some(Ipv4Addr::LOCALHOST));
        let _server = Server::start(&web.namespace, 80, "web");
        assert!(tcp_request_with_retries(None, Ipv4Addr::LOCALHOST, 8080).starts_with("web "));
        assert!(tcp_request(Ipv4Addr::new(192, 0, 2, 1), 8080).is_err());
        assert!(tcp_request_in(&outside.path, Ipv4Addr::new(192, 0, 2, 1), 8080).is_err());
        // A host on the same link that routes 127.0.0.1 to this host.
        std::thread::sleep(std::time::Duration::from_millis(10));
        inside(&outside.path, "ip", &["link", "set", "lo", "down"]);
        inside(&outside.path, "sysctl", &["-qw", "net.ipv4.conf.all.route_localnet=1"]);
        inside(&outside.path, "ip", &["route", "add", "127.0.0.1/32", "via", "192.0.2.1", "src", "192.0.2.9"]);
        assert!(tcp_request_in(&outside.path, Ipv4Addr::LOCALHOST, 8080).is_err());
    });
}

#[test]
fn host_port_is_allocated_to_single_container() {
    on_a_host(|| {
        let host = Machine::new();
        let with_port = |number, host_ip, host_port| {
            let mut intent = container(&host, number, "bridge");
            intent.ports.push(published(host_ip, host_port, 80));
            intent
        };
        let first = host.net.connect(&with_port(1, None, Some(8080)), &[]).unwrap();
        assert_eq!(first.ports[0].host_port, 8080);
        let failure = host.net.connect(&with_port(2, None, Some(8080)), &[]).unwrap_err().to_string();
        assert_eq!(
            failure,
            "Bind for 0.0.0.0:8080 failed: port is already allocated (by container c1): publish another one"
        );
        assert!(host.net.sandbox(&id(2)).unwrap().is_none());
        assert_eq!(host.namespaces().len(), 1);
        let listener = Server::start_here(Ipv4Addr::UNSPECIFIED, 8081, "other");
        let failure = host.net.connect(&with_port(3, None, Some(8081)), &[]).unwrap_err();
        assert!(failure.to_string().contains("address already in use"), "{failure}");
        drop(listener);
        host.net.connect(&with_port(3, None, Some(8081)), &[]).unwrap();
        let chosen = host.net.connect(&with_port(4, None, None), &[]).unwrap().ports[0].host_port;
        assert!((32768..=60999).contains(&chosen));
        let reconnected = host.net.connect(&with_port(4, None, None), &[]).unwrap().ports[0].host_port;
        assert_eq!(chosen, reconnected);
        let missing = with_port(5, Some(Ipv4Addr::new(203, 0, 113, 1)), Some(80));
        assert!(matches!(host.net.connect(&missing, &[]), Err(Error::HostAddressMissing { .. })));
    });
}

#[test]
fn restarted_container_regains_its_host_port_unless_in_use() {
    on_a_host(|| {
        let host = Machine::new();
        let start = |number| {
            let mut intent = container(&host, number, "bridge");
            intent.ports.push(published(None, None, 80));
            host.net.connect(&intent, &[]).unwrap().ports[0].host_port
        };
        let first = start(1);
        host.net.disconnect(&id(1)).unwrap();
        assert_ne!(start(2), first, "who has just left it may return");
        assert_eq!(start(1), first);
        host.net.disconnect(&id(1)).unwrap();
        let _program = TcpListener::bind((Ipv4Addr::UNSPECIFIED, first)).unwrap();
        assert_ne!(start(1), first);
    });
}

#[test]
fn close_ports_refuses_new_connections_to_published_port_but_keeps_open_ones() {
    on_a_host(|| {
        let host = Machine::new();
        let mut intent = container(&host, 1, "bridge");
        intent.ports.push(published(None, Some(8080), 80));
        let web = host.net.connect(&intent, &[]).unwrap();
        let listener =
            in_namespace(&web.namespace, || TcpListener::bind((Ipv4Addr::UNSPECIFIED, 80)).unwrap()).unwrap();
        let port = (Ipv4Addr::LOCALHOST, 8080);
        let mut client = TcpStream::connect(port).unwrap();
        let (mut served, _) = listener.accept().unwrap();
        host.net.close_ports(&id(1)).unwrap();
        assert!(TcpStream::connect(port).is_err());
        served.write_all(b"done").unwrap();
        drop(served);
        let mut response = String::new();
        client.read_to_string(&mut response).unwrap();
        assert_eq!(response, "done");
        // The container still owns its ports, which reopen when it restarts.
        let mut other = container(&host, 2, "bridge");
        other.ports.push(published(None, Some(8080), 80));
        assert!(matches!(host.net.connect(&other, &[]), Err(Error::PortAllocated { .. })));
        host.net.connect(&intent, &[]).unwrap();
        assert!(TcpStream::connect(port).is_ok());
    });
}

#[test]
fn bridge_subnet_overlapping_host_address_or_route_is_rejected() {
    on_a_host(|| {
        let host = Machine::new();
        let _outside = Outside::new(&host, "192.0.2.1/24", "192.0.2.9/24");
        run("ip", &["addr", "add", "10.9.9.9/32", "dev", "lo"]);
        // The route of a VPN that captures all traffic.
        run("ip", &["route", "add", "0.0.0.0/1", "via", "192.0.2.9"]);
        // The routes of a VPN that captures only private networks.
        run("ip", &["route", "add", "10.0.0.0/8", "via", "192.0.2.9"]);
        run("ip", &["route", "add", "10.7.7.0/24", "via", "192.0.2.9"]);
        let create = |subnet: &str, moves_here| {
            let subnet = Some(subnet.parse().unwrap());
            let spec = NetworkSpec { name: "app".to_owned(), subnet, moves_here, ..NetworkSpec::default() };
            host.net.networks().create(&spec).map(drop).map_err(|error| error.to_string())
        };
        let refused = create("192.0.2.128/25", false).unwrap_err();
        assert!(refused.contains("overlaps with 192.0.2.0/24, which this machine has at up0"), "{refused}");
        assert!(create("10.9.9.0/24", false).unwrap_err().contains("at lo"));
        assert!(create("10.7.0.0/16", false).unwrap_err().contains("overlaps with 10.7.7.0/24"));
        create("10.9.8.0/24", false).unwrap();
        host.net.remove_network("app").unwrap();
        create("192.0.2.0/24", true).unwrap();
    });
}

#[test]
fn bridge_networks_are_isolated_and_have_unique_names() {
    on_a_host(|| {
        let host = Machine::new();
        let spec = |name: &str| NetworkSpec { name: name.to_owned(), ..NetworkSpec::default() };
        let one = host.net.networks().create(&spec("one")).unwrap();
        host.net.networks().create(&spec("two")).unwrap();
        let duplicate = host.net.networks().create(&spec("one"));
        assert_eq!(duplicate.unwrap_err().to_string(), "network with name one already exists");
        let overlapping = NetworkSpec { subnet: one.subnet, ..spec("three") };
        assert!(matches!(host.net.networks().create(&overlapping), Err(Error::SubnetOverlaps { .. })));
        let mut first = container(&host, 1, "one");
        first.endpoints[0].aliases.push("DB".to_owned());
        let first = host.net.connect(&first, &[]).unwrap();
        let second = host.net.connect(&container(&host, 2, "two"), &[]).unwrap();
        let third = host.net.connect(&container(&host, 3, "one"), &[]).unwrap();
        let _server = Server::start(&first.namespace, 80, "first");
        let address = first.endpoints[0].address.addr();
        assert!(tcp_request_with_retries(Some(&third.namespace), address, 80).starts_with("first "));
        assert!(tcp_request_in(&second.namespace, address, 80).is_err());
        let names = skep_net::dns::records::load(&host.net.paths().dns_records(&one.id)).unwrap().unwrap();
        assert_eq!(names.get("c1").unwrap().addresses, [address]);
        assert_eq!(names.get("db").unwrap().addresses, [address]);
        let failure = host.net.remove_network("one").unwrap_err().to_string();
        assert!(failure.contains("c1, c3"), "{failure}");
        // Joining a second network and leaving the first, while running.
        let mut moved = container(&host, 3, "two");
        moved.endpoints.push(EndpointIntent::new(NetworkRef::Local(one.id.clone())));
        let moved = host.net.connect(&moved, &[]).unwrap();
        assert_eq!(
            moved.endpoints.iter().map(|endpoint| endpoint.interface.as_str()).collect::<Vec<_>>(),
            ["eth1", "eth0"]
        );
        host.net.connect(&container(&host, 3, "two"), &[]).unwrap();
        let links = inside(&third.namespace, "ip", &["-br", "link"]);
        assert!(links.contains("eth1") && !links.contains("eth0"), "{links}");
        host.net.disconnect(&id(1)).unwrap();
        host.net.remove_network("one").unwrap();
        assert!(!run("ip", &["-br", "link"]).contains(&one.bridge.unwrap()));
        assert!(matches!(host.net.remove_network("bridge"), Err(Error::NetworkPredefined { .. })));
    });
}

#[test]
fn internal_network_has_no_external_connectivity() {
    on_a_host(|| {
        let host = Machine::new();
        let outside = Outside::new(&host, "192.0.2.1/24", "192.0.2.9/24");
        let spec = NetworkSpec { name: "inner".to_owned(), internal: true, ..NetworkSpec::default() };
        host.net.networks().create(&spec).unwrap();
        let one = host.net.connect(&container(&host, 1, "inner"), &[]).unwrap();
        let two = host.net.connect(&container(&host, 2, "inner"), &[]).unwrap();
        let _far = Server::start(&outside.path, 9000, "far");
        let _one = Server::start(&one.namespace, 80, "one");
        assert!(
            tcp_request_with_retries(Some(&two.namespace), one.endpoints[0].address.addr(), 80).starts_with("one ")
        );
        assert!(tcp_request_in(&one.namespace, Ipv4Addr::new(192, 0, 2, 9), 9000).is_err());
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
        assert!(tcp_request_in(&one.namespace, Ipv4Addr::new(192, 0, 2, 9), 9000).is_err());
    });
}

#[test]
fn interrupted_connect_is_repaired_and_dead_sandboxes_are_removed() {
    on_a_host(|| {
        let host = Machine::new();
        let intent = container(&host, 1, "bridge");
        // A killed connect leaves a plain file at the namespace's mount point.
        std::fs::write(host.net.paths().namespace_file("000000000001"), b"").unwrap();
        let sandbox = host.net.connect(&intent, &[]).unwrap();
        inside(&sandbox.namespace, "ip", &["link", "del", "eth0"]);
        host.net.connect(&intent, &[]).unwrap();
        assert!(inside(&sandbox.namespace, "ip", &["-br", "addr"]).contains("172.17.0.2/16"));
        inside(&sandbox.namespace, "ip", &["addr", "flush", "dev", "eth0"]);
        run("nft", &["flush", "ruleset"]);
        host.net.connect(&intent, &[]).unwrap();
        assert!(inside(&sandbox.namespace, "ip", &["-br", "addr"]).contains("172.17.0.2/16"));
        assert!(inside(&sandbox.namespace, "ip", &["route"]).contains("default via 172.17.0.1"));
        assert!(run("nft", &["list", "ruleset"]).contains("masquerade"));
        host.net.connect(&container(&host, 2, "bridge"), &[]).unwrap();
        let removed = host.net.disconnect_dead_sandboxes(|id| *id == common::id(2)).unwrap();
        assert_eq!(removed, [id(1)]);
        assert_eq!(host.namespaces(), ["000000000002"]);
        let third = host.net.connect(&container(&host, 3, "bridge"), &[]).unwrap();
        assert_eq!(third.endpoints[0].address.addr(), Ipv4Addr::new(172, 17, 0, 2));
    });
}

#[test]
fn container_without_networks_does_not_read_other_sandbox_records() {
    on_a_host(|| {
        let host = Machine::new();
        let record = host.net.paths().run_root.join(format!("net/sandboxes/{}.json", id(1)));
        let web = connect_web(&host, "bridge", None);
        let _server = Server::start(&web.namespace, 80, "web");
        tcp_request_with_retries(None, Ipv4Addr::LOCALHOST, 8080);
        std::fs::write(&record, b"{").unwrap();
        let isolated = host.net.connect(&SandboxIntent::new(id(2), "alone"), &[]).unwrap();
        assert!(inside(&isolated.namespace, "ip", &["-br", "addr"]).contains("127.0.0.1/8"));
        host.net.disconnect(&id(2)).unwrap();
        assert_eq!(host.namespaces(), ["000000000001"]);
        assert!(tcp_request(Ipv4Addr::LOCALHOST, 8080).unwrap().starts_with("web "));
    });
}

#[test]
fn disconnect_removes_nftables_rules_left_by_killed_network_change() {
    on_a_host(|| {
        let host = Machine::new();
        let record = host.net.paths().run_root.join(format!("net/sandboxes/{}.json", id(1)));
        connect_web(&host, "bridge", None);
        host.net.connect(&SandboxIntent::new(id(1), "web"), &[]).unwrap();
        let saved_record = std::fs::read(&record).unwrap();
        connect_web(&host, "bridge", None);
        // Simulate a kill after the record was written, but before the kernel was updated.
        std::fs::write(&record, saved_record).unwrap();
        host.net.disconnect(&id(1)).unwrap();
        assert_eq!(run("nft", &["list", "tables"]), "");
    });
}

#[test]
fn disconnect_takes_veth_down_while_namespace_is_held_open() {
    on_a_host(|| {
        let host = Machine::new();
        let before = host.net.connect(&container(&host, 1, "bridge"), &[]).unwrap();
        let are_up = || run("ip", &["-o", "link", "show", "up", "type", "veth"]);
        assert!(!are_up().is_empty());
        // Hold the namespace open, as a container that shares its network does.
        let _held = std::fs::File::open(&before.namespace).unwrap();
        host.net.disconnect(&id(1)).unwrap();
        assert_eq!(are_up(), "");
        let after = host.net.connect(&container(&host, 1, "bridge"), &[]).unwrap();
        assert_eq!(after, before);
        let _server = Server::start(&after.namespace, 80, "c1");
        assert!(tcp_request_with_retries(None, after.endpoints[0].address.addr(), 80).starts_with("c1 "));
    });
}

#[test]
fn macvlan_address_is_reusable_while_old_namespace_is_held_open() {
    on_a_host(|| {
        let host = Machine::new();
        let _outside = Outside::new(&host, "192.0.2.1/24", "192.0.2.9/24");
        let spec = NetworkSpec {
            name: "lan".to_owned(),
            driver: NetworkDriver::Macvlan,
            subnet: Some("192.0.2.0/24".parse().unwrap()),
            options: [("parent".to_owned(), "up0".to_owned())].into(),
            ..NetworkSpec::default()
        };
        host.net.networks().create(&spec).unwrap();
        let before = host.net.connect(&container(&host, 1, "lan"), &[]).unwrap();
        let _held = std::fs::File::open(&before.namespace).unwrap();
        host.net.disconnect(&id(1)).unwrap();
        assert_eq!(host.net.connect(&container(&host, 1, "lan"), &[]).unwrap(), before);
    });
}

#[test]
fn failed_network_connect_is_rolled_back() {
    on_a_host(|| {
        let host = Machine::new();
        let mut intent = container(&host, 1, "bridge");
        intent.sysctls.insert("net.ipv4.no_such_setting".to_owned(), "1".to_owned());
        assert!(matches!(host.net.connect(&intent, &[]), Err(Error::Sysctl { .. })));
        assert_eq!(host.namespaces(), Vec::<String>::new());
        assert!(host.net.sandboxes().unwrap().is_empty());
        until_links_are_gone();
        let isolated = host.net.connect(&SandboxIntent::new(id(2), "none"), &[]).unwrap();
        assert_eq!(inside(&isolated.namespace, "ip", &["-br", "link"]).lines().count(), 1);
        assert!(inside(&isolated.namespace, "ip", &["-br", "addr"]).contains("127.0.0.1/8"));
        host.net.disconnect(&id(2)).unwrap();
        let unknown = NetworkRef::Local(NetworkId::new("f".repeat(64)).unwrap());
        intent.endpoints[0] = EndpointIntent::new(unknown);
        assert!(matches!(host.net.connect(&intent, &[]), Err(Error::NetworkNotFound { .. })));
        assert_eq!(host.namespaces(), Vec::<String>::new());
        // The rollback restores the previous connection, although its namespace was lost meanwhile.
        let before = host.net.connect(&SandboxIntent::new(id(4), "before"), &[]).unwrap();
        run("umount", &[before.namespace.to_str().unwrap()]);
        let mut wrong = SandboxIntent::new(id(4), "before");
        wrong.sysctls.insert("net.ipv4.no_such_setting".to_owned(), "1".to_owned());
        assert!(matches!(host.net.connect(&wrong, &[]), Err(Error::Sysctl { .. })));
        assert!(inside(&before.namespace, "ip", &["-br", "addr"]).contains("127.0.0.1/8"));
        host.net.disconnect(&id(4)).unwrap();
        // A connect that was killed before its first record leaves a namespace.
        host.net.connect(&SandboxIntent::new(id(3), "killed"), &[]).unwrap();
        std::fs::remove_file(host.net.paths().run_root.join(format!("net/sandboxes/{}.json", id(3)))).unwrap();
        host.net.disconnect(&id(3)).unwrap();
        assert_eq!(host.namespaces(), Vec::<String>::new());
    });
}

#[test]
fn default_bridge_avoids_subnet_used_by_host() {
    on_a_host(|| {
        let host = Machine::new();
        let _outside = Outside::new(&host, "172.17.5.1/24", "172.17.5.9/24");
        let first = host.net.connect(&container(&host, 1, "bridge"), &[]).unwrap();
        assert_eq!(first.endpoints[0].address.to_string(), "172.18.0.2/16");
    });
}

#[test]
fn container_traffic_passes_forward_drop_policy() {
    on_a_host(|| {
        let host = Machine::new();
        let outside = Outside::new(&host, "192.0.2.1/24", "192.0.2.9/24");
        run(
            "nft",
            &["add table ip filter; add chain ip filter FORWARD { type filter hook forward priority 0; policy drop; }"],
        );
        let web = connect_web(&host, "bridge", None);
        let _server = Server::start(&web.namespace, 80, "web");
        tcp_request_with_retries(None, web.endpoints[0].address.addr(), 80);
        assert_eq!(tcp_request_in(&outside.path, Ipv4Addr::new(192, 0, 2, 1), 8080).unwrap(), "web 192.0.2.9");
        let is_reported = || host.net.diagnose().unwrap().iter().any(|it| it.problem.contains("policy DROP"));
        assert!(!is_reported());
        run("nft", &["flush chain ip filter FORWARD"]);
        assert!(is_reported());
        host.net.restore_rules();
        assert!(!is_reported());
        assert_eq!(run("nft", &["list", "chain", "ip", "filter", "FORWARD"]).matches("skep:").count(), 2);
        host.net.disconnect(&id(1)).unwrap();
        assert_eq!(run("nft", &["list", "chain", "ip", "filter", "FORWARD"]).matches("skep:").count(), 0);
    });
}

#[test]
fn ipv6_container_traffic_passes_forward_drop_policy() {
    on_a_host(|| {
        let host = Machine::new();
        let outside = Outside::new(&host, "192.0.2.1/24", "192.0.2.9/24");
        run("ip", &["addr", "add", "2001:db8::1/64", "dev", "up0", "nodad"]);
        inside(&outside.path, "ip", &["addr", "add", "2001:db8::9/64", "dev", "eth0", "nodad"]);
        let chain = "add chain ip6 filter FORWARD { type filter hook forward priority 0; policy drop; }";
        run("nft", &[&format!("add table ip6 filter; {chain}")]);
        let six = NetworkSpec { name: "six".to_owned(), ipv6: Some(Ipv6Pool::default()), ..NetworkSpec::default() };
        host.net.networks().create(&six).unwrap();
        let web = connect_web(&host, "six", None);
        let _server = Server::start_ipv6(&web.namespace, 80, "web");
        tcp_request_with_retries(None, web.endpoints[0].ipv6.as_ref().unwrap().address.addr(), 80);
        let host_address: Ipv6Addr = "2001:db8::1".parse().unwrap();
        assert_eq!(tcp_request_in(&outside.path, host_address, 8080).unwrap(), "web 2001:db8::9");
        let tagged = || run("nft", &["list", "chain", "ip6", "filter", "FORWARD"]).matches("skep:").count();
        assert_eq!(tagged(), 2);
        host.net.disconnect(&id(1)).unwrap();
        assert_eq!(tagged(), 0);
    });
}

#[test]
fn creating_docker_gwbridge_or_skep_gwbridge_yields_the_same_network() {
    on_a_host(|| {
        for name in ["docker_gwbridge", "skep_gwbridge"] {
            let host = Machine::new();
            let networks = host.net.networks();
            let subnet = Some("10.77.0.0/24".parse().unwrap());
            let created =
                networks.create(&NetworkSpec { name: name.to_owned(), subnet, ..NetworkSpec::default() }).unwrap();
            assert_eq!((created.name.as_str(), created.bridge.as_deref()), ("skep_gwbridge", Some("skep_gwbridge")));
            assert_eq!(created.subnet, subnet);
            assert!(!created.icc, "containers of different overlays do not meet there");
            for alias in ["docker_gwbridge", "skep_gwbridge"] {
                assert_eq!(networks.get(alias).unwrap(), created);
                let duplicate = NetworkSpec { name: alias.to_owned(), ..NetworkSpec::default() };
                assert!(matches!(networks.create(&duplicate), Err(Error::NetworkNameTaken { .. })));
            }
        }
    });
}

#[test]
fn diagnose_reports_foreign_chains_that_block_forwarding() {
    on_a_host(|| {
        let host = Machine::new();
        let outside = Outside::new(&host, "192.0.2.1/24", "192.0.2.9/24");
        let web = connect_web(&host, "bridge", None);
        let _server = Server::start(&web.namespace, 80, "web");
        tcp_request_with_retries(None, web.endpoints[0].address.addr(), 80);
        let problems = || -> Vec<String> {
            let found = host.net.diagnose().unwrap().into_iter().map(|finding| finding.problem);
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
        assert!(tcp_request_in(&outside.path, Ipv4Addr::new(192, 0, 2, 1), 8080).is_err(), "which is why it is told");
        // Apply the suggested remedy.
        run(
            "nft",
            &["add rule inet strict guard iifname skep0 accept; add rule inet strict guard oifname skep0 accept"],
        );
        assert_eq!(tcp_request_in(&outside.path, Ipv4Addr::new(192, 0, 2, 1), 8080).unwrap(), "web 192.0.2.9");
        assert_eq!(problems(), Vec::<String>::new(), "the remedy ends the finding");
        run("nft", &["delete table inet strict"]);
        chain("inet polite", "accept");
        run("nft", &["add rule inet polite guard tcp dport 22 reject"]);
        assert_eq!(problems(), Vec::<String>::new(), "one port is not everything");
        run("nft", &["add rule inet polite guard counter reject with icmpx type admin-prohibited"]);
        assert!(problems()[0].contains("chain guard of table inet polite drops, by its last rule"), "{:?}", problems());
        run("nft", &["delete table inet polite"]);

        // The FORWARD chain of iptables services ends in a REJECT. The bridges are allowed through, as with a DROP policy.
        let hook = "{ type filter hook forward priority 0; policy accept; }";
        run("nft", &[&format!("add table ip filter; add chain ip filter FORWARD {hook}")]);
        run("nft", &["add rule ip filter FORWARD counter reject with icmp type host-prohibited"]);
        assert!(problems()[0].contains("ends with a rule that lets nothing through"), "{:?}", problems());
        host.net.connect(&container(&host, 2, "bridge"), &[]).unwrap();
        assert_eq!(tcp_request_in(&outside.path, Ipv4Addr::new(192, 0, 2, 1), 8080).unwrap(), "web 192.0.2.9");
    });
}

#[test]
fn connecting_a_container_repairs_externally_deleted_nftables_rules_and_interfaces() {
    on_a_host(|| {
        let host = Machine::new();
        let web = connect_web(&host, "bridge", None);
        let _server = Server::start(&web.namespace, 80, "web");
        tcp_request_with_retries(None, Ipv4Addr::LOCALHOST, 8080);
        run("nft", &["flush", "ruleset"]);
        inside(&web.namespace, "ip", &["link", "del", "eth0"]);
        run("ip", &["link", "del", "skep0"]);
        assert!(tcp_request(Ipv4Addr::LOCALHOST, 8080).is_err());
        host.net.connect(&container(&host, 2, "bridge"), &[]).unwrap();
        assert!(tcp_request_with_retries(None, Ipv4Addr::LOCALHOST, 8080).starts_with("web "));
        run("ip", &["link", "del", "skep0"]);
        host.net.connect(&container(&host, 3, "bridge"), &[]).unwrap();
        assert!(tcp_request_with_retries(None, Ipv4Addr::LOCALHOST, 8080).starts_with("web "));
    });
}

#[test]
fn container_mtu_follows_smaller_default_route_mtu() {
    on_a_host(|| {
        let host = Machine::new();
        let _outside = Outside::new(&host, "192.0.2.1/24", "192.0.2.9/24");
        run("ip", &["link", "set", "up0", "mtu", "1400"]);
        run("ip", &["route", "add", "default", "via", "192.0.2.9"]);
        let narrow = host.net.connect(&container(&host, 1, "bridge"), &[]).unwrap();
        assert_eq!(narrow.endpoints[0].mtu, 1400);
        for link in [run("ip", &["link", "show", "skep0"]), inside(&narrow.namespace, "ip", &["link", "show", "eth0"])]
        {
            assert!(link.contains("mtu 1400"), "{link}");
        }
        // As in Docker, the MTU is at most 1500 unless a larger one is requested.
        run("ip", &["link", "set", "up0", "mtu", "9000"]);
        assert_eq!(host.net.connect(&container(&host, 2, "bridge"), &[]).unwrap().endpoints[0].mtu, 1500);
        assert_eq!(host.net.connect(&container(&host, 1, "bridge"), &[]).unwrap(), narrow);
        assert!(run("ip", &["link", "show", "skep0"]).contains("mtu 1400"));
    });
}

#[test]
fn restore_rules_reinstalls_flushed_ruleset() {
    on_a_host(|| {
        let host = Machine::new();
        let outside = Outside::new(&host, "192.0.2.1/24", "192.0.2.9/24");
        let web = connect_web(&host, "bridge", None);
        let _server = Server::start(&web.namespace, 80, "web");
        tcp_request_with_retries(None, Ipv4Addr::LOCALHOST, 8080);
        run("nft", &["flush ruleset"]);
        assert!(tcp_request(Ipv4Addr::LOCALHOST, 8080).is_err());
        // No rules are installed in a namespace that lacks the containers' bridges.
        in_namespace(&outside.path, || host.net.restore_rules()).unwrap();
        assert_eq!(inside(&outside.path, "nft", &["list", "tables"]), "");
        host.net.restore_rules();
        assert!(tcp_request(Ipv4Addr::LOCALHOST, 8080).unwrap().starts_with("web "));
        host.net.disconnect(&id(1)).unwrap();
        host.net.restore_rules();
        assert_eq!(run("nft", &["list", "tables"]), "");
    });
}

/// Starting the first container must not make a host with two links a router between them.
#[test]
fn host_forwards_only_container_traffic() {
    on_a_host(|| {
        std::fs::write("/proc/sys/net/ipv4/ip_forward", "0").unwrap();
        let host = Machine::new();
        let outside = Outside::new(&host, "192.0.2.1/24", "192.0.2.9/24");
        let other = host.directory.path().join("other");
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
        let web = host.net.connect(&container(&host, 1, "bridge"), &[]).unwrap();
        let other_address = Ipv4Addr::new(198, 51, 100, 9);
        assert_eq!(tcp_request_with_retries(Some(&web.namespace), other_address, 80), "other 198.51.100.1");
        assert!(tcp_request_in(&outside.path, other_address, 80).is_err());
        // The host routes between its links if the operator wants that.
        std::fs::remove_file(host.directory.path().join("run/net/forwarding")).unwrap();
        host.net.diagnose_and_repair(true).unwrap();
        assert_eq!(tcp_request_with_retries(Some(&outside.path), other_address, 80), "other 192.0.2.9");
    });
}
