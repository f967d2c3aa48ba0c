//! Route ports: which connections reach them, and which firewalls close the proxy's own ports.

use super::*;

/// Connects as the proxy does, and returns the server's name.
fn dial(namespace: &Path, address: Ipv4Addr, port: u16, seconds: u64) -> std::io::Result<String> {
    let socket = in_namespace(namespace, || Socket::new(Domain::IPV4, Type::STREAM, None)).unwrap()?;
    socket.set_ttl_v4(255)?;
    socket.connect_timeout(&SocketAddr::from((address, port)).into(), Duration::from_secs(seconds))?;
    socket.shutdown(std::net::Shutdown::Write)?;
    let mut response = String::new();
    TcpStream::from(socket).read_to_string(&mut response)?;
    Ok(response.split(' ').next().unwrap().to_owned())
}

#[test]
fn route_ports_are_open_to_proxies_only() {
    on_a_host(|| {
        let (_machine, nodes, tasks) = running();
        let _published = serve(&tasks);
        let _routed = [3000, 3001].map(|port| Server::start(&tasks[0].namespace, port, "routed"));
        let proxies = nodes.each_ref().map(|node| node.net.paths().ingress_namespace_file());
        assert!(dial(&proxies[0], ingress(7), 8080, 1).is_err(), "not the published port of that number");

        nodes[0].run(|net| net.update_route_ports(&tasks[0].id, &[(8080, 3000), (9000, 3001)])).unwrap();
        apply(&nodes, &TASKS);
        for proxy in &proxies {
            for port in [8080, 9000] {
                assert_eq!(dial(proxy, ingress(7), port, 60).unwrap(), "routed");
            }
        }
        assert!(dial(&proxies[0], ingress(7), 3000, 1).is_err(), "not the container port itself");

        // Another task that has removed its own rules: directly, and masqueraded by the load balancer.
        let other = &tasks[1].namespace;
        inside(other, "nft", &["flush", "ruleset"]);
        assert!(dial(other, ingress(7), 9000, 1).is_err());
        assert!(dial(other, ingress(7), 8080, 1).is_err());
        assert!(dial(other, ingress(5), 9000, 1).is_err());
        assert_eq!(dial(other, ingress(5), 8080, 60).unwrap(), "web1");

        nodes[0].run(|net| net.update_route_ports(&tasks[0].id, &[(8080, 3000)])).unwrap();
        assert!(dial(&proxies[1], ingress(7), 9000, 1).is_err());
        apply(&nodes, &TASKS);
        leave_quietly(&nodes);
    });
}

#[test]
fn a_firewall_without_a_rule_for_a_proxy_port_is_reported() {
    on_a_host(|| {
        let closed = || skep_net::diagnose_proxy_ports(&[80, 443]).len();
        assert_eq!(closed(), 0);
        run("nft", &["add table inet own; add chain inet own c { type filter hook input priority 0; policy drop; }"]);
        for ports in ["22", "{ 22, 2377 }", "{ 22, 81-442, 500-600 }", "60000-61000"] {
            run("nft", &[&format!("add rule inet own c tcp dport {ports} accept")]);
            assert_eq!(closed(), 2, "{ports}");
        }
        for ports in ["{ 22, 79-81 }", "70-90"] {
            run("nft", &[&format!("flush chain inet own c; add rule inet own c tcp dport {ports} accept")]);
            assert_eq!(closed(), 1, "{ports}");
        }
        run("nft", &["flush chain inet own c"]);
        run("nft", &["add rule inet own c tcp dport 80 accept"]);
        assert_eq!(closed(), 1);
        run("nft", &["add rule inet own c tcp dport { 443, 8443 } accept"]);
        assert_eq!(closed(), 0);
    });
}

#[test]
fn a_rule_that_drops_a_proxy_port_for_every_client_is_reported() {
    on_a_host(|| {
        let closed = || skep_net::diagnose_proxy_ports(&[80, 443]).len();
        run("nft", &["add table inet own; add chain inet own user; add chain inet own unused"]);
        run(
            "nft",
            &[
                "add chain inet own c { type filter hook input priority 0; }; add rule inet own unused tcp dport 80 drop",
            ],
        );
        run(
            "nft",
            &[
                "add rule inet own c iif lo accept; add rule inet own c ct state established accept; add rule inet own c jump user",
            ],
        );
        for (rules, expected) in [
            (&["tcp dport 80 counter drop"][..], 1),
            (&["udp dport 80 accept", "tcp dport 22 accept", "tcp dport { 80, 443 } reject"], 2),
            (&["tcp dport 1-100 drop"], 1),
            (&["udp dport 443 drop", "tcp dport 8080 drop", "tcp dport != { 80, 443 } drop"], 0),
            (&["ip saddr 192.0.2.1 tcp dport 80 drop", "iifname eth7 tcp dport 443 drop"], 0),
            (&["tcp dport 80 limit rate over 100/second drop"], 0),
            (&["ip saddr 192.0.2.0/24 accept", "tcp dport 80 drop"], 0),
            (&["iifname eth7 tcp dport 80 accept", "tcp dport 80 drop"], 0),
        ] {
            run("nft", &["flush chain inet own user"]);
            for rule in rules {
                run("nft", &[&format!("add rule inet own user {rule}")]);
            }
            assert_eq!(closed(), expected, "{rules:?}");
        }
        for (rule, expected) in [
            ("--dport 80 -m comment --comment x -j DROP", 1),
            ("-m multiport --dports 80,443 -j REJECT", 2),
            ("-m multiport ! --dports 80,443 -j DROP", 0),
            ("--sport 80 -j DROP", 0),
        ] {
            run("iptables-nft", &["-F"]);
            run("iptables-nft", &Vec::from_iter("-A INPUT -p tcp".split(' ').chain(rule.split(' '))));
            assert_eq!(closed(), expected, "{rule}");
        }
        run("iptables-nft", &Vec::from_iter("-t raw -A PREROUTING -p tcp --dport 443 -j DROP".split(' ')));
        assert_eq!(closed(), 1, "before routing");
    });
}

#[test]
fn a_rule_that_drops_a_proxy_port_on_the_only_uplink_is_reported() {
    on_a_host(|| {
        let closed_by = |rule: &str| {
            run("nft", &[&format!("flush chain inet own c; add rule inet own c {rule} tcp dport 80 drop")]);
            skep_net::diagnose_proxy_ports(&[80, 443]).len()
        };
        let ip = |line: &str| run("ip", &Vec::from_iter(line.split(' ')));
        run("nft", &["add table inet own; add chain inet own c { type filter hook input priority 0; }"]);
        ip("link add eth0 type veth peer name eth1");
        ip("address add 192.0.2.1/24 dev eth0");
        ip("link add br0 type bridge");
        ip("address add 172.17.0.1/16 dev br0");
        for rule in ["iifname eth0", "iif eth0", r#"iifname "eth*""#, "iifname != lo"] {
            assert_eq!(closed_by(rule), 1, "{rule}");
        }
        for rule in ["iifname eth", "iifname br0", "iifname != eth0", "iifname { eth7, eth8 }", "meta mark 1"] {
            assert_eq!(closed_by(rule), 0, "{rule}");
        }
        ip("address add 10.0.0.1/24 dev eth1");
        assert_eq!(closed_by("iifname eth0"), 0, "clients may come by the other link");
    });
}
