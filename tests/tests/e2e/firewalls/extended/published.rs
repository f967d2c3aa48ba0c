//! Published ports under real firewalld and ufw, seen from another host over IPv4 and IPv6.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use skep_tests::server::Server;
use skep_tests::{Lab, http, swarm, wait_until};

use super::{FIREWALLS, boot, rules, wait_for_rules};

const LIMIT: Duration = Duration::from_secs(40);
const RELOAD: [&str; 2] = ["firewall-cmd --reload", "ufw reload"];
/// A container with IPv6, one without, a task's host port, and the mesh.
const PORTS: [u16; 4] = [8001, 8003, 8005, 8007];

/// The lab's nginx does not listen on IPv6.
const HTTPD: &str = "busybox sh -c 'echo page >/index.html; exec httpd -f'";

fn ipv6(number: usize) -> IpAddr {
    format!("fd00:99::{number}").parse().unwrap()
}

fn boot_with_ipv6(lab: &Lab, install_flags: &str) -> [Server; 2] {
    let servers = boot(lab, install_flags);
    for number in 1..=3 {
        lab.node(number).namespace.ip(&[&format!("address add {}/64 dev eth0 nodad", ipv6(number))]).unwrap();
    }
    servers
}

/// Whether node3 gets the page of a server's port, over IPv4 and over IPv6.
fn reaches(lab: &Lab, index: usize, port: u16) -> [bool; 2] {
    [lab.node(index + 1).address.into(), ipv6(index + 1)].map(|address| {
        let target = SocketAddr::new(address, port);
        let get = move || {
            drop(std::net::TcpStream::connect_timeout(&target, Duration::from_secs(1))?);
            http::get(target, "/")
        };
        lab.node(3).namespace.inside(get).is_ok_and(|response| response.status == 200)
    })
}

#[track_caller]
fn expect(lab: &Lab, servers: &[Server; 2], port: u16, expected: [bool; 2]) {
    for index in [0, 1] {
        wait_until(LIMIT, &format!("{expected:?} for port {port} of node{}", index + 1), || {
            let reached = reaches(lab, index, port);
            (reached == expected).then_some(()).ok_or_else(|| format!("{reached:?}\n{}", rules(servers)[index]))
        });
    }
}

/// Adds or removes a rich rule in firewalld, and the same rule in ufw.
fn change(servers: &[Server; 2], verb: &str, rich_rule: &str, ufw_rule: &str) {
    let command = format!("firewall-cmd --zone=internal --{verb}-rich-rule='rule {rich_rule}'");
    servers[0].sh(&format!("{command}; {command} --permanent")).ok();
    servers[1].sh(&format!("ufw {} {ufw_rule}", if verb == "add" { "" } else { "delete" })).ok();
}

fn deny(servers: &[Server; 2], verb: &str, ports: &str) {
    let ufw_rule = format!("deny {}/tcp", ports.replace('-', ":"));
    change(servers, verb, &format!("port port={ports} protocol=tcp reject"), &ufw_rule);
}

#[test]
fn rules_of_the_firewall_hold_for_containers_host_ports_and_the_mesh() {
    let lab = Lab::new(3).unwrap();
    let servers = boot_with_ipv6(&lab, "");
    deny(&servers, "add", "5432");
    for (index, server) in servers.iter().enumerate() {
        server
            .sh("skep run -d --name db -p 5432:80 nginx")
            .fails_saying(0, &["port 5432/tcp: restricted on this host by"]);
        assert_eq!(reaches(&lab, index, 5432), [false; 2], "a rule holds from the first packet");
        let opened =
            server.sh(&format!("skep network create --ipv6 six; skep run -d --network six -p 8001:80 {HTTPD}"));
        opened.fails_saying(0, &["port 8001/tcp: skep opens this to everyone"]);
        server.sh("skep run -d --name four -p 8003:80 nginx; skep run -d -p 127.0.0.1:8009:80 nginx").ok();
    }
    wait_for_rules(&servers, |rules| rules.iter().all(|it| it.contains("8001") && it.contains("8003")));
    swarm::init(&servers[0].node);
    swarm::join(&servers[0].node, &servers[1].node, "worker").ok();
    servers[0].sh("skep network rm --force ingress; skep network create -d overlay --ingress --ipv6 ingress").ok();
    let create = |flags: &str| servers[0].sh(&format!("skep service create --stop-signal KILL {flags} {HTTPD}"));
    create("--name host --mode global -p mode=host,published=8005,target=80").ok();
    create("--name mesh -p 8007:80").fails_saying(0, &["skep opens this to everyone"]);
    let expect_all = |expected| PORTS.into_iter().for_each(|port| expect(&lab, &servers, port, expected));
    expect_all([true; 2]);
    assert!(rules(&servers).iter().all(|it| it.contains("8005") && it.contains("8007") && !it.contains("8009")));

    // Rules that come later, and behind skep's.
    deny(&servers, "add", "8000-8010");
    expect_all([false; 2]);
    servers.iter().zip(RELOAD).for_each(|(server, reload)| drop(server.sh(reload).ok()));
    for (index, port) in [0, 1].into_iter().flat_map(|index| PORTS.map(|port| (index, port))) {
        assert_eq!(reaches(&lab, index, port), [false; 2], "port {port} after a reload");
    }
    servers[1].sh("curl -fsS http://127.0.0.1:8001").ok();
    deny(&servers, "remove", "8000-8010");
    expect_all([true; 2]);
    let client = ipv6(3);
    change(&servers, "add", &format!("family=ipv6 source address={client} reject"), &format!("reject from {client}"));
    expect_all([true, false]);
    change(
        &servers,
        "remove",
        &format!("family=ipv6 source address={client} reject"),
        &format!("reject from {client}"),
    );
    let rich_rule = format!("family=ipv6 source address={client} port port=8001 protocol=tcp accept");
    change(&servers, "add", &rich_rule, &format!("allow from {client} to any port 8001 proto tcp"));
    expect(&lab, &servers, 8001, [false, true]);
    change(&servers, "remove", &rich_rule, &format!("allow from {client} to any port 8001 proto tcp"));
    expect(&lab, &servers, 8001, [false; 2]);
    expect(&lab, &servers, 8003, [true; 2]);
    assert!(!rules(&servers).concat().contains("8001"), "removing the last client does not open the port");
    servers[0].sh("firewall-cmd --zone=block --change-interface=eth0").ok();
    wait_until(LIMIT, "the closed zone", || (reaches(&lab, 0, 8003) == [false; 2]).then_some(()).ok_or(String::new()));
    servers[0].sh("firewall-cmd --zone=internal --change-interface=eth0").ok();
    expect(&lab, &servers, 8003, [true; 2]);

    change(&servers, "add", "port port=8003 protocol=tcp accept limit value=1/m", "limit 8003/tcp");
    for index in [0, 1] {
        wait_until(LIMIT, "the rate limit", || (!reaches(&lab, index, 8003)[0]).then_some(()).ok_or(String::new()));
    }
    // Each of these commands writes back the rules that it read before skep removed its own.
    servers[1].sh("for host in 1 2 3 4 5 6 7 8; do ufw allow from 192.0.2.$host to any port 8005 proto tcp; done").ok();
    wait_until(LIMIT, "the allow list", || (reaches(&lab, 1, 8005) == [false; 2]).then_some(()).ok_or(String::new()));
    servers[1]
        .sh("for host in 1 2 3 4 5 6 7 8; do ufw delete allow from 192.0.2.$host to any port 8005 proto tcp; done")
        .ok();
    servers.iter().for_each(|server| drop(server.sh("skep system check").ok()));
    servers[0].sh("skep service rm host mesh").ok();
    wait_for_rules(&servers, |rules| !["8005", "8007"].iter().any(|port| rules.concat().contains(port)));
    assert!(servers[1].sh(FIREWALLS[1].1).ok().contains("5432/tcp"), "the operator's rules stay");
}

#[test]
fn upgrade_closes_no_published_port_and_no_firewall_leaves_it_to_the_policy() {
    let lab = Lab::new(3).unwrap();
    let servers = boot_with_ipv6(&lab, "");
    for server in &servers {
        server.sh("skep run -d -p 5432:80 nginx; skep run -d -p 8001:80 nginx; systemctl stop skep-agent").ok();
    }
    deny(&servers, "add", "5432");
    for server in &servers {
        // The previous release has no such file.
        server.sh("rm /var/lib/skep/networks/gate; systemctl start skep-agent").ok();
        wait_until(LIMIT, "the report", || {
            let check = server.sh("skep system check");
            check.stdout.contains("does not hold for 5432/tcp").then_some(()).ok_or(check.to_string())
        });
    }
    assert_eq!([0, 1].map(|index| reaches(&lab, index, 5432)[0]), [true; 2]);
    servers.iter().for_each(|server| drop(server.sh("skep system install --enforce-firewall; skep system check").ok()));
    assert_eq!([0, 1].map(|index| reaches(&lab, index, 5432)), [[false; 2]; 2]);
    expect(&lab, &servers, 8001, [true; 2]);

    for server in &servers {
        server
            .sh("skep system install --no-firewall; skep run -d -p 8003:80 nginx")
            .fails_saying(0, &["default policy"]);
    }
    expect(&lab, &servers, 8003, [false; 2]);
    change(&servers, "add", "port port=8003 protocol=tcp accept", "allow 8003/tcp");
    expect(&lab, &servers, 8003, [true; 2]);
}
