//! Anti-spoofing tests: what a container with full control of its own network stack can do to others on a bridge.

use std::net::{IpAddr, Ipv4Addr};

use crate::common::{
    self, Listener, Machine, Server, endpoint_on, id, inside, on_a_host, send, tcp_request_in, tcp_request_with_retries,
};
use skep_net::{Ipv6Pool, NetworkSpec, Sandbox, SandboxIntent};

fn connect(host: &Machine, number: u32, networks: &[&str]) -> Sandbox {
    let mut intent = SandboxIntent::new(id(number), format!("c{number}"));
    intent.endpoints.extend(networks.iter().map(|network| endpoint_on(host, network)));
    host.net.connect(&intent, &[]).unwrap()
}

fn addresses(sandbox: &Sandbox) -> [IpAddr; 2] {
    let endpoint = &sandbox.endpoints[0];
    [endpoint.address.addr().into(), endpoint.ipv6.as_ref().unwrap().address.addr().into()]
}

fn hold(sandbox: &Sandbox, address: IpAddr) {
    let mut args = vec!["addr".to_owned(), "add".to_owned(), address.to_string()];
    args.extend(["dev", "eth0"].map(str::to_owned));
    args.extend(address.is_ipv6().then(|| "nodad".to_owned()));
    inside(&sandbox.namespace, "ip", &args.iter().map(String::as_str).collect::<Vec<_>>());
}

fn let_go(sandbox: &Sandbox, address: IpAddr) {
    let length = if address.is_ipv4() { 32 } else { 128 };
    inside(&sandbox.namespace, "ip", &["addr", "del", &format!("{address}/{length}"), "dev", "eth0"]);
}

fn neighbour(sandbox: &Sandbox, address: IpAddr) -> String {
    inside(&sandbox.namespace, "ip", &["neigh", "show", &address.to_string()])
}

#[test]
fn container_cannot_spoof_ip_or_mac_of_another_on_bridge() {
    on_a_host(|| {
        let host = Machine::new();
        let spec = NetworkSpec { name: "six".to_owned(), ipv6: Some(Ipv6Pool::default()), ..NetworkSpec::default() };
        let network = host.net.networks().create(&spec).unwrap();
        let [victim, thief, client] = [1, 2, 3].map(|number| connect(&host, number, &["six"]));
        let _servers =
            [(&victim, "victim"), (&thief, "thief")].map(|(it, name)| Server::start_ipv6(&it.namespace, 80, name));
        let listener = Listener::start(&client.namespace);
        let gateway = [network.gateway.unwrap().into(), network.ipv6.unwrap().gateway.unwrap().into()];
        for (index, address) in addresses(&victim).into_iter().chain(gateway).enumerate() {
            let (assigned, target) = (addresses(&thief)[index % 2], addresses(&client)[index % 2]);
            let is_victims = index < 2;
            if is_victims {
                assert!(tcp_request_with_retries(Some(&client.namespace), address, 80).starts_with("victim "));
            }
            send(&thief.namespace, assigned, target, "hello");
            assert_eq!(listener.receive_text(), "hello");
            // Spoof the source address of packets, while the target's MAC address is cached.
            hold(&thief, address);
            send(&thief.namespace, address, target, "stolen");
            send(&thief.namespace, assigned, target, "own");
            assert_eq!(listener.receive_text(), "own", "{address}");
            // Spoof the sender of a neighbour request, which would update the target's cache.
            let entry = neighbour(&thief, target);
            let mac = entry.split(' ').skip_while(|field| *field != "lladdr").nth(1).unwrap();
            inside(&thief.namespace, "ip", &["neigh", "flush", "dev", "eth0"]);
            send(&thief.namespace, address, target, "stolen");
            inside(&thief.namespace, "ip", &["neigh", "replace", &target.to_string(), "lladdr", mac, "dev", "eth0"]);
            send(&thief.namespace, assigned, target, "own");
            assert_eq!(listener.receive_text(), "own", "{address}");
            let entry = neighbour(&client, address);
            assert!(!entry.contains(&thief.endpoints[0].mac.to_string()), "{entry}");
            // Spoof the reply to a neighbour request.
            for _ in 0..if is_victims { 5 } else { 0 } {
                inside(&client.namespace, "ip", &["neigh", "flush", "dev", "eth0"]);
                assert!(tcp_request_in(&client.namespace, address, 80).unwrap().starts_with("victim "));
            }
            let_go(&thief, address);
        }
        // Spoof the MAC address, by which the bridge forwards.
        let [address, _] = addresses(&victim);
        let mac = victim.endpoints[0].mac.to_string();
        inside(&thief.namespace, "ip", &["link", "set", "eth0", "address", &mac]);
        send(&thief.namespace, Ipv4Addr::UNSPECIFIED, addresses(&client)[0], "stolen");
        assert!(tcp_request_in(&client.namespace, address, 80).unwrap().starts_with("victim "));
        for number in 1..=3 {
            host.net.disconnect(&id(number)).unwrap();
        }
        assert_eq!(common::run("nft", &["list", "tables"]), "");
    });
}

fn send_frame(sandbox: &Sandbox, frame: &[u8]) {
    let open = "import socket; s = socket.socket(socket.AF_PACKET, socket.SOCK_RAW); s.bind(('eth0', 0))";
    inside(&sandbox.namespace, "python3", &["-c", &format!("{open}; s.send(bytes({frame:?}))")]);
}

#[test]
fn host_receives_no_spoofed_frames_from_container() {
    on_a_host(|| {
        let host = Machine::new();
        let thief = connect(&host, 1, &["bridge"]);
        let (endpoint, gateway) = (&thief.endpoints[0], thief.endpoints[0].gateway.unwrap());
        common::run("sysctl", &["-w", "net.ipv4.conf.all.rp_filter=0", "net.ipv4.conf.skep0.rp_filter=0"]);
        let listener = std::net::UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 7)).unwrap();
        let send_datagram = |to: [u8; 6], source: Ipv4Addr, payload: u8| {
            let mut header =
                [&[0x45, 0, 0, 29, 0, 0, 0, 0, 64, 17, 0, 0][..], &source.octets(), &gateway.octets()].concat();
            let sum: u32 = header.chunks(2).map(|pair| u32::from(pair[0]) << 8 | u32::from(pair[1])).sum();
            header[10..12].copy_from_slice(&(!u16::try_from(sum % 0xffff).unwrap()).to_be_bytes());
            send_frame(
                &thief,
                &[&to[..], &endpoint.mac.0, &[8, 0], &header, &[0, 7, 0, 7, 0, 9, 0, 0, payload]].concat(),
            );
        };
        let link_info = common::run("ip", &["-brief", "link", "show", "skep0"]);
        let bridge = link_info.split_whitespace().nth(2).unwrap().parse::<skep_net::MacAddress>().unwrap().0;
        send_datagram(bridge, Ipv4Addr::new(127, 0, 0, 2), 1);
        send_datagram([0x01, 0x80, 0xc2, 0, 0, 0x0e], endpoint.address.addr(), 2);
        send_datagram(bridge, endpoint.address.addr(), 3);
        let mut received = [0];
        listener.set_read_timeout(Some(skep_test_support::slow(std::time::Duration::from_secs(30)))).unwrap();
        listener.recv(&mut received).unwrap();
        assert_eq!(received, [3]);
        // With a link-local address, the host would accept router advertisements from any container.
        assert_eq!(common::run("ip", &["-6", "address", "show", "scope", "link"]), "");
        host.net.disconnect(&id(1)).unwrap();
    });
}

#[test]
fn vlan_tags_do_not_bypass_arp_antispoofing() {
    on_a_host(|| {
        let host = Machine::new();
        let [victim, thief] = [1, 2].map(|number| connect(&host, number, &["bridge"]));
        let (endpoint, target) = (&thief.endpoints[0], victim.endpoints[0].address.addr());
        // An ARP request for the victim's address also announces the sender's address to the victim.
        let claim = |tags: usize, address: Ipv4Addr| {
            let head =
                [&[0xff; 6][..], &endpoint.mac.0, &[0x81, 0, 0, 0].repeat(tags), &[8, 6, 0, 1, 8, 0, 6, 4, 0, 1]];
            let frame = [&head.concat()[..], &endpoint.mac.0, &address.octets(), &[0; 6], &target.octets()].concat();
            send_frame(&thief, &frame);
            neighbour(&victim, address.into()).contains(&endpoint.mac.to_string())
        };
        assert!((0..4).all(|tags| !claim(tags, endpoint.gateway.unwrap())));
        assert!(claim(1, endpoint.address.addr()), "what is his own he may claim");
        (1..=2).for_each(|number| host.net.disconnect(&id(number)).unwrap());
    });
}

/// Routers need this, as do containers that share a virtual address.
#[test]
fn antispoofing_allows_unassigned_source_addresses() {
    on_a_host(|| {
        let host = Machine::new();
        for name in ["a", "b"] {
            let spec = NetworkSpec { name: name.to_owned(), ..NetworkSpec::default() };
            host.net.networks().create(&spec).unwrap();
        }
        let router = connect(&host, 1, &["a", "b"]);
        let (client, server) = (connect(&host, 2, &["a"]), connect(&host, 3, &["b"]));
        let _server = Server::start(&server.namespace, 80, "server");
        let [client_side, server_side] = [0, 1].map(|index| router.endpoints[index].address);
        for (end, via, to) in [(&client, client_side, server_side), (&server, server_side, client_side)] {
            let (via, to) = (via.addr().to_string(), to.trunc().to_string());
            inside(&end.namespace, "ip", &["route", "add", &to, "via", &via]);
        }
        let [server_address, client_address] = [&server, &client].map(|end| end.endpoints[0].address.addr());
        assert_eq!(
            tcp_request_with_retries(Some(&client.namespace), server_address, 80),
            format!("server {client_address}")
        );
        // Send from one endpoint's address through the other endpoint.
        let listener = Listener::start(&client.namespace);
        send(&router.namespace, server_side.addr(), client_address, "around");
        assert_eq!(listener.receive_text(), "around");
        let free = Ipv4Addr::from_bits(client_side.network().to_bits() + 200);
        hold(&router, free.into());
        let _shared = Server::start(&router.namespace, 80, "shared");
        assert_eq!(tcp_request_with_retries(Some(&client.namespace), free, 80), format!("shared {client_address}"));
    });
}

/// Spoofing succeeds on such a kernel, and the diagnosis reports that.
#[test]
fn kernel_without_bridge_filtering_is_reported() {
    on_a_host(|| {
        let host = Machine::new();
        let marker = host.net.paths().run_root.join("net/unguarded");
        std::fs::write(&marker, []).unwrap();
        let [victim, thief, client] = [1, 2, 3].map(|number| connect(&host, number, &["bridge"]));
        let [victims, assigned, target] = [&victim, &thief, &client].map(|it| it.endpoints[0].address.addr());
        let listener = Listener::start(&client.namespace);
        send(&thief.namespace, assigned, target, "hello");
        assert_eq!(listener.receive_text(), "hello");
        hold(&thief, victims.into());
        send(&thief.namespace, victims, target, "stolen");
        assert_eq!(listener.receive_text(), "stolen");
        let is_reported = |repair| {
            let findings = host.net.diagnose_and_repair(repair).unwrap();
            findings.iter().any(|finding| finding.problem.contains("can spoof the addresses of others"))
        };
        assert!(is_reported(false));
        // A repair probes again, since the kernel may support the rules by now.
        assert!(!is_reported(true) && !marker.exists());
        send(&thief.namespace, victims, target, "stolen");
        send(&thief.namespace, assigned, target, "own");
        assert_eq!(listener.receive_text(), "own");
    });
}

#[test]
fn icc_isolation_covers_ipv6_and_vlan_tagged_frames() {
    let cases = [("0", false), ("1", false), ("1", true)];
    for ((filters, icc), has_ipv6) in cases.into_iter().flat_map(|case| [(case, false), (case, true)]) {
        on_a_host(move || {
            common::filter_bridged(filters);
            let host = Machine::new();
            let ipv6 = has_ipv6.then(Ipv6Pool::default);
            let mut spec = NetworkSpec { name: "app".to_owned(), ipv6, ..NetworkSpec::default() };
            spec.options.insert("com.docker.network.bridge.enable_icc".to_owned(), icc.to_string());
            host.net.networks().create(&spec).unwrap();
            let [victim, thief] = [1, 2].map(|number| connect(&host, number, &["app"]));
            let (to, from) = (&victim.endpoints[0], &thief.endpoints[0]);
            let _server = Server::start_here(Ipv4Addr::UNSPECIFIED, 80, "host");
            for sandbox in [&victim, &thief] {
                tcp_request_with_retries(Some(&sandbox.namespace), from.gateway.unwrap(), 80);
            }
            let count = format!("ether saddr {} ether daddr {} counter", from.mac, to.mac);
            let chain = format!("chain in {{ type filter hook postrouting priority 0; {count}; }}");
            common::run("nft", &[&format!("table bridge probe {{ {chain}; }}")]);
            let ends =
                [from, to].map(|endpoint| endpoint.ipv6.as_ref().map_or([2; 16], |ipv6| ipv6.address.addr().octets()));
            // The packet has no payload, so that it causes no reply.
            let ipv6 = [&[0x86_u8, 0xdd, 0x60, 0, 0, 0, 0, 0, 59, 1][..], &ends.concat()].concat();
            let (tag, ipv4) = ([0x81, 0, 0, 0], [&[8, 0, 0x45][..], &[2; 32]].concat());
            for (tag, packet) in [(&[][..], &ipv6), (&tag, &ipv6), (&tag, &ipv4)] {
                send_frame(&thief, &[&to.mac.0[..], &from.mac.0, tag, packet].concat());
            }
            let passed = common::run("nft", &["list table bridge probe"]);
            let expected = if icc { "packets 3 " } else { "packets 0 " };
            assert!(passed.contains(expected), "{filters}, {has_ipv6}: {passed}");
        });
    }
}
