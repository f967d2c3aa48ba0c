//! Tests of coexistence with other firewalls: those that are not a separate nftables chain and must be configured, by
//! skep or by the administrator, and those that flush all rules.

use std::io::{Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::mpsc::{Receiver, Sender, channel};

use crate::common::udp::{echoes, sender, socket_in, soon_echoes};
use crate::common::{self, Machine, Outside, container, on_a_host, published, run};
use nix::mount::{MsFlags, mount};
use skep_net::{NetworkSpec, PortMapping, PortProtocol, in_namespace};

/// A mock firewalld on the host's D-Bus: accepts every call, and reports it.
fn start_bus() -> Receiver<String> {
    mount(Some("tmpfs"), "/run", Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();
    std::fs::create_dir("/run/dbus").unwrap();
    let listener = UnixListener::bind("/run/dbus/system_bus_socket").unwrap();
    let (call_tx, calls) = channel();
    std::thread::spawn(move || listener.incoming().for_each(|stream| answer(stream.unwrap(), &call_tx)));
    calls
}

fn answer(mut stream: UnixStream, call_tx: &Sender<String>) {
    pass_line(&mut stream);
    stream.write_all(b"OK 1234\r\n").unwrap();
    pass_line(&mut stream);
    let mut head = [0; 16];
    while stream.read_exact(&mut head).is_ok() {
        let number = |at: usize| u32::from_le_bytes(head[at..at + 4].try_into().unwrap()) as usize;
        let mut call = vec![0; number(12).next_multiple_of(8) + number(4)];
        stream.read_exact(&mut call).unwrap();
        call_tx.send(String::from_utf8_lossy(&call).into_owned()).unwrap();
        // A method return with no header fields and no body.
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
fn bridge_is_added_to_firewalld_trusted_zone() {
    on_a_host(|| {
        let calls = start_bus();
        let host = Machine::new();
        let connect = |number| drop(host.net.connect(&container(&host, number, "bridge"), &[]).unwrap());
        connect(1);
        assert_eq!(calls.try_iter().count(), 0, "it is not there");
        run("nft", &["add table inet firewalld; add chain inet firewalld zones"]);
        let is_reported = || host.net.diagnose().unwrap().iter().any(|it| it.problem.contains("skep0 in no zone"));
        assert!(is_reported());
        connect(2);
        let received: Vec<String> = calls.try_iter().collect();
        assert_eq!(received.len(), 2, "{received:?}");
        assert!(["addInterface", "trusted", "skep0"].iter().all(|part| received[1].contains(part)), "{received:?}");
        run("nft", &["add rule inet firewalld zones iifname skep0 accept"]);
        connect(3);
        assert_eq!(calls.try_iter().count(), 0, "it knows the bridge");
        assert!(!is_reported());
        host.net.create_network(&NetworkSpec { name: "app".into(), ..NetworkSpec::default() }).unwrap();
        let bridge = host.net.remove_network("app").unwrap().bridge.unwrap();
        let received = calls.try_iter().last().unwrap();
        assert!(received.contains("removeInterface") && received.contains(&bridge), "{received}");
    });
}

#[test]
fn ufw_blocks_host_ports_but_not_container_traffic() {
    on_a_host(|| {
        let host = Machine::new();
        let program = std::env::current_exe().unwrap();
        let unpacked = program.ancestors().map(|target| target.join("clients/ufw")).find(|path| path.is_dir());
        // Use a copy, because ufw records in its files that it is enabled.
        let ufw_root = host.directory.path().join("ufw").display().to_string();
        run("cp", &["-a", unpacked.expect("`make deps` unpacks Debian's ufw").to_str().unwrap(), &ufw_root]);
        let ufw = r#"PYTHONPATH="$0/usr/lib/python3/dist-packages" "$0/usr/sbin/ufw" --rootdir="$0" --datadir="$0" $1"#;
        mount(Some("tmpfs"), "/run", Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();
        let outside = Outside::new(&host, "192.0.2.1/24", "192.0.2.9/24");
        let web = common::connect_web(&host, "bridge", None).namespace;
        let _servers = [common::Server::start(&web, 80, "web"), common::Server::start(&outside.path, 80, "far")];
        // Use two senders, because ufw allows a flow that has already had a reply.
        let [early, client] = [(); 2].map(|()| in_namespace(&outside.path, || sender([192_u8, 0, 2, 1], 99)).unwrap());
        let host_server = common::udp::socket(99);
        assert!(soon_echoes(&early, &host_server));
        for args in ["--force enable", "reload"] {
            run("sh", &["-c", ufw, &ufw_root, args]);
            host.net.restore_rules();
            assert_eq!(common::tcp_request_with_retries(Some(&outside.path), [192_u8, 0, 2, 1], 8080), "web 192.0.2.9");
            assert_eq!(common::tcp_request_with_retries(Some(&web), [192_u8, 0, 2, 9], 80), "far 192.0.2.1");
            assert!(!echoes(&client, &host_server), "{args:?}");
        }
    });
}

#[test]
fn blocking_iptables_legacy_rules_are_reported() {
    on_a_host(|| {
        let host = Machine::new();
        let legacy = |args: &str| run("iptables-legacy", &args.split(' ').collect::<Vec<_>>());
        let remedy = "iptables-legacy -P FORWARD ACCEPT";
        let is_reported = || host.net.diagnose().unwrap().iter().any(|finding| finding.remedy == remedy);
        assert!(host.net.take_legacy_firewall_warning().is_none() && !is_reported());
        legacy("-A FORWARD -p tcp --dport 22 -j DROP");
        assert!(host.net.take_legacy_firewall_warning().is_none() && !is_reported(), "one port is not everything");
        legacy("-P FORWARD DROP");
        assert!(host.net.take_legacy_firewall_warning().unwrap().contains(remedy) && is_reported());
        assert!(host.net.take_legacy_firewall_warning().is_none(), "once is enough");
        legacy("-I FORWARD -i skep0 -j ACCEPT");
        assert!(!is_reported(), "its owner knows");
        legacy("-F FORWARD");
        legacy("-P FORWARD ACCEPT");
        assert!(!is_reported());
    });
}

#[test]
fn udp_flow_started_during_firewall_reload_gets_nat_afterwards() {
    let restorers: [fn(&Machine); 3] = [
        |host| host.net.restore_rules(),
        |host| drop(host.net.connect(&container(host, 3, "bridge"), &[]).unwrap()),
        |host| host.net.disconnect(&common::id(2)).unwrap(),
    ];
    for restore in restorers {
        on_a_host(move || {
            let host = Machine::new();
            let outside = Outside::new(&host, "192.0.2.1/24", "192.0.2.9/24");
            let mut intent = container(&host, 1, "bridge");
            intent.ports.push(PortMapping { protocol: PortProtocol::Udp, ..published(None, Some(9999), 99) });
            let container_netns = host.net.connect(&intent, &[]).unwrap().namespace;
            host.net.connect(&container(&host, 2, "bridge"), &[]).unwrap();
            let stateful = "chain input { type filter hook input priority 0; ct state established accept; }";
            run("nft", &[&format!("flush ruleset; table inet filter {{ {stateful}; }}")]);
            let sending = |from, to: [u8; 4], port| in_namespace(from, || sender(to, port)).unwrap();
            let flows = [
                (sending(&outside.path, [192, 0, 2, 1], 9999), socket_in(&container_netns, 99)),
                (sending(&container_netns, [192, 0, 2, 9], 99), socket_in(&outside.path, 99)),
            ];
            assert_eq!(flows.each_ref().map(|(sender, server)| echoes(sender, server)), [false; 2]);
            restore(&host);
            assert_eq!(flows.each_ref().map(|(sender, server)| soon_echoes(sender, server)), [true; 2]);
        });
    }
}

#[test]
fn deleted_rules_links_and_addresses_are_restored_by_next_command() {
    on_a_host(|| {
        let host = Machine::new();
        let web = common::connect_web(&host, "bridge", None);
        let _server = common::Server::start(&web.namespace, 80, "web");
        let baseline = host.net.diagnose_and_repair(false).unwrap();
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
            assert_ne!(host.net.diagnose_and_repair(false).unwrap(), baseline, "{damage}");
            host.net.restore_rules();
            common::tcp_request_with_retries(None, [127_u8, 0, 0, 1], 8080);
            assert_eq!(host.net.diagnose_and_repair(false).unwrap(), baseline, "{damage}");
        }
        // A scan takes the lock, which creates the lock file.
        let lock = host.net.paths().run_root.join("net/.lock");
        let scans = || {
            std::fs::remove_file(&lock).ok();
            host.net.restore_rules();
            lock.exists()
        };
        host.net.connect(&container(&host, 2, "bridge"), &[]).unwrap();
        assert!(!scans());
        host.net.disconnect(&common::id(2)).unwrap();
        assert!(!scans());
        run("nft", &["add table ip others"]);
        assert_eq!([scans(), scans()], [true, false]);
    });
}

#[test]
fn network_repair_does_not_revert_interface_changes_made_inside_a_container() {
    on_a_host(|| {
        let host = Machine::new();
        let web = common::connect_web(&host, "bridge", None);
        let inside = |line: &str| in_namespace(&web.namespace, || run("sh", &["-c", line])).unwrap();
        for change in ["ip link set eth0 down mtu 1300", "ip link set eth0 name wan"] {
            inside(change);
            host.net.repair_if_damaged().unwrap();
            assert!(inside("ip link").contains("mtu 1300"), "{change}");
        }
    });
}

#[test]
fn forwarding_sysctls_are_restored_after_last_container() {
    on_a_host(|| {
        let host = Machine::new();
        let read = |name: &str| std::fs::read_to_string(format!("/proc/sys/net/ipv4/{name}")).unwrap();
        for (number, before, of_new) in [(1, "0\n", "0\n"), (2, "0\n", "1\n"), (3, "1\n", "1\n")] {
            std::fs::write("/proc/sys/net/ipv4/ip_forward", before).unwrap();
            std::fs::write("/proc/sys/net/ipv4/conf/default/forwarding", of_new).unwrap();
            std::fs::write("/proc/sys/net/ipv4/conf/lo/forwarding", "1").unwrap();
            run("sh", &["-ec", "ip link add old type bridge; echo 0 >/proc/sys/net/ipv4/conf/old/forwarding"]);
            host.net.connect(&container(&host, number, "bridge"), &[]).unwrap();
            assert_eq!(read("ip_forward"), "1\n");
            run("sh", &["-ec", "ip link add new type bridge; ip link set old name renamed"]);
            host.net.disconnect(&common::id(number)).unwrap();
            assert_eq!(["ip_forward", "conf/all/accept_redirects"].map(read), [before, "0\n"]);
            assert_eq!(["conf/default/forwarding", "conf/lo/forwarding"].map(read), [of_new, "1\n"]);
            assert_eq!(["conf/new/forwarding", "conf/renamed/forwarding"].map(read), [of_new, "0\n"]);
            run("sh", &["-ec", "ip link del new; ip link del renamed"]);
            assert!(host.net.diagnose().unwrap().iter().all(|finding| !finding.problem.contains("ip_forward")));
        }
    });
}

#[test]
fn publishing_udp_port_keeps_outbound_flows_to_same_port() {
    on_a_host(|| {
        let host = Machine::new();
        let outside = Outside::new(&host, "192.0.2.1/24", "192.0.2.9/24");
        let container_netns = host.net.connect(&container(&host, 1, "bridge"), &[]).unwrap().namespace;
        let client = in_namespace(&container_netns, || sender([192_u8, 0, 2, 9], 53)).unwrap();
        let server = socket_in(&outside.path, 53);
        assert!(soon_echoes(&client, &server));
        for socket in [&client, &server] {
            socket.set_read_timeout(Some(skep_test_support::slow(std::time::Duration::from_secs(30)))).unwrap();
        }
        client.send(b"?").unwrap();
        let (_, from) = server.recv_from(&mut [0]).unwrap();
        let mut intent = container(&host, 2, "bridge");
        intent.ports.push(PortMapping { protocol: PortProtocol::Udp, ..published(None, Some(53), 53) });
        host.net.connect(&intent, &[]).unwrap();
        server.send_to(b"!", from).unwrap();
        assert_eq!(client.recv(&mut [0]).unwrap(), 1);
    });
}
