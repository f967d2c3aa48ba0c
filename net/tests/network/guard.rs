//! Anti-spoofing tests: what a container with full control of its own network stack can do to others on a bridge.

use std::net::{IpAddr, Ipv4Addr};

use crate::common::{self, Listener, Machine, Server, ask_in, ask_patiently, id, inside, leg, on_a_host, send};
use skep_net::{Ipv6Pool, NetworkSpec, Sandbox, SandboxIntent};

fn connect(machine: &Machine, number: u32, networks: &[&str]) -> Sandbox {
    let mut intent = SandboxIntent::new(id(number), format!("c{number}"));
    intent.endpoints.extend(networks.iter().map(|network| leg(machine, network)));
    machine.net.connect(&intent).unwrap()
}

fn addresses(sandbox: &Sandbox) -> [IpAddr; 2] {
    let leg = &sandbox.endpoints[0];
    [leg.address.addr().into(), leg.ipv6.as_ref().unwrap().address.addr().into()]
}

fn hold(sandbox: &Sandbox, address: IpAddr) {
    let mut words = vec!["addr".to_owned(), "add".to_owned(), address.to_string()];
    words.extend(["dev", "eth0"].map(str::to_owned));
    words.extend(address.is_ipv6().then(|| "nodad".to_owned()));
    inside(&sandbox.namespace, "ip", &words.iter().map(String::as_str).collect::<Vec<_>>());
}

fn let_go(sandbox: &Sandbox, address: IpAddr) {
    let length = if address.is_ipv4() { 32 } else { 128 };
    inside(&sandbox.namespace, "ip", &["addr", "del", &format!("{address}/{length}"), "dev", "eth0"]);
}

fn neighbour(sandbox: &Sandbox, address: IpAddr) -> String {
    inside(&sandbox.namespace, "ip", &["neigh", "show", &address.to_string()])
}

#[test]
fn nobody_takes_what_another_has_on_a_bridge() {
    on_a_host(|| {
        let machine = Machine::new();
        let spec = NetworkSpec { name: "six".to_owned(), ipv6: Some(Ipv6Pool::default()), ..NetworkSpec::default() };
        let network = machine.net.networks().create(&spec).unwrap();
        let [victim, thief, client] = [1, 2, 3].map(|number| connect(&machine, number, &["six"]));
        let _servers =
            [(&victim, "victim"), (&thief, "thief")].map(|(it, name)| Server::start_ipv6(&it.namespace, 80, name));
        let listener = Listener::start(&client.namespace);
        let gateway = [network.gateway.unwrap().into(), network.ipv6.unwrap().gateway.unwrap().into()];
        for (index, address) in addresses(&victim).into_iter().chain(gateway).enumerate() {
            let (own, target) = (addresses(&thief)[index % 2], addresses(&client)[index % 2]);
            let is_victims = index < 2;
            if is_victims {
                assert!(ask_patiently(Some(&client.namespace), address, 80).starts_with("victim "));
            }
            send(&thief.namespace, own, target, "hello");
            assert_eq!(listener.hear(), "hello");
            // As the source of packets, while the way is known.
            hold(&thief, address);
            send(&thief.namespace, address, target, "stolen");
            send(&thief.namespace, own, target, "own");
            assert_eq!(listener.hear(), "own", "{address}");
            // As the one who asks for the way, which tells others his own.
            let known = neighbour(&thief, target);
            let mac = known.split(' ').skip_while(|word| *word != "lladdr").nth(1).unwrap();
            inside(&thief.namespace, "ip", &["neigh", "flush", "dev", "eth0"]);
            send(&thief.namespace, address, target, "stolen");
            inside(&thief.namespace, "ip", &["neigh", "replace", &target.to_string(), "lladdr", mac, "dev", "eth0"]);
            send(&thief.namespace, own, target, "own");
            assert_eq!(listener.hear(), "own", "{address}");
            let known = neighbour(&client, address);
            assert!(!known.contains(&thief.endpoints[0].mac.to_string()), "{known}");
            // As the one who answers.
            for _ in 0..if is_victims { 5 } else { 0 } {
                inside(&client.namespace, "ip", &["neigh", "flush", "dev", "eth0"]);
                assert!(ask_in(&client.namespace, address, 80).unwrap().starts_with("victim "));
            }
            let_go(&thief, address);
        }
        // The bridge goes by MAC addresses.
        let [address, _] = addresses(&victim);
        let mac = victim.endpoints[0].mac.to_string();
        inside(&thief.namespace, "ip", &["link", "set", "eth0", "address", &mac]);
        send(&thief.namespace, Ipv4Addr::UNSPECIFIED, addresses(&client)[0], "stolen");
        assert!(ask_in(&client.namespace, address, 80).unwrap().starts_with("victim "));
        for number in 1..=3 {
            machine.net.disconnect(&id(number)).unwrap();
        }
        assert_eq!(common::run("nft", &["list", "tables"]), "");
    });
}

fn send_frame(sandbox: &Sandbox, frame: &[u8]) {
    let open = "import socket; s = socket.socket(socket.AF_PACKET, socket.SOCK_RAW); s.bind(('eth0', 0))";
    inside(&sandbox.namespace, "python3", &["-c", &format!("{open}; s.send(bytes({frame:?}))")]);
}

#[test]
fn the_host_hears_a_container_as_what_it_is_only() {
    on_a_host(|| {
        let machine = Machine::new();
        let thief = connect(&machine, 1, &["bridge"]);
        let (own, gateway) = (&thief.endpoints[0], thief.endpoints[0].gateway.unwrap());
        common::run("sysctl", &["-w", "net.ipv4.conf.all.rp_filter=0", "net.ipv4.conf.skep0.rp_filter=0"]);
        let listener = std::net::UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 7)).unwrap();
        let say = |to: [u8; 6], source: Ipv4Addr, word: u8| {
            let mut header =
                [&[0x45, 0, 0, 29, 0, 0, 0, 0, 64, 17, 0, 0][..], &source.octets(), &gateway.octets()].concat();
            let sum: u32 = header.chunks(2).map(|pair| u32::from(pair[0]) << 8 | u32::from(pair[1])).sum();
            header[10..12].copy_from_slice(&(!u16::try_from(sum % 0xffff).unwrap()).to_be_bytes());
            send_frame(&thief, &[&to[..], &own.mac.0, &[8, 0], &header, &[0, 7, 0, 7, 0, 9, 0, 0, word]].concat());
        };
        let shown = common::run("ip", &["-brief", "link", "show", "skep0"]);
        let bridge = shown.split_whitespace().nth(2).unwrap().parse::<skep_net::MacAddress>().unwrap().0;
        say(bridge, Ipv4Addr::new(127, 0, 0, 2), 1);
        say([0x01, 0x80, 0xc2, 0, 0, 0x0e], own.address.addr(), 2);
        say(bridge, own.address.addr(), 3);
        let mut heard = [0];
        listener.set_read_timeout(Some(std::time::Duration::from_secs(30))).unwrap();
        listener.recv(&mut heard).unwrap();
        assert_eq!(heard, [3]);
        // With it, the host would take whoever says so for its router.
        assert_eq!(common::run("ip", &["-6", "address", "show", "scope", "link"]), "");
        machine.net.disconnect(&id(1)).unwrap();
    });
}

#[test]
fn tags_hide_no_claim() {
    on_a_host(|| {
        let machine = Machine::new();
        let [victim, thief] = [1, 2].map(|number| connect(&machine, number, &["bridge"]));
        let (own, target) = (&thief.endpoints[0], victim.endpoints[0].address.addr());
        // Who asks for the victim's address by ARP tells him his own.
        let claim = |tags: usize, address: Ipv4Addr| {
            let head = [&[0xff; 6][..], &own.mac.0, &[0x81, 0, 0, 0].repeat(tags), &[8, 6, 0, 1, 8, 0, 6, 4, 0, 1]];
            let frame = [&head.concat()[..], &own.mac.0, &address.octets(), &[0; 6], &target.octets()].concat();
            send_frame(&thief, &frame);
            neighbour(&victim, address.into()).contains(&own.mac.to_string())
        };
        assert!((0..4).all(|tags| !claim(tags, own.gateway.unwrap())));
        assert!(claim(1, own.address.addr()), "what is his own he may claim");
        (1..=2).for_each(|number| machine.net.disconnect(&id(number)).unwrap());
    });
}

/// As a router does, or who holds an address together with others.
#[test]
fn addresses_that_are_nobodys_can_be_used() {
    on_a_host(|| {
        let machine = Machine::new();
        for name in ["a", "b"] {
            let spec = NetworkSpec { name: name.to_owned(), ..NetworkSpec::default() };
            machine.net.networks().create(&spec).unwrap();
        }
        let router = connect(&machine, 1, &["a", "b"]);
        let (client, server) = (connect(&machine, 2, &["a"]), connect(&machine, 3, &["b"]));
        let _server = Server::start(&server.namespace, 80, "server");
        let [near, far] = [0, 1].map(|leg| router.endpoints[leg].address);
        for (end, over, to) in [(&client, near, far), (&server, far, near)] {
            let (over, to) = (over.addr().to_string(), to.trunc().to_string());
            inside(&end.namespace, "ip", &["route", "add", &to, "via", &over]);
        }
        let [asked, asking] = [&server, &client].map(|end| end.endpoints[0].address.addr());
        assert_eq!(ask_patiently(Some(&client.namespace), asked, 80), format!("server {asking}"));
        // From the address of one leg over the other.
        let listener = Listener::start(&client.namespace);
        send(&router.namespace, far.addr(), asking, "around");
        assert_eq!(listener.hear(), "around");
        let free = Ipv4Addr::from_bits(near.network().to_bits() + 200);
        hold(&router, free.into());
        let _shared = Server::start(&router.namespace, 80, "shared");
        assert_eq!(ask_patiently(Some(&client.namespace), free, 80), format!("shared {asking}"));
    });
}

/// The same attack succeeds there, and people are told.
#[test]
fn a_kernel_without_rules_for_bridges_is_told_of() {
    on_a_host(|| {
        let machine = Machine::new();
        let marker = machine.net.paths().run_root.join("net/unguarded");
        std::fs::write(&marker, []).unwrap();
        let [victim, thief, client] = [1, 2, 3].map(|number| connect(&machine, number, &["bridge"]));
        let [victims, own, target] = [&victim, &thief, &client].map(|it| it.endpoints[0].address.addr());
        let listener = Listener::start(&client.namespace);
        send(&thief.namespace, own, target, "hello");
        assert_eq!(listener.hear(), "hello");
        hold(&thief, victims.into());
        send(&thief.namespace, victims, target, "stolen");
        assert_eq!(listener.hear(), "stolen");
        let told = |repair| {
            let findings = machine.net.diagnose_and_repair(repair).unwrap();
            findings.iter().any(|finding| finding.problem.contains("can spoof the addresses of others"))
        };
        assert!(told(false));
        // It may have the rules by now.
        assert!(!told(true) && !marker.exists());
        send(&thief.namespace, victims, target, "stolen");
        send(&thief.namespace, own, target, "own");
        assert_eq!(listener.hear(), "own");
    });
}

#[test]
fn who_is_kept_apart_is_so_over_ipv6_and_behind_a_tag() {
    let cases = [("0", false), ("1", false), ("1", true)];
    for ((filters, icc), has_ipv6) in cases.into_iter().flat_map(|case| [(case, false), (case, true)]) {
        on_a_host(move || {
            common::filter_bridged(filters);
            let machine = Machine::new();
            let ipv6 = has_ipv6.then(Ipv6Pool::default);
            let mut spec = NetworkSpec { name: "app".to_owned(), ipv6, ..NetworkSpec::default() };
            spec.options.insert("com.docker.network.bridge.enable_icc".to_owned(), icc.to_string());
            machine.net.networks().create(&spec).unwrap();
            let [victim, thief] = [1, 2].map(|number| connect(&machine, number, &["app"]));
            let (to, own) = (&victim.endpoints[0], &thief.endpoints[0]);
            let _server = Server::start_here(Ipv4Addr::UNSPECIFIED, 80, "host");
            for sandbox in [&victim, &thief] {
                ask_patiently(Some(&sandbox.namespace), own.gateway.unwrap(), 80);
            }
            let count = format!("ether saddr {} ether daddr {} counter", own.mac, to.mac);
            let chain = format!("chain in {{ type filter hook postrouting priority 0; {count}; }}");
            common::run("nft", &[&format!("table bridge probe {{ {chain}; }}")]);
            let ends = [own, to].map(|leg| leg.ipv6.as_ref().map_or([2; 16], |ipv6| ipv6.address.addr().octets()));
            // With nothing in it, so that nothing is answered.
            let ipv6 = [&[0x86_u8, 0xdd, 0x60, 0, 0, 0, 0, 0, 59, 1][..], &ends.concat()].concat();
            let (tag, ipv4) = ([0x81, 0, 0, 0], [&[8, 0, 0x45][..], &[2; 32]].concat());
            for (tag, packet) in [(&[][..], &ipv6), (&tag, &ipv6), (&tag, &ipv4)] {
                send_frame(&thief, &[&to.mac.0[..], &own.mac.0, tag, packet].concat());
            }
            let passed = common::run("nft", &["list table bridge probe"]);
            let expected = if icc { "packets 3 " } else { "packets 0 " };
            assert!(passed.contains(expected), "{filters}, {has_ipv6}: {passed}");
        });
    }
}
