//! The swarm's ports in real firewalld and ufw, on servers with systemd.

mod published;

use std::net::TcpStream;
use std::time::Duration;

use skep_tests::server::Server;
use skep_tests::{Lab, swarm, wait_until};

/// A second address of node3, outside the lab's subnet.
const REMOTE: &str = "198.51.100.3";

/// For firewalld and ufw: how to turn it on, and how to list its running and permanent rules.
const FIREWALLS: [(&str, &str); 2] = [
    (
        "firewall-offline-cmd --zone=internal --add-interface=eth0; systemctl enable --now firewalld",
        "for scope in '' --permanent; do firewall-cmd $scope --list-all-zones; done | grep -E 'rule |/tcp|/udp' | cat",
    ),
    ("ufw --force enable", "ufw status"),
];

/// node1 with firewalld, and node2 with ufw.
fn boot(lab: &Lab, install_flags: &str) -> [Server; 2] {
    lab.node(3).namespace.tool(&["ip", "address", "add", REMOTE, "dev", "eth0"]).unwrap();
    [0, 1].map(|index| {
        let server = Server::boot(lab, index + 1, &[]).unwrap();
        server.sh(&format!("{}; ip route add {REMOTE} dev eth0", FIREWALLS[index].0)).ok();
        server.sh(&format!("/srv/skep system install {install_flags}")).ok();
        let address = server.node.address.to_string();
        lab.node(3).namespace.tool(&["ip", "route", "add", &address, "dev", "eth0", "src", REMOTE]).unwrap();
        server
    })
}

fn rules(servers: &[Server; 2]) -> [String; 2] {
    [0, 1].map(|index| servers[index].sh(FIREWALLS[index].1).ok())
}

fn is_open_to_remote(lab: &Lab, server: &Server, port: u16) -> bool {
    let target = (server.node.address, port).into();
    lab.node(3).namespace.inside(move || Ok(TcpStream::connect_timeout(&target, Duration::from_secs(2))?)).is_ok()
}

#[track_caller]
fn wait_for_rules(servers: &[Server; 2], condition: impl Fn(&[String; 2]) -> bool) {
    wait_until(Duration::from_secs(120), "the rules", || {
        let rules = rules(servers);
        if condition(&rules) { Ok(()) } else { Err(rules.join("\n")) }
    });
}

#[track_caller]
fn wait_for_health(server: &Server) {
    wait_until(Duration::from_secs(120), "a healthy node", || {
        server.sh("skep system check; skep network doctor").success().map_err(|error| error.to_string())
    });
}

#[test]
fn firewall_opens_swarm_ports_only_to_nodes_and_only_while_in_swarm() {
    let lab = Lab::new(3).unwrap();
    let servers = boot(&lab, "");
    let [first, second] = &servers;
    let before = rules(&servers);
    assert!(!before.concat().contains("7946"), "the installer opens nothing: {before:?}");
    first.sh("skep swarm init --data-path-port 4790 --encrypt=false; skep system check").ok();
    swarm::join(&first.node, &second.node, "worker").ok();
    second.sh("skep system check").ok();
    let open_ports = |server| [2377, 7946].map(|port| is_open_to_remote(&lab, server, port));
    assert_eq!(servers.each_ref().map(open_ports), [[true, false], [false, false]]);
    assert_eq!(first.sh("firewall-cmd --zone=public --list-rich-rules").ok(), "");

    let (token, manager) = (first.sh("skep swarm join-token -q worker").ok(), first.node.address.to_string());
    lab.node(3).skep(&["swarm", "join", "--token", &token, "--advertise-addr", REMOTE, &manager]).ok();
    first.sh("firewall-cmd --reload; skep node promote node2").ok();
    wait_for_rules(&servers, |rules| rules[1].matches(REMOTE).count() == 4);
    servers.iter().for_each(wait_for_health);
    assert_eq!(servers.each_ref().map(open_ports), [[true; 2]; 2]);

    lab.node(3).skep(&["swarm", "leave"]).ok();
    first.sh("skep node rm --force node3; skep node demote node2").ok();
    wait_for_rules(&servers, |rules| !rules.concat().contains(REMOTE) && !rules[1].contains("2377"));
    second.sh("skep swarm leave").ok();
    first.sh("systemctl stop firewalld; skep system uninstall --force; systemctl start firewalld").ok();
    assert_eq!(rules(&servers), before);
    first.sh("/srv/skep system install").ok();
    wait_for_rules(&servers, |rules| rules[0].contains("4790"));
    swarm::join(&first.node, &second.node, "manager").ok();
}

#[test]
fn system_check_prints_commands_that_open_firewall_ports() {
    let lab = Lab::new(3).unwrap();
    let servers = boot(&lab, "--no-firewall");
    let [first, second] = &servers;
    let expect_problem = |server: &Server, problem: &str| {
        wait_until(Duration::from_secs(60), problem, || {
            let check = server.sh("skep system check");
            if check.code == 1 && check.stdout.contains(problem) { Ok(()) } else { Err(check.to_string()) }
        });
    };
    servers.iter().for_each(wait_for_health);
    let repair = |server: &Server, problem: &str| {
        expect_problem(server, problem);
        server.sh("skep system check --format '{{.Remedy}}' | sh -e; skep system check").ok();
    };
    swarm::init(&first.node);
    repair(first, "zone internal closes 2377/tcp to new nodes");
    let token = first.sh("skep swarm join-token -q worker").ok();
    second.sh(&format!("skep swarm join --no-check --token {token} {}", first.node.address)).ok();
    repair(first, &format!("zone internal closes 4789/udp to {}", second.node.address));
    repair(second, &format!("ufw closes 7946/tcp to {}", first.node.address));
    servers.iter().for_each(wait_for_health);

    first.sh("firewall-cmd --zone=internal --add-service=docker-swarm").ok();
    expect_problem(first, "opens 4789/udp to everyone");
    let ipset = "firewall-cmd --permanent --new-ipset=banned --type=hash:ip; firewall-cmd --reload";
    first.sh(&format!("{ipset}; firewall-cmd --ipset=banned --add-entry={}", second.node.address)).ok();
    let denial = r#"rule source ipset="banned" port port="7000-8000" protocol="tcp" drop"#;
    first.sh(&format!("firewall-cmd --zone=internal --add-rich-rule='{denial}'")).ok();
    expect_problem(first, denial);
    first.sh("firewall-cmd --zone=trusted --add-source=ipset:banned").ok();
    wait_for_health(first);
}

#[test]
fn operator_firewall_rules_are_preserved_and_reported_if_ineffective() {
    let lab = Lab::new(3).unwrap();
    let servers = boot(&lab, "");
    let [first, second] = &servers;
    swarm::init(&first.node);
    swarm::join(&first.node, &second.node, "manager").ok();
    let repair = |server: &Server, change: &str, problem: &str| {
        server.sh(change).ok();
        let check = server.sh("skep system check");
        assert!(check.code == 1 && check.stdout.contains(problem), "{check}");
        // The check also lists the agent's resulting problems, whose remedies are not commands.
        let remedies = "skep system check --format '{{.Remedy}}' | sed 's/.*run: //'";
        server.sh(&format!("{remedies} | grep -E '^(ufw|firewall-cmd) ' | sh -e")).ok();
        wait_for_health(server);
    };
    // Neither a final denial nor a further source contradicts skep's rules.
    second.sh("ufw allow from 192.0.2.1 to any port 7946; ufw deny 4789/udp; skep system check").ok();
    let denied = second.sh("ufw deny 2377/tcp; skep system check || ufw delete deny 2377/tcp").ok();
    assert!(denied.contains("does not limit 2377/tcp"), "{denied}");
    repair(second, &format!("ufw deny from {REMOTE}"), "does not close 2377/tcp");
    repair(second, &format!("ufw allow from {} to any port 7946", first.node.address), "does not limit 7946/tcp");
    let limit = format!("rule family=ipv4 source address={} port port=2377 protocol=tcp accept", second.node.address);
    repair(first, &format!("firewall-cmd --zone=internal --add-rich-rule='{limit}'"), "does not limit 2377/tcp");
    assert!(!servers.iter().any(|server| is_open_to_remote(&lab, server, 2377)));
    // Long enough for the agent's next round.
    repair(first, "firewall-cmd --panic-on; sleep 30", "panic mode");

    second.sh(&format!("ufw allow in on eth0 to {} port 2377 proto tcp comment mine", second.node.address)).ok();
    let left = second.sh("skep swarm leave --force; ufw status").ok();
    assert!(left.contains("# mine") && !left.contains("# skep"), "{left}");
}

#[test]
fn firewalld_zone_listing_nodes_limits_allowed_sources() {
    let lab = Lab::new(3).unwrap();
    let servers = boot(&lab, "");
    let [first, second] = &servers;
    let source = format!("source={}", second.node.address);
    first.sh(&format!("firewall-cmd --zone=trusted --add-{source}")).ok();
    swarm::init(&second.node);
    swarm::join(&second.node, &first.node, "worker").ok();
    assert_eq!(first.sh("firewall-cmd --zone=internal --list-rich-rules").ok(), "");

    first.sh(&format!("skep swarm leave; firewall-cmd --zone=work --change-{source}")).ok();
    first.sh("firewall-cmd --zone=work --add-port=4789/udp").ok();
    swarm::init(&first.node);
    let added = first.sh("skep system check; firewall-cmd --zone=internal --list-rich-rules").ok();
    assert!(added.contains("7946") && !added.contains("4789"), "{added}");
    let check = first.sh("firewall-cmd --zone=work --add-port=7946/tcp; skep system check");
    assert!(check.stdout.contains("in zone work` does not limit 7946/tcp"), "{check}");
}

#[test]
fn second_node_on_host_keeps_firewall_rules_of_first() {
    let lab = Lab::new(3).unwrap();
    let servers = boot(&lab, "");
    swarm::init(&servers[0].node);
    let before = rules(&servers);
    let skep = "skep --root /srv/other --run-root /run/other --cgroup-parent /other";
    let addresses = "--advertise-addr 127.0.0.1:2400 --listen-addr 127.0.0.1:2400 --data-path-port 4790";
    servers[0].sh(&format!("{skep} swarm init {addresses}; {skep} swarm leave --force")).ok();
    assert_eq!(rules(&servers), before);
}

#[test]
fn system_install_restricts_0_2_0_firewall_rules_and_keeps_deleted_ports_closed() {
    let lab = Lab::new(3).unwrap();
    let servers = boot(&lab, "--no-firewall");
    let [first, second] = &servers;
    let ports = ["2377/tcp", "7946/tcp", "4789/udp"];
    for port in ports {
        first.sh(&format!("firewall-cmd --zone=internal --add-port={port}")).ok();
        second.sh(&format!("ufw allow {port} comment skep")).ok();
    }
    first.sh("firewall-cmd --runtime-to-permanent").ok();
    swarm::init(&first.node);
    swarm::join(&first.node, &second.node, "worker").ok();
    second.sh("ufw delete allow 7946/tcp").ok();
    for (server, firewall) in [(first, r#""firewalld", "zone": "internal""#), (second, r#""ufw""#)] {
        let rules = ports.map(|port| format!(r#"{{"firewall": {firewall}, "port": "{port}"}}"#)).join(",");
        let record = format!(r#"{{"units_enabled": true, "firewall_opened": true, "firewall_rules": [{rules}]}}"#);
        server.sh(&format!("systemctl stop skep-agent; echo '{record}' >/etc/skep/installed.json")).ok();
        server.sh("/srv/skep system install; systemctl start skep-agent").ok();
    }
    wait_for_rules(&servers, |[firewalld, ufw]| !firewalld.contains("ports:") && !ufw.contains("Anywhere"));
    let [firewalld, ufw] = rules(&servers);
    assert!(!firewalld.contains("esp") && !ufw.contains("7946"), "{firewalld}\n{ufw}");
    assert_eq!([2377, 7946].map(|port| is_open_to_remote(&lab, first, port)), [true, false]);
    wait_for_health(first);
}

#[test]
fn firewall_opens_the_ports_of_the_proxy_while_it_is_on_unless_that_is_turned_off() {
    let lab = Lab::new(3).unwrap();
    let servers = boot(&lab, "");
    let [first, second] = &servers;
    let lacks_ports = |rules: &String| !rules.contains("443");
    swarm::init(&first.node);
    swarm::join(&first.node, &second.node, "worker").ok();
    first.sh("skep swarm update --proxy on").ok();
    wait_until(Duration::from_secs(120), "open ports", || {
        let is_open = servers.iter().all(|it| [80, 443].iter().all(|port| is_open_to_remote(&lab, it, *port)));
        is_open.then_some(()).ok_or_else(|| rules(&servers).concat())
    });
    servers.iter().for_each(wait_for_health);

    second.sh("skep system install --no-proxy-firewall").ok();
    wait_for_rules(&servers, |rules| lacks_ports(&rules[1]));
    wait_until(Duration::from_secs(120), "the closed ports in status", || {
        let status = first.sh("skep status --kind proxy --node node2");
        status.stdout.contains("443").then_some(()).ok_or(status.to_string())
    });
    first.sh("skep swarm update --proxy off").ok();
    wait_for_rules(&servers, |rules| rules.iter().all(lacks_ports));
}
