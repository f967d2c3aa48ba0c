//! Tests of coexistence with other firewalls: those that are not a separate nftables chain and must be configured, by
//! skep or by the administrator, and those that flush all rules.

use std::io::{Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::mpsc::{Receiver, Sender, channel};

use crate::common::udp::{echoes, sender, socket_in, soon_echoes};
use crate::common::{self, Machine, Outside, container, on_a_host, published, run};
use nix::mount::{MsFlags, mount};
use skep_net::{NetworkSpec, PortMapping, PortProtocol, in_namespace};

/// Stands for firewalld on the machine's bus: says yes to everything, and tells what it was asked for.
fn start_bus() -> Receiver<String> {
    mount(Some("tmpfs"), "/run", Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();
    std::fs::create_dir("/run/dbus").unwrap();
    let listener = UnixListener::bind("/run/dbus/system_bus_socket").unwrap();
    let (asked, calls) = channel();
    std::thread::spawn(move || listener.incoming().for_each(|stream| answer(stream.unwrap(), &asked)));
    calls
}

fn answer(mut stream: UnixStream, asked: &Sender<String>) {
    pass_line(&mut stream);
    stream.write_all(b"OK 1234\r\n").unwrap();
    pass_line(&mut stream);
    let mut head = [0; 16];
    while stream.read_exact(&mut head).is_ok() {
        let number = |at: usize| u32::from_le_bytes(head[at..at + 4].try_into().unwrap()) as usize;
        let mut call = vec![0; number(12).next_multiple_of(8) + number(4)];
        stream.read_exact(&mut call).unwrap();
        asked.send(String::from_utf8_lossy(&call).into_owned()).unwrap();
        // A return with neither fields nor a body.
        stream.write_all(&[b'l', 2, 0, 1, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0]).unwrap();
    }
}

fn pass_line(stream: &mut UnixStream) {
    let mut octet = [0];
    while octet != *b"\n" {
        stream.read_exact(&mut octet).unwrap();
    }
}

#[test]
fn firewalld_is_asked_to_let_containers_through() {
    on_a_host(|| {
        let calls = start_bus();
        let machine = Machine::new();
        let connect = |number| drop(machine.net.connect(&container(&machine, number, "bridge")).unwrap());
        connect(1);
        assert_eq!(calls.try_iter().count(), 0, "it is not there");
        run("nft", &["add table inet firewalld; add chain inet firewalld zones"]);
        let is_told = || machine.net.diagnose().unwrap().iter().any(|it| it.problem.contains("skep0 in no zone"));
        assert!(is_told());
        connect(2);
        let asked: Vec<String> = calls.try_iter().collect();
        assert_eq!(asked.len(), 2, "{asked:?}");
        assert!(["addInterface", "trusted", "skep0"].iter().all(|word| asked[1].contains(word)), "{asked:?}");
        run("nft", &["add rule inet firewalld zones iifname skep0 accept"]);
        connect(3);
        assert_eq!(calls.try_iter().count(), 0, "it knows the bridge");
        assert!(!is_told());
        machine.net.create_network(&NetworkSpec { name: "app".into(), ..NetworkSpec::default() }).unwrap();
        let bridge = machine.net.remove_network("app").unwrap().bridge.unwrap();
        let asked = calls.try_iter().last().unwrap();
        assert!(asked.contains("removeInterface") && asked.contains(&bridge), "{asked}");
    });
}

#[test]
fn ufw_closes_the_machine_and_lets_containers_through() {
    on_a_host(|| {
        let machine = Machine::new();
        let program = std::env::current_exe().unwrap();
        let unpacked = program.ancestors().map(|target| target.join("clients/ufw")).find(|path| path.is_dir());
        // It notes in its files that it is enabled.
        let own = machine.directory.path().join("ufw").display().to_string();
        run("cp", &["-a", unpacked.expect("`make deps` unpacks Debian's ufw").to_str().unwrap(), &own]);
        let ufw = r#"PYTHONPATH="$0/usr/lib/python3/dist-packages" "$0/usr/sbin/ufw" --rootdir="$0" --datadir="$0" $1"#;
        mount(Some("tmpfs"), "/run", Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();
        let outside = Outside::new(&machine, "192.0.2.1/24", "192.0.2.9/24");
        let web = common::connect_web(&machine, "bridge", None).namespace;
        let _servers = [common::Server::start(&web, 80, "web"), common::Server::start(&outside.path, 80, "far")];
        // Two of them: ufw lets through who has been answered before.
        let [early, asker] = [(); 2].map(|()| in_namespace(&outside.path, || sender([192_u8, 0, 2, 1], 99)).unwrap());
        let of_machine = common::udp::socket(99);
        assert!(soon_echoes(&early, &of_machine));
        for words in ["--force enable", "reload"] {
            run("sh", &["-c", ufw, &own, words]);
            machine.restore_rules();
            assert_eq!(common::ask_patiently(Some(&outside.path), [192_u8, 0, 2, 1], 8080), "web 192.0.2.9");
            assert_eq!(common::ask_patiently(Some(&web), [192_u8, 0, 2, 9], 80), "far 192.0.2.1");
            assert!(!echoes(&asker, &of_machine), "{words:?}");
        }
    });
}

#[test]
fn what_iptables_legacy_keeps_back_is_told() {
    on_a_host(|| {
        let machine = Machine::new();
        let legacy = |words: &str| run("iptables-legacy", &words.split(' ').collect::<Vec<_>>());
        let remedy = "iptables-legacy -P FORWARD ACCEPT";
        let is_told = || machine.net.diagnose().unwrap().iter().any(|finding| finding.remedy == remedy);
        assert!(machine.net.take_legacy_firewall_warning().is_none() && !is_told());
        legacy("-A FORWARD -p tcp --dport 22 -j DROP");
        assert!(machine.net.take_legacy_firewall_warning().is_none() && !is_told(), "one port is not everything");
        legacy("-P FORWARD DROP");
        assert!(machine.net.take_legacy_firewall_warning().unwrap().contains(remedy) && is_told());
        assert!(machine.net.take_legacy_firewall_warning().is_none(), "once is enough");
        legacy("-I FORWARD -i skep0 -j ACCEPT");
        assert!(!is_told(), "its owner knows");
        legacy("-F FORWARD");
        legacy("-P FORWARD ACCEPT");
        assert!(!is_told());
    });
}

#[test]
fn who_began_to_send_over_udp_during_a_reload_is_translated_afterwards() {
    let restorers: [fn(&Machine); 3] = [
        Machine::restore_rules,
        |machine| drop(machine.net.connect(&container(machine, 3, "bridge")).unwrap()),
        |machine| machine.net.disconnect(&common::id(2)).unwrap(),
    ];
    for restore in restorers {
        on_a_host(move || {
            let machine = Machine::new();
            let outside = Outside::new(&machine, "192.0.2.1/24", "192.0.2.9/24");
            let mut intent = container(&machine, 1, "bridge");
            intent.ports.push(PortMapping { protocol: PortProtocol::Udp, ..published(None, Some(9999), 99) });
            let own = machine.net.connect(&intent).unwrap().namespace;
            machine.net.connect(&container(&machine, 2, "bridge")).unwrap();
            let stateful = "chain input { type filter hook input priority 0; ct state established accept; }";
            run("nft", &[&format!("flush ruleset; table inet filter {{ {stateful}; }}")]);
            let sending = |from, to: [u8; 4], port| in_namespace(from, || sender(to, port)).unwrap();
            let ways = [
                (sending(&outside.path, [192, 0, 2, 1], 9999), socket_in(&own, 99)),
                (sending(&own, [192, 0, 2, 9], 99), socket_in(&outside.path, 99)),
            ];
            assert_eq!(ways.each_ref().map(|(sender, server)| echoes(sender, server)), [false; 2]);
            restore(&machine);
            assert_eq!(ways.each_ref().map(|(sender, server)| soon_echoes(sender, server)), [true; 2]);
        });
    }
}

#[test]
fn single_rules_links_and_addresses_come_back_with_the_next_command() {
    on_a_host(|| {
        let machine = Machine::new();
        let web = common::connect_web(&machine, "bridge", None);
        let _server = common::Server::start(&web.namespace, 80, "web");
        let whole = machine.net.diagnose_and_repair(false).unwrap();
        let links = run("ip", &["-br", "link", "show", "master", "skep0"]);
        let port = links.split('@').next().unwrap();
        for damage in [
            "nft flush map ip skep ports",
            "nft insert rule ip skep forward drop",
            "ip address flush dev skep0",
            "ip link del skep0",
            &format!("ip link set {port} down"),
            &format!("ip link del {port}"),
        ] {
            run("sh", &["-c", damage]);
            assert_ne!(machine.net.diagnose_and_repair(false).unwrap(), whole, "{damage}");
            machine.restore_rules();
            common::ask_patiently(None, [127_u8, 0, 0, 1], 8080);
            assert_eq!(machine.net.diagnose_and_repair(false).unwrap(), whole, "{damage}");
        }
        // Whoever looks takes the lock, and so makes its file.
        let lock = machine.net.paths().run_root.join("net/.lock");
        let looks = || {
            std::fs::remove_file(&lock).ok();
            machine.net.restore_rules();
            lock.exists()
        };
        machine.net.connect(&container(&machine, 2, "bridge")).unwrap();
        assert!(!looks());
        machine.net.disconnect(&common::id(2)).unwrap();
        assert!(!looks());
        run("nft", &["add table ip others"]);
        assert_eq!([looks(), looks()], [true, false]);
    });
}

#[test]
fn what_a_container_does_to_its_own_link_is_no_damage() {
    on_a_host(|| {
        let machine = Machine::new();
        let web = common::connect_web(&machine, "bridge", None);
        let inside = |line: &str| in_namespace(&web.namespace, || run("sh", &["-c", line])).unwrap();
        for change in ["ip link set eth0 down mtu 1300", "ip link set eth0 name wan"] {
            inside(change);
            machine.net.repair_if_damaged().unwrap();
            assert!(inside("ip link").contains("mtu 1300"), "{change}");
        }
    });
}

#[test]
fn after_its_last_container_a_machine_forwards_as_it_did_before() {
    on_a_host(|| {
        let machine = Machine::new();
        let read = |name: &str| std::fs::read_to_string(format!("/proc/sys/net/ipv4/{name}")).unwrap();
        for (number, before, of_new) in [(1, "0\n", "0\n"), (2, "0\n", "1\n"), (3, "1\n", "1\n")] {
            std::fs::write("/proc/sys/net/ipv4/ip_forward", before).unwrap();
            std::fs::write("/proc/sys/net/ipv4/conf/default/forwarding", of_new).unwrap();
            std::fs::write("/proc/sys/net/ipv4/conf/lo/forwarding", "1").unwrap();
            run("sh", &["-ec", "ip link add old type bridge; echo 0 >/proc/sys/net/ipv4/conf/old/forwarding"]);
            machine.net.connect(&container(&machine, number, "bridge")).unwrap();
            assert_eq!(read("ip_forward"), "1\n");
            run("sh", &["-ec", "ip link add new type bridge; ip link set old name renamed"]);
            machine.net.disconnect(&common::id(number)).unwrap();
            assert_eq!(["ip_forward", "conf/all/accept_redirects"].map(read), [before, "0\n"]);
            assert_eq!(["conf/default/forwarding", "conf/lo/forwarding"].map(read), [of_new, "1\n"]);
            assert_eq!(["conf/new/forwarding", "conf/renamed/forwarding"].map(read), [of_new, "0\n"]);
            run("sh", &["-ec", "ip link del new; ip link del renamed"]);
            assert!(machine.net.diagnose().unwrap().iter().all(|finding| !finding.problem.contains("ip_forward")));
        }
    });
}

#[test]
fn a_port_that_is_published_takes_no_answer_from_who_has_asked_there_elsewhere() {
    on_a_host(|| {
        let machine = Machine::new();
        let outside = Outside::new(&machine, "192.0.2.1/24", "192.0.2.9/24");
        let own = machine.net.connect(&container(&machine, 1, "bridge")).unwrap().namespace;
        let asker = in_namespace(&own, || sender([192_u8, 0, 2, 9], 53)).unwrap();
        let server = socket_in(&outside.path, 53);
        assert!(soon_echoes(&asker, &server));
        for socket in [&asker, &server] {
            socket.set_read_timeout(Some(std::time::Duration::from_secs(30))).unwrap();
        }
        asker.send(b"?").unwrap();
        let (_, from) = server.recv_from(&mut [0]).unwrap();
        let mut intent = container(&machine, 2, "bridge");
        intent.ports.push(PortMapping { protocol: PortProtocol::Udp, ..published(None, Some(53), 53) });
        machine.net.connect(&intent).unwrap();
        server.send_to(b"!", from).unwrap();
        assert_eq!(asker.recv(&mut [0]).unwrap(), 1);
    });
}
